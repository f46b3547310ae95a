"""Tests for volumes under concurrent reads, failed deletions, stale indexes and full disks."""

import contextlib
import errno
import functools
import os
from pathlib import Path

import pytest

from dfs.chunk.storage.disk import BALLAST_NAME, BALLAST_SIZE, STEP_SIZE
from dfs.chunk.storage.quarantine import Quarantine
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.records import HEADER_SIZE
from dfs.errors import ChunkNotFound, DfsError, DiskFull
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.testing.replicas import SMALL_VOLUME, content, flip, put, record_size, small_volumes, volumes_of

opened = functools.partial(small_volumes, volume_chunk_max=4096)


@pytest.fixture(autouse=True)
def no_syncing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip real fsyncs. Tests that depend on durability record the calls themselves."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


def no_space(*_arguments: object, **_options: object) -> int:
    raise OSError(errno.ENOSPC, "no space")


# --- readers and deletions -------------------------------------------------------------------------------


@pytest.mark.parametrize("is_small", [True, False], ids=["in a volume", "in a file"])
def test_read_racing_a_deletion_does_not_report_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_small: bool
) -> None:
    """The deletion completes between the reader's index lookup and its disk read."""
    with opened(tmp_path / "a") as store:
        handle = put(store, bytes(100 if is_small else 5000)).handle
        entry = store.catalog.entry

        def deleted_meanwhile(wanted: ChunkHandle) -> object:
            found = entry(wanted)
            store.delete(wanted)
            return found

        monkeypatch.setattr(store.catalog, "entry", deleted_meanwhile)
        with pytest.raises(ChunkNotFound):
            store.open(handle)
        batch = store.changes.batch(10)
        assert (batch.removed, batch.corrupt) == ((handle,), ())
        store.delete(handle)  # the leader repeats an unconfirmed deletion
        assert (store.changes.batch(10).corrupt, store.changes.corrupt_count) == ((), 0)


