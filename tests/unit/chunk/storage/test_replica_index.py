"""Tests that the replica index saves reading footers at startup, and never changes what a startup finds."""

import errno
import os
import random
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest

from dfs.chunk.storage import replica_index, scan
from dfs.chunk.storage.progress import StoreProgress
from dfs.chunk.storage.replica_index import INDEX_FILE, RECORD_SIZE, ReplicaIndex
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkCorrupt
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.testing.replicas import content, path_of, put, quarantined, roomy
from tests.support.in_process.draining import DrainingServer

SMALL_MAX = 50  # largest chunk stored in a volume
LARGE = bytes(100)
WAIT_S = 60.0


@pytest.fixture(autouse=True)
def few_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.chunk.storage.disk.CHUNK_DIRECTORY_COUNT", 2)
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # test_power_cuts.py tests durability


@pytest.fixture
def footers() -> Iterator[mock.Mock]:
    with mock.patch.object(scan, "read_open_footer", wraps=scan.read_open_footer) as counted:
        yield counted


def handle(number: int) -> ChunkHandle:
    return ChunkHandle(bytes([number % 2]) + number.to_bytes(15, "big"))


def opened(*paths: Path, progress: StoreProgress | None = None) -> closing[FileStore]:
    return closing(
        FileStore(
            paths,
            "test",
            disk_reserve=0,
            fsync=False,
            probe=roomy,
            volume_chunk_max=SMALL_MAX,
            volume_size=300,
            progress=progress,
        )
    )


@contextmanager
def killed(path: Path) -> Iterator[FileStore]:
    """Run a store that does not save its index when it ends."""
    with opened(path) as store:
        yield store
        store.data_disks[0].index.close()


@contextmanager
def without_index(path: Path) -> Iterator[FileStore]:
    """Run a store like a release that does not know the index file."""
    with (
        mock.patch.object(ReplicaIndex, "load", return_value={}),
        mock.patch.object(ReplicaIndex, "add"),
        opened(path) as store,
    ):
        yield store


def reported(store: FileStore) -> dict[ChunkHandle, tuple[int, int]]:
    return {it.handle: (it.length, it.crc) for it in filter(None, map(store.replica, store.handles()))}


def test_start_after_a_stop_reads_no_footer(tmp_path: Path, footers: mock.Mock) -> None:
    with opened(tmp_path) as store:
        for number in range(20):
            put(store, os.urandom(100 + number), handle(number))
        before = reported(store)
    with opened(tmp_path) as store:
        assert (reported(store), footers.call_count) == (before, 0)


def test_start_after_a_crash_reads_only_the_footers_since_the_last_save(tmp_path: Path, footers: mock.Mock) -> None:
    with killed(tmp_path) as store:
        for number in range(20):
            put(store, LARGE, handle(number))
        store.save_index(store.data_disks[0])
        put(store, LARGE, handle(20))
    for _ in range(2):
        with killed(tmp_path) as store:
            assert (len(store.handles()), footers.call_count) == (21, 1)


def test_sealed_tail_is_indexed(tmp_path: Path, footers: mock.Mock) -> None:
    with closing(DrainingServer(tmp_path)) as server:
        server.seal(server.append(bytes(5000)))
    with opened(tmp_path) as store:
        assert (len(store.handles()), footers.call_count) == (1, 0)


def test_interrupted_first_start_keeps_its_work(
    tmp_path: Path, footers: mock.Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "SAVE_COUNT", 4)
    with without_index(tmp_path) as store:
        for number in range(10):
            put(store, LARGE, handle(number))
    footers.side_effect = [*[mock.DEFAULT] * 9, MemoryError]
    with mock.patch.object(FileStore, "close", lambda store: store.data_disks[0].release()), pytest.raises(MemoryError):
        opened(tmp_path)
    footers.reset_mock(side_effect=True)
    with opened(tmp_path) as store:
        assert (len(store.handles()), footers.call_count) == (10, 2)


def test_file_that_was_rewritten_in_place_is_read_again(tmp_path: Path) -> None:
    for name, data in (("a", b"a" * 100), ("b", b"b" * 100)):
        with opened(tmp_path / name) as store:
            put(store, data, handle(1))
    path = path_of(tmp_path / "a", handle(1))
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:  # some kernels have coarse timestamps
        path.write_bytes(path_of(tmp_path / "b", handle(1)).read_bytes())
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    with opened(tmp_path / "a") as store:
        assert reported(store) == {handle(1): (100, crc32c(b"b" * 100))}


