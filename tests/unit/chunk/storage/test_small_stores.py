"""Tests for small chunk writes that share fsyncs, including while the disk hangs."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.errors import ChunkCorrupt, ChunkExists, DfsError, DiskFull, InvalidArgument, TokenInvalid
from dfs.net.blocking.channel import Channel, expect
from dfs.net.messages import Ping, Pong, StoreChunk, StoreMany, StoreManyReply, WriteChunkReply
from dfs.net.parts import ReplicaReport
from dfs.net.security.auth import Rights, joint_handle
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.runtime.clock import NOW
from dfs.testing.cluster import wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, read, soon, token


class SlowDisk:
    """Blocks every fsync until the test releases it."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.free = threading.Event()
        self.free.set()
        self.waiting = 0
        self.count = 0
        patch.setattr(VolumeSet, "_sync", lambda _self, fd: self._sync(fd))

    def _sync(self, fd: int) -> None:
        self.waiting += 1
        assert self.free.wait(20)
        self.waiting -= 1
        self.count += 1
        os.fdatasync(fd)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SlowDisk:
    return SlowDisk(monkeypatch)


@pytest.fixture
def server(tmp_path: Path, disk: SlowDisk) -> Iterator[LoopbackChunkServer]:
    with contextlib.closing(LoopbackChunkServer(tmp_path / "a")) as running:
        yield running
        disk.free.set()


@pytest.fixture
def channels(server: LoopbackChunkServer) -> Iterator[list[Channel]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(Channel.connect(server.address, KEY, soon(), bulk=True)) for _ in range(8)]


def store_request(data: bytes, handle: ChunkHandle, chain: tuple[str, ...] = ()) -> StoreChunk:
    return StoreChunk(handle, token(handle, Rights.WRITE), chain, block_checksums(data), crc32c(data))


def send(channel: Channel, data: bytes, handle: ChunkHandle | None = None) -> ChunkHandle:
    handle = handle or new_chunk_handle()
    channel.send(store_request(data, handle), soon(), request_id=7, payload=data)
    return handle


def receive_ack(channel: Channel) -> WriteChunkReply:
    received = channel.receive(soon())
    assert received.request_id == 7
    return expect(received.message, WriteChunkReply)


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_no_ack_before_fsync(server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk) -> None:
    disk.free.clear()
    handles = [send(channel, b"data") for channel in channels[:4]]
    wait_until(lambda: disk.waiting == 1 and server.service.active_streams == 4, 60, "all writes wait for the fsync")
    assert not any(channel.wait_readable(NOW) for channel in channels[:4])
    assert [server.store.replica(handle) for handle in handles] == [None] * 4
    disk.free.set()
    for channel, handle in zip(channels[:4], handles, strict=True):
        receive_ack(channel)
        assert server.store.replica(handle) is not None


@pytest.mark.guarantee("Requests do not hang")
def test_hung_disk_does_not_block_unrelated_requests(
    server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk
) -> None:
    held = send(channels[0], b"held")
    receive_ack(channels[0])
    before = disk.count
    disk.free.clear()
    handles = []
    for number, channel in enumerate(channels[:6], 1):  # sequentially, so that each queues behind the earlier ones
        handles.append(send(channel, b"waits"))
        wait_until(lambda: server.service.active_streams == number, 60, "it is taken")  # noqa: B023
    assert isinstance(channels[6].call(Ping(), soon()), Pong)
    assert read(channels[7], held, 0, 4)[1] == b"held"
    with Channel.connect(server.address, KEY, soon()) as late:
        assert isinstance(late.call(Ping(), soon()), Pong)
    disk.free.set()
    for channel in channels[:6]:
        receive_ack(channel)
    assert all(server.store.replica(handle) is not None for handle in handles)
    assert disk.count - before <= 4, "writes that arrived during the hang share fsyncs"


