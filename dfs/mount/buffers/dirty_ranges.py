"""The uncommitted writes and truncations of one file, as a layer over its base content. No I/O.

The *base content* is what the file had before these changes. Written data is held in *runs*, which are buffers of
contiguous bytes. An unwritten byte comes from the base content if it lies below `kept`, and is zero otherwise. For
example, a file of 100 bytes that is truncated to 40 and then extended to 60 has `base_size` 100, `kept` 40, `size` 60,
and 20 zeros at its end.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from copy import copy as shallow_copy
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
        self.draft = b""  # see `attribute_to`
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
        """Record which file handle makes the next change. `self.draft` is empty once several handles have made some.

        `draft` is the handle's random secret. The commit sends it, so that successive commits of one handle count as
        one version of the file (dfs.mount.remote.drafts).
        """
        if not self.is_dirty:
            self.draft = draft
        elif draft != self.draft:
            self.draft = b""

    def write(self, offset: int, data: Buffer) -> None:
        """Write bytes at `offset`, extending the file if necessary."""
        if not data:
            return
        self.is_dirty = True
        end = offset + len(data)
        self.size = max(self.size, end)
        index = bisect_right(self._starts, offset) - 1  # of the last run that starts at or before `offset`
        if index >= 0 and offset <= self._starts[index] + len(self._runs[index]):  # it overlaps or continues that run
            run = self._runs[index]
            old_length = len(run)
            offset_in_run = offset - self._starts[index]
            room = old_length - offset_in_run  # this much of the data overwrites the run; the rest extends it
            with memoryview(run) as view:  # slice assignment to a bytearray would copy the data first
                view[offset_in_run : offset_in_run + len(data)] = data[:room]
            run += data[room:]
            self.written += len(run) - old_length
        else:
            index += 1
            self._starts.insert(index, offset)
            self._runs.insert(index, bytearray(data))
            self.written += len(data)
        if index + 1 < len(self._runs):
            self._drop_overwritten(index + 1, end)

    def _drop_overwritten(self, first: int, end: int) -> None:
        """Remove the bytes below `end`, which a write has replaced, from the run `first` and those after it."""
        stop = first
        while stop < len(self._starts) and self._starts[stop] + len(self._runs[stop]) <= end:
            self.written -= len(self._runs[stop])
            stop += 1
        del self._starts[first:stop]
        del self._runs[first:stop]
        if first < len(self._starts) and self._starts[first] < end:  # the write ends inside this run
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
        self.size = size
        self.kept = min(self.kept, size)
        while self._starts and self._starts[-1] >= size:
            self._starts.pop()
            dropped = self._runs.pop()
            self.written -= len(dropped)
        if self._starts:
            surplus = self._starts[-1] + len(self._runs[-1]) - size
            if surplus > 0:
                del self._runs[-1][-surplus:]
                self.written -= surplus

    def add(self, newer: DirtyRanges) -> None:
        """Merge a layer that was made on top of this one."""
        if newer.is_dirty:
            self.attribute_to(newer.draft)
        self._runs = [bytearray(run) for run in self._runs]  # a bytearray with exported views cannot be resized
        self.truncate(min(self.size, newer.kept))  # remove what `newer` has cut off,
        self.truncate(newer.size)  # and then add its zeros
        for start, run in zip(newer._starts, newer._runs, strict=True):
            self.write(start, run)
        if newer.is_dirty:
            self.is_dirty = True

    def forget_truncation(self) -> None:
        """Record that the truncation is committed, so that the base content now ends at `kept`."""
        self.base_size = self.kept
        self.min_size = math.inf

    def rebase(self, base_size: int) -> None:
        """Adapt to a base content whose size another client has changed."""
        if self.kept == self.base_size:  # no local truncation has shortened it
            if self.size == self.base_size:  # nor has anything extended it, so only the written data must fit
                needed_size = self._starts[-1] + len(self._runs[-1]) if self._starts else 0
            else:
                needed_size = self.size
            self.size = max(base_size, needed_size)
            self.kept = base_size
        else:
            self.kept = min(self.kept, base_size)
        self.base_size = base_size

    # --- reading ------------------------------------------------------------------------------------------

    def copy(self) -> DirtyRanges:
        """Return the same changes, with a copy of their data."""
        duplicate = DirtyRanges(self.base_size)
        duplicate.add(self)
        duplicate.min_size = self.min_size
        return duplicate

    def without_base(self) -> DirtyRanges:
        """Return a read-only view in which the bytes that were not written are zeros."""
        view = shallow_copy(self)
        view.base_size = 0
        view.kept = 0
        return view

    def copy_into(self, view: memoryview, offset: int, wanted: Iterable[Range]) -> list[Range]:
        """Copy the written bytes of the `wanted` ranges into `view`, a zeroed buffer that starts at byte `offset`.

        Return the ranges that must be read from the base content.
        """
        from_base: list[Range] = []
        for start, length in wanted:
            for part in self.parts(start, start + length):
                if part.data is not None:
                    offset_in_view = part.offset - offset
                    view[offset_in_view : offset_in_view + part.length] = part.data
                elif not part.is_zero:
                    from_base.append((part.offset, part.length))
        return from_base

    def runs(self) -> list[tuple[int, bytearray]]:
        """Return the written runs in order, each with its offset."""
        return list(zip(self._starts, self._runs, strict=True))

    def parts(self, start: int, end: int) -> Iterator[Part]:
        """Yield the parts of the range [`start`, `end`) in order, up to the end of the file."""
        end = min(end, self.size)
        index = max(0, bisect_right(self._starts, start) - 1)
        while start < end:
            # Find the first run that ends after `start`.
            while index < len(self._starts) and self._starts[index] + len(self._runs[index]) <= start:
                index += 1
            run_start = self._starts[index] if index < len(self._starts) else end
            if run_start <= start:
                run = self._runs[index]
                offset_in_run = start - run_start
                length = min(end - start, len(run) - offset_in_run)
                yield Part(start, length, memoryview(run)[offset_in_run : offset_in_run + length])
            elif start < self.kept:
                length = min(end, run_start, self.kept) - start
                yield Part(start, length)
            else:
                length = min(end, run_start) - start
                yield Part(start, length, is_zero=True)
            start += length
