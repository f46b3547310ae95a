"""Tests for chain replication: a write reaches all servers or none, and errors name the failed server.

The servers are real, run in this process and communicate over loopback.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.chunk import streams as streams_module
from dfs.chunk.replication import chain as chain_module
from dfs.chunk.replication.chain import WRITE_PIECE_SIZE_MAX, PeerConnections
from dfs.chunk.storage.replicas import Replica
from dfs.chunk.storage.writer import FileReplicaWriter
from dfs.errors import (
    ChainBroken,
    ChunkCorrupt,
    ChunkExists,
    ChunkNotFound,
    ConnectionFailed,
    DfsError,
    DiskFull,
    InvalidArgument,
    LimitExceeded,
    Overloaded,
    ProtocolError,
    TokenExpired,
    TokenInvalid,
)
from dfs.net.blocking.channel import Channel, expect
from dfs.net.blocking.listener import Listener
from dfs.net.messages import (
    ErrorReply,
    FinishChunk,
    Message,
    Ping,
    Pong,
    VerifyReplica,
    VerifyReplicaReply,
    WriteChunk,
    WriteChunkReply,
    WriteData,
)
from dfs.net.security.auth import Rights
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import (
    KEY,
    LoopbackChunkServer,
    loopback_servers,
    read,
    refusal,
    soon,
    token,
)

pytestmark = pytest.mark.long

PIECE = 1024 * 1024
SIZES = [1, BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 5 * PIECE + 12_345]


@pytest.fixture
def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[LoopbackChunkServer]]:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # durability is not under test
    with loopback_servers(tmp_path, "a", "b", "c") as servers:
        yield servers


@pytest.fixture
def channel(servers: list[LoopbackChunkServer]) -> Iterator[Channel]:
    """Return a client connection to the first server."""
    with Channel.connect(servers[0].address, KEY, soon(), bulk=True) as connected:
        yield connected


def open_chunk(
    channel: Channel, servers: list[LoopbackChunkServer], handle: ChunkHandle, deadline: Deadline | None = None
) -> None:
    chain = tuple(server.address for server in servers[1:])
    channel.send(WriteChunk(handle, token(handle, Rights.WRITE), chain), deadline or soon(), request_id=7)


def send_piece(channel: Channel, data: bytes, checksums: bytes | None = None, deadline: Deadline | None = None) -> None:
    channel.send(WriteData(checksums or block_checksums(data)), deadline or soon(), payload=data)


def finish(channel: Channel, data: bytes, deadline: Deadline | None = None) -> tuple[bytes, ...]:
    channel.send(FinishChunk(len(data), crc32c(data)), deadline or soon())
    received = channel.receive(soon())
    assert received.request_id == 7
    return expect(received.message, WriteChunkReply).servers


def write(
    channel: Channel, servers: list[LoopbackChunkServer], data: bytes, handle: ChunkHandle | None = None
) -> ChunkHandle:
    handle = handle or new_chunk_handle()
    open_chunk(channel, servers, handle)
    for start in range(0, len(data), PIECE):
        send_piece(channel, data[start : start + PIECE])
    assert finish(channel, data) == tuple(server.store.server_id for server in servers)
    return handle


def assert_usable(channel: Channel) -> None:
    reply: Message = channel.call(Ping(), soon())
    assert isinstance(reply, Pong)
    assert (reply.node, reply.role) == ("a", "chunk")


def assert_nothing_left(servers: list[LoopbackChunkServer], handle: ChunkHandle) -> None:
    wait_until(
        lambda: not any(server.temporaries() for server in servers), WAIT_S, "the chunk servers have reached this state"
    )
    wait_until(
        lambda: all(server.store.replica(handle) is None for server in servers),
        WAIT_S,
        "the chunk servers have reached this state",
    )


# --- successful writes -----------------------------------------------------------------------------------


@pytest.mark.guarantee("Acknowledged writes are durable")
@pytest.mark.parametrize("size", SIZES)
def test_chunk_is_on_all_servers_when_acknowledged(
    servers: list[LoopbackChunkServer], channel: Channel, size: int
) -> None:
    data = os.urandom(size)
    handle = write(channel, servers, data)
    for server in servers:
        assert server.store.verify(handle)
        assert handle in [replica.handle for replica in server.store.changes.batch(10).added]
        with Channel.connect(server.address, KEY, soon()) as reader:
            reply, got = read(reader, handle, 0, size)
            assert got == data
            assert (reply.chunk_length, reply.checksums) == (size, block_checksums(data))


@pytest.mark.parametrize("count", [1, 2, 3])
def test_chains_of_any_length_work(servers: list[LoopbackChunkServer], channel: Channel, count: int) -> None:
    handle = write(channel, servers[:count], os.urandom(100_000))
    assert [server.store.replica(handle) is not None for server in servers] == [n < count for n in range(3)]


def test_chunk_can_mix_piece_sizes_up_to_the_maximum(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    data = os.urandom(WRITE_PIECE_SIZE_MAX + 3 * BLOCK_SIZE + 5)
    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    send_piece(channel, data[:WRITE_PIECE_SIZE_MAX])
    send_piece(channel, data[WRITE_PIECE_SIZE_MAX : WRITE_PIECE_SIZE_MAX + BLOCK_SIZE])
    send_piece(channel, data[WRITE_PIECE_SIZE_MAX + BLOCK_SIZE :])
    finish(channel, data)
    assert read(channel, handle, 0, len(data))[1] == data


def test_connections_are_reused_along_the_chain(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    for _ in range(20):
        write(channel, servers, os.urandom(1000))
    assert [server.connections for server in servers] == [1, 1, 1]


def test_idle_peer_connections_expire_and_are_reopened(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    peers = PeerConnections(KEY)
    first = peers.take(servers[1].address, soon())
    peers.give(first)
    assert peers.take(servers[1].address, soon()) is first
    peers.give(first)
    peers.close_idle(0.0)
    assert first.is_broken
    second = peers.take(servers[1].address, soon())
    assert second is not first
    second.close()
    peers.give(second)  # a broken connection is not pooled
    with peers.take(servers[1].address, soon()) as third:
        assert third is not second
    peers.close()


def test_pipelined_small_chunks_get_one_reply_each(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    handles = [new_chunk_handle() for _ in range(5)]
    for handle in handles:  # five complete chunks are sent before the first reply is read
        open_chunk(channel, servers, handle)
        send_piece(channel, b"small")
        channel.send(FinishChunk(5, crc32c(b"small")), soon())
    for _ in handles:
        assert isinstance(channel.receive(soon()).message, WriteChunkReply)
    assert servers[2].store.handles() == sorted(handles)


def test_chain_survives_the_restart_of_a_peer_between_chunks(
    servers: list[LoopbackChunkServer], channel: Channel, tmp_path: Path
) -> None:
    write(channel, servers, b"before")
    servers[1].close()
    again = LoopbackChunkServer(tmp_path / "b")
    try:
        write(channel, [servers[0], again, servers[2]], b"after")
        assert len(again.store.handles()) == 2
    finally:
        again.close()


def test_any_aligned_range_is_read(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    data = os.urandom(5 * BLOCK_SIZE + 77)
    handle = write(channel, servers, data)
    block = BLOCK_SIZE
    for offset, length in [(0, block), (block, 3 * block), (5 * block, 77), (4 * block, block + 77)]:
        reply, got = read(channel, handle, offset, length)
        assert got == data[offset : offset + length]
        assert reply.checksums == block_checksums(got)
        assert reply.chunk_length == len(data)


# --- rejected requests ------------------------------------------------------------------------------------


def test_reads_need_a_valid_token_and_an_aligned_range(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    handle = write(channel, servers, os.urandom(2 * BLOCK_SIZE + 1))
    other = token(new_chunk_handle(), Rights.READ)
    for rights in (b"", other, token(handle, Rights.WRITE), bytes(26)):
        with pytest.raises(TokenInvalid):
            read(channel, handle, 0, BLOCK_SIZE, rights or b"x")
    with pytest.raises(TokenExpired):
        read(channel, handle, 0, BLOCK_SIZE, token(handle, Rights.READ, -1))
    for offset, length in [(1, BLOCK_SIZE), (0, 5), (0, 4 * BLOCK_SIZE), (0, 0)]:
        with pytest.raises(InvalidArgument):
            read(channel, handle, offset, length)
    missing = new_chunk_handle()
    with pytest.raises(ChunkNotFound):
        read(channel, missing, 0, BLOCK_SIZE)
    assert_usable(channel)


def test_unauthorized_write_is_rejected_and_connection_survives(
    servers: list[LoopbackChunkServer], channel: Channel
) -> None:
    handle = new_chunk_handle()
    channel.send(WriteChunk(handle, token(handle, Rights.READ), ()), soon())
    send_piece(channel, b"data")
    channel.send(FinishChunk(4, crc32c(b"data")), soon())
    assert isinstance(refusal(channel), TokenInvalid)
    assert_usable(channel)
    assert_nothing_left(servers, handle)


def test_writer_can_abandon_a_rejected_chunk_and_continue(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    first = write(channel, servers, b"first")
    open_chunk(channel, servers, first)  # exists
    assert isinstance(refusal(channel), ChunkExists)
    write(channel, servers, b"second")  # no FinishChunk was sent for the rejected chunk
    assert_usable(channel)


def test_existing_handle_downstream_raises_chunk_exists(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    handle = new_chunk_handle()
    with Channel.connect(servers[2].address, KEY, soon()) as direct:
        write(direct, servers[2:], b"there", handle)
    open_chunk(channel, servers, handle)
    send_piece(channel, b"again")
    channel.send(FinishChunk(5, crc32c(b"again")), soon())
    assert isinstance(refusal(channel), ChunkExists)
    wait_until(lambda: servers[0].store.replica(handle) is None, WAIT_S, "the chunk servers have reached this state")
    assert servers[2].store.verify(handle)


def test_empty_chunk_and_wrong_checksums_are_rejected(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    for data, length, crc, expected in [
        (b"", 0, 0, InvalidArgument),
        (b"abc", 4, crc32c(b"abc"), InvalidArgument),
        (b"abc", 3, crc32c(b"abd"), ChunkCorrupt),
    ]:
        handle = new_chunk_handle()
        open_chunk(channel, servers, handle)
        if data:
            send_piece(channel, data)
        channel.send(FinishChunk(length, crc), soon())
        assert isinstance(refusal(channel), expected)
        assert_nothing_left(servers, handle)
        assert_usable(channel)


def test_malformed_pieces_are_rejected(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    big = bytes(WRITE_PIECE_SIZE_MAX + BLOCK_SIZE)
    for payload, checksums, expected in [
        (big, block_checksums(big), LimitExceeded),
        (b"abc", b"1234" * 2, InvalidArgument),
        (b"abc", b"123", InvalidArgument),
    ]:
        handle = new_chunk_handle()
        open_chunk(channel, servers, handle)
        send_piece(channel, payload, checksums)
        assert isinstance(refusal(channel), expected)
        assert_nothing_left(servers, handle)
        assert_usable(channel)


def test_chain_with_duplicates_or_too_many_servers_is_rejected(
    servers: list[LoopbackChunkServer], channel: Channel
) -> None:
    handle = new_chunk_handle()
    first = servers[0].address
    for chain, expected in [((first,), InvalidArgument), (tuple(f"10.0.0.{n}:1" for n in range(16)), LimitExceeded)]:
        channel.send(WriteChunk(handle, token(handle, Rights.WRITE), chain), soon())
        assert isinstance(refusal(channel), expected)
    assert_usable(channel)


def test_unsupported_messages_get_an_error_reply(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    with pytest.raises(ProtocolError):
        channel.call(FinishChunk(1, 2), soon())
    assert_usable(channel)


# --- failures --- ------------------------------------------------------------------------------------------


@pytest.mark.guarantee("Corrupt data is never returned")
def test_corrupt_piece_is_refused_and_nothing_is_left(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    data = bytearray(os.urandom(2 * PIECE))
    checksums = block_checksums(bytes(data[PIECE:]))
    data[PIECE + 70_000] ^= 4
    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    send_piece(channel, bytes(data[:PIECE]))
    send_piece(channel, bytes(data[PIECE:]), checksums)
    channel.send(FinishChunk(2 * PIECE, crc32c(data)), soon())
    assert isinstance(refusal(channel), ChunkCorrupt)
    assert_nothing_left(servers, handle)
    assert_usable(channel)


@pytest.mark.parametrize("dead", [1, 2])
def test_dead_server_is_named_and_nothing_is_left(
    servers: list[LoopbackChunkServer], channel: Channel, dead: int
) -> None:
    servers[dead].close()
    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    send_piece(channel, b"data")
    channel.send(FinishChunk(4, crc32c(b"data")), soon())
    error = refusal(channel)
    assert isinstance(error, ChainBroken)
    assert error.details["failed"] == servers[dead].address
    assert_nothing_left(servers, handle)
    assert_usable(channel)


@pytest.mark.parametrize("dead", [1, 2])
def test_server_that_dies_mid_write_is_named(servers: list[LoopbackChunkServer], channel: Channel, dead: int) -> None:
    handle = new_chunk_handle()
    data = os.urandom(PIECE)
    open_chunk(channel, servers, handle)
    send_piece(channel, data)
    wait_until(lambda: bool(servers[dead].temporaries()), WAIT_S, "the chunk servers have reached this state")
    servers[dead].close()
    error: DfsError | None = None
    while error is None:  # a writer checks for an early error between pieces
        send_piece(channel, data)
        if channel.wait_readable(Deadline.after(0.01)):
            error = refusal(channel)
    assert isinstance(error, ChainBroken)
    assert error.details["failed"] == servers[dead].address
    assert_nothing_left([server for server in servers if server is not servers[dead]], handle)
    assert_usable(channel)


@pytest.mark.parametrize("full", [0, 1, 2])
def test_full_disk_is_blamed_on_its_server(servers: list[LoopbackChunkServer], channel: Channel, full: int) -> None:
    servers[full].free = 100
    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    send_piece(channel, os.urandom(PIECE))
    error = refusal(channel)
    assert isinstance(error, DiskFull if full == 0 else ChainBroken)
    assert error.details["failed"] == servers[full].address
    assert_nothing_left(servers, handle)
    servers[full].free = None
    write(channel, servers, b"there is room again")


@pytest.mark.guarantee("A put is atomic")
@pytest.mark.parametrize("sent", [0, 1, 3])
def test_disconnected_writer_leaves_no_data(servers: list[LoopbackChunkServer], sent: int) -> None:
    handle = new_chunk_handle()
    channel = Channel.connect(servers[0].address, KEY, soon(), bulk=True)
    open_chunk(channel, servers, handle)
    for _ in range(sent):
        send_piece(channel, bytes(PIECE))
    wait_until(lambda: servers[2].service.active_streams == 1, WAIT_S, "the chunk servers have reached this state")
    channel.close()
    assert_nothing_left(servers, handle)


@pytest.mark.guarantee("Requests do not hang")
def test_unresponsive_server_is_named_before_the_writer_times_out(
    servers: list[LoopbackChunkServer], channel: Channel
) -> None:
    unresponsive = Listener.bind("127.0.0.1:0")  # accepts connections but never completes the handshake
    try:
        handle = new_chunk_handle()
        deadline = Deadline.after(6.0)
        rights = token(handle, Rights.WRITE)
        channel.send(WriteChunk(handle, rights, (servers[1].address, unresponsive.address)), deadline)
        received = channel.receive(deadline)
        assert isinstance(received.message, ErrorReply)
        error = received.message.error()
        assert isinstance(error, ChainBroken)
        assert error.details["failed"] == unresponsive.address
    finally:
        unresponsive.close()
    assert_nothing_left(servers, handle)


def test_slow_server_does_not_blame_its_downstream(
    servers: list[LoopbackChunkServer], channel: Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    deadline = soon(6.0)  # the first server allows two thirds of this for downstream, but is itself slower
    publish = FileReplicaWriter.publish

    def published(writer: FileReplicaWriter) -> Replica:
        if writer._catalog is servers[0].store.catalog:
            wait_until(
                lambda: servers[1].store.replica(handle) is not None,
                WAIT_S,
                "the chunk servers have reached this state",
            )
            wait_until(lambda: deadline.remaining_s() < 1.8, WAIT_S, "the chunk servers have reached this state")
        return publish(writer)

    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    send_piece(channel, b"slow")
    monkeypatch.setattr(FileReplicaWriter, "publish", published)
    assert len(finish(channel, b"slow", deadline)) == 3


def test_writer_that_stalls_is_dropped(
    servers: list[LoopbackChunkServer], channel: Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chain_module, "STALL_MAX_S", 0.2)
    handle = new_chunk_handle()
    open_chunk(channel, servers, handle)
    with pytest.raises(ConnectionFailed):
        channel.receive(soon())
    assert_nothing_left(servers, handle)


def test_writer_may_pause_longer_than_its_own_timeout(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    handle = new_chunk_handle()
    data = os.urandom(2 * BLOCK_SIZE)
    open_chunk(channel, servers, handle)
    send_piece(channel, data[:BLOCK_SIZE], deadline=Deadline.after(1.0))
    assert not channel.wait_readable(Deadline.after(1.5))  # no server has timed out
    send_piece(channel, data[BLOCK_SIZE:])
    assert len(finish(channel, data)) == 3


def test_writes_beyond_the_stream_limit_are_rejected(
    servers: list[LoopbackChunkServer], channel: Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams_module, "STREAM_WAIT_S", 0.01)
    monkeypatch.setattr(servers[0].service, "_writes", streams_module.Streams("chunk writes", 1, BLOCK_SIZE))
    first, second = new_chunk_handle(), new_chunk_handle()
    open_chunk(channel, servers, first)
    wait_until(lambda: servers[0].service.active_streams == 1, WAIT_S, "the chunk servers have reached this state")
    with Channel.connect(servers[0].address, KEY, soon()) as other:
        open_chunk(other, servers, second)
        assert isinstance(refusal(other), Overloaded)
        send_piece(channel, b"data")
        finish(channel, b"data")
        wait_until(lambda: servers[0].service.active_streams == 0, WAIT_S, "the chunk servers have reached this state")
        write(other, servers, b"data", second)


# --- corruption ---------------------------------------------------------------------------------------------


@pytest.mark.guarantee("Corrupt data is never returned")
def test_corrupt_replica_reported_by_a_reader_is_quarantined(
    servers: list[LoopbackChunkServer], channel: Channel
) -> None:
    handle = write(channel, servers, os.urandom(5 * BLOCK_SIZE))  # too large for a volume
    verify = VerifyReplica(handle, token(handle, Rights.READ))
    assert expect(channel.call(verify, soon()), VerifyReplicaReply).is_good
    path = servers[0].path / "chunks" / handle.hex()[:2] / handle.hex()
    with path.open("r+b") as file:
        file.seek(BLOCK_SIZE + 1)
        file.write(b"damage")
    assert not expect(channel.call(verify, soon()), VerifyReplicaReply).is_good
    read(channel, handle, 0, BLOCK_SIZE)  # its good blocks are still served
    assert servers[0].store.changes.batch(10).removed == (handle,)


def test_replica_truncated_while_open_is_removed(servers: list[LoopbackChunkServer], channel: Channel) -> None:
    handle = write(channel, servers, os.urandom(5 * BLOCK_SIZE))  # too large for a volume
    read(channel, handle, 0, BLOCK_SIZE)  # caches the descriptor
    os.truncate(servers[0].path / "chunks" / handle.hex()[:2] / handle.hex(), BLOCK_SIZE)
    with pytest.raises(ConnectionFailed):
        read(channel, handle, 0, 5 * BLOCK_SIZE)
    wait_until(lambda: servers[0].store.replica(handle) is None, WAIT_S, "the chunk servers have reached this state")
    assert servers[0].store.changes.batch(10).removed == (handle,)
