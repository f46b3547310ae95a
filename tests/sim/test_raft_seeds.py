"""Do simulated masters keep every rule of Raft and every acknowledged change, whatever a seed does to them?

The real Raft code and the real state machine on virtual machines, disks and network (tests/support/raft/world.py says
what is real). test_raft_mutations.py asks whether these seeds would notice if they did not.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest

from tests.support.raft.plan import Plan
from tests.support.raft.simulation import run

SEEDS = range(10)  # test_raft_mutations.py runs 20 others, and `make sim` any number
REPLAYED = 6


@pytest.fixture(autouse=True)
def _collect() -> Iterator[None]:
    yield
    gc.collect()  # a run leaves cycles, and collects nothing itself


def test_a_disk_set_back_is_noticed_though_its_term_has_grown() -> None:
    """It met first the master that remembers less of it."""
    assert not run(600349).failure


@pytest.mark.timeout(600)
def test_seeds_keep_all_rules_and_replay_exactly() -> None:
    outcomes = [run(seed) for seed in SEEDS]
    assert [(one.seed, one.failure) for one in outcomes if one.failure] == []
    assert sum(one.done for one in outcomes) > 500, "the clients got something done"
    assert sum(len(one.faults) for one in outcomes) > 10, "and things went wrong meanwhile"
    assert len({one.digest for one in outcomes}) == len(SEEDS), "no two are alike"
    first, second = outcomes[REPLAYED], run(REPLAYED)
    assert (first.digest, first.steps, first.done) == (second.digest, second.steps, second.done)


def test_plans_of_seeds_cover_both_sizes_and_every_fault() -> None:
    plans = [Plan.of(seed) for seed in range(200)]
    assert {plan.size for plan in plans} == {3, 5}
    assert {plan.temper for plan in plans} == {"mixed", "power", "laggards", "minorities", "elections", "mistakes"}
    assert {fault for plan in plans for fault in plan.faults} >= {"power_all", "power_in_write", "one_way", "disk_full"}
