"""Tests that every acknowledged chunk survives a power failure.

The simulated disk keeps all fsynced state. For each unsynced directory entry and 512-byte sector, it randomly keeps the
old or the new version.
"""

from __future__ import annotations

import itertools
import os
import random
import stat
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from dfs.chunk.storage import identity
from dfs.chunk.storage.store import FileStore
from dfs.ids import ID_SIZE, ChunkHandle
from dfs.testing.replicas import content, put, roomy
from tests.support.in_process.draining import DrainingServer

SMALL_MAX = 1000  # largest chunk stored in a volume
INCARNATIONS = 10
STEPS_MAX = 25  # per process incarnation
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


def opened(directory: Path) -> closing[FileStore]:
    store = FileStore([directory], "test", disk_reserve=0, probe=roomy, volume_size=4000, volume_chunk_max=SMALL_MAX)
    return closing(store)


def work(store: FileStore, held: dict[ChunkHandle, bytes], gone: set[ChunkHandle], rng: random.Random) -> None:
    """Put, delete or compact. `held` and `gone` track the acknowledged puts and deletions."""
    kind = rng.choice(("put", "put", "put", "delete", "delete", "compact"))
    if kind == "put":
        data = rng.randbytes(rng.randrange(1, SMALL_MAX if rng.random() < 0.8 else 3 * SMALL_MAX))
        held[put(store, data, ChunkHandle(rng.randbytes(ID_SIZE))).handle] = data
    elif kind == "delete" and held:
        handle = rng.choice(list(held))
        is_small = len(held.pop(handle)) <= SMALL_MAX
        store.delete(handle)
        if is_small:  # unlinking a plain file is not fsynced; the masters delete it again if it returns
            gone.add(handle)
    else:
        store.compactor.run_once()


@pytest.mark.parametrize("seed", range(6))
def test_acknowledged_chunks_survive_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    rng, held, gone = random.Random(seed), dict[ChunkHandle, bytes](), set[ChunkHandle]()
    kills = found = 0
    with opened(tmp_path):
        pass
    disk = Disk(tmp_path, monkeypatch, rng)
    for _ in range(INCARNATIONS):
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


def test_drain_loses_nothing_if_the_power_fails_at_any_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "file_handle", lambda _: b"")  # `lose_power` replaces the lock files
    monkeypatch.setattr("dfs.chunk.tails.log.JOURNAL_START", 1 << 14)  # `Disk` reads the holes in files
    for module in ("disk", "store"):
        monkeypatch.setattr(f"dfs.chunk.storage.{module}.CHUNK_DIRECTORY_COUNT", 1)
    chunks = {ChunkHandle(bytes(ID_SIZE - 1) + bytes([n])): os.urandom(size) for n, size in enumerate((10, 20, 5000))}
    damaged = ChunkHandle(bytes(ID_SIZE - 1) + b"d")
    for step in itertools.count():
        paths = tmp_path / str(step) / "a", tmp_path / str(step) / "b"
        with closing(DrainingServer(*paths, fsync=True)) as server, monkeypatch.context() as patch:
            server.free[paths[1]] = 0
            for handle, data in {**chunks, damaged: bytes(5000)}.items():
                put(server.store, data, handle)
            server.store.quarantine(damaged, "a test")
            with mock.patch.object(server.store, "space", return_value=roomy(paths[0])):  # the disks share a device
                tails = server.append(b"open"), server.append(b"sealed" * 200)
            server.seal(tails[1])
            for path in paths:
                (path / "backups").mkdir()
            (paths[0] / "backups" / "1.backup").write_bytes(b"metadata")
            server.free.clear()
            server.set_mode(is_draining=True)
            disk = Disk(tmp_path / str(step), patch, random.Random(step))
            disk.calls_left = step
            with suppress(KilledError):
                server.run()
            was_killed, disk.calls_left = disk.calls_left < 0, None
            server.close()
            disk.lose_power()
        with closing(DrainingServer(*paths)) as server:
            assert server.run(4).state == "drained", step
        with closing(DrainingServer(paths[1])) as rest:
            assert {handle: content(rest.store, handle) for handle in chunks} == chunks, step
            assert [rest.seal(tail) for tail in tails] == [b"open", b"sealed" * 200], step
            assert content(rest.store, damaged) == bytes(5000), step
            assert (paths[1] / "backups" / "1.backup").read_bytes() == b"metadata", step
        if not was_killed:
            break
    assert step > 25
