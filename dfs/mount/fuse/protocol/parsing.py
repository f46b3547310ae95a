"""Parses the bytes of a FUSE request into the classes of `dfs.mount.fuse.protocol.requests`.

A body of fixed size is unpacked by one struct (`_FIXED`). Any other has its own function (`_PARSERS`); most of those
bodies are a struct that is followed by NUL-terminated names. In a format, `x` skips padding or an unused field.
"""

import struct
import sys
from collections.abc import Callable
from typing import Final

from dfs.errors import ProtocolError
from dfs.mount.fuse.protocol import opcodes, requests
from dfs.mount.fuse.protocol.constants import HEADER_SIZE, Feature
from dfs.mount.fuse.protocol.requests import Body, Header
from dfs.paths import decode_name, encode_name

# The indexes of two fields of the header, in a request that is viewed as 32-bit words:
OPCODE_WORD: Final = 1
UID_WORD: Final = 6

_EXTENSION_UNIT: Final = 8  # bytes; the header gives the size of the extensions, which follow the body, in this unit
_LOCK_IS_FLOCK: Final = 1 << 0  # in the flags of a lock request
_SECOND_NS: Final = 10**9
_new: Final = tuple.__new__  # faster than the NamedTuple constructor, and used for every request

_EMPTY: Final = struct.Struct("")
_U32: Final = struct.Struct("=I")
_U64: Final = struct.Struct("=Q")
_U32X2: Final = struct.Struct("=II")
_U32X4: Final = struct.Struct("=IIII")
_U64X2: Final = struct.Struct("=QQ")
_HEADER: Final = struct.Struct("=IIQQIIIHH")
_SETATTR: Final = struct.Struct("=I4xQQ8xqq8xII4xI4xII4x")  # times before 1970 are negative
_RENAME2: Final = struct.Struct("=QII")
_READ: Final = struct.Struct("=QQI")
_WRITE: Final = struct.Struct("=QQIIQII")
_CLOSE: Final = struct.Struct("=Q8xQ")
_LOCK: Final = struct.Struct("=QQQQIII")


def parse(data: memoryview) -> tuple[Header, Body]:
    """Parse one complete request; raise `ProtocolError` if it is malformed."""
    if len(data) < HEADER_SIZE:
        raise ProtocolError(f"FUSE request of {len(data)} bytes is shorter than its header")
    size, opcode, unique, node, uid, gid, pid, extension_units, _ = _HEADER.unpack_from(data)
    body_end = size - extension_units * _EXTENSION_UNIT
    if size != len(data) or body_end < HEADER_SIZE:
        raise ProtocolError(f"FUSE request has {len(data)} bytes, but its header declares {size}")
    header = _new(Header, (size, opcode, unique, node, uid, gid, pid))
    try:
        if (fixed := _FIXED.get(opcode)) is not None:
            body_class, layout = fixed
            return header, _new(body_class, layout.unpack_from(data, HEADER_SIZE))
        if (parser := _PARSERS.get(opcode)) is not None:
            return header, parser(data[HEADER_SIZE:body_end], header)
    except struct.error:
        raise ProtocolError(f"FUSE request {opcode} has a truncated body of {len(data) - HEADER_SIZE} bytes") from None
    return header, requests.Unknown(opcode)


# --- single fields of a request that has not been parsed, and may be malformed ------------------------------


def opcode_of(data: memoryview) -> int:
    """Return `Header.opcode`."""
    return int.from_bytes(data[4:8], sys.byteorder)


def unique_of(data: bytes | bytearray | memoryview) -> int:
    """Return `Header.unique`. The header of a reply has it at the same offset."""
    return int.from_bytes(data[8:16], sys.byteorder)


def pid_of(data: memoryview) -> int:
    """Return `Header.pid`."""
    return int.from_bytes(data[32:36], sys.byteorder)


# --- bodies -------------------------------------------------------------------------------------------------


def _names(data: memoryview, count: int) -> list[str]:
    """Parse `count` NUL-terminated names."""
    found = bytes(data).split(b"\0")
    if len(found) <= count:
        raise ProtocolError(f"FUSE request has {len(found) - 1} names, expected {count}")
    return [decode_name(name) for name in found[:count]]


