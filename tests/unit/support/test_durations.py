"""The record of test durations, and the collection and order of modules in tests/conftest.py."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import conftest
from tests.support.durations import Duration, read_record, write_record


def report(path: Path, *cases: tuple[str, str, float]) -> Path:
    body = "".join(f'<testcase classname="{owner}" name="{name}" time="{time}"/>' for owner, name, time in cases)
    path.write_text(f"<testsuites><testsuite>{body}</testsuite></testsuites>")
    return path


def test_record_sums_the_tests_of_each_module_in_each_run(tmp_path: Path) -> None:
    quick = report(tmp_path / "quick.xml", ("tests.test_s3", "test_a", 1.4), ("tests.test_s3.TestB", "test_b", 1.4))
    long = report(tmp_path / "long.xml", ("tests.test_s3", "test_c[1.5]", 60), ("", "tests.chaos.test_skipped", 0))
    write_record(quick, long, tmp_path / "record")
    assert read_record(tmp_path / "record") == {"tests/chaos/test_skipped.py": (0, 0), "tests/test_s3.py": (3, 60)}


@pytest.mark.parametrize(("markexpr", "order"), [("not long", "new a b c"), ("long", "new c b a"), ("", "new b c a")])
def test_unrecorded_and_slow_modules_run_first(monkeypatch: pytest.MonkeyPatch, markexpr: str, order: str) -> None:
    record = {"a": Duration(9, 0), "b": Duration(8, 20), "c": Duration(0, 21)}
    monkeypatch.setattr(conftest, "read_record", lambda: record)
    items = [SimpleNamespace(nodeid=f"{module}::{test}") for module in ("a", "b", "c", "new") for test in "yx"]
    conftest.sort_slowest_first(items, markexpr)
    assert [item.nodeid for item in items] == [f"{module}::{test}" for module in order.split() for test in "yx"]


@pytest.mark.parametrize(
    ("module", "is_in_quick_run", "is_in_long_run"),
    [
        ("tests/unit/test_checksum.py", True, False),
        ("tests/chaos/test_swarm.py", False, True),
        ("tests/chaos/test_leader_killed.py", True, True),  # QUICK names one test
        ("tests/unit/cli/test_attributes.py", True, True),  # LONG names one test
        ("tests/unit/chunk/replication/test_salvage.py", True, True),  # one test is marked
    ],
)
def test_run_collects_only_modules_with_its_tests(module: str, is_in_quick_run: bool, is_in_long_run: bool) -> None:
    assert conftest.may_have_quick_tests(module) == is_in_quick_run
    assert conftest.may_have_long_tests(module) == is_in_long_run
