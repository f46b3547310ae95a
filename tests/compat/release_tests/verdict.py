"""Reads known_failures.toml, and compares it with the outcomes of a release's tests."""

import re
import tomllib
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from tests.compat.releases import RELEASES

KNOWN_FAILURES = Path(__file__).with_name("known_failures.toml")
ROW = re.compile(r"(\w+) (.+?)((?: \d+)+)")
KINDS = ("corrected result", "not promised", "conflict", "timing")


@dataclass(frozen=True)
class KnownFailure:
    release: str
    test: str  # a node ID; without parameters, it stands for all cases
    line: int  # in the release's file
    kind: str


class Report(NamedTuple):
    node_id: str
    outcome: str  # passed, listed, skipped or failed
    failed_lines: list[int]

    @property
    def test(self) -> str:
        return self.node_id.partition("[")[0]


def parse_known_failures(text: str) -> list[KnownFailure]:
    """Return one item for each listed line. Raise `ValueError` for an incomplete entry."""
    found = []
    for entry in tomllib.loads(text).get("failure", []):
        if entry.get("kind") not in KINDS or not entry.get("reason") or not entry.get("tests"):
            raise ValueError(f"an entry needs a reason, tests, and one of the kinds {KINDS}: {entry}")
        for row in entry["tests"]:
            if not (parts := ROW.fullmatch(row)) or parts[1] not in RELEASES:
                raise ValueError(f"expected a release, a test and line numbers: {row}")
            found += [KnownFailure(parts[1], parts[2], int(line), entry["kind"]) for line in parts[3].split()]
    return found


def outdated(known: Iterable[KnownFailure], reports: Iterable[Report], *, is_complete: bool) -> list[KnownFailure]:
    """Return the listed lines that did not fail.

    A run that is not complete may have left out a test, or the only case of a test that fails.
    """
    failed_lines: dict[str, set[int]] = defaultdict(set)
    undecided = set()
    for report in reports:
        for name in (report.node_id, report.test):
            failed_lines[name].update(report.failed_lines)
        if report.outcome in ("skipped", "failed"):
            undecided |= {report.node_id, report.test}
        elif report.node_id != report.test and not is_complete:
            undecided.add(report.test)
    return [
        failure
        for failure in known
        if failure.kind != "timing"
        and not undecided & {failure.test, failure.test.partition("::")[0]}
        and (is_complete or failure.test in failed_lines)
        and failure.line not in failed_lines.get(failure.test, ())
    ]


def count_outcomes(reports: Collection[Report]) -> dict[str, int]:
    """Count test functions by the worst outcome of their cases."""
    counts: dict[str, int] = {}
    counted: set[str] = set()
    for outcome in ("failed", "listed", "passed", "skipped"):
        tests = {report.test for report in reports if report.outcome == outcome} - counted
        counts[outcome] = len(tests)
        counted |= tests
    return counts
