"""Metadata backups and exports include file versions, their locks and the settings."""

import os
import shutil

import pytest

from dfs.errors import NotPermitted
from dfs.net import messages as m
from dfs.net.stamps import LockMode
from dfs.testing.cluster import ClusterUnderTest
from tests.support.in_process.mirror import versions_in

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]


@pytest.mark.parametrize(("save", "restore"), [("backup", "restore"), ("export FILE", "import FILE")])
def test_versions_and_locks_survive_the_loss_of_all_masters(tmp_path, save, restore):
    def admin(command):
        done = cluster.run_cli("admin", *(it.replace("FILE", f"{tmp_path}/state.jsonl") for it in command.split()))
        assert done.returncode == 0, done.stderr

    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster:
        with cluster.client() as client:
            client.put(b"null", "/d/f", parents=True)
            client.versioning.set("/d", m.VersioningState.ENABLED, retention=m.DefaultRetention(LockMode.COMPLIANCE, 1))
            client.put(os.urandom(200_000), "/d/f", overwrite=True)
            client.objects("/d").change_version("f", "null", is_held=True)
            client.delete("/d/f", skip_trash=True)
            versions, status = versions_in(client, "/d"), client.versioning.effective("/d")
        admin(save)
        assert cluster.run_cli("down").returncode == 0
        shutil.rmtree(cluster.config.masters[0].data_dir)
        admin(restore)
        cluster.up()
        with cluster.client() as client:
            assert (versions_in(client, "/d"), client.versioning.effective("/d")) == (versions, status)
            locked = [m.DeletedVersion("/d/f", version_id=stamp.version_id) for _, stamp, data in versions if data]
            assert [type(it) for it in client.objects("/d").delete_versions(locked, bypass=True)] == [NotPermitted] * 2
