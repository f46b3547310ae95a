"""Page cache control: start writeback, mark pages dirty again, and load and drop clean pages."""

import contextlib
import errno
import os
from collections.abc import Collection
from typing import Final

from dfs.system.descriptors import PIECE_SIZE, write_at
from dfs.system.host import IS_LINUX
from dfs.system.syscalls import RWF_NOWAIT, read_with_flags, sync_file_range

PAGE_SIZE: Final = 4096  # bytes; the granularity of read errors
_SYNC_FILE_RANGE_WRITE: Final = 2  # linux/fs.h: start, do not wait


def start_writeback(fd: int, offset: int, size: int) -> None:
    """Start asynchronous writeback of a range, so that the final fsync has little left to write.

    This is only a hint. Errors are ignored, because the final fsync reports them.
    """
    if IS_LINUX:
        with contextlib.suppress(OSError):
            sync_file_range(fd, offset, size, _SYNC_FILE_RANGE_WRITE)


def rewrite_pages(fd: int, start: int, end: int, bad_pages: Collection[int] = ()) -> None:
    """Rewrite bytes [`start`, `end`) of a file in place, so that the next fsync writes them. May raise `OSError`.

    After a failed fsync, the kernel marks pages clean that never reached the disk. A later process can read them and
    fsync without an error, and still lose them in a power failure. Rewriting makes them dirty again. ENOSPC and EDQUOT
    are ignored, because some file systems cannot overwrite in place when full.

    `bad_pages` are the offsets of unreadable pages. They are not in the page cache and are skipped.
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


def load_pages(fd: int, offset: int, size: int) -> None:
    """Start to read exactly this range, unless it continues cached data. This is only a hint, and errors are ignored.

    The kernel takes any sendfile for a sequential read, and would read far beyond the range.
    """
    if IS_LINUX and offset:
        with contextlib.suppress(OSError):
            try:
                read_with_flags(fd, memoryview(bytearray(1)), offset - 1, RWF_NOWAIT)
            except BlockingIOError:
                os.posix_fadvise(fd, offset, size, os.POSIX_FADV_WILLNEED)


def drop_pages(fd: int, offset: int, size: int) -> None:
    """Drop the clean pages of a range from the page cache. This is only a hint, and errors are ignored."""
    if IS_LINUX:
        with contextlib.suppress(OSError):
            os.posix_fadvise(fd, offset, size, os.POSIX_FADV_DONTNEED)
