"""Assigns each test to one tier: quick (`make test`), long (`make test-long`) or full (`make test-full`).

Continuous integration runs the first two. Plain `pytest` runs all three.

- quick: most unit and contract tests, one killed leader, and one shell session on a real mount.
- long: the simulations, the chaos tests that kill masters, the last release, and each interface on real processes.
- full: further seeds, faults at every step, older releases, and most S3 clients, browser sessions and manual pages.

A test's tier is the slowest of the `long` and `full` marks on its module, its class, itself and its parameters. A test
with neither mark is quick. So mark a module with the tier of its fastest test, and its slower tests one by one:

    pytestmark = pytest.mark.long     # the tests start daemons, or take more than about a second each

    @pytest.mark.full                 # continuous integration leaves this test out
    def test_power_loss_at_every_step(): ...

    @pytest.mark.parametrize("seed", sampled(range(20), [0, 1]))    # and all seeds of this one but two
    def test_history(seed): ...
"""

import re
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
TIERS = ("quick", "long", "full")

# The source text that gives a test a mark, directly or through a fixture or a function.
MARKS = {
    "long": re.compile(r"\bmark\.long\b|\b(both_credentials|credential)\b"),
    "full": re.compile(r"\bmark\.full\b|\bsampled(_seeds)?\("),
}
MODULE_MARKS = re.compile(r"^pytestmark = .*(\n .*)*", re.MULTILINE)


def tier_of(marks: Collection[str]) -> str:
    """Return the tier of a test, given the names of its marks."""
    return next((tier for tier in reversed(TIERS) if tier in marks), "quick")


@cache
def possible_tiers(module: str) -> set[str]:
    """Return the tiers in which a module may have tests, so that a run of another tier need not import it."""
    source = (ROOT / module).read_text(encoding="utf-8")
    assignment = MODULE_MARKS.search(source)
    module_marks = re.findall(r"\bmark\.(\w+)", assignment[0]) if assignment else []
    test_marks = [mark for mark, pattern in MARKS.items() if pattern.search(source)]
    return {tier_of(module_marks), *(tier_of([*module_marks, mark]) for mark in test_marks)}


def sampled(cases: Iterable[Any], ci_cases: Collection[Any]) -> list[Any]:
    """Return `cases` for `parametrize`, with all but `ci_cases` in the full tier. A tuple holds several arguments."""
    return [
        pytest.param(*case if isinstance(case, tuple) else [case], marks=() if case in ci_cases else pytest.mark.full)
        for case in cases
    ]
