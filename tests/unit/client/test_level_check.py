"""Tests of the check that keeps a client from using a cluster below the previous feature level."""

from unittest.mock import Mock

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.client.rpc import level_check
from dfs.errors import Unsupported
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), masters=3, chunk_servers=1, replication=1) as made:
        made.lead("m3")  # the client first reaches followers
        yield made


@pytest.fixture(scope="module", params=["secret", "key"])
def access(request, cluster):
    if request.param == "secret":
        return cluster.access()
    with cluster.client() as admin:
        file = admin.keys.key_file(admin.keys.create("user", "/", "read,list,write"))
    return ClusterAccess(file.key.cluster, file.masters, key=file.key)


@pytest.fixture
def checks(monkeypatch):
    exchange = Mock(wraps=level_check.exchange)
    monkeypatch.setattr(level_check, "exchange", exchange)
    return exchange


def test_masters_of_this_release_are_not_asked_for_their_level(access, checks):
    with DfsClient(access) as client:
        client.stat("/")
    checks.assert_not_called()


def test_older_masters_are_asked_once(access, checks, monkeypatch):
    monkeypatch.setattr(level_check, "LEVEL", LEVEL + 1)
    with DfsClient(access) as client:
        client.stat("/")
        checks.assert_called()
        checks.reset_mock()
        client._core.pool._close_idle()
        client.put(b"data", "/file", overwrite=True)
    checks.assert_not_called()


def test_a_stale_read_from_older_masters_needs_no_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(level_check, "LEVEL", LEVEL + 1)
    with MemoryCluster(tmp_path, masters=3, chunk_servers=1, replication=1) as cluster:
        with cluster.client() as admin:
            file = admin.keys.key_file(admin.keys.create("user", "/", "read,list"))
        cluster.stop_master("m1")
        cluster.master("m2").log.age_s = 0.0
        for access in cluster.access(), ClusterAccess(file.key.cluster, file.masters, key=file.key):
            with DfsClient(access, stale_s=600, timeout_s=5) as client:
                assert client.stat("/").path == "/"


@pytest.mark.parametrize("stale_s", [0, 60])
def test_a_cluster_below_the_previous_level_only_tells_its_status(cluster, access, monkeypatch, stale_s):
    with monkeypatch.context() as patch, DfsClient(access, stale_s=stale_s) as client:
        patch.setattr(level_check, "LEVEL", LEVEL + 1)
        patch.setattr(level_check, "LEVEL_PREVIOUS", LEVEL + 1)
        for call in client.stat, client.make_directory, client.stat:
            assert client.cluster_status().level == LEVEL  # its connection is used again
            with pytest.raises(Unsupported, match=r"run `dfs admin finish-upgrade`.*stop all nodes") as caught:
                call("/new")
            assert not caught.value.may_have_happened
        if not access.uses_key:
            assert client.admin.finish_upgrade(is_plan=True).level == LEVEL
    with cluster.client() as client:
        assert not client.exists("/new")
