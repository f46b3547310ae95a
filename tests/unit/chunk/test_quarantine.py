"""Tests that the quarantine keeps corrupt files for an operator, within its size, count and age limits."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk import disk as quarantine_module
from dfs.chunk.disk import QUARANTINE_KEEP_S, Quarantine, QuarantineUsage
from dfs.chunk.store import FileStore
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import flip, path_of, put, roomy

BIG = 10**15  # a disk capacity at which the percentage limit does not apply


def damaged(directory: Path, name: str, size: int = 10) -> Path:
    path = directory / name
    path.write_bytes(bytes(size))
    return path


def test_quarantined_files_keep_their_names_and_are_counted(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    assert quarantine.usage == QuarantineUsage(0, 0)
    now_s = time.time()
    targets = [quarantine.take(damaged(tmp_path, "a", size), now_s, BIG) for size in (10, 20)]
    assert [location.name for location in targets] == ["a.0", "a.1"]
    assert quarantine.usage == QuarantineUsage(2, 30)
    assert sorted(path.name for path in (tmp_path / "quarantine").iterdir()) == ["a.0", "a.1"]


def test_size_limit_evicts_the_oldest_but_keeps_the_newest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quarantine_module, "QUARANTINE_SIZE_MAX", 100)
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    for number in range(9):
        quarantine.take(damaged(tmp_path, f"{number}", 30), now_s, BIG)
    assert quarantine.usage == QuarantineUsage(3, 90)
    quarantine.take(damaged(tmp_path, "9", 1000), now_s, BIG)
    assert quarantine.usage == QuarantineUsage(1, 1000)


def test_size_limit_scales_with_a_small_disk(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    for number in range(4):
        quarantine.take(damaged(tmp_path, f"{number}", 30), now_s, capacity=1300)  # the limit is 65 bytes
    assert quarantine.usage == QuarantineUsage(2, 60)


def test_files_expire(tmp_path: Path) -> None:
    quarantine = Quarantine(tmp_path / "quarantine")
    now_s = time.time()
    quarantine.take(damaged(tmp_path, "a"), now_s, BIG)
    (tmp_path / "quarantine" / "folder").mkdir()  # created by an operator
    (tmp_path / "quarantine" / "folder" / "file").touch()
    quarantine.clean(now_s, BIG)
    quarantine.clean(now_s + QUARANTINE_KEEP_S - 60, BIG)
    assert quarantine.usage.count == 2
    quarantine.clean(now_s + QUARANTINE_KEEP_S + 60, BIG)
    assert quarantine.usage == QuarantineUsage(0, 0)
    assert list((tmp_path / "quarantine").iterdir()) == []


def test_wall_clock_step_does_not_expire_files(tmp_path: Path) -> None:
    clock = FakeClock()
    with closing(FileStore([tmp_path], "test", disk_reserve=0, probe=roomy, clock=clock)) as store:
        store.quarantine(put(store).handle, "a test says so")
        (disk,) = store.data_disks
        for days in (40, -80, 400):
            clock.step_wall(days * 86400)
            disk.clean_quarantine()
            assert disk.damaged.usage.count == 1
        clock.advance(QUARANTINE_KEEP_S + 1)
        disk.clean_quarantine()
        assert disk.damaged.usage.count == 0


def test_files_from_an_earlier_process_do_not_expire_by_wall_clock(tmp_path: Path) -> None:
    Quarantine(tmp_path / "quarantine").take(damaged(tmp_path, "a"), time.time(), BIG)
    again = Quarantine(tmp_path / "quarantine")
    again.clean(time.time() + 2 * QUARANTINE_KEEP_S, BIG)
    assert again.usage.count == 1


def test_totals_include_files_from_an_earlier_process(tmp_path: Path) -> None:
    Quarantine(tmp_path / "quarantine").take(damaged(tmp_path, "a"), time.time(), BIG)
    again = Quarantine(tmp_path / "quarantine")
    again.clean(time.time(), BIG)
    assert again.usage == QuarantineUsage(1, 10)


def test_quarantine_is_not_created_on_the_mount_point_of_a_vanished_disk(tmp_path: Path) -> None:
    """Startup would reject the non-empty mount point, which would take the other disk offline too."""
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


def test_adding_many_files_does_not_rescan_for_each(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A disk that was offline for days may return with 100,000 chunks that have been re-replicated since."""
    monkeypatch.setattr(quarantine_module, "QUARANTINE_FILES_MAX", 50)
    quarantine, looks = Quarantine(tmp_path / "quarantine"), []
    look = quarantine._list
    monkeypatch.setattr(quarantine, "_list", lambda now_s: looks.append(now_s) or look(now_s))
    for number in range(300):
        quarantine.take(damaged(tmp_path, f"{number}"), number, BIG)
        assert quarantine.usage.count == len(list((tmp_path / "quarantine").iterdir())) <= 50
    assert len(looks) <= 1 + 300 / 5
    assert (tmp_path / "quarantine" / "255.0").exists(), "the newest files are kept"
