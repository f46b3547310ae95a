"""Conflict resolution for a delayed truncation to size 0, if the masters cannot merge it. Pure.

The truncation must remove the bytes that the file had at the time of the call, and none that another client has stored
since. Chunks are immutable, so comparing two extent lists tells the two apart. Extents that compaction has moved
meanwhile must first be traced back to their old chunks (`TraceExtents`).
"""

from collections.abc import Iterator
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.layout import Extent, Layout


class Replace(NamedTuple):
    """Replace the whole content, and keep `appended` after the new data."""

    appended: Range


class Erase(NamedTuple):
    """Punch `holes`, truncate to `size`, then write the new data over what remains."""

    holes: list[Range]
    size: int


def resolve(old: Layout, now: Layout) -> Replace | Erase:
    """Return how to apply a truncation of `old` to a file that has since become `now`."""
    old_size, size = old.status.size, now.status.size
    is_repacked = (size, now.status.ctime_us) == (old_size, old.status.ctime_us)
    if now.status.version == old.status.version or is_repacked:
        return Replace((size, 0))
    common = list(_common(old, now))
    if old_size and sum(length for (_, length), _ in common) == old_size:
        if size == old_size:  # rewritten with a copy that shares the chunks
            return Erase([], size)
        if not any(start <= old_size < end and not extent.handle for start, end, extent in _placed(now)):
            return Replace((old_size, size - old_size))
    holes = _merged([span for span, is_hole in common if not is_hole])
    if holes and size == old_size:
        start, length = _merged([span for span, _ in common])[-1]
        if start + length == size and holes[-1][0] >= start:  # nothing was written after `start`
            return Erase([hole for hole in holes if hole[0] < start], start)
    return Erase(holes, size)


def resolve_again(copied: Layout, now: Layout) -> Replace | Erase:
    """Return how to repeat a truncation whose result `copied` consists of appends. No byte is left to remove."""
    size = now.status.size
    return Replace((0, size)) if isinstance(resolve(copied, now), Replace) else Erase([], size)


def _placed(layout: Layout) -> Iterator[tuple[int, int, Extent]]:
    """Yield each extent with its start and end in the file."""
    start = 0
    for extent in layout.extents:
        yield start, start + extent.length, extent
        start += extent.length


def _common(old: Layout, now: Layout) -> Iterator[tuple[Range, bool]]:
    """Yield the ranges that both revisions map to the same storage, and whether each is a hole."""
    olds, nows = _placed(old), _placed(now)
    left, right = next(olds, None), next(nows, None)
    while left is not None and right is not None:
        (old_start, old_end, before), (now_start, now_end, after) = left, right
        start, end = max(old_start, now_start), min(old_end, now_end)
        is_aligned = before.chunk_offset - old_start == after.chunk_offset - now_start
        if before.handle == after.handle and (is_aligned or not before.handle):
            yield (start, end - start), not before.handle
        if old_end == end:
            left = next(olds, None)
        if now_end == end:
            right = next(nows, None)


def _merged(ranges: list[Range]) -> list[Range]:
    """Join adjacent ranges of a sorted list."""
    merged: list[Range] = []
    for start, length in ranges:
        if merged and sum(merged[-1]) == start:
            merged[-1] = merged[-1][0], merged[-1][1] + length
        else:
            merged.append((start, length))
    return merged
