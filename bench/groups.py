"""The benchmark groups, and running them on a temporary cluster."""

import datetime as dt
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec

from bench.demo import directory_with_space
from bench.harness.figures import Calibration, Figure, Key, Option, Report
from bench.harness.machine import commit, describe, spread
from bench.harness.network import Network
from bench.harness.rounds import SETTINGS, Group, Site, Sizes, run_group
from bench.harness.signals import signals_blocked
from bench.harness.targets import DfsTarget
from bench.workloads.append import appends
from bench.workloads.bulk import fsynced, unsynced
from bench.workloads.calls import calls
from bench.workloads.everyday import everyday
from bench.workloads.mount import mounted
from bench.workloads.programs import programs
from bench.workloads.trees import trees
from dfs.config import GIB, MIB
from dfs.testing.cluster import ClusterUnderTest

GROUPS: Final[dict[str, Group]] = {
    "put": unsynced,
    "bulk": fsynced,
    "tree": trees,
    "calls": calls,
    "append": appends,
    "programs": programs,
    "mount": mounted,
    "everyday": everyday,
}
UNSYNCED: Final = frozenset({"put"})  # groups that run with `fsync = no`; the others share one default cluster
MASTERS, CHUNK_SERVERS = 3, 4
MASTER_NAMES: Final = tuple(f"m{number + 1}" for number in range(MASTERS))
CHUNK_SERVER_NAMES: Final = tuple(f"c{number + 1}" for number in range(CHUNK_SERVERS))
SPACE_FACTOR = 12  # peak disk use in large files: the source, 2 x 3 replicas, 3 local copies and uncollected garbage
KEPT_FACTORS: Final = {"append": 1, "mount": 8, "everyday": 7}  # large files that each round leaves on the disk


class Plan(msgspec.Struct, frozen=True):
    """The parameters of a run."""

    preset: str
    sizes: Sizes
    groups: tuple[str, ...]
    network: Network
    against: str = ""  # mount point of the peer
    keys: frozenset[Key] | None = None  # the measurements to run; None means all

    def options(self) -> dict[str, Option]:
        """Return the parameters that are saved with the results."""
        clients = "remote" if self.network.clients else "on the servers' host"
        sizes: dict[str, Option] = msgspec.to_builtins(self.sizes)
        return {"clients": clients, "preset": self.preset, "against": self.against or None, **sizes}

    def disk_size(self) -> int:
        """Estimate the peak disk use in bytes."""
        kept = max((KEPT_FACTORS.get(group, 0) for group in self.groups), default=0) * len(self.sizes.all_rounds)
        return GIB + (SPACE_FACTOR + kept) * self.sizes.large


def measure(plan: Plan, take_turn: Callable[[], None] | None = None) -> Report:
    """Run the groups of a plan. `take_turn` is called before each measurement."""
    figures: list[Figure] = []
    calibrations: list[Calibration] = []
    parent = directory_with_space(plan.disk_size() * (1 if take_turn is None else 2))  # a pair shares the disk
    for is_unsynced, names in groupby(plan.groups, UNSYNCED.__contains__):
        with cluster_in(parent, plan.network, fsync="no" if is_unsynced else "yes", encrypt="yes") as cluster:
            for group in names:
                with _site(plan, cluster, cluster.folder.parent / group, take_turn) as site:
                    found, probes = run_group(group, GROUPS[group], site, plan.keys)
                if group in KEPT_FACTORS:
                    _remove_files(cluster)
                figures += found
                calibrations += probes
    when = dt.datetime.now(dt.UTC).isoformat(timespec="seconds")
    return Report(when, commit(), describe(parent), plan.options(), tuple(figures), tuple(calibrations))


@contextmanager
def cluster_in(
    parent: Path, network: Network, chunk_servers: int = CHUNK_SERVERS, /, **settings: str
) -> Iterator[ClusterUnderTest]:
    """Run a cluster with production settings in a new directory under `parent`, in the servers' network namespace.

    The cluster's logs are printed after a failure, but not after an interrupt.
    """
    names = (*MASTER_NAMES, *(f"c{number + 1}" for number in range(chunk_servers)))
    hosts = {name: network.host(name) for name in names}
    directory = Path(tempfile.mkdtemp(prefix="dfs-bench-", dir=parent))
    cluster = ClusterUnderTest(
        directory,
        masters=MASTERS,
        chunk_servers=chunk_servers,
        chunk_size=64 * MIB,
        settings={"encrypt": "no", **SETTINGS, **settings},  # as on loopback
        hosts={name: host.address for name, host in hosts.items()},
        launchers={name: host.launcher() for name, host in hosts.items()} if network.servers else None,
        has_metrics=True,
    )
    try:
        cluster.up()
        yield cluster
    except Exception:
        cluster.show_logs()
        raise
    finally:
        with signals_blocked():
            cluster.close()
            shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def _site(
    plan: Plan, cluster: ClusterUnderTest, directory: Path, take_turn: Callable[[], None] | None
) -> Iterator[Site]:
    """Create a group's working directories, locally and on the peer, and remove them on exit."""
    directory.mkdir()
    peer = Path(tempfile.mkdtemp(prefix="dfs-bench-", dir=plan.against)) if plan.against else None
    made = [path for path in (directory, peer) if path is not None]
    try:
        for path in made:
            spread(path)
        yield Site(cluster, directory, peer, plan.sizes, plan.network, take_turn, counts_requests=plan.keys is None)
    finally:
        for path in made:
            shutil.rmtree(path, ignore_errors=True)


def _remove_files(cluster: ClusterUnderTest) -> None:
    """Delete all files, and wait until their chunks have left the disks."""
    with cluster.client() as client:
        target = DfsTarget(client)
        for entry in list(client.list("/")):
            target.remove_tree(f"/{entry.path}")
        client.empty_trash()
        target.drain()