def _name(data: memoryview) -> str:
    """Parse one NUL-terminated name."""
    name, terminator, _ = data.tobytes().partition(b"\0")
    if not terminator:
        raise ProtocolError("FUSE request has 0 names, expected 1")
    return decode_name(name)


def _init(data: memoryview, _header: Header) -> requests.Init:
    major, minor, max_readahead, features = _U32X4.unpack_from(data)
    if features & Feature.INIT_EXT and len(data) >= _U32X4.size + _U32.size:
        (upper_features,) = _U32.unpack_from(data, _U32X4.size)
        features |= upper_features << 32
    return requests.Init(major, minor, max_readahead, Feature(features))


def _forget(data: memoryview, header: Header) -> requests.Forget:
    (count,) = _U64.unpack_from(data)
    return requests.Forget(((header.node, count),))


def _batch_forget(data: memoryview, _header: Header) -> requests.Forget:
    (count,) = _U32.unpack_from(data)
    start = _U32X2.size  # after the count and its padding
    end = start + count * _U64X2.size
    if end > len(data):
        raise ProtocolError(f"BATCH_FORGET of {len(data)} bytes is too short for {count} nodes")
    return requests.Forget(tuple(_U64X2.iter_unpack(data[start:end])))


def _setattr(data: memoryview, _header: Header) -> requests.SetAttributes:
    valid, handle, size, atime_s, mtime_s, atime_rest_ns, mtime_rest_ns, mode, uid, gid = _SETATTR.unpack_from(data)
    atime_ns = atime_s * _SECOND_NS + atime_rest_ns
    mtime_ns = mtime_s * _SECOND_NS + mtime_rest_ns
    return _new(requests.SetAttributes, (valid, handle, size, atime_ns, mtime_ns, mode, uid, gid))


def _symlink(data: memoryview, _header: Header) -> requests.MakeSymlink:
    name, target = _names(data, count=2)
    return requests.MakeSymlink(name, target)


def _mknod(data: memoryview, _header: Header) -> requests.MakeNode:
    mode, rdev, umask, _ = _U32X4.unpack_from(data)
    name = _name(data[_U32X4.size :])
    return requests.MakeNode(name, mode, rdev, umask)


def _mkdir(data: memoryview, _header: Header) -> requests.MakeDirectory:
    mode, umask = _U32X2.unpack_from(data)
    name = _name(data[_U32X2.size :])
    return requests.MakeDirectory(name, mode, umask)


def _rename(data: memoryview, _header: Header) -> requests.Rename:
    (new_parent,) = _U64.unpack_from(data)
    name, new_name = _names(data[_U64.size :], count=2)
    return requests.Rename(name, new_parent, new_name, flags=0)


def _rename2(data: memoryview, _header: Header) -> requests.Rename:
    new_parent, flags, _ = _RENAME2.unpack_from(data)
    name, new_name = _names(data[_RENAME2.size :], count=2)
    return requests.Rename(name, new_parent, new_name, flags)


def _link(data: memoryview, _header: Header) -> requests.Link:
    (node,) = _U64.unpack_from(data)
    name = _name(data[_U64.size :])
    return requests.Link(node, name)


def _create(data: memoryview, _header: Header) -> requests.Create:
    flags, mode, umask, _ = _U32X4.unpack_from(data)
    name = _name(data[_U32X4.size :])
    return _new(requests.Create, (name, flags, mode, umask))


def _write(data: memoryview, _header: Header) -> requests.Write:
    handle, offset, size, write_flags, _lock_owner, flags, _ = _WRITE.unpack_from(data)
    if len(data) != _WRITE.size + size:
        raise ProtocolError(f"WRITE declares {size} bytes, but carries {len(data) - _WRITE.size}")
    return _new(requests.Write, (handle, offset, data[_WRITE.size :], write_flags, flags))


