"""The change feeds of access keys: one for each set of listable directories that has a subscriber.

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
from dfs.paths import INODE_MARK, ROOT, parent
from dfs.runtime.clock import Clock, Deadline

CHANGES_MAX: Final = 10_000  # changes retained per feed
RANGES_MAX: Final = 100_000  # in the watches of one feed
GAP: Final = m.FollowChangesReply(0, 0, (), True)

type Roots = tuple[str, ...]


class KeyFeeds:
    """Distributes changes to the feeds of key directories, and answers their long polls. Not thread-safe."""

    def __init__(self, state: MasterState, leadership: Leadership, clock: Clock) -> None:
        self._state, self._leadership, self._clock = state, leadership, clock
        self._feeds: dict[Roots, RecentChanges] = {}
        self._at: dict[str, set[Roots]] = {}  # by path: the feeds of that directory
        self._below: dict[str, set[Roots]] = {}  # by path: the feeds of a directory strictly below it
        self._followed: dict[str, Roots] = {}  # by key name

    def __bool__(self) -> bool:
        return bool(self._feeds)

    async def follow(self, key: m.KeyRecord, message: m.FollowChanges, deadline: Deadline) -> m.FollowChangesReply:
        """Wait for changes where a key may list, and return them. Leader only."""
        self._leadership.require()
        roots = self._followed[key.name] = key.grants.roots(m.KeyRights.LIST)
        if roots not in self._feeds:
            feed = secrets.randbits(62) + 1
            self._feeds[roots] = RecentChanges(feed, self._leadership, self._clock, CHANGES_MAX, RANGES_MAX)
            for index, path in self._index_entries(roots):
                index.setdefault(path, set()).add(roots)
        return await self._feeds[roots].follow(message, deadline)

    def watch(self, key: m.KeyRecord, message: m.WatchInodes) -> m.FollowChangesReply:
        """Create or extend a watch in the feed of a key, where other inodes match nothing. Leader only."""
        self._leadership.require()
        feed = self._feeds.get(key.grants.roots(m.KeyRights.LIST))
        return GAP if feed is None else feed.watch(message)

    def drop_idle(self) -> None:
        """Drop the feeds that have no subscriber."""
        for roots in [roots for roots, feed in self._feeds.items() if feed.is_idle]:
            del self._feeds[roots]
            for index, path in self._index_entries(roots):
                index[path].remove(roots)
                if not index[path]:
                    del index[path]
        self._followed = {name: roots for name, roots in self._followed.items() if roots in self._feeds}

    def _index_entries(self, roots: Roots) -> Iterator[tuple[dict[str, set[Roots]], str]]:
        yield from ((self._at, root) for root in roots)
        yield from ((self._below, path) for path in {path for root in roots for path in _ancestors(root)})

    def record(self, command: m.Message | None) -> None:
        """Record an applied command. None means that the whole state was replaced."""
        if command is None:
            self._report_gap(self._feeds)
            return
        if isinstance(command, m.SetGrant | m.RemoveGrant) and command.name in self._followed:
            self._report_gap([self._followed[command.name]])
        declared = COMMANDS[type(command)]
        for path in declared.changed(command, Change.UNKNOWN):
            self._report_gap(self._covering([path]) | self._below.get(path, set()))
        if removed := declared.changed(command, Change.TREE):  # an ancestor of a feed's root may be gone
            self._report_gap({roots for path in removed for roots in self._below.get(path, ())})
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
        found: defaultdict[Roots, list[FeedItem]] = defaultdict(list)
        for change, places in changes:
            for roots in self._covering(places):
                found[roots].append(change)
        for roots, own in found.items():
            self._feeds[roots].add(session, own)

    def _covering(self, places: Iterable[str]) -> set[Roots]:
        return {roots for place in places for path in (place, *_ancestors(place)) for roots in self._at.get(path, ())}

    def _report_gap(self, feeds: Iterable[Roots]) -> None:
        for roots in feeds:
            self._feeds[roots].add(NO_SESSION, None)


def _ancestors(path: str) -> Iterator[str]:
    while path != ROOT:
        path = parent(path)
        yield path
