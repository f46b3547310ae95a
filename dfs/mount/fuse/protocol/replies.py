"""Encodes the replies to FUSE requests.

A handler returns the body of its reply, which one of the functions here encodes. `reply` adds the header, and `failure`
returns a header with an error number instead. In a format, `x` is padding or an unused field.
"""

import struct
from typing import Final, NamedTuple

from dfs.errors import VersionMismatch
from dfs.mount.fuse.protocol.constants import MAJOR, MINOR, MINOR_MIN, NOTHING, WANTED, WRITE_SIZE_MAX, Feature
from dfs.mount.fuse.protocol.requests import Init

BLOCK_SIZE: Final = 512  # the unit of st_blocks
IO_SIZE: Final = 64 * 1024  # st_blksize
# The kernel's limits for readahead and writeback, which must leave threads for other requests:
_BACKGROUND_REQUESTS_MAX: Final = 48
_CONGESTION_THRESHOLD: Final = 36
_PAGE_SIZE: Final = 4096
_TIME_GRANULARITY_NS: Final = 1
_STATFS_NAME_MAX: Final = 255  # f_namelen
_DIRENT_ALIGNMENT: Final = 8
_FILE_TYPE_SHIFT: Final = 12  # turns st_mode into d_type
_SECOND_NS: Final = 10**9

REPLY_HEADER: Final = struct.Struct("=IiQ")  # the size of the message, a negative errno or 0, and the request ID
_ATTRIBUTE_FORMAT: Final = "QQQqqqIIIIIIIIII"  # struct fuse_attr
_NO_ATTRIBUTE_FIELDS: Final = (0,) * len(_ATTRIBUTE_FORMAT)
_ENTRY: Final = struct.Struct(f"=Q8xQQII{_ATTRIBUTE_FORMAT}")  # the generation is 0: a node ID never names two files
_ATTRIBUTES: Final = struct.Struct(f"=QI4x{_ATTRIBUTE_FORMAT}")
_INIT: Final = struct.Struct("=IIIIHHIIH2xI28x")
_OPENED: Final = struct.Struct("=QI4x")
_WRITTEN: Final = struct.Struct("=I4x")
_U64: Final = struct.Struct("=Q")
_LOCK: Final = struct.Struct("=QQII")
_STATFS: Final = struct.Struct("=QQQQQIII28x")
_DIRENT: Final = struct.Struct("=QQII")


class Attributes(NamedTuple):
    """The fields of stat(2). `inode` is only st_ino; the kernel identifies a file by its node ID."""

    inode: int
    size: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    mode: int
    link_count: int
    uid: int
    gid: int
    rdev: int = 0
    hole_size: int = 0  # bytes that do not count in st_blocks


def reply(unique: int, *parts: bytes | bytearray | memoryview) -> list[bytes | bytearray | memoryview]:
    """Return the buffers of a successful reply, for one writev(2)."""
    size = REPLY_HEADER.size
    for part in parts:  # faster than `sum` for the usual one or two parts
        size += len(part)
    return [REPLY_HEADER.pack(size, 0, unique), *parts]


def failure(unique: int, number: int) -> list[bytes | bytearray | memoryview]:
    """Return an error reply with a positive errno."""
    return [REPLY_HEADER.pack(REPLY_HEADER.size, -number, unique)]


def negotiate(init: Init, more: Feature = NOTHING) -> tuple[Feature, bytes]:
    """Return the negotiated features and the reply to INIT; raise `VersionMismatch` for a kernel that is too old.

    `more`: features to request in addition to `WANTED`.
    """
    if init.major != MAJOR or init.minor < MINOR_MIN:
        text = f"the kernel has FUSE protocol {init.major}.{init.minor}, but {MAJOR}.{MINOR_MIN} or later is required"
        raise VersionMismatch(f"{text} (Linux 5.4)")
    features = init.features & (WANTED | more)
    if not features & Feature.DIRECT_IO_ALLOW_MMAP:
        # A direct write does not invalidate the page cache, so the kernel must check the mtime before each read.
        features |= init.features & Feature.AUTO_INVAL_DATA
    body = _INIT.pack(
        MAJOR,
        min(MINOR, init.minor),
        WRITE_SIZE_MAX,  # max_readahead
        features & 0xFFFFFFFF,  # flags
        _BACKGROUND_REQUESTS_MAX,
        _CONGESTION_THRESHOLD,
        WRITE_SIZE_MAX,  # max_write
        _TIME_GRANULARITY_NS,
        WRITE_SIZE_MAX // _PAGE_SIZE,  # max_pages
        features >> 32,  # flags2
    )
    return features, body


