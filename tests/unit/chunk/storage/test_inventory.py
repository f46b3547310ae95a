"""Tests that replica files and volumes that vanish under a running server are all reported, and nothing else is."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.inventory import LIST_EVERY_S, LIST_SHARE_MAX, Inventory
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkNotFound, DiskFailed
from dfs.rules.ids import ChunkHandle
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import content, path_of, put, roomy, small_volumes, volumes_of

SMALL, LARGE = bytes(3000), bytes(5000)


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    return tmp_path / "disk"


@pytest.fixture
def store(disk: Path) -> Iterator[FileStore]:
    with small_volumes(disk, volume_chunk_max=4096) as opened:
        yield opened


def stored(store: FileStore, data: bytes, count: int) -> list[ChunkHandle]:
    handles = [put(store, data).handle for _ in range(count)]
    store.changes.acknowledge(store.changes.batch(100))
    return handles


def reported_lost(store: FileStore) -> set[ChunkHandle]:
    return set(store.changes.batch(100).corrupt)


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["volumes", "files"])
def test_one_missing_file_reveals_all_others(store: FileStore, disk: Path, data: bytes) -> None:
    handles = stored(store, data, 10)
    inventory = Inventory(store.data_disks[0], store.forget_missing, FakeClock())
    for path in (*disk.glob("chunks/*/*"), *disk.glob("volumes/*")):
        path.unlink()
    inventory.run_once()
    assert reported_lost(store) == set()
    with pytest.raises(ChunkNotFound):
        store.open(handles[0])
    inventory.run_once()
    assert reported_lost(store) == set(handles)
    assert (store.handles(), store.disks()[0].chunk_count, store.disks()[0].state) == ([], 0, "ok")


@pytest.mark.guarantee("Corruption is found without reads")
def test_missing_files_are_found_periodically(store: FileStore, disk: Path) -> None:
    small, large, clock = stored(store, SMALL, 6), stored(store, LARGE, 2), FakeClock()
    inventory = Inventory(store.data_disks[0], store.forget_missing, clock)
    volumes_of(disk)[0].unlink()
    path_of(disk, large[0]).unlink()
    clock.advance(LIST_EVERY_S)
    inventory.run_once()
    assert reported_lost(store) == {*small[:3], large[0]}
    assert store.handles() == sorted([*small[3:], large[1]])


def test_removed_subdirectories_count_as_empty(store: FileStore, disk: Path) -> None:
    handles = stored(store, SMALL, 1) + stored(store, LARGE, 1)
    for name in ("chunks", "volumes"):
        shutil.rmtree(disk / name)
    store.forget_missing(store.data_disks[0])
    assert reported_lost(store) == set(handles)


def test_slow_listing_is_repeated_less_often(store: FileStore) -> None:
    clock, listings = FakeClock(), list[None]()
    inventory = Inventory(store.data_disks[0], lambda _: listings.append(clock.advance(LIST_EVERY_S)), clock)
    for wait_s, count in ((LIST_EVERY_S, 1), (LIST_EVERY_S, 1), (LIST_EVERY_S / LIST_SHARE_MAX, 2)):
        clock.advance(wait_s)
        inventory.run_once()
        assert len(listings) == count


def test_nothing_is_appended_to_a_volume_that_was_found_missing(disk: Path) -> None:
    with small_volumes(disk) as store:
        stored(store, SMALL, 1)
        volumes_of(disk)[0].unlink()
        store.forget_missing(store.data_disks[0])
        handles = stored(store, SMALL, 1)
    with small_volumes(disk) as store:
        assert store.handles() == handles


def test_volume_that_is_moved_back_is_not_compacted_away(disk: Path, tmp_path: Path) -> None:
    with small_volumes(disk) as store:
        handles, path = stored(store, SMALL, 4), volumes_of(disk)[0]
        path.rename(tmp_path / "away")
        store.forget_missing(store.data_disks[0])
        (tmp_path / "away").rename(path)
        store.compactor.run_once()
    with small_volumes(disk) as store:
        assert store.handles() == sorted(handles)


def during_listing(monkeypatch: pytest.MonkeyPatch, before: Callable[[], object], after: Callable[[], object]) -> None:
    list_files = Disk.list_files

    def listed(disk: Disk) -> list[ChunkHandle]:
        before()
        found = list(list_files(disk))
        after()
        return found

    monkeypatch.setattr(Disk, "list_files", listed)


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["volumes", "files"])
def test_concurrent_changes_are_not_losses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    paths = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(paths, "test", disk_reserve=0, fsync=False, probe=roomy, volume_chunk_max=4096)) as store:
        first, second = store.data_disks
        second.set_draining(True)
        deleted, replaced, moved = stored(store, data, 3)
        new: list[ChunkHandle] = []
        during_listing(
            monkeypatch,
            lambda: (store.delete(deleted), store.delete(replaced), store.move([moved], first, second)),
            lambda: (put(store, data, replaced), new.append(put(store, data).handle)),
        )
        store.forget_missing(first)
        assert (store.handles(), store.changes.corrupt_count) == (sorted([replaced, moved, *new]), 0)
        assert all(content(store, handle) == data for handle in store.handles())


def test_unmounted_disk_fails_instead_of_losing_replicas(
    store: FileStore, disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored(store, SMALL, 1), stored(store, LARGE, 1)
    during_listing(monkeypatch, lambda: (disk.rename(tmp_path / "unmounted"), disk.mkdir()), lambda: None)
    store.forget_missing(store.data_disks[0])
    assert (store.disks()[0].state, store.changes.corrupt_count, list(disk.iterdir())) == ("failed", 0, [])


@pytest.mark.parametrize(("data", "directory"), [(SMALL, "volumes"), (LARGE, "chunks")], ids=["volumes", "files"])
def test_replicas_can_be_repaired_after_their_directory_vanished(
    store: FileStore, disk: Path, data: bytes, directory: str
) -> None:
    handles = stored(store, data, 3)
    shutil.rmtree(disk / directory)
    store.forget_missing(store.data_disks[0])
    assert reported_lost(store) == set(handles)
    for handle in handles:
        put(store, data, handle)
    assert ([content(store, it) for it in handles], store.disks()[0].state) == ([data] * 3, "ok")


def test_wiped_disk_takes_no_new_replicas(store: FileStore, disk: Path) -> None:
    handles = stored(store, LARGE, 3)
    for path in disk.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    store.forget_missing(store.data_disks[0])
    assert reported_lost(store) == set(handles)
    with pytest.raises(DiskFailed):
        put(store, LARGE)
    assert not list(disk.iterdir()), "the next start must find an empty directory"
