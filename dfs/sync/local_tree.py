"""The local side of a sync: listings, attributes and read-only directories.

Listing dominates a sync that has nothing to do, and building an `os.stat_result` takes twice as long as the system
call. The fast path therefore calls statx(2), whose structure is the same on all architectures, for a batch of files and
reads the fields from one buffer. Systems without statx, and directories with links or special files, use `os.scandir`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import stat
from itertools import repeat
from pathlib import Path
from typing import Final

from dfs.client.calls.attributes import kept_time_ns
from dfs.net.parts import NewAttributes
from dfs.paths import decode_name, encode_name, from_local
from dfs.sync.attributes import Attributes
from dfs.sync.plan import (
    DIRECTORY,
    DIRECTORY_SIZE,
    SPECIAL_SIZE,
    CompactListing,
    Entry,
    SizesAndTimes,
    Type,
    compared_ms,
    special_entry,
)

STATX_BATCH_SIZE: Final = 2048  # the number of statx results in the buffer

# linux/stat.h; all offsets are bytes in `struct statx`
_STATX_SIZE: Final = 256
_MODE, _FILE_SIZE, _MTIME_S, _MTIME_NS = 28, 40, 112, 120
_STATX_MASK: Final = 0x243  # type, mode, mtime, size
_STATX_NO_FOLLOW: Final = 0x100  # AT_SYMLINK_NOFOLLOW


class LocalTree:
    """List local directories by relative path; raise `OSError` on failure. Not thread-safe."""

    def __init__(self, root: Path) -> None:
        self._root = os.fsencode(root)
        self._statx = getattr(ctypes.CDLL(None), "statx", None)
        buffer = ctypes.create_string_buffer(STATX_BATCH_SIZE * _STATX_SIZE)
        self._slots = [ctypes.byref(buffer, index * _STATX_SIZE) for index in range(STATX_BATCH_SIZE)]
        view = memoryview(buffer).cast("B")
        self._columns = (
            view.cast("H")[_MODE // 2 :: _STATX_SIZE // 2],
            view.cast("q")[_FILE_SIZE // 8 :: _STATX_SIZE // 8],
            view.cast("q")[_MTIME_S // 8 :: _STATX_SIZE // 8],
            view.cast("I")[_MTIME_NS // 4 :: _STATX_SIZE // 4],
        )

    def __call__(self, path: str) -> CompactListing:
        directory = os.path.join(self._root, encode_name(path))  # noqa: PTH118 - building a Path costs more than the call
        directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            stats = self._stat_all(directory_fd, os.listdir(directory))  # noqa: PTH208 - only the names are needed
            return scan_directory(directory_fd) if stats is None else CompactListing(stats)
        finally:
            os.close(directory_fd)

    def _stat_all(self, directory_fd: int, names: list[bytes]) -> SizesAndTimes | None:
        """Return all sizes and mtimes, or None if an entry has vanished or is neither a file nor a directory."""
        found: SizesAndTimes = {}
        if self._statx is None:
            return None
        for start in range(0, len(names), STATX_BATCH_SIZE):
            batch = names[start : start + STATX_BATCH_SIZE]
            if any(
                map(
                    self._statx, repeat(directory_fd), batch, repeat(_STATX_NO_FOLLOW), repeat(_STATX_MASK), self._slots
                )
            ):
                return None
            modes, sizes, times_s, nanoseconds = (column[: len(batch)].tolist() for column in self._columns)
            kinds = set(map(stat.S_IFMT, set(modes)))
            if not kinds <= {stat.S_IFREG, stat.S_IFDIR}:
                return None
            times_ms = [
                time_s * 1000 + nanosecond // 1_000_000 for time_s, nanosecond in zip(times_s, nanoseconds, strict=True)
            ]
            found.update(zip(batch, zip(sizes, times_ms, strict=True), strict=True))
            if stat.S_IFDIR in kinds:
                found.update(
                    (name, (DIRECTORY_SIZE, 0)) for name, mode in zip(batch, modes, strict=True) if stat.S_ISDIR(mode)
                )
        return found


def scan_directory(directory_fd: int) -> CompactListing:
    """List an open directory with `os.scandir`: the slow path."""
    found: SizesAndTimes = {}
    special: dict[bytes, Entry] = {}
    with os.scandir(directory_fd) as entries:
        for entry in entries:
            name = os.fsencode(entry.name)
            try:
                if entry.is_file(follow_symlinks=False):
                    stats = entry.stat(follow_symlinks=False)
                    found[name] = stats.st_size, stats.st_mtime_ns // 1_000_000
                elif entry.is_dir(follow_symlinks=False):
                    found[name] = DIRECTORY_SIZE, 0
                else:
                    link = decode_name(os.readlink(name, dir_fd=directory_fd)) if entry.is_symlink() else ""
                    special[name] = special_entry(entry.stat(follow_symlinks=False).st_mode, link)
                    found[name] = SPECIAL_SIZE, 0
            except FileNotFoundError:
                continue  # removed concurrently
    return CompactListing(found, special)


def list_with_inodes(directory: Path) -> dict[str, Entry]:
    """List a local directory for `sync -H`, with an inode identifier for each entry that has several hard links."""
    found = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                found[from_local(entry.name)] = _entry_with_inode(Path(entry.path), entry.stat(follow_symlinks=False))
    return found


def _entry_with_inode(path: Path, status: os.stat_result) -> Entry:
    if stat.S_ISDIR(status.st_mode):
        return DIRECTORY
    inode = status.st_dev << 64 | status.st_ino if status.st_nlink > 1 and status.st_ino else 0
    if stat.S_ISREG(status.st_mode):
        return Entry(Type.FILE, status.st_size, time_ms(status), inode=inode)
    link = decode_name(os.readlink(bytes(path))) if stat.S_ISLNK(status.st_mode) else ""  # noqa: PTH115 - a Path would normalize the target
    return special_entry(status.st_mode, link, inode)


def time_ms(stats: os.stat_result) -> int:
    """Return the modification time of a local file, clamped to the range that the cluster stores."""
    return compared_ms(stats.st_mtime_ns // 1_000_000)


def local_attributes(status: os.stat_result) -> Attributes:
    mtime_us, rest_ns = divmod(kept_time_ns(status.st_mtime_ns), 1000)
    return Attributes(status.st_mode, status.st_uid, status.st_gid, mtime_us, rest_ns, status.st_nlink)


def list_local_attributes(directory: Path) -> dict[str, Attributes]:
    """Return the attributes of the entries of a directory, without following symbolic links."""
    found = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                found[from_local(entry.name)] = local_attributes(entry.stat(follow_symlinks=False))
    return found


def set_local_attributes(path: Path, changes: NewAttributes) -> None:
    """Apply the changes to a local entry, never through a symbolic link."""
    if changes.mtime_us is not None:
        mtime_ns = changes.mtime_us * 1000 + changes.mtime_rest_ns
        os.utime(path, ns=(path.lstat().st_atime_ns, mtime_ns), follow_symlinks=False)
    if changes.uid is not None or changes.gid is not None:  # before chmod, because chown clears the set-id bits
        uid, gid = (-1 if number is None else number for number in (changes.uid, changes.gid))
        os.chown(path, uid, gid, follow_symlinks=False)
    if changes.mode is not None and not path.is_symlink():
        path.chmod(changes.mode)


class WritableDirectories:
    """Make the user's own read-only directories writable for the duration of a `with` block. Not thread-safe."""

    def __init__(self) -> None:
        self._modes: dict[Path, int] = {}
        self._last: Path | None = None

    def __enter__(self) -> WritableDirectories:
        return self

    def __exit__(self, *_error: object) -> None:
        self.restore()

    def restore(self) -> None:
        """Restore the original modes."""
        self._last = None
        while self._modes:
            directory, mode = self._modes.popitem()
            with contextlib.suppress(OSError):  # the directory was removed
                directory.chmod(mode)

    def add(self, directory: Path) -> None:
        """Make a directory writable if it is not. On failure, the write that follows reports the error."""
        if directory == self._last:
            return
        self._last = directory
        with contextlib.suppress(OSError):
            status = directory.stat()
            if not status.st_mode & stat.S_IWUSR and status.st_uid == os.geteuid() != 0:
                directory.chmod(stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
                self._modes[directory] = stat.S_IMODE(status.st_mode)

    def remove_tree(self, root: Path) -> None:
        """Remove a directory tree that may contain read-only directories."""
        for directory, _, _ in os.walk(root):
            self.add(Path(directory))
        shutil.rmtree(root)
        # A new entry may take one of these names and must not get the old mode.
        self._modes = {path: mode for path, mode in self._modes.items() if not path.is_relative_to(root)}
        self._last = None
