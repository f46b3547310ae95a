"""The Python calls of one request in the leader and in the gateway, and the modules of `dfs ls`, do not drift.

bench/tests/test_job_costs.py has those of the mount. If a change needs more, raise the figure and explain why.
"""

import os
import subprocess
import sys
from collections import Counter
from contextlib import closing
from itertools import pairwise
from statistics import median_low

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.support.call_counts import calls_in, count_calls_of_daemons, counted_here, deviation, sample
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.sim.raft.single import SingleNode

pytestmark = pytest.mark.full

REPETITIONS = 30
# Timers run this code so often that no request on a busy machine misses them. Raft has a test without timers.
TIMED = ("dfs.raft.", "pysyncobj.", "uvicorn.server.")
RAFT_ENTRY = 147
SETTINGS = {"fsync": "no", "election_timeout_min": "2 s", "election_timeout_max": "3 s"}
LEADER = {
    "make_directory": (204, lambda client, n: client.make_directory(f"/jobs/d{n}")),
    "put": (266, lambda client, n: client.put(b"small", f"/jobs/f{n}")),
    "stat": (50, lambda client, n: client.stat(f"/jobs/f{n}")),
    "read_file": (90, lambda client, n: client.read_file(f"/jobs/f{n}")),
    "chmod": (180, lambda client, n: client.chmod(f"/jobs/f{n}", 0o600)),
    "list": (181, lambda client, _: list(client.list("/jobs"))),
    "rename": (205, lambda client, n: client.rename(f"/jobs/f{n}", f"/jobs/g{n}")),
    "delete": (198, lambda client, n: client.delete(f"/jobs/g{n}")),
}
GATEWAY = {
    "PUT 4 KiB": (460, lambda s3, n: s3.put_object(Bucket="bucket", Key=f"small/{n}", Body=bytes(4096))),
    "GET 4 KiB": (341, lambda s3, n: s3.get_object(Bucket="bucket", Key=f"small/{n}")["Body"].read()),
    "HEAD": (294, lambda s3, n: s3.head_object(Bucket="bucket", Key=f"small/{n}")),
    "LIST": (452, lambda s3, _: s3.list_objects_v2(Bucket="bucket", Prefix="small/")),
    "GET 8 MiB": (739, lambda s3, _: s3.get_object(Bucket="bucket", Key="large")["Body"].read()),
    "DELETE": (377, lambda s3, n: s3.delete_object(Bucket="bucket", Key=f"small/{n}")),
}
NOT_FOR_LS = (
    *("dfs.client.filesystem", "dfs.client.core.transfers", "dfs.client.read", "dfs.client.write"),
    *("asyncio", "ctypes", "difflib", "importlib.metadata", "rich", "ssl"),
)


@pytest.fixture(scope="module")
def counts(tmp_path_factory):
    count_calls_of_daemons(directory := tmp_path_factory.mktemp("counts"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory))
        yield directory


@pytest.fixture(scope="module")
def cluster(counts, tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    with ClusterUnderTest(folder, chunk_servers=3, chunk_size=64 * 2**20, settings=SETTINGS) as running:
        yield running


def deviations(jobs, caller, counts, pids, typical):
    """`typical` chooses a function's count from those of all runs. Timers add calls to some runs."""
    found = []
    for name, (expected, run) in jobs.items():
        samples = [sample(counts, pids)]
        for number in range(REPETITIONS):
            run(caller, number)
            samples.append(sample(counts, pids))
        runs = [after - before for before, after in pairwise(map(calls_in, samples))]
        keys = {key for calls in runs for key in calls if not key[1].startswith(TIMED)}
        usual = Counter({key: typical(calls[key] for calls in runs) for key in keys})
        found.append(deviation(name, usual, 1, expected))
    return "".join(found)


def test_leader(counts, cluster):
    pid = cluster.local.pids()[cluster.leader()]
    with cluster.client() as client:
        client.make_directory("/jobs")
        assert not (text := deviations(LEADER, client, counts, [pid], min)), text


def test_raft_entry(tmp_path):
    with closing(SingleNode(tmp_path)) as node:
        node.lead()
        with counted_here() as calls:
            for _ in range(REPETITIONS):
                outcome = node.propose(b"command")
                node.sync()
                for peer in node.transport.peers:
                    node.acknowledge(peer)
                node.engine.tick()
                assert outcome
    assert not (text := deviation("an entry", calls, REPETITIONS, RAFT_ENTRY)), text


def test_gateway(counts, cluster):
    others = {int(path.stem) for path in counts.glob("*.counts")}
    with cluster.client() as client:
        client.put(bytes(8 * 2**20), "/bucket/large", parents=True)
        credentials = new_credentials(client, "counted")
    with running_gateway(cluster, "--no-request-log") as gateway, gateway.boto3(credentials) as s3:
        pids = {int(path.stem) for path in counts.glob("*.counts")} - others
        # Not the minimum: the calls that follow a response are sometimes counted for the next request.
        assert not (text := deviations(GATEWAY, s3, counts, pids, median_low)), text


def test_ls_imports_only_what_it_uses(cluster):
    code = "import atexit, sys; from dfs.cli.main import main; atexit.register(lambda: print(*sys.modules)); main()"
    environ = {**os.environ, "PYTHONPATH": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    command = [sys.executable, "-P", "-c", code, "--config", str(cluster.config_path), "ls", "/"]
    modules = subprocess.run(command, env=environ, capture_output=True, text=True, check=True).stdout.split()
    assert "dfs.client.namespace" in modules
    assert not [name for name in NOT_FOR_LS if name in modules]
