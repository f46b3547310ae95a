"""What the mount derives from a `FileStatus`: revisions, open tails, times, and the attributes for the kernel. No I/O.

The *tail* of a file is the chunk that takes record appends. While it is open, the file grows without a commit, so its
revision number (`FileStatus.version`) stays the same. The masters later *seal* the tail, which makes its records
ordinary content, in a new revision.
"""

import os
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import astuple, replace

from dfs import errors
from dfs.client.calls import attributes
from dfs.mount.fuse.protocol import Attributes
from dfs.net.parts import DEVICE_XATTR, FileStatus, Kind, NewAttributes

# The errors for a file that no longer exists, because it was deleted and released, or its snapshot was removed:
GONE: Final = (errors.Conflict, errors.NotFound, errors.IsADirectory, errors.NotADirectory)
# The errors for data that the chunk servers cannot take, although the masters answer:
NOT_STORED: Final = (errors.NotEnoughServers, errors.ChainBroken, errors.DiskFull)

type Revision = tuple[int, int]  # the revision number, and the size, which record appends grow within one revision
NO_REVISION: Final[Revision] = (0, 0)
DIRTY_REVISION: Final[Revision] = (-1, 0)  # content that exists only on this mount
SET_BACK_MIN_US: Final = 1_000_000  # see `is_set_back`; a reset moves the cluster time back by several seconds at least

# Returns the revision of a file, with its size. Later content has a greater one.
revision_of: Final[Callable[[FileStatus], Revision]] = attrgetter("version", "size")


def is_set_back(ctime_us: int, known_us: int) -> bool:
    """Return whether a ctime is so far before a known one that the cluster time may have been reset in between."""
    return known_us - ctime_us > SET_BACK_MIN_US


class GrowingStatus(FileStatus, frozen=True, array_like=True, gc=False):
    """The status of a file with an open tail. Such a file grows without an entry in the change feed."""


def growing(status: FileStatus) -> GrowingStatus:
    """Return a status that is marked as having an open tail."""
    return GrowingStatus(*astuple(status))


def is_growing(listed: FileStatus) -> bool:
    """Return whether a listed file has an open tail, whose records count in `size` but not in `stored_size`."""
    is_file = listed.kind is Kind.FILE and not listed.link
    return is_file and listed.size * listed.replication != listed.stored_size


class LastRecord(NamedTuple):
    """The last record that this mount has appended to a file. The masters may not have its time yet."""

    revision: Revision  # of the file with the record
    tail_serial: int  # the number of its tail, which later revision numbers exceed; 0 if unknown
    time_ns: int

    def is_in_tail_of(self, status: FileStatus) -> bool:
        """Return whether the record is still in the open tail of a file.

        It is not if its tail was sealed, or if the masters were restored to a revision before the record.
        """
        is_sealed = self.tail_serial > 0 and status.version > self.tail_serial
        return isinstance(status, GrowingStatus) and revision_of(status) >= self.revision and not is_sealed


def with_mtime(new: NewAttributes, mtime_ns: int | None) -> NewAttributes:
    """Return `new` with this mtime, clamped to the range that the cluster stores. None removes the mtime."""
    if mtime_ns is None:
        return replace(new, mtime_us=None, mtime_rest_ns=0)
    return attributes.with_mtime(new, mtime_ns)


def attributes_of(status: FileStatus, inode: int, atime_ns: int | None = None) -> Attributes:
    """Return what stat(2) reports. The cluster stores no access time, so by default the mtime takes its place."""
    size = 0 if status.kind is Kind.DIRECTORY else status.size
    mtime_ns = status.mtime_us * 1000 + status.mtime_rest_ns
    ctime_ns = status.ctime_us * 1000
    if atime_ns is None:
        atime_ns = mtime_ns
    device = 0
    if status.xattrs:
        device = _parse_device(dict(status.xattrs).get(DEVICE_XATTR, b""))
    fields = (
        inode,
        size,
        atime_ns,
        mtime_ns,
        ctime_ns,
        status.mode,
        status.link_count,
        status.uid,
        status.gid,
        device,
        status.hole_size,
    )
    return tuple.__new__(Attributes, fields)  # faster than the generated constructor


def _parse_device(text: bytes) -> int:
    """Parse "major:minor" into a device number; return 0 for anything else."""
    major, _, minor = text.partition(b":")
    return os.makedev(int(major), int(minor)) if major.isdigit() and minor.isdigit() else 0
