"""The list of extents of one revision of a file. Pure.

A mount commits `O_TRUNC` later, together with the data that follows it. It records the layout of the revision that was
emptied, so that the commit can tell the old bytes from those of other clients (dfs.mount.commit.truncation).
"""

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

    @property
    def is_hole(self) -> bool:
        return not self.handle


class Layout(msgspec.Struct, frozen=True, array_like=True):
    """One revision of a file and all of its extents, in file order."""

    status: FileStatus
    extents: tuple[Extent, ...]


def layout_of(status: FileStatus, located_extents: Iterable[LocatedExtent]) -> Layout:
    """Return the layout of a revision from its located extents."""
    extents = []
    for located in located_extents:
        is_hole = not any(located.handle)  # its handle consists of zero bytes
        handle = b"" if is_hole else located.handle
        extents.append(Extent(handle, located.chunk_offset, located.length))
    return Layout(status, tuple(extents))


def layout_after(commit: CommitFile, status: FileStatus) -> Layout:
    """Return the extents that a commit has sent, with the status in its reply."""
    extents = []
    for sent in commit.extents:
        handle = b"" if sent.chunk == HOLE_NUMBER else commit.chunks[sent.chunk].handle
        extents.append(Extent(handle, sent.offset, sent.length))
    return Layout(status, tuple(extents))
