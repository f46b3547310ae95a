"""A disk's `quarantine/` directory, which holds damaged replicas and unrecognized files.

A damaged replica is named `<32 hex>.<number>` and has the format of a replica file. It may hold the last copy of some
blocks, so nothing here expires: a damaged replica is removed only on the leader's order, and any other file only by an
operator.
"""

import contextlib
import os
import stat
import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.system.files import sync_directory


@dataclass(frozen=True, slots=True)
class QuarantineUsage:
    """The number and total size of the files in a disk's quarantine directory."""

    count: int
    size: int


class Quarantine:
    """The quarantine directory of a disk and an index of its damaged replicas. Thread-safe.

    `take`, `remove` and `scan` may raise `OSError`. They call `on_change` for each chunk that gained or lost a file.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.usage = QuarantineUsage(0, 0)
        self.on_change: Callable[[ChunkHandle], None] = lambda _handle: None
        self._lock = threading.Lock()  # held during I/O; readers of `_files` do not take it
        self._files: dict[ChunkHandle, tuple[tuple[str, int], ...]] = {}  # (name, size) of each file of a chunk

    def paths(self, handle: ChunkHandle) -> list[Path]:
        """Return the files of a chunk's damaged replicas, newest first."""
        return [self.directory / name for name, _ in reversed(self._files.get(handle, ()))]

    def handles(self) -> list[ChunkHandle]:
        return list(self._files)

    def take(self, path: Path, name: str = "") -> Path:
        """Move a file into the quarantine directory, durably, and return its new path. `name` replaces its own."""
        with self._lock:
            status = path.lstat()
            with contextlib.suppress(FileExistsError):
                self.directory.mkdir(mode=0o700)
                sync_directory(self.directory.parent)
            number = 0
            while os.path.lexists(target := self.directory / f"{name or path.name}.{number}"):
                number += 1
            path.rename(target)
            self.usage = QuarantineUsage(self.usage.count + 1, self.usage.size + status.st_size)
            if (handle := replica_handle(target.name, status)) is not None:
                self._files[handle] = (*self._files.get(handle, ()), (target.name, status.st_size))
                self.on_change(handle)
            sync_directory(self.directory)  # the caller may now delete the record that the file was copied from
        return target

    def remove(self, handle: ChunkHandle) -> None:
        """Delete the damaged replicas of a chunk. One that reappears after a power failure is reported again."""
        with self._lock:
            files = self._files.get(handle, ())
            for name, _ in files:
                (self.directory / name).unlink(missing_ok=True)
            self._files.pop(handle, None)
            self.usage = QuarantineUsage(self.usage.count - len(files), self.usage.size - sum(n for _, n in files))
            self.on_change(handle)

    def scan(self) -> None:
        """Rebuild the index from the directory, in which an operator may have added or removed files."""
        with self._lock:
            files: dict[ChunkHandle, tuple[tuple[str, int], ...]] = {}
            count = size = 0
            names: list[str] = []
            with contextlib.suppress(FileNotFoundError):  # `take` creates the directory again
                names = sorted(path.name for path in self.directory.iterdir())
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    status = (self.directory / name).lstat()
                    count, size = count + 1, size + status.st_size
                    if (handle := replica_handle(name, status)) is not None:
                        files[handle] = (*files.get(handle, ()), (name, status.st_size))
            changed = files.keys() ^ self._files.keys()
            self._files, self.usage = files, QuarantineUsage(count, size)
            for handle in changed:
                self.on_change(handle)


def replica_handle(name: str, status: os.stat_result) -> ChunkHandle | None:
    """Return the chunk that a quarantined file belongs to, or None if the file is not a replica."""
    text, _, number = name.partition(".")
    try:
        handle = bytes.fromhex(text)
    except ValueError:
        return None
    is_replica = len(handle) == ID_SIZE and number.isdecimal() and stat.S_ISREG(status.st_mode)
    return ChunkHandle(handle) if is_replica else None
