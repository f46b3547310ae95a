"""File handles (name_to_handle_at), which distinguish a file from a copy of it.

A handle contains the inode number and generation, so it differs even if a copy reuses the inode number of a deleted
original. It survives renames, reboots and remounts. It does not detect a copied block device or a file overwritten in
place. FUSE handles are ignored: they change with each mount, so an original would look like a copy.

A container runtime's seccomp profile can omit the call, as that of containerd 1.6 does. Copies are then recognized only
on ext4, and a master logs `copies_not_recognised` on other file systems.
"""

import ctypes
import os
import struct
import sys
from pathlib import Path
lazy import fcntl

_AT_FDCWD = -100
_SIZE_MAX = 128  # MAX_HANDLE_SZ
_HEAD = struct.Struct("Ii")  # struct file_handle: handle_bytes, handle_type; then the handle
_FUSE = 0x65735546  # FUSE_SUPER_MAGIC, compared with `f_type`, the first field of struct statfs
_EXT4 = 0xEF53  # EXT4_SUPER_MAGIC
_FS_IOC_GETVERSION = 0x80087601  # reads the inode generation; on x86-64 and arm64
_STATFS_SIZE = 256  # bytes; more than struct statfs needs
_libc = ctypes.CDLL("msvcrt" if sys.platform == "win32" else None, use_errno=True)


def file_handle(path: Path) -> bytes:
    """Return the handle of a file or directory, or b"" if its file system has none. Raise `OSError`."""
    buffer, mount = ctypes.create_string_buffer(_HEAD.size + _SIZE_MAX), ctypes.c_int()
    _HEAD.pack_into(buffer, 0, _SIZE_MAX, 0)
    ask = getattr(_libc, "name_to_handle_at", None)
    if ask is None or ask(_AT_FDCWD, os.fsencode(path), buffer, ctypes.byref(mount), 0):
        path.stat()  # raises if the file is missing, as opposed to handles being unsupported
        return _ext4_handle(path) if ask is not None and _file_system(path) == _EXT4 else b""
    if _file_system(path) in (None, _FUSE):
        return b""
    size, _ = _HEAD.unpack_from(buffer)
    return bytes(buffer.raw[_HEAD.size : _HEAD.size + size])


def _file_system(path: Path) -> int | None:
    facts = ctypes.create_string_buffer(_STATFS_SIZE)
    return None if _libc.statfs(os.fsencode(path), facts) else ctypes.c_long.from_buffer(facts).value


def _ext4_handle(path: Path) -> bytes:
    """Return the handle that ext4 would, or b"". Some container runtimes do not allow name_to_handle_at."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            generation = fcntl.ioctl(fd, _FS_IOC_GETVERSION, bytes(8))[:4]
            return struct.pack("I", os.fstat(fd).st_ino) + generation
        finally:
            os.close(fd)
    except OSError:
        return b""
