"""Inline chunks: small files are stored in the masters' state and moved to chunk servers when necessary."""

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.client import DfsClient
from dfs.errors import ChunkCorrupt, Unsupported
from dfs.master.files import chunk_locator, inline
from dfs.master.files.inline import InlineChunks, InlineTask
from dfs.master.servers.sessions import Sessions
from dfs.master.state.commands import ReplicaChange
from dfs.master.state.content import inline as table
from dfs.net import messages as m
from dfs.net.parts import DiskReport
from tests.support.in_process.chunk_counts import held, stored_count
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

SMALL, LARGE = b"small" * 100, bytes(range(256)) * 40


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, masters=2, chunk_servers=4) as made:
        made.run(made.master("m1").upgrade.raise_level("a test"))
        yield made


@pytest.fixture
def client(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as made:
        yield made


def put(client: DfsClient, path: str, data: bytes) -> None:
    client.put(io.BytesIO(data), path, overwrite=True)


def read(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


def test_a_small_file_needs_no_chunk_server(cluster: MemoryCluster, client: DfsClient) -> None:
    put(client, "/small", SMALL)
    put(client, "/large", LARGE)
    assert (held(cluster), stored_count(cluster)) == (1, 3)
    for server in cluster.chunk_servers:
        server.stop()
    assert read(client, "/small") == SMALL
    with client.open("/small") as file:
        assert file.read_ranges([(3, 9), (0, 1), (490, 99)]) == [SMALL[3:12], SMALL[:1], SMALL[490:]]
        assert file.read() == SMALL
    target = io.BytesIO()
    client.get("/small", target, offset=7, length=100)
    assert target.getvalue() == SMALL[7:107]
    for server in cluster.chunk_servers:
        server.start()


def test_all_operations_work_on_inline_files(cluster: MemoryCluster, client: DfsClient, tmp_path: Path) -> None:
    put(client, "/a", SMALL)
    client.append(io.BytesIO(b"appended"), "/a")
    client.write_at("/a", 2, b"over")
    expected = SMALL[:2] + b"over" + SMALL[6:] + b"appended"
    assert read(client, "/a") == expected
    client.copy("/a", "/b")
    client.truncate("/a", 300)
    put(client, "/c", LARGE)
    client.concat("/c", ["/a"], keep_sources=True)
    client.compact("/b")
    client.append_record("/b", b"a record")
    assert read(client, "/a") == expected[:300]
    assert read(client, "/b") == expected + b"a record"
    assert read(client, "/c") == LARGE + expected[:300]
    assert client.checksum("/a").size == 300
    client.get("/c", tmp_path / "c")
    assert (tmp_path / "c").read_bytes() == LARGE + expected[:300]


def test_corrupt_inline_chunk_is_never_served(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(client, "/a", SMALL)
    state = cluster.master("m1").state
    (handle, content), *_ = state.parts.chunks.inline.items()
    monkeypatch.setitem(state.parts.chunks.inline._contents, handle, content[:-1] + b"?")
    with pytest.raises(ChunkCorrupt):
        read(client, "/a")
    assert cluster.run(cluster.master("m1").inline.move([handle])) == 0, "nor is it moved to a chunk server"


def test_replica_lost_during_a_move_is_not_counted(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(io.BytesIO(SMALL), "/a", replication=1)
    master, store, losers = cluster.master("m1"), InlineChunks._store, set()

    async def store_and_lose(chunks: InlineChunks, server: Any, handles: Any, failed: Any) -> Any:
        losers.add(server.server_id)
        stored = await store(chunks, server, handles, failed)
        (holder,) = (known for known in cluster.chunk_servers if known.store.server_id == server.server_id)
        lost = tuple(chunk.handle for chunk in stored if holder.store.delete(chunk.handle))
        seen = master.view.get(server.server_id)
        assert lost
        assert seen is not None
        disks = (DiskReport("memory", 1 << 40, 1 << 40, 0, "ok"),)
        beat = m.Heartbeat(server.server_id, seen.incarnation, 1 << 40, 1 << 40, 0, 0, disks, removed=lost)
        await master.reports.heartbeat(beat)
        return stored

    handles = [handle for handle, _ in master.state.parts.chunks.inline.items()]
    with monkeypatch.context() as patch:
        patch.setattr(InlineChunks, "_store", store_and_lose)
        assert cluster.run(master.inline.move(handles)) == 0
    assert read(client, "/a") == SMALL
    assert cluster.run(master.inline._move_group(1, handles, losers)) == 1
    assert (held(cluster), stored_count(cluster)) == (0, 1)
    assert read(client, "/a") == SMALL


def test_unconfirmed_replica_is_not_counted(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(io.BytesIO(SMALL), "/a", replication=1)
    master = cluster.master("m1")
    (handle,) = (handle for handle, _ in master.state.parts.chunks.inline.items())
    chunk = master.state.parts.chunks.view(handle)
    assert chunk is not None
    for server in cluster.chunk_servers:  # as after an interrupted move: listed in the map, but never reported
        change = ReplicaChange(handle, True, chunk.length, chunk.crc)
        cluster.run(master.reports.correct(server.store.server_id, [change]))
        server.stop()
    monkeypatch.setattr(Sessions, "is_confirmed", lambda *_: False)
    assert cluster.run(master.inline.move([handle])) == 0
    assert read(client, "/a") == SMALL
    for server in cluster.chunk_servers:
        server.start()


@pytest.mark.guarantee("Any one machine can fail")
def test_single_master_stores_no_inline_chunks(tmp_path: Path) -> None:
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        cluster.run(cluster.master("m1").upgrade.raise_level("a test"))
        put(client, "/a", SMALL)
        assert (held(cluster), stored_count(cluster)) == (0, 3)


def test_files_go_to_chunk_servers_when_inline_memory_is_full(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(client, "/a", SMALL)
    monkeypatch.setattr(table, "MEMORY_MAX", 100)
    put(client, "/b", SMALL)
    assert (held(cluster), stored_count(cluster)) == (1, 3)
    monkeypatch.setattr(chunk_locator, "INLINE_OFFERED_MAX", 100)
    for number in range(5):
        put(client, f"/{number}", SMALL)
    assert (held(cluster), stored_count(cluster)) == (1, 18)
    assert read(client, "/b") == read(client, "/a") == SMALL


def test_oldest_inline_chunks_are_moved_above_the_limit(
    cluster: MemoryCluster, client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(10):
        put(client, f"/{number}", SMALL + bytes([number]))
    monkeypatch.setattr(inline, "KEPT_MAX", 4 * (len(SMALL) + 1 + table.OVERHEAD))
    monkeypatch.setattr(inline, "MOVE_BATCH", 3)
    master = cluster.master("m1")
    cluster.run(InlineTask(master.inline, master.state).run_once())
    assert (held(cluster), stored_count(cluster)) == (4, 18)
    assert [len(client.inspection.survey(f"/{number}").__next__().chunks[0].replicas) for number in (0, 9)] == [3, 0]
    for number in range(10):
        assert read(client, f"/{number}") == SMALL + bytes([number])


def test_client_without_support_for_inline_data_is_told_to_upgrade(client: DfsClient) -> None:
    put(client, "/a", SMALL)
    for request, reply in (m.Locate("/a"), m.LocateReply), (m.LocateMany("/"), m.LocateManyReply):
        with pytest.raises(Unsupported, match="upgrade this client"):
            client._ask(request, reply)
