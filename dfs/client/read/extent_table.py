"""The cache of the extents of one revision, by file offset."""

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from dfs.client.plan import Located, located_in
from dfs.net import messages as m

WINDOW_MIN: Final = 32  # extents fetched after a random cache miss; doubles while the misses are sequential
CACHE_SIZE_MAX: Final = 8 * 1024 * 1024  # bytes, including inline data; a full cache is emptied
_ENTRY_SIZE: Final = 600  # bytes of memory per extent
_OFFSET = attrgetter("offset")


class ExtentTable:
    """Maps file offsets to extents, and fetches those that are missing. Thread-safe.

    `locate(offset, count)` returns extents of the same revision, including the one at `offset`. They replace the
    cached extents that they overlap, because compaction may have changed the boundaries.
    """

    def __init__(self, cached: list[Located], locate: Callable[[int, int], m.LocateReply]) -> None:
        self._locate = locate
        self._lock = threading.Lock()  # never held during a request
        self._cached = cached  # sorted and disjoint
        self._size = _size_of(cached)
        self._window_end, self._window_count = cached[-1].end if cached else 0, max(WINDOW_MIN, len(cached))

    def __len__(self) -> int:
        return len(self._cached)

    def cached(self, offset: int) -> Located | None:
        """Return the extent that contains `offset` if it is in the cache."""
        with self._lock:
            index = bisect_right(self._cached, offset, key=_OFFSET)
            return self._cached[index - 1] if index and offset < self._cached[index - 1].end else None

    def all_cached(self) -> list[Located]:
        with self._lock:
            return self._cached.copy()

    def find(self, offset: int) -> Located:
        """Return the extent that contains `offset`, which must be in the file. Errors of `locate` propagate."""
        return self.cached(offset) or self.fetch(
            offset, 2 * self._window_count if offset == self._window_end else WINDOW_MIN
        )

    def fetch(self, offset: int, count: int = m.LOCATE_EXTENTS_MAX) -> Located:
        """Fetch about `count` extents from the masters, and return the one that contains `offset`."""
        count = min(count, m.LOCATE_EXTENTS_MAX)
        found = located_in(self._locate(offset, count))
        size = _size_of(found)
        with self._lock:
            self._window_end, self._window_count = found[-1].end, count
            if self._size + size > CACHE_SIZE_MAX:
                self._cached, self._size = [], 0
            self._replace(found[0].offset, found[-1].end, found)
            self._size += size
        return found[bisect_right(found, offset, key=_OFFSET) - 1]

    def successor(self, written: Iterable[range], locate: Callable[[int, int], m.LocateReply]) -> ExtentTable:
        """Return the table of a later revision, which differs from this one only in the byte ranges `written`."""
        table = ExtentTable([], locate)
        with self._lock:
            table._cached, table._size = self._cached.copy(), self._size
        for span in written:
            table._replace(span.start, span.stop, [])
        return table

    def _replace(self, start: int, stop: int, new: list[Located]) -> None:
        first = bisect_right(self._cached, start, key=attrgetter("end"))
        last = bisect_left(self._cached, stop, key=_OFFSET)
        self._size -= _size_of(self._cached[first:last])
        self._cached[first:last] = new


def _size_of(found: list[Located]) -> int:
    return sum([_ENTRY_SIZE + len(located.extent.content) for located in found])
