"""The chaos checks detect violations and accept valid histories."""

import time
from typing import Any

import pytest

from dfs.admin.chaos.clients import FILE_SIZES, generation_bytes, generation_of
from dfs.admin.chaos.records import History, check_order
from dfs.admin.chaos.report import About, assemble
from dfs.admin.chaos.verdict import ExecutedFault, Outcome, RunLog, check_run
from dfs.errors import DeadlineExceeded, DfsError, NoQuorum, NotFound
from tests.support.chaos.faults import LOSES_QUORUM, kinds
from tests.support.chaos.report import page


def returning(result: Any) -> Any:
    def perform_call() -> Any:
        if isinstance(result, Exception):
            raise result
        return result

    return perform_call


def history_of(*calls: tuple[str, str, Any, Any]) -> History:
    """Return the history of one client; each call is (key, name, argument, result or error)."""
    history = History()
    for key, name, argument, result in calls:
        history.run(key, name, argument, returning(result), is_read=name in ("read", "look", "list"))
    return history


def is_broken(*calls: tuple[str, str, Any, Any]) -> bool:
    return check_run(history_of(*calls), (), b"", (), RunLog(0.0)).outcome is Outcome.BROKEN


def test_a_lost_acknowledged_write_is_found() -> None:
    assert is_broken(("file", "put", 1, "ok"), ("file", "put", 2, "ok"), ("file", "read", None, 1))
    assert is_broken(("file", "put", 1, "ok"), ("file", "read", None, NotFound("gone")))


def test_a_torn_content_is_found() -> None:
    assert is_broken(("file", "put", 1, "ok"), ("file", "read", None, -1))


def test_source_that_survives_a_rename_is_found() -> None:
    calls = (("dir", "touch", ("a", 7), "ok"), ("dir", "move", ("a", "b", False), "ok"))
    assert is_broken(*calls, ("dir", "list", None, ("a", "b")))
    assert not is_broken(*calls, ("dir", "list", None, ("b",)), ("dir", "look", "b", 7))


def test_indeterminate_call_may_or_may_not_take_effect() -> None:
    unknown = NoQuorum("no leader", may_have_happened="yes")
    for seen in (1, 2):
        assert not is_broken(("file", "put", 1, "ok"), ("file", "put", 2, unknown), ("file", "read", None, seen))


def test_failed_call_that_took_effect_is_found() -> None:
    calls = (("file", "put", 1, "ok"), ("file", "put", 2, NoQuorum("no leader")), ("file", "read", None, 2))
    assert is_broken(*calls)


def test_failed_read_is_a_violation_unless_the_quorum_was_lost() -> None:
    history = history_of(("file", "read", None, DeadlineExceeded("too late")))
    began_s = time.monotonic() - 10
    for name in kinds():
        run_log = RunLog(began_s, [ExecutedFault(name, (), 9.0, 10.0, 20.0)], ended_s=began_s + 20)
        found = check_run(history, (), b"", (), run_log, excuses=LOSES_QUORUM)
        assert found.outcome is (Outcome.CLEAN if name in LOSES_QUORUM else Outcome.BROKEN)


def test_records_out_of_real_time_order_are_found() -> None:
    check_order([(0, 1.0, 2.0), (60, 1.5, 3.0), (120, 3.5, 4.0)])
    with pytest.raises(AssertionError, match="at offset 0"):
        check_order([(0, 4.5, 5.0), (60, 1.5, 3.0), (120, 3.5, 4.0)])


@pytest.mark.parametrize("size", FILE_SIZES)
def test_truncated_or_mixed_content_matches_no_generation(size: int) -> None:
    content = generation_bytes(5, size)
    assert generation_of(content) == (5 if size else 0)
    if size:
        assert generation_of(content[:-1]) == -1
        assert generation_of(generation_bytes(6, size)[: len(content) // 2] + content[len(content) // 2 :]) == -1


def test_errors_report_whether_the_change_may_have_happened() -> None:
    assert NoQuorum("x", may_have_happened="yes").may_have_happened
    assert not NoQuorum("x").may_have_happened
    assert not DfsError("x").may_have_happened


def test_reliability_page_sums_runs_and_lists_violations() -> None:
    reports = []
    for seed, calls in ((1, (("file1", "put", 1, "ok"),)), (2, (("file1", "read", None, -1),))):
        history = history_of(*calls)
        run_log = RunLog(0.0, [ExecutedFault("kill-leader", ("m1",), 1.0, 2.0, 3.0)], ended_s=30.0)
        about = About("x", "test", True, seed, 0, "1", "")
        reports.append(assemble(about, check_run(history, (), b"", (), run_log), run_log, history.timed))
    text = page(reports, "abc", "1000 seeds", "| put | 7 | 1 |\n\n0 of 1 histories failed")
    for words in (
        "| calls checked | 2 |",
        "kill leader (2)",
        "(2 times) | median 30.00 s",
        "file1: cannot linearize",
        "\n0 of 1 histories failed\n",
    ):
        assert words in text
    assert "| violations and inconclusive runs | 1 |" in text
    assert "| runs with mounts | none; mounts were skipped |" in text
    assert "## Violations" not in page(reports[:1], "abc", "", "")
