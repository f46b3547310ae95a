"""What the kernel is told about the pages of a file: write them now or anew, let go of them."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
from collections.abc import Callable, Collection
from typing import Final

from dfs.system.file_handle import PIECE_SIZE, write_at

PAGE_SIZE: Final = 4096  # bytes: the least that a disk fails to read
_SYNC_FILE_RANGE_WRITE: Final = 2  # linux/fs.h: start, do not wait


def _find(name: str, *arguments: type[ctypes.c_int | ctypes.c_int64 | ctypes.c_uint]) -> Callable[..., int] | None:
    try:
        function = getattr(ctypes.CDLL(None, use_errno=True), name)
    except (OSError, AttributeError):
        return None  # not Linux: writes and the final sync do all the work
    function.argtypes = arguments
    function.restype = ctypes.c_int
    found: Callable[..., int] = function
    return found


_SYNC_FILE_RANGE: Final = _find("sync_file_range", ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)


def start_writeback(fd: int, offset: int, size: int) -> None:
    """Start writing the range out, so that the sync at the end of a chunk has little left to do.

    Only a hint: its failure means nothing, the final sync tells the truth."""
    if _SYNC_FILE_RANGE is not None:
        _SYNC_FILE_RANGE(fd, offset, size, _SYNC_FILE_RANGE_WRITE)


def write_anew(fd: int, start: int, end: int, bad_pages: Collection[int] = ()) -> None:
    """Write the bytes [`start`, `end`) of a file over themselves, so that the next sync means them; raise OSError.

    `bad_pages`: where pages cannot be read: they are on the disk alone, and stay as they are.

    After a failed sync the kernel calls pages clean that never reached the disk: whoever finds them in a file of an
    earlier process reads them, syncs, hears of no error, and loses them in the next power cut. A full disk that cannot
    write in place is taken at its word.
    """
    step = PAGE_SIZE if bad_pages else PIECE_SIZE
    for position in range(start - start % PAGE_SIZE, end, step):
        if position in bad_pages:
            continue
        try:
            write_at(fd, os.pread(fd, min(step, end - position), position), position)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise


def drop_pages(fd: int, offset: int, size: int) -> None:
    """Let go of the clean pages of a range. Only a hint: a kernel without it keeps them a little longer."""
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)
