"""Under random server and leader failures, every chunk reaches its goal and no last replica is deleted.

Each mutation below removes one rule of docs/internals/healing.md, to show that the simulation detects its absence.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import pytest

from dfs.master.healing.reports import Reports
from tests.support.sim.healing_world import run_seed

Mutation: TypeAlias = Callable[[pytest.MonkeyPatch], None]
SEEDS = 8


@pytest.mark.guarantee("Lost replicas are re-created")
@pytest.mark.timeout(300)
def test_every_chunk_reaches_its_goal_under_server_and_leader_failures() -> None:
    assert sum(len(run_seed(seed).files) for seed in range(SEEDS)) > 100


def test_a_seed_replays_exactly() -> None:
    first, second = run_seed(3), run_seed(3)
    assert first.trio.group.entries == second.trio.group.entries


def trust_every_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reports, "_expect_unreported", lambda *_: None)


def trust_the_map_of_an_earlier_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Reports, "_gone", lambda *_: [])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("mutation", [trust_every_commit, trust_the_map_of_an_earlier_leader])
def test_mutation_is_detected(mutation: Mutation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutation(monkeypatch)
    for seed in range(SEEDS):
        try:
            run_seed(seed)
        except AssertionError:
            return
    pytest.fail(f"{SEEDS} seeds did not detect the mutation")
