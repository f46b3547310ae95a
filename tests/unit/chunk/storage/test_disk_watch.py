"""Tests for disk monitoring: write latency probes, failure detection on idle disks and remounted disks."""

import errno
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.chunk.storage import disk_watch as disk_watch_module
from dfs.chunk.storage.disk_watch import PROBE_EVERY_S, PROBES_KEPT, RESCAN_EVERY, UPTIME_MIN_S, DiskMonitor
from dfs.chunk.storage.identity import IDENTITY_FILE, MOVED_FILE
from dfs.chunk.storage.store import FileStore
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import put


class SlowSync:
    """An fdatasync that advances a fake clock by a scripted duration, or fails."""

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.lasts_s = 0.010
        self.errno = 0

    def __call__(self, _fd: int) -> None:
        self.clock.advance(self.lasts_s)
        if self.errno:
            raise OSError(self.errno, os.strerror(self.errno))


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def sync(clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> SlowSync:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)
    made = SlowSync(clock)
    monkeypatch.setattr(os, "fdatasync", made)
    return made


@pytest.fixture
def store(tmp_path: Path, sync: SlowSync) -> Iterator[FileStore]:
    opened = FileStore([tmp_path / "a", tmp_path / "b"], "test", disk_reserve=0, fsync=False)
    yield opened
    opened.close()


@pytest.fixture
def watch(store: FileStore, clock: FakeClock) -> DiskMonitor:
    return DiskMonitor(store.data_disks, clock=clock)


def test_latency_is_the_median_of_the_slowest_disk(watch: DiskMonitor, sync: SlowSync) -> None:
    assert watch.wait_ms() == 0, "no probe has run yet"
    for lasts_s in (0.010, 3.0, 0.012):
        sync.lasts_s = lasts_s
        watch.run_once()
    assert watch.wait_ms() == 12
    sync.lasts_s = 0.5
    for _ in range(PROBES_KEPT):
        watch.run_once()
    assert watch.wait_ms() == 500


@pytest.mark.parametrize("outlier", range(PROBES_KEPT))
def test_one_slow_probe_after_startup_is_ignored(watch: DiskMonitor, sync: SlowSync, outlier: int) -> None:
    for number in range(PROBES_KEPT):
        sync.lasts_s = 3.0 if number == outlier else 0.010
        watch.run_once()
        assert watch.wait_ms() <= 10


def test_probe_leaves_nothing_behind(watch: DiskMonitor, tmp_path: Path) -> None:
    watch.run_once()
    assert [list((tmp_path / disk / "tmp").iterdir()) for disk in ("a", "b")] == [[], []]


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS])
def test_probe_fails_a_broken_idle_disk(store: FileStore, watch: DiskMonitor, sync: SlowSync, number: int) -> None:
    handles = [put(store).handle for _ in range(4)]
    sync.errno = number
    watch.run_once()
    assert [disk.state for disk in store.disks()] == ["failed", "failed"]
    assert os.strerror(number) in store.disks()[0].reason
    assert set(store.changes.batch(10).removed) == set(handles)
    assert watch.wait_ms() == 0, "a failed disk is not slow"


def test_full_disk_is_not_marked_failed(store: FileStore, watch: DiskMonitor, sync: SlowSync) -> None:
    sync.errno = errno.ENOSPC
    watch.run_once()
    assert [disk.state for disk in store.disks()] == ["full", "full"]


def test_late_mount_is_detected_but_flapping_is_ignored(tmp_path: Path, sync: SlowSync, clock: FakeClock) -> None:
    disks, unmounted, returns = [tmp_path / "a", tmp_path / "b"], tmp_path / "b-elsewhere", list[str]()
    FileStore(disks, "test", disk_reserve=0, fsync=False).close()
    disks[1].rename(unmounted)
    store = FileStore(disks, "test", disk_reserve=0, fsync=False)
    watch = DiskMonitor(store.data_disks, clock=clock, on_return=lambda: returns.append("b"))
    watch.run_once()
    unmounted.rename(disks[1])
    watch.run_once()
    assert not returns, "the server has only just started"
    clock.advance(UPTIME_MIN_S)
    watch.run_once()
    watch.run_once()
    assert returns == ["b"]
    store.close()


