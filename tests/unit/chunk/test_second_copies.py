"""Is a second copy of a chunk that a server held before, or gets again, taken for what it is?"""

from __future__ import annotations

import errno
import os
import threading
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk import disk as disk_module
from dfs.chunk.disk import Disk
from dfs.chunk.replicas import Replica, Space
from dfs.chunk.store import FileStore
from dfs.chunk.volumes.volumes import VolumeSet
from dfs.errors import ChunkExists, DiskFull
from dfs.ids import new_chunk_handle
from dfs.testing.replicas import content, flip, path_of, put, quarantined, stored_in

WAIT_S = 30.0


@pytest.mark.parametrize("size", [1000, 300_000], ids=["in a volume", "in a file"])
def test_a_copy_that_came_while_its_damaged_former_life_was_read_is_kept(tmp_path: Path, size: int) -> None:
    """The scrubber reads slowly: a reader finds the damage first, and the leader has the chunk copied here again."""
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


def test_a_copy_that_comes_while_a_replica_is_removed_that_was_just_published_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its writer ends meanwhile; the file that is removed would be that of the next copy."""
    begun, go_on, threads = threading.Event(), threading.Event(), list[threading.Thread]()
    with closing(FileStore([tmp_path / "a"], "test", disk_reserve=0, fsync=False)) as store:
        add, unlink, data = store.add, Path.unlink, os.urandom(300_000)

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
        monkeypatch.setattr(store, "add", add_and_delete)
        handle = put(store, data).handle
        try:
            with pytest.raises(ChunkExists):
                put(store, data, handle)
        finally:
            go_on.set()
            threads[0].join(WAIT_S)
        put(store, data, handle)
        assert content(store, handle) == data


def test_a_file_that_could_not_be_discarded_does_not_cost_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some full file systems need room to remove; then the chunk is copied here again."""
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


def test_a_disk_that_returns_with_chunks_that_were_copied_meanwhile_costs_no_sync_for_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a million of them the whole server would be away for hours."""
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
        assert store.handles() == [], "nothing deleted came back"


def test_a_disk_that_returns_with_chunks_that_were_copied_meanwhile_drives_no_damaged_one_out_of_its_quarantine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That may be all that is left of a file."""
    monkeypatch.setattr(disk_module, "QUARANTINE_FILES_MAX", 3)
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
    assert [quarantined(disk) for disk in disks] == [["the last copy.0"]] * 2


def test_no_second_copy_goes_before_it_is_known_which_disks_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first copies are on a disk whose volumes cannot be read, which a start finds out last."""
    disks, load = [tmp_path / "a", tmp_path / "b"], VolumeSet.load
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        handles = [put(store, bytes(300_000)).handle for _ in range(8)]
    for handle in handles:
        paths = [path_of(disk, handle) for disk in disks]
        content_of_one = next(path for path in paths if path.exists()).read_bytes()
        for path in paths:
            path.write_bytes(content_of_one)

    def load_second(volumes: VolumeSet) -> list[Replica]:
        if volumes.disk.path == disks[0]:
            volumes.disk.fail("it cannot be read")
        return load(volumes)

    monkeypatch.setattr(VolumeSet, "load", load_second)
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        assert store.handles() == sorted(handles)
