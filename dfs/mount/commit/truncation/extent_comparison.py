"""Conflict resolution for a delayed truncation to size 0, if the masters cannot merge it. Pure.

The truncation must remove the bytes that the file had at the time of the call, and none that another client has stored
since. Chunks are immutable, so comparing two extent lists tells the two apart. Extents that compaction has moved
meanwhile must first be traced back to their old chunks (`TraceExtents`). A `Range` is an offset and a length.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.layout import Extent, Layout


class Replace(NamedTuple):
    """Replace the whole content, and keep the range `appended`, which other clients have added, after the new data."""

    appended: Range


class Erase(NamedTuple):
    """Punch `holes`, truncate to `size`, then write the new data over what remains."""

    holes: list[Range]
    size: int


class _Placed(NamedTuple):
    """An extent with its start and end in the file."""

    start: int
    end: int
    extent: Extent


class _Unchanged(NamedTuple):
    """A range that two revisions map to the same bytes of a chunk, or both to a hole."""

    offset: int
    length: int
    is_hole: bool


def resolve(old: Layout, now: Layout) -> Replace | Erase:
    """Return how to apply a truncation of `old` to a file that has since become `now`.

    | What other clients have done | Result |
    | --- | --- |
    | Nothing | `Replace`, which keeps nothing. |
    | Only appended | `Replace`, which keeps the appends. |
    | Replaced the file with a copy of itself | `Erase` of nothing. The copy is their data, even in the old chunks. |
    | Anything else, such as a write at an offset | `Erase` of the old bytes. Their bytes must stay at their offsets. |
    """
    old_size = old.status.size
    size = now.status.size
    is_repacked = size == old_size and now.status.ctime_us == old.status.ctime_us  # compaction keeps the ctime
    if now.status.version == old.status.version or is_repacked:  # the content is the same, so nothing is kept
        return Replace(appended=(size, 0))

    unchanged = list(_unchanged_ranges(old, now))
    has_all_old_bytes = old_size > 0 and sum(span.length for span in unchanged) == old_size
    if has_all_old_bytes:
        if size == old_size:  # another client has rewritten the file with a copy that shares the chunks
            return Erase(holes=[], size=size)
        if not _has_hole_at(now, old_size):  # an append leaves no hole, unlike a write beyond the end
            return Replace(appended=(old_size, size - old_size))

    old_data = _merged(span for span in unchanged if not span.is_hole)
    if old_data and size == old_size:  # any other size was set by another client, and stays
        # Old bytes (o) behind the last new ones (N) are cut off, so that they leave no zeros: `ooNNoo` becomes `..NN`.
        # A final hole alone stays. Holes have no identity, so it may be one that the other client has made.
        suffix_start, suffix_length = _merged(unchanged)[-1]
        last_data_start, _ = old_data[-1]
        ends_unchanged = suffix_start + suffix_length == size
        suffix_has_data = last_data_start >= suffix_start
        if ends_unchanged and suffix_has_data:
            holes = [(offset, length) for offset, length in old_data if offset < suffix_start]
            return Erase(holes=holes, size=suffix_start)
    return Erase(holes=old_data, size=size)


def resolve_insertion(stored_truncation: Layout, now: Layout) -> Replace | Erase:
    """Return how to add the new data if the truncation was committed before the program had written any.

    That commit has made the revision `stored_truncation`, which has only a copy of the other clients' appends. They
    belong behind the new data.
    """
    size = now.status.size
    if isinstance(resolve(stored_truncation, now), Replace):  # the file still consists of appends
        return Replace(appended=(0, size))
    return Erase(holes=[], size=size)


def _placed(layout: Layout) -> Iterator[_Placed]:
    start = 0
    for extent in layout.extents:
        yield _Placed(start, start + extent.length, extent)
        start += extent.length


def _has_hole_at(layout: Layout, offset: int) -> bool:
    return any(start <= offset < end and extent.is_hole for start, end, extent in _placed(layout))


def _unchanged_ranges(old: Layout, now: Layout) -> Iterator[_Unchanged]:
    """Walk through the extents of both revisions in step, and yield each overlap that has the same storage."""
    old_extents = _placed(old)
    new_extents = _placed(now)
    before = next(old_extents, None)
    after = next(new_extents, None)
    while before is not None and after is not None:
        start = max(before.start, after.start)
        end = min(before.end, after.end)
        if _has_same_storage(before, after):
            yield _Unchanged(start, end - start, is_hole=before.extent.is_hole)
        if before.end == end:
            before = next(old_extents, None)
        if after.end == end:
            after = next(new_extents, None)


def _has_same_storage(before: _Placed, after: _Placed) -> bool:
    """Return whether two extents are both holes, or map each offset of the file to the same byte of one chunk."""
    if before.extent.handle != after.extent.handle:
        return False
    if before.extent.is_hole:
        return True
    return before.extent.chunk_offset - before.start == after.extent.chunk_offset - after.start


def _merged(spans: Iterable[_Unchanged]) -> list[Range]:
    """Return the ranges of ordered spans, with adjacent ones joined."""
    merged: list[Range] = []
    for span in spans:
        if merged:
            last_offset, last_length = merged[-1]
            if last_offset + last_length == span.offset:
                merged[-1] = (last_offset, last_length + span.length)
                continue
        merged.append((span.offset, span.length))
    return merged
