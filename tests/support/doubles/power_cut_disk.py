"""A directory that can lose power.

It keeps all fsynced state. For each unsynced directory entry and 512-byte sector, it randomly keeps the old or the new
version.
"""

import itertools
import os
import random
import stat
from pathlib import Path
from typing import Any

import pytest

SECTOR_SIZE = 512


class KilledError(BaseException):
    """Simulates the death of the process; the code under test does not catch it."""


class Disk:
    """Tracks the fsynced state under a directory whose existing content counts as durable."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch, rng: random.Random) -> None:
        self._rng = rng
        self._directories = [path for path in sorted(directory.rglob("*")) if path.is_dir()]
        self._numbers = itertools.count(1)
        self._files: dict[int, int] = {}  # inode -> unique file number (inodes can be reused)
        self._data: dict[int, bytes] = {}
        self._names: dict[Path, dict[str, int]] = {}
        self.calls_left: int | None = None  # system calls until the process is killed
        self._open = os.open
        patch.setattr(os, "open", self.open)
        patch.setattr(os, "fsync", self.sync)
        patch.setattr(os, "fdatasync", self.sync)
        for owner, name in ((os, "pwrite"), (os, "pwritev"), (Path, "unlink"), (Path, "rename")):
            patch.setattr(owner, name, self._counted(getattr(owner, name)))
        self._sync_all()

    def _count(self) -> None:
        if self.calls_left is not None:
            self.calls_left -= 1
            if self.calls_left < 0:
                raise KilledError

    def _counted(self, function: Any) -> Any:
        def called(*arguments: Any, **options: Any) -> Any:
            self._count()
            return function(*arguments, **options)

        return called

    def open(self, path: Path, flags: int, mode: int = 0o777, **options: Any) -> int:
        is_new = flags & os.O_CREAT and not os.path.lexists(path)
        fd = self._open(path, flags, mode, **options)
        if is_new:
            self._files[os.fstat(fd).st_ino] = next(self._numbers)
        return fd

    def sync(self, fd: int) -> None:
        self._count()
        path, status = Path(f"/proc/self/fd/{fd}"), os.fstat(fd)
        if stat.S_ISDIR(status.st_mode):
            self._names[path.readlink()] = self._listed(path)
        else:
            self._data[self._number(status.st_ino)] = path.read_bytes()

    def _number(self, inode: int) -> int:
        return self._files.setdefault(inode, next(self._numbers))

    def _listed(self, directory: Path) -> dict[str, int]:
        entries = sorted(os.scandir(directory), key=lambda entry: entry.name)  # sorted, so that a seed is reproducible
        return {entry.name: self._number(entry.inode()) for entry in entries if entry.is_file()}

    def _sync_all(self) -> None:
        self._names = {directory: self._listed(directory) for directory in self._directories}
        self._data = self._active()

    def _active(self) -> dict[int, bytes]:
        return {
            number: (directory / name).read_bytes()
            for directory in self._directories
            for name, number in self._listed(directory).items()
        }

    def lose_power(self) -> None:
        present = self._active()
        for directory in self._directories:
            synced, now = self._names[directory], self._listed(directory)
            left: dict[str, int | None] = {}
            for name in sorted({*synced, *now}, key=lambda name: (synced.get(name, 0), now.get(name, 0))):
                left[name] = self._either(synced.get(name), now.get(name))
            for name in now:
                (directory / name).unlink()
            for name, number in left.items():
                if number is not None:
                    data = self._data.get(number, b"")
                    (directory / name).write_bytes(self._mixed(data, present.get(number, data)))
        self._files.clear()
        self._sync_all()

    def _either(self, synced: Any, now: Any) -> Any:
        return synced if synced == now else self._rng.choice((synced, now))

    def _mixed(self, synced: bytes, now: bytes) -> bytes:
        size = self._either(len(synced), len(now))
        pieces = (slice(start, min(start + SECTOR_SIZE, size)) for start in range(0, size, SECTOR_SIZE))
        return b"".join(
            self._either(synced[piece], now[piece]).ljust(piece.stop - piece.start, b"\0") for piece in pieces
        )
