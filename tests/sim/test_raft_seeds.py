"""Tests that simulated masters keep Raft's invariants and every acknowledged change under seeded faults.

The real Raft code and state machine run on virtual machines, disks and networks (see tests/support/sim/raft/world.py).
test_raft_mutations.py checks that the simulation can detect violations.
"""

import gc
from collections.abc import Iterator

import pytest

from dfs.raft import node
from tests.support.sim.raft.partial_failures import PARTIAL_FAILURES
from tests.support.sim.raft.plan import MEMBERS_FIRST, Plan
from tests.support.sim.raft.simulation import run

pytestmark = pytest.mark.long

SEEDS = range(10)  # test_raft_mutations.py runs 20 others, and `make sim-raft` any number
REPLAYED = 6


@pytest.fixture(autouse=True)
def _collect() -> Iterator[None]:
    yield
    gc.collect()  # a run leaves reference cycles and disables the collector


def test_rollback_is_detected_in_simulation_although_the_term_has_increased() -> None:
    """The rolled-back master first connects to the peer that remembers less of its log."""
    assert not run(600349).failure


def test_master_that_restarts_on_a_full_disk_rejoins() -> None:
    assert not run(97404).failure


@pytest.mark.full
@pytest.mark.timeout(600)
def test_seeds_keep_all_invariants_and_replay_exactly() -> None:
    outcomes = [run(seed) for seed in SEEDS]
    assert [(one.seed, one.failure) for one in outcomes if one.failure] == []
    assert sum(one.done for one in outcomes) > 500, "the clients made progress"
    assert sum(len(one.faults) for one in outcomes) > 10, "faults were injected"
    assert len({one.digest for one in outcomes}) == len(SEEDS), "all runs differ"
    first, second = outcomes[REPLAYED], run(REPLAYED)
    assert (first.digest, first.steps, first.done) == (second.digest, second.steps, second.done)


@pytest.mark.guarantee("Masters change without an outage")
@pytest.mark.timeout(600)
def test_seeds_with_membership_changes_keep_all_invariants() -> None:
    """All seeds but the first two found bugs.

    They were a false rollback, a refused restart, a change in a term not yet on disk, and a peer never dialed.
    """
    outcomes = [run(MEMBERS_FIRST + number) for number in (1, 13, 17, 122, 1363, 3440)]
    assert [(one.seed, one.failure) for one in outcomes if one.failure] == []
    assert all(any(one.faults.get(change) for one in outcomes) for change in ("add", "remove", "move"))
    assert run(outcomes[0].seed).digest == outcomes[0].digest


def test_plans_of_seeds_cover_both_sizes_and_every_fault() -> None:
    plans = [Plan.of(seed) for seed in range(200)]
    assert {plan.size for plan in plans} == {3, 5}
    assert {plan.profile for plan in plans} == {"mixed", "power", "laggards", "minorities", "elections", "mistakes"}
    assert {fault for plan in plans for fault in plan.faults} >= {"power_all", "power_in_write", "one_way", "disk_full"}


def test_seeds_with_partial_failures_keep_all_invariants_and_replay_exactly() -> None:
    outcomes = [run(seed) for seed in (23, MEMBERS_FIRST)]
    assert [(one.seed, one.failure) for one in outcomes if one.failure] == []
    assert all(one.faults.keys() & set(PARTIAL_FAILURES) for one in outcomes)
    assert run(outcomes[0].seed).digest == outcomes[0].digest


@pytest.mark.parametrize("seed", range(4))
def test_disk_probes_and_spaced_checkpoints_keep_the_guarantees(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other runs are too short, and their states too small, for either."""
    monkeypatch.setattr(node, "DISK_PROBE_S", 0.3)
    monkeypatch.setattr(node, "SMALL_STATE_SIZE", 1024)
    assert not run(seed).failure
