"""Do small chunks keep their promises whose writers share the syncs of a disk, also while it hangs?"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.checksum import block_checksums, crc32c
from dfs.chunk.volumes.volumes import VolumeSet
from dfs.errors import ChunkCorrupt, ChunkExists, DfsError, DiskFull, InvalidArgument, TokenInvalid
from dfs.ids import ChunkHandle, new_chunk_handle
from dfs.net.auth import Rights, joint_handle
from dfs.net.blocking import Channel, expect
from dfs.net.messages import Ping, Pong, StoreChunk, StoreMany, StoreManyReply, WriteChunkReply
from dfs.net.parts import ReplicaReport
from dfs.testing.cluster import wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, read, soon, token


class SlowDisk:
    """Every sync waits until it is let."""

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


def request_of(data: bytes, handle: ChunkHandle, chain: tuple[str, ...] = ()) -> StoreChunk:
    return StoreChunk(handle, token(handle, Rights.WRITE), chain, block_checksums(data), crc32c(data))


def send(channel: Channel, data: bytes, handle: ChunkHandle | None = None) -> ChunkHandle:
    handle = handle or new_chunk_handle()
    channel.send(request_of(data, handle), soon(), request_id=7, payload=data)
    return handle


def hear(channel: Channel) -> WriteChunkReply:
    received = channel.receive(soon())
    assert received.request_id == 7
    return expect(received.message, WriteChunkReply)


def test_no_word_is_given_before_the_sync(server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk) -> None:
    disk.free.clear()
    handles = [send(channel, b"data") for channel in channels[:4]]
    wait_until(lambda: disk.waiting == 1, 20, "a sync is under way")
    assert not any(channel.wait_readable(soon(0.05)) for channel in channels[:4])
    assert [server.store.replica(handle) for handle in handles] == [None] * 4
    assert server.service.active_streams >= 1
    disk.free.set()
    for channel, handle in zip(channels[:4], handles, strict=True):
        hear(channel)
        assert server.store.replica(handle) is not None


def test_a_hung_disk_holds_up_nobody_who_wants_something_else(
    server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk
) -> None:
    held = send(channels[0], b"held")
    hear(channels[0])
    before = disk.count
    disk.free.clear()
    handles = []
    for number, channel in enumerate(channels[:6], 1):  # one after the other: each finds the ones before it hanging
        handles.append(send(channel, b"waits"))
        wait_until(lambda: server.service.active_streams == number, 20, "it is taken")  # noqa: B023
    assert isinstance(channels[6].call(Ping(), soon()), Pong)
    assert read(channels[7], held, 0, 4)[1] == b"held"
    with Channel.connect(server.address, KEY, soon()) as late:
        assert isinstance(late.call(Ping(), soon()), Pong)
    disk.free.set()
    for channel in channels[:6]:
        hear(channel)
    assert all(server.store.replica(handle) is not None for handle in handles)
    assert disk.count - before <= 4, "those that came while the disk hung share their syncs"


def test_refused_chunks_leave_nothing_and_the_connection_stays_usable(
    server: LoopbackChunkServer, channels: list[Channel]
) -> None:
    channel, handle = channels[0], new_chunk_handle()

    def refused(request: StoreChunk, data: bytes = b"data") -> DfsError:
        channel.send(request, soon(), request_id=7, payload=data)
        with pytest.raises(DfsError) as caught:
            hear(channel)
        return caught.value

    good = request_of(b"data", handle)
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
    hear(channel)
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


def test_many_chunks_of_one_message_are_durable_after_one_sync(
    server: LoopbackChunkServer, channels: list[Channel], disk: SlowDisk
) -> None:
    contents = [bytes([number]) * number for number in range(1, 200)]
    request, handles = many_of(*contents)
    disk.free.clear()
    channels[0].send(request, soon(), request_id=7, payload=b"".join(contents))
    wait_until(lambda: disk.waiting == 1, 20, "a sync is under way")
    assert not channels[0].wait_readable(soon(0.05))
    assert server.store.handles() == []
    disk.free.set()
    assert set(expect(channels[0].receive(soon()).message, StoreManyReply).handles) == set(handles)
    assert disk.count == 1
    for handle, data in zip(handles, contents, strict=True):
        assert read(channels[1], handle, 0, len(data))[1] == data
    assert store_many(channels[0], request, b"".join(contents)) == set(handles), "they are here already"
    assert disk.count == 1


def test_a_replica_that_was_damaged_since_an_earlier_message_is_stored_anew(
    server: LoopbackChunkServer, channels: list[Channel], tmp_path: Path
) -> None:
    data = b"these bytes are only here soon"
    request, handles = many_of(data)
    assert store_many(channels[0], request, data) == set(handles)
    (volume,) = (tmp_path / "a").glob("**/*.vol")
    volume.write_bytes(volume.read_bytes().replace(b"only", b"oily"))
    assert store_many(channels[0], request, data) == set(handles)
    assert read(channels[1], handles[0], 0, len(data))[1] == data


def test_what_is_wrong_with_one_of_many_chunks_stops_no_other(
    server: LoopbackChunkServer, channels: list[Channel]
) -> None:
    held = send(channels[0], b"other")
    hear(channels[0])
    request, handles = many_of(b"good", b"poor", b"fine")
    chunks = (*request.chunks, ReplicaReport(held, 4, crc32c(b"last")))
    request = StoreMany(chunks, token(joint_handle(chunk.handle for chunk in chunks), Rights.WRITE))
    assert store_many(channels[0], request, b"goodbad!finelast") == {handles[0], handles[2]}
    assert read(channels[0], held, 0, 5)[1] == b"other"
    assert set(server.store.handles()) == {held, handles[0], handles[2]}


def test_many_chunks_that_nobody_allowed_or_that_cannot_be_are_refused(
    server: LoopbackChunkServer, channels: list[Channel]
) -> None:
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
