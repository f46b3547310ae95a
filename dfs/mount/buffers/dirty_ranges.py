"""The uncommitted writes and truncations of one file, as a layer over its base content. No I/O.

An unwritten byte comes from the base content if it lies below `kept`, and is zero otherwise. Zeros result from
extending the file by a truncation or by a write past its end.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from copy import copy
from typing import Final, NamedTuple

from dfs.rules.checksum import Buffer

RUN_OVERHEAD: Final = 256  # bytes that a run needs besides its data: its objects, and its handover record
Range = tuple[int, int]  # offset and length


class Part(NamedTuple):
    """A byte range of a file: written `data`, zeros (`is_zero`), or otherwise base content."""

    offset: int
    length: int
    data: memoryview | None = None
    is_zero: bool = False

    @property
    def end(self) -> int:
        return self.offset + self.length

    @property
    def is_base(self) -> bool:
        return self.data is None and not self.is_zero


class DirtyRanges:
    """Changes to a file of `size` bytes. Not thread-safe. Returned parts are valid until the next change."""

    def __init__(self, size: int) -> None:
        self.base_size = size
        self.kept = size  # the length of the prefix in which the base content is still visible
        self.size = size
        self.min_size = math.inf  # the smallest size to which the file was truncated
        self.written = 0  # bytes of data held in memory
        self.is_dirty = False
        self.draft = b""  # the secret of the writer that has made all these changes (dfs.mount.remote.drafts)
        self._starts: list[int] = []  # of the runs, which are in order and do not overlap
        self._runs: list[bytearray] = []

    @property
    def memory_size(self) -> int:
        """The memory that the changes occupy. With tiny writes, most of it is not data."""
        return self.written + RUN_OVERHEAD * len(self._runs)

    @property
    def is_whole(self) -> bool:
        """Whether the changes write every byte of a file that was new, empty or emptied."""
        return not self.kept and self.written == self.size

    # --- changing -----------------------------------------------------------------------------------------

    def attribute_to(self, draft: bytes) -> None:
        """Record the writer of the next change. The changes of several writers have no secret."""
        self.draft = draft if draft == self.draft or not self.is_dirty else b""

    def write(self, offset: int, data: Buffer) -> None:
        """Write bytes at `offset`, extending the file if necessary."""
        if not data:
            return
        end, self.is_dirty = offset + len(data), True
        self.size = max(self.size, end)
        index = bisect_right(self._starts, offset) - 1
        if index >= 0 and offset <= self._starts[index] + len(self._runs[index]):  # it overlaps or continues a run
            start, run = self._starts[index], self._runs[index]
            inner, before = offset - start, len(run)
            with memoryview(run) as over:  # slice assignment to a bytearray would copy the data first
                over[inner : inner + len(data)] = data[: before - inner]
            run += data[before - inner :]
            self.written += len(run) - before
        else:
            index += 1
            self._starts.insert(index, offset)
            self._runs.insert(index, bytearray(data))
            self.written += len(data)
        if index + 1 < len(self._runs):
            self._drop_overwritten(index + 1, end)

    def _drop_overwritten(self, first: int, end: int) -> None:
        """Remove the overwritten bytes below `end` from the runs from index `first` on."""
        last = first
        while last < len(self._starts) and self._starts[last] + len(self._runs[last]) <= end:
            self.written -= len(self._runs[last])
            last += 1
        del self._starts[first:last], self._runs[first:last]
        if first < len(self._starts) and self._starts[first] < end:
            covered = end - self._starts[first]
            del self._runs[first][:covered]
            self._starts[first] = end
            self.written -= covered

    def truncate(self, size: int) -> None:
        """Shorten the file, or extend it with zeros."""
        if size == self.size:
            return
        self.is_dirty = True
        if size < self.size:
            self.min_size = min(self.min_size, size)
        self.size, self.kept = size, min(self.kept, size)
        while self._starts and self._starts[-1] >= size:
            self._starts.pop()
            self.written -= len(self._runs.pop())
        if self._starts and (surplus := self._starts[-1] + len(self._runs[-1]) - size) > 0:
            del self._runs[-1][-surplus:]
            self.written -= surplus

    def add(self, newer: DirtyRanges) -> None:
        """Merge a layer that was made on top of this one."""
        if newer.is_dirty:
            self.attribute_to(newer.draft)
        self._runs = [bytearray(run) for run in self._runs]  # a bytearray with exported views cannot be resized
        self.truncate(min(self.size, newer.kept))
        self.truncate(newer.size)
        for start, run in zip(newer._starts, newer._runs, strict=True):
            self.write(start, run)
        self.is_dirty |= newer.is_dirty

    def forget_truncation(self) -> None:
        """Adapt to a base content to which the truncation has been applied."""
        self.base_size, self.min_size = self.kept, math.inf

    def rebase(self, base_size: int) -> None:
        """Adapt to a base content whose size another client has changed."""
        if self.kept == self.base_size:  # no local truncation has shortened it
            end = self._starts[-1] + len(self._runs[-1]) if self._starts else 0
            self.size = max(base_size, end if self.size == self.base_size else self.size)
            self.kept = base_size
        else:
            self.kept = min(self.kept, base_size)
        self.base_size = base_size

    # --- looking ------------------------------------------------------------------------------------------

    def copy(self) -> DirtyRanges:
        """Return the same changes, with a copy of their data."""
        made = DirtyRanges(self.base_size)
        made.add(self)
        made.min_size = self.min_size
        return made

    def without_base(self) -> DirtyRanges:
        """Return a read-only view in which the bytes that were not written are zeros."""
        view = copy(self)
        view.base_size = view.kept = 0
        return view

    def copy_into(self, view: memoryview, offset: int, wanted: Iterable[Range]) -> list[Range]:
        """Copy the written bytes of the `wanted` ranges into `view`, a zeroed buffer that starts at file offset
        `offset`. Return the ranges that must be read from the base content."""
        from_base: list[Range] = []
        for start, length in wanted:
            for part in self.parts(start, start + length):
                if part.data is not None:
                    view[part.offset - offset : part.offset - offset + part.length] = part.data
                elif not part.is_zero:
                    from_base.append((part.offset, part.length))
        return from_base

    def runs(self) -> list[tuple[int, bytearray]]:
        """Return the written runs in order, each with its offset."""
        return list(zip(self._starts, self._runs, strict=True))

    def parts(self, start: int, end: int) -> Iterator[Part]:
        """Yield the parts of the range [`start`, `end`) in order, up to the end of the file."""
        end, index = min(end, self.size), max(0, bisect_right(self._starts, start) - 1)
        while start < end:
            while index < len(self._starts) and self._starts[index] + len(self._runs[index]) <= start:
                index += 1
            next_start = self._starts[index] if index < len(self._starts) else end
            if next_start <= start:
                inner = start - next_start
                length = min(end - start, len(self._runs[index]) - inner)
                yield Part(start, length, memoryview(self._runs[index])[inner : inner + length])
            elif start < self.kept:
                length = min(end, next_start, self.kept) - start
                yield Part(start, length)
            else:
                length = min(end, next_start) - start
                yield Part(start, length, is_zero=True)
            start += length
