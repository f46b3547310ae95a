"""Tests for concurrent operations on one replica, and for failures at awkward moments."""

import errno
import os
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.chunk.storage.descriptors import DescriptorCache, OpenFile
from dfs.chunk.storage.replicas import Replica
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkExists
from dfs.rules.ids import id_text, new_chunk_handle
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.system import files
from dfs.testing.replicas import DATA, flip, path_of, put, quarantined
from tests.support.doubles.raced_lock import RacedLock


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FileStore]:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # durability is not under test
    opened = FileStore([tmp_path / "disk"], "test", disk_reserve=0, fsync=False, volume_chunk_max=0)
    yield opened
    opened.close()


# --- reports to the masters ---------------------------------------------------------------------------


def test_replica_deleted_during_publish_is_reported_removed(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> None:
    published, lock = store.changes.published, RacedLock(store.catalog, "_lock")

    def announced(replica: Replica) -> None:
        lock.race(lambda: store.delete(replica.handle))  # if it does not block, the removal is reported first
        published(replica)

    monkeypatch.setattr(store.changes, "published", announced)
    handle = put(store).handle
    lock.join()
    assert store.replica(handle) is None
    assert store.changes.batch(10).entries == ((handle, None),)


def test_disk_failure_during_publish_reports_the_replica_removed(
    store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    published, lock = store.changes.published, RacedLock(store.catalog, "_lock")

    def announced(replica: Replica) -> None:
        lock.race(lambda: store.data_disks[0].fail("injected failure"))
        published(replica)

    monkeypatch.setattr(store.changes, "published", announced)
    handle = put(store).handle
    lock.join()
    assert store.handles() == []
    assert store.changes.batch(10).entries == ((handle, None),)


def test_handle_is_not_reused_before_its_file_is_unlinked(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> None:
    handle, unlink = put(store).handle, Path.unlink
    refused: list[ChunkExists] = []

    def unlinked(path: Path, missing_ok: bool = False) -> None:
        if path.name == id_text(handle) and not refused:
            with pytest.raises(ChunkExists) as caught:
                put(store, b"the next one", handle)
            refused.append(caught.value)
        unlink(path, missing_ok)

    monkeypatch.setattr(Path, "unlink", unlinked)
    assert store.delete(handle)
    assert refused
    put(store, b"the next one", handle)
    assert store.verify(handle)


def test_descriptor_of_a_replica_replaced_during_open_is_not_cached(
    store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle, keep = put(store).handle, DescriptorCache.put
    second = b"second" * 1000

    def kept(cache: DescriptorCache, *arguments: object) -> object:
        monkeypatch.undo()
        store.delete(handle)
        put(store, second, handle)
        return keep(cache, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(DescriptorCache, "put", kept)
    with store.open(handle) as opened:
        assert os.pread(opened.fd, len(DATA), 0) == DATA  # this reader still sees the original
    with store.open(handle) as opened:
        assert os.pread(opened.fd, len(DATA), 0)[: len(second)] == second


# --- the quarantine -------------------------------------------------------------------------------------


def test_deleted_quarantine_directory_is_recreated(store: FileStore, tmp_path: Path) -> None:
    handle = put(store).handle
    (tmp_path / "disk" / "quarantine").rmdir()
    flip(path_of(tmp_path / "disk", handle), 0)
    assert not store.verify(handle)
    assert not path_of(tmp_path / "disk", handle).exists(), "a restart would serve it again"
    assert quarantined(tmp_path / "disk") == [f"{id_text(handle)}.0"]


def test_quarantine_tolerates_concurrently_removed_files(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    handle = put(store).handle
    flip(path_of(tmp_path / "disk", handle), 0)
    (tmp_path / "disk" / "quarantine" / "old").touch()
    lstat = Path.lstat

    def looked(path: Path) -> os.stat_result:
        if path.name == "old":
            raise FileNotFoundError(errno.ENOENT, "another thread was faster")
        return lstat(path)

    monkeypatch.setattr(Path, "lstat", looked)
    store.data_disks[0].scan_quarantine()
    assert not store.verify(handle)
    assert not path_of(tmp_path / "disk", handle).exists()


def test_directory_in_tmp_does_not_fail_the_disk(store: FileStore, tmp_path: Path) -> None:
    handle = put(store).handle
    store.close()
    (tmp_path / "disk" / "tmp" / "strange").mkdir()
    again = FileStore([tmp_path / "disk"], "test", disk_reserve=0, fsync=False, volume_chunk_max=0)
    try:
        assert again.handles() == [handle]
        assert list((tmp_path / "disk" / "tmp").iterdir()) == []
        assert (tmp_path / "disk" / "quarantine" / "strange.0").is_dir()
    finally:
        again.close()


# --- durability, permissions, memory --------------------------------------------------------------------


def test_new_data_directory_and_its_parents_are_fsynced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    sync = files.sync_directory

    def recorded(path: Path) -> None:
        synced.append(path)
        sync(path)

    monkeypatch.setattr(files, "sync_directory", recorded)
    FileStore([tmp_path / "srv" / "dfs" / "disk"], "test", disk_reserve=0).close()
    assert {tmp_path, tmp_path / "srv", tmp_path / "srv" / "dfs"} <= set(synced)


def test_chunks_are_private_regardless_of_umask(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        store = FileStore([tmp_path / "disk"], "test", disk_reserve=0)
        put(store)
        put(store, bytes(VOLUME_CHUNK_MAX + 1))
        store.close()
    finally:
        os.umask(before)
    paths = [tmp_path / "disk", *(tmp_path / "disk").rglob("*")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths if path.is_file()} == {0o600}
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths if path.is_dir()} == {0o700}
    assert {"chunks", "volumes"} <= {path.parent.name[:7] if path.is_file() else path.name for path in paths}


def test_failed_close_does_not_block_the_handle(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> None:
    writer, close = store.create(handle := new_chunk_handle()), os.close

    def closed(fd: int) -> None:
        close(fd)
        if threading.current_thread() is threading.main_thread():
            raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patched:
        patched.setattr(os, "close", closed)
        writer.discard()
    assert put(store, handle=handle).handle == handle


def test_concurrent_puts_respect_the_cache_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second reader overflows the cache while the first is still closing the file that it evicted."""
    cache: DescriptorCache[OpenFile] = DescriptorCache(1)

    def read(key: int) -> None:
        cache.release(cache.put(key, OpenFile(os.open(tmp_path, os.O_RDONLY)), lambda: True))

    def racing_close(fd: int) -> None:
        monkeypatch.undo()
        lock.race(lambda: read(2))
        os.close(fd)

    read(0)
    lock = RacedLock(cache, "_lock")
    monkeypatch.setattr(os, "close", racing_close)
    read(1)
    lock.join()
    kept = [opened for key in range(3) if (opened := cache.get(key)) is not None]
    assert len(kept) == 1
    for opened in kept:
        cache.release(opened)
    cache.close()
