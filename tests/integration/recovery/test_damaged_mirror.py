"""A pull does not pass on damage that the masters of the target know of."""

import os
from unittest import mock

import pytest

from dfs.mirror import PullEvents, pull
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.mirror import fail_fast

pytestmark = pytest.mark.long


def test_a_new_snapshot_with_known_damage_is_repaired(tmp_path):
    content, events = os.urandom(100 * 1024), mock.Mock(PullEvents)
    with (
        MemoryCluster(tmp_path, chunk_servers=1, replication=1) as origin,
        origin.client() as source,
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster,
        cluster.client() as target,
    ):

        def mirror(name):
            source.snapshots.create("/d", name)
            return pull(source, "/d", target, "/d", events=events)

        fail_fast(target)
        source.put(content, "/d/f", parents=True)
        mirror("first")
        (replica,) = cluster.replicas("c1")
        replica.damage()
        (page,) = target.inspection.survey("/d", with_tokens=True)
        target.inspection.verify("/d", page)
        wait_until(lambda: target.cluster_status().healing.salvage_count, WAIT_S, "the leader knows of the damage")

        assert mirror("second").differences == ("f",)
        assert target.read_file("/d/f")[1] == content
        mirror("third")
        assert events.verifying.call_count == 1, "only earlier snapshots are damaged now"
