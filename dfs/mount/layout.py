"""The extents of one revision of a file, as recorded for a delayed truncation. Pure."""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from dfs.net.messages import CommitFile
from dfs.net.parts import HOLE_NUMBER, FileStatus, LocatedExtent


class Extent(NamedTuple):
    """A run of bytes in a chunk. A hole has an empty `handle`."""

    handle: bytes
    chunk_offset: int
    length: int


class Layout(msgspec.Struct, frozen=True, array_like=True):
    """One revision of a file and all of its extents, in file order."""

    status: FileStatus
    extents: tuple[Extent, ...]


def layout_of(status: FileStatus, extents: Iterable[LocatedExtent]) -> Layout:
    """Return the layout of a revision from its located extents."""
    found = (Extent(one.handle if any(one.handle) else b"", one.chunk_offset, one.length) for one in extents)
    return Layout(status, tuple(found))


def layout_after(commit: CommitFile, status: FileStatus) -> Layout:
    """Return the extents that a commit has sent, with the status in its reply."""
    sent = (
        Extent(b"" if one.chunk == HOLE_NUMBER else commit.chunks[one.chunk].handle, one.offset, one.length)
        for one in commit.extents
    )
    return Layout(status, tuple(sent))
