"""Directories, symbolic links and special files, alike on Linux, macOS and Windows. Functions raise `OSError`.

A junction of Windows counts as a symbolic link, so that a transfer never enters it.
"""

# A Path would normalize the target of a link, and is slow for a listing.
# ruff: noqa: PTH101, PTH106, PTH115, PTH208, PTH211

import contextlib
import errno
import os
import shutil
import stat
import sys
from collections.abc import Callable
from itertools import repeat
from pathlib import Path
from typing import Final
lazy import ctypes

from dfs.system.descriptors import remove
from dfs.system.file_names import extended

STATX_BATCH_SIZE: Final = 2048  # the number of statx results in the buffer

# linux/stat.h; all offsets are bytes in `struct statx`
_STATX_SIZE: Final = 256
_MODE, _FILE_SIZE, _MTIME_S, _MTIME_NS = 28, 40, 112, 120
_STATX_MASK: Final = 0x243  # type, mode, mtime, size
_STATX_NO_FOLLOW: Final = 0x100  # AT_SYMLINK_NOFOLLOW

if sys.platform == "win32":
    SHARED_TEMPORARY_DIRECTORY = Path(os.environ.get("TEMP") or os.environ.get("LOCALAPPDATA", ""))

    def entry_status(entry: os.DirEntry[str]) -> os.stat_result:
        try:
            # A listing has no inode number, and an outdated size for hard links and open files.
            return os.lstat(extended(entry.path))
        except FileNotFoundError:  # also for a trailing dot; such a file must fail, not be omitted
            return entry.stat(follow_symlinks=False)

    def file_mode(status: os.stat_result) -> int:
        return stat.S_IFLNK | 0o777 if status.st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT else status.st_mode

    def is_directory(entry: os.DirEntry[str]) -> bool:
        return stat.S_ISDIR(file_mode(entry.stat(follow_symlinks=False)))

    def make_special(path: Path, mode: int) -> None:  # noqa: ARG001
        raise PermissionError(errno.EPERM, "Windows cannot store a named pipe or a socket", str(path))

    def set_time(path: Path, mtime_ns: int) -> None:
        if not is_link(path):  # Python cannot set the time of the link itself
            os.utime(path, ns=(path.lstat().st_atime_ns, mtime_ns))

else:
    SHARED_TEMPORARY_DIRECTORY = Path("/tmp")  # noqa: S108 - the same for a cron job and a login session, unlike TMPDIR

    def entry_status(entry: os.DirEntry[str]) -> os.stat_result:
        """Return the status of a listed entry, without following a symbolic link."""
        return entry.stat(follow_symlinks=False)

    def file_mode(status: os.stat_result) -> int:
        """Return the type and the permissions of an entry."""
        return status.st_mode

    def is_directory(entry: os.DirEntry[str]) -> bool:
        """Return whether a listed entry is a directory, and not a link to one."""
        return entry.is_dir(follow_symlinks=False)

    def make_special(path: Path, mode: int) -> None:
        """Create a special file. macOS raises `PermissionError` for a socket, which only bind(2) creates there."""
        if stat.S_ISFIFO(mode):
            os.mkfifo(path, stat.S_IMODE(mode))
        else:
            os.mknod(path, mode)

    def set_time(path: Path, mtime_ns: int) -> None:
        """Set the modification time of an entry, never through a symbolic link."""
        os.utime(path, ns=(path.lstat().st_atime_ns, mtime_ns), follow_symlinks=False)


def with_slashes(path: str) -> str:
    """Return a local path with `/` as its separator."""
    return path.replace(os.sep, "/")


