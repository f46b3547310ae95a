"""Tests that volume compaction terminates and preserves intact replicas under corruption and full disks."""

import errno
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.storage.disk import Ballast
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes import compaction
from dfs.chunk.storage.volumes.records import HEADER_SIZE
from dfs.errors import DiskFull
from dfs.rules.ids import ChunkHandle
from dfs.testing.replicas import content, flip, put, record_size, small_volumes, volumes_of

RESERVE = 1 << 30


@pytest.fixture(autouse=True)
def no_syncing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip real fsyncs. Tests that depend on durability record the calls themselves."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


def fill(store: FileStore, count: int = 12) -> list[ChunkHandle]:
    """Store replicas of 1000 bytes; eight of them fill a volume."""
    return [put(store, os.urandom(1000)).handle for _ in range(count)]


@pytest.mark.parametrize("location", [5, HEADER_SIZE + 5], ids=["header", "data"])
def test_corruption_in_an_unindexed_volume_does_not_block_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, location: int
) -> None:
    """A full disk prevented writing the index, so compaction must scan the records."""
    monkeypatch.setattr(compaction, "MOVE_SIZE", 1)
    with small_volumes(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        first.with_suffix(".idx").unlink()
        flip(first, 6 * record_size(1000) + location)
        for handle in handles[:6]:
            store.delete(handle)
        store.compactor.run_once()
        assert not first.exists()
        assert (handles[6] in store.handles()) is (location < HEADER_SIZE), "its data is unchanged"
        assert store.changes.corrupt_count == (location > HEADER_SIZE)
        held = store.handles()
        assert len(content(store, handles[7])) == 1000
    with small_volumes(tmp_path / "a") as store:
        assert store.handles() == held


def test_rereplicated_chunk_survives_compaction_of_its_corrupt_predecessor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader finds the corruption during compaction, and the chunk is re-replicated to this server."""
    with small_volumes(tmp_path / "a") as store:
        data = os.urandom(1000)
        handles = fill(store, 6)
        damaged = put(store, data).handle
        fill(store, 5)
        first = volumes_of(tmp_path / "a")[0]
        flip(first, 6 * record_size(1000) + HEADER_SIZE + 5)
        for handle in handles:
            store.delete(handle)
        record_corruption = compaction.record_corruption

        def healed_meanwhile(body: bytes, header: compaction.RecordHeader) -> str:
            if header.handle == damaged and store.changes.corrupt_count == 0:
                assert not store.verify(damaged)
                put(store, data, damaged)
            return record_corruption(body, header)

        monkeypatch.setattr(compaction, "record_corruption", healed_meanwhile)
        store.compactor.run_once()
        assert store.changes.corrupt_count == 1
        assert content(store, damaged) == data


def test_replica_arriving_while_compaction_reports_corruption_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with small_volumes(tmp_path / "a") as store:
        data = os.urandom(1000)
        damaged, *handles = put(store, data).handle, *fill(store)
        flip(volumes_of(tmp_path / "a")[0], HEADER_SIZE + 5)
        for handle in handles[:6]:
            store.delete(handle)
        report = store.compactor._on_corrupt

        def heal_and_report(*arguments: Any) -> None:
            assert not store.verify(damaged)
            put(store, data, damaged)
            report(*arguments)

        monkeypatch.setattr(store.compactor, "_on_corrupt", heal_and_report)
        store.compactor.run_once()
        assert store.changes.corrupt_count == 1
        assert content(store, damaged) == data


def full(*_arguments: object) -> int:
    raise OSError(errno.ENOSPC, "no space")


def fill_disk(monkeypatch: pytest.MonkeyPatch, free: int = 0) -> list[int]:
    """Limit volume growth to `free` bytes plus any released ballast; return the remaining space."""
    available, truncate, append = [free], os.truncate, os.pwritev

    def release(path: Path, size: int) -> None:
        available[0] += path.stat().st_size - size
        truncate(path, size)

    def append_into_room(fd: int, buffers: list[bytes], offset: int) -> int:
        if (size := sum(map(len, buffers))) > available[0]:
            raise OSError(errno.ENOSPC, "no space")
        available[0] -= size
        return append(fd, buffers, offset)

    monkeypatch.setattr(os, "truncate", release)
    monkeypatch.setattr(os, "pwritev", append_into_room)
    return available


@pytest.mark.parametrize("has_ballast", [True, False])
def test_full_disk_compacts_a_volume_with_tombstones_for_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ballast: bool
) -> None:
    """The tombstones must be moved while their target volume exists. With no space, the target is removed first."""
    if not has_ballast:
        monkeypatch.setattr(Ballast, "restore", lambda _ballast, _wanted: None)
    with small_volumes(tmp_path / "a") as store:
        first = fill(store, 8)
        put(store, bytes(100))
        for handle in first[has_ballast:]:
            store.delete(handle)
        put(store, bytes(9900))
        kept = {put(store, bytes(100)).handle, *first[:has_ballast]}
        assert len(volumes_of(tmp_path / "a")) == 3
        for handle in set(store.handles()) - kept:
            store.delete(handle)
        fill_disk(monkeypatch)
        store.compactor.run_once()
        assert len(volumes_of(tmp_path / "a")) == 1
        assert set(store.handles()) == kept


def test_compaction_does_not_start_without_space_to_finish(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A half-moved volume takes priority, so it would block the compactions that free space."""
    monkeypatch.setattr(compaction, "MOVE_SIZE", 1)
    with small_volumes(tmp_path / "a") as store:
        store.compactor.run_once()  # allocates the ballast
        handles = fill(store, 17)
        for handle in handles[:5]:
            store.delete(handle)
        before = volumes_of(tmp_path / "a")
        (disk,) = store.data_disks
        available = fill_disk(monkeypatch, free=2 * record_size(1000))
        monkeypatch.setattr(disk, "_probe", lambda _path: Space(10**9, available[0]))
        store.compactor.run_once()
        assert volumes_of(tmp_path / "a") == before
        for handle in handles[8:16]:
            store.delete(handle)
        available[0] = 0  # another process uses up the remaining space
        store.compactor.run_once()
        assert before[1] not in volumes_of(tmp_path / "a")
        assert set(store.handles()) == {*handles[5:8], handles[16]}


def test_stat_error_is_not_treated_as_a_missing_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with small_volumes(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        for handle in handles[:6]:
            store.delete(handle)
        stat = os.stat

        def unreadable(path: str | Path | int, *arguments: Any, **options: Any) -> os.stat_result:
            if path == first:
                raise OSError(errno.EIO, "input/output error")
            return stat(path, *arguments, **options)

        with monkeypatch.context() as patch:
            patch.setattr(os, "stat", unreadable)
            patch.setattr(os, "lstat", unreadable)
            store.compactor.run_once()
        assert first.exists()
        assert store.changes.corrupt_count == 0
    with small_volumes(tmp_path / "a") as store:
        assert store.handles() == sorted(handles[6:])


def test_compaction_does_not_apply_a_failed_deletion(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On some full file systems, the fsync, the truncation and the index write all fail."""
    with small_volumes(tmp_path / "a", fsync=True) as store:
        handles = fill(store, 10)
        with monkeypatch.context() as patch:
            patch.setattr(Ballast, "release", lambda _ballast, _size: False)
            for call in ("fdatasync", "ftruncate"):
                patch.setattr(os, call, full)
            with pytest.raises(DiskFull):
                store.delete(handles[0])
        second = volumes_of(tmp_path / "a")[1]
        assert not second.with_suffix(".idx").exists()
        for handle in handles[8:]:
            store.delete(handle)
        store.compactor.run_once()
        assert not second.exists()
        assert len(content(store, handles[0])) == 1000


@pytest.mark.parametrize("count", [48, 30], ids=["full volume", "volume open for appending"])
def test_ballast_lets_a_full_disk_compact_half_a_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    with small_volumes(tmp_path / "a", volume_size=8 << 20) as store:
        handles = [put(store, bytes([number]) * 200_000).handle for number in range(count)]
        first = volumes_of(tmp_path / "a")[0]
        fill_disk(monkeypatch)
        monkeypatch.setattr(store.data_disks[0], "_probe", lambda _path: Space(10**9, 0))
        for number, handle in enumerate(handles):
            if number % 5 > 1:
                store.delete(handle)
        store.compactor.run_once()
        assert not first.exists()
        assert len(store.handles()) == sum(number % 5 <= 1 for number in range(count))
        assert all(map(store.verify, store.handles()))


@pytest.mark.parametrize("count", [48, 30], ids=["full volume", "volume open for appending"])
@pytest.mark.parametrize(
    ("free", "is_compacted"),
    [(10**10, False), (RESERVE + (50 << 20), True), (RESERVE, True), (0, False)],
    ids=["enough space", "no room for a chunk", "only the reserve", "no room for the live records"],
)
def test_nearly_full_disk_reclaims_a_small_share_of_garbage(tmp_path: Path, count, free, is_compacted) -> None:
    space = [Space(10**11, 10**10)]
    store = FileStore(
        [tmp_path], "test", disk_reserve=RESERVE, fsync=False, probe=lambda _path: space[0], volume_size=8 << 20
    )
    with closing(store):
        handles = [put(store, bytes([number]) * 200_000).handle for number in range(count)]
        first, space[0] = volumes_of(tmp_path)[0], Space(10**11, free)
        for handle in handles[::5]:
            store.delete(handle)
        assert bool(store.compactor.run_once()) == is_compacted
        assert first.exists() != is_compacted
        assert store.compactor.run_once() == 0
        assert store.handles() == sorted(set(handles) - set(handles[::5]))
        assert all(map(store.verify, store.handles()))
