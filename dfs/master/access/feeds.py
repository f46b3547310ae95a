"""The change feeds of access keys: one for each key directory that has a subscriber.

A change is assigned to feeds when it is applied. Changes elsewhere therefore neither advance a feed's sequence number,
nor wake its clients, nor displace its history.
"""

import secrets
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from dfs.master.files.recent_changes import NO_SESSION, FeedItem, RecentChanges, changed_paths
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Change
from dfs.master.state.queries.confinement import places_of
from dfs.net import messages as m
from dfs.paths import INODE_MARK, ROOT, overlap, parent
from dfs.runtime.clock import Clock, Deadline

CHANGES_MAX: Final = 10_000  # changes retained per feed
RANGES_MAX: Final = 100_000  # in the watches of one feed


class KeyFeeds:
    """Distributes changes to the feeds of key directories, and answers their long polls. Not thread-safe."""

    def __init__(self, state: MasterState, leadership: Leadership, clock: Clock) -> None:
        self._state, self._leadership, self._clock = state, leadership, clock
        self._feeds: dict[str, RecentChanges] = {}  # by directory; at most one per key
        self._below: defaultdict[str, set[str]] = defaultdict(set)  # a path -> the feeds' directories strictly below it

    def __bool__(self) -> bool:
        return bool(self._feeds)

    async def follow(self, root: str, message: m.FollowChanges, deadline: Deadline) -> m.FollowChangesReply:
        """Wait for changes at or below `root`, and return them. Leader only."""
        self._leadership.require()
        if root not in self._feeds:
            feed = secrets.randbits(62) + 1
            self._feeds[root] = RecentChanges(feed, self._leadership, self._clock, CHANGES_MAX, RANGES_MAX)
            for path in _ancestors(root):
                self._below[path].add(root)
        return await self._feeds[root].follow(message, deadline)

    def watch(self, root: str, message: m.WatchInodes) -> m.FollowChangesReply:
        """Create or extend a watch in the feed of `root`, where inodes outside `root` match nothing. Leader only."""
        self._leadership.require()
        feed = self._feeds.get(root)
        return m.FollowChangesReply(0, 0, (), True) if feed is None else feed.watch(message)

    def drop_idle(self) -> None:
        """Drop the feeds that have no subscriber."""
        for root in [root for root, feed in self._feeds.items() if feed.is_idle]:
            del self._feeds[root]
            for path in _ancestors(root):
                self._below[path].discard(root)
                if not self._below[path]:
                    del self._below[path]

    def record(self, command: m.Message | None) -> None:
        """Record an applied command. None means that the whole state was replaced."""
        if command is None:
            self._report_gap(self._feeds)
            return
        declared = COMMANDS[type(command)]
        for path in declared.changed(command, Change.UNKNOWN):
            self._report_gap(root for root in self._feeds if overlap(path, root))
        if removed := declared.changed(command, Change.TREE):  # an ancestor of a feed's root may be gone
            self._report_gap({root for path in removed for root in self._below.get(path, ())})
        live = [path for path in changed_paths(command) or () if not path.startswith(INODE_MARK)]
        session = command.call.session if isinstance(command, m.Mutation) else NO_SESSION
        self._distribute(session, ((path, (path,)) for path in live))

    def record_inodes(self, session: bytes, changes: list[tuple[int, str, int]]) -> None:
        """Record changed entries in the feeds of their directory, and changed inodes in those of all their names."""
        places = {
            inode: list(places_of(self._state.parts, inode)) for inode in {change[0] or change[2] for change in changes}
        }
        self._distribute(session, ((change, places[change[0] or change[2]]) for change in changes))

    def _distribute(self, session: bytes, changes: Iterable[tuple[FeedItem, Iterable[str]]]) -> None:
        found: defaultdict[str, list[FeedItem]] = defaultdict(list)
        for change, places in changes:
            for root in {path for place in places for path in (place, *_ancestors(place)) if path in self._feeds}:
                found[root].append(change)
        for root, own in found.items():
            self._feeds[root].add(session, own)

    def _report_gap(self, roots: Iterable[str]) -> None:
        for root in roots:
            self._feeds[root].add(NO_SESSION, None)


def _ancestors(path: str) -> Iterator[str]:
    while path != ROOT:
        path = parent(path)
        yield path
