"""A master that starts while an offline command is using its data directory."""

import signal

import pytest

from dfs.errors import ConfigError
from dfs.master.admin.data_directory import replace_state
from dfs.master.raft_state import MasterState
from dfs.raft.storage.offline import keep_stopped, require_stopped
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def cluster(tmp_path):
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster:
        with cluster.client() as client:
            client.touch("/file")
        yield cluster


@pytest.fixture
def data_dir(cluster):
    return cluster.config.master("m1").data_dir


def start_until_logged(cluster, event):
    count = cluster.log_of("m1").count(event)
    cluster.start("m1")
    wait_until(lambda: cluster.log_of("m1").count(event) > count or cluster.local.died(), WAIT_S, f"m1 logs {event}")
    assert cluster.local.reasons() == {}


def test_a_master_waits_for_a_reader_and_can_be_stopped_meanwhile(cluster, data_dir):
    cluster.kill("m1")
    with keep_stopped(data_dir):
        start_until_logged(cluster, "data_dir_busy")
        cluster.kill("m1", signal.SIGTERM)
        assert "master_stopped" in cluster.log_of("m1")
        start_until_logged(cluster, "data_dir_busy")
    cluster.wait_healthy()
    with cluster.client() as client:
        assert [entry.path for entry in client.list("/")] == ["file"]


def test_a_master_that_waited_for_a_restore_locks_the_new_directory(cluster, data_dir):
    cluster.kill("m1")
    with keep_stopped(data_dir):
        start_until_logged(cluster, "data_dir_busy")
        replace_state(MasterState(), data_dir, "m1")
    wait_until(lambda: cluster.log_of("m1").count("master_started") == 2, WAIT_S, "m1 has started again")
    with pytest.raises(ConfigError, match="stop its master first"):
        require_stopped(data_dir)


def test_the_state_of_a_running_master_is_not_replaced(data_dir):
    with pytest.raises(ConfigError, match="stop its master first"):
        replace_state(MasterState(), data_dir, "m1")
    assert not list(data_dir.glob("raft.*"))
