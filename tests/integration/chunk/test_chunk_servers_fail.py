"""No data is lost when chunk servers die during transfers. Uses real processes and kill -9."""

import io
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.testing.cluster import WAIT_S, ClusterUnderTest
from tests.support.credentials import CREDENTIALS, both_clients, side_by_side

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Server failures lose no data"), pytest.mark.timeout(240)]
SIZE = 32 << 20  # for each of two clients


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("servers"), masters=1, chunk_size=4 << 20) as running:
        yield running


@pytest.fixture
def cluster(shared: ClusterUnderTest) -> ClusterUnderTest:
    """Return the shared cluster with all nodes running again. Each test uses its own paths."""
    for name in shared.local.pids():
        shared.kill(name, signal.SIGCONT)
    shared.up()
    return shared


class KillAt:
    """Runs `action` once, when the transfers of both credentials have passed `size` bytes."""

    def __init__(self, size: int, action: Callable[[], None]) -> None:
        self._left = dict.fromkeys(CREDENTIALS, size)
        self._barrier = threading.Barrier(len(CREDENTIALS), action, WAIT_S)
        self._locks = {credential: threading.Lock() for credential in CREDENTIALS}

    @property
    def has_fired(self) -> bool:
        return max(self._left.values()) <= 0

    def progress(self, credential: str) -> Callable[[int], None]:
        def advance(count: int) -> None:
            with self._locks[credential]:
                if self._left[credential] > 0:
                    self._left[credential] -= count
                    if self._left[credential] <= 0:
                        self._barrier.wait()

        return advance


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_put_survives_the_loss_of_a_chunk_server(
    cluster: ClusterUnderTest, tmp_path: Path, how: signal.Signals
) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(SIZE))
    kill = KillAt(SIZE // 3, lambda: cluster.kill("c2", how))

    def put(credential: str, client: DfsClient) -> None:
        client.put(source, f"/put-{how.name}-{credential}", progress=kill.progress(credential))
        assert b"".join(client.read(f"/put-{how.name}-{credential}")) == source.read_bytes()

    side_by_side(cluster, put)
    assert kill.has_fired


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_get_survives_the_loss_of_a_chunk_server(
    cluster: ClusterUnderTest, tmp_path: Path, how: signal.Signals
) -> None:
    content = os.urandom(SIZE)
    kill = KillAt(SIZE // 3, lambda: cluster.kill("c1", how))
    with cluster.client() as client:
        client.put(io.BytesIO(content), f"/get-{how.name}")

    def get(credential: str, client: DfsClient) -> None:
        client.get(f"/get-{how.name}", tmp_path / credential, progress=kill.progress(credential))
        assert (tmp_path / credential).read_bytes() == content

    side_by_side(cluster, get)
    assert kill.has_fired
    assert [path.name for path in tmp_path.iterdir() if "part" in path.name] == []


def test_reads_survive_two_of_four_chunk_servers_dead(cluster: ClusterUnderTest) -> None:
    content = os.urandom(24 << 20)
    with both_clients(cluster) as clients:
        clients["key"].put(io.BytesIO(content), "/two-dead")
        cluster.kill("c1")
        cluster.kill("c4")
        for client in clients.values():
            assert b"".join(client.read("/two-dead")) == content


def test_a_restarted_chunk_server_serves_its_chunks_again(cluster: ClusterUnderTest) -> None:
    content = os.urandom(24 << 20)
    with both_clients(cluster) as clients:
        clients["key"].put(io.BytesIO(content), "/restarted", replication=1)
        for name in ("c1", "c2", "c3", "c4"):
            cluster.kill(name)
        for name in ("c1", "c2", "c3", "c4"):
            cluster.start(name)
        cluster.wait_healthy(60)
        for client in clients.values():
            assert b"".join(client.read("/restarted")) == content


@pytest.mark.guarantee("Corrupt data is never returned")
def test_a_flipped_byte_on_disk_is_never_served(cluster: ClusterUnderTest) -> None:
    """The replicas on one server are corrupt, and reads still return the correct data."""
    content = os.urandom((16 << 20) + 1)  # five chunks on four servers, so that each read gets another replica order
    with both_clients(cluster) as clients:
        clients["key"].put(io.BytesIO(content), "/damaged", replication=4)
        damaged = 0
        for replica in cluster.replicas("c1"):
            replica.damage()
            damaged += 1
        for _ in range(6):  # repeat, so that each replica is tried first at some point
            for client in clients.values():
                assert b"".join(client.read("/damaged")) == content
    assert damaged > 0
