"""`python -m bench s3`: benchmark dfs in turns with a MinIO of the same kind, which `make programs` installs.

There are two comparisons, and only the servers of one run at a time:

- `server`: `dfs server` and `minio server`, each with one drive, its defaults and HTTP.
- `cluster`: a dfs cluster with a gateway, and four MinIO nodes. Both use HTTPS, and TLS between their processes, as on
  several machines. It needs root.

Further servers can join the second comparison. Start them yourself, and give `--peers` a file with a table for each:

    [[peer]]
    name = "SeaweedFS 4.18"
    url = "http://127.0.0.1:19001"
    access_key = "bench"
    secret_key = "bench-secret"

Where the CPU time of a dfs cluster goes, by sampling and /proc:

- GET of 4 KiB: the masters use nearly half, because they confirm the leadership for each linearizable read.
- PUT of 4 KiB: the masters use two thirds.
- PUT of 1 MiB: the chunk servers use more than half. In the gateway, MD5 and TLS are the largest parts.
- LIST: the leader and the gateway have equal shares, in proportion to the number of keys.
"""

import argparse
import datetime as dt
import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from bench.demo import Failure, directory_with_space
from bench.groups import cluster_in
from bench.harness.aims import DFS
from bench.harness.figures import Calibration, Figure, Report
from bench.harness.machine import commit, describe
from bench.harness.network import Network
from bench.harness.rounds import TINY, Sizes, run_rounds
from bench.harness.s3_client import S3Server, read_peers
from bench.harness.s3_servers import gateway_of, minio_name, minio_nodes, one_drive, program
from bench.harness.signals import exit_on_signals
from bench.report import s3_section
from bench.report.table import noise_lines
from bench.workloads.s3 import PARTS, STORED_MAX, s3_requests
from dfs.config import GIB, MIB
from dfs.errors import DfsError

PRESETS: Final = {"page": Sizes(warm_ups=0, large=64 * MIB), "tiny": TINY}
COPIES_MAX: Final = 5  # three replicas, and twice the size in MinIO's cluster


def parsed(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench s3",
        description="Measure PUT, GET and LIST on temporary servers of dfs and MinIO. Each server gets a new bucket "
        "with up to 0.8 GiB per round, which is deleted at the end.",
    )
    parser.add_argument("--setups", nargs="+", choices=s3_section.SETUPS, help="the comparisons (default: both)")
    parser.add_argument(
        "--peers",
        type=Path,
        metavar="FILE",
        help="a TOML file with a [[peer]] table for each further server: name, url, access_key, secret_key, and "
        "optionally certificate, region and network_namespace",
    )
    parser.add_argument("--preset", choices=PRESETS, default="page", help="workload sizes (default: page)")
    parser.add_argument("--rounds", type=int, help="number of rounds")
    parser.add_argument("--seconds", type=float, help="duration of each measurement")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="objects of 4 KiB, 1 MiB or 64 MiB, or listings")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", default=Path("build/bench-s3.json"), help="where to save the results"
    )
    parser.add_argument("--page", type=Path, metavar="FILE", help="replace the S3 section of this performance page")
    given = parser.parse_args(arguments)
    if given.page is not None and (given.only or given.setups or given.peers):
        parser.error("--page cannot be combined with --only, --setups or --peers")
    if given.page is not None and not given.page.is_file():
        parser.error(f"{given.page} is not a file")
    if given.rounds is not None and given.rounds < 1:
        parser.error("--rounds must be at least 1")
    if given.seconds is not None and not 0 < given.seconds <= 300:
        parser.error("--seconds must be more than 0 and at most 300")
    return given


def measure(setups: Collection[str], peers: Sequence[S3Server], sizes: Sizes, parts: Collection[str]) -> Report:
    """Run each comparison on new servers. The group of a figure is the name of its comparison."""
    stored = sizes.rounds * ((sizes.concurrency + 1) * sizes.large + 2 * STORED_MAX)
    parent = directory_with_space(GIB + COPIES_MAX * stored)
    figures: list[Figure] = []
    calibrations: list[Calibration] = []
    for setup in dict.fromkeys(setups):
        with (
            tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=parent) as directory,
            _single_servers(Path(directory)) if setup == "server" else _clusters(Path(directory), peers) as servers,
            s3_requests(servers, parts, sizes) as measures,
        ):
            found, probes = run_rounds(setup, measures, sizes, Path(directory))
        figures += found
        calibrations += probes
    when = dt.datetime.now(dt.UTC).isoformat(timespec="seconds")
    return Report(when, commit(), describe(parent), asdict(sizes), tuple(figures), tuple(calibrations))


@contextmanager
def _single_servers(directory: Path) -> Iterator[list[S3Server]]:
    with (
        one_drive(minio_name(), [program("minio")], directory / "minio") as minio,
        one_drive(DFS, [sys.executable, "-P", "-m", "dfs"], directory / "dfs") as own,
    ):
        yield [own, minio]


@contextmanager
def _clusters(directory: Path, peers: Sequence[S3Server]) -> Iterator[list[S3Server]]:
    with (
        minio_nodes(directory / "minio") as minio,
        cluster_in(directory, Network(), fsync="yes", encrypt="yes", local_reads="no") as cluster,
        gateway_of(cluster, is_https=True) as own,
    ):
        yield [own, minio, *peers]


def main(arguments: Sequence[str]) -> None:
    given = parsed(arguments)
    sizes = PRESETS[given.preset]
    sizes = replace(sizes, rounds=given.rounds or sizes.rounds, seconds=given.seconds or sizes.seconds)
    exit_on_signals()
    try:
        peers = [] if given.peers is None else read_peers(given.peers)
        if any(peer.name == minio_name() for peer in peers):
            raise Failure(f"{given.peers}: the name {minio_name()!r} is taken by the benchmark's own MinIO")
        report = measure(given.setups or s3_section.SETUPS, peers, sizes, given.only or PARTS)
        report.save(given.json)
        print(*s3_section.results(report), *noise_lines(report), f"results saved to {given.json}", sep="\n\n")
        if given.page is not None:
            s3_section.write(report, given.page)
    except (Failure, DfsError, OSError, ValueError) as error:
        sys.exit(f"FAILED: {error}")