def test_footer_that_decayed_unnoticed_is_found_by_the_first_read(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        put(store, LARGE, handle(1))
    with opened(tmp_path) as store, mock.patch.object(os, "pread", return_value=bytes(48)):
        assert store.handles() == [handle(1)]
        with pytest.raises(ChunkCorrupt):
            store.open(handle(1))
        assert (store.handles(), len(quarantined(tmp_path))) == ([], 1)


def harm(index: Path, earlier: list[bytes], rng: random.Random) -> None:
    data = bytearray(index.read_bytes() if index.exists() else b"")
    earlier.append(bytes(data))
    position = rng.randrange(len(data) + 1)
    match rng.choice(("none", "remove", "truncate", "flip", "zeros", "shift", "swap", "stale end")):
        case "remove":
            index.unlink(missing_ok=True)
            return
        case "truncate":
            del data[position:]
        case "flip" if data:
            for _ in range(5):
                data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        case "zeros":
            data[position : position + 100] = bytes(100)
        case "shift":
            data[position:position] = rng.randbytes(rng.randrange(1, 100))
        case "swap":
            data[:] = rng.choice(earlier)
        case "stale end":
            data += rng.choice(earlier)
    index.write_bytes(data)


def wait_for_next_timestamp(path: Path) -> None:
    """A real server cannot delete and store a chunk within one tick of a coarse file system clock."""
    path.touch()
    before = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == before:
        path.touch()


@pytest.mark.guarantee("A crash needs no manual repair")
@pytest.mark.parametrize("seed", range(10))
def test_any_index_gives_the_same_replicas_as_the_footers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(replica_index, "SLACK_COUNT", 2)
    monkeypatch.setattr(replica_index, "READ_COUNT", 3)
    rng, disk, held, earlier = random.Random(seed), tmp_path / "disk", dict[ChunkHandle, bytes](), list[bytes]()
    for _ in range(20):
        with rng.choice((opened, killed, without_index))(disk) as store:
            assert reported(store) == {it: (len(data), crc32c(data)) for it, data in held.items()}
            assert {it: content(store, it) for it in held} == held
            assert (quarantined(disk), len(store.changes)) == ([], 0)
            for chunk in map(handle, rng.sample(range(12), 6)):
                if held.pop(chunk, None) is not None:
                    store.delete(chunk)
                if rng.random() < 0.7:  # few sizes, so that a new file often has the size and inode of the old one
                    held[chunk] = rng.randbytes(rng.choice((10, 100, 100, 100, 101)))
                    put(store, held[chunk], chunk)
                if rng.random() < 0.3:
                    store.save_index(store.data_disks[0])
        harm(disk / INDEX_FILE, earlier, rng)
        wait_for_next_timestamp(tmp_path / "clock")


def test_index_stays_bounded_under_churn(tmp_path: Path, footers: mock.Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_index, "SLACK_COUNT", 5)
    with opened(tmp_path) as store:
        for number in range(200):
            put(store, LARGE, handle(number))
            if number >= 10:
                store.delete(handle(number - 10))
            store.save_index(store.data_disks[0])
            assert (tmp_path / INDEX_FILE).stat().st_size <= (2 * 10 + 5) * RECORD_SIZE
    with opened(tmp_path) as store:
        assert (len(store.handles()), footers.call_count) == (10, 0)


def test_unusable_index_fails_nothing(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        put(store, LARGE, handle(1))
        with mock.patch.object(os, "pwrite", side_effect=OSError(errno.ENOSPC, "full")):
            store.save_index(store.data_disks[0])
        assert store.disks()[0].state == "ok"
    (tmp_path / INDEX_FILE).unlink()
    (tmp_path / INDEX_FILE).mkdir()
    with opened(tmp_path) as store:
        assert (store.handles(), store.disks()[0].state) == ([handle(1)], "ok")


def test_index_is_not_written_to_a_bare_mount_point(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        put(store, LARGE, handle(1))
        shutil.move(tmp_path / "a", tmp_path / "unmounted")
        (tmp_path / "a").mkdir()
        store.save_index(store.data_disks[0])
    assert list((tmp_path / "a").iterdir()) == []


def test_disks_load_in_parallel_and_progress_stops_while_they_hang(tmp_path: Path, footers: mock.Mock) -> None:
    disks, progress = [tmp_path / "a", tmp_path / "b"], StoreProgress()
    with opened(*disks) as store:
        put(store, b"small", handle(7))
    with opened(tmp_path / "source") as store:
        for number in range(6):
            put(store, LARGE, handle(number))
            shutil.copy(path_of(tmp_path / "source", handle(number)), path_of(disks[number % 2], handle(number)))
    seen = []
    both = threading.Barrier(2, lambda: seen.append((progress.report(), progress.report())), WAIT_S)
    footers.side_effect = lambda *_: (both.wait(), mock.DEFAULT)[1]
    with opened(*disks, progress=progress):
        assert [first.loaded_count for first, again in seen if first == again] == [0, 2, 4]
        assert 0 < seen[0][0].fraction < seen[1][0].fraction < seen[2][0].fraction < 1
        assert (progress.report().loaded_count, progress.report().fraction) == (7, pytest.approx(1))
