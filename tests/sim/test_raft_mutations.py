"""Tests that the simulation detects the removal of each safety mechanism (tests/support/sim/raft/mutations.py).

`KILLERS` maps each mutation to a seed that detects it. A change to the masters' timing or to the plans can invalidate a
seed. The test then searches from seed 0, which is slow, so update the table with the output of
`python -m tests.support.sim.raft --mutation all --count 2000`, with `--members` for the membership rules.
"""

import gc
from collections.abc import Iterator
from functools import cache

import pytest

from tests.support.sim.raft import __main__ as simulate
from tests.support.sim.raft.mutations import MUTATIONS, run_mutated
from tests.support.sim.raft.plan import MEMBERS_FIRST
from tests.support.sim.raft.simulation import run

pytestmark = pytest.mark.full

SEARCHED = 2000  # every mutation must be detected within this many seeds
KILLERS = {
    "journal_not_synced": 0,
    "directories_not_synced": 0,
    "checkpoint_not_synced": 23,
    "adopted_tail_not_synced": 34_111,  # rare; search among the plans with few faults besides disk_error and power_all
    "records_without_crc": 519,
    "truncation_not_recorded": 0,
    "messages_before_disk": 0,
    "own_disk_not_awaited": 2,
    "term_and_vote_in_memory": 0,
    "vote_in_memory": 3_336,  # the first seed that is known to detect it; the fallback search would find none
    "votes_counted_per_message": 29,
    "election_without_prevote": 2,
    "votes_despite_live_leader": 2,
    "stale_senders_not_answered": 98,
    "resent_entries_truncate": 1,
    "replies_without_term": 3,
    "checkpoint_piece_commits": 22,
    "mismatch_commits_the_tail": 0,
    "leader_stays_without_quorum": 2,
    "read_without_round": 149,
    "read_before_own_entry": 6,
    "waiters_not_failed": 1,
    "resent_calls_run_again": 16,
    "entries_after_checkpoint_dropped": 25,
    "older_checkpoint_installed": 1_246,
    "empty_master_votes": 82,
    "old_disk_accepted": 118,
    "joining_disk_not_recorded": 2,
    "copy_keeps_its_vote": 2,
    "file_may_lack_a_master": 21,
    "commit_mark_ahead": 27,
    "sleep_not_counted": 32,
    "set_back_disk_accepted": 2,
    "members_before_own_entry": 1_000_019,
    "two_changes_at_once": 1_000_002,
    "change_of_old_members": 1_000_001,
    "members_when_applied": 1_000_000,
    "members_kept_after_truncation": 1_000_016,
    "members_not_in_checkpoint": 1_000_000,
    "members_of_now_in_checkpoint": 1_000_000,
    "file_beats_log": 1_000_001,
    "learner_counts": 1_000_000,
    "learner_campaigns": 1_000_003,
    "strangers_votes_count": 1_000_000,
    "round_of_old_members": 1_000_000,
    "vote_before_catching_up": 1_000_000,
    "change_without_quorum": 1_000_000,
    "change_while_joining": 1_000_007,
    "leader_removes_itself": 1_000_001,
    "stranger_refused": 1_000_000,
    "join_by_own_file": 1_000_015,
    "reused_name_refused": 1_000_006,
    "hanging_leader_stays": 23,
    "slow_leader_always_yields": 7,
}


@pytest.fixture(autouse=True)
def _collect() -> Iterator[None]:
    yield
    gc.collect()  # a run leaves reference cycles and disables the collector


@cache
def failure_of(seed: int) -> str | None:
    """Return the failure of a seed without any mutation; cached because several mutations share a seed."""
    return run(seed).failure


def test_every_mutation_has_a_detecting_seed() -> None:
    assert list(KILLERS) == list(MUTATIONS)


@pytest.mark.parametrize("name", KILLERS)
@pytest.mark.timeout(900)
def test_simulation_detects_mutation(name: str) -> None:
    first = MEMBERS_FIRST if KILLERS[name] >= MEMBERS_FIRST else 0
    for seed in (KILLERS[name], *range(first, first + SEARCHED)):
        if run_mutated(name, seed).failure is not None:
            assert failure_of(seed) is None, "the same seed must pass without the mutation"
            return
    pytest.fail(f"none of {SEARCHED} seeds detected the mutation")


def test_a_mutation_leaves_nothing_behind() -> None:
    before = {name: [vars(owner).get(key) for owner, key, _ in one.changes()] for name, one in MUTATIONS.items()}
    for one in MUTATIONS.values():
        with one.installed():
            pass
    after = {name: [vars(owner).get(key) for owner, key, _ in one.changes()] for name, one in MUTATIONS.items()}
    assert after == before


def test_failing_seed_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    name = "journal_not_synced"
    failing = str(KILLERS[name])
    with MUTATIONS[name].installed():
        assert simulate.main(["--first", failing, "--count", "1", "--jobs", "1"]) == 1
        assert f"make sim-raft SEED={failing}" in capsys.readouterr().out
        assert simulate.main(["--seed", failing]) == 1


def test_search_reports_the_detecting_seed_or_none(capsys: pytest.CaptureFixture[str]) -> None:
    name = "journal_not_synced"
    arguments = ["--mutation", name, "--first", str(KILLERS[name]), "--jobs", "1"]
    assert simulate.main([*arguments, "--count", "1"]) == 0
    assert f"seed {KILLERS[name]}" in capsys.readouterr().out
    assert simulate.main([*arguments, "--count", "0"]) == 1
    assert "NOT DETECTED" in capsys.readouterr().out
