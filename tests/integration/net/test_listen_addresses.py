"""Tests of real nodes that bind one address and advertise another, and of their health checks."""

import http.client
import re
from contextlib import ExitStack, closing

import pytest

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import free_ports
from dfs.config import load_config
from dfs.rules.addresses import split_address
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.recording_relay import RecordingRelay

pytestmark = pytest.mark.full


@pytest.fixture
def cluster(tmp_path):
    """A cluster whose advertised addresses are port forwards, as behind NAT."""
    made = ClusterUnderTest(
        tmp_path, chunk_servers=2, has_metrics=True, settings={"encrypt": "yes", "replication": "2"}
    )
    with ExitStack() as stack:

        def forwarded(match):
            port = free_ports(1)[0]
            stack.enter_context(RecordingRelay(f"127.0.0.1:{port}", listen=match[2]))
            return f"{match[0]}\n{match[1]}listen_address = 0.0.0.0:{port}"

        text = re.sub(r"^(raft_|)address = (.*)", forwarded, made.config_path.read_text(), flags=re.MULTILINE)
        made.config_path.write_text(text.replace("metrics_address = 127.0.0.1", "metrics_address = 0.0.0.0"))
        made.config = load_config(made.config_path)
        made.local = LocalCluster(made.config)
        yield stack.enter_context(made)


def check(cluster, name, path):
    port = split_address(cluster.config.nodes[name].metrics_address)[1]
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        try:
            connection.request("GET", path)
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode().strip()


def wait_for(cluster, name, expected):
    wait_until(lambda: check(cluster, name, "/-/ready") == expected, WAIT_S, f"{name} answers {expected}")


def test_nodes_behind_nat_serve_clients_and_stay_live_without_a_quorum(cluster):
    data = bytes(range(256)) * 8192
    with cluster.client() as client:
        client.put(data, "/file")
        assert client.read_file("/file")[1] == data
    for name in cluster.names():
        wait_for(cluster, name, (200, "ok"))

    for name in ("m1", "m2", "c1"):
        cluster.kill(name)
    cluster.start("c1")
    wait_for(cluster, "c1", (503, "not ready: no leader has this server's replica report"))
    wait_for(cluster, "c2", (503, "not ready: no leader answers"))
    wait_for(cluster, "m3", (503, "not ready: there is no leader"))
    assert [check(cluster, name, "/-/live") for name in ("m3", "c1", "c2")] == [(200, "ok")] * 3

    cluster.start("m1")
    for name in ("m1", "m3", "c1", "c2"):
        wait_for(cluster, name, (200, "ok"))
