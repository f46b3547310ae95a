"""Is every chunk that was acknowledged there after a power cut, whatever of the rest has reached the disk?

A disk is played that keeps what was synced. Of each name and each 512 bytes that were not, it keeps either state.
"""

from __future__ import annotations

import itertools
import os
import random
import stat
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.store import FileStore
from dfs.ids import ID_SIZE, ChunkHandle
from dfs.testing.replicas import content, put, roomy

SMALL_MAX = 1000  # bytes of a chunk that goes into a volume
LIVES = 10
STEPS_MAX = 25  # in one life
SECTOR_SIZE = 512


class KilledError(BaseException):
    """The process ends here: nothing catches it."""


class Disk:
    """Knows what was synced below a folder whose own files and folders are there already."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch, rng: random.Random) -> None:
        self._rng = rng
        self._folders = [path for path in sorted(folder.rglob("*")) if path.is_dir()]
        self._numbers = itertools.count(1)
        self._files: dict[int, int] = {}  # inode -> number, which is never used again
        self._data: dict[int, bytes] = {}
        self._names: dict[Path, dict[str, int]] = {}
        self.calls_left: int | None = None  # of the system, before the process is killed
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

    def open(self, path: Path, flags: int, mode: int = 0o777) -> int:
        is_new = flags & os.O_CREAT and not os.path.lexists(path)
        fd = self._open(path, flags, mode)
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

    def _listed(self, folder: Path) -> dict[str, int]:
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)  # a seed is the same run each time
        return {entry.name: self._number(entry.inode()) for entry in entries if entry.is_file()}

    def _sync_all(self) -> None:
        self._names = {folder: self._listed(folder) for folder in self._folders}
        self._data = self._present()

    def _present(self) -> dict[int, bytes]:
        return {
            number: (folder / name).read_bytes()
            for folder in self._folders
            for name, number in self._listed(folder).items()
        }

    def lose_power(self) -> None:
        present = self._present()
        for folder in self._folders:
            synced, now = self._names[folder], self._listed(folder)
            left: dict[str, int | None] = {}
            for name in sorted({*synced, *now}, key=lambda name: (synced.get(name, 0), now.get(name, 0))):
                left[name] = self._either(synced.get(name), now.get(name))
            for name in now:
                (folder / name).unlink()
            for name, number in left.items():
                if number is not None:
                    data = self._data.get(number, b"")
                    (folder / name).write_bytes(self._mixed(data, present.get(number, data)))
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


def opened(folder: Path) -> closing[FileStore]:
    store = FileStore([folder], "test", disk_reserve=0, probe=roomy, volume_size=4000, volume_chunk_max=SMALL_MAX)
    return closing(store)


def work(store: FileStore, held: dict[ChunkHandle, bytes], gone: set[ChunkHandle], rng: random.Random) -> None:
    """Put, delete or compact; `held` and `gone` are what was acknowledged."""
    kind = rng.choice(("put", "put", "put", "delete", "delete", "compact"))
    if kind == "put":
        data = rng.randbytes(rng.randrange(1, SMALL_MAX if rng.random() < 0.8 else 3 * SMALL_MAX))
        held[put(store, data, ChunkHandle(rng.randbytes(ID_SIZE))).handle] = data
    elif kind == "delete" and held:
        handle = rng.choice(list(held))
        is_small = len(held.pop(handle)) <= SMALL_MAX
        store.delete(handle)
        if is_small:  # no sync waits for the end of others: the masters have them deleted once more
            gone.add(handle)
    else:
        store.compactor.run_once()


@pytest.mark.parametrize("seed", range(6))
def test_what_was_acknowledged_is_there_after_a_power_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng, held, gone = random.Random(seed), dict[ChunkHandle, bytes](), set[ChunkHandle]()
    kills = found = 0
    with opened(tmp_path):
        pass
    disk = Disk(tmp_path, monkeypatch, rng)
    for _ in range(LIVES):
        try:
            with opened(tmp_path) as store:
                assert {handle: content(store, handle) for handle in held} == held
                assert gone.isdisjoint(store.handles())
                found += len(held)
                for _ in range(rng.randrange(STEPS_MAX)):
                    disk.calls_left = rng.randrange(12) if rng.random() < 0.3 else None
                    work(store, held, gone, rng)
        except KilledError:
            kills += 1
        disk.calls_left = None
        disk.lose_power()
    assert kills
    assert found