def _attribute_fields(found: Attributes) -> tuple[int, ...]:
    """Return the fields of `struct fuse_attr`."""
    inode, size, atime_ns, mtime_ns, ctime_ns, mode, link_count, uid, gid, rdev, hole_size = found
    block_count = (size - hole_size + BLOCK_SIZE - 1) // BLOCK_SIZE
    return (
        inode,
        size,
        block_count,
        atime_ns // _SECOND_NS,
        mtime_ns // _SECOND_NS,
        ctime_ns // _SECOND_NS,
        atime_ns % _SECOND_NS,
        mtime_ns % _SECOND_NS,
        ctime_ns % _SECOND_NS,
        mode,
        link_count,
        uid,
        gid,
        rdev,
        IO_SIZE,
        0,  # flags
    )


def entry(node: int, found: Attributes | None, valid_s: float) -> bytes:
    """Return the reply to LOOKUP, whose dentry and attributes the kernel may both cache for `valid_s`.

    Node 0 without attributes is a negative dentry.
    """
    seconds = int(valid_s)
    rest_ns = int(valid_s % 1 * _SECOND_NS)
    fields = _NO_ATTRIBUTE_FIELDS if found is None else _attribute_fields(found)
    return _ENTRY.pack(node, seconds, seconds, rest_ns, rest_ns, *fields)


def node_of(entry_reply: bytes | bytearray | memoryview) -> int:
    """Return the node ID in the result of `entry`."""
    (node,) = _U64.unpack_from(entry_reply)
    return int(node)


def attributes(found: Attributes, valid_s: float) -> bytes:
    """Return the reply to GETATTR or SETATTR, which the kernel may cache for `valid_s`."""
    seconds = int(valid_s)
    rest_ns = int(valid_s % 1 * _SECOND_NS)
    return _ATTRIBUTES.pack(seconds, rest_ns, *_attribute_fields(found))


def opened(handle: int, flags: int) -> bytes:
    """Return the reply to OPEN or OPENDIR."""
    return _OPENED.pack(handle, flags)


def handle_of(opened_reply: bytes | bytearray | memoryview) -> int:
    """Return the handle in the result of `opened`."""
    (handle,) = _U64.unpack_from(opened_reply)
    return int(handle)


def written(size: int) -> bytes:
    """Return the reply to WRITE, or to a query for the size of an extended attribute."""
    return _WRITTEN.pack(size)


def position(offset: int) -> bytes:
    """Return the reply to LSEEK."""
    return _U64.pack(offset)


def lock(start: int, last: int, kind: int, pid: int) -> bytes:
    """Return the reply to GETLK."""
    return _LOCK.pack(start, last, kind, pid)


def space(block_size: int, blocks: int, free: int, files: int, files_free: int) -> bytes:
    """Return the reply to STATFS. All `free` blocks are available to unprivileged users."""
    return _STATFS.pack(blocks, free, free, files, files_free, block_size, _STATFS_NAME_MAX, block_size)


def directory_entry(name: bytes, inode: int, offset: int, mode: int, plus: bytes = b"") -> bytes:
    """Return one entry of a READDIR reply. For READDIRPLUS, `plus` is the result of `entry`."""
    size = len(plus) + _DIRENT.size + len(name)
    padding = bytes(-size % _DIRENT_ALIGNMENT)
    return plus + _DIRENT.pack(inode, offset, len(name), mode >> _FILE_TYPE_SHIFT) + name + padding


def entry_size(name: bytes, *, is_plus: bool) -> int:
    """Return the size of a `directory_entry`."""
    size = _DIRENT.size + len(name)
    if is_plus:
        size += _ENTRY.size
    padding_size = -size % _DIRENT_ALIGNMENT
    return size + padding_size
