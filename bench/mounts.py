"""`python -m bench mounts`: compare both modes of the dfs mount with MooseFS, CephFS and GlusterFS.

It needs root, an idle machine, and the Debian packages that `--help` lists. Each peer has a module in bench/harness,
which describes its configuration and the evidence for what it syncs.

All mounts run in another network namespace than the servers, so all data travels over TCP. dfs encrypts it, as on
several machines; the peers do not by default. For loopback, a bridge
connects the namespaces. For the delay, each server has its own namespace too, and a relay holds every IP packet of all
systems, including those between servers. The relay shares the CPUs with them, which slows large transfers. The round
trip is the median of a TCP ping-pong while the clusters are idle.

In each round, the mounts take turns after every one to three jobs. Each time includes a final `fsync` of the working
directory, which makes a write-back mount store and sync everything. On GlusterFS and MooseFS, it syncs nothing.
`rm -r` removes the tree that the same mount has just extracted.

Where the time goes, by py-spy and /proc:

- On a default mount, each change is a Raft entry that two masters sync, as is a synced overwrite in either mode. An
  extracted file takes two entries; a file of `rsync -a` and a SQLite commit take five each. `tar x` runs as root, so
  its `chown` adds a `Stat`. It would add a third entry if the files belonged to another user.
- During `tar x` with write-back, the daemon is busy for three quarters of the time. `close`, `create` and `setattr`
  take about 15% each, and sending the batches 5%. The three masters together use about three quarters as much CPU time.
- For `rm -r` with write-back, the daemon's CPU time per file alone is about the time that MooseFS needs. Each master
  adds half as much.
"""

import argparse
import datetime as dt
import importlib.util
import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.demo import Failure, directory_with_space
from bench.groups import CHUNK_SERVER_NAMES, MASTER_NAMES, cluster_in
from bench.harness.aims import DFS, RELAXED, RELAXED_OPTIONS
from bench.harness.delay import delayed, round_trip_s
from bench.harness.figures import Calibration, Figure, Report
from bench.harness.machine import commit, describe, spread
from bench.harness.network import CLIENTS, SERVERS, Network, is_permitted, separate_hosts
from bench.harness.peer import REPLICAS
from bench.harness.peers import PEERS
from bench.harness.rounds import TINY, Site, Sizes, run_group
from bench.harness.signals import exit_on_signals
from bench.report import mount_section
from bench.report.table import machine_line, noise_lines
from bench.workloads.everyday import prepare
from bench.workloads.mount import dfs_mount, is_mountable
from bench.workloads.mount_comparison import JOBS, Mounter, compared, missing_programs, with_prerequisites
from dfs.config import GIB, MIB
from dfs.errors import DfsError

PRESETS: Final = {
    "page": Sizes(warm_ups=0, sources=600, large=64 * MIB, overwrites=100, commits=40),
    "quick": Sizes(rounds=1, warm_ups=0, sources=100, large=32 * MIB, overwrites=50, commits=20),
    "tiny": TINY,
}
MODES: Final = {"default": DFS, "async": RELAXED, **{name.lower(): name for name in PEERS}}
LINKS: Final = {"delayed": 0.0005, "loopback": 0.0}  # round-trip times in seconds; the first is the headline


def parsed(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench mounts",
        description=f"Run everyday jobs on mounts of temporary clusters of dfs, {', '.join(PEERS)}, in turns. Requires "
        f"root, FUSE and iproute2, and Debian's packages {' '.join(peer.PACKAGES for peer in PEERS.values())}.",
    )
    for option, choices, text in (
        ("--jobs", JOBS, "a job that uses the files of another one also selects that one"),
        ("--modes", MODES, f"async is a dfs mount with {RELAXED_OPTIONS}"),
        ("--links", LINKS, f"delayed has a round trip of {LINKS['delayed'] * 1000:g} ms between any two nodes"),
    ):
        parser.add_argument(option, nargs="+", choices=list(choices), help=f"{text} (default: all)")
    parser.add_argument("--preset", choices=PRESETS, default="page", help="workload sizes (default: page)")
    parser.add_argument("--rounds", type=int, help="number of rounds")
    parser.add_argument(
        "--json", type=Path, metavar="FILE", default=Path("build/bench-mounts.json"), help="where to save the results"
    )
    parser.add_argument("--load", type=Path, metavar="FILE", help="use saved results instead of measuring")
    parser.add_argument("--page", type=Path, metavar="FILE", help="replace the Mount section of this performance page")
    given = parser.parse_args(arguments)
    if given.page is not None and (given.jobs or given.modes or given.links):
        parser.error("--page cannot be combined with --jobs, --modes or --links")
    if given.page is not None and not given.page.is_file():
        parser.error(f"{given.page} is not a file")
    if given.page is not None and importlib.util.find_spec("matplotlib") is None:
        parser.error("--page requires matplotlib, from the extra `bench`")
    if given.rounds is not None and given.rounds < 1:
        parser.error("--rounds must be at least 1")
    return given


