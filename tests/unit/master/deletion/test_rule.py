"""The decision for each kind of copy. tests/sim/test_deletion_model.py checks that these decisions are safe."""

from itertools import product

import pytest

from dfs.master.deletion.rule import Decision, Facts, Form, Membership, decide
from dfs.master.deletion.trust import NO_DOUBT, Doubt
from dfs.master.servers.chunk_report import Verdict

SURPLUS = Facts(
    form=Form.REPLICA,
    verdict=Verdict.LIST,
    trust=NO_DOUBT,
    is_pinned=False,
    is_released=True,
    is_mass_orphan=False,
    reliable_count=2,
    goal=2,
    membership=Membership.NONE,
    adds_domain=False,
    has_consent=False,
    may_hold_records=False,
)
MEMBER = SURPLUS._replace(membership=Membership.PROTECTED, reliable_count=1, goal=1)
MISMATCHED = SURPLUS._replace(verdict=Verdict.STALE, is_released=False, reliable_count=1)
DAMAGED = SURPLUS._replace(form=Form.DAMAGED)
TAIL = SURPLUS._replace(form=Form.TAIL, may_hold_records=True)
GARBAGE = SURPLUS._replace(verdict=Verdict.GARBAGE, reliable_count=0, goal=0)
BACKUP = GARBAGE._replace(form=Form.BACKUP)
STRAY = GARBAGE._replace(verdict=Verdict.FOREIGN, has_consent=True)
NEWER_COPY = NO_DOUBT.doubting(Doubt.NEWER_COPY, "")

CASES = {
    "surplus": (SURPLUS, Decision.VERIFY_OTHER),
    "surplus that a newer copy refers to": (SURPLUS._replace(is_pinned=True), Decision.VERIFY_OTHER),
    "surplus in its grace period": (SURPLUS._replace(is_released=False), Decision.IN_USE),
    "surplus that is listed again": (SURPLUS._replace(verdict=Verdict.KEEP), Decision.IN_USE),
    "surplus below the goal": (SURPLUS._replace(reliable_count=1), Decision.TOO_FEW),
    "member": (MEMBER, Decision.VERIFY_OTHER),
    "only replica in another domain": (SURPLUS._replace(adds_domain=True), Decision.TOO_FEW),
    "member of an unprotected group": (MEMBER._replace(membership=Membership.UNPROTECTED), Decision.TOO_FEW),
    "member beside a newer copy": (MEMBER._replace(trust=NEWER_COPY), Decision.TOO_FEW),
    "mismatched": (MISMATCHED, Decision.VERIFY_OTHER),
    "mismatched and alone": (MISMATCHED._replace(reliable_count=0), Decision.TOO_FEW),
    "mismatched and pinned": (MISMATCHED._replace(is_pinned=True), Decision.PINNED),
    "damaged": (DAMAGED, Decision.VERIFY_OTHER),
    "damaged and replaced": (DAMAGED._replace(verdict=Verdict.KEEP, reliable_count=0), Decision.VERIFY_OWN),
    "damaged and pinned": (DAMAGED._replace(is_pinned=True), Decision.PINNED),
    "sealed tail": (TAIL, Decision.VERIFY_OTHER),
    "sealed tail below the goal": (TAIL._replace(reliable_count=1), Decision.TOO_FEW),
    "open tail": (TAIL._replace(verdict=Verdict.YOUNG), Decision.IN_USE),
    "garbage": (GARBAGE, Decision.DELETE),
    "garbage in its grace period": (GARBAGE._replace(is_released=False), Decision.IN_USE),
    "pinned garbage": (GARBAGE._replace(is_pinned=True), Decision.PINNED),
    "orphan": (GARBAGE._replace(verdict=Verdict.ORPHAN), Decision.DELETE),
    "one of many orphans": (GARBAGE._replace(verdict=Verdict.ORPHAN, is_mass_orphan=True), Decision.STRAY),
    "one of many abandoned": (GARBAGE._replace(verdict=Verdict.GIVEN_UP, is_mass_orphan=True), Decision.DELETE),
    "discarded backup": (BACKUP, Decision.DELETE),
    "retained backup": (BACKUP._replace(verdict=Verdict.KEEP), Decision.IN_USE),
    "backup that is a newer copy": (BACKUP._replace(is_pinned=True), Decision.PINNED),
    "stray": (STRAY, Decision.DELETE),
    "stray without consent": (STRAY._replace(has_consent=False), Decision.STRAY),
    "stray before the fence": (STRAY._replace(is_released=False), Decision.IN_USE),
    "pinned stray": (STRAY._replace(is_pinned=True), Decision.PINNED),
    "stray tail with records": (STRAY._replace(form=Form.TAIL, may_hold_records=True), Decision.RECORDS),
}


@pytest.mark.parametrize("case", CASES)
def test_each_kind_of_copy_gets_its_decision(case):
    facts, expected = CASES[case]
    assert decide(facts) is expected


@pytest.mark.parametrize("doubt", [Doubt.ROLLBACK, Doubt.MARKS_UNCHECKED])
def test_an_unknown_state_deletes_nothing(doubt):
    facts = SURPLUS._replace(trust=NO_DOUBT.doubting(doubt, ""), has_consent=True)
    decisions = {decide(facts._replace(form=form, verdict=verdict)) for form, verdict in product(Form, Verdict)}
    assert decisions == {Decision.UNTRUSTED}


@pytest.mark.parametrize("doubt", Doubt)
def test_any_doubt_keeps_a_stray(doubt):
    assert decide(STRAY._replace(trust=NO_DOUBT.doubting(doubt, ""))) is Decision.UNTRUSTED


def test_only_three_decisions_delete():
    assert {it for it in Decision if it.deletes} == {Decision.DELETE, Decision.VERIFY_OWN, Decision.VERIFY_OTHER}
