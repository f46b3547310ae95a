"""The uncommitted writes and truncations of one file, as a layer over its base content. No I/O.

An unwritten byte comes from the base content if it lies below `kept`, and is zero otherwise. Zeros result from
extending the file by a truncation or by a write past its end.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from dfs.checksum import Buffer
from dfs.net.parts import KEPT_EXTENTS_MAX

MERGE_GAP_SIZE_MAX: Final = 64 * 1024  # the largest gap between writes that is read and rewritten to save a call
MERGED_SIZE_MAX: Final = 4 * 1024 * 1024  # the largest region that results from such merging
DENSE_COUNT_MIN: Final = 5  # this many nearby regions are merged even if one call could skip their gaps
Range = tuple[int, int]  # offset and length


class Part(NamedTuple):
    """A byte range of a file: written `data`, zeros (`is_zero`), or otherwise base content."""

    offset: int
    length: int
    data: memoryview | None = None
    is_zero: bool = False


class Region(NamedTuple):
    """Contiguous parts that replace a range of the file."""

    offset: int
    parts: list[Part]

    @property
    def length(self) -> int:
        last = self.parts[-1]
        return last.offset + last.length - self.offset

    def written(self) -> Iterator[Region]:
        """Yield the subregions that remain without the implicit zeros."""
        for is_zero, parts in groupby(self.parts, key=lambda part: part.is_zero):
            if not is_zero:
                found = list(parts)
                yield Region(found[0].offset, found)


def group_nearby(regions: Iterable[Region]) -> Iterator[list[Region]]:
    """Group ordered regions so that each group can be stored by one call, together with the gaps in it."""
    found: list[Region] = []
    for region in regions:
        is_apart = any(part.data is None for part in region.parts)  # zeros that may be stored as a hole
        if found:
            end = found[-1].offset + found[-1].length
            is_far = region.offset - end > MERGE_GAP_SIZE_MAX
            if is_apart or is_far or region.offset + region.length - found[0].offset > MERGED_SIZE_MAX:
                yield found
                found = []
        found.append(region)
        if is_apart:
            yield found
            found = []
    if found:
        yield found


def join_sparse(groups: Iterable[list[Region]]) -> Iterator[list[Region]]:
    """Join the regions of small groups into regions with base content between them, each of which takes one call.

    Dense groups are passed through, because they would fragment the file, and so are regions with implicit zeros.
    """
    parts: list[Part] = []
    gap_count = 0
    for group in groups:
        is_joined = len(group) < DENSE_COUNT_MIN and all(part.data is not None for part in group[0].parts)
        if parts and (not is_joined or gap_count + len(group) > KEPT_EXTENTS_MAX):
            yield [Region(parts[0].offset, parts)]
            parts, gap_count = [], 0
        if not is_joined:
            yield group
            continue
        for region in group:
            if parts:
                end = parts[-1].offset + parts[-1].length
                parts.append(Part(end, region.offset - end))
                gap_count += 1
            parts += region.parts
    if parts:
        yield [Region(parts[0].offset, parts)]


class DirtyRanges:
    """Changes to a file of `size` bytes. Not thread-safe. Returned parts are valid until the next change."""

    def __init__(self, size: int) -> None:
        self.base_size = size
        self.kept = size  # the length of the prefix in which the base content is still visible
        self.size = size
        self.min_size = math.inf  # the smallest size to which the file was truncated
        self.written = 0  # bytes held in memory
        self.is_dirty = False
        self._starts: list[int] = []  # of the runs, which are in order and do not overlap
        self._runs: list[bytearray] = []

    # --- changing -----------------------------------------------------------------------------------------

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
        self._runs = [bytearray(run) for run in self._runs]  # a bytearray with exported views cannot be resized
        self.truncate(min(self.size, newer.kept))
        self.truncate(newer.size)
        for start, run in zip(newer._starts, newer._runs, strict=True):
            self.write(start, run)
        self.is_dirty |= newer.is_dirty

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

    def regions(self) -> Iterator[Region]:
        """Yield the regions to store, in order: the written ranges, and everything beyond `kept`."""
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
