"""Reads the stored bytes that fill the gaps between the written ranges of a call (dfs.mount.changes.commit_plan)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from dfs.client.read.open_file import DfsFile, extent_at, sealed_size_of
from dfs.errors import DfsError
from dfs.mount.changes.commit_plan import Write
from dfs.mount.changes.dirty_ranges import Part, Range
from dfs.mount.changes.shared_chunks import Copy

COPIES_MAX: Final = 16_384  # extents from which one call may fill its gaps


def fill_gaps(file: DfsFile, write: Write) -> tuple[list[Part], list[Copy]] | None:
    """Return the parts of a call, with its gaps filled from `file`, and the sources of the gaps.

    Return None if they are unreadable or too fragmented, which must not prevent the commit.
    """
    try:
        if len(copies := list(locations(file, write.filled))) > COPIES_MAX:
            return None
        found = file.read_ranges(write.filled)
    except DfsError:
        return None
    gaps = {
        offset: Part(offset, length, memoryview(data.ljust(length, b"\0")))  # another client may have truncated
        for (offset, length), data in zip(write.filled, found, strict=True)
    }
    return [gaps.get(part.offset, part) for part in write.parts], copies


def locations(file: DfsFile, ranges: Iterable[Range]) -> Iterator[Copy]:
    """Yield where ranges of a file are stored."""
    for start, length in ranges:
        offset, end = start, min(start + length, sealed_size_of(file))
        while offset < end:
            located = extent_at(file, offset)
            extent, inner = located.extent, offset - located.offset
            size = min(end - offset, extent.length - inner)
            yield Copy(offset, extent.handle, extent.chunk_offset + inner, size)
            offset += size
