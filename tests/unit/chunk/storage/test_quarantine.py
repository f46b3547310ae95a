"""Tests that a damaged replica is kept, reported and served until the leader orders its deletion."""

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.storage.store import FileStore
from dfs.chunk.storage.volumes.records import HEADER_SIZE
from dfs.errors import ChunkNotFound
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import new_chunk_handle
from dfs.testing.replicas import (
    DATA,
    content,
    flip,
    path_of,
    put,
    quarantined,
    record_size,
    small_volumes,
    stored_in,
    volumes_of,
)

LARGE = DATA * 2
BOTH = pytest.mark.parametrize("data", [DATA, LARGE], ids=["in a volume", "own file"])


def reported(store: FileStore) -> dict[bytes, bool]:
    return store.changes.damage.batch(10_000)


@pytest.mark.guarantee("Damaged replicas are kept and used")
@BOTH
def test_damaged_replica_is_reported_and_serves_its_good_blocks(tmp_path: Path, data: bytes) -> None:
    with small_volumes(tmp_path) as store:
        handle = put(store, data).handle
        stored_in(tmp_path)[0].damage()
        assert not store.verify(handle)
        assert store.changes.batch(10).corrupt == (handle,)
    with small_volumes(tmp_path) as store:
        assert (store.handles(), reported(store)) == ([], {handle: True})
        assert not store.delete(handle), "an order for an intact replica does not apply"
        assert not store.verify(handle)
        assert content(store, handle)[BLOCK_SIZE:] == data[BLOCK_SIZE:]
        store.delete_damaged(handle, is_replaced=False)
        assert (reported(store), quarantined(tmp_path)) == ({handle: False}, [])
        with pytest.raises(ChunkNotFound):
            store.open(handle)


@BOTH
def test_damaged_replica_stays_if_its_replacement_is_damaged_too(tmp_path: Path, data: bytes) -> None:
    with small_volumes(tmp_path) as store:
        handle = put(store, data).handle
        store.quarantine(handle, "a test says so")
        put(store, data, handle)
        stored_in(tmp_path)[0].damage()
        store.delete_damaged(handle, is_replaced=True)
        assert len(quarantined(tmp_path)) == 2
        put(store, data, handle)
        store.delete_damaged(handle, is_replaced=True)
        assert (quarantined(tmp_path), content(store, handle)) == ([], data)


def test_quarantine_has_no_limit_and_follows_an_operator(tmp_path: Path) -> None:
    with small_volumes(tmp_path) as store:
        handles = [new_chunk_handle() for _ in range(1100)]
        for name in (*(f"{handle.hex()}.0" for handle in handles), "unknown.0"):
            (tmp_path / "quarantine" / name).write_bytes(b"x")
        store.quarantine(put(store).handle, "a test says so")
        (tmp_path / "quarantine" / f"{handles[0].hex()}.0").unlink()
        store.data_disks[0].scan_quarantine()
        assert store.disks()[0].quarantined_count == len(quarantined(tmp_path)) == 1101
        assert sum(reported(store).values()) == 1100


@BOTH
def test_replica_that_does_not_fit_in_the_quarantine_stays_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: bytes
) -> None:
    def full(*_arguments: Any) -> None:
        raise OSError(errno.ENOSPC, "no space")

    with small_volumes(tmp_path) as store:
        handle = put(store, data).handle
        stored_in(tmp_path)[0].damage()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", full)
            assert not store.verify(handle)
        assert (store.handles(), reported(store), quarantined(tmp_path)) == ([], {handle: True}, [])
        assert content(store, handle)[1:] == data[1:]
        store.data_disks[0]._full_until_s = 0.0
        put(store, data, handle)
        assert store.verify(handle)
        assert len(quarantined(tmp_path)) == 1


@pytest.mark.parametrize("offset", [5, HEADER_SIZE + 5], ids=["header", "data"])
@pytest.mark.parametrize("has_space", [True, False])
def test_damage_to_the_last_record_of_a_volume_is_not_discarded_as_a_torn_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, offset: int, has_space: bool
) -> None:
    with small_volumes(tmp_path, volume_size=10**6) as store:
        put(store, b"first")
        handle = put(store).handle
    flip(volumes_of(tmp_path)[0], record_size(5) + offset)
    if not has_space:
        with monkeypatch.context() as patch:
            patch.setattr("dfs.chunk.storage.disk.Disk.quarantine", lambda *_: False)
            with small_volumes(tmp_path, volume_size=10**6) as store:
                put(store, b"later")
                store.compactor.run_once()
    with small_volumes(tmp_path, volume_size=10**6) as store:
        assert reported(store) == {handle: True}
        assert content(store, handle)[BLOCK_SIZE:] == DATA[BLOCK_SIZE:]


@BOTH
@pytest.mark.parametrize("bad", [0, 1])
def test_intact_duplicate_of_a_damaged_replica_is_not_deleted(tmp_path: Path, data: bytes, bad: int) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False, volume_size=1)) as store:
        handle = put(store, data).handle
        store.compactor.run_once()
        for volumes in store._volumes.values():
            volumes._retire()  # with an index, startup does not verify the data
    source, target = disks if stored_in(disks[0]) else disks[::-1]
    for directory in ("chunks", "volumes"):
        shutil.copytree(source / directory, target / directory, dirs_exist_ok=True)
    stored_in(disks[bad])[0].damage()
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        store.delete_damaged(handle, is_replaced=True)
        kept = [path.read_bytes()[: len(data)] for path in store.damaged_files(handle)]
        assert data in (content(store, handle), *kept)


def test_quarantine_is_not_created_on_the_mount_point_of_a_vanished_disk(tmp_path: Path) -> None:
    """Startup would reject the non-empty mount point, which would take the other disk offline too."""
    disks = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        handle = put(store, os.urandom(300_000)).handle
        home = next(disk for disk in disks if path_of(disk, handle).exists())
        flip(path_of(home, handle), 0)

        def unmount(_size: int) -> None:
            if not (tmp_path / "unmounted").exists():
                home.rename(tmp_path / "unmounted")
                home.mkdir()

        store.verify(handle, unmount)
        assert list(home.iterdir()) == []
        assert sorted(disk.state for disk in store.disks()) == ["failed", "ok"]
