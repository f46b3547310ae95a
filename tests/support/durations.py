"""The recorded duration of each test module, by which tests/conftest.py starts the slowest modules first.

`make durations` rewrites tests/durations.txt from the JUnit reports of `make test` and `make test-long`.
"""

from __future__ import annotations

import argparse
import itertools
from collections import defaultdict
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree as ET

RECORD: Final = Path(__file__).parent.parent / "durations.txt"
HEADING: Final = "# Seconds per module in `make test` and in `make test-long`. Written by `make durations`.\n"


class Duration(NamedTuple):
    quick_s: float
    long_s: float


def read_record(record: Path = RECORD) -> dict[str, Duration]:
    """Return the durations by the path of the module, relative to the repository."""
    rows = (line.split() for line in record.read_text(encoding="utf-8").splitlines() if not line.startswith("#"))
    return {module: Duration(float(quick), float(long)) for quick, long, module in rows}


def write_record(quick_report: Path, long_report: Path, record: Path = RECORD) -> None:
    quick, long = seconds_by_module(quick_report), seconds_by_module(long_report)
    lines = (f"{quick[module]:3.0f} {long[module]:4.0f} {module}\n" for module in sorted({*quick, *long}))
    record.write_text(HEADING + "".join(lines), encoding="utf-8")


def seconds_by_module(report: Path) -> defaultdict[str, float]:
    """Sum the times in a JUnit report, which include the setup and teardown of fixtures."""
    seconds: defaultdict[str, float] = defaultdict(float)
    for case in ET.parse(report).iter("testcase"):
        # A module that was skipped during collection has no class name, and its own name is that of the test.
        dotted = case.get("classname") or case.attrib["name"]
        names = itertools.takewhile(str.islower, dotted.split("."))  # without the test's class
        seconds["/".join(names) + ".py"] += float(case.attrib["time"])
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="contains test.xml and test-long.xml")
    directory = parser.parse_args().directory
    try:
        write_record(directory / "test.xml", directory / "test-long.xml")
    except FileNotFoundError as error:
        parser.error(f"{error.filename} does not exist; run `make test` and `make test-long` without ARGS first")
    print(f"wrote {RECORD}")


if __name__ == "__main__":
    main()
