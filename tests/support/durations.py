"""The recorded duration of each test module in each tier, and the budgets of the tiers.

tests/conftest.py starts the slowest modules first, and `make check` enforces the budgets. `make durations` updates
tests/durations.txt from JUnit reports.

    make durations ARGS=tests/unit/rules/test_checksum.py    # run a new or changed module, and record it
    .ci/run && make durations                          # record the runs without ARGS, from build/junit

Every module must be listed. The budgets keep `.ci/run` below 30 minutes on two cores. To make room, speed up tests or
move them to `make test-full`.
"""

import argparse
import itertools
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from xml.etree import ElementTree as ET

from tests.support.tiers import ROOT, TIERS, possible_tiers

RECORD: Final = ROOT / "tests" / "durations.txt"
HEADING: Final = (
    "# Seconds per module in `make test`, `make test-long` and `make test-full`. Written by `make durations`.\n"
)
# Sums over four workers on two cores, so a run takes a quarter of this.
BUDGETS_S: Final = {"quick": 600, "long": 5_600, "full": 20_500}

Durations = dict[str, dict[str, float]]  # seconds by the module's path in the repository, and by tier


def read_record(record: Path = RECORD) -> Durations:
    rows = (line.split() for line in record.read_text(encoding="utf-8").splitlines() if not line.startswith("#"))
    return {module: dict(zip(TIERS, map(float, seconds), strict=True)) for *seconds, module in rows}


def update_record(reports: Iterable[Path], record: Path = RECORD) -> None:
    """Replace the durations that the reports contain, and drop those of modules that were deleted or left a tier."""
    durations = read_record(record)
    for report in reports:
        for (module, tier), seconds in read_report(report).items():
            durations.setdefault(module, dict.fromkeys(TIERS, 0))[tier] = seconds
    lines = [
        "".join(f"{row[tier] if tier in possible_tiers(module) else 0:6.1f} " for tier in TIERS) + f"{module}\n"
        for module, row in sorted(durations.items())
        if (ROOT / module).exists()
    ]
    record.write_text(HEADING + "".join(lines), encoding="utf-8")


def read_report(report: Path) -> dict[tuple[str, str], float]:
    """Sum the times in a JUnit report by module and tier. They include the setup and teardown of fixtures."""
    seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
    for case in ET.parse(report).iter("testcase"):
        # A module that was skipped during collection has no tier.
        if (tier := case.find("properties/property[@name='tier']")) is not None:
            seconds[module_of(case), tier.attrib["value"]] += float(case.attrib["time"])
    return seconds


def module_of(case: ET.Element) -> str:
    """Return the path of the module of a JUnit test case. A module that was skipped as a whole has no class name."""
    names = (case.attrib["classname"] or case.attrib["name"]).split(".")
    return "/".join(itertools.takewhile(str.islower, names)) + ".py"  # without the test's class


def budget_problems(durations: Durations, modules: Iterable[str]) -> list[str]:
    """Describe each tier that exceeds its budget, and the `modules` whose duration is unknown."""
    problems = [
        f"the {tier} tier takes {total_s:.0f} s, and its budget is {budget_s} s; speed up or move some of its tests"
        for tier, budget_s in BUDGETS_S.items()
        if (total_s := sum(row[tier] for row in durations.values())) > budget_s
    ]
    if missing := sorted(set(modules) - durations.keys()):
        problems.append(f"some modules have no recorded duration; run: make durations ARGS='{' '.join(missing)}'")
    return problems


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("reports", type=Path, nargs="+", help="JUnit reports; the newest duration of a module counts")
    try:
        update_record(sorted(parser.parse_args().reports, key=lambda report: report.stat().st_mtime))
    except FileNotFoundError as error:
        parser.error(f"{error.filename} does not exist; run a tier without ARGS first, or name the modules in ARGS")
    print(f"wrote {RECORD}")


if __name__ == "__main__":
    main()
