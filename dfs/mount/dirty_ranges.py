"""What programs wrote into one file and the masters do not know yet, as changes of its older content. Pure.

Bytes that nobody wrote come from the older content as far as that is kept; behind it they are zeros. So a file may grow
by being cut to a longer size, or by a write behind its end.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from dfs.checksum import Buffer

BETWEEN_SIZE_MAX: Final = 64 * 1024  # bytes between written ones that are read and stored again, to save a call,
TOGETHER_SIZE_MAX: Final = 4 * 1024 * 1024  # and bytes that are then stored at once
Range = tuple[int, int]  # offset and length


class Part(NamedTuple):
    """Bytes [`offset`, +`length`) of a file: written ones, or with `data` None older ones, or zeros (`is_zero`)."""

    offset: int
    length: int
    data: memoryview | None = None
    is_zero: bool = False


class Region(NamedTuple):
    """Bytes that follow each other and are to be stored in the place of what is there."""

    offset: int
    parts: list[Part]

    @property
    def length(self) -> int:
        last = self.parts[-1]
        return last.offset + last.length - self.offset

    def written(self) -> Iterator[Region]:
        """Yield what it is without its zeros."""
        for is_zero, parts in groupby(self.parts, key=lambda part: part.is_zero):
            if not is_zero:
                found = list(parts)
                yield Region(found[0].offset, found)


def group_nearby(regions: Iterable[Region]) -> Iterator[list[Region]]:
    """Yield regions in order, together those that one call may store with the bytes that lie between them."""
    found: list[Region] = []
    for region in regions:
        is_apart = any(part.data is None for part in region.parts)  # zeros that may be stored as a hole
        if found:
            end = found[-1].offset + found[-1].length
            is_far = region.offset - end > BETWEEN_SIZE_MAX
            if is_apart or is_far or region.offset + region.length - found[0].offset > TOGETHER_SIZE_MAX:
                yield found
                found = []
        found.append(region)
        if is_apart:
            yield found
            found = []
    if found:
        yield found


class DirtyRanges:
    """Changes of a file of `size` bytes. The caller locks; parts that were given are valid until the next change."""

    def __init__(self, size: int) -> None:
        self._older_size = size
        self.kept = size  # so many bytes from the start are those of the older content, where nothing was written
        self.size = size
        self.min_size = math.inf  # the least size to which the file was cut
        self.written = 0  # bytes held in memory
        self.is_dirty = False
        self._starts: list[int] = []  # of the runs, which are in order and do not overlap
        self._runs: list[bytearray] = []

    # --- changing -----------------------------------------------------------------------------------------

    def write(self, offset: int, data: Buffer) -> None:
        """Put bytes over what is at `offset`; the file grows when they reach over its end."""
        if not data:
            return
        end, self.is_dirty = offset + len(data), True
        self.size = max(self.size, end)
        index = bisect_right(self._starts, offset) - 1
        if index >= 0 and offset <= self._starts[index] + len(self._runs[index]):  # it overlaps a run, or goes on there
            start, run = self._starts[index], self._runs[index]
            inner, before = offset - start, len(run)
            with memoryview(run) as over:  # to give `run` a slice would make a copy of the bytes first
                over[inner : inner + len(data)] = data[: before - inner]
            run += data[before - inner :]
            self.written += len(run) - before
        else:
            index += 1
            self._starts.insert(index, offset)
            self._runs.insert(index, bytearray(data))
            self.written += len(data)
        self._cut_covered(index + 1, end)

    def _cut_covered(self, first: int, end: int) -> None:
        """Take away what runs from number `first` on hold before `end`: it was written over."""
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
        """Cut the file to a size, or make it longer with zeros."""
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
        """Take over changes that were made upon these."""
        self._runs = [bytearray(run) for run in self._runs]  # views of the old ones may be in use, which forbids growth
        self.truncate(min(self.size, newer.kept))
        self.truncate(newer.size)
        for start, run in zip(newer._starts, newer._runs, strict=True):
            self.write(start, run)
        self.is_dirty |= newer.is_dirty

    def rebase(self, older_size: int) -> None:
        """Let the older content have another size: somebody else has made it longer or shorter."""
        if self.kept == self._older_size:  # nothing of it was cut here
            end = self._starts[-1] + len(self._runs[-1]) if self._starts else 0
            self.size = max(older_size, end if self.size == self._older_size else self.size)
            self.kept = older_size
        else:
            self.kept = min(self.kept, older_size)
        self._older_size = older_size

    # --- looking ------------------------------------------------------------------------------------------

    def copy_into(self, view: memoryview, offset: int, wanted: Iterable[Range]) -> list[Range]:
        """Fill what was written of the `wanted` ranges into `view`, whose first byte stands for `offset` and which
        holds zeros; return what older content has to bring."""
        older: list[Range] = []
        for start, length in wanted:
            for part in self.parts(start, start + length):
                if part.data is not None:
                    view[part.offset - offset : part.offset - offset + part.length] = part.data
                elif not part.is_zero:
                    older.append((part.offset, part.length))
        return older

    def runs(self) -> list[tuple[int, bytearray]]:
        """Return what was written, in order: where each run begins, and its bytes."""
        return list(zip(self._starts, self._runs, strict=True))

    def parts(self, start: int, end: int) -> Iterator[Part]:
        """Yield what the bytes [`start`, `end`) are, in order, up to the file's end."""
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

    def regions(self) -> Iterator[Region]:
        """Yield what is to be stored, in order: what was written, and all behind what is kept."""
        spans = [(start, start + len(run)) for start, run in zip(self._starts, self._runs, strict=True)]
        spans = [span for span in spans if span[0] < self.kept]
        last = max(self.kept, spans[-1][1] if spans else 0)
        if self.size > last:
            spans.append((last, self.size))
        found: list[Part] = []
        for start, end in spans:
            if found and found[-1].offset + found[-1].length < start:
                yield Region(found[0].offset, found)
                found = []
            found += self.parts(start, end)
        if found:
            yield Region(found[0].offset, found)
