"""The client's estimate of its link, and the limit on streams."""

from contextlib import ExitStack

import pytest

from dfs.client.rpc import link as module
from dfs.client.rpc.link import CONFIRM_S, FAST_SPEED, PROBE_S, SLOW_S, STREAM_SPEED, Link


class Full(Exception):
    pass


def refuse():
    raise Full


class Clock:
    now_s = 1000.0

    def monotonic(self):
        return self.now_s


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(module, "time", clock := Clock())
    return clock


def admitted(link, stack, wanted=20):
    for count in range(wanted):
        try:
            stack.enter_context(link.stream(refuse))
        except Full:
            return count
    return wanted


def report_twice(link, address="a:1", size=1000):
    link.record_slow(address, size, 1.0)
    module.time.now_s += 1.0
    link.record_slow(address, size, 1.0)


def test_two_streams_probe_the_link_for_a_limited_time(clock):
    link = Link()
    with ExitStack() as stack:
        assert admitted(link, stack) == 2
        clock.now_s += PROBE_S
        assert admitted(link, stack) == 20


def test_the_first_finished_stream_ends_the_probe(clock):
    with (link := Link()).stream(refuse):
        pass
    with ExitStack() as stack:
        assert admitted(link, stack) == 20


@pytest.mark.parametrize(("speed", "more"), [(1000, 0), (STREAM_SPEED, 0), (3 * STREAM_SPEED, 4)])
def test_a_slow_link_gets_streams_by_its_speed(clock, speed, more):
    link = Link()
    with ExitStack() as stack:
        assert admitted(link, stack) == 2
        clock.now_s += PROBE_S
        report_twice(link, size=speed)
        assert admitted(link, stack) == more


def test_simultaneous_reports_are_taken_for_pauses(clock):
    link = Link()
    for _ in range(3):
        link.record_slow("a:1", 1000, 1.0)
        link.record_slow("b:1", 1000, 1.0)
        assert not link.is_slow
        clock.now_s += CONFIRM_S + 1


def test_the_link_is_slow_until_a_large_transfer_is_fast_or_time_has_passed(clock):
    report_twice(link := Link())
    link.record_finished(FAST_SPEED // 2, 0.001)
    link.record_finished(FAST_SPEED, 2.0)
    assert link.is_slow
    link.record_finished(FAST_SPEED, 0.5)
    assert not link.is_slow
    report_twice(link)
    clock.now_s += SLOW_S
    assert not link.is_slow


def test_a_server_is_blamed_only_while_no_other_is_slow(clock):
    report_twice(link := Link())
    assert link.may_blame("a:1")
    report_twice(link, "b:1")
    assert not link.may_blame("a:1")
    assert not link.may_blame("b:1")
    assert link.is_congested


def test_a_server_is_not_blamed_behind_a_proxy(clock):
    report_twice(link := Link())
    assert not link.is_congested
    report_twice(link := Link(has_proxy=True))
    assert not link.may_blame("a:1")


def test_a_late_transfer_is_excused_while_others_move_but_not_forever(clock):
    link, due_s = Link(), clock.now_s
    assert link.excuse(due_s) == due_s
    report_twice(link)
    assert link.excuse(due_s) == clock.now_s + module.QUEUE_DELAY_S
    clock.now_s += module.EXCUSE_MAX_S
    report_twice(link)
    assert link.excuse(due_s) == due_s + module.EXCUSE_MAX_S
