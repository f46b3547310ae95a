"""`dfs admin masters --verify` on a real cluster."""

import io
import json
from pathlib import Path

import pytest

from dfs.master.raft_state import MasterState
from dfs.raft.storage.checkpoint import open_checkpoint, write_checkpoint
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


def verify(cluster: ClusterUnderTest) -> tuple[int, dict[str, str]]:
    done = cluster.run_cli("admin", "masters", "--verify", "--json")
    return done.returncode, {master["name"]: master["result"] for master in json.loads(done.stdout)}


def alter_checkpoint(data_dir: Path) -> None:
    """Change one field in a stopped master's checkpoint, as corrupted memory would before it is written."""
    path, state = max((data_dir / "raft" / "checkpoints").iterdir()), MasterState()
    head, pieces = open_checkpoint(path)
    state.load(pieces)
    state.parts.find("/d").mtime_us += 1000
    write_checkpoint(path, head, state.dump(), fsync=False)


def test_verify_confirms_equal_masters_and_excludes_one_that_differs(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, chunk_servers=1, settings={"replication": "1"}) as cluster:
        cluster.wait_settled()
        with cluster.client() as client:
            client.make_directory("/d")
            client.put(io.BytesIO(bytes(300_000)), "/d/file")
        assert verify(cluster) == (0, {"m1": "equal", "m2": "equal", "m3": "equal"})
        cluster.run_cli("admin", "checkpoint", "--all")
        cluster.stop("m3")
        assert verify(cluster) == (1, {"m1": "equal", "m2": "equal", "m3": "unchecked"})
        alter_checkpoint(cluster.config.master("m3").data_dir)
        cluster.start("m3")
        wait_until(lambda: verify(cluster)[1]["m3"] == "excluded", 60, "m3 is excluded")
        done = cluster.run_cli("admin", "masters", "--verify")
        assert (done.returncode, done.stdout.count(b"equal")) == (1, 2)
        assert b"the state of master m3 differs from that of m1, m2" in done.stderr
        assert cluster.run_cli("status").returncode
        with cluster.client() as client:
            client.make_directory("/later")
