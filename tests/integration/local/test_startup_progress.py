"""`dfs up` waits for a master that is loading its state, and only for as long as the master makes progress."""

import sys

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.errors import DeadlineExceeded, DfsError
from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.full

WAIT_S = 8.0
# Runs a master that executes DELAY before each piece of its checkpoint (a line of Python; `count` is its number).
LAUNCHER = """
import itertools, os, runpy, sys, time
from dfs.master.state.checkpoint import checkpoint
from dfs.raft import progress
progress.INTERVAL_S, take, counts = 0.0, checkpoint.Loader.take, itertools.count()
def slowly(loader, piece):
    count = next(counts)
    DELAY
    take(loader, piece)
checkpoint.Loader.take = slowly
sys.argv = sys.argv[4:]
runpy.run_module("dfs", run_name="__main__")
"""


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("up"), masters=1, chunk_servers=1) as cluster:
        with cluster.client(replication=1) as client:
            client.put(b"data", "/file")
            client.admin.write_checkpoint(cluster.config.masters[0].address)
        yield cluster


def restart(cluster, delay, lines):
    if "m1" in cluster.local.pids():
        cluster.kill("m1")
    launcher = [sys.executable, "-c", LAUNCHER.replace("DELAY", delay)]
    LocalCluster(cluster.config, {"m1": launcher}).up(WAIT_S, lines.append)


def test_up_shows_progress_and_waits_beyond_its_timeout(stored):
    lines = []
    restart(stored, "time.sleep(1.8 * (count < 5))", lines)
    assert len([line for line in lines if line.startswith("master m1 is loading its checkpoint: ")]) >= 2


@pytest.mark.parametrize(
    ("delay", "error", "text"),
    [
        ("time.sleep(600 * count)", DeadlineExceeded, "m1 does not respond"),
        ("count and os._exit(1)", DfsError, "exited"),
    ],
    ids=["hangs", "dies"],
)
def test_up_fails_if_a_loading_master_stops(stored, delay, error, text):
    with pytest.raises(error, match=text):
        restart(stored, delay, [])
