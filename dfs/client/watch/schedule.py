"""Decides from the change feed which paths of a watched tree to look up, and when. No I/O.

The feed names inodes, so a change through any hard link finds all names in the table. A changed entry stands for its
whole subtree. Changes of unknown inodes are outside the tree, or below a path that is still to be looked up.

The feed omits record appends. It names the path at which a tail is opened, and that file is then polled until the tail
is sealed. If the opening is missed, as with a hard link outside the tree, the records are reported at the seal.
"""

import math
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Final

from dfs import paths
from dfs.client.watch.table import Table
from dfs.net import messages as m
from dfs.net.stamps import HISTORY
from dfs.rules.partial_names import is_in_unfinished

BATCH_MAX: Final = 200  # lookups between two polls of the feed
STALE_PATHS_MAX: Final = 100_000  # beyond this, the whole tree is listed instead
RESCAN_PAUSE_S: Final = 50e-6  # per entry, between two listings of the whole tree; a few times their duration
TAIL_REPORT_S: Final = 5.0  # a listing reveals an open tail only after a chunk server has reported it to the leader
TAIL_POLL_S: Final = 0.4  # between two lookups of a file that has an open tail
TAIL_POLLS_PER_S: Final = 100  # of all such files together
BURST_QUIET_S: Final = 0.4  # a write-back mount that has changed nothing for this long has ended its burst
BURST_MAX_S: Final = 10.0  # the longest delay of a lookup for the sake of a write-back mount
_IGNORED_NAMES: Final = frozenset({paths.SNAPSHOTS, HISTORY})


def is_ignored(relative_path: str) -> bool:
    """Return whether a path belongs to an unfinished transfer, a snapshot or a versioned directory's history."""
    if not _IGNORED_NAMES.isdisjoint(relative_path.split("/")):
        return True
    # The feed does not tell the type of an entry.
    return any(is_in_unfinished(relative_path, is_directory=choice) for choice in (False, True))


class _Burst:
    """The changes of write-back mounts in their delegated directories.

    A lookup there recalls the delegation, and slows the mount down for seconds. It therefore waits for a pause.
    """

    def __init__(self, now_s: float) -> None:
        self.began_s = self.active_s = now_s
        self.directories: set[str] = set()  # in which lookups wait
        self.inodes: set[int] = set()  # the delegated directories, and the entries that were added below them
        self.stale: dict[str, None] = {}  # the waiting paths

    def is_over(self, now_s: float) -> bool:
        return now_s >= min(self.active_s + BURST_QUIET_S, self.began_s + BURST_MAX_S)

    def covers(self, path: str) -> bool:
        while path not in self.directories and path != paths.ROOT:
            path = paths.parent(path)
        return path in self.directories


class Schedule:
    """The paths at which `table` may be out of date."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self.ancestors: Collection[int] = ()  # the inodes of the root and of the directories above it
        self.growing: set[str] = set()  # the files that have an open tail
        self.has_gap = False  # the whole tree must be listed
        self._stale: dict[str, None] = {}  # oldest first
        self._burst: _Burst | None = None
        self._rescan_s, self._tail_scan_s, self._tail_poll_s = -math.inf, math.inf, -math.inf  # the earliest times

    @property
    def is_idle(self) -> bool:
        return not (self._stale or self.growing or self._burst or self.has_gap)

    def record(self, reply: m.FollowChangesReply, now_s: float) -> None:
        """Note the changes in a reply of the feed."""
        self.has_gap |= reply.is_gap or any(directory and it in self.ancestors for directory, _, it in reply.inodes)
        self._record_burst(reply, now_s)
        for path in self._changed_paths(reply):
            self._table.unsettle(path, now_s)
            queue = self._burst.stale if self._burst is not None and self._burst.covers(path) else self._stale
            queue[path] = None
            if len(queue) > STALE_PATHS_MAX:
                queue.clear()
                self.has_gap = True

    def _changed_paths(self, reply: m.FollowChangesReply) -> Iterator[str]:
        table, modified = self._table, list[str]()
        for directory, name, inode in reversed(reply.inodes):  # oldest first
            if not directory:
                modified += table.paths_of(inode)
            elif (parents := table.paths_of(directory)) and name and not is_ignored(name):
                yield from (paths.join(parent, name) for parent in parents)
        for path in reply.paths:
            modified += table.links_of(path)
        yield from (path for path in modified if not table.is_directory(path))

    def _record_burst(self, reply: m.FollowChangesReply, now_s: float) -> None:
        """A mount that has acquired a new directory will probably acquire its next sibling, so their parent counts."""
        parents = {inode: directory for directory, name, inode in reply.inodes if name}
        for directory, name, inode in reversed(reply.inodes):
            if directory and not name and (known := self._table.paths_of(parents.get(directory, directory))):
                self._burst = self._burst or _Burst(now_s)
                self._burst.directories.update(known)
                self._burst.inodes.update((directory, parents.get(directory, directory)))
            if self._burst is not None and (directory or inode) in self._burst.inodes:
                self._burst.active_s = now_s
                self._burst.inodes.add(inode)

    def due(self, now_s: float) -> list[str]:
        """Return the paths to look up now. Each stays due until `finish`."""
        if self._burst is not None and self._burst.is_over(now_s):
            self._stale.update(self._burst.stale)
            self._burst = None
        if now_s >= self._rescan_s and (self.has_gap or now_s >= self._tail_scan_s):
            return [self._table.root]
        if now_s >= self._tail_poll_s:
            self._stale.update(dict.fromkeys(self.growing))
            self._tail_poll_s = now_s + max(TAIL_POLL_S, len(self.growing) / TAIL_POLLS_PER_S)
        return list(islice(self._stale, BATCH_MAX))

    def finish(self, path: str, now_s: float) -> None:
        """Note that the table has the subtree at `path`, as it was after the last reply of the feed."""
        if path != self._table.root:
            del self._stale[path]
            return
        self._rescan_s = now_s + len(self._table) * RESCAN_PAUSE_S
        self._tail_scan_s = now_s + TAIL_REPORT_S if self.has_gap else math.inf
        self.has_gap = False
