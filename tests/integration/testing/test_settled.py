"""`wait_settled` returns only when a real cluster has dealt with its start and with a failure."""

import json
import os
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.long


def test_settled_cluster_has_repaired_a_loss(tmp_path: Path) -> None:
    settings = {"replication": "2", "dead_after": "3 s", "repair_after": "3 s"}
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=3, settings=settings) as cluster,
        cluster.client() as client,
    ):
        cluster.wait_settled()
        client.put(os.urandom(200_000), "/file")
        lost, *others = sorted(("c1", "c2", "c3"), key=lambda name: not cluster.replicas(name))
        cluster.kill(lost)
        cluster.restart("m1")  # a new leader presumes that the lost server is alive
        cluster.wait_settled()
        assert [len(cluster.replicas(name)) for name in others] == [1, 1]
        assert json.loads(cluster.run_cli("status", "--json").stdout)["problems"] == [f"chunk server {lost} is dead"]
