"""`dfs up` and `dfs down` with node names affect only those nodes, and report the state of the whole cluster."""

import contextlib
import os
import signal
import subprocess

import pytest

from dfs.admin.local.cluster import LocalCluster, node_command
from dfs.admin.local.ports import free_ports
from dfs.config import load_config
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(tmp_path):
    """A cluster that has never run."""
    with contextlib.closing(ClusterUnderTest(tmp_path, chunk_servers=2, settings={"replication": "2"})) as made:
        yield made


def dfs(cluster, *arguments, code=0):
    done = cluster.run_cli(*arguments)
    assert done.returncode == code, done
    return (done.stderr if code else done.stdout).decode()


def test_one_node_restarts_while_the_others_keep_running(cluster):
    cluster.up()
    for name in ("c1", cluster.leader()):
        others = {other: pid for other, pid in cluster.local.pids().items() if other != name}
        assert dfs(cluster, "down", name, name) == f"stopped {name}; still running: {', '.join(others)}\n"
        assert cluster.local.pids() == others
        assert dfs(cluster, "down", name).startswith("already stopped")
        assert f"start it with `dfs up {name}`".encode() in cluster.run_cli("doctor").stdout
        assert dfs(cluster, "up", name).startswith(f"started {name}\ncluster ")
        assert cluster.local.pids().items() > others.items()
    cluster.wait_settled()
    assert dfs(cluster, "up", "c1") == f"already running: c1\ncluster {cluster.config.name!r} is up and healthy\n"


def test_an_unknown_name_changes_nothing(cluster):
    error = "has no node 'c9'; it has m1, m2, m3, c1, c2"
    assert error in dfs(cluster, "up", "c1", "c9", code=1)
    assert not cluster.local.pids()
    dfs(cluster, "up", "c1")
    assert error in dfs(cluster, "down", "c1", "c9", code=1)
    assert [*cluster.local.pids()] == ["c1"]


def test_a_cluster_starts_one_node_at_a_time(cluster):
    for name in ("c1", "m1", "m2"):  # the first election needs all masters
        assert "is unavailable: too few masters" in dfs(cluster, "up", name)
    shown = dfs(cluster, "up", "m3")
    assert "healthy" not in shown
    assert shown.endswith("  not responding: c2\n")
    dfs(cluster, "down")
    assert "is unavailable" in dfs(cluster, "up", "m1", "c1", "c2")
    assert "is up and degraded" in dfs(cluster, "up", "m2")


def test_another_nodes_crash_is_reported_but_does_not_fail_the_start(cluster):
    cluster.up()
    cluster.stop("c1")
    os.kill(cluster.local.pids()["c2"], signal.SIGKILL)
    wait_until(lambda: cluster.local.died() == ["c2"], 30, "c2 has exited")
    shown = dfs(cluster, "up", "c1")
    assert "healthy" not in shown
    assert shown.endswith("  not responding: c2\n")


def test_a_node_that_cannot_start_fails_with_its_reason(cluster):
    cluster.config.masters[0].data_dir.write_text("a file where a directory belongs")
    assert "m1 cannot use its data dir" in dfs(cluster, "up", "m1", code=1)


def test_a_server_added_to_the_configuration_joins(cluster):
    cluster.up()
    with cluster.config_path.open("a") as file:
        file.write(f"\n[chunk:c3]\naddress = 127.0.0.1:{free_ports(1)[0]}\ndata_dirs = c3\n")
    cluster.local = LocalCluster(load_config(cluster.config_path))
    assert dfs(cluster, "up", "c3").startswith("started c3\n")
    with cluster.client() as client:
        assert "c3" in {server.info.name for server in client.cluster_status().servers}


def test_down_fails_for_a_node_that_was_started_by_hand(cluster):
    dfs(cluster, "up", "c1")
    with subprocess.Popen(node_command(cluster.config, "c2")) as server, cluster.client() as client:
        try:
            address = cluster.config.nodes["c2"].address
            wait_until(lambda: client.inspection.ping([address], 3)[0].error is None, 60, "c2 responds")
            assert "cannot stop c2" in dfs(cluster, "down", "c1", "c2", code=1)
            assert not cluster.local.pids()
            assert b"warning: cannot stop c2" in cluster.run_cli("down").stderr
        finally:
            server.kill()


def test_a_timeout_says_that_the_node_still_runs(cluster):
    dfs(cluster, "up", "c1")
    cluster.local.kill("c1", signal.SIGSTOP)
    error = dfs(cluster, "up", "c1", "--wait", "1", code=4)
    cluster.local.kill("c1")
    assert not [text for text in ("still running: c1", "`dfs down c1`", "--wait", "restart") if text not in error]
    assert "--timeout" not in error
