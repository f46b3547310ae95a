"""The namespace and file data survive master failures. Uses real processes and kill -9."""

import io
import os
import random
import shutil
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.errors import DfsError, NoQuorum
from dfs.testing.cluster import ClusterUnderTest
from tests.support.credentials import both_clients, key_access, side_by_side
from tests.support.timeouts import SHORT_ELECTIONS

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
PIECE_SIZE = 4 << 20
PIECES = 32


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("masters")
    with ClusterUnderTest(directory, chunk_size=8 << 20, settings=SHORT_ELECTIONS) as running:
        key_access(running)
        yield running
    for chunks in directory.glob("cluster/c[1-4]"):  # free the disk space, but keep the logs
        shutil.rmtree(chunks)


@pytest.fixture
def cluster(shared: ClusterUnderTest) -> ClusterUnderTest:
    """Return the shared cluster with all nodes running again. Each test uses its own paths."""
    for name in shared.local.pids():
        shared.kill(name, signal.SIGCONT)
    shared.up()
    return shared


def write_pieces(path: Path) -> None:
    """Write a file in which every piece is distinct."""
    rest = random.Random(PIECES).randbytes(PIECE_SIZE - 8)
    with path.open("wb") as file:
        for number in range(PIECES):
            file.write(number.to_bytes(8, "big") + rest)


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_leader_killed_in_the_middle_of_a_large_put_loses_nothing(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    source = tmp_path / "big"
    write_pieces(source)
    leader, killed = cluster.leader(), threading.Lock()
    sent, streamed = 0, os.urandom(18 << 20)

    def progress(count: int) -> None:
        nonlocal sent
        sent += count
        if sent >= PIECES * PIECE_SIZE // 2 and killed.acquire(blocking=False):
            cluster.kill(leader)

    with both_clients(cluster) as clients:
        with clients["key"].open("/streamed", "wb") as stream:  # an upload with a key spans the same failover
            stream.write(streamed[: 9 << 20])
            status = clients["secret"].put(source, "/big", progress=progress)
            stream.write(streamed[9 << 20 :])
        assert killed.locked()
        assert status.size == PIECES * PIECE_SIZE
        assert clients["key"].read_file("/streamed")[1] == streamed
        with source.open("rb") as file:
            assert all(file.read(len(piece)) == piece for piece in clients["secret"].read("/big"))
            assert not file.read(1)


@pytest.mark.guarantee("Requests are applied exactly once")
def test_calls_apply_exactly_once_across_leader_crashes(cluster: ClusterUnderTest) -> None:
    """Every acknowledged call takes effect exactly once while three leaders are killed."""
    killed: list[str] = []
    with both_clients(cluster) as clients:
        clients["secret"].make_directory("/calls")
        for number in range(500):
            if number in (100, 250, 400):
                killed.append(cluster.leader())
                cluster.kill(killed[-1])
            if number in (175, 325, 475):
                cluster.start(killed[-1])
            # A duplicate would fail: mkdir with AlreadyExists, rename with NotFound.
            first, client = list(clients.values())[:: 1 if number < 200 else -1]  # each is the first to meet a crash
            first.make_directory(f"/calls/{number}")
            client.rename(f"/calls/{number}", f"/calls/renamed-{number}")
        names = [entry.path for entry in client.list("/calls")]
    assert sorted(names) == sorted(f"renamed-{number}" for number in range(500))


@pytest.mark.guarantee("Failover is a short pause")
def test_calls_resume_after_the_death_of_any_one_master(cluster: ClusterUnderTest) -> None:
    for name in ("m1", "m2", "m3"):
        cluster.kill(name)
        with both_clients(cluster) as clients:
            clients["key"].make_directory(f"/alone/without-{name}", parents=True)
            clients["secret"].make_directory(f"/alone/without-{name}/below")
        cluster.start(name)
        cluster.wait_healthy(60)
    with cluster.client() as client:
        assert [entry.path for entry in client.list("/alone")] == ["without-m1", "without-m2", "without-m3"]


@pytest.mark.guarantee("Requests do not hang")
def test_quorum_loss_gives_a_clear_error_and_recovers(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        client.make_directory("/before")
    cluster.kill("m1")
    cluster.kill("m2")

    def fail(_credential: str, client: DfsClient) -> None:
        with pytest.raises(DfsError) as failure:
            client.make_directory("/during")
        assert isinstance(failure.value, NoQuorum) or "quorum" in str(failure.value)
        with pytest.raises(NoQuorum):
            client.stat("/before")

    side_by_side(cluster, fail, timeout_s=6)
    cluster.start("m1")
    with both_clients(cluster, 60) as clients:
        for credential, client in clients.items():
            assert client.stat("/before").path == "/before"
            client.make_directory(f"/after-{credential}")


@pytest.mark.guarantee("Metadata is linearizable")
def test_a_paused_leader_is_replaced_and_its_return_is_harmless(cluster: ClusterUnderTest) -> None:
    paused = cluster.leader()
    pause = threading.Barrier(2, lambda: cluster.kill(paused, signal.SIGSTOP), 60)
    resume = threading.Barrier(2, lambda: cluster.kill(paused, signal.SIGCONT), 60)

    def work(credential: str, client: DfsClient) -> None:
        client.make_directory(f"/paused-{credential}/first", parents=True)
        pause.wait()
        client.make_directory(f"/paused-{credential}/second")
        resume.wait()
        client.make_directory(f"/paused-{credential}/third")
        assert [entry.path for entry in client.list(f"/paused-{credential}")] == ["first", "second", "third"]

    side_by_side(cluster, work)


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_killing_all_nodes_loses_nothing_acknowledged(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    content = os.urandom(20 << 20)
    with both_clients(cluster) as clients:
        clients["secret"].put(io.BytesIO(content), "/file")
        for number, client in enumerate([*clients.values()] * 50):
            client.put(io.BytesIO(str(number).encode()), f"/small-{number}")
    for name in cluster.names():
        cluster.kill(name)
    for name in cluster.names():
        cluster.start(name)
    cluster.wait_healthy(60)
    with both_clients(cluster) as clients:
        for client in clients.values():
            assert b"".join(client.read("/file")) == content
            assert [b"".join(client.read(f"/small-{n}")) for n in range(100)] == [str(n).encode() for n in range(100)]


def test_namespace_survives_a_clean_restart_of_all_masters(cluster: ClusterUnderTest) -> None:
    with cluster.client() as client:
        client.make_directory("/a/b/c", parents=True)
    for name in ("m1", "m2", "m3"):
        cluster.stop(name)
    for name in ("m1", "m2", "m3"):
        cluster.start(name)
    cluster.wait_healthy(60)
    with both_clients(cluster) as clients:
        assert [client.stat("/a/b/c").path for client in clients.values()] == ["/a/b/c"] * 2


@pytest.mark.guarantee("Failover is a short pause")
def test_new_leader_is_found_within_the_timeout_of_one_call(cluster: ClusterUnderTest) -> None:
    kill = threading.Barrier(2, lambda: cluster.kill(cluster.leader()), 60)

    def work(credential: str, client: DfsClient) -> None:
        client.make_directory(f"/{credential}")
        kill.wait()
        assert client.stat(f"/{credential}").path == f"/{credential}"

    side_by_side(cluster, work, timeout_s=30)
