"""Tests that a bad sector loses only the affected replica and does not fail the whole disk."""

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import pytest

from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.storage.disk import UNREADABLE_MAX, UNREADABLE_S
from dfs.chunk.storage.identity import COPY_SUFFIX
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.records import BAD_PAGES_MAX, HEADER_SIZE
from dfs.chunk.storage.writeback import PAGE_SIZE
from dfs.chunk.tails.service import TailService
from dfs.errors import ChunkCorrupt, DfsError, DiskFailed
from dfs.net.messages import AppendRecords, CreateTail, FenceTail, PublishTail, ReadTail
from dfs.net.parts import RecordGroup
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import DATA, content, path_of, put, quarantined, record_size, roomy, volumes_of


class BadSectors:
    """Simulates pages that fail with EIO until they are overwritten, for at most `count_max` reads."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._pages: set[tuple[int, int]] = set()
        self.count_max = 1_000_000
        self._pread, self._preadv = os.pread, os.preadv
        monkeypatch.setattr(os, "pread", self.pread)
        monkeypatch.setattr(os, "preadv", self.preadv)

    def add(self, path: Path, offset: int) -> None:
        self._pages.add((path.stat().st_ino, offset // PAGE_SIZE))

    def _check(self, fd: int, size: int, offset: int) -> None:
        inode, last = os.fstat(fd).st_ino, (offset + max(1, size) - 1) // PAGE_SIZE
        is_bad = any(inode == bad and offset // PAGE_SIZE <= page <= last for bad, page in self._pages)
        if is_bad and self.count_max > 0:
            self.count_max -= 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def pread(self, fd: int, size: int, offset: int) -> bytes:
        self._check(fd, size, offset)
        return self._pread(fd, size, offset)

    def preadv(self, fd: int, buffers: Sequence[Any], offset: int, *flags: int) -> int:
        self._check(fd, sum(map(len, buffers)), offset)
        return self._preadv(fd, buffers, offset, *flags)


@pytest.fixture
def bad(monkeypatch: pytest.MonkeyPatch) -> BadSectors:
    return BadSectors(monkeypatch)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def opened(tmp_path: Path, clock: FakeClock) -> Iterator[Callable[..., FileStore]]:
    """Return a function that closes the previous store and opens a new one on the data directory "a"."""
    stores: list[FileStore] = []

    def begin(**options: Any) -> FileStore:
        for store in stores:
            store.close()
        stores[:] = [FileStore([tmp_path / "a"], "test", disk_reserve=0, probe=roomy, clock=clock, **options)]
        return stores[0]

    yield begin
    for store in stores:
        store.close()


def check_healthy(store: FileStore, damaged: Sequence[ChunkHandle], intact: Sequence[ChunkHandle]) -> None:
    """Assert that the corrupt replicas are reported, all others are served, and the disk is healthy."""
    assert [disk.state for disk in store.disks()] == ["ok"]
    assert set(store.changes.batch(1000).corrupt) == set(damaged)
    assert set(store.handles()) == set(intact)
    assert all(content(store, handle) == DATA for handle in intact)
    assert content(store, put(store).handle) == DATA


@pytest.mark.guarantee("Disk failures are isolated")
@pytest.mark.parametrize("volume_chunk_max", [0, len(DATA)], ids=["file", "volume"])
@pytest.mark.parametrize("location", ["data", "end"])
def test_bad_sector_loses_one_replica_but_not_the_disk(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, volume_chunk_max: int, location: str
) -> None:
    disk = tmp_path / "a"
    store = opened(volume_chunk_max=volume_chunk_max)
    kept, lost = put(store).handle, put(store).handle
    path, start = path_of(disk, lost), 0
    if volume_chunk_max:
        path, start = volumes_of(disk)[0], record_size(len(DATA)) + HEADER_SIZE
    bad.add(path, start + (5 * PAGE_SIZE if location == "data" else len(DATA)))
    assert not store.verify(lost)
    check_healthy(store, [lost], [kept])
    (name,) = quarantined(disk)
    if volume_chunk_max:
        aside = (disk / "quarantine" / name).read_bytes()[: len(DATA)]
        assert sum(a != b for a, b in zip(aside, DATA, strict=True)) <= PAGE_SIZE, "the readable data is preserved"
    held = set(store.handles())
    store = opened(volume_chunk_max=volume_chunk_max)
    assert store.disks()[0].state == "ok", "the sector may still be bad"
    assert set(store.handles()) == held
    store.compactor.run_once()
    assert set(store.handles()) == held


def test_volume_with_a_bad_sector_is_retired(tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors) -> None:
    store = opened()
    handles = [put(store).handle for _ in range(4)]
    (volume,) = volumes_of(tmp_path / "a")
    bad.add(volume, 5 * PAGE_SIZE)
    assert not store.verify(handles[0])
    store.compactor.run_once()
    assert volume not in volumes_of(tmp_path / "a")
    check_healthy(store, handles[:1], handles[1:])


def test_compaction_survives_a_bad_sector(tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors) -> None:
    store = opened(volume_size=3 * len(DATA))
    handles = [put(store).handle for _ in range(4)]
    volume = volumes_of(tmp_path / "a")[0]
    bad.add(volume, 5 * PAGE_SIZE)
    for handle in handles[1:3]:
        store.delete(handle)
    store.compactor.run_once()
    assert volume not in volumes_of(tmp_path / "a")
    check_healthy(store, handles[:1], handles[3:])


def test_compaction_survives_a_bad_sector_in_an_unindexed_volume(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = Path.rename

    def rename_all_but_indexes(path: Path, target: Path) -> Path:
        if target.suffix == ".idx":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", rename_all_but_indexes)
    store = opened()
    handles = [put(store).handle for _ in range(4)]
    (volume,) = volumes_of(tmp_path / "a")
    bad.add(volume, 5 * PAGE_SIZE)
    assert not store.verify(handles[0])
    assert not volume.with_suffix(".idx").exists()
    store.compactor.run_once()
    assert volume not in volumes_of(tmp_path / "a")
    check_healthy(store, handles[:1], handles[1:])


def test_startup_survives_a_bad_sector(tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors) -> None:
    store = opened(volume_chunk_max=0)
    lost, kept = put(store).handle, put(store).handle
    bad.add(path_of(tmp_path / "a", lost), len(DATA))
    store.data_disks[0].index.close()  # so that the next startup reads the footers
    store = opened(volume_chunk_max=0)
    assert store.disks()[0].state == "ok"
    assert store.handles() == [kept]
    assert len(quarantined(tmp_path / "a")) == 1


@pytest.mark.parametrize("fsync", [True, False])
@pytest.mark.parametrize(
    ("location", "lost"),
    [(5 * PAGE_SIZE, {0}), (record_size(len(DATA)), {0, 1}), (4 * record_size(len(DATA)) - 1, {3})],
    ids=["data", "header", "the last record"],
)
def test_startup_scan_of_a_volume_survives_a_bad_sector(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, location: int, lost: set[int], fsync: bool
) -> None:
    """The last record was acknowledged, so it must not be treated as a torn write."""
    store = opened()
    handles = [put(store).handle for _ in range(4)]
    (volume,) = volumes_of(tmp_path / "a")
    size = volume.stat().st_size
    bad.add(volume, location)
    store = opened(fsync=fsync)
    assert volume.stat().st_size == size
    check_healthy(store, [], [handle for index, handle in enumerate(handles) if index not in lost])
    store.compactor.run_once()
    assert volume not in volumes_of(tmp_path / "a")
    held = store.handles()
    assert opened(fsync=fsync).handles() == held


def test_mostly_unreadable_volume_fails_the_disk_and_is_left_unchanged(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors
) -> None:
    handles = [put(opened()).handle]
    (volume,) = volumes_of(tmp_path / "a")
    for page in range(BAD_PAGES_MAX + 1):
        bad.add(volume, page * PAGE_SIZE)
    with pytest.raises(DiskFailed, match="Input/output error"):
        opened()
    bad.count_max = 0  # the cable was replaced
    check_healthy(opened(), [], handles)


def test_startup_scans_a_volume_whose_index_is_unreadable(
    opened: Callable[..., FileStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = opened(volume_size=1)
    handles = [put(store).handle for _ in range(3)]
    read_bytes = Path.read_bytes

    def read(path: Path) -> bytes:
        if path.suffix == ".idx":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read_bytes(path)

    monkeypatch.setattr(Path, "read_bytes", read)
    check_healthy(opened(volume_size=1), [], handles)


def test_transient_read_error_is_retried(tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors) -> None:
    store = opened(volume_chunk_max=0)
    handle = put(store).handle
    bad.add(path_of(tmp_path / "a", handle), 0)
    bad.count_max = 1
    assert store.verify(handle)
    check_healthy(store, [], [handle])


def test_unreadable_and_unwritable_disk_fails_and_keeps_its_replicas(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = opened(volume_chunk_max=0)
    handle = put(store).handle
    bad.add(path_of(tmp_path / "a", handle), 0)

    def broken(_fd: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fdatasync", broken)
        with pytest.raises(DiskFailed):
            store.verify(handle)
    assert store.disks()[0].state == "failed"
    assert store.changes.batch(10).corrupt == ()
    bad.count_max = 0  # the cable was replaced
    check_healthy(opened(volume_chunk_max=0), [], [handle])


def test_many_bad_sectors_in_a_day_fail_the_disk(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, clock: FakeClock
) -> None:
    store = opened(volume_chunk_max=0)
    handles = [put(store).handle for _ in range(2 * UNREADABLE_MAX + 1)]
    for handle in handles:
        bad.add(path_of(tmp_path / "a", handle), 0)
    for handle in handles[:UNREADABLE_MAX]:
        assert not store.verify(handle)
    clock.advance(UNREADABLE_S)
    for handle in handles[UNREADABLE_MAX:-1]:
        assert not store.verify(handle)
    assert store.disks()[0].state == "ok"
    with pytest.raises(DiskFailed):
        store.verify(handles[-1])
    assert f"read errors at {UNREADABLE_MAX + 1} locations" in store.disks()[0].reason
    assert path_of(tmp_path / "a", handles[-1]).exists()


@pytest.mark.parametrize("volume_chunk_max", [0, len(DATA)], ids=["file", "volume"])
def test_quarantined_replica_can_be_restored(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors, volume_chunk_max: int
) -> None:
    """The last replica may have been quarantined only because of a bad cable."""
    disk = tmp_path / "a"
    store = opened(volume_chunk_max=volume_chunk_max)
    handle = put(store).handle
    bad.add(volumes_of(disk)[0] if volume_chunk_max else path_of(disk, handle), 5 * PAGE_SIZE)
    bad.count_max = 2
    assert not store.verify(handle)
    (name,) = quarantined(disk)
    (disk / "quarantine" / name).rename(path_of(disk, handle))
    check_healthy(opened(volume_chunk_max=volume_chunk_max), [], [handle])


def test_bad_sector_with_many_tiny_chunks_does_not_fail_the_disk(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors
) -> None:
    store = opened()
    tiny = [put(store, bytes(16)).handle for _ in range(PAGE_SIZE // record_size(16))]
    assert len(tiny) > UNREADABLE_MAX
    kept = put(store).handle
    (volume,) = volumes_of(tmp_path / "a")
    bad.add(volume, 0)
    assert not store.verify(tiny[0])
    store.compactor.run_once()
    check_healthy(store, tiny, [kept])


def test_many_reads_of_one_bad_sector_count_once(opened: Callable[..., FileStore]) -> None:
    (disk,) = opened().data_disks
    handle = new_chunk_handle()

    def broken() -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    for _ in range(2 * UNREADABLE_MAX):
        with pytest.raises(ChunkCorrupt):
            disk.read(handle, broken)
    assert not disk.has_failed


def tails_on(store: FileStore) -> TailService:
    return TailService(store.data_disks, store, cast(PeerConnections, None))


def test_unreadable_tail_is_excluded_from_sealing_and_its_disk_survives(
    tmp_path: Path, opened: Callable[..., FileStore], bad: BadSectors
) -> None:
    store, handle, record = opened(), new_chunk_handle(), bytes(1000)
    tails = tails_on(store)
    tails.reply(CreateTail(handle, b"", (), 0, 10_000, 2_500, (), is_head=True), b"")
    group = RecordGroup(b"a" * 16, 1, 1, (len(record),), (crc32c(record),))
    tails.reply(AppendRecords(handle, b"", group), record)
    (path,) = (tmp_path / "a" / "tails").iterdir()
    bad.add(path, 0)
    with pytest.raises(ChunkCorrupt):
        tails.reply(ReadTail(handle, b"", 0, 10_000, 0), b"")
    assert tails.reply(FenceTail(handle, b""), b"")
    with pytest.raises(DfsError):
        tails.reply(PublishTail(handle, b"", len(record)), b"")
    assert path.exists()
    check_healthy(store, [], [])


def test_error_checking_the_copy_marker_raises_a_dfs_error(
    tmp_path: Path, opened: Callable[..., FileStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    store, handle = opened(), new_chunk_handle()
    tails_on(store).reply(CreateTail(handle, b"", (), 0, 10_000, 2_500, (), is_head=True), b"")
    lstat = Path.lstat

    def look(path: Path) -> os.stat_result:
        if path.suffix == COPY_SUFFIX:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return lstat(path)

    monkeypatch.setattr(Path, "lstat", look)
    with pytest.raises(ChunkCorrupt):
        tails_on(store).reply(FenceTail(handle, b""), b"")
