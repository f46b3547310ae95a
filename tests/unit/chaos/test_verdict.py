"""The judge of chaos runs: what breaks a promise is found, and what does not is not called broken."""

from __future__ import annotations

import time
from typing import Any

import pytest

from dfs.chaos.clients import EDITION_SIZES, edition_bytes, edition_of
from dfs.chaos.records import History, check_order
from dfs.chaos.report import About, assemble
from dfs.chaos.verdict import Moment, Outcome, Story, judge
from dfs.errors import DeadlineExceeded, DfsError, NoQuorum, NotFound
from tests.support.chaos.faults import TAKES_THE_QUORUM, kinds
from tests.support.chaos.report import page


def answered(result: Any) -> Any:
    def ask() -> Any:
        if isinstance(result, Exception):
            raise result
        return result

    return ask


def history_of(*calls: tuple[str, str, Any, Any]) -> History:
    """Return the history of one client; each call is (key, name, argument, result or error)."""
    history = History()
    for key, name, argument, result in calls:
        history.run(key, name, argument, answered(result), is_read=name in ("read", "look", "list"))
    return history


def is_broken(*calls: tuple[str, str, Any, Any]) -> bool:
    return judge(history_of(*calls), (), b"", (), Story(0.0)).outcome is Outcome.BROKEN


def test_a_lost_acknowledged_write_is_found() -> None:
    assert is_broken(("book", "put", 1, "ok"), ("book", "put", 2, "ok"), ("book", "read", None, 1))
    assert is_broken(("book", "put", 1, "ok"), ("book", "read", None, NotFound("gone")))


def test_a_torn_content_is_found() -> None:
    assert is_broken(("book", "put", 1, "ok"), ("book", "read", None, -1))


def test_a_name_that_is_there_twice_after_a_move_is_found() -> None:
    calls = (("yard", "touch", ("a", 7), "ok"), ("yard", "move", ("a", "b", False), "ok"))
    assert is_broken(*calls, ("yard", "list", None, ("a", "b")))
    assert not is_broken(*calls, ("yard", "list", None, ("b",)), ("yard", "look", "b", 7))


def test_a_call_without_a_known_outcome_may_have_happened_or_not() -> None:
    unknown = NoQuorum("nobody leads", may_have_happened="yes")
    for seen in (1, 2):
        assert not is_broken(("book", "put", 1, "ok"), ("book", "put", 2, unknown), ("book", "read", None, seen))


def test_a_call_that_says_it_failed_and_took_effect_is_found() -> None:
    calls = (("book", "put", 1, "ok"), ("book", "put", 2, NoQuorum("nobody leads")), ("book", "read", None, 2))
    assert is_broken(*calls)


def test_a_failed_read_counts_unless_the_quorum_was_away() -> None:
    history = history_of(("book", "read", None, DeadlineExceeded("too late")))
    began_s = time.monotonic() - 10
    for name in kinds():
        story = Story(began_s, [Moment(name, (), 9.0, 10.0, 20.0)], ended_s=began_s + 20)
        found = judge(history, (), b"", (), story, excuses=TAKES_THE_QUORUM)
        assert found.outcome is (Outcome.CLEAN if name in TAKES_THE_QUORUM else Outcome.BROKEN)


def test_a_record_before_one_that_was_acknowledged_when_it_was_sent_is_found() -> None:
    check_order([(0, 1.0, 2.0), (60, 1.5, 3.0), (120, 3.5, 4.0)])
    with pytest.raises(AssertionError, match="behind 0"):
        check_order([(0, 4.5, 5.0), (60, 1.5, 3.0), (120, 3.5, 4.0)])


@pytest.mark.parametrize("size", EDITION_SIZES)
def test_an_edition_is_known_by_each_of_its_bytes(size: int) -> None:
    content = edition_bytes(5, size)
    assert edition_of(content) == (5 if size else 0)
    if size:
        assert edition_of(content[:-1]) == -1
        assert edition_of(edition_bytes(6, size)[: len(content) // 2] + content[len(content) // 2 :]) == -1


def test_errors_tell_whether_the_change_may_have_happened() -> None:
    assert NoQuorum("x", may_have_happened="yes").may_have_happened
    assert not NoQuorum("x").may_have_happened
    assert not DfsError("x").may_have_happened


def test_the_page_sums_the_runs_and_hides_no_failure() -> None:
    reports = []
    for seed, calls in ((1, (("book1", "put", 1, "ok"),)), (2, (("book1", "read", None, -1),))):
        history = history_of(*calls)
        story = Story(0.0, [Moment("kill-leader", ("m1",), 1.0, 2.0, 3.0)], ended_s=30.0)
        about = About("x", "test", True, seed, 0, "1", "")
        reports.append(assemble(about, judge(history, (), b"", (), story), story, history.timed))
    text = page(reports, "abc", "1000 seeds")
    for words in ("| calls judged | 2 |", "| kill leader | 2 |", "(2 times) | median 30.00 s", "book1: no order"):
        assert words in text
    assert "| promises found broken, and runs without a result | 1 |" in text
    assert "Found broken" not in page(reports[:1], "abc", "")