def test_rejected_chunks_leave_no_data_and_the_connection_survives(
    server: LoopbackChunkServer, channels: list[Channel]
) -> None:
    channel, handle = channels[0], new_chunk_handle()

    def refused(request: StoreChunk, data: bytes = b"data") -> DfsError:
        channel.send(request, soon(), request_id=7, payload=data)
        with pytest.raises(DfsError) as caught:
            receive_ack(channel)
        return caught.value

    good = store_request(b"data", handle)
    assert isinstance(refused(good, b"dada"), ChunkCorrupt)
    assert isinstance(refused(StoreChunk(handle, b"x" * 26, (), good.checksums, good.crc)), TokenInvalid)
    assert isinstance(
        refused(StoreChunk(handle, token(handle, Rights.READ), (), good.checksums, good.crc)), TokenInvalid
    )
    short = ChunkHandle(b"short")
    assert isinstance(refused(StoreChunk(short, good.token, (), good.checksums, good.crc)), InvalidArgument)
    server.free = 0
    full = refused(good)
    assert isinstance(full, DiskFull)
    assert full.details["failed"] == server.address
    server.free = None
    assert server.store.handles() == []
    send(channel, b"data", handle)
    receive_ack(channel)
    assert isinstance(refused(good), ChunkExists)
    assert isinstance(channel.call(Ping(), soon()), Pong)


def many_of(*contents: bytes, rights: Rights = Rights.WRITE) -> tuple[StoreMany, list[ChunkHandle]]:
    chunks = tuple(ReplicaReport(new_chunk_handle(), len(data), crc32c(data)) for data in contents)
    handles = [chunk.handle for chunk in chunks]
    return StoreMany(chunks, token(joint_handle(handles), rights)), handles


def store_many(channel: Channel, request: StoreMany, data: bytes) -> set[ChunkHandle]:
    channel.send(request, soon(), request_id=7, payload=data)
    received = channel.receive(soon())
    return set(expect(received.message, StoreManyReply).handles)


def test_batch_is_durable_after_one_fsync(server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk) -> None:
    contents = [bytes([number]) * number for number in range(1, 200)]
    request, handles = many_of(*contents)
    disk.free.clear()
    channels[0].send(request, soon(), request_id=7, payload=b"".join(contents))
    wait_until(lambda: disk.waiting == 1, 60, "a sync is under way")
    assert not channels[0].wait_readable(NOW)
    assert server.store.handles() == []
    disk.free.set()
    assert set(expect(channels[0].receive(soon()).message, StoreManyReply).handles) == set(handles)
    assert disk.count == 1
    for handle, data in zip(handles, contents, strict=True):
        assert read(channels[1], handle, 0, len(data))[1] == data
    assert store_many(channels[0], request, b"".join(contents)) == set(handles), "they are already stored"
    assert disk.count == 1


def test_repeated_batch_replaces_a_corrupt_replica(
    server: LoopbackChunkServer, channels: list[Channel], tmp_path: Path
) -> None:
    data = b"these bytes are only here soon"
    request, handles = many_of(data)
    assert store_many(channels[0], request, data) == set(handles)
    (volume,) = (tmp_path / "a").glob("**/*.vol")
    volume.write_bytes(volume.read_bytes().replace(b"only", b"oily"))
    assert store_many(channels[0], request, data) == set(handles)
    assert read(channels[1], handles[0], 0, len(data))[1] == data


def test_invalid_chunk_does_not_fail_the_rest_of_the_batch(
    server: LoopbackChunkServer, channels: list[Channel]
) -> None:
    held = send(channels[0], b"other")
    receive_ack(channels[0])
    request, handles = many_of(b"good", b"poor", b"fine")
    chunks = (*request.chunks, ReplicaReport(held, 4, crc32c(b"last")))
    request = StoreMany(chunks, token(joint_handle(chunk.handle for chunk in chunks), Rights.WRITE))
    assert store_many(channels[0], request, b"goodbad!finelast") == {handles[0], handles[2]}
    assert read(channels[0], held, 0, 5)[1] == b"other"
    assert set(server.store.handles()) == {held, handles[0], handles[2]}


def test_unauthorized_or_malformed_batch_is_rejected(server: LoopbackChunkServer, channels: list[Channel]) -> None:
    request, _ = many_of(b"data", b"more")
    others, _ = many_of(b"data", b"more", rights=Rights.READ)
    none, _ = many_of()
    for wrong, data, error in (
        (StoreMany(request.chunks[:1], request.token), b"data", TokenInvalid),
        (others, b"datamore", TokenInvalid),
        (request, b"datamor", InvalidArgument),
        (none, b"data", InvalidArgument),
    ):
        with pytest.raises(error):
            store_many(channels[0], wrong, data)
    server.free = 0
    with pytest.raises(DiskFull):
        store_many(channels[0], request, b"datamore")
    assert server.store.handles() == []
    server.free = None
    assert len(store_many(channels[0], request, b"datamore")) == 2