def _setxattr(data: memoryview, _header: Header) -> requests.SetXattr:
    size, flags = _U32X2.unpack_from(data)  # the short form, because SETXATTR_EXT is not requested
    name = _name(data[_U32X2.size :])
    value_start = _U32X2.size + len(encode_name(name)) + 1  # after the NUL
    value_end = value_start + size
    if len(data) < value_end:
        raise ProtocolError(f"SETXATTR of {len(data)} bytes is too short for a value of {size}")
    return requests.SetXattr(name, bytes(data[value_start:value_end]), flags)


def _getxattr(data: memoryview, _header: Header) -> requests.GetXattr:
    (size,) = _U32.unpack_from(data)
    name = _name(data[_U32X2.size :])  # after the size and its padding
    return _new(requests.GetXattr, (name, size))


def _readdir(data: memoryview, header: Header) -> requests.ReadDirectory:
    handle, offset, size = _READ.unpack_from(data)
    return requests.ReadDirectory(handle, offset, size, is_plus=header.opcode == opcodes.READDIRPLUS)


def _lock(data: memoryview, header: Header) -> requests.GetLock | requests.SetLock:
    handle, owner, start, last, kind, pid, flags = _LOCK.unpack_from(data)
    is_flock = bool(flags & _LOCK_IS_FLOCK)
    is_waiting = header.opcode == opcodes.SETLKW
    body_class = requests.GetLock if header.opcode == opcodes.GETLK else requests.SetLock
    return body_class(handle, owner, start, last, kind, pid, is_flock, is_waiting)


_FIXED: Final[dict[int, tuple[type[Body], struct.Struct]]] = {
    opcodes.GETATTR: (requests.GetAttributes, struct.Struct("=I4xQ")),
    opcodes.READLINK: (requests.ReadLink, _EMPTY),
    opcodes.OPEN: (requests.Open, _U32X2),
    opcodes.READ: (requests.Read, _READ),
    opcodes.STATFS: (requests.StatFs, _EMPTY),
    opcodes.RELEASE: (requests.Release, _CLOSE),
    opcodes.FSYNC: (requests.Fsync, _U64),
    opcodes.LISTXATTR: (requests.ListXattr, _U32),
    opcodes.FLUSH: (requests.Flush, _CLOSE),
    opcodes.OPENDIR: (requests.OpenDirectory, _U32),
    opcodes.RELEASEDIR: (requests.ReleaseDirectory, _U64),
    opcodes.FSYNCDIR: (requests.FsyncDirectory, _U64),
    opcodes.INTERRUPT: (requests.Interrupt, _U64),
    opcodes.DESTROY: (requests.Destroy, _EMPTY),
    opcodes.FALLOCATE: (requests.Allocate, struct.Struct("=QQQI")),
    opcodes.LSEEK: (requests.Seek, _READ),
    opcodes.COPY_FILE_RANGE: (requests.CopyRange, struct.Struct("=7Q")),
    opcodes.TMPFILE: (requests.CreateTemporary, struct.Struct("=III4x")),
}
_PARSERS: Final[dict[int, Callable[[memoryview, Header], Body]]] = {
    opcodes.LOOKUP: lambda data, _: _new(requests.Lookup, (_name(data),)),
    opcodes.FORGET: _forget,
    opcodes.SETATTR: _setattr,
    opcodes.SYMLINK: _symlink,
    opcodes.MKNOD: _mknod,
    opcodes.MKDIR: _mkdir,
    opcodes.UNLINK: lambda data, _: _new(requests.Unlink, (_name(data),)),
    opcodes.RMDIR: lambda data, _: requests.RemoveDirectory(_name(data)),
    opcodes.RENAME: _rename,
    opcodes.LINK: _link,
    opcodes.WRITE: _write,
    opcodes.SETXATTR: _setxattr,
    opcodes.GETXATTR: _getxattr,
    opcodes.REMOVEXATTR: lambda data, _: requests.RemoveXattr(_name(data)),
    opcodes.INIT: _init,
    opcodes.READDIR: _readdir,
    opcodes.GETLK: _lock,
    opcodes.SETLK: _lock,
    opcodes.SETLKW: _lock,
    opcodes.CREATE: _create,
    opcodes.BATCH_FORGET: _batch_forget,
    opcodes.READDIRPLUS: _readdir,
    opcodes.RENAME2: _rename2,
}
