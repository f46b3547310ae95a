"""Check the deletion rule in every history of a few small worlds, and check that the model needs each of its guards.

No deletion may remove the last copy of needed bytes, or a copy that a client may still read or commit. Every unneeded
copy must eventually be deleted. The model has no drains, racks or exports; the cluster simulation covers those.
"""

from functools import cache, partial

import pytest

from dfs.master.deletion import rule
from dfs.master.deletion.rule import Decision
from dfs.master.deletion.trust import Doubt, Trust
from tests.support.sim.deletion_model import leader
from tests.support.sim.deletion_model.explorer import Coverage, Violation, explore
from tests.support.sim.deletion_model.properties import BELOW_GOAL, LAST_COPY, NOT_COLLECTED, STILL_READ
from tests.support.sim.deletion_model.worlds import WORLDS
from tests.support.sim.source_mutations import Detection, Mutation

pytestmark = pytest.mark.long


@cache
def coverage_of(world: str) -> Coverage:
    return explore(WORLDS[world])


@pytest.mark.parametrize("world", WORLDS)
def test_no_history_violates_a_property(world):
    assert coverage_of(world).deletions


def test_every_decision_is_reached_and_every_kind_of_copy_is_deleted():
    found = [coverage_of(world) for world in ("tails", "mismatches", "strays", "delayed tail", "delayed damage")]
    assert {decision for it in found for decision in it.decisions} == set(Decision)
    assert {deletion for it in found for deletion in it.deletions} >= {
        *((copy, Decision.DELETE) for copy in ("replica", "damaged replica", "tail")),
        *((copy, Decision.VERIFY_OWN) for copy in ("damaged replica", "tail")),
        *((copy, Decision.VERIFY_OTHER) for copy in ("replica", "mismatched replica", "damaged replica", "tail")),
    }


def test_a_deletion_must_stay_cancellable_during_its_verification():
    """Otherwise two servers can each delete their replica because the other has one."""
    with pytest.raises(Violation, match=LAST_COPY) as raised:
        explore(WORLDS["delayed garbage"]._replace(timing="irrevocable"))
    assert sum("verifies its replica" in event for event in raised.value.trace) == 2


def check(world: str, claim: str) -> None:
    """Fail if a world violates the given property first."""
    try:
        explore(WORLDS[world])
    except Violation as violation:
        if violation.claim == claim:
            raise
        raise RuntimeError(f"expected another violation: {claim}") from violation


def mutation(world: str, claim: str, function: object, old: str, new: str) -> object:
    return pytest.param(Detection(partial(check, world, claim), Mutation(function, old, new)), id=f"{old} -> {new}")


UNKNOWN, REPLACEABLE = Trust.is_unknown.fget, Trust.is_replaceable.fget
REDUNDANT, STRAY, UNREFERENCED = rule._decide_redundant, rule._decide_stray, rule._decide_unreferenced
IGNORED_BY_STRAYS = (*leader.STRAY_DOUBTS, Doubt.OTHER_STATE)
UNVERIFIED_TAIL = "(Decision.DELETE if it.form is Form.TAIL else Decision.VERIFY_OTHER)"

MUTATIONS = [
    mutation("restores", LAST_COPY, rule.decide, "it.trust.is_unknown", "False"),
    mutation("strays", LAST_COPY, rule.decide, "it.verdict is Verdict.YOUNG", "False"),
    mutation("strays", STILL_READ, rule.is_stray, "verdict is Verdict.FOREIGN", "False"),
    mutation("strays", LAST_COPY, rule.is_stray, "and is_mass_orphan", "and False"),
    mutation("strays", LAST_COPY, STRAY, "not it.has_consent", "False"),
    mutation("strays", LAST_COPY, STRAY, "it.may_hold_records", "False"),
    mutation("strays", STILL_READ, STRAY, "_decide_unreferenced(it)", "Decision.DELETE"),
    *(
        mutation("strays", LAST_COPY, Trust.doubting, "self.doubts | {doubt}", f"self.doubts | {{doubt}} - {{{doubt}}}")
        for doubt in IGNORED_BY_STRAYS
    ),
    mutation("strays", LAST_COPY, STRAY, "it.trust.doubts", "not it.trust.is_settled"),
    mutation("restores", LAST_COPY, UNREFERENCED, "it.is_pinned", "False"),
    mutation("restores", STILL_READ, UNREFERENCED, "it.is_released", "True"),
    mutation("healing", STILL_READ, REDUNDANT, "it.verdict is Verdict.KEEP or ", ""),
    mutation("healing", STILL_READ, REDUNDANT, " or not it.is_released", ""),
    mutation("mismatches", LAST_COPY, REDUNDANT, "it.is_pinned", "it.is_pinned and it.form is Form.TAIL"),
    mutation("mismatches", LAST_COPY, REDUNDANT, "it.is_pinned", "it.is_pinned and it.form is not Form.TAIL"),
    mutation("healing", LAST_COPY, REDUNDANT, "Decision.VERIFY_OWN", "Decision.DELETE"),
    mutation("healing", LAST_COPY, REDUNDANT, "Decision.VERIFY_OTHER", "Decision.DELETE"),
    mutation("mismatches", LAST_COPY, rule.is_redundant, "it.reliable_count >= 1", "True"),
    mutation("healing", BELOW_GOAL, rule.is_redundant, ">= it.goal", ">= 1"),
    mutation("groups", BELOW_GOAL, rule.is_redundant, "it.membership is Membership.PROTECTED", "True"),
    mutation("groups", BELOW_GOAL, rule.is_redundant, "it.trust.is_settled", "True"),
    mutation("groups", BELOW_GOAL, Trust.is_settled.fget, "self.is_replaceable", "False"),
    mutation("restores", LAST_COPY, UNKNOWN, "_UNKNOWN", "_UNKNOWN - {Doubt.ROLLBACK}"),
    mutation("restores", LAST_COPY, UNKNOWN, "_UNKNOWN", "_UNKNOWN - {Doubt.MARKS_UNCHECKED}"),
    mutation("mismatches", LAST_COPY, REPLACEABLE, "_REPLACEABLE", "_REPLACEABLE - {Doubt.NEWER_COPY}"),
    mutation("mismatches", LAST_COPY, REPLACEABLE, "_REPLACEABLE", "_REPLACEABLE - {Doubt.SEARCHING}"),
    # A tail is dropped without a verification, or because silent servers have the chunk.
    mutation("tails", LAST_COPY, REDUNDANT, "Decision.VERIFY_OTHER", UNVERIFIED_TAIL),
    mutation("tails", BELOW_GOAL, leader.reliable_servers, "it.is_reliable", "it.is_listed"),
    # A rule that keeps too much is wrong too.
    mutation("mismatches", NOT_COLLECTED, REDUNDANT, " and it.verdict is not Verdict.STALE", ""),
    mutation("restores", NOT_COLLECTED, UNREFERENCED, "it.is_released", "False"),
    mutation("healing", NOT_COLLECTED, rule.is_redundant, ">= it.goal", "> it.goal"),
    mutation("groups", NOT_COLLECTED, rule.is_redundant, "it.trust.is_settled", "False"),
]


@pytest.mark.parametrize("removal", MUTATIONS)
def test_the_removal_of_a_guard_is_detected(removal):
    removal.check_detected()
