"""Tests for the scrubber: corruption detection, rate limiting, yielding to load and scheduling across restarts."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.chunk.storage.scrub_schedule import CATCH_UP_FACTOR, FILE_COST, PASS_SHARE
from dfs.chunk.storage.scrubber import (
    BUSY_STREAMS,
    BUSY_WAIT_MAX_S,
    POSITION_FILE,
    PositionFiles,
    Scrubber,
    SharedLimit,
)
from dfs.chunk.storage.server_scrub import ServerScrub
from dfs.chunk.storage.store import FileStore
from dfs.config import DEFAULT_CONFIG, ClusterConfig, parse_config
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import DATA, content, flip, path_of, put, quarantined, roomy
from tests.support.doubles.memory_store import MemoryStore

PERIOD_S = 1000.0
RATE = 1024 * 1024
CONFIG = replace(parse_config(DEFAULT_CONFIG.read_text("utf-8"), Path("/cluster.ini")), scrub_period_s=PERIOD_S)


class Scrubbing:
    """A scrubber whose waits advance a fake clock."""

    def __init__(
        self, store: FileStore | MemoryStore, directory: Path, period_s: float = PERIOD_S, *, is_limited: bool = True
    ) -> None:
        self.is_limited = is_limited
        self.clock = FakeClock()
        self.busy_streams = 0
        self.scrubber = self.make(store, directory, period_s)

    def make(self, store: FileStore | MemoryStore, directory: Path, period_s: float = PERIOD_S) -> Scrubber:
        return Scrubber(
            store,
            PositionFiles(lambda: [directory]),
            period_s=period_s,
            disk=directory,
            handles=store.handles,
            rate_min=RATE,
            limit=SharedLimit(RATE) if self.is_limited else None,
            active_streams=lambda: self.busy_streams,
            clock=self.clock,
            wait=self.wait,
        )

    def wait(self, stop: threading.Event, seconds: float) -> bool:
        self.clock.advance(seconds)
        return stop.is_set()


def lap_of(store: FileStore | MemoryStore, directory: Path) -> int:
    return Scrubbing(store, directory).scrubber.run_once()


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    return tmp_path / "disk"


@pytest.fixture
def store(disk: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FileStore]:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # durability is not under test
    opened = FileStore([disk], "test", disk_reserve=0, fsync=False, volume_chunk_max=0)
    yield opened
    opened.close()


@pytest.fixture
def memory() -> Iterator[MemoryStore]:
    opened = MemoryStore(ServerId(bytes(16)), 10**9)
    yield opened
    opened.close()


def cache_descriptor(store: FileStore, handle: ChunkHandle) -> None:
    """Read a replica, so that its descriptor is cached."""
    assert content(store, handle) == DATA


# --- detection ---- ------------------------------------------------------------------------------------------


@pytest.mark.guarantee("Corruption is found without reads")
@pytest.mark.parametrize("is_warm", [False, True], ids=["cold", "held open"])
@pytest.mark.parametrize(
    "harm",
    [
        lambda path: flip(path, BLOCK_SIZE + 1),
        lambda path: flip(path, path.stat().st_size - 30),
        lambda path: os.truncate(path, 100),
        lambda path: os.truncate(path, 0),
        lambda path: path.unlink(),
    ],
    ids=["data", "trailer", "cut off", "emptied", "removed"],
)
def test_all_corruption_is_detected_reported_and_never_served(
    store: FileStore, disk: Path, harm: Callable[[Path], None], is_warm: bool
) -> None:
    intact, bad = put(store).handle, put(store).handle
    store.changes.acknowledge(store.changes.batch(10))
    if is_warm:
        cache_descriptor(store, bad)
    path = path_of(disk, bad)
    harm(path)
    was_there = path.exists()
    assert lap_of(store, disk) == 1
    assert store.handles() == [intact]
    assert store.changes.batch(10).corrupt == (bad,)
    assert len(quarantined(disk)) == was_there
    assert store.disks()[0].quarantined_count == was_there
    assert lap_of(store, disk) == 0


def test_intact_replicas_are_kept_and_counted(store: FileStore, disk: Path) -> None:
    handles = [put(store).handle for _ in range(3)]
    scrubbing = Scrubbing(store, disk)
    assert scrubbing.scrubber.run_once() == 0
    assert store.handles() == sorted(handles)
    status = scrubbing.scrubber.status()
    assert (status.verified_count, status.verified_size) == (3, 3 * len(DATA))
    assert (status.corrupt_count, status.lap_progress) == (0, 1.0)
    assert status.last_lap_ms == scrubbing.clock.wall_ms()


def test_scrub_bypasses_the_page_cache(store: FileStore, disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    put(store)
    dropped: list[tuple[int, int]] = []
    monkeypatch.setattr(
        "dfs.chunk.storage.scrubber.drop_pages", lambda _fd, offset, size: dropped.append((offset, size))
    )
    assert lap_of(store, disk) == 0
    assert dropped == [(0, len(DATA)), (0, len(DATA))], "pages are dropped before and after the read"
    store.verify(store.handles()[0])
    assert len(dropped) == 2, "verification on request may use the page cache"


def test_failed_disk_does_not_abort_the_pass(store: FileStore, disk: Path) -> None:
    handles = [put(store).handle for _ in range(3)]
    scrubbing = Scrubbing(store, disk)
    store.data_disks[0].fail("it smokes")
    assert scrubbing.scrubber.run_once() == 0
    assert store.changes.batch(10).removed == tuple(handles)


# --- rate limiting ------------------------------------------------------------------------------------------


def test_rate_limit_is_respected(memory: MemoryStore, tmp_path: Path) -> None:
    for _ in range(10):
        put(memory, bytes(RATE))
    scrubbing = Scrubbing(memory, tmp_path)
    begun_s = scrubbing.clock.monotonic()
    assert scrubbing.scrubber.run_once() == 0
    lasted_s = scrubbing.clock.monotonic() - begun_s
    assert lasted_s == pytest.approx(10 * (RATE + FILE_COST) / RATE, abs=1.5)


def test_scrubber_yields_to_load_for_a_bounded_time(memory: MemoryStore, tmp_path: Path) -> None:
    put(memory)
    for streams, waits_s in ((BUSY_STREAMS - 1, 0.0), (BUSY_STREAMS, BUSY_WAIT_MAX_S)):
        scrubbing = Scrubbing(memory, tmp_path)
        scrubbing.busy_streams = streams
        begun_s = scrubbing.clock.monotonic()
        assert scrubbing.scrubber.run_once() == 0
        assert scrubbing.clock.monotonic() - begun_s == pytest.approx(waits_s, abs=1.0)
        assert scrubbing.scrubber.status().verified_count == 1


def test_rate_too_low_for_the_period_is_logged(
    memory: MemoryStore, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    put(memory, bytes(RATE))
    Scrubbing(memory, tmp_path, period_s=1.0).scrubber.run_once()
    assert "scrub_rate_too_low" in [record.message for record in caplog.records]


# --- scheduling ---------------------------------------------------------------------------------------------


def test_next_pass_starts_one_period_later_across_restarts(memory: MemoryStore, tmp_path: Path) -> None:
    put(memory, bytes(RATE))
    scrubbing = Scrubbing(memory, tmp_path)
    assert scrubbing.scrubber.due_in_s() == 0.0
    scrubbing.scrubber.run_once()
    for scrubber in (scrubbing.scrubber, scrubbing.make(memory, tmp_path)):
        assert scrubber.due_in_s() == pytest.approx(PERIOD_S, abs=2.0)
        assert scrubber.status().last_lap_ms > 0
    scrubbing.clock.step_wall(-(10**6))
    assert scrubbing.scrubber.due_in_s() == PERIOD_S, "a backward clock step delays by at most one period"
    scrubbing.clock.advance(PERIOD_S)
    assert scrubbing.scrubber.due_in_s() == 0.0


@pytest.mark.guarantee("Corruption is found without reads")
def test_restart_resumes_the_pass(memory: MemoryStore, tmp_path: Path) -> None:
    handles = sorted(put(memory).handle for _ in range(5))
    scrubbing = Scrubbing(memory, tmp_path)
    verified: list[ChunkHandle] = []
    stop = threading.Event()
    verify = memory.verify

    def counted(handle: ChunkHandle, pace: Callable[[int], None] | None = None) -> bool:
        if len(verified) == 2 and not stop.is_set():
            stop.set()
        is_good = verify(handle, pace)
        verified.append(handle)
        return is_good

    memory.verify = counted  # type: ignore[method-assign]
    scrubbing.scrubber.run(stop)
    assert verified == handles[:2], "the stop interrupted the third replica"
    again = scrubbing.make(memory, tmp_path)
    assert again.due_in_s() == 0.0
    again.run_once()
    assert verified[2:] == handles[2:]
    late = put(memory).handle
    again.run_once()
    assert verified[5:] == sorted([*handles, late])


@pytest.mark.parametrize("text", ["", "{", '{"verified":"zz"}', '{"verified":5}', "x" * 10_000])
def test_unreadable_position_starts_a_new_pass(memory: MemoryStore, tmp_path: Path, text: str) -> None:
    (tmp_path / POSITION_FILE).write_text(text)
    put(memory)
    scrubbing = Scrubbing(memory, tmp_path)
    assert scrubbing.scrubber.due_in_s() == 0.0
    scrubbing.scrubber.run_once()
    assert scrubbing.scrubber.status().verified_count == 1


def test_newest_position_wins_and_write_errors_are_ignored(memory: MemoryStore, tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b", tmp_path / "gone"]
    for disk in disks[:2]:
        disk.mkdir()
    files = PositionFiles(lambda: disks)
    position = files.load()
    position.verified, position.saved_ms = "ab" * 16, 5
    files.save(position)
    (disks[0] / POSITION_FILE).write_text('{"verified":"cd","saved_ms":4}')
    assert files.load() == position


def test_disabled_scrubber_verifies_nothing_and_warns(store: FileStore, caplog: pytest.LogCaptureFixture) -> None:
    put(store)
    scrub = ServerScrub(store, replace(CONFIG, scrub_period_s=0.0), lambda: 0)
    scrub.scrubbers[store.data_disks[0]].run(threading.Event())
    assert (scrub.status().verified_count, scrub.status().overdue_s) == (0, 0.0)
    assert "scrubbing_off" in [record.message for record in caplog.records]


def test_exception_on_one_replica_does_not_abort_the_pass(memory: MemoryStore, tmp_path: Path) -> None:
    first, *others = sorted(put(memory).handle for _ in range(3))
    verified, verify = [], memory.verify

    def raise_bug(handle: ChunkHandle, pace: Callable[[int], None] | None = None) -> bool:
        if handle == first:
            raise ZeroDivisionError
        verified.append(handle)
        return verify(handle, pace)

    memory.verify = raise_bug  # type: ignore[method-assign]
    scrubber = Scrubbing(memory, tmp_path).scrubber
    assert scrubber.run_once() == 0
    assert verified == others
    assert scrubber.status().verified_count == 2
    assert scrubber.status().last_lap_ms != 0, "the pass finished"


# --- the default rate, and several disks --------------------------------------------------------------------


def pass_s(scrubbing: Scrubbing) -> float:
    begun_s = scrubbing.clock.monotonic()
    scrubbing.scrubber.run_once()
    return scrubbing.clock.monotonic() - begun_s


@pytest.mark.guarantee("Corruption is found without reads")
@pytest.mark.parametrize("streams", [0, 100], ids=["idle", "busy"])
@pytest.mark.parametrize(("count", "size"), [(30, RATE), (400, 10)], ids=["large", "small"])
def test_default_rate_keeps_the_period(
    memory: MemoryStore, tmp_path: Path, streams: int, count: int, size: int
) -> None:
    for _ in range(count):
        put(memory, bytes(size))
    scrubbing = Scrubbing(memory, tmp_path, period_s=10.0, is_limited=False)
    scrubbing.busy_streams = streams
    assert pass_s(scrubbing) == pytest.approx(PASS_SHARE * 10.0, abs=0.6)
    assert scrubbing.scrubber.status().verified_count == count


def test_default_rate_has_a_minimum(memory: MemoryStore, tmp_path: Path) -> None:
    for _ in range(10):
        put(memory, bytes(RATE))
    assert pass_s(Scrubbing(memory, tmp_path, is_limited=False)) == pytest.approx(10.0, abs=1.0)


def test_late_pass_catches_up_and_is_overdue_until_it_ends(memory: MemoryStore, tmp_path: Path) -> None:
    for _ in range(30):
        put(memory, bytes(RATE))
    scrubbing = Scrubbing(memory, tmp_path, period_s=10.0, is_limited=False)
    scrubbing.clock.advance(100.0)
    assert scrubbing.scrubber.status().overdue_s == 0, "a new disk"
    scrubbing.clock.advance(19.0 - pass_s(scrubbing))
    assert scrubbing.scrubber.status().overdue_s == 0
    scrubbing.clock.advance(11.0)
    scrubbing.scrubber = scrubbing.make(memory, tmp_path, period_s=10.0)
    assert scrubbing.scrubber.due_in_s() == 0.0
    assert scrubbing.scrubber.status().overdue_s == pytest.approx(30.0, abs=0.1)
    assert pass_s(scrubbing) == pytest.approx(PASS_SHARE * 10.0 / CATCH_UP_FACTOR, abs=0.3)
    assert scrubbing.scrubber.status().overdue_s == 0


def test_first_pass_that_takes_too_long_is_overdue(memory: MemoryStore, tmp_path: Path) -> None:
    for _ in range(5):
        put(memory, bytes(RATE))
    scrubbing, seen = Scrubbing(memory, tmp_path, period_s=1.0), set[bool]()
    scrubbing.scrubber.wait = lambda *it: seen.add(scrubbing.scrubber.status().overdue_s > 0) or scrubbing.wait(*it)
    scrubbing.scrubber.run_once()
    assert seen == {False, True}


@pytest.fixture
def two_disks(tmp_path: Path) -> Iterator[FileStore]:
    """A store with four replicas of RATE bytes on each of two disks."""
    paths = [tmp_path / "a", tmp_path / "b"]
    with closing(FileStore(paths, "test", disk_reserve=0, fsync=False, probe=roomy, clock=FakeClock())) as opened:
        for _ in range(8):
            put(opened, bytes(RATE))
        yield opened


def server_scrub(store: FileStore, config: ClusterConfig = CONFIG) -> tuple[ServerScrub, list[Scrubber]]:
    scrub = ServerScrub(store, config, lambda: 0)
    for scrubber in scrub.scrubbers.values():
        scrubber.wait = lambda _stop, seconds: bool(store.clock.advance(seconds))
    return scrub, list(scrub.scrubbers.values())


def test_server_is_as_overdue_as_its_worst_working_disk(two_disks: FileStore) -> None:
    scrub, (first, second) = server_scrub(two_disks)
    first.run_once()
    assert (scrub.status().verified_count, scrub.status().lap_progress, scrub.status().last_lap_ms) == (4, 0.5, 0)
    two_disks.clock.advance(3 * PERIOD_S)
    second.run_once()
    assert scrub.status().overdue_s == pytest.approx(3 * PERIOD_S, abs=5)
    two_disks.data_disks[0].fail("it smokes")
    assert (scrub.status().verified_count, scrub.status().overdue_s) == (8, 0)


@pytest.mark.parametrize("is_set", [True, False])
def test_only_a_configured_rate_is_shared_by_the_disks(two_disks: FileStore, is_set: bool) -> None:
    config = replace(CONFIG, scrub_rate=RATE, unset_rates=frozenset(() if is_set else ("scrub_rate",)))
    _, (first, second) = server_scrub(two_disks, config)
    first.run_once()  # it ends in debt for its last read
    begun_s = two_disks.clock.monotonic()
    second.run_once()
    assert two_disks.clock.monotonic() - begun_s == pytest.approx(4.25 if is_set else 3.25, abs=0.1)


def test_each_disk_resumes_from_a_position_of_the_whole_server(two_disks: FileStore) -> None:
    """Earlier releases store the same position on all disks."""
    handles, now_ms = two_disks.handles(), two_disks.clock.wall_ms()
    for disk in two_disks.data_disks:
        text = f'{{"verified":"{handles[2].hex()}","lap_began_ms":{now_ms},"saved_ms":{now_ms}}}'
        (disk.path / POSITION_FILE).write_text(text)
    scrub, scrubbers = server_scrub(two_disks)
    for scrubber in scrubbers:
        scrubber.run_once()
    assert scrub.status().verified_count == 5
