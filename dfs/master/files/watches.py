"""The watches of one change feed: for each mount, a superset of the inodes that it caches.

A watch is only an optimization. A poll whose watch is unknown gets all changes, so any watch may be dropped or refused.
"""

from collections.abc import Collection, Iterable
from typing import Final

from dfs.net.messages.changes import WATCH_RANGES_MAX, coarsened

WATCHES_MAX: Final = 2000  # per feed


class Watch:
    """A set of inode ranges. An inode is in the range `inode >> shift`."""

    __slots__ = ("matched", "ranges", "shift", "used_s")

    def __init__(self, ranges: Iterable[int] = (), shift: int = 0) -> None:
        self.ranges, self.shift = set(ranges), shift
        self.matched = 0  # none of the examined changes after this sequence number concerns the watch
        self.used_s = 0.0

    def covers(self, change: tuple[int, str, int]) -> bool:
        """Return whether an item of `FollowChangesReply.inodes` concerns the watch."""
        directory, _, inode = change
        return inode >> self.shift in self.ranges or (directory or inode) >> self.shift in self.ranges

    def add(self, other: Watch) -> None:
        if other.shift > self.shift:
            self.ranges, self.shift = {one >> (other.shift - self.shift) for one in self.ranges}, other.shift
        self.ranges.update(one >> (self.shift - other.shift) for one in other.ranges)

    def limit(self, ranges_max: int) -> None:
        if len(self.ranges) > ranges_max:
            self.ranges, self.shift = coarsened(self.ranges, self.shift, ranges_max)


class Watches:
    """Watches by ID, which have equal shares of `ranges_max` ranges. An ID is never reused. Not thread-safe."""

    def __init__(self, ranges_max: int) -> None:
        self._ranges_max = ranges_max
        self._watches: dict[int, Watch] = {}
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._watches)

    def use(self, watch_id: int, now_s: float) -> Watch | None:
        """Return a watch, if it exists, and postpone its expiry."""
        if (watch := self._watches.get(watch_id)) is not None:
            watch.used_s = now_s
        return watch

    def replace(self, watch_id: int, last: int) -> int:
        """Drop a watch, if it exists, and create an empty one after change `last`. Return its ID; 0 at the limit."""
        self._watches.pop(watch_id, None)
        if len(self._watches) >= WATCHES_MAX:
            return 0
        self._last_id += 1
        created = self._watches[self._last_id] = Watch()
        created.matched, share = last, self._share()
        for watch in self._watches.values():
            watch.limit(share)
        return self._last_id

    def extend(self, watch: Watch, added: Watch) -> None:
        watch.add(added)
        watch.limit(self._share())

    def _share(self) -> int:
        return max(1, min(WATCH_RANGES_MAX, self._ranges_max // len(self._watches)))

    def expire(self, before_s: float) -> None:
        """Drop the watches that were last used before a time."""
        self._watches = {key: watch for key, watch in self._watches.items() if watch.used_s >= before_s}

    def matching(self, inodes: Collection[int]) -> list[Watch]:
        """Return the watches that cover any of these inodes, with one set operation per watch."""
        watches = self._watches.values()
        ranges = {shift: {inode >> shift for inode in inodes} for shift in {watch.shift for watch in watches}}
        return [watch for watch in watches if not watch.ranges.isdisjoint(ranges[watch.shift])]
