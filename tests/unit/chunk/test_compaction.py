"""Does compaction end, and spare what is good, whatever it meets on its way?"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.disk import Ballast
from dfs.chunk.replicas import Space
from dfs.chunk.store import FileStore
from dfs.chunk.volumes import compaction
from dfs.chunk.volumes.records import HEADER_SIZE
from dfs.errors import DiskFull
from dfs.ids import ChunkHandle
from dfs.testing.replicas import content, flip, put, record_size, small_volumes, volumes_of


@pytest.fixture(autouse=True)
def no_syncing(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a sync would have kept is recorded where it matters; the disk itself is not in question."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    monkeypatch.setattr(os, "fdatasync", lambda _fd: None)


def fill(store: FileStore, count: int = 12) -> list[ChunkHandle]:
    """Store replicas of 1000 bytes; eight of them are a volume."""
    return [put(store, os.urandom(1000)).handle for _ in range(count)]


@pytest.mark.parametrize("place", [5, HEADER_SIZE + 5], ids=["header", "data"])
def test_damage_in_a_volume_without_an_index_does_not_end_all_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: int
) -> None:
    """A full disk had no room for the index: then only the records themselves say what is in the volume."""
    monkeypatch.setattr(compaction, "MOVE_SIZE", 1)
    with small_volumes(tmp_path / "a") as store:
        handles = fill(store)
        first = volumes_of(tmp_path / "a")[0]
        first.with_suffix(".idx").unlink()
        flip(first, 6 * record_size(1000) + place)
        for handle in handles[:6]:
            store.delete(handle)
        store.compactor.run_once()
        assert not first.exists()
        assert (handles[6] in store.handles()) is (place < HEADER_SIZE), "its data are as they were"
        assert store.changes.corrupt_count == (place > HEADER_SIZE)
        held = store.handles()
        assert len(content(store, handles[7])) == 1000
    with small_volumes(tmp_path / "a") as store:
        assert store.handles() == held


def test_a_replica_that_came_back_does_not_suffer_for_its_damaged_former_life(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader finds the damage while the volume is compacted, and the leader has the chunk copied here again."""
    with small_volumes(tmp_path / "a") as store:
        data = os.urandom(1000)
        handles = fill(store, 6)
        damaged = put(store, data).handle
        fill(store, 5)
        first = volumes_of(tmp_path / "a")[0]
        flip(first, 6 * record_size(1000) + HEADER_SIZE + 5)
        for handle in handles:
            store.delete(handle)
        damage_of = compaction.damage_of

        def healed_meanwhile(body: bytes, header: compaction.RecordHeader) -> str:
            if header.handle == damaged and store.changes.corrupt_count == 0:
                assert not store.verify(damaged)
                put(store, data, damaged)
            return damage_of(body, header)

        monkeypatch.setattr(compaction, "damage_of", healed_meanwhile)
        store.compactor.run_once()
        assert store.changes.corrupt_count == 1
        assert content(store, damaged) == data


def test_a_good_copy_that_comes_while_compaction_tells_of_a_damaged_one_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with small_volumes(tmp_path / "a") as store:
        data = os.urandom(1000)
        damaged, *handles = put(store, data).handle, *fill(store)
        flip(volumes_of(tmp_path / "a")[0], HEADER_SIZE + 5)
        for handle in handles[:6]:
            store.delete(handle)
        tell = store.compactor._on_damaged

        def heal_and_tell(*arguments: Any) -> None:
            assert not store.verify(damaged)
            put(store, data, damaged)
            tell(*arguments)

        monkeypatch.setattr(store.compactor, "_on_damaged", heal_and_tell)
        store.compactor.run_once()
        assert store.changes.corrupt_count == 1
        assert content(store, damaged) == data


def full(*_arguments: object) -> int:
    raise OSError(errno.ENOSPC, "no space")


def fill_disk(monkeypatch: pytest.MonkeyPatch, free: int = 0) -> list[int]:
    """Let volumes grow by `free` bytes and by what the ballast gives back; return how much is left now."""
    room, truncate, append = [free], os.truncate, os.pwritev

    def release(path: Path, size: int) -> None:
        room[0] += path.stat().st_size - size
        truncate(path, size)

    def append_into_room(fd: int, buffers: list[bytes], offset: int) -> int:
        if (size := sum(map(len, buffers))) > room[0]:
            raise OSError(errno.ENOSPC, "no space")
        room[0] -= size
        return append(fd, buffers, offset)

    monkeypatch.setattr(os, "truncate", release)
    monkeypatch.setattr(os, "pwritev", append_into_room)
    return room


@pytest.mark.parametrize("has_ballast", [True, False])
def test_on_a_full_disk_a_volume_goes_though_it_holds_deletions_from_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_ballast: bool
) -> None:
    """They have to be written anew while the other stays. Without any room that one goes first, if it can."""
    if not has_ballast:
        monkeypatch.setattr(Ballast, "restore", lambda _ballast: None)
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


def test_on_a_nearly_full_disk_no_compaction_begins_that_finds_no_room_for_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A volume that is half moved has to go before all others, also before those that would make room."""
    monkeypatch.setattr(compaction, "MOVE_SIZE", 1)
    with small_volumes(tmp_path / "a") as store:
        store.compactor.run_once()  # takes the ballast
        handles = fill(store, 17)
        for handle in handles[:5]:
            store.delete(handle)
        before = volumes_of(tmp_path / "a")
        (disk,) = store.data_disks
        room = fill_disk(monkeypatch, free=2 * record_size(1000))
        monkeypatch.setattr(disk, "_probe", lambda _path: Space(10**9, room[0]))
        store.compactor.run_once()
        assert volumes_of(tmp_path / "a") == before
        for handle in handles[8:16]:
            store.delete(handle)
        room[0] = 0  # others take what the deletions left
        store.compactor.run_once()
        assert before[1] not in volumes_of(tmp_path / "a")
        assert set(store.handles()) == {*handles[5:8], handles[16]}


def test_a_volume_that_cannot_be_looked_at_is_not_believed_to_have_vanished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Path.exists says no to every error, from Python 3.14 on."""
    monkeypatch.setattr(Path, "exists", os.path.exists)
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
            store.compactor.run_once()
        assert first.exists()
        assert store.changes.corrupt_count == 0
    with small_volumes(tmp_path / "a") as store:
        assert store.handles() == sorted(handles[6:])


def test_a_deletion_that_failed_does_not_happen_later_by_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some full file systems can neither sync nor cut off what was appended, nor is there room for an index."""
    with small_volumes(tmp_path / "a", fsync=True) as store:
        handles = fill(store, 10)
        with monkeypatch.context() as patch:
            patch.setattr(Ballast, "release", lambda _ballast: False)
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
