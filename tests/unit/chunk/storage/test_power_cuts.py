"""Tests that every acknowledged chunk survives a power failure."""

import itertools
import os
import random
from contextlib import closing, suppress
from pathlib import Path
from unittest import mock

import pytest

from dfs.chunk.storage import identity
from dfs.chunk.storage.direct_io import DIRECT_SIZE_MIN
from dfs.chunk.storage.store import FileStore
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.system.memory import map_memory
from dfs.testing.replicas import content, put, roomy
from tests.support.doubles.power_cut_disk import Disk, KilledError
from tests.support.in_process.draining import DrainingServer

SMALL_MAX = 1000  # largest chunk stored in a volume
INCARNATIONS = 10
STEPS_MAX = 25  # per process incarnation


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


@pytest.mark.long
def test_direct_write_is_complete_or_absent_if_the_power_fails_at_any_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.chunk.storage.disk.CHUNK_DIRECTORY_COUNT", 1)
    handle, piece = ChunkHandle(bytes(ID_SIZE)), memoryview(map_memory(DIRECT_SIZE_MIN + 100))
    piece[:] = data = os.urandom(len(piece))
    acknowledged = 0
    for step, seed in itertools.product(range(7), range(4)):
        path, is_acknowledged = tmp_path / f"{step}-{seed}", False
        with monkeypatch.context() as patch:
            with opened(path) as store, suppress(KilledError):
                disk = Disk(path, patch, random.Random(seed))
                disk.calls_left = step
                writer = store.create(handle, may_bypass_cache=True)
                writer.write(piece, block_checksums(piece))
                writer.check(len(data), crc32c(data))
                writer.publish()
                is_acknowledged, disk.calls_left = True, None
            disk.calls_left = None
            disk.lose_power()
        with opened(path) as store:
            if is_acknowledged or store.handles():
                assert content(store, handle) == data, (step, seed)
        acknowledged += is_acknowledged
    assert acknowledged == 4, "only the last step lets the write finish"


@pytest.mark.long
def test_drain_loses_nothing_if_the_power_fails_at_any_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "file_handle", lambda _: b"")  # `lose_power` replaces the lock files
    monkeypatch.setattr("dfs.chunk.tails.log.JOURNAL_START", 1 << 14)  # `Disk` reads the holes in files
    monkeypatch.setattr("dfs.chunk.storage.disk.CHUNK_DIRECTORY_COUNT", 1)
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
