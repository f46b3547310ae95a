"""Local file operations that behave alike on Linux, macOS and Windows. Every function raises `OSError`.

A file from `open_file` is binary, is not inherited by child processes, and can be renamed or removed while it is open.
Where the system has the operation, its name is bound to the function of `os`, so that it costs no additional call.
"""

import contextlib
import errno
import os
import select
import stat
import sys
from collections.abc import Iterator
from typing import Final
lazy import fcntl
lazy from pathlib import Path

# The size of one write. A file system with large folios allocates one folio per write if it can, and a larger folio is
# less likely to reuse recently freed memory. With writes of 256 KiB or more, half of a new GiB came from memory that
# the hypervisor had reclaimed, at six times the CPU time (Linux 6.18, ext4). Smaller writes only add system calls.
PIECE_SIZE: Final = 128 * 1024
PIPE_BUF: Final[int] = (
    512 if sys.platform == "win32" else select.PIPE_BUF
)  # bytes of a write that a pipe keeps together
_STAT_BLOCK_SIZE: Final = 512  # the unit of st_blocks
_F_FULLFSYNC: Final = 51  # sys/fcntl.h of macOS

if sys.platform == "win32":
    from dfs.system import windows

    NO_FOLLOW: Final = windows.NO_FOLLOW
    NO_BLOCK: Final = 0
    open_file = windows.open_file
    read_at = windows.read_at
    read_next = windows.read_next
    write_at = windows.write_at
    resize = windows.resize
    lock_file = windows.lock_file
    acl_exposure = windows.exposure

    def replace(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
        windows.despite_scanners(lambda: windows.despite_read_only(target, lambda: os.replace(source, target)))

    def remove(path: str | os.PathLike[str]) -> None:
        windows.despite_read_only(path, lambda: os.unlink(path))

    def allocated_size(status: os.stat_result) -> int:
        return status.st_size

else:
    NO_FOLLOW: Final = os.O_NOFOLLOW
    NO_BLOCK: Final = os.O_NONBLOCK  # opening a FIFO does not wait for a writer
    open_file = os.open
    read_at = os.preadv  # pass one buffer
    read_next = os.readv  # likewise
    resize = os.ftruncate
    replace = os.replace  # also a read-only file
    remove = os.unlink  # likewise

    def write_at(fd: int, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write all of `data` at `offset`. If this raises `OSError`, part of the data may have been written."""
        view, size, written = memoryview(data), len(data), 0
        while written < size:
            written += os.pwrite(fd, view[written : written + PIECE_SIZE], offset + written)

    def lock_file(fd: int, *, is_shared: bool = False) -> None:
        """Lock a file until it is closed; raise `BlockingIOError` if another descriptor has a conflicting lock."""
        fcntl.flock(fd, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)

    def allocated_size(status: os.stat_result) -> int:
        """Return the bytes that a file occupies on its disk, or its size if the system does not report that."""
        return status.st_blocks * _STAT_BLOCK_SIZE

    def acl_exposure(_fd: int, _path: object) -> str | None:
        """Return None, because the mode of a file also limits its ACL. See `windows.exposure`."""
        return None


def write_all(fd: int, data: bytes) -> None:
    """Write to a descriptor, which another process may have made non-blocking.

    On Linux, `pwrite` also appends. Unlike `write`, it does not lock the file position while the disk hangs, which
    would keep a new process with the same stderr from starting.
    """
    appends = False
    if sys.platform == "linux":
        appends = bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND) and stat.S_ISREG(os.fstat(fd).st_mode)
    while data:
        try:
            data = data[os.pwrite(fd, data, 0) if appends else os.write(fd, data) :]
        except BlockingIOError:
            select.select([], [fd], [])


def sync_file(path: str | os.PathLike[str]) -> None:
    """Flush a file to its disk, also a read-only one. Windows needs a writable descriptor for that."""
    with contextlib.ExitStack() as stack:
        is_windows = sys.platform == "win32"
        if is_windows and not os.stat(path).st_mode & stat.S_IWRITE:
            os.chmod(path, stat.S_IWRITE)
            stack.callback(os.chmod, path, stat.S_IREAD)
        fd = open_file(path, os.O_RDWR if is_windows else os.O_RDONLY)
        stack.callback(os.close, fd)
        flush(fd)


def flush(fd: int) -> None:
    """Fsync a file. On macOS, only F_FULLFSYNC also flushes the drive's cache, and some file systems lack it."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, _F_FULLFSYNC)
        except OSError as error:
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
                raise
        else:
            return
    os.fsync(fd)


def allocate(fd: int, size: int) -> bool:
    """Preallocate an empty file; return False if unsupported. This is twice as fast before the size is set."""
    if sys.platform != "linux":
        return False
    try:
        os.posix_fallocate(fd, 0, size)
    except OSError as error:
        if error.errno in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
            return False
        raise
    return True


def holes(fd: int, position: int, end: int) -> Iterator[range]:
    """Yield the holes between two offsets in order. If the file system cannot report them, the rest counts as data."""
    if sys.platform != "linux":  # APFS has reported holes where a file has data
        return
    with contextlib.suppress(OSError):
        while position < end and (start := os.lseek(fd, position, os.SEEK_HOLE)) < end:
            try:
                stop = min(end, os.lseek(fd, start, os.SEEK_DATA))
            except OSError as error:
                if error.errno != errno.ENXIO:  # ENXIO: the file ends in this hole
                    raise
                stop = end
            if not position <= start < stop:  # the file is being written, or the file system ignores `whence`
                return
            yield range(start, stop)
            position = stop


def has_name(fd: int, path: Path) -> bool:
    """Return whether `path` still refers to the open file. Wine reports another device for it after a rename."""
    with contextlib.suppress(FileNotFoundError):
        return os.fstat(fd).st_ino == os.stat(path).st_ino
    return False
