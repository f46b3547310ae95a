"""A new cluster applies its configuration before it answers the first call, and is told from an emptied one."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from dfs.net.security.auth import make_secret
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until

pytestmark = pytest.mark.timeout(120)


@pytest.mark.parametrize("masters", [1, 3])
def test_first_file_gets_the_configured_replication(tmp_path: Path, masters: int) -> None:
    cluster = ClusterUnderTest(tmp_path, masters=masters, chunk_servers=1, settings={"replication": "5"})
    make_secret(cluster.config.secret_file)
    try:
        for master in cluster.config.masters:
            cluster.start(master.name)
        with cluster.client(timeout_s=60) as client:
            # A client soon gives up if no master is listening. The first election is still to come when one is.
            wait_until(lambda: any(answer.status for answer in client.admin.masters()), WAIT_S, "a master is listening")
            assert client.touch("/first").replication == 5
    finally:
        cluster.close()


def test_a_master_that_has_held_files_is_unconfirmed_without_its_disk(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"dead_after": "2 s"}) as cluster:
        with cluster.client() as client:
            client.make_directory("/old")
        wait_until((cluster.config.run_dir / "m1.used").exists, WAIT_S, "the master has recorded its use")
        cluster.local.down()
        cluster.config.masters[0].data_dir.rename(tmp_path / "unmounted")
        cluster.start("m1")
        with cluster.client() as client:
            wait_until(lambda: any(answer.status for answer in client.admin.masters()), WAIT_S, "a master is listening")
            assert client.cluster_status().is_unconfirmed
        cluster.stop("m1")
        shutil.rmtree(cluster.config.chunk_servers[0].data_dirs[0])
        cluster.up()  # all data was deleted, so the cluster is new
        with cluster.client() as client:
            client.make_directory("/new")
