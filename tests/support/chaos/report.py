"""Turn the reports of chaos runs into one page that anyone can read and make again: docs/reference/reliability.md."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from dfs.chaos.report import Report
from dfs.chaos.verdict import at_share
from tests.support.chaos.faults import kinds

_HEAD = """# Reliability

Made by `make report`; do not edit. Clusters of three masters and four chunk servers (`replicas_min = 2`), real
processes, were broken by seeded plans while eleven clients worked on a few contended paths. Then a machine judged:
names linearizable, contents whole and linearizable, every appended record there exactly once and in an order that
agrees with the clock, no read failed while a majority of masters and one replica lived, no call took effect that
said it had not. A run is repeated by its seed: `make chaos SEED=n MINUTES=1`. That these judges find what they look
for is shown by tests/chaos/test_seeded_bugs.py: with one safety taken out of the cluster, each calls it broken.
"""


# Another master can lead at once: how long did nobody change anything? (Restarted in good order, it hands over.)
DEPOSES_THE_LEADER = frozenset(
    name for name in kinds() if name.endswith("-leader") and not name.startswith(("restart", "fill", "jump"))
)


def page(reports: Sequence[Report], commit: str, simulated: str) -> str:
    """Return the page (Markdown)."""
    calls: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    gaps: list[float] = []
    findings: list[str] = []
    for report in reports:
        verdict = report.verdict
        calls.update(verdict.calls)
        faults.update(verdict.faults)
        gaps += [gap_s for kind in DEPOSES_THE_LEADER for gap_s in verdict.fault_gaps_s.get(kind, ())]
        findings += [f"{promise.name}: {words}" for promise in verdict.promises for words in promise.broken]
        findings += [f"seed {report.about.seed}: {doubt}" for doubt in verdict.doubts]
    gaps.sort()
    seeds = f"{reports[0].about.seed} to {reports[-1].about.seed}"  # each run takes the next
    minutes = sum(report.duration_s for report in reports) / 60
    refused = sum(count for name, count in calls.items() if " failed" in name)
    unknown = sum(count for name, count in calls.items() if name.endswith(" unknown"))
    lines = [
        _HEAD,
        "| what | figure |",
        "| --- | --- |",
        f"| commit | {commit} |",
        f"| runs | {len(reports)}, {minutes:.0f} minutes together; seeds {seeds} |",
        f"| calls judged | {calls.total() - refused} |",
        f"| calls without a known outcome | {unknown} |",
        f"| calls refused, surely without effect | {refused} |",
        f"| faults injected | {faults.total()} |",
        f"| promises found broken, and runs without a result | {len(findings)} |",
    ]
    if gaps:
        lines.append(
            f"| nobody could change anything after a leader was lost ({len(gaps)} times) | median "
            f"{at_share(gaps, 0.5):.2f} s, p99 {at_share(gaps, 0.99):.2f} s, max {gaps[-1]:.2f} s |"
        )
    if simulated:
        lines.append(f"| masters simulated under faults (`make sim`) | {simulated} |")
    lines += ["", "| fault | times |", "| --- | --- |"]
    lines += [f"| {kind.replace('-', ' ')} | {count} |" for kind, count in sorted(faults.items())]
    lines += ["", "| call | outcome | times |", "| --- | --- | --- |"]
    for name, count in sorted(calls.items()):
        call, _, outcome = name.partition(" ")
        lines.append(f"| {call} | {outcome} | {count} |")
    if findings:
        lines += ["", "## Found broken", "", *(f"    {line}" for words in findings for line in words.splitlines())]
    return "\n".join(lines) + "\n"


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the page to stdout; the exit code is 1 when a run was not clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.report", description=__doc__)
    parser.add_argument("reports", type=Path, help="what tests.support.chaos.run --json wrote")
    parser.add_argument("--commit", default="not told")
    parser.add_argument("--simulated", type=Path, help="what tests.support.raft printed")
    given = parser.parse_args(arguments)
    decoder = msgspec.json.Decoder(Report)
    reports: list[Report] = [decoder.decode(line) for line in given.reports.read_bytes().splitlines()]
    simulated = given.simulated.read_text(encoding="utf-8").splitlines()[-1] if given.simulated else ""
    sys.stdout.write(page(reports, given.commit, simulated))
    return 0 if all(report.outcome == "clean" for report in reports) else 1


if __name__ == "__main__":
    sys.exit(main())
