"""Define which properties of a file or directory a mirror keeps, and compare entries by them. Pure."""

from msgspec.structs import replace

from dfs.net import messages as m
from dfs.net.parts import TRUSTED_XATTRS, FileStatus, NewAttributes, split_time
from dfs.net.stamps import PAST_XATTR, STAMP_XATTR


def attributes_of(status: FileStatus) -> NewAttributes:
    """Return the attributes that a mirror keeps. Those named `trusted.*` belong to one cluster, and are not copied."""
    mtime_us, mtime_rest_ns = split_time(status.mtime_ns)
    xattrs = [(name, value) for name, value in status.xattrs if not name.startswith(TRUSTED_XATTRS)]
    return NewAttributes(
        mode=status.mode,
        uid=status.uid,
        gid=status.gid,
        mtime_us=mtime_us,
        xattrs=tuple(xattrs),
        mtime_rest_ns=mtime_rest_ns,
    )


def has_same_content(first: m.DiffEntry, second: m.DiffEntry) -> bool:
    """Compare without reading data: a pulled file has the content ID of its original until it is written."""
    return (
        first.content_id == second.content_id
        and first.status.size == second.status.size
        and first.status.link == second.status.link
    )


def is_equal(first: m.DiffEntry, second: m.DiffEntry) -> bool:
    """Return whether two entries agree in everything that a mirror keeps."""
    return has_same_content(first, second) and attributes_of(first.status) == attributes_of(second.status)


def is_same_file(first: m.DiffEntry, second: m.DiffEntry) -> bool:
    """Return whether two entries of one cluster are equal and also have the same inode."""
    return first.status.inode == second.status.inode and is_equal(first, second)


def stamps_of(entry: m.DiffEntry) -> tuple[tuple[str, bytes], ...]:
    """Return the extended attributes that identify a file version (dfs.net.stamps). Each hard link has its own."""
    return tuple((name, value) for name, value in entry.status.xattrs if name in (STAMP_XATTR, PAST_XATTR))


def without_stamps(entry: m.DiffEntry) -> m.DiffEntry:
    stamps = stamps_of(entry)
    xattrs = tuple(xattr for xattr in entry.status.xattrs if xattr not in stamps)
    return replace(entry, status=replace(entry.status, xattrs=xattrs))