def one_disk_away(
    disks: list[Path], elsewhere: Path, clock: FakeClock, on_return: Callable[[], None]
) -> tuple[FileStore, DiskMonitor]:
    """Return a store and its monitor, which has detected that the second disk is missing."""
    store = FileStore(disks, "test", disk_reserve=0, fsync=False)
    watch = DiskMonitor(store.data_disks, clock=clock, on_return=on_return)
    disks[1].rename(elsewhere)
    store.disks()  # detects the missing disk
    clock.advance(UPTIME_MIN_S)
    watch.run_once()
    return store, watch


def test_returned_disk_that_would_block_startup_is_ignored(tmp_path: Path, sync: SlowSync, clock: FakeClock) -> None:
    """An operator has replaced the directory with a copy to rescue its data."""
    disks, returns = [tmp_path / "a", tmp_path / "b"], list[str]()
    store, watch = one_disk_away(disks, tmp_path / "broken", clock, lambda: returns.append("b"))
    shutil.copytree(tmp_path / "broken", disks[1])
    watch.run_once()
    assert not returns, "the other disk keeps serving"
    (disks[1] / MOVED_FILE).touch()
    watch.run_once()
    assert returns == ["b"]
    store.close()
    FileStore(disks, "test", disk_reserve=0, fsync=False).close()


@pytest.mark.parametrize("is_foreign", [True, False], ids=["of another server", "damaged"])
def test_different_disk_at_the_same_path_is_ignored(
    tmp_path: Path, sync: SlowSync, clock: FakeClock, is_foreign: bool
) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    FileStore([tmp_path / "other"], "test", disk_reserve=0, fsync=False).close()
    store, watch = one_disk_away(disks, tmp_path / "broken", clock, lambda: pytest.fail("it cannot be taken in"))
    (tmp_path / "other").rename(disks[1])
    if not is_foreign:
        (disks[1] / IDENTITY_FILE).write_bytes(b"?")
    watch.run_once()
    assert list(watch._refusals) == [store.data_disks[1]], "the monitor examined the disk and refused it"
    store.close()


def test_failed_disk_that_stays_mounted_causes_no_restart(store: FileStore, clock: FakeClock, sync: SlowSync) -> None:
    watch = DiskMonitor(store.data_disks, clock=clock, on_return=lambda: pytest.fail("it was never away"))
    sync.errno = errno.EIO
    watch.run_once()
    assert [disk.state for disk in store.disks()] == ["failed", "failed"]
    clock.advance(UPTIME_MIN_S)
    watch.run_once()


def test_hung_probe_is_reported_before_it_returns(
    watch: DiskMonitor, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[int] = []

    def hang(_fd: int) -> None:
        for _ in range(3):
            clock.advance(PROBE_EVERY_S)
            seen.append(watch.wait_ms())

    monkeypatch.setattr(os, "fdatasync", hang)
    watch.run_once()
    assert seen[:3] == [0, 10_000, 15_000]


def test_quarantines_are_rescanned_periodically(
    store: FileStore, watch: DiskMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    cleaned: list[Path] = []
    monkeypatch.setattr("dfs.chunk.storage.disk.Disk.scan_quarantine", lambda disk: cleaned.append(disk.path))
    for _ in range(RESCAN_EVERY + 1):
        watch.run_once()
    assert len(cleaned) == 2 * 2


def test_thread_survives_an_exception_and_stops_on_request(
    watch: DiskMonitor, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk_watch_module, "PROBE_EVERY_S", 0.001)
    stop, batches = threading.Event(), []

    def raise_bug() -> None:
        batches.append(1)
        if len(batches) > 2:
            stop.set()
        raise ZeroDivisionError

    monkeypatch.setattr(watch, "run_once", raise_bug)
    watch.run(stop)
    assert len(batches) == 3
    assert "disk_watch_failed" in [record.message for record in caplog.records]
