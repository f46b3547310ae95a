"""Tests of chunk writes over real sockets: all replicas are stored, and failures name the right server."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from dfs.client.parallel import Cancellation, CancelledTransfer
from dfs.client.plan import ServerHealth
from dfs.client.rpc.connections import ChannelPool
from dfs.client.write import chunks
from dfs.client.write.chunks import ChunkNotWritten, ChunkWriter, WriteTarget
from dfs.client.write.upload import Upload
from dfs.errors import ConnectionFailed, LocalFileError, Retry, TokenExpired
from dfs.net.messages import STORE_SIZE_MAX
from dfs.net.parts import NewChunk
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.rules.small_data import FAN_OUT_SIZE_MAX
from dfs.runtime.clock import Pauses
from dfs.testing.clock import FakeClock
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, target_on


@pytest.fixture
def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[LoopbackChunkServer]]:
    monkeypatch.setattr(os, "fsync", lambda _fd: None)  # durability is not tested here
    with ExitStack() as stack:
        made = []
        for name in ("a", "b", "c"):
            made.append(LoopbackChunkServer(tmp_path / name))
            stack.callback(made[-1].close)
        yield made


@pytest.fixture
def writer() -> Iterator[ChunkWriter]:
    pool = ChannelPool(KEY)
    yield ChunkWriter(pool, ServerHealth())
    pool.close()


@dataclass(frozen=True)
class Source:
    """An in-memory chunk source whose reads fail from offset `fails_at`."""

    data: bytes
    fails_at: int = 1 << 60

    @property
    def length(self) -> int:
        return len(self.data)

    def pieces(self) -> Iterator[memoryview]:
        for position in range(0, self.length, STORE_SIZE_MAX):
            if position >= self.fails_at:
                raise LocalFileError("the source cannot be read")
            yield memoryview(self.data)[position : position + STORE_SIZE_MAX]


def store(writer: ChunkWriter, target: WriteTarget, data: bytes) -> ChunkHandle:
    reached: list[int] = []
    chunk = writer.write(target, Source(data), reached.append, Cancellation())
    assert reached[-1] == len(data)
    servers = tuple(server.server_id for server in target.chain)
    assert chunk == NewChunk(target.handle, len(data), crc32c(data), servers)
    return chunk.handle


@pytest.mark.parametrize("size", [1, 4096, FAN_OUT_SIZE_MAX, FAN_OUT_SIZE_MAX + 1, STORE_SIZE_MAX, 1_000_000])
def test_all_servers_have_the_chunk_when_it_is_acknowledged(
    writer: ChunkWriter, servers: list[LoopbackChunkServer], size: int
) -> None:
    for count in (1, 3):
        handle = store(writer, target_on(servers[:count]), os.urandom(size))
        assert all(server.store.verify(handle) for server in servers[:count])


WAYS = [4096, FAN_OUT_SIZE_MAX + 1, STORE_SIZE_MAX + 1]  # fan-out; chain; streamed chain


@pytest.mark.parametrize("size", WAYS)
@pytest.mark.parametrize("full", [0, 1, 2])
def test_refusing_server_is_excluded(
    writer: ChunkWriter, servers: list[LoopbackChunkServer], full: int, size: int
) -> None:
    store(writer, target_on(servers), b"before")
    servers[full].free = 0
    with pytest.raises(ChunkNotWritten) as failure:
        store(writer, target_on(servers), bytes(size))
    assert "no disk of this chunk server has free space" in failure.value.error.message
    assert failure.value.error.retry is Retry.OTHER
    assert [server.address for server in failure.value.failed] == [servers[full].address]
    others = [server for server in servers if server is not servers[full]]
    for text in (b"first", b"second"):  # a late reply for the failed chunk must not be used for these
        handle = store(writer, target_on(others), text)
        assert all(server.store.verify(handle) for server in others)


@pytest.mark.parametrize("size", WAYS)
@pytest.mark.parametrize("dead", [0, 1, 2])
def test_a_server_that_died_is_named(
    writer: ChunkWriter, servers: list[LoopbackChunkServer], dead: int, size: int
) -> None:
    store(writer, target_on(servers), b"before")
    servers[dead].close()
    with pytest.raises(ChunkNotWritten) as failure:
        store(writer, target_on(servers), bytes(size))
    assert [server.address for server in failure.value.failed] == [servers[dead].address]


@pytest.mark.parametrize("size", WAYS)
def test_expired_token_excludes_no_server(writer: ChunkWriter, servers: list[LoopbackChunkServer], size: int) -> None:
    with pytest.raises(ChunkNotWritten) as failure:
        store(writer, target_on(servers, lifetime_s=-5.0), bytes(size))
    assert isinstance(failure.value.error, TokenExpired)
    assert failure.value.failed == ()


def test_failed_source_or_cancelled_transfer_leaves_nothing(
    writer: ChunkWriter, servers: list[LoopbackChunkServer]
) -> None:
    target, data = target_on(servers), os.urandom(1_000_000)
    with pytest.raises(LocalFileError):
        writer.write(target, Source(data, fails_at=500_000), lambda _sent: None, Cancellation())
    cancellation = Cancellation()
    cancellation.cancel()
    with pytest.raises(CancelledTransfer):
        writer.write(target, Source(data), lambda _sent: None, cancellation)
    wait_until(
        lambda: not any(each.temporaries() or each.service.active_streams for each in servers),
        WAIT_S,
        "the servers have dropped the write",
    )
    assert [server.store.replica(target.handle) for server in servers] == [None] * 3
    store(writer, target_on(servers), data)  # a server may notice the abandoned chunk only now


def test_connections_are_reused(writer: ChunkWriter, servers: list[LoopbackChunkServer]) -> None:
    for _ in range(20):
        store(writer, target_on(servers), b"again")
    wait_until(lambda: all(server.connections == 1 for server in servers), WAIT_S, "each server has one connection")


def test_slow_upload_survives_several_server_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each attempt makes steady progress for a minute on a fake clock."""
    now_s, tries = 0.0, 0
    monkeypatch.setattr("dfs.runtime.clock.time.monotonic", lambda: now_s)
    monkeypatch.setattr("dfs.runtime.clock.time.sleep", lambda _: None)

    def write(_target: object, source: Source, reached: Callable[[int], None], _cancellation: object) -> str:
        nonlocal now_s, tries
        tries += 1
        for position in range(0, source.length // tries, 1000):
            now_s += 1.0
            reached(position)
        if tries < 4:
            raise ChunkNotWritten(ConnectionFailed("it was restarted"), ())
        return "stored"

    kept = []
    allocator = cast(
        Any, SimpleNamespace(inline_size_max=0, take=lambda *_: None, keep=lambda _, **how: kept.append(how))
    )
    masters, writer = cast(Any, (SimpleNamespace(fails_early=True), SimpleNamespace(write=write)))
    upload = Upload(masters, cast(Any, None), 30.0, writer, *cast(Any, (None, 1)))
    part = cast(Any, SimpleNamespace(offset=0, length=60_000))
    assert upload.store_part(part, "/file", allocator, lambda _: None, Cancellation()) == cast(Any, "stored")
    assert {"waits": True} in kept, "a small chunk that takes long needs keepalives too"


@pytest.mark.parametrize("delay", ["progress", "masters", "pause"])
def test_outages_and_pauses_do_not_add_up_to_the_timeout_of_a_chunk(
    monkeypatch: pytest.MonkeyPatch, delay: str
) -> None:
    """Three attempts fail. Each stalls after a report of progress, waits for the masters, or includes a pause."""
    clock, pauses, tries = FakeClock(), Pauses(), []
    monkeypatch.setattr("dfs.runtime.clock.time.monotonic", clock.monotonic)
    monkeypatch.setattr("dfs.runtime.clock.time.sleep", lambda _: None)
    monkeypatch.setattr("dfs.runtime.clock.PAUSES", pauses)

    def take(*_: object) -> None:
        clock.advance(25.0 * (delay == "masters"))

    def write(_target: object, _source: object, reached: Callable[[int], None], _cancellation: object) -> str:
        tries.append(delay)
        if delay == "progress":
            reached(0)
            clock.advance(25.0)
        elif delay == "pause":
            pauses.tick()
            clock.advance(70.0)
        if len(tries) < 4:
            raise ChunkNotWritten(ConnectionFailed("no progress"), ())
        return "stored"

    allocator = cast(Any, SimpleNamespace(inline_size_max=0, take=take, keep=lambda *_, **__: None))
    masters, writer = cast(Any, (SimpleNamespace(fails_early=True), SimpleNamespace(write=write)))
    upload = Upload(masters, cast(Any, None), 30.0, writer, *cast(Any, (None, 1)))
    part = cast(Any, SimpleNamespace(offset=0, length=60_000))
    assert upload.store_part(part, "/file", allocator, lambda _: None, Cancellation()) == cast(Any, "stored")


def test_one_slow_second_late_in_a_write_does_not_end_it(
    writer: ChunkWriter, servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_along_chain, monotonic = writer._write_along_chain, time.monotonic

    def after_a_minute(*arguments):
        monkeypatch.setattr(chunks, "time", SimpleNamespace(monotonic=lambda: monotonic() + 60))
        arguments[-1](1.0).delivered(15_000, 1.0)
        return write_along_chain(*arguments)

    monkeypatch.setattr(writer, "_write_along_chain", after_a_minute)
    writer._fast_at_s = monotonic()
    assert servers[0].store.replica(store(writer, target_on(servers), bytes(STORE_SIZE_MAX)))
