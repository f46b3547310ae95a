"""The rule for when the mount may use what it has cached. Every cache asks this module, and none decides by itself.

The change feed (`dfs.mount.feed`) reports the changes of other clients; a *gap* is a period whose changes it has lost.
It covers only the inodes that the mount *watches* (`dfs.mount.cache.interest`).

Each cached reply (a status, a listing, the revision of an open file, or the kernel's pages of it) keeps `asked_s`, the
`time.monotonic` at which it was *requested*. It reflects all changes that completed before then. The rule:

    A reply may be used only if it was requested after the last event that may have made it stale.

| Event | Replies that it makes stale |
| --- | --- |
| This mount changes an inode | Those about the inode, unless the cache is updated with the result of the change. |
| The change feed reports an inode | Those about the inode. |
| The feed starts to cover an inode | Those about the inode, if the leader cannot replay the changes since. |
| The feed has a gap | All. |
| The daemon restarts | All: a reply to the previous daemon has the time `NEVER`. |
| A program opens or locks a file | Those about the file. With the mount option `nocto`, an open is not an event. |

A cache of names or attributes chooses its check as follows:

| Decision | Check |
| --- | --- |
| May the daemon store a reply that has just arrived? | `is_latest` |
| May it store the result of its own change? | `is_undisturbed` |
| May it use a reply that it has stored? | `is_current`; for an entry of a listing, also `is_listed_current` |
| May the kernel keep a reply until it is invalidated? | `is_tracked` |

While the feed is down, changes go unreported. Names and attributes then expire after `ANSWER_AGE_MAX_S`. Open files
keep their revisions until the feed is back, so that programs can read and write during an outage of the masters.
"""

import math
import time
from typing import Final, Protocol

from dfs.mount.cache.interest import Interest
from dfs.mount.status import NO_REVISION, Revision

NEVER: Final = -math.inf  # the request time of a reply that must not be used
ANSWER_AGE_MAX_S: Final = 0.3  # how long a reply may be reused if the change feed would not report a change
CHANGED_MAX: Final = 10_000  # recently changed inodes; beyond this, all earlier listings are discarded


class Subject(Protocol):
    """A node, with the times of its last changes."""

    inode: int
    changed_s: float  # when the last change by this mount completed
    remote_change_s: float  # when the change feed last reported it, or one of its entries
    watched_s: float  # the feed may have omitted its changes before this time; a copy of its `Interest.since_s`
    committed_revision: Revision  # of the last commit by this mount


class Freshness:
    """The events of one mount. The node table's lock serializes the methods that record one; queries need no lock."""

    def __init__(self) -> None:
        # `Nodes.reset_interest` sets it after each gap. Until then it is None, and the feed reports all inodes.
        self.interest: Interest | None = None
        self._tracked_s = math.inf  # the feed has reported every change since this time; `inf` while it is down
        self._gap_s = 0.0  # when the feed last failed or resumed; earlier names and attributes are stale
        self._resumed_s = 0.0  # when the feed last resumed; earlier revisions of open files are stale
        self._changed_s: dict[int, float] = {}  # when each inode last changed, also for those without a node
        self._changed_floor_s = 0.0  # when `_changed_s` was last emptied; any inode may have changed until then

    # --- events ---------------------------------------------------------------------------------------------

    def track(self, since_s: float) -> None:
        """Record a gap. `since_s` is `inf` if the feed has failed, and the current time if it has resumed."""
        self._gap_s = time.monotonic()
        self._tracked_s = since_s
        self.interest = None
        if since_s != math.inf:
            self._resumed_s = self._gap_s

    def inode_changed(self, inode: int) -> None:
        """Record a change that makes the status of an inode stale in all listings."""
        if len(self._changed_s) >= CHANGED_MAX:
            self._changed_floor_s = time.monotonic()
            self._changed_s = {}
        self._changed_s[inode] = time.monotonic()

    def last_change_s(self, inode: int) -> float:
        """Return a time after which an inode is not known to have changed."""
        return self._changed_s.get(inode, self._changed_floor_s)

    # --- names and attributes -------------------------------------------------------------------------------

    def is_undisturbed(self, asked_s: float, node: Subject) -> bool:
        """Return whether no change by another client, and no gap, has been reported since a request."""
        return asked_s >= node.remote_change_s and asked_s >= self._gap_s

    def is_latest(self, asked_s: float, node: Subject) -> bool:
        """Return whether a reply may be cached: no event concerning its node has occurred since the request."""
        return asked_s >= node.changed_s and asked_s >= node.watched_s and self.is_undisturbed(asked_s, node)

    def is_current(self, asked_s: float) -> bool:
        """Return whether a cached reply may be used: the feed has been complete since, or the reply is very recent.

        Changes of its node need no check, because they remove or update the reply in the cache.
        """
        if asked_s < self._gap_s:
            return False
        return asked_s >= self._tracked_s or time.monotonic() - asked_s <= ANSWER_AGE_MAX_S

    def is_listed_current(self, asked_s: float, inode: int) -> bool:
        """Return whether the status of an inode may be taken from a listing that is itself current."""
        interest = self.interest
        if interest is not None and asked_s < interest.since_s.get(inode, math.inf):
            return False  # the feed may have omitted a change since the request
        return asked_s >= self.last_change_s(inode)

    def is_tracked(self, asked_s: float, *nodes: Subject) -> bool:
        """Return whether the kernel may cache a reply about these nodes until the feed reports one of them.

        `changed_s` does not count, because the changes of this mount pass through the kernel.
        """
        if asked_s < self._tracked_s:
            return False
        for node in nodes:  # noqa: SIM110 - a hot path, and `all` is slower
            if asked_s < node.remote_change_s or asked_s < node.watched_s:
                return False
        return True

    # --- open files -----------------------------------------------------------------------------------------

    def is_content_current(self, asked_s: float, node: Subject) -> bool:
        """Return whether an open file may still be read at the revision of a reply, from the daemon or its pages.

        Only the end of a gap counts here, not its start, so that reads continue during an outage.
        """
        return asked_s >= node.remote_change_s and asked_s >= node.watched_s and asked_s >= self._resumed_s


def is_end_current(asked_s: float) -> bool:
    """Return whether a read may stop at the size in a reply. The feed does not report record appends."""
    return time.monotonic() - asked_s <= ANSWER_AGE_MAX_S


def is_superseded(revision: Revision, node: Subject) -> bool:
    """Return whether this mount has committed a later revision of a file."""
    return revision < node.committed_revision


def may_open_at(asked_s: float, revision: Revision, node: Subject) -> bool:
    """Return whether a file that is not open may be opened at the revision of a reply.

    If this mount has committed the file since the request, neither the reply nor the write buffers have that data.
    """
    return asked_s >= node.changed_s and not is_superseded(revision, node)


def may_keep_pages(cached: Revision, current: Revision, *, is_dirty: bool) -> bool:
    """Return whether the kernel's pages of revision `cached` are valid. Local writes go through them or drop them.

    `current` comes from a status. For a file with uncommitted changes (`is_dirty`), it may be lower than `cached`,
    because a commit of this mount may have ended since that status was requested.
    """
    if cached == NO_REVISION:
        return False
    return current <= cached if is_dirty else current == cached
