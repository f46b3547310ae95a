"""The Raft entries, master calls and Python calls of the everyday jobs, with real programs on a real mount."""

from collections import Counter
from contextlib import contextmanager
from dataclasses import replace
from operator import gt
from pathlib import Path

import pytest

from bench.groups import cluster_in
from bench.harness.aims import RELAXED_OPTIONS
from bench.harness.figures import Cost
from bench.harness.network import Network
from bench.harness.rounds import TINY, Site
from bench.harness.targets import sync_file
from bench.workloads import everyday
from bench.workloads.mount import dfs_mount, is_mountable
from dfs.master.state.handlers.table import MUTATIONS
from tests.support.call_counts import calls_in, count_calls_of_daemons, deviation, sample
from tests.support.mount.counting import lift_time_limits_of_daemons

pytestmark = pytest.mark.full

SIZES = replace(TINY, sources=50, overwrites=50, commits=30)
# A new leader would cause a gap in the change feed.
SETTINGS = {"fsync": "no", "election_timeout_min": "5 s", "election_timeout_max": "6 s"}
# Mutations, each of which takes at most one Raft entry, and other master calls per operation, rounded down. The index
# of the Raft log is not pinned, because background commands advance it with time.
RELAXED = {
    everyday.UNTAR: (2, 1),
    everyday.READ_TREE: (0, 0),
    everyday.READ_AGAIN: (0, 0),
    everyday.REMOVE: (1, 0),
    everyday.RSYNC: (5, 2),
    everyday.CLONE: (4, 2),  # with so few files, half of the work is in .git
    everyday.WRITE_LARGE: (0, 0),
    everyday.OVERWRITE: (1, 0),
    everyday.SQLITE: (5, 2),
}
# Without `nocto`, the masters also answer each open, each listing and each lookup of an absent name.
DEFAULT = RELAXED | {
    everyday.UNTAR: (2, 2),
    everyday.READ_TREE: (0, 1),
    everyday.READ_AGAIN: (0, 1),
    everyday.RSYNC: (5, 6),
    everyday.CLONE: (4, 9),
    everyday.WRITE_LARGE: (0, 1),
    everyday.SQLITE: (5, 6),
}
# With write-back, the mutations of the whole job. No timer sends a batch here.
WRITTEN_BACK = {everyday.UNTAR: 3, everyday.REMOVE: 2, everyday.RSYNC: 3, everyday.CLONE: 15}
# Python calls per operation in the mount, by default and with write-back. The other threads follow timers.
# With write-back, the two reads have room for 20 more, because the kernel may evict a listing that it has cached.
THREADS = ("dfs-mount", "dfs-mount-write-back")
PYTHON_CALLS = {
    everyday.UNTAR: (1257, 1239),
    everyday.READ_TREE: (287, 245),
    everyday.READ_AGAIN: (235, 155),
    everyday.REMOVE: (233, 175),
    everyday.RSYNC: (1901, 1739),
    everyday.OVERWRITE: (364, 396),
    everyday.SQLITE: (4262, 4390),
}
MODES = (
    ("default", "defaults", DEFAULT, {}, {job: calls for job, (calls, _) in PYTHON_CALLS.items()}),
    ("relaxed", RELAXED_OPTIONS, RELAXED, WRITTEN_BACK, {job: calls for job, (_, calls) in PYTHON_CALLS.items()}),
)


class CountingMeter(everyday.Meter):
    """Also counts the Python calls of the mount's daemon, whose counters are in `directory`."""

    def __init__(self, work, cluster, directory):
        super().__init__(work, cluster)
        self._directory = directory

    @contextmanager
    def timing(self, operations):
        with super().timing(operations):
            before = calls_in(sample(self._directory))
            yield
            sync_file(self._work)
            calls = calls_in(sample(self._directory)) - before
        self.calls, self.operations = Counter({key: calls[key] for key in calls if key[0] in THREADS}), operations


def mutations(cost: Cost) -> float:
    return sum(cost.calls.get(kind.__name__, 0) for kind in MUTATIONS)


def round_trips(cost: Cost) -> tuple[int, int]:
    logged, names = mutations(cost), {kind.__name__ for kind in MUTATIONS}
    assert cost.entries > 0 or not logged, "concurrent mutations can share a Raft entry, but they need one"
    return int(logged), int(sum(count for name, count in cost.calls.items() if name not in names))


def excessive_costs(inputs, work, cluster, limits, totals, python_calls):
    """Run the jobs in a new directory, and return the costs that exceed their limits."""
    work.mkdir()
    found = {}
    for job in (job for job in everyday.runnable_jobs() if job.workload in limits):
        meter = CountingMeter(work, cluster, work.parents[1])
        job.run(inputs, work, meter)
        if any(map(gt, round_trips(meter.cost), limits[job.workload], strict=False)):
            found[job.workload] = meter.cost
        if job.workload in totals and round(mutations(meter.cost) * SIZES.sources) > totals[job.workload]:
            found[job.workload] = meter.cost
        expected = python_calls.get(job.workload)
        if expected and (text := deviation("the mount", meter.calls, meter.operations, expected)):
            found[job.workload] = text
        if job.workload == everyday.OVERWRITE:
            assert meter.cost.calls["WriteRange"] >= 1, "the masters' metrics miss requests"
    return found


@pytest.mark.timeout(600)
@pytest.mark.skipif(not is_mountable(), reason="requires root and /dev/fuse")
def test_everyday_jobs_stay_within_their_round_trips(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lift_time_limits_of_daemons(tmp_path, monkeypatch)
    inputs, failures = everyday.prepare(tmp_path / "inputs", SIZES), []
    with cluster_in(tmp_path, Network(), **SETTINGS) as cluster:
        site = Site(cluster, tmp_path, None, SIZES, Network())
        count_calls_of_daemons(tmp_path)
        for name, options, *limits in MODES:
            with dfs_mount(site, tmp_path / name, options):
                found = excessive_costs(inputs, tmp_path / name / "work", cluster, *limits)
                failures += [f"{name}, {job}: {cost}" for job, cost in found.items()]
    assert not failures, "\n".join(failures)
