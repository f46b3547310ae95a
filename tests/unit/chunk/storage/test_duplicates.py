"""Tests for duplicate replicas on one server, and for chunks that are re-replicated to a server that had them."""

import errno
import os
import threading
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.progress import LoadProgress
from dfs.chunk.storage.replicas import Replica, Space
from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.errors import ChunkExists, DiskFull
from dfs.rules.ids import new_chunk_handle
from dfs.testing.replicas import content, flip, path_of, put, quarantined, stored_in

WAIT_S = 30.0


@pytest.mark.parametrize("size", [1000, 300_000], ids=["in a volume", "in a file"])
def test_new_replica_survives_a_late_scrub_result_for_its_predecessor(tmp_path: Path, size: int) -> None:
    """During a slow scrub, a reader finds the corruption first and the chunk is re-replicated to this server."""
    with closing(FileStore([tmp_path / "a"], "test", disk_reserve=0, fsync=False)) as store:
        data = os.urandom(size)
        handle = put(store, data).handle
        (stored,) = stored_in(tmp_path / "a")
        flip(stored.path, stored.start)

        def heal(_size: int) -> None:
            if not store.changes.corrupt_count:
                assert not store.verify(handle)
                put(store, data, handle)

        store.verify(handle, heal)
        assert store.changes.corrupt_count == 1
        assert content(store, handle) == data


def test_new_replica_waits_for_the_deletion_of_a_just_published_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first writer finishes during the deletion, which would otherwise unlink the new replica's file."""
    begun, go_on, threads = threading.Event(), threading.Event(), list[threading.Thread]()
    with closing(FileStore([tmp_path / "a"], "test", disk_reserve=0, fsync=False)) as store:
        add, unlink, data = store.catalog.add, Path.unlink, os.urandom(300_000)

        def unlink_slowly(path: Path, missing_ok: bool = False) -> None:
            if threads and not begun.is_set():
                begun.set()
                go_on.wait(WAIT_S)
            unlink(path, missing_ok)

        def add_and_delete(replica: Replica, disk: Disk) -> None:
            add(replica, disk)
            if not threads:
                threads.append(threading.Thread(target=store.delete, args=(replica.handle,)))
                threads[0].start()
                begun.wait(WAIT_S)

        monkeypatch.setattr(Path, "unlink", unlink_slowly)
        monkeypatch.setattr(store.catalog, "add", add_and_delete)
        handle = put(store, data).handle
        try:
            with pytest.raises(ChunkExists):
                put(store, data, handle)
        finally:
            go_on.set()
            threads[0].join(WAIT_S)
        put(store, data, handle)
        assert content(store, handle) == data


def test_failed_discard_does_not_fail_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On some full file systems unlink fails. The chunk is later copied to this server again."""
    with closing(FileStore([tmp_path / "a"], "test", disk_reserve=0, fsync=False)) as store:
        handle, data = new_chunk_handle(), os.urandom(300_000)

        def refuse(*_arguments: object, **_options: object) -> None:
            raise OSError(errno.ENOSPC, "no space")

        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", refuse)
            patch.setattr(Path, "unlink", refuse)
            with pytest.raises(DiskFull):
                put(store, data, handle)
        monkeypatch.setattr(store.data_disks[0], "_full_until_s", 0.0)
        put(store, data, handle)
        assert content(store, handle) == data


def test_duplicates_on_a_returning_disk_are_deleted_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a million duplicates, one fsync each would keep the server offline for hours."""
    first, second, free = tmp_path / "a", tmp_path / "b", {"a": 1, "b": 10**9}

    def opened(*, fsync: bool) -> FileStore:
        probe = lambda path: Space(10**10, free[path.name])  # noqa: E731
        return FileStore([first, second], "test", disk_reserve=0, fsync=fsync, probe=probe)

    with closing(opened(fsync=False)) as store:
        handles = [put(store, bytes(100)).handle for _ in range(50)]
    second.rename(tmp_path / "away")
    free["a"] = 10**9
    with closing(opened(fsync=False)) as store:
        for handle in handles:
            put(store, bytes(100), handle)
    (tmp_path / "away").rename(second)
    synced: list[int] = []
    monkeypatch.setattr(os, "fdatasync", synced.append)
    with closing(opened(fsync=True)) as store:
        assert store.handles() == sorted(handles)
        assert sum(disk.chunk_count for disk in store.disks()) == 50
        assert len(synced) < 10
        for handle in handles:
            store.delete(handle)
    with closing(opened(fsync=True)) as store:
        assert store.handles() == [], "no deleted replica reappeared"


def test_large_duplicates_on_a_returning_disk_wait_in_the_quarantine(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        handles = [put(store, bytes(300_000)).handle for _ in range(8)]
    for disk in disks:
        (disk / "quarantine" / "the last copy.0").touch()
        for handle in handles:
            if not path_of(disk, handle).exists():
                other = disks[disk is disks[0]]
                path_of(disk, handle).write_bytes(path_of(other, handle).read_bytes())
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        assert store.handles() == sorted(handles)
        assert all(content(store, handle) == bytes(300_000) for handle in handles)
        assert len(stored_in(disks[0]) + stored_in(disks[1])) == len(handles)
        assert len(quarantined(disks[0]) + quarantined(disks[1])) == len(handles) + 2
        for handle in handles:
            store.delete_damaged(handle, is_replaced=True)
    assert [quarantined(disk) for disk in disks] == [["the last copy.0"]] * 2


def test_duplicates_are_kept_until_all_disks_are_scanned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The indexed replicas are on a disk whose volumes are unreadable, which startup discovers last."""
    disks, load = [tmp_path / "a", tmp_path / "b"], VolumeSet.load
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        handles = [put(store, bytes(300_000)).handle for _ in range(8)]
    for handle in handles:
        paths = [path_of(disk, handle) for disk in disks]
        content_of_one = next(path for path in paths if path.exists()).read_bytes()
        for path in paths:
            path.write_bytes(content_of_one)

    def load_second(volumes: VolumeSet, progress: LoadProgress) -> list[Replica]:
        if volumes.disk.path == disks[0]:
            volumes.disk.fail("it cannot be read")
        return load(volumes, progress)

    monkeypatch.setattr(VolumeSet, "load", load_second)
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        assert store.handles() == sorted(handles)
