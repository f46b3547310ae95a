"""Parses the requests and encodes the replies of FUSE protocol 7. No I/O.

The layouts are those of linux/fuse.h, in the host's byte order. Later kernels only append fields and add flags, which
INIT negotiates. Names are converted with `dfs.paths.decode_name`, so they can hold any bytes.

Libfuse is not used: this module needs nothing compiled, and the Python bindings take several times as much CPU time.
Big-endian machines are untested. Optional features are detected from the flags of INIT, so backports count.
FUSE_ASYNC_DIO is not requested, because the kernel keeps the pages that were read during such a write. `io_submit`
therefore returns only when its request is complete.
"""

import enum
import struct
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from dfs.errors import ProtocolError, VersionMismatch
from dfs.paths import decode_name, encode_name
from dfs.rules.checksum import Buffer

MAJOR: Final = 7
MINOR: Final = 38  # the newest supported minor version; both sides use the lower of theirs
MINOR_MIN: Final = 31  # Linux 5.4; older ones lack fields
ROOT: Final = 1  # the node of the mounted directory
HEADER_SIZE: Final = 40
WRITE_SIZE_MAX: Final = 1024 * 1024  # bytes per WRITE: the kernel's limit of 256 pages
REQUEST_SIZE_MAX: Final = WRITE_SIZE_MAX + 4096  # with its header
ENTRIES_SIZE_MAX: Final = 1024 * 1024  # bytes per READDIR reply
COPY_SIZE_MAX: Final = 0xFFFFF000  # the largest count that a COPY_FILE_RANGE reply can report
NAME_SIZE_MAX: Final = 1024  # the kernel's limit for a name in a request


