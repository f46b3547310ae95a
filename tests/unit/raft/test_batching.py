"""Tests of the adaptive batching delay."""

from dfs.raft.batching import BACKOFF_MAX, BATCH_WAIT_S, BatchDelay

SLOW_S, FAST_S = 2 * BATCH_WAIT_S, 0.5 * BATCH_WAIT_S


def after_an_entry(decided: int, waiting: int, *, took_s: float = SLOW_S) -> tuple[BatchDelay, bool]:
    """Complete one entry while other commands are queued; return the delay state and whether the next entry waits."""
    delay = BatchDelay()
    delay.entry_made(10.0)
    delay.decided(decided)
    return delay, delay.all_applied(waiting, 10.0 + took_s)


def test_next_entry_waits_for_recently_answered_clients() -> None:
    delay, is_waiting = after_an_entry(5, 3)
    assert is_waiting
    assert not delay.is_enough(7)
    assert delay.is_enough(8)


def test_single_client_never_waits() -> None:
    delay, is_waiting = after_an_entry(1, 0)
    assert not is_waiting
    assert delay.is_enough(1)


def test_delay_continues_after_fast_entries_while_it_pays_off() -> None:
    delay, is_waiting = after_an_entry(5, 3, took_s=FAST_S)
    assert is_waiting
    for _ in range(100):
        assert delay.is_enough(8)
        delay.entry_made(20.0)
        delay.decided(8)
        assert delay.all_applied(0, 20.0 + FAST_S), "all commands arrived in time, so the delay applies again"


def test_delay_backs_off_exponentially_up_to_a_limit() -> None:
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
    assert waits[-1] - waits[-2] == BACKOFF_MAX + 1
    delay.entry_made(20.0)
    delay.decided(3)
    assert delay.all_applied(1, 20.0 + SLOW_S), "the delay always applies after a slow entry"
    delay.entry_made(21.0)  # all four commands arrived in time
    delay.decided(4)
    while not delay.all_applied(0, 21.0 + FAST_S):
        delay.entry_made(21.0)
        delay.decided(4)
    delay.entry_made(22.0)
    delay.decided(4)
    assert delay.all_applied(0, 22.0 + FAST_S)


def test_delay_ends_after_a_timeout() -> None:
    delay, _ = after_an_entry(5, 3)
    delay.waited()
    assert delay.is_enough(3)
    delay.entry_made(11.0)
    delay.decided(3)
    assert delay.all_applied(0, 11.0 + SLOW_S)
    assert delay.is_enough(3)


def test_concurrent_entries_count_as_one_batch() -> None:
    delay = BatchDelay()
    delay.entry_made(10.0)
    delay.entry_made(10.0 + FAST_S)
    delay.decided(2)
    delay.decided(2)
    assert delay.all_applied(0, 10.0 + SLOW_S)
    assert not delay.is_enough(3)
    assert delay.is_enough(4)


def test_no_delay_without_a_proposed_entry() -> None:
    delay = BatchDelay()
    assert not delay.all_applied(0, 10.0)
    assert delay.is_enough(1)
    delay.entry_made(10.0)
    delay.decided(4)
    assert delay.all_applied(0, 10.0 + SLOW_S)
    assert not delay.all_applied(0, 10.0 + 2 * SLOW_S)  # a delay in progress is not restarted
