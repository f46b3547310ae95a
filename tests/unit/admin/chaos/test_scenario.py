"""A fault plan is determined by its seed and stays within its limits."""

import random
from itertools import pairwise

import pytest

from dfs.admin.chaos.scenario import FIRST_S, KINDS, NON_DESTRUCTIVE, Fault, plan_faults

OUTAGE_S = (1.0, 5.0)


def test_seed_determines_the_plan() -> None:
    plans = [
        plan_faults(seed, 120, list(kinds), OUTAGE_S)
        for seed in (7, 8)
        for kinds in (NON_DESTRUCTIVE, reversed(NON_DESTRUCTIVE))
    ]
    assert plans[0] == plans[1], "the order of the kinds does not matter"
    assert plans[0] != plans[2]


@pytest.mark.parametrize("seed", range(20))
def test_faults_on_a_track_never_overlap_and_end_in_time(seed: int) -> None:
    servers_max = random.Random(seed).randint(1, 3)
    plan = plan_faults(seed, 90, KINDS.values(), OUTAGE_S, servers_max)
    assert len(plan) > 8
    for is_master in (True, False):
        track = [fault for fault in plan if fault.kind.target.is_master is is_master]
        assert all(before.end_s < after.begin_s for before, after in pairwise(track))
        assert {fault.count for fault in track} <= ({1} if is_master else set(range(1, servers_max + 1)))
    assert all(fault.begin_s >= FIRST_S and fault.end_s < 90 for fault in plan)
    assert all(OUTAGE_S[0] <= fault.end_s - fault.begin_s <= OUTAGE_S[1] for fault in plan)


def test_every_kind_is_used_before_any_repeats() -> None:
    masters = [f.kind for f in plan_faults(3, 300, NON_DESTRUCTIVE, (1.0, 1.5)) if f.kind.target.is_master]
    assert len(set(masters[:6])) == 6


def test_targets_are_distinct_and_cover_all_candidates() -> None:
    names = ["c1", "c2", "c3"]
    picked = [Fault(0, 1, KINDS["kill-server"], n / 30, 2).pick(names) for n in range(30)]
    assert all(len(set(pair)) == 2 for pair in picked)
    assert {name for pair in picked for name in pair} == set(names)
    assert Fault(0, 1, KINDS["kill-server"], 0.9, 5).pick(["c1"]) == ("c1",)
    assert Fault(0, 1, KINDS["kill-server"], 0.9).pick([]) == ()
