"""Measure how soon `dfs serve` is ready, and the memory and CPU time that all its processes use when idle.

The time runs from starting the command until it prints that it is ready. PSS divides each shared page among the
processes that map it; summed RSS counts it once for each. Run this on an idle machine without other Python processes,
which would take their share of the libraries.

Results (medians of 5 starts): ready after 1.3 s in a new directory, and after 1.1 s in an existing one. After 20 idle
seconds, the five processes have a PSS of 168 MiB and a summed RSS of 218 MiB.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench.harness.aims import DFS
from bench.harness.machine import noise_checked
from bench.harness.s3_client import S3Server
from bench.harness.signals import exit_on_signals
from dfs.s3.credentials import ID_VARIABLE, SECRET_VARIABLE

BUCKET: Final = "bench"
_PROC: Final = Path("/proc")


class Served(NamedTuple):
    pid: int
    ready_s: float  # from its start
    gateway: S3Server


@contextmanager
def serving(directory: Path) -> Iterator[Served]:
    """Run `dfs serve` with a bucket and credentials."""
    command = [sys.executable, "-P", "-m", "dfs", "serve", str(directory), "--bucket", BUCKET]
    command += ["--s3-listen", "127.0.0.1:0", "--web-listen", "127.0.0.1:0"]
    environ = {**os.environ, ID_VARIABLE: "bench", SECRET_VARIABLE: os.urandom(16).hex()}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)
    began_s, lines = time.monotonic(), list[str]()
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environ) as process:
        try:
            for line in process.stderr or ():
                if line.startswith("  S3 endpoint"):
                    gateway = S3Server(DFS, line.split()[2], environ[ID_VARIABLE], environ[SECRET_VARIABLE])
                    threading.Thread(target=deque, args=(process.stderr, 0), daemon=True).start()  # discards the log
                    yield Served(process.pid, time.monotonic() - began_s, gateway)
                    return
                lines.append(line)
            sys.exit(f"dfs serve failed:\n{''.join(lines)}")
        finally:
            process.terminate()
            process.wait()


def stat_of(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the state on."""
    return (_PROC / f"{pid}/stat").read_text().rpartition(")")[2].split()


def process_tree(root: int) -> list[int]:
    parents = {}
    for path in _PROC.glob("[0-9]*"):
        try:
            parents[int(path.name)] = int(stat_of(int(path.name))[1])
        except OSError:
            continue
    found = [root]
    for parent in found:
        found.extend(pid for pid in parents if parents[pid] == parent)
    return found


def memory_mib(pid: int, field: str) -> float:
    return sum(map(int, re.findall(rf"(?m)^{field}: +(\d+)", (_PROC / f"{pid}/smaps_rollup").read_text()))) / 1024


def cpu_s(root: int) -> float:
    return sum(sum(map(int, stat_of(pid)[11:13])) for pid in process_tree(root)) / os.sysconf("SC_CLK_TCK")


def show_idle(root: int, idle_s: float) -> None:
    start_s = cpu_s(root)
    time.sleep(idle_s)
    print(f"CPU time: {start_s:.2f} s to start, {(cpu_s(root) - start_s) / idle_s:.1%} of one core when idle")
    rows = [(memory_mib(pid, "Pss"), memory_mib(pid, "Rss"), pid) for pid in process_tree(root)]
    for pss, rss, pid in rows:
        command = (_PROC / f"{pid}/cmdline").read_text().replace("\0", " ")
        name = re.search(
            r"dfs \w+|resource_tracker|multiprocessing", command.rpartition(" -m ")[2].rpartition(" from ")[2]
        )
        print(f"  PSS {pss:5.1f}  RSS {rss:5.1f}  {name[0] if name else command}")
    pss, rss = (sum(row[column] for row in rows) for column in (0, 1))
    print(f"idle after {idle_s:g} s: PSS {pss:.0f} MiB, summed RSS {rss:.0f} MiB, {len(rows)} processes")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale serve", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="starts of each kind, after one that is not timed")
    parser.add_argument("--idle", type=float, default=20.0, metavar="SECONDS", help="wait before measuring memory")
    given = parser.parse_args()
    if given.rounds < 1 or given.idle <= 0:
        parser.error("--rounds and --idle must be positive")
    exit_on_signals()
    with tempfile.TemporaryDirectory(prefix="dfs-serve-") as scratch:
        with serving(Path(scratch, "warm-up")):
            pass
        for kind in ("new", "existing"):
            times = []
            for number in range(given.rounds):
                with serving(Path(scratch, str(number))) as served:
                    times.append(served.ready_s)
            print(f"ready, {kind} directory: median {median(times):.2f} s, {min(times):.2f} to {max(times):.2f} s")
        with serving(Path(scratch, "0")) as served:
            show_idle(served.pid, given.idle)


if __name__ == "__main__":
    with noise_checked("serve"):
        main()