class Feature(enum.IntFlag):
    """The capability flags of INIT."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    EXPORT_SUPPORT = 1 << 4  # the kernel looks up "." and ".." to resolve a file handle
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    READDIRPLUS = 1 << 13
    READDIRPLUS_AUTO = 1 << 14
    ASYNC_DIO = 1 << 15  # never requested: pages that are read during such a write would keep the old bytes
    WRITEBACK_CACHE = 1 << 16  # never requested: the kernel would ignore size changes by other clients
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20  # the kernel fetches and enforces ACLs
    ABORT_ERROR = 1 << 21
    MAX_PAGES = 1 << 22
    CACHE_SYMLINKS = 1 << 23
    HANDLE_KILLPRIV_V2 = 1 << 28  # without it, a GETXATTR precedes each write
    SETXATTR_EXT = 1 << 29
    INIT_EXT = 1 << 30
    HAS_EXPIRE_ONLY = 1 << 35  # an entry can be expired without detaching it from processes that use it
    DIRECT_IO_ALLOW_MMAP = 1 << 36  # also implies that a direct write invalidates the page cache
    HAS_RESEND = 1 << 39  # the kernel can resend unanswered requests
    ALLOW_IDMAP = 1 << 40  # permits ID-mapped mounts; only hosted mounts request it, because of `NO_ID`


WANTED: Final = (
    Feature.ASYNC_READ
    | Feature.ATOMIC_O_TRUNC
    | Feature.EXPORT_SUPPORT
    | Feature.BIG_WRITES
    | Feature.DONT_MASK
    | Feature.READDIRPLUS
    | Feature.READDIRPLUS_AUTO
    | Feature.PARALLEL_DIROPS
    | Feature.POSIX_ACL
    | Feature.MAX_PAGES
    | Feature.HANDLE_KILLPRIV_V2
    | Feature.INIT_EXT
    | Feature.HAS_EXPIRE_ONLY
    | Feature.DIRECT_IO_ALLOW_MMAP
    | Feature.HAS_RESEND
)

NOTHING: Final = Feature(0)
LOCKS: Final = Feature.POSIX_LOCKS | Feature.FLOCK_LOCKS  # without them, locks are local to the mount

RESENT: Final = 1 << 63  # in a request ID: an earlier daemon received the request and did not reply
NO_ID: Final = 0xFFFFFFFF  # with `Feature.ALLOW_IDMAP`, the UID and GID of every request that creates no inode
NO_REPLY: Final = frozenset({2, 36, 42})  # the opcodes FORGET, INTERRUPT and BATCH_FORGET

# --- flags of single messages

OPEN_DIRECT_IO: Final = 1 << 0  # in a reply to Open: the handle bypasses the page cache
OPEN_KEEP_CACHE: Final = 1 << 1  # the cached pages are still valid
OPEN_CACHE_DIRECTORY: Final = 1 << 3  # the kernel may cache the listing
SET_MODE: Final = 1 << 0  # of SetAttributes.valid
SET_UID: Final = 1 << 1
SET_GID: Final = 1 << 2
SET_SIZE: Final = 1 << 3
SET_ATIME: Final = 1 << 4
SET_MTIME: Final = 1 << 5
SET_HANDLE: Final = 1 << 6
SET_ATIME_NOW: Final = 1 << 7
SET_MTIME_NOW: Final = 1 << 8
SET_KILL_SUIDGID: Final = 1 << 11  # the truncation must clear the set-id bits
OPEN_KILL_SUIDGID: Final = 1 << 0  # of Open.open_flags, likewise
EXPIRE_ONLY: Final = 1 << 0  # of an entry invalidation; requires `Feature.HAS_EXPIRE_ONLY`
GET_HANDLE: Final = 1 << 0  # of GetAttributes.flags
WRITE_FROM_CACHE: Final = 1 << 0  # of Write.write_flags: writeback of a mapped page, through an arbitrary handle
WRITE_KILL_SUIDGID: Final = 1 << 2
SHARED: Final = 0  # kinds of locks
EXCLUSIVE: Final = 1
UNLOCKED: Final = 2

# --- requests


class Header(NamedTuple):
    """The header of each request. `unique` is the request ID, and `pid` the ID of the calling thread."""

    size: int
    opcode: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int


class Init(NamedTuple):
    major: int
    minor: int
    max_readahead: int
    features: Feature


class Lookup(NamedTuple):
    name: str


class Forget(NamedTuple):
    """The kernel drops references: (node ID, count) pairs. No reply."""

    nodes: tuple[tuple[int, int], ...]


class GetAttributes(NamedTuple):
    flags: int
    handle: int


class SetAttributes(NamedTuple):
    """SETATTR. `valid` selects the fields to set. Times are nanoseconds since 1970."""

    valid: int
    handle: int
    size: int
    atime_ns: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int


class ReadLink(NamedTuple):
    pass


class MakeSymlink(NamedTuple):
    name: str
    target: str


class MakeNode(NamedTuple):
    name: str
    mode: int
    rdev: int
    umask: int


class MakeDirectory(NamedTuple):
    name: str
    mode: int
    umask: int


class Unlink(NamedTuple):
    name: str


class RemoveDirectory(NamedTuple):
    name: str


class Rename(NamedTuple):
    name: str
    new_parent: int
    new_name: str
    flags: int


class Link(NamedTuple):
    node: int
    name: str


class Open(NamedTuple):
    flags: int
    open_flags: int = 0


class OpenDirectory(NamedTuple):
    flags: int


class Create(NamedTuple):
    name: str
    flags: int
    mode: int
    umask: int


class CreateTemporary(NamedTuple):
    """open(2) with O_TMPFILE."""

    flags: int
    mode: int
    umask: int


class Seek(NamedTuple):
    """lseek(2) with SEEK_DATA or SEEK_HOLE. A negative offset arrives as a huge one."""

    handle: int
    offset: int
    whence: int


class Read(NamedTuple):
    handle: int
    offset: int
    size: int


class ReadDirectory(NamedTuple):
    """READDIR or READDIRPLUS. `offset` is that of the last entry returned, or 0."""

    handle: int
    offset: int
    size: int
    is_plus: bool


class Write(NamedTuple):
    """`data` is valid until the request is answered."""

    handle: int
    offset: int
    data: memoryview
    write_flags: int
    flags: int


class Flush(NamedTuple):
    """A descriptor was closed; its handle may have others. The `fcntl` locks of `owner` end."""

    handle: int
    owner: int = 0


class Release(NamedTuple):
    """The last descriptor or mapping of a handle is gone. The `flock` locks of `owner` end."""

    handle: int
    owner: int = 0


class ReleaseDirectory(NamedTuple):
    handle: int


class Fsync(NamedTuple):
    handle: int


class FsyncDirectory(NamedTuple):
    handle: int


class StatFs(NamedTuple):
    pass


class SetXattr(NamedTuple):
    name: str
    value: bytes
    flags: int


class GetXattr(NamedTuple):
    name: str
    size: int


class ListXattr(NamedTuple):
    size: int


class RemoveXattr(NamedTuple):
    name: str


class GetLock(NamedTuple):
    """The fields are those of `SetLock`."""

    handle: int
    owner: int
    start: int
    last: int
    kind: int
    pid: int
    is_flock: bool
    is_waiting: bool


class SetLock(NamedTuple):
    """Lock or unlock the bytes `start` to `last`, inclusive. `is_waiting`: block while the lock is held elsewhere."""

    handle: int
    owner: int
    start: int
    last: int
    kind: int
    pid: int
    is_flock: bool
    is_waiting: bool


class Interrupt(NamedTuple):
    """The process that waits for the request `unique` received a signal."""

    unique: int


class Allocate(NamedTuple):
    handle: int
    offset: int
    length: int
    mode: int


class CopyRange(NamedTuple):
    """copy_file_range(2) between two open files of this mount."""

    handle: int
    offset: int
    target_node: int
    target_handle: int
    target_offset: int
    length: int
    flags: int


class Destroy(NamedTuple):
    pass


class Unknown(NamedTuple):
    """A request with an unsupported opcode."""

    opcode: int


Body = tuple[Any, ...]  # one of the classes above
_new: Final = tuple.__new__  # faster than the NamedTuple constructor, and used for every request

_HEADER: Final = struct.Struct("=IIQQIIIHH")
_U32: Final = struct.Struct("=I")
_U64: Final = struct.Struct("=Q")
_U64X2: Final = struct.Struct("=QQ")
_U32X2: Final = struct.Struct("=II")
_INIT: Final = struct.Struct("=IIII")
_SETATTR: Final = struct.Struct("=I4xQQ8xqq8xII4xI4xII4x")  # times before 1970 are negative
_U32X4: Final = struct.Struct("=IIII")
_READ: Final = struct.Struct("=QQI")
_WRITE: Final = struct.Struct("=QQIIQII")
_COPY: Final = struct.Struct("=7Q")
_LOCK: Final = struct.Struct("=QQQQIII")
_LOCKED: Final = struct.Struct("=QQII")
_CLOSED: Final = struct.Struct("=Q8xQ")
_RENAME2: Final = struct.Struct("=QII")


def parse(data: memoryview) -> tuple[Header, Body]:
    """Parse one complete request; raise `ProtocolError` if it is malformed."""
    if len(data) < HEADER_SIZE:
        raise ProtocolError(f"FUSE request of {len(data)} bytes is shorter than its header")
    size, opcode, unique, node, uid, gid, pid, extensions, _ = _HEADER.unpack_from(data)
    if size != len(data) or 8 * extensions > size - HEADER_SIZE:
        raise ProtocolError(f"FUSE request has {len(data)} bytes, but its header declares {size}")
    header = _new(Header, (size, opcode, unique, node, uid, gid, pid))
    try:
        if (fixed := _FIXED.get(opcode)) is not None:
            kind, layout = fixed
            return header, _new(kind, layout.unpack_from(data, HEADER_SIZE))
        body = data[HEADER_SIZE : size - 8 * extensions]
        parser = _PARSERS.get(opcode)
        return header, Unknown(opcode) if parser is None else parser(body, header)
    except struct.error:
        raise ProtocolError(f"FUSE request {opcode} has a truncated body of {len(data) - HEADER_SIZE} bytes") from None


def _names(data: memoryview, count: int) -> list[str]:
    """Parse `count` NUL-terminated names."""
    found = bytes(data).split(b"\0")
    if len(found) <= count:
        raise ProtocolError(f"FUSE request has {len(found) - 1} names, expected {count}")
    return [decode_name(name) for name in found[:count]]


def _name(data: memoryview) -> str:
    name, end, _ = data.tobytes().partition(b"\0")
    if not end:
        raise ProtocolError("FUSE request has 0 names, expected 1")
    return decode_name(name)


def _init(data: memoryview, _header: Header) -> Init:
    major, minor, max_readahead, features = _INIT.unpack_from(data)
    if features & Feature.INIT_EXT and len(data) >= _INIT.size + 4:
        features |= _U32.unpack_from(data, _INIT.size)[0] << 32
    return Init(major, minor, max_readahead, Feature(features))


def _forget(data: memoryview, header: Header) -> Forget:
    return Forget(((header.node, _U64.unpack_from(data)[0]),))


def _batch_forget(data: memoryview, _header: Header) -> Forget:
    count = _U32.unpack_from(data)[0]
    if 8 + 16 * count > len(data):
        raise ProtocolError(f"BATCH_FORGET of {len(data)} bytes is too short for {count} nodes")
    return Forget(tuple(_U64X2.iter_unpack(data[8 : 8 + 16 * count])))


def _setattr(data: memoryview, _header: Header) -> SetAttributes:
    valid, handle, size, atime, mtime, atime_ns, mtime_ns, mode, uid, gid = _SETATTR.unpack_from(data)
    atime_ns, mtime_ns = atime * 10**9 + atime_ns, mtime * 10**9 + mtime_ns
    return _new(SetAttributes, (valid, handle, size, atime_ns, mtime_ns, mode, uid, gid))


def _mknod(data: memoryview, _header: Header) -> MakeNode:
    mode, rdev, umask, _ = _U32X4.unpack_from(data)
    return MakeNode(_name(data[16:]), mode, rdev, umask)


def _mkdir(data: memoryview, _header: Header) -> MakeDirectory:
    mode, umask = _U32X2.unpack_from(data)
    return MakeDirectory(_name(data[8:]), mode, umask)


def _rename(data: memoryview, _header: Header) -> Rename:
    (parent,) = _U64.unpack_from(data)
    old, new = _names(data[8:], 2)
    return Rename(old, parent, new, 0)


def _rename2(data: memoryview, _header: Header) -> Rename:
    parent, flags, _ = _RENAME2.unpack_from(data)
    old, new = _names(data[16:], 2)
    return Rename(old, parent, new, flags)


def _create(data: memoryview, _header: Header) -> Create:
    flags, mode, umask, _ = _U32X4.unpack_from(data)
    return _new(Create, (_name(data[16:]), flags, mode, umask))


def _write(data: memoryview, _header: Header) -> Write:
    handle, offset, size, write_flags, _, flags, _ = _WRITE.unpack_from(data)
    if len(data) != _WRITE.size + size:
        raise ProtocolError(f"WRITE declares {size} bytes, but carries {len(data) - _WRITE.size}")
    return _new(Write, (handle, offset, data[_WRITE.size :], write_flags, flags))


def _setxattr(data: memoryview, _header: Header) -> SetXattr:
    size, flags = _U32X2.unpack_from(data)  # the short form, because SETXATTR_EXT is not requested
    name = _name(data[8:])
    start = 8 + len(encode_name(name)) + 1
    if len(data) < start + size:
        raise ProtocolError(f"SETXATTR of {len(data)} bytes is too short for a value of {size}")
    return SetXattr(name, bytes(data[start : start + size]), flags)


def _getxattr(data: memoryview, _header: Header) -> GetXattr:
    (size,) = _U32.unpack_from(data)
    return _new(GetXattr, (_name(data[8:]), size))


def _readdir(data: memoryview, *, is_plus: bool) -> ReadDirectory:
    handle, offset, size = _READ.unpack_from(data)
    return ReadDirectory(handle, offset, size, is_plus)


def _lock_fields(data: memoryview, *, is_waiting: bool) -> tuple[int, int, int, int, int, int, bool, bool]:
    handle, owner, start, last, kind, pid, flags = _LOCK.unpack_from(data)
    return handle, owner, start, last, kind, pid, bool(flags & 1), is_waiting


_FIXED: Final[dict[int, tuple[type[Body], struct.Struct]]] = {  # by opcode: requests that one struct decodes
    3: (GetAttributes, struct.Struct("=I4xQ")),
    5: (ReadLink, struct.Struct("")),
    14: (Open, _U32X2),
    15: (Read, _READ),
    17: (StatFs, struct.Struct("")),
    18: (Release, _CLOSED),
    20: (Fsync, _U64),
    23: (ListXattr, _U32),
    25: (Flush, _CLOSED),
    27: (OpenDirectory, _U32),
    29: (ReleaseDirectory, _U64),
    30: (FsyncDirectory, _U64),
    36: (Interrupt, _U64),
    38: (Destroy, struct.Struct("")),
    43: (Allocate, struct.Struct("=QQQI")),
    46: (Seek, _READ),
    47: (CopyRange, _COPY),
    51: (CreateTemporary, struct.Struct("=III4x")),
}
_PARSERS: Final[dict[int, Callable[[memoryview, Header], Body]]] = {
    1: lambda data, _: _new(Lookup, (_name(data),)),
    2: _forget,
    4: _setattr,
    6: lambda data, _: MakeSymlink(*_names(data, 2)),
    8: _mknod,
    9: _mkdir,
    10: lambda data, _: _new(Unlink, (_name(data),)),
    11: lambda data, _: RemoveDirectory(_name(data)),
    12: _rename,
    13: lambda data, _: Link(_U64.unpack_from(data)[0], _name(data[8:])),
    16: _write,
    21: _setxattr,
    22: _getxattr,
    24: lambda data, _: RemoveXattr(_name(data)),
    26: _init,
    28: lambda data, _: _readdir(data, is_plus=False),
    31: lambda data, _: GetLock(*_lock_fields(data, is_waiting=False)),
    32: lambda data, _: SetLock(*_lock_fields(data, is_waiting=False)),
    33: lambda data, _: SetLock(*_lock_fields(data, is_waiting=True)),
    35: _create,
    42: _batch_forget,
    44: lambda data, _: _readdir(data, is_plus=True),
    45: _rename2,
}

# --- replies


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


_REPLY: Final = struct.Struct("=IiQ")
_ATTRIBUTES: Final = "QQQqqqIIIIIIIIII"
_NO_FIELDS: Final = (0,) * len(_ATTRIBUTES)
_ENTRY: Final = struct.Struct(f"=QQQQII{_ATTRIBUTES}")
_ATTRIBUTES_REPLY: Final = struct.Struct(f"=QII{_ATTRIBUTES}")
_OPENED: Final = struct.Struct("=QII")
_INITIAL: Final = struct.Struct("=IIIIHHIIHHI28x")
_STATFS: Final = struct.Struct("=QQQQQIII28x")
_DIRENT: Final = struct.Struct("=QQII")
_NOTIFY_INODE: Final = struct.Struct("=Qqq")
_NOTIFY_ENTRY: Final = struct.Struct("=QII")
_NOTIFY_STORE: Final = struct.Struct("=QQI4x")
BLOCK_SIZE: Final = 512  # the unit of st_blocks
IO_SIZE: Final = 64 * 1024  # st_blksize


def reply(unique: int, *parts: bytes | bytearray | memoryview) -> list[bytes | bytearray | memoryview]:
    """Return the buffers of a successful reply, for one writev(2)."""
    size = _REPLY.size
    for part in parts:  # faster than `sum` for the usual one or two parts
        size += len(part)
    return [_REPLY.pack(size, 0, unique), *parts]


def failure(unique: int, number: int) -> list[bytes | bytearray | memoryview]:
    """Return an error reply with a positive errno."""
    return [_REPLY.pack(_REPLY.size, -number, unique)]


def negotiate(init: Init, more: Feature = NOTHING) -> tuple[Feature, bytes]:
    """Return the negotiated features and the reply to INIT; raise `VersionMismatch` for a kernel that is too old.

    `more`: features to request in addition to `WANTED`."""
    if init.major != MAJOR or init.minor < MINOR_MIN:
        text = f"the kernel has FUSE protocol {init.major}.{init.minor}, but {MAJOR}.{MINOR_MIN} or later is required"
        raise VersionMismatch(f"{text} (Linux 5.4)")
    taken = init.features & (WANTED | more)
    if not taken & Feature.DIRECT_IO_ALLOW_MMAP:  # then a direct write does not invalidate the page cache,
        taken |= init.features & Feature.AUTO_INVAL_DATA  # so the kernel must check the mtime before each read
    low, high = taken & 0xFFFFFFFF, taken >> 32
    pages = WRITE_SIZE_MAX // 4096
    background, congested = 48, 36  # limits for readahead and writeback, which must leave threads for other requests
    return taken, _INITIAL.pack(
        MAJOR, min(MINOR, init.minor), WRITE_SIZE_MAX, low, background, congested, WRITE_SIZE_MAX, 1, pages, 0, high
    )


def _fields(found: Attributes) -> tuple[int, ...]:
    """Return the fields of `struct fuse_attr`."""
    inode, size, atime, mtime, ctime, mode, link_count, uid, gid, rdev, hole_size = found
    second = 10**9
    times = atime // second, mtime // second, ctime // second, atime % second, mtime % second, ctime % second
    return inode, size, -((hole_size - size) // BLOCK_SIZE), *times, mode, link_count, uid, gid, rdev, IO_SIZE, 0


def entry(node: int, found: Attributes | None, valid_s: float) -> bytes:
    """Return the reply to LOOKUP. Node 0 without attributes is a negative dentry, which the kernel may cache."""
    seconds, rest_ns = int(valid_s), int(valid_s % 1 * 10**9)
    fields = _NO_FIELDS if found is None else _fields(found)
    return _ENTRY.pack(node, 0, seconds, seconds, rest_ns, rest_ns, *fields)


def attributes(found: Attributes, valid_s: float) -> bytes:
    """Return the reply to GETATTR or SETATTR."""
    return _ATTRIBUTES_REPLY.pack(int(valid_s), int(valid_s % 1 * 10**9), 0, *_fields(found))


def opened(handle: int, flags: int) -> bytes:
    """Return the reply to OPEN or OPENDIR."""
    return _OPENED.pack(handle, flags, 0)


def written(size: int) -> bytes:
    """Return the reply to WRITE, or to a query for the size of an extended attribute."""
    return _U32X2.pack(size, 0)


def position(offset: int) -> bytes:
    """Return the reply to LSEEK."""
    return _U64.pack(offset)


def node_of(entry_reply: bytes) -> int:
    """Return the node ID in the result of `entry`."""
    return int(_U64.unpack_from(entry_reply)[0])


def lock(start: int, last: int, kind: int, pid: int) -> bytes:
    """Return the reply to GETLK."""
    return _LOCKED.pack(start, last, kind, pid)


def space(block_size: int, blocks: int, free: int, files: int, files_free: int) -> bytes:
    """Return the reply to STATFS."""
    return _STATFS.pack(blocks, free, free, files, files_free, block_size, 255, block_size)


def directory_entry(name: bytes, inode: int, offset: int, mode: int, plus: bytes = b"") -> bytes:
    """Return one entry of a READDIR reply. For READDIRPLUS, `plus` is the result of `entry`."""
    size = len(plus) + _DIRENT.size + len(name)
    return plus + _DIRENT.pack(inode, offset, len(name), mode >> 12) + name + bytes(-size % 8)


def entry_size(name: bytes, *, is_plus: bool) -> int:
    """Return the size of a `directory_entry`."""
    size = _DIRENT.size + len(name) + (_ENTRY.size if is_plus else 0)
    return size + -size % 8


def resend() -> list[bytes | bytearray | memoryview]:
    """Return the notification that makes the kernel resend all unanswered requests."""
    return [_REPLY.pack(_REPLY.size, 7, 0)]


def invalidate_inode(node: int, *, with_pages: bool) -> list[bytes | bytearray | memoryview]:
    """Return the notification that invalidates the attributes of a node, and optionally its pages."""
    body = _NOTIFY_INODE.pack(node, 0 if with_pages else -1, 0)
    return [_REPLY.pack(_REPLY.size + len(body), 2, 0), body]


def invalidated_node(notification: Sequence[Buffer]) -> int:
    """Return the node ID if a notification invalidates only attributes, and otherwise 0."""
    if _REPLY.unpack(notification[0])[1] != 2:
        return 0
    node, offset, _ = _NOTIFY_INODE.unpack(notification[1])
    return int(node) if offset < 0 else 0


def store(node: int, data: Buffer, offset: int = 0) -> list[bytes | bytearray | memoryview]:
    """Return the notification that stores bytes of a file in the page cache, and extends its size to their end."""
    body = _NOTIFY_STORE.pack(node, offset, len(data))
    return [_REPLY.pack(_REPLY.size + len(body) + len(data), 4, 0), body, data]


def invalidate_entry(parent: int, name: str, flags: int = EXPIRE_ONLY) -> list[bytes | bytearray | memoryview]:
    """Return the notification that expires a dentry, so that its next use causes a lookup. Flags 0 remove it."""
    encoded = encode_name(name)
    body = _NOTIFY_ENTRY.pack(parent, len(encoded), flags) + encoded + b"\0"
    return [_REPLY.pack(_REPLY.size + len(body), 3, 0), body]


def prune(nodes: Sequence[int]) -> list[bytes | bytearray | memoryview]:
    """Return the notification that evicts those of the inodes that are unused. Before Linux 6.18, it gives EINVAL."""
    body = struct.pack(f"=I12x{len(nodes)}Q", len(nodes), *nodes)
    return [_REPLY.pack(_REPLY.size + len(body), 9, 0), body]
