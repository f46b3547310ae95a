"""Tests for clocks and deadlines."""

import time

import pytest

import dfs.runtime.clock
from dfs.errors import DeadlineExceeded
from dfs.runtime.clock import SYSTEM_CLOCK, TICK_S, Clock, Deadline, Pauses, StallTimeout, boot_s, running_s
from dfs.testing.clock import FakeClock


def test_fake_clock_advances_only_on_request() -> None:
    clock: Clock = FakeClock()
    before = (clock.monotonic(), clock.wall_ms())
    assert (clock.monotonic(), clock.wall_ms()) == before


def test_fake_clock_moves_both_times_and_never_back() -> None:
    clock = FakeClock(monotonic_s=10, wall_ms=1000)
    clock.advance(2.5)
    assert (clock.monotonic(), clock.wall_ms()) == (12.5, 3500)
    with pytest.raises(ValueError, match="cannot go backward"):
        clock.advance(-1)


def test_wall_clock_step_does_not_affect_monotonic_time() -> None:
    clock = FakeClock(monotonic_s=10, wall_ms=5000)
    clock.step_wall(-2)
    assert (clock.monotonic(), clock.wall_ms()) == (10, 3000)


def test_system_clock_does_not_go_back() -> None:
    first, second = SYSTEM_CLOCK.monotonic(), SYSTEM_CLOCK.monotonic()
    assert second >= first
    assert SYSTEM_CLOCK.wall_ms() > 1_700_000_000_000


def test_boot_clock_is_never_behind_the_monotonic_clock() -> None:
    first, awake_s = boot_s(), time.monotonic()
    assert boot_s() >= first
    if hasattr(time, "CLOCK_BOOTTIME"):
        assert first == pytest.approx(time.clock_gettime(time.CLOCK_BOOTTIME), abs=60)
        assert boot_s() >= awake_s


def test_expired_deadline_reports_the_activity() -> None:
    deadline = Deadline(time.monotonic() - 1)
    assert deadline.has_passed
    assert deadline.remaining_s() == 0.0
    with pytest.raises(DeadlineExceeded, match="while counting sheep"):
        deadline.check("counting sheep")


def test_derived_deadline_is_never_later_than_the_original() -> None:
    whole = Deadline.after(1000)
    assert not whole.has_passed
    assert whole.no_later_than(5000).at_s == whole.at_s
    assert whole.no_later_than(10).at_s < whole.at_s
    assert 0 < whole.no_later_than(10).check("waiting") <= 10


@pytest.fixture
def watched(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """A fake clock in a process that watches for pauses."""
    clock = FakeClock()
    monkeypatch.setattr("dfs.runtime.clock.time", clock)
    monkeypatch.setattr("dfs.runtime.clock.PAUSES", Pauses())
    run_for(clock, TICK_S)
    return clock


def run_for(clock: FakeClock, seconds: float) -> None:
    for _ in range(round(seconds / TICK_S)):
        clock.advance(TICK_S)
        dfs.runtime.clock.PAUSES.tick()


def after(clock: FakeClock, seconds: float) -> Deadline:
    return Deadline(clock.monotonic() + seconds, set_s=clock.monotonic())


def test_a_pause_does_not_count_against_a_deadline(watched: FakeClock) -> None:
    began_s, deadline, expired = watched.monotonic(), after(watched, 30), after(watched, 5)
    run_for(watched, 10)
    watched.advance(3600)
    assert deadline.check("waiting") == 20, "also before the next tick"
    dfs.runtime.clock.PAUSES.tick()
    later = after(watched, 30)
    assert (deadline.remaining_s(), later.remaining_s(), running_s(began_s)) == (20, 30, 10)
    assert deadline.no_later_than(60).at_s == watched.monotonic() + 20
    assert expired.has_passed
    run_for(watched, 20)
    assert deadline.has_passed


def test_a_pause_is_no_stall_and_does_not_lengthen_later_stalls(watched: FakeClock) -> None:
    timeout = StallTimeout(watched.monotonic() + 5, 5, set_s=watched.monotonic())
    watched.advance(3600)
    assert timeout.check("waiting") == 5
    timeout.received(1)
    run_for(watched, 5 + TICK_S)
    assert timeout.has_passed


def test_a_process_that_does_not_watch_has_no_pauses(watched: FakeClock) -> None:
    deadline = after(watched, 30)
    dfs.runtime.clock.PAUSES.stop()
    watched.advance(30)
    assert deadline.has_passed
