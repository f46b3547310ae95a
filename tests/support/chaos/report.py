"""Generate docs/reference/reliability.md from the reports of chaos runs."""

import argparse
import sys
import textwrap
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec

from dfs.admin.chaos.report import Report
from dfs.admin.chaos.verdict import quantile
from tests.support.chaos import erasure
from tests.support.chaos.faults import kinds
from tests.support.chaos.mount_checks import IDENTITY

_WIDTH = 120
_HEAD = """# Reliability

This page shows whether dfs kept its guarantees under injected faults, and how long a failover took. `make report`
generates it; do not edit it.

The runs use real clusters of three masters and five chunk servers, with `replicas_min = 2` and changing erasure
policies. Eleven library clients contend for a few paths. In runs with mounts, four more clients work through two FUSE
mounts. Every call is recorded and [checked](testing.md#dfs-chaos). To repeat the faults of a run, use
`make chaos SEED=n MINUTES=1`.
"""

_SIMULATION = """## Cluster simulation

`make sim` runs [generated histories](../internals/testing.md#the-cluster-simulation) of three masters on a virtual
clock. They combine client operations, administration, failures and recoveries, and the command prints how often each
event occurred.
"""

# Faults that force an election while a quorum remains. A graceful restart transfers leadership instead.
DEPOSES_THE_LEADER = frozenset(
    name for name in kinds() if name.endswith("-leader") and not name.startswith(("restart", "fill", "jump"))
)


def page(reports: Sequence[Report], commit: str, simulated: str, histories: str) -> str:
    """Return the page as Markdown."""
    calls: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    gaps: list[float] = []
    findings: list[str] = []
    for report in reports:
        verdict = report.verdict
        calls.update(verdict.calls)
        faults.update(verdict.faults)
        gaps += [gap_s for kind in DEPOSES_THE_LEADER for gap_s in verdict.fault_gaps_s.get(kind, ())]
        findings += [f"{guarantee.name}: {words}" for guarantee in verdict.promises for words in guarantee.broken]
        findings += [f"seed {report.about.seed}: {doubt}" for doubt in verdict.doubts]
    gaps.sort()
    first, last = reports[0].about.seed, reports[-1].about.seed  # seeds are consecutive
    seeds = f"seed {first}" if first == last else f"seeds {first} to {last}"
    minutes = sum(report.duration_s for report in reports) / 60
    with_mounts = sum(any(one.name == IDENTITY for one in report.verdict.promises) for report in reports)
    coded = [one for report in reports for one in report.verdict.promises if one.name == erasure.NAME]
    refused = sum(count for name, count in calls.items() if " failed" in name)
    unknown = sum(count for name, count in calls.items() if name.endswith(" unknown"))
    lines = [
        _HEAD,
        "| measurement | result |",
        "| --- | --- |",
        f"| commit | {commit} |",
        f"| runs | {len(reports)}, {minutes:.0f} minutes in total; {seeds} |",
        f"| runs with mounts | {with_mounts or 'none; mounts were skipped'} |",
        f"| erasure groups formed and trimmed | {sum(int(one.checked.split()[0]) for one in coded)} |",
        f"| calls checked | {calls.total() - refused} |",
        f"| calls with an unknown outcome | {unknown} |",
        f"| calls that failed without effect | {refused} |",
        f"| faults injected | {faults.total()} |",
        f"| violations and inconclusive runs | {len(findings)} |",
    ]
    if gaps:
        lines.append(
            f"| write stall after losing the leader ({len(gaps)} times) | median "
            f"{quantile(gaps, 0.5):.2f} s, p99 {quantile(gaps, 0.99):.2f} s, max {gaps[-1]:.2f} s |"
        )
    if simulated:
        lines.append(f"| Raft simulation (`make sim-raft`) | {simulated} |")
    counts = ", ".join(f"{kind.replace('-', ' ')} ({count})" for kind, count in sorted(faults.items()))
    lines += ["", textwrap.fill(f"These faults were injected: {counts or 'none'}.", _WIDTH)]
    if findings:
        lines += ["", "## Violations", "", *(f"    {line}" for words in findings for line in words.splitlines())]
    if histories:
        lines += ["", _SIMULATION, histories.splitlines()[-1]]
    return "\n".join(lines) + "\n"


def main(arguments: Sequence[str] | None = None) -> int:
    """Write the page to stdout. Return 1 if any run was not clean."""
    parser = argparse.ArgumentParser(prog="python -m tests.support.chaos.report", description=__doc__)
    parser.add_argument("reports", type=Path, help="the file written by tests.support.chaos.run --json")
    parser.add_argument("--commit", default="unknown")
    parser.add_argument("--simulated", type=Path, help="the output of tests.support.sim.raft")
    parser.add_argument("--histories", type=Path, help="the output of tests.support.sim.cluster")
    given = parser.parse_args(arguments)
    decoder = msgspec.json.Decoder(Report)
    reports: list[Report] = [decoder.decode(line) for line in given.reports.read_bytes().splitlines()]
    simulated = given.simulated.read_text(encoding="utf-8").splitlines()[-1] if given.simulated else ""
    histories = given.histories.read_text(encoding="utf-8") if given.histories else ""
    sys.stdout.write(page(reports, given.commit, simulated, histories))
    return 0 if all(report.outcome == "clean" for report in reports) else 1


if __name__ == "__main__":
    sys.exit(main())
