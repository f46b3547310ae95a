"""Tests of the hedge delay and the budget for hedged reads."""

import pytest

from dfs.client.read.chunks import (
    BURST_MAX,
    HEDGE_DELAY_FACTOR,
    HEDGE_DELAY_MAX_S,
    HEDGE_DELAY_MIN_S,
    SAMPLES_MIN,
    SHARE_MAX,
    SIZE_CLASSES,
    Hedging,
)

SMALL = 4096
LARGE = SIZE_CLASSES[-1] + 1


def record(hedging: Hedging, size: int, *times_s: float) -> None:
    for taken_s in times_s:
        hedging.answered(size, taken_s)


def test_hedge_delay_starts_at_maximum() -> None:
    hedging = Hedging()
    record(hedging, SMALL, *[0.0001] * (SAMPLES_MIN - 1))
    assert hedging.patience_s(SMALL) == HEDGE_DELAY_MAX_S


def test_hedge_delay_follows_high_quantile() -> None:
    hedging = Hedging()
    record(hedging, SMALL, *([0.05] * 90 + [0.08] * 10) * 2)
    assert hedging.patience_s(SMALL) == pytest.approx(HEDGE_DELAY_FACTOR * 0.08)
    record(hedging, SMALL, *[0.0001] * 400)
    assert hedging.patience_s(SMALL) == HEDGE_DELAY_MIN_S, "the delay has a lower bound"


def test_rare_outlier_does_not_raise_hedge_delay() -> None:
    hedging = Hedging()
    record(hedging, SMALL, *([0.02] * 99 + [5.0]) * 2)
    assert hedging.patience_s(SMALL) == pytest.approx(HEDGE_DELAY_FACTOR * 0.02)


def test_size_classes_have_separate_delays() -> None:
    hedging = Hedging()
    record(hedging, LARGE, *[0.1] * 100)
    assert hedging.patience_s(SMALL) == HEDGE_DELAY_MAX_S
    assert hedging.patience_s(LARGE) == pytest.approx(HEDGE_DELAY_FACTOR * 0.1)


def test_hedge_delay_grows_when_cluster_slows() -> None:
    hedging = Hedging()
    record(hedging, SMALL, *[0.02] * 200)
    for _ in range(400):  # every reply is late, so the time waited is recorded
        record(hedging, SMALL, hedging.patience_s(SMALL))
    assert hedging.patience_s(SMALL) == HEDGE_DELAY_MAX_S


def test_hedged_reads_stay_within_budget() -> None:
    hedging = Hedging()
    sent = 0
    for _ in range(2000):
        hedging.answered(SMALL, 0.1)
        sent += hedging.take()
    assert BURST_MAX <= sent <= BURST_MAX + 2000 * SHARE_MAX


def test_an_unused_budget_does_not_pile_up() -> None:
    hedging = Hedging()
    record(hedging, SMALL, *[0.001] * 10_000)
    assert sum(hedging.take() for _ in range(100)) == BURST_MAX
