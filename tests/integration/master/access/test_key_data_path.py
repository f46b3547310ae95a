"""An access key reads and writes file data, and learns nothing about other bytes of the chunks that its files use."""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from dfs.client import DfsClient
from dfs.client.parallel import Cancellation
from dfs.client.write.upload import NO_CALL
from dfs.errors import ChunkCorrupt, DfsError, StaleReplica, TokenInvalid
from dfs.master.access import tokens as key_tokens
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.parts import CRC_HIDDEN, LocatedExtent, NewChunk, NewExtent, PackedFile
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c
from dfs.runtime.clock import Deadline
from tests.support.credentials import client_with_key
from tests.support.in_process.cluster import MemoryChunkServer, MemoryCluster
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long

CHUNK_SIZE = 8 * BLOCK_SIZE


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, masters=3, chunk_size=CHUNK_SIZE) as made:  # one master accepts no inline chunks
        yield made


@pytest.fixture
def admin(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        client.make_directory("/outside")
        yield client


@pytest.fixture
def alice(admin: DfsClient) -> Iterator[DfsClient]:
    with client_with_key(admin, "alice") as client:
        yield client


def share_chunk(admin: DfsClient, data: bytes, files: dict[str, tuple[int, int]]) -> None:
    """Store `data` as one chunk outside the key's directory, then move files that are ranges of it inside."""
    ranges = {"rest": (0, len(data)), **files}
    packed = [PackedFile(f"/outside/{name}", (NewExtent(0, a, b - a),)) for name, (a, b) in ranges.items()]
    admin._upload._reserve.chunk_size(0, Deadline.after(20))  # learn the limit for inline chunks
    assert not admin._upload.store_files(memoryview(data), packed, 0, Cancellation(), overwrite=True)
    for name in files:
        admin.rename(f"/outside/{name}", f"/alice/{name}", overwrite=True)


def located(client: DfsClient, path: str) -> LocatedExtent:
    (extent,) = client._ask(m.Locate(path, takes_inline=True), m.LocateReply).extents
    return extent


def exchange(client: DfsClient, server: MemoryChunkServer, request: m.Message) -> tuple[m.Message, bytes]:
    deadline = Deadline.after(20)
    with Channel.connect(server.address, client.access.load_key(), deadline) as channel:
        channel.send(request, deadline)
        received = channel.receive(deadline)
        return received.message, channel.receive_bytes(
            received.payload_size, deadline
        ) if received.payload_size else b""


def observe(cluster: MemoryCluster, client: DfsClient, path: str) -> list[object]:
    """Return all that a key can learn about a file's chunk, except for handles, tokens and error texts."""
    extent = located(client, path)
    seen: list[object] = [extent.chunk_length, extent.chunk_crc, extent.content]
    pages = [client._ask(m.LocateFiles((path,)), m.LocateManyReply), *client.locate_many("/alice")]
    chunks = [chunk for page in pages for chunk in page.chunks]
    seen += [(chunk.length, chunk.crc, chunk.content) for chunk in chunks]
    start, end, size = extent.chunk_offset, extent.chunk_offset + extent.length, extent.chunk_length
    bounds = [*range(0, size, BLOCK_SIZE), size]
    requests: list[m.Message] = [m.ReadChunk(extent.handle, b"", a, b - a) for a in bounds for b in bounds if a < b]
    points = sorted({0, max(0, start - 1), start, start + 1, end - 1, end, min(size, end + 1), size})
    requests += [m.ReadRanges(extent.handle, b"", (a,), (b - a,)) for a in points for b in points if a < b]
    requests.append(m.ReadRanges(extent.handle, b"", (start, end - 1), (1, 1)))
    deadline = Deadline.after(20)
    with Channel.connect(cluster.chunk_servers[0].address, client.access.load_key(), deadline) as channel:
        for token in (extent.token, chunks[-1].token):
            for request in requests:
                channel.send(replace(request, token=token), deadline)
                reply, _, _, payload_size = channel.receive(deadline)
                data = channel.receive_bytes(payload_size, deadline) if payload_size else b""
                seen.append(reply.code if isinstance(reply, m.ErrorReply) else (reply, data))
    return seen


SHARED = {  # chunk size, and the range of the key's file
    "inline": (3000, 1000, 1500),
    "packed": (50_000, 20_000, 20_100),
    "across blocks": (5 * BLOCK_SIZE + 7, BLOCK_SIZE + 10, 3 * BLOCK_SIZE + 10),
    "whole blocks": (3 * BLOCK_SIZE, BLOCK_SIZE, 2 * BLOCK_SIZE),
    "truncated": (2 * BLOCK_SIZE + 500, 0, 2 * BLOCK_SIZE + 499),
    "truncated inline": (3000, 0, 10),
    "at the end": (BLOCK_SIZE + 500, 1, BLOCK_SIZE + 500),
}


@pytest.mark.guarantee("A key reads only its own bytes of a chunk")
@pytest.mark.parametrize("case", SHARED)
def test_replies_do_not_depend_on_the_other_bytes_of_a_chunk(
    cluster: MemoryCluster, admin: DfsClient, alice: DfsClient, case: str
) -> None:
    size, start, end = SHARED[case]
    own, views = os.urandom(end - start), []
    for seed in (1, 2):
        other = bytes([seed]) * size
        share_chunk(admin, other[:start] + own + other[end:], {"file": (start, end)})
        assert bool(located(admin, "/alice/file").content) == ("inline" in case)
        views.append(observe(cluster, alice, "/alice/file"))
        assert alice.read_file("/alice/file")[1] == own
        assert dict(alice.read_many(["/alice/file"])) == {"/alice/file": own}
        assert alice.checksum("/alice/file").value == f"{crc32c(own):08x}"
        with alice.open("/alice/file") as file:
            assert file.read_at(3, 5) == own[3:8]
            assert file.read() == own
    assert views[0] == views[1]
    assert "inline" in case or any(isinstance(item, tuple) and item[-1] == own for item in views[0])


def test_batch_read_returns_only_the_files_in_the_directory(
    cluster: MemoryCluster, admin: DfsClient, alice: DfsClient, tmp_path: Path
) -> None:
    data, rng = os.urandom(CHUNK_SIZE), random.Random(1)
    cuts = sorted(rng.sample(range(CHUNK_SIZE), 60))
    files = {f"f{n}": (cuts[n], cuts[n + 1]) for n in range(59) if n % 3}
    share_chunk(admin, data, files)
    wanted = {f"/alice/{name}": data[a:b] for name, (a, b) in files.items()}
    before = alice.read_counts.remote
    assert dict(alice.read_many(wanted)) == wanted
    assert alice.read_counts.remote == before + 1
    (page,) = alice.locate_many("/alice")
    (chunk,) = page.chunks
    masked = bytearray(CHUNK_SIZE)
    for a, b in files.values():
        masked[a:b] = data[a:b]
    reply = exchange(alice, cluster.chunk_servers[0], m.ReadChunk(chunk.handle, chunk.token, 0, CHUNK_SIZE))
    assert reply == (m.ReadChunkReply(CHUNK_SIZE, block_checksums(masked), CRC_HIDDEN), masked)


@pytest.mark.guarantee("A key reads only its own bytes of a chunk")
@pytest.mark.parametrize("damaged", [10, 20_050, BLOCK_SIZE + 5], ids=["neighbour", "masked block", "whole block"])
def test_partial_read_detects_corruption(
    cluster: MemoryCluster, admin: DfsClient, alice: DfsClient, damaged: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(3 * BLOCK_SIZE)
    share_chunk(admin, data, {"file": (20_000, 150_000)})
    extent = located(alice, "/alice/file")
    for server in cluster.chunk_servers:
        monkeypatch.setattr(server.store, "verify", lambda *_: False)  # keep the corrupt replicas
    for server in cluster.chunk_servers[:2]:
        server.damage(extent.handle, damaged)
    for _ in cluster.chunk_servers:  # the first replica rotates
        assert alice.read_file("/alice/file")[1] == data[20_000:150_000]
    cluster.chunk_servers[2].damage(extent.handle, damaged)

    with DfsClient(alice.access, timeout_s=0.5) as impatient:
        wait_for_error(lambda: impatient.read_file("/alice/file"), ChunkCorrupt)


@pytest.mark.guarantee("A key reads only its own bytes of a chunk")
def test_corrupt_block_discloses_nothing(cluster: MemoryCluster, admin: DfsClient, alice: DfsClient) -> None:
    replies = []
    for damaged in (10, 20):
        share_chunk(admin, bytes(50_000), {"file": (100, 200)})
        extent, server = located(alice, "/alice/file"), cluster.chunk_servers[0]
        server.damage(extent.handle, damaged)
        replies.append(exchange(alice, server, m.ReadChunk(extent.handle, extent.token, 0, 50_000)))
    assert replies[0] == replies[1]


@pytest.mark.guarantee("A key reads only its own bytes of a chunk")
def test_partial_read_detects_a_stale_replica(cluster: MemoryCluster, admin: DfsClient, alice: DfsClient) -> None:
    share_chunk(admin, os.urandom(50_000), {"file": (100, 200)})
    extent, server, other = located(alice, "/alice/file"), cluster.chunk_servers[0], os.urandom(50_000)
    server.store.delete(extent.handle)
    writer = server.store.create(extent.handle)
    writer.write(memoryview(other), block_checksums(other))
    writer.check(len(other), crc32c(other))
    writer.publish()
    reply, _ = exchange(alice, server, m.ReadRanges(extent.handle, extent.token, (100,), (100,)))
    assert isinstance(reply, m.ErrorReply)
    assert reply.code == StaleReplica.code


def test_key_writes_appends_and_renews_expired_tokens(alice: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    data = bytearray(os.urandom(3 * CHUNK_SIZE + 5))
    alice.put(bytes(data), "/alice/file")
    alice.write_at("/alice/file", 70_000, b"x" * 5000)
    data[70_000:75_000] = b"x" * 5000
    with monkeypatch.context() as patch:
        sign = key_tokens.sign_key_token
        patch.setattr(key_tokens, "sign_key_token", lambda *args: sign(*args[:4], 1, *args[5:]))
        file = alice.open("/alice/file")  # with tokens that have expired
    with file:
        assert file.read() == data
    alice.append_record("/alice/file", b"record")
    assert alice.read_file("/alice/file")[1] == data + b"record"


def test_another_key_cannot_use_a_token(cluster: MemoryCluster, admin: DfsClient, alice: DfsClient) -> None:
    alice.put(os.urandom(50_000), "/alice/file")
    extent = located(alice, "/alice/file")
    request = m.ReadChunk(extent.handle, extent.token, 0, 50_000)
    assert isinstance(exchange(alice, cluster.chunk_servers[0], request)[0], m.ReadChunkReply)
    with client_with_key(admin, "bob") as bob:
        reply, data = exchange(bob, cluster.chunk_servers[0], request)
    assert isinstance(reply, m.ErrorReply)
    assert (reply.code, data) == (TokenInvalid.code, b"")


@pytest.mark.guarantee("Tokens and uncommitted chunks belong to one key")
def test_another_key_cannot_commit_or_abandon_a_chunk(
    cluster: MemoryCluster, admin: DfsClient, alice: DfsClient
) -> None:
    data = os.urandom(50_000)
    chunk = alice._upload.store_pack(memoryview(data), "pack", 0, Cancellation())

    def commit(client: DfsClient, new: NewChunk) -> None:
        client._upload.finish(m.CommitFile(NO_CALL, f"{client.access.root}/file", (), (), 0), (new,))

    with client_with_key(admin, "bob") as bob:
        (own,) = bob._ask(m.Allocate(1), m.AllocateReply).chunks
        for receipt in (chunk.receipt, own.receipt, b""):
            with pytest.raises(TokenInvalid, match="not allocated to this access key"):
                commit(bob, replace(chunk, receipt=receipt))
            for request in (
                m.KeepWrites(chunk.handle, receipt),
                m.AbandonWrites(chunk.handle, receipt),
                m.Allocate(1, is_kept=True, first=chunk.handle, receipt=receipt),
            ):
                with pytest.raises(TokenInvalid, match="not allocated to this access key"):
                    bob._ask(request, m.Done)
        with pytest.raises(DfsError):  # invalid inline data needs no receipt, and the leader strips it
            commit(bob, replace(chunk, content=b"x", receipt=b""))
        assert not admin.exists("/bob/file")
    assert alice._ask(m.KeepWrites(chunk.handle, chunk.receipt), m.Done)
    commit(alice, chunk)
    assert admin.read_file("/alice/file")[1] == data


def test_read_only_key_reads_appended_records_while_their_head_server_is_down(
    cluster: MemoryCluster, admin: DfsClient
) -> None:
    with client_with_key(admin, "reader", "read") as reader:
        admin.append_record("/reader/log", b"record")
        reply = admin._ask(m.Locate("/reader/log", takes_inline=True), m.LocateReply)
        cluster.chunk_server(reply.servers[reply.tail[0].chain[0]].name).stop()
        assert reader.read_file("/reader/log")[1] == b"record"