def is_link(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        return stat.S_ISLNK(file_mode(path.lstat()))
    return False


def read_link(path: str | Path) -> bytes:
    """Return the target of a symbolic link, with `/` as its separator."""
    return os.fsencode(with_slashes(os.readlink(extended(path))))


def is_link_target(target: bytes) -> bool:
    """Return whether a symbolic link with this target would be read back unchanged."""
    with contextlib.suppress(UnicodeError):
        return with_slashes(text := os.fsdecode(target)) == text
    return False


def make_link(path: Path, target: bytes, leads_to_directory: Callable[[], bool] = lambda: False) -> None:
    """Create a symbolic link. Windows allows that only to administrators, and in developer mode.

    Windows has separate links for directories, and the target may not exist yet, so it calls `leads_to_directory`.
    """
    if not is_link_target(target):
        raise OSError(errno.EINVAL, f"this system cannot store a symbolic link to {target!r}", str(path))
    is_for_directory = sys.platform == "win32" and leads_to_directory()
    try:
        os.symlink(os.fsdecode(target).replace("/", os.sep), path, target_is_directory=is_for_directory)
    except OSError as error:
        error.filename, error.filename2 = str(path), None  # instead of the target
        raise
    if sys.platform == "win32" and not os.path.lexists(path):  # Wine reports success
        raise OSError(errno.EPERM, "this system cannot create a symbolic link", str(path))


def remove_if_present(path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        remove(path)


def remove_tree(root: Path) -> None:
    """Remove a directory tree, including the read-only entries that Windows refuses to remove."""

    def retry(function: Callable[..., object], path: str, raised: BaseException) -> None:
        if sys.platform == "win32" and function is os.unlink:
            remove(path)
        elif sys.platform == "win32" and function is os.rmdir:
            os.chmod(path, stat.S_IWRITE)
            os.rmdir(path)
        else:
            raise raised

    shutil.rmtree(extended(root, length_max=0), onexc=retry)  # the entries below it may have long paths


class BatchedStat:
    """Reads the sizes and times of a whole directory faster than `os.scandir`. Not thread-safe.

    Building an `os.stat_result` takes twice as long as the system call. This class calls statx(2), whose structure is
    the same on all architectures, for a batch of files and reads the fields from one buffer.
    """

    def __init__(self) -> None:
        self._statx = getattr(ctypes.CDLL(None), "statx", None) if sys.platform == "linux" else None
        buffer = ctypes.create_string_buffer(STATX_BATCH_SIZE * _STATX_SIZE)
        self._slots = [ctypes.byref(buffer, index * _STATX_SIZE) for index in range(STATX_BATCH_SIZE)]
        view = memoryview(buffer).cast("B")
        self._columns = (
            view.cast("H")[_MODE // 2 :: _STATX_SIZE // 2],
            view.cast("q")[_FILE_SIZE // 8 :: _STATX_SIZE // 8],
            view.cast("q")[_MTIME_S // 8 :: _STATX_SIZE // 8],
            view.cast("I")[_MTIME_NS // 4 :: _STATX_SIZE // 4],
        )

    def read(self, directory: bytes, subdirectory: tuple[int, int]) -> dict[bytes, tuple[int, int]] | None:
        """Return the size and the mtime in milliseconds of each file, and `subdirectory` for each directory.

        Return None without statx, or if an entry has vanished or is neither a file nor a directory.
        """
        if self._statx is None:
            return None
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            names, found = os.listdir(directory), dict[bytes, tuple[int, int]]()
            for start in range(0, len(names), STATX_BATCH_SIZE):
                batch = names[start : start + STATX_BATCH_SIZE]
                flags, mask = repeat(_STATX_NO_FOLLOW), repeat(_STATX_MASK)
                if any(map(self._statx, repeat(directory_fd), batch, flags, mask, self._slots)):
                    return None
                modes, sizes, times_s, nanoseconds = (column[: len(batch)].tolist() for column in self._columns)
                kinds = set(map(stat.S_IFMT, set(modes)))
                if not kinds <= {stat.S_IFREG, stat.S_IFDIR}:
                    return None
                times_ms = [
                    time_s * 1000 + rest // 1_000_000 for time_s, rest in zip(times_s, nanoseconds, strict=True)
                ]
                found.update(zip(batch, zip(sizes, times_ms, strict=True), strict=True))
                if stat.S_IFDIR in kinds:
                    found.update(
                        (name, subdirectory) for name, mode in zip(batch, modes, strict=True) if stat.S_ISDIR(mode)
                    )
            return found
        finally:
            os.close(directory_fd)
