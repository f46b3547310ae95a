"""As root, run rows of the table of partial failures on one cluster, and print the result of each.

A rate is the mean over the loops from 30 s into the fault, followed by the slowest loop. It is relative to the row
`killed` if that ran before, and otherwise to the pace of the loops.
"""

import argparse
import itertools
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.support.isolation import isolate
from tests.support.partial.faults import BASELINE, FAULTS, NON_FAULTS
from tests.support.partial.rows import NAMING_S, ROLES, ROWS, run_row
from tests.support.partial.site import Site, obstacle


def run(site: Site, rows: list[tuple[str, str]], seconds: float, minutes: float) -> bool:
    """Run the rows once, or repeat them for `minutes`. Return whether all passed."""
    start_s, baselines, has_passed = time.monotonic(), {}, True
    for name, role in itertools.cycle(rows) if minutes else rows:
        result = run_row(site, name, role, seconds)
        print(result.text(baselines.get(role)), flush=True)
        has_passed &= not result.problems
        if name == BASELINE:
            baselines.setdefault(role, result)
        if minutes:
            elapsed = (time.monotonic() - start_s) / 60
            sizes = ", ".join(f"{daemon} {size}" for daemon, size in site.resident_mib().items())
            print(f"RSS in MiB after {elapsed:.1f} min: {sizes}", flush=True)
            if elapsed >= minutes:
                break
    return has_passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Rows: {', '.join(FAULTS | NON_FAULTS)}")
    parser.add_argument("--only", metavar="WORD,...", default="", help="run the rows with one of the words in the name")
    parser.add_argument("--on", choices=ROLES, help="the machine that fails (default: each in turn)")
    parser.add_argument("--seconds", type=float, default=NAMING_S, help="a named fault ends after this time")
    parser.add_argument("--minutes", type=float, default=0, help="repeat the rows, and print the daemons' memory use")
    parser.add_argument("--keep-logs", metavar="DIR", type=Path, help="copy the logs to this directory")
    given = parser.parse_args()
    rows = [(name, role) for name, role in ROWS if any(word in name for word in given.only.split(","))]
    rows = [(name, role) for name, role in rows if given.on in (None, role)]
    os.environ["PATH"] += f"{os.pathsep}{Path(sys.prefix, 'programs', 'bin')}"
    if reason := obstacle() if rows else "no row matches":
        parser.error(reason)
    for name in [name for name in os.environ if name.startswith(("DFS_", "XDG_"))]:
        del os.environ[name]
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, interrupt)
    isolate()
    with tempfile.TemporaryDirectory(prefix="dfs-partial-") as directory:
        site = Site(Path(directory))
        try:
            with site:
                return 0 if run(site, rows, given.seconds, given.minutes) else 1
        finally:
            if given.keep_logs:
                shutil.copytree(site.logs, given.keep_logs, dirs_exist_ok=True)


def interrupt(number: int, _frame: object) -> None:
    """Exit, and let no second signal interrupt the cleanup, which could leave a disk frozen."""
    for other in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


if __name__ == "__main__":
    sys.exit(main())
