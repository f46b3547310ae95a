"""The tiers of the tests, their recorded durations and budgets, and the order of the modules."""

from types import SimpleNamespace

import pytest

from tests import conftest
from tests.support import tiers
from tests.support.durations import BUDGETS_S, budget_problems, read_record, update_record

KILLED, CHECKSUM = "tests/chaos/test_leader_killed.py", "tests/unit/rules/test_checksum.py"


def row(*seconds):
    return dict(zip(tiers.TIERS, seconds, strict=True))


def report(path, *cases):
    case = '<testcase classname="{}" time="{}"><properties><property name="tier" value="{}"/></properties></testcase>'
    skipped = '<testcase classname="" name="tests.chaos.test_skipped" time="0"/>'
    path.write_text(f"<testsuite>{skipped}{''.join(case.format(*values) for values in cases)}</testsuite>")
    return path


def test_reports_replace_only_the_durations_that_they_contain(tmp_path):
    record, owner = tmp_path / "record", "tests.chaos.test_leader_killed"
    record.write_text(f"9 60 0 {KILLED}\n")
    older = report(tmp_path / "older.xml", (owner, 7, "quick"), ("tests.unit.rules.test_checksum", 0.3, "quick"))
    newer = report(tmp_path / "newer.xml", (owner, 1.4, "quick"), (f"{owner}.TestB", 1.4, "quick"))
    update_record([older, newer], record)
    assert read_record(record) == {KILLED: row(2.8, 60, 0), CHECKSUM: row(0.3, 0, 0)}


def test_record_forgets_modules_that_were_deleted_or_left_a_tier(tmp_path):
    record = tmp_path / "record"
    record.write_text(f"1 2 3 {CHECKSUM}\n1 0 0 tests/test_deleted.py\n")
    update_record([], record)
    assert read_record(record) == {CHECKSUM: row(1, 0, 0)}


@pytest.mark.parametrize("tier", tiers.TIERS)
def test_tier_may_use_its_budget_and_no_more(tier):
    assert not budget_problems({"a": BUDGETS_S}, ["a"])
    [problem] = budget_problems({"a": BUDGETS_S, "b": row(0, 0, 0) | {tier: 1}}, ["a", "b"])
    assert f"the {tier} tier takes {BUDGETS_S[tier] + 1} s" in problem


def test_unrecorded_module_cannot_escape_the_budget():
    [problem] = budget_problems({"a": row(0, 0, 0)}, ["a", "new"])
    assert "make durations ARGS='new'" in problem


@pytest.mark.parametrize(("tier", "order"), [("quick", "new a b c"), ("long", "new c b a"), (None, "new b c a")])
def test_unrecorded_and_slow_modules_run_first(monkeypatch, tier, order):
    monkeypatch.setattr(conftest, "read_record", lambda: {"a": row(9, 0, 0), "b": row(8, 20, 0), "c": row(0, 21, 0)})
    items = [SimpleNamespace(nodeid=f"{module}::{test}") for module in ("a", "b", "c", "new") for test in "yx"]
    conftest.sort_slowest_first(items, tier)
    assert [item.nodeid for item in items] == [f"{module}::{test}" for module in order.split() for test in "yx"]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("pytestmark = pytest.mark.timeout(9)", {"quick"}),
        ("@pytest.mark.long", {"quick", "long"}),
        ("@both_credentials", {"quick", "long"}),
        ("pytestmark = pytest.mark.timeout(9)\n@pytest.mark.full", {"quick", "full"}),
        ("pytestmark = pytest.mark.long", {"long"}),
        ("pytestmark = [needs_helm, pytest.mark.long]\nSEEDS = sampled(range(9), [0])", {"long", "full"}),
        ("pytestmark = [\n    needs_helm,\n    pytest.mark.full,\n]\n@both_credentials", {"full"}),
    ],
)
def test_run_collects_only_modules_with_its_tests(tmp_path, source, expected):
    module = tmp_path / "test_module.py"
    module.write_text(f"import pytest\n{source}\n")
    assert tiers.possible_tiers(str(module)) == expected


def test_slowest_mark_decides_the_tier():
    assert [tiers.tier_of(marks) for marks in (["timeout"], ["long"], ["full", "long"])] == [*tiers.TIERS]


def test_cases_outside_the_sample_are_in_the_full_tier():
    cases = tiers.sampled(["ab", (1, 2)], ["ab"])
    assert [(case.values, [mark.name for mark in case.marks]) for case in cases] == [(("ab",), []), ((1, 2), ["full"])]
