"""List a local tree by its directories, many files at a time: a sync that finds nothing to do does little else.

`os.stat` makes 22 numbers for each file, which takes twice as long as the system call. So that is made here directly
(statx(2), whose structure is the same on all machines), into one buffer, out of which two columns are taken. Where it
does not exist, and for a directory with more than files and directories in it, Python's own way is taken.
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

from dfs.client.attributes import kept_time_us
from dfs.net.parts import NewAttributes
from dfs.sync.attributes import Attributes
from dfs.sync.plan import DIRECTORY_SIZE, SPECIAL_SIZE, Entry, Facts, Rows, special_entry

PIECE: Final = 2048  # files whose facts are in the buffer at once

# linux/stat.h; all offsets are bytes in `struct statx`
_STATX_SIZE: Final = 256
_MODE, _FILE_SIZE, _MTIME_S, _MTIME_NS = 28, 40, 112, 120
_WANTED: Final = 0x243  # type, mode, mtime, size
_NOT_FOLLOWED: Final = 0x100  # AT_SYMLINK_NOFOLLOW


class LocalTree:
    """Return listings by relative path; raise `OSError` where there is none. For one thread."""

    def __init__(self, root: Path) -> None:
        self._root = os.fsencode(root)
        self._statx = getattr(ctypes.CDLL(None), "statx", None)
        buffer = ctypes.create_string_buffer(PIECE * _STATX_SIZE)
        self._places = [ctypes.byref(buffer, index * _STATX_SIZE) for index in range(PIECE)]
        view = memoryview(buffer).cast("B")
        self._columns = (
            view.cast("H")[_MODE // 2 :: _STATX_SIZE // 2],
            view.cast("q")[_FILE_SIZE // 8 :: _STATX_SIZE // 8],
            view.cast("q")[_MTIME_S // 8 :: _STATX_SIZE // 8],
            view.cast("I")[_MTIME_NS // 4 :: _STATX_SIZE // 4],
        )

    def __call__(self, path: str) -> Rows:
        place = os.path.join(self._root, os.fsencode(path))  # noqa: PTH118 - a path each would cost more than the call
        folder = os.open(place, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            facts = self._facts(folder, os.listdir(place))  # noqa: PTH208 - likewise
            return looked_at(folder) if facts is None else Rows(facts)
        finally:
            os.close(folder)

    def _facts(self, folder: int, names: list[bytes]) -> Facts | None:
        """Return the facts of all entries, None when one has gone, or is neither a file nor a directory."""
        found: Facts = {}
        if self._statx is None:
            return None
        for start in range(0, len(names), PIECE):
            some = names[start : start + PIECE]
            if any(map(self._statx, repeat(folder), some, repeat(_NOT_FOLLOWED), repeat(_WANTED), self._places)):
                return None
            modes, sizes, times_s, rests_ns = (column[: len(some)].tolist() for column in self._columns)
            kinds = set(map(stat.S_IFMT, set(modes)))
            if not kinds <= {stat.S_IFREG, stat.S_IFDIR}:
                return None
            times_ms = [time_s * 1000 + rest_ns // 1_000_000 for time_s, rest_ns in zip(times_s, rests_ns, strict=True)]
            found.update(zip(some, zip(sizes, times_ms, strict=True), strict=True))
            if stat.S_IFDIR in kinds:
                found.update(
                    (name, (DIRECTORY_SIZE, 0)) for name, mode in zip(some, modes, strict=True) if stat.S_ISDIR(mode)
                )
        return found


def looked_at(folder: int) -> Rows:
    """List an open directory one entry after the other."""
    found: Facts = {}
    special: dict[bytes, Entry] = {}
    with os.scandir(folder) as entries:
        for entry in entries:
            name = os.fsencode(entry.name)
            try:
                if entry.is_file(follow_symlinks=False):
                    facts = entry.stat(follow_symlinks=False)
                    found[name] = facts.st_size, facts.st_mtime_ns // 1_000_000
                elif entry.is_dir(follow_symlinks=False):
                    found[name] = DIRECTORY_SIZE, 0
                else:
                    link = os.readlink(entry.name, dir_fd=folder) if entry.is_symlink() else ""
                    special[name] = special_entry(entry.stat(follow_symlinks=False).st_mode, link)
                    found[name] = SPECIAL_SIZE, 0
            except FileNotFoundError:
                continue  # it has just gone
    return Rows(found, special)


def local_attributes(status: os.stat_result) -> Attributes:
    return Attributes(status.st_mode, status.st_uid, status.st_gid, kept_time_us(status.st_mtime_ns))


def list_local_attributes(directory: Path) -> dict[str, Attributes]:
    """Return the attributes of the entries of a directory, without following symbolic links."""
    found = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                found[entry.name] = local_attributes(entry.stat(follow_symlinks=False))
    return found


def set_local_attributes(path: Path, changes: NewAttributes) -> None:
    """Apply the changes to a local entry, never through a symbolic link."""
    if changes.mtime_us is not None:
        os.utime(path, ns=(path.lstat().st_atime_ns, changes.mtime_us * 1000), follow_symlinks=False)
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
