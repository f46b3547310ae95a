"""Does the quarantine keep what an operator needs, and no more than a disk can bear?"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk import disk as quarantine_module
from dfs.chunk.disk import QUARANTINE_KEEP_S, Census, Quarantine
from dfs.chunk.store import FileStore
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import flip, path_of, put, roomy

BIG = 10**15  # bytes of a disk whose share is no limit


def damaged(folder: Path, name: str, size: int = 10) -> Path:
    path = folder / name
    path.write_bytes(bytes(size))
    return path


def test_taken_files_keep_their_names_and_are_counted(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    assert quarantine.census == Census(0, 0)
    now_s = time.time()
    places = [quarantine.take(damaged(tmp_path, "a", size), now_s, BIG) for size in (10, 20)]
    assert [place.name for place in places] == ["a.0", "a.1"]
    assert quarantine.census == Census(2, 30)
    assert sorted(path.name for path in (tmp_path / "quarantine").iterdir()) == ["a.0", "a.1"]


def test_oldest_go_when_there_are_too_many_bytes_but_the_youngest_is_always_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quarantine_module, "QUARANTINE_SIZE_MAX", 100)
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    for number in range(9):
        quarantine.take(damaged(tmp_path, f"{number}", 30), now_s, BIG)
    assert quarantine.census == Census(3, 90)
    quarantine.take(damaged(tmp_path, "9", 1000), now_s, BIG)
    assert quarantine.census == Census(1, 1000)


def test_share_of_a_small_disk_is_small(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    for number in range(4):
        quarantine.take(damaged(tmp_path, f"{number}", 30), now_s, capacity=1300)  # 65 bytes of it
    assert quarantine.census == Census(2, 60)


def test_nothing_is_kept_for_ever(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    quarantine.take(damaged(tmp_path, "a"), now_s, BIG)
    (tmp_path / "quarantine" / "folder").mkdir()  # somebody's
    (tmp_path / "quarantine" / "folder" / "file").touch()
    quarantine.tidy(now_s, BIG)
    quarantine.tidy(now_s + QUARANTINE_KEEP_S - 60, BIG)
    assert quarantine.census.count == 2
    quarantine.tidy(now_s + QUARANTINE_KEEP_S + 60, BIG)
    assert quarantine.census == Census(0, 0)
    assert list((tmp_path / "quarantine").iterdir()) == []


def test_a_time_of_day_that_jumps_removes_nothing_early(tmp_path: Path) -> None:
    clock = FakeClock()
    with closing(FileStore([tmp_path], "test", disk_reserve=0, probe=roomy, clock=clock)) as store:
        store.quarantine(put(store).handle, "a test says so")
        (disk,) = store.data_disks
        for days in (40, -80, 400):
            clock.step_wall(days * 86400)
            disk.tidy_quarantine()
            assert disk.damaged.census.count == 1
        clock.advance(QUARANTINE_KEEP_S + 1)
        disk.tidy_quarantine()
        assert disk.damaged.census.count == 0


def test_what_an_earlier_process_left_is_not_old_by_the_time_of_day(tmp_path: Path) -> None:
    Quarantine(tmp_path / "quarantine").take(damaged(tmp_path, "a"), time.time(), BIG)
    again = Quarantine(tmp_path / "quarantine")
    again.tidy(time.time() + 2 * QUARANTINE_KEEP_S, BIG)
    assert again.census.count == 1


def test_census_counts_what_an_earlier_life_left(tmp_path: Path) -> None:
    Quarantine(tmp_path / "quarantine").take(damaged(tmp_path, "a"), time.time(), BIG)
    again = Quarantine(tmp_path / "quarantine")
    again.tidy(time.time(), BIG)
    assert again.census == Census(1, 10)


def test_nothing_is_left_in_the_place_of_a_disk_that_went_while_it_was_read(tmp_path: Path) -> None:
    """A start finds the folder where nothing is mounted, and refuses for it, which costs the other disk, too."""
    disks = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(disks, "test", disk_reserve=0, fsync=False)) as store:
        handle = put(store, bytes(300_000)).handle
        home = next(disk for disk in disks if path_of(disk, handle).exists())
        flip(path_of(home, handle), 0)

        def unmount(_size: int) -> None:
            if not (tmp_path / "unmounted").exists():
                home.rename(tmp_path / "unmounted")
                home.mkdir()

        store.verify(handle, unmount)
        assert list(home.iterdir()) == []
        assert sorted(disk.state for disk in store.disks()) == ["failed", "ok"]


def test_many_files_come_without_a_look_at_all_others_for_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that was away for days may return with a hundred thousand chunks that others have by now."""
    monkeypatch.setattr(quarantine_module, "QUARANTINE_FILES_MAX", 50)
    quarantine, looks = Quarantine(tmp_path / "quarantine"), []
    look = quarantine._list
    monkeypatch.setattr(quarantine, "_list", lambda now_s: looks.append(now_s) or look(now_s))
    for number in range(300):
        quarantine.take(damaged(tmp_path, f"{number}"), number, BIG)
        assert quarantine.census.count == len(list((tmp_path / "quarantine").iterdir())) <= 50
    assert len(looks) <= 1 + 300 / 5
    assert (tmp_path / "quarantine" / "255.0").exists(), "the youngest are kept"
