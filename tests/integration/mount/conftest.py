"""Fixtures for the tests of the mount. `here` and `there` are two mounts in process; `pair` are two real ones."""

from collections.abc import Iterator

import pytest

from dfs.client import DfsClient
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import FEED_TIMEOUT_S, CountedMachine
from tests.support.mount.failed_close import FailedClose
from tests.support.mount.fuse_mounts import MountPair, mounted_pair
from tests.support.mount.machine import CHUNK, Machine


@pytest.fixture(autouse=True)
def patient_feed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from causing a gap in the change feed of a mount in this process."""
    monkeypatch.setattr("dfs.mount.feed.TIMEOUT_S", FEED_TIMEOUT_S)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster)
    yield machine
    machine.end()


@pytest.fixture
def there(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster)
    yield machine
    machine.end()


@pytest.fixture
def counted(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, request) -> Iterator[CountedMachine]:
    """A mount for a test that counts requests, or that depends on what is cached. The parameter has its options."""
    machine = CountedMachine(cluster, monkeypatch, **getattr(request, "param", {}))
    yield machine
    machine.end()


@pytest.fixture
def other(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MountPair]:
    with mounted_pair(tmp_path_factory.mktemp("mount").resolve()) as found:
        yield found


@pytest.fixture
def failed(cluster, other, monkeypatch, request):
    yield (failed := FailedClose(cluster, other, monkeypatch, *getattr(request, "param", ())))
    failed.server.end()
