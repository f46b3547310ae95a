"""Does the next log entry wait for those who will come, for them only, and never for long?"""

from __future__ import annotations

from dfs.raft.batching import BATCH_WAIT_S, LEFT_OUT_MAX, BatchDelay

SLOW_S, FAST_S = 2 * BATCH_WAIT_S, 0.5 * BATCH_WAIT_S


def after_an_entry(decided: int, waiting: int, *, took_s: float = SLOW_S) -> tuple[BatchDelay, bool]:
    """Return what there is after an entry of so many changes, during which others came, and whether it waits."""
    delay = BatchDelay()
    delay.entry_made(10.0)
    delay.decided(decided)
    return delay, delay.all_applied(waiting, 10.0 + took_s)


def test_those_who_were_just_answered_are_waited_for() -> None:
    delay, is_waiting = after_an_entry(5, 3)
    assert is_waiting
    assert not delay.is_enough(7)
    assert delay.is_enough(8)


def test_a_caller_that_was_alone_never_waits() -> None:
    delay, is_waiting = after_an_entry(1, 0)
    assert not is_waiting
    assert delay.is_enough(1)


def test_after_a_quick_entry_they_are_waited_for_as_long_as_they_come() -> None:
    delay, is_waiting = after_an_entry(5, 3, took_s=FAST_S)
    assert is_waiting
    for _ in range(100):
        assert delay.is_enough(8)
        delay.entry_made(20.0)
        delay.decided(8)
        assert delay.all_applied(0, 20.0 + FAST_S), "all came in time: they are waited for again"


def test_who_does_other_things_in_between_is_waited_for_ever_more_seldom_and_never_given_up() -> None:
    delay = BatchDelay()
    waits = []
    for number in range(1000):
        delay.entry_made(20.0)
        delay.decided(3)
        if delay.all_applied(1, 20.0 + FAST_S):
            waits.append(number)
            delay.waited()
        assert delay.is_enough(1)
    assert waits[:5] == [0, 2, 6, 14, 30]
    assert waits[-1] - waits[-2] == LEFT_OUT_MAX + 1
    delay.entry_made(20.0)
    delay.decided(3)
    assert delay.all_applied(1, 20.0 + SLOW_S), "an entry as slow as the wait is worth it anyway"
    delay.entry_made(21.0)  # with all four: they came
    delay.decided(4)
    while not delay.all_applied(0, 21.0 + FAST_S):
        delay.entry_made(21.0)
        delay.decided(4)
    delay.entry_made(22.0)
    delay.decided(4)
    assert delay.all_applied(0, 22.0 + FAST_S)


def test_who_does_not_come_is_not_waited_for_again() -> None:
    delay, _ = after_an_entry(5, 3)
    delay.waited()
    assert delay.is_enough(3)
    delay.entry_made(11.0)
    delay.decided(3)
    assert delay.all_applied(0, 11.0 + SLOW_S)
    assert delay.is_enough(3)


def test_entries_that_are_on_their_way_together_count_as_one() -> None:
    delay = BatchDelay()
    delay.entry_made(10.0)
    delay.entry_made(10.0 + FAST_S)
    delay.decided(2)
    delay.decided(2)
    assert delay.all_applied(0, 10.0 + SLOW_S)
    assert not delay.is_enough(3)
    assert delay.is_enough(4)


def test_without_an_entry_of_own_changes_nobody_waits() -> None:
    delay = BatchDelay()
    assert not delay.all_applied(0, 10.0)
    assert delay.is_enough(1)
    delay.entry_made(10.0)
    delay.decided(4)
    assert delay.all_applied(0, 10.0 + SLOW_S)
    assert not delay.all_applied(0, 10.0 + 2 * SLOW_S)  # told already: the wait that goes on is not begun anew
