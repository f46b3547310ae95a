"""Measure dfs and MooseFS on links of limited speed, with the micro-benchmarks of the GFS paper. Requires root.

setups, each with new clusters:
  library  write, read, hot-read and append through the client library
  mount    write, sequential-read and read through mounts of dfs and MooseFS, with half of --size
  three    write, read and append with three servers and three clients
  slow     write, read, own-append and later-write, with an eighth of --size; one server has a tenth of --mbit
  repair   re-replication after the fullest server is killed; above 839 Mbit/s, `repair_rate` limits it

jobs:
  write            each client writes a new file; on a mount, the time includes fsync and close
  read             each client reads random ranges of 4 MB from the files of all clients
  sequential-read  each client reads a different file
  hot-read         all clients read the same 24 MB of one chunk
  append           all clients append records of 1 MB to one file, each with one record in flight
  own-append       the same with one file per client, so that some chains include the slow server
  later-write      write again, once the leader has found the slow server, or after a minute if it does not

Between runs, the first writes with the slow server vary from 8% to 24% of the limit, and the repair from 42% to 77%.
"""

import argparse
import itertools
import os
import sys
from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from bench.demo import Failure
from bench.harness import moosefs
from bench.harness.machine import CHECKOUT, commit
from bench.harness.network import is_permitted
from bench.harness.signals import exit_on_signals
from bench.scale.network import plot
from bench.scale.network.client import READ_MB
from bench.scale.network.results import (
    CPU_SATURATED,
    HEADER,
    LIBRARY,
    MOOSEFS,
    MOUNT,
    REPLICAS,
    Row,
    network_limit,
    table_line,
)
from bench.scale.network.testbed import new_testbed
from bench.workloads.mount import is_mountable
from dfs.errors import DfsError

SETUPS: Final = {
    "library": ("write", "read", "hot-read", "append"),
    "mount": ("write", "sequential-read", "read"),
    "three": ("write", "read", "append"),
    "slow": ("write", "read", "own-append", "later-write"),
    "repair": ("repair",),
}
JOBS: Final = list(dict.fromkeys(itertools.chain(*SETUPS.values())))
SIZE_DIVISORS: Final = {"mount": 2, "slow": 8}  # these setups would take most of the time otherwise
HOSTS_MAX: Final = 100  # servers and clients share a /24 network


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench scale network", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), metavar="SETUP", help="default: all")
    add("--jobs", nargs="+", choices=JOBS, default=JOBS, metavar="JOB", help="default: all")
    add("--hosts", type=int, default=16, help="chunk servers, and as many hosts for clients (default: 16)")
    add("--mbit", type=float, default=100, help="Mbit/s of each link (default: 100)")
    add("--size", type=int, default=128, metavar="MB", help="per writer (default: 128)")
    add("--seconds", type=float, default=12, help="of random reads and appends (default: 12)")
    add("--clients", type=int, nargs="+", help="default: 1 2 4 8 and --hosts; for mounts, 1 4 and --hosts")
    add("--no-moosefs", action="store_true", help="measure only the mounts of dfs")
    add("--checkout", type=Path, default=CHECKOUT, help="run the servers and clients of another checkout of dfs")
    add("--json", type=Path, metavar="FILE", help="save the rows, after each measurement")
    add("--load", type=Path, nargs="+", metavar="FILE", help="use saved rows instead of measuring")
    add("--plot", type=Path, metavar="FILE", help="draw the setups library and mount as SVG")
    given = parser.parse_args()
    given.setups = [setup for setup in SETUPS if setup in given.setups and set(SETUPS[setup]) & set(given.jobs)]
    hosts_min = REPLICAS + ("repair" in given.setups)
    for is_valid, problem in (
        (given.setups, "none of these setups has one of these jobs"),
        (hosts_min <= given.hosts <= HOSTS_MAX, f"--hosts must be from {hosts_min} to {HOSTS_MAX} for these setups"),
        (all(1 <= count <= given.hosts for count in given.clients or ()), "--clients must be from 1 to --hosts"),
        (given.mbit > 0 and given.seconds > 0, "--mbit and --seconds must be positive"),
        (given.size >= READ_MB, f"--size must be at least {READ_MB}"),
        ((given.checkout / "dfs" / "__init__.py").is_file(), f"{given.checkout} is not a checkout of dfs"),
    ):
        if not is_valid:
            parser.error(problem)
    return given


def measure(setup: str, given: argparse.Namespace) -> Iterator[Row]:
    hosts = REPLICAS if setup == "three" else given.hosts
    counts = [hosts]
    if setup in ("library", "mount"):
        usual = (1, 4, hosts) if setup == "mount" else (1, 2, 4, 8, hosts)
        counts = sorted({count for count in given.clients or usual if count <= hosts})
    subjects = [LIBRARY] if setup != "mount" else [MOUNT] if given.no_moosefs else [MOOSEFS, MOUNT]
    jobs = [job for job in SETUPS[setup] if job in given.jobs]
    size_mb, version = max(READ_MB, given.size // SIZE_DIVISORS.get(setup, 1)), commit(given.checkout)
    with new_testbed(hosts, given.mbit, size_mb, given.seconds, subjects) as testbed:
        if setup == "slow":
            testbed.limit_links({testbed.servers[0]: given.mbit / 10})
        for job, count, subject in itertools.product(jobs, counts, subjects):
            streams, timing = testbed.repair() if job == "repair" else (count, testbed.run(job, subject, count))
            limit = network_limit(job, streams, given.mbit, [testbed.links[host] for host in testbed.servers])
            yield Row(setup, job, subject, streams, timing.rate, limit, timing.cpu, hosts, given.mbit, version)


def measure_all(given: argparse.Namespace) -> Generator[Row]:
    if not is_permitted() or ("mount" in given.setups and not is_mountable()):
        raise Failure("this benchmark requires root and iproute2, and /dev/fuse for the mounts")
    if "mount" in given.setups and not given.no_moosefs and not moosefs.is_installed():
        raise Failure(f"MooseFS is not installed; install {moosefs.PACKAGES}, or use --no-moosefs")
    os.environ["PYTHONPATH"] = str(given.checkout.resolve())  # for the servers, mounts and clients
    for setup in given.setups:
        yield from measure(setup, given)


def load(paths: list[Path]) -> Generator[Row]:
    for path in paths:
        yield from msgspec.json.decode(path.read_bytes(), type=list[Row])


def main() -> None:
    given = parsed()
    exit_on_signals()
    rows: list[Row] = []
    try:
        # Close the generator explicitly, so that an error in the loop stops the clusters too.
        with closing(load(given.load) if given.load else measure_all(given)) as source:
            print(HEADER, flush=True)
            for row in source:
                rows.append(row)
                print(table_line(row, rows), flush=True)
                if given.json:
                    given.json.write_bytes(msgspec.json.format(msgspec.json.encode(rows)))
        if any(row.cpu > CPU_SATURATED for row in rows):
            print("\nA row with saturated CPUs measures the machine, not the network. Lower --mbit.")
        if given.plot:
            given.plot.write_text(plot.draw(rows), encoding="utf-8")
    except (Failure, DfsError, OSError, ValueError, msgspec.DecodeError) as error:
        sys.exit(f"FAILED: {error}")


if __name__ == "__main__":
    main()