def test_replica_that_waits_for_its_tombstone_cannot_be_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another server would delete its own replica because of this one."""
    with opened(tmp_path / "a") as store:
        handle = put(store, bytes(100)).handle
        volumes = store._volumes[store.data_disks[0]]
        delete = volumes.delete

        def delete_slowly(*arguments: object) -> None:
            with pytest.raises(ChunkNotFound, match="being deleted"):
                store.verify(handle)
            delete(*arguments)

        monkeypatch.setattr(volumes, "delete", delete_slowly)
        assert store.delete(handle)


@pytest.mark.parametrize("size", [100, 5000], ids=["in a volume", "in a file"])
def test_replica_that_is_deleted_during_its_verification_fails_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store, bytes(size)).handle
        monkeypatch.setattr("dfs.chunk.storage.store.find_corruption", lambda *_: store.delete(handle) and "")
        with pytest.raises(ChunkNotFound):
            store.verify(handle)


def test_read_between_tombstone_and_report_finds_no_corruption(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store, bytes(100)).handle
        (volumes,) = store._volumes.values()
        delete = volumes.delete

        def read_then(wanted: ChunkHandle, now_ms: int) -> None:
            delete(wanted, now_ms)
            with pytest.raises(ChunkNotFound):
                store.open(wanted)

        monkeypatch.setattr(volumes, "delete", read_then)
        assert store.delete(handle)
        batch = store.changes.batch(10)
        assert (batch.removed, batch.corrupt) == ((handle,), ())


def test_large_replica_remains_when_unlink_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store, bytes(5000)).handle
        with monkeypatch.context() as patch:
            patch.setattr(Path, "unlink", no_space)
            with pytest.raises(DiskFull):
                store.delete(handle)
        assert content(store, handle) == bytes(5000)
        assert [replica.handle for replica in store.changes.batch(10).added] == [handle]
        assert sum(disk.chunk_count for disk in store.disks()) == 1
        assert store.delete(handle)
    with opened(tmp_path / "a") as store:
        assert store.handles() == []


# --- compaction and unindexed records ---------------- --------------------------------------------------------


def fill(store: FileStore, count: int = 12) -> list[ChunkHandle]:
    return [put(store, os.urandom(1000)).handle for _ in range(count)]


def test_compaction_continues_after_a_corrupt_record_could_not_be_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        flip(first, HEADER_SIZE + 5)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwritev", no_space)
            assert not store.verify(handles[0])
        for handle in handles[1:7]:
            store.delete(handle)
        assert store.compactor.run_once() > 0
        assert not first.exists()
        assert store.changes.batch(99).corrupt == (handles[0],)
        assert [content(store, handle) for handle in handles[8:]]
    with opened(tmp_path / "a") as store:
        assert store.handles() == sorted(handles[7:])


def test_compaction_continues_when_a_live_volume_has_vanished(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        for handle in handles[:6]:
            store.delete(handle)
        first.unlink()
        store.compactor.run_once()
        assert set(store.changes.batch(99).corrupt) <= set(handles[6:8])
        assert handles[6] not in store.handles()
        for handle in handles[8:]:
            store.delete(handle)
        store.compactor.run_once()
        assert sum(path.stat().st_size for path in volumes_of(tmp_path / "a")) < SMALL_VOLUME


def test_descriptor_of_a_volume_removed_during_open_is_not_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cached descriptor would pin the volume's space until 64 other volumes had been read."""
    with opened(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        for handle in handles[:6]:
            store.delete(handle)
        open_file = os.open
        seen: list[os.stat_result] = []

        def opened_then_compacted(path: str | Path, flags: int, mode: int = 0o777) -> int:
            fd = open_file(path, flags, mode)
            if Path(path) == first and not seen:
                seen.append(os.fstat(fd))
                assert store.compactor.run_once()
            return fd

        with monkeypatch.context() as patched:
            patched.setattr(os, "open", opened_then_compacted)
            assert len(content(store, handles[6])) == 1000
        for link in Path("/proc/self/fd").iterdir():
            # The listing's own descriptor, or one closed by another thread.
            with contextlib.suppress(FileNotFoundError):
                assert not os.path.samestat(link.stat(), seen[0]), "the volume is still open"


# --- stale indexes and recovery ------ ----------------------------------------------------------------------


def test_stale_index_of_a_truncated_volume_does_not_hide_new_records(tmp_path: Path) -> None:
    """With fsync disabled, a power failure can keep an index but lose the end of its volume."""
    with opened(tmp_path / "a") as store:
        handles = fill(store, 8)
    (volume,) = volumes_of(tmp_path / "a")
    with opened(tmp_path / "a") as store:
        put(store, b"a new volume: the first gets its index")
    volumes_of(tmp_path / "a")[1].unlink()
    assert volume.with_suffix(".idx").exists()
    os.truncate(volume, 3 * record_size(1000))
    with opened(tmp_path / "a") as store:
        assert store.handles() == sorted(handles[:3])
        later = fill(store, 5)
        assert volumes_of(tmp_path / "a") == [volume]
    with opened(tmp_path / "a") as store:
        assert store.handles() == sorted(handles[:3] + later)


def test_records_found_at_start_are_synced_before_they_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process may have died between writing a record and its fsync."""
    with opened(tmp_path / "a") as store:
        put(store, b"written")
    synced: list[int] = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append(os.fstat(fd).st_ino))
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    with opened(tmp_path / "a", fsync=True) as store:
        assert len(store.handles()) == 1
        assert volumes_of(tmp_path / "a")[0].stat().st_ino in synced
        assert (tmp_path / "a" / "volumes").stat().st_ino in synced  # the directory may be unsynced too


def test_unsyncable_volume_at_start_fails_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        put(store, b"written")

    def broken(_fd: int) -> None:
        raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(os, "fdatasync", broken)
    with pytest.raises(DfsError), opened(tmp_path / "a", fsync=True):
        pass


# --- the end ---------------------------------------------------------------------------------------------


def test_disk_with_unreadable_volumes_at_startup_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new volume would reuse an existing number, and its tombstones would delete the existing volume's records."""
    with opened(tmp_path / "a") as store:
        first = put(store, b"kept")

    def too_many(*_arguments: object) -> None:
        raise OSError(errno.EMFILE, "too many open files")

    with monkeypatch.context() as patch:
        patch.setattr("dfs.chunk.storage.volumes.volumes.read_volume", too_many)
        with pytest.raises(DfsError, match="too many open files"), opened(tmp_path / "a"):
            pass
    with opened(tmp_path / "a") as store:
        assert content(store, first.handle) == b"kept"


def test_writer_that_outlives_its_store_writes_nothing_more(tmp_path: Path) -> None:
    """The next process may own the directory by then, and two volumes with one number would hide records."""
    with opened(tmp_path / "a") as store:
        writer = store.create(new_chunk_handle())
        data = b"too late"
        writer.write(memoryview(data), block_checksums(data))
        writer.check(len(data), crc32c(data))
    with pytest.raises(DfsError):
        writer.publish()
    assert volumes_of(tmp_path / "a") == []


# --- full disks ----------------------------------------------------------------------------------------------


class FullDisk:
    """Simulates a disk that is full from now on: it accepts only as many bytes as truncation releases."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.available = 0
        self._pwritev, self._truncate = os.pwritev, os.truncate
        monkeypatch.setattr(os, "pwritev", self.pwritev)
        monkeypatch.setattr(os, "truncate", self.truncate)

    def pwritev(self, fd: int, buffers: list[bytes], offset: int) -> int:
        size = sum(map(len, buffers))
        if size > self.available:
            raise OSError(errno.ENOSPC, "no space")
        self.available -= size
        return self._pwritev(fd, buffers, offset)

    def truncate(self, path: Path, size: int) -> None:
        self.available += path.stat().st_size - size
        self._truncate(path, size)


def two_full_volumes(store: FileStore) -> tuple[list[ChunkHandle], list[ChunkHandle]]:
    """Fill one volume with two replicas and the next with four, and return their handles. A third is active."""
    half = [put(store, bytes(4000)).handle for _ in range(2)]
    whole = [put(store, bytes(2100)).handle for _ in range(4)]
    put(store, bytes(4000))
    store.compactor.run_once()
    return half, whole


def test_full_disk_allows_deletions_but_not_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "a"
    with opened(path) as store:
        handles = [put(store, bytes(100)).handle for _ in range(20)]
        store.compactor.run_once()
        assert (path / BALLAST_NAME).stat().st_blocks * 512 >= BALLAST_SIZE
        with monkeypatch.context() as full:
            FullDisk(full)
            assert all(store.delete(handle) for handle in handles)
            assert (path / BALLAST_NAME).stat().st_size == BALLAST_SIZE - STEP_SIZE
            with pytest.raises(DiskFull):
                put(store, bytes(100))
            assert (path / BALLAST_NAME).stat().st_size == BALLAST_SIZE - STEP_SIZE, "the ballast is only for deletions"
        assert store.changes.batch(100).removed == tuple(handles)
    with opened(path) as store:
        assert store.handles() == []
        store.compactor.run_once()
        assert (path / BALLAST_NAME).stat().st_size == BALLAST_SIZE, "the ballast is restored when there is space"


def test_deletion_fails_without_space_or_ballast_and_the_replica_remains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store, b"x" * 100).handle
        FullDisk(monkeypatch)
        with pytest.raises(DiskFull):
            store.delete(handle)
        assert content(store, handle) == b"x" * 100


def test_full_disk_compacts_volumes_without_live_replicas_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "a"
    with opened(path) as store:
        half, whole = two_full_volumes(store)
        for handle in (half[0], *whole):
            store.delete(handle)
        before = volumes_of(path)
        FullDisk(monkeypatch)
        store.compactor.run_once()
        assert set(before) - set(volumes_of(path)) == {before[1]}
        assert len(content(store, half[1])) == 4000


def test_full_disk_reclaims_volumes_after_a_failed_compaction(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "a"
    with opened(path) as store:
        half, whole = two_full_volumes(store)
        store.delete(half[0])
        before = volumes_of(path)
        disk = FullDisk(monkeypatch)
        store.compactor.run_once()
        assert volumes_of(path) == before, "there was no space to move the live records"
        assert all(store.delete(handle) for handle in whole)
        disk.available = 0
        store.compactor.run_once()
        assert set(before) - set(volumes_of(path)) == {before[1]}
        assert len(content(store, half[1])) == 4000


def test_replicas_of_a_disk_that_fails_during_load_are_not_indexed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader would otherwise count them as live replicas for as long as the server runs."""
    with opened(tmp_path / "a") as store:
        fill(store, 3)
    flip(volumes_of(tmp_path / "a")[0], HEADER_SIZE + 5)

    def broken(*_arguments: object) -> Path:
        raise OSError(errno.EIO, "input/output error")

    monkeypatch.setattr(Quarantine, "take", broken)
    (tmp_path / "b").mkdir()
    with contextlib.closing(FileStore([tmp_path / "a", tmp_path / "b"], "test", disk_reserve=0, fsync=False)) as store:
        assert [disk.state for disk in store.disks()] == ["failed", "ok"]
        assert (store.handles(), store.disks()[0].chunk_count) == ([], 0)
