"""Failed, interrupted and expired puts release their chunks and never commit a file with deleted chunks."""

import io
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.errors import Conflict
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import FenceWriters
from dfs.rules.ids import ChunkHandle
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [pytest.mark.long, pytest.mark.guarantee("An interrupted put releases its space")]


CHUNK = 256 * 1024
DATA = os.urandom(5 * CHUNK + 12_345)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    directory = tmp_path / "cluster"
    directory.mkdir()
    with MemoryCluster(directory, chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as found:
        yield found


@pytest.fixture
def source(tmp_path: Path) -> Path:
    path = tmp_path / "source"
    path.write_bytes(DATA)
    return path


def stored(cluster: MemoryCluster) -> set[ChunkHandle]:
    return {handle for server in cluster.chunk_servers for handle in server.store.handles()}


def upgraded(cluster: MemoryCluster) -> MasterState:
    """Raise the feature level, so that chunk handles identify their writers. Return the state."""
    master = cluster.master("m1")
    cluster.run(master.upgrade.raise_level("a test"))
    return master.state


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(143), RuntimeError("callback")])
@pytest.mark.parametrize("is_file", [True, False], ids=["file", "stream"])
@both_credentials
def test_interrupted_put_releases_its_chunks(
    cluster: MemoryCluster, client: DfsClient, source: Path, error: BaseException, is_file: bool
) -> None:
    state = upgraded(cluster)

    def fail(_: int) -> None:
        if stored(cluster):
            raise error

    with pytest.raises(type(error)):
        client.put(source if is_file else io.BytesIO(DATA), "/interrupted", progress=fail)
    left = stored(cluster)
    assert left
    assert all(state.parts.is_abandoned(handle) for handle in left)
    assert client.put(io.BytesIO(DATA), "/interrupted").size == len(DATA), "the client is still usable"


@both_credentials
def test_expired_put_is_retried_or_fails_atomically(cluster: MemoryCluster, client: DfsClient, source: Path) -> None:
    """Simulates a client whose host was suspended for an hour during the put."""
    state, gone = upgraded(cluster), set[ChunkHandle]()
    leadership = cluster.master("m1").leadership

    def sleep(_: int) -> None:
        if not gone and (found := stored(cluster)):
            gone.update(found)
            writers = {writer for handle in found if (writer := state.parts.writers.writer_of(handle)) is not None}
            cluster.run(leadership.propose_or_raise(FenceWriters(tuple(writers))))

    counted: list[int] = []

    def count(size: int) -> None:
        counted.append(size)
        sleep(size)

    assert client.put(source, "/file", progress=count).size == sum(counted) == len(DATA)
    target = io.BytesIO()
    client.get("/file", target)
    assert target.getvalue() == DATA
    assert gone
    client.delete("/file", skip_trash=True)
    for server in cluster.chunk_servers:
        for handle in server.store.handles():
            server.store.delete(handle)
    gone.clear()
    with pytest.raises(Conflict, match="write the data again"):
        client.put(io.BytesIO(DATA), "/stream", progress=sleep)
    assert not client.exists("/stream")
