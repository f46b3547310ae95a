"""A cluster for each module, and a node of the driver for each test."""

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.support.csi.driver import running_driver


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("csi")
    with ClusterUnderTest(folder, masters=1, chunk_servers=1, settings={"replication": "1"}) as running:
        running.wait_settled()
        yield running


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture
def driver(cluster):
    with running_driver(cluster.access, "node", "mounts") as driver:
        yield driver