def measure(sizes: Sizes, jobs: Collection[str], subjects: Collection[str], links: Collection[str]) -> Report:
    """Run the jobs on new clusters for each link. The group of a figure is the name of its link."""
    _check_requirements(jobs, subjects)
    figures: list[Figure] = []
    calibrations: list[Calibration] = []
    round_trips_s = {}
    parent = directory_with_space(2 * GIB + REPLICAS * len(subjects) * (sizes.rounds + 1) * sizes.large)
    with tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=parent) as directory:
        spread(Path(directory))
        inputs = prepare(Path(directory, "inputs"), sizes)
        for link in dict.fromkeys(links):
            with (
                _network(LINKS[link]) as network,
                cluster_in(Path(directory), network, fsync="yes", encrypt="yes") as cluster,
            ):
                site = Site(cluster, cluster.folder.parent, None, sizes, network)
                with _mounters(site, subjects) as mounters:
                    found, probes = run_group(link, partial(compared, mounters, jobs, inputs), site)
                    round_trips_s[link] = round_trip_s(network.host(CLIENTS), network.host(MASTER_NAMES[0]))
            figures += found
            calibrations += probes
    return Report(
        dt.datetime.now(dt.UTC).isoformat(timespec="seconds"),
        commit(),
        describe(parent),
        asdict(sizes),
        tuple(figures),
        tuple(calibrations),
        round_trips_s=round_trips_s,
    )


def _check_requirements(jobs: Collection[str], subjects: Collection[str]) -> None:
    if not is_mountable() or not is_permitted():
        raise Failure("this benchmark requires root, /dev/fuse and iproute2")
    for name, peer in PEERS.items():
        if name in subjects and not peer.is_installed():
            raise Failure(f"{name} is not installed; install {peer.PACKAGES}, or select other systems with --modes")
    if missing := missing_programs(jobs):
        raise Failure(f"install {' and '.join(missing)}, or select other jobs with --jobs")


@contextmanager
def _network(target_s: float) -> Iterator[Network]:
    """Create a host for the mounts and one for all servers or, with a round-trip time, one for each server."""
    servers = (*MASTER_NAMES, *CHUNK_SERVER_NAMES) if target_s else (SERVERS,)
    with separate_hosts((CLIENTS, *servers)) as hosts, ExitStack() as stack:
        if target_s:
            stack.enter_context(delayed(list(hosts.values()), target_s))
        first = hosts[servers[0]]
        yield Network(first.namespace, hosts[CLIENTS].namespace, first.address, hosts)


@contextmanager
def _mounters(site: Site, subjects: Collection[str]) -> Iterator[dict[str, Mounter]]:
    """Start the selected peers, and yield the function that mounts each subject. A peer's key has its version."""
    host = site.network.host
    master, *standbys = map(host, MASTER_NAMES)
    chunk_servers = [host(name) for name in CHUNK_SERVER_NAMES]
    own = {
        DFS: partial(dfs_mount, site, path="/default"),
        RELAXED: partial(dfs_mount, site, options=RELAXED_OPTIONS, path="/relaxed"),
    }
    mounters: dict[str, Mounter] = {}
    with ExitStack() as stack:
        for subject in dict.fromkeys(subjects):
            if subject in own:
                mounters[subject] = own[subject]
                continue
            peer = PEERS[subject](site.directory / subject.lower(), master, chunk_servers, host(CLIENTS), standbys)
            stack.enter_context(peer.running())
            mounters[peer.name_and_version()] = peer.mounted
        yield mounters


def main(arguments: Sequence[str]) -> None:
    given = parsed(arguments)
    sizes = PRESETS[given.preset]
    sizes = replace(sizes, rounds=given.rounds or sizes.rounds)
    subjects = [MODES[mode] for mode in given.modes or MODES]
    exit_on_signals()
    try:
        if given.load is None:
            report = measure(sizes, with_prerequisites(given.jobs or JOBS), subjects, given.links or LINKS)
            report.save(given.json)
            print(f"results saved to {given.json}", file=sys.stderr)
        elif not (report := Report.load(given.load)).round_trips_s:
            sys.exit(f"FAILED: {given.load} has the results of another benchmark")
        print(*mount_section.results(report), *mount_section.headlines(report), sep="\n\n", end="\n\n")
        print(machine_line(report.machine), mount_section.python_build(report), *noise_lines(report), sep="\n")
        if given.page is not None:
            mount_section.write(report, given.page)
    except (Failure, DfsError, OSError, ValueError) as error:
        sys.exit(f"FAILED: {error}")
