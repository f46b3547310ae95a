"""What the first leader after a start of all masters waits for before it answers a call."""

import subprocess
import sys
from pathlib import Path

import pytest

from dfs.chunk.storage.marks import MARK_FILE
from dfs.client import ClusterAccess, DfsClient
from dfs.errors import Overloaded
from dfs.net.security.secret_file import make_secret
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.waiting import wait_for_master

pytestmark = [pytest.mark.long, pytest.mark.timeout(120)]


@pytest.mark.parametrize("masters", [1, 3])
def test_first_file_gets_the_configured_replication(tmp_path: Path, masters: int) -> None:
    settings = {"replication": "5", "wait_for_chunk_servers": "no"}  # the first call must be the first change
    cluster = ClusterUnderTest(tmp_path, masters=masters, chunk_servers=1, settings=settings)
    make_secret(cluster.config.secret_file)
    try:
        for master in cluster.config.masters:
            cluster.start(master.name)
        with cluster.client(timeout_s=60) as client:
            wait_for_master(client)  # the first election is still to come
            assert client.touch("/first").replication == 5
    finally:
        cluster.close()


def run_recover(cluster: ClusterUnderTest) -> str:
    command = [sys.executable, "-P", "-m", "dfs", "admin", "recover", "--config", cluster.config.source]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def test_access_keys_wait_until_a_chunk_server_has_confirmed_the_state(tmp_path: Path) -> None:
    """After a rollback, the masters would still know a key that was revoked since."""
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1) as cluster:
        with cluster.client() as client:
            client.make_directory("/private")
            key = client.keys.key_file(client.keys.create("reader", "/", ["read", "list"])).key
        access = ClusterAccess(cluster.config.name, (cluster.config.masters[0].address,), key=key)
        wait_until((cluster.config.chunk_servers[0].data_dirs[0] / MARK_FILE).exists, WAIT_S, "c1 has a history mark")
        cluster.local.down()
        cluster.start("m1")
        with cluster.client(timeout_s=60) as client:
            wait_for_master(client)
            assert client.stat("/private").path == "/private"
        with DfsClient(access, timeout_s=60) as patient, DfsClient(access, timeout_s=5) as hasty:
            assert patient.cluster_status().is_unconfirmed
            with pytest.raises(Overloaded, match="until the chunk servers have confirmed"):
                hasty.stat("/private")
            assert "may know of a newer one" in run_recover(cluster)
            cluster.start("c1")
            assert patient.stat("/private").path == "/private"
