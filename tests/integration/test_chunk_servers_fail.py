"""No data is lost when chunk servers die during transfers. Uses real processes and kill -9."""

from __future__ import annotations

import io
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.timeout(240)
SIZE = 64 << 20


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
    """A progress callback that runs `action` once, after `size` bytes were transferred."""

    def __init__(self, size: int, action: object) -> None:
        self._left = size
        self._action = action
        self._lock = threading.Lock()
        self.has_fired = False

    def __call__(self, count: int) -> None:
        with self._lock:
            self._left -= count
            is_due = self._left <= 0 and not self.has_fired
            self.has_fired |= is_due
        if is_due:
            assert callable(self._action)
            self._action()


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_put_survives_the_loss_of_a_chunk_server(
    cluster: ClusterUnderTest, tmp_path: Path, how: signal.Signals
) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(SIZE))
    progress = KillAt(SIZE // 3, lambda: cluster.kill("c2", how))
    with cluster.client() as client:
        client.put(source, f"/put-{how.name}", progress=progress)
        assert progress.has_fired
        assert b"".join(client.read(f"/put-{how.name}")) == source.read_bytes()


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "paused"])
def test_get_survives_the_loss_of_a_chunk_server(
    cluster: ClusterUnderTest, tmp_path: Path, how: signal.Signals
) -> None:
    content = os.urandom(SIZE)
    target = tmp_path / "target"
    progress = KillAt(SIZE // 3, lambda: cluster.kill("c1", how))
    with cluster.client() as client:
        client.put(io.BytesIO(content), f"/get-{how.name}")
        client.get(f"/get-{how.name}", target, progress=progress)
    assert progress.has_fired
    assert target.read_bytes() == content
    assert [path.name for path in tmp_path.iterdir() if "part" in path.name] == []


def test_reads_survive_two_of_four_chunk_servers_dead(cluster: ClusterUnderTest) -> None:
    content = os.urandom(24 << 20)
    with cluster.client() as client:
        client.put(io.BytesIO(content), "/two-dead")
        cluster.kill("c1")
        cluster.kill("c4")
        assert b"".join(client.read("/two-dead")) == content


def test_a_restarted_chunk_server_serves_its_chunks_again(cluster: ClusterUnderTest) -> None:
    content = os.urandom(24 << 20)
    with cluster.client() as client:
        client.put(io.BytesIO(content), "/restarted", replication=1)
        for name in ("c1", "c2", "c3", "c4"):
            cluster.kill(name)
        for name in ("c1", "c2", "c3", "c4"):
            cluster.start(name)
        cluster.wait_healthy(60)
        assert b"".join(client.read("/restarted")) == content


def test_a_flipped_byte_on_disk_is_never_served(cluster: ClusterUnderTest) -> None:
    """The replicas on one server are corrupt, and reads still return the correct data."""
    content = os.urandom(12 << 20)
    with cluster.client() as client:
        client.put(io.BytesIO(content), "/damaged")
        damaged = 0
        for replica in cluster.replicas("c1"):
            replica.damage()
            damaged += 1
        for _ in range(6):  # repeat, so that each replica is tried first at some point
            assert b"".join(client.read("/damaged")) == content
    assert damaged > 0
