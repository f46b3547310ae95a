"""The handle that a file system gives a file, which a copy of it lacks; and writing in pieces that suit the memory.

A handle holds the inode's number and its generation, so it differs even where a copy gets the number of a removed
original. It survives renames, restarts and remounts. A copied block device, or a file that was overwritten in place,
keeps its handles. Those of FUSE end with the mount, so they count as none: an original would look like a copy.
"""

from __future__ import annotations

import ctypes
import os
import struct
from pathlib import Path
from typing import Final

from dfs.checksum import Buffer

_AT_FDCWD = -100
_SIZE_MAX = 128  # MAX_HANDLE_SZ
_HEAD = struct.Struct("Ii")  # struct file_handle: handle_bytes, handle_type; then the handle
_FUSE = 0x65735546  # FUSE_SUPER_MAGIC, the `f_type` that a struct statfs begins with
_STATFS_SIZE = 256  # bytes, with some to spare
_libc = ctypes.CDLL(None, use_errno=True)


def file_handle(path: Path) -> bytes:
    """Return the handle of a file or folder; empty where its file system has none. Raise `OSError`."""
    buffer, mount = ctypes.create_string_buffer(_HEAD.size + _SIZE_MAX), ctypes.c_int()
    _HEAD.pack_into(buffer, 0, _SIZE_MAX, 0)
    ask = getattr(_libc, "name_to_handle_at", None)
    if ask is None or ask(_AT_FDCWD, os.fsencode(path), buffer, ctypes.byref(mount), 0):
        path.stat()  # tells apart a file that is missing from a file system without handles
        return b""
    facts = ctypes.create_string_buffer(_STATFS_SIZE)
    if _libc.statfs(os.fsencode(path), facts) or ctypes.c_long.from_buffer(facts).value == _FUSE:
        return b""
    size, _ = _HEAD.unpack_from(buffer)
    return bytes(buffer.raw[_HEAD.size : _HEAD.size + size])


# Bytes in one write. A file system with large folios keeps what one write brings as one piece of memory, if it can. The
# larger that is, the less likely is it memory that was used a moment ago: from 256 KiB on, half of a new GiB came from
# memory that a virtual machine's host had taken back, at six times the processor time (Linux 6.18, ext4). Smaller
# pieces only cost more calls.
PIECE_SIZE: Final = 128 * 1024


def write_at(fd: int, data: Buffer, offset: int) -> None:
    """Write all of `data` (bytes) at `offset` of a file; raise `OSError`, with any part of it written."""
    view, size, written = memoryview(data), len(data), 0
    while written < size:
        written += os.pwrite(fd, view[written : written + PIECE_SIZE], offset + written)
