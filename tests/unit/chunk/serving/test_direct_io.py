"""Tests for the writes and reads of a chunk server that bypass the page cache."""

import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.storage import direct_io
from dfs.chunk.storage.direct_io import PAUSE_S, RETRY_COUNT, SLOW_MAX, DirectIo
from dfs.chunk.streams import DIRECT_READS_MAX
from dfs.errors import ChunkCorrupt, ConnectionFailed, DfsError, DiskFailed, DiskFull
from dfs.net.blocking.channel import Channel, expect
from dfs.net.blocking.local import LocalChannel
from dfs.net.messages import (
    ErrorReply,
    FinishChunk,
    Message,
    OpenReplica,
    OpenReplicaReply,
    WriteChunk,
    WriteChunkReply,
    WriteData,
)
from dfs.net.security.auth import ClusterKey, Rights
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c, first_bad_block
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from dfs.system.memory import map_memory
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import content, flip, path_of
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, read, soon, token

pytestmark = pytest.mark.long

MIB = 1024 * 1024
DATA = os.urandom(2 * MIB + 5 * BLOCK_SIZE + 123)
TLS_KEY = ClusterKey.from_secret(b"0" * 64, "test", encrypt=True)


class DirectCalls:
    """Counts the bytes of the reads and writes with O_DIRECT, and lets `before` fail or delay them."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.sizes = {"pwrite": 0, "preadv": 0}
        self.before: Callable[[], object] = lambda: None
        for name in self.sizes:
            patch.setattr(os, name, self._counted(name, getattr(os, name)))

    def _counted(self, name: str, call: Callable[..., int]) -> Callable[..., int]:
        def counted(fd: int, *arguments: Any) -> int:
            if not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_DIRECT:
                return call(fd, *arguments)
            self.before()
            size = call(fd, *arguments)
            self.sizes[name] += size
            return size

        return counted

    def fail_after(self, count: int, number: int) -> None:
        passes = iter(range(count))

        def fail() -> None:
            if next(passes, None) is None:
                raise OSError(number, os.strerror(number))

        self.before = fail


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DirectCalls:
    try:
        os.close(os.open(tmp_path / "probe", os.O_CREAT | os.O_RDWR | os.O_DIRECT))
    except OSError:
        pytest.skip("the temporary directory does not support direct I/O")
    return DirectCalls(monkeypatch)


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopbackChunkServer]:
    monkeypatch.setattr(direct_io, "SPEED_MIN", 1.0)
    with closing(LoopbackChunkServer(tmp_path / "a", fsync=True)) as started:
        yield started


@pytest.fixture
def channel(server: LoopbackChunkServer) -> Iterator[Channel]:
    with Channel.connect(server.address, TLS_KEY, soon()) as connected:
        yield connected


def write(channel: Channel, piece_sizes: tuple[int, ...] = (), sent: bytes = DATA) -> ChunkHandle:
    """Write `sent` with the checksums of DATA, in pieces of these sizes and one for the rest."""
    handle, start = new_chunk_handle(), 0
    channel.send(WriteChunk(handle, token(handle, Rights.WRITE), ()), soon())
    for size in (*piece_sizes, len(DATA)):
        piece = slice(start, start := start + size)
        channel.send(WriteData(block_checksums(DATA[piece])), soon(), payload=sent[piece])
    channel.send(FinishChunk(len(DATA), crc32c(DATA)), soon())
    expect(channel.receive(soon()).message, WriteChunkReply)
    return handle


@pytest.mark.parametrize(
    ("piece_sizes", "direct_blocks"), [((), 37), ((BLOCK_SIZE, MIB, BLOCK_SIZE), 32), ((35 * BLOCK_SIZE,), 32)]
)
def test_large_pieces_of_an_encrypted_write_bypass_the_cache(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls, piece_sizes: tuple[int, ...], direct_blocks: int
) -> None:
    handle = write(channel, piece_sizes)
    assert calls.sizes["pwrite"] == direct_blocks * BLOCK_SIZE
    assert content(server.store, handle) == DATA
    assert server.store.verify(handle)


def test_plaintext_write_stays_in_the_cache(server: LoopbackChunkServer, calls: DirectCalls) -> None:
    with Channel.connect(server.address, KEY, soon()) as plain:
        assert read(plain, write(plain), 0, len(DATA))[1] == DATA
    assert not any(calls.sizes.values())


def test_write_without_fsync_stays_in_the_cache(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls
) -> None:
    server.store.fsync = False
    write(channel)
    assert not calls.sizes["pwrite"]


@pytest.mark.parametrize("count", [0, 1])
def test_write_succeeds_if_direct_io_is_refused(channel: Channel, calls: DirectCalls, count: int) -> None:
    calls.fail_after(count, errno.EINVAL)
    assert read(channel, write(channel), 0, len(DATA))[1] == DATA
    assert calls.sizes == {"pwrite": count * MIB, "preadv": 0}


def test_short_direct_write_is_completed(channel: Channel, calls: DirectCalls, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:BLOCK_SIZE], offset))
    assert read(channel, write(channel), 0, len(DATA))[1] == DATA
    assert calls.sizes["pwrite"] == 3 * BLOCK_SIZE


@pytest.mark.parametrize(("number", "error"), [(errno.EIO, DiskFailed), (errno.ENOSPC, DiskFull)])
def test_failed_direct_write_stores_nothing(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls, number: int, error: type[DfsError]
) -> None:
    calls.fail_after(1, number)
    with pytest.raises(error):
        write(channel)
    assert not server.store.handles()
    assert not server.temporaries()


def test_piece_is_verified_before_its_direct_write(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls
) -> None:
    with pytest.raises(ChunkCorrupt):
        write(channel, sent=DATA[:MIB] + bytes(MIB) + DATA[2 * MIB :])
    assert calls.sizes["pwrite"] == MIB
    assert not server.temporaries()


def test_only_the_first_read_bypasses_the_cache(channel: Channel, calls: DirectCalls) -> None:
    handle = write(channel)
    for _ in range(2):
        assert read(channel, handle, MIB, len(DATA) - MIB)[1] == DATA[MIB:]
        assert read(channel, handle, 0, MIB)[1] == DATA[:MIB]
        assert calls.sizes["preadv"] >= len(DATA)
        calls.before = lambda: pytest.fail("the second read bypassed the cache")


@pytest.mark.parametrize("count", [0, 1])
def test_failed_direct_read_continues_through_the_cache(channel: Channel, calls: DirectCalls, count: int) -> None:
    handle = write(channel)
    calls.fail_after(count, errno.EIO)
    assert read(channel, handle, 0, len(DATA))[1] == DATA
    assert calls.sizes["preadv"] == count * MIB


def test_read_without_a_free_buffer_uses_the_cache(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls
) -> None:
    with ExitStack() as stack:
        for _ in range(DIRECT_READS_MAX):
            stack.enter_context(server.service._direct_reads.slot())
        assert read(channel, write(channel), 0, len(DATA))[1] == DATA
    assert not calls.sizes["preadv"]


@pytest.mark.parametrize("is_read", [True, False])
def test_local_client_gets_the_descriptor_after_the_first_read_or_many_requests(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls, is_read: bool
) -> None:
    server.open_local_socket()
    handle = write(channel)
    with LocalChannel.enter(server.store.server_id, KEY, soon()) as local:

        def ask() -> Message:
            local.send(OpenReplica(handle, token(handle, Rights.READ)), soon())
            return local.receive(soon()).message

        for _ in range(1 if is_read else len(DATA) // BLOCK_SIZE):
            assert isinstance(ask(), ErrorReply)
        if is_read:
            read(channel, handle, 0, len(DATA))
        assert isinstance(ask(), OpenReplicaReply)
        os.close(local.take_descriptor())
    assert not server.service.meter.refused.values()


def test_reader_detects_damage_in_a_direct_read(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls
) -> None:
    handle = write(channel)
    flip(path_of(server.path, handle), MIB)
    reply, data = read(channel, handle, 0, len(DATA))
    assert first_bad_block(data, reply.checksums) == MIB // BLOCK_SIZE
    assert calls.sizes["preadv"] >= len(DATA)


def test_direct_read_of_a_truncated_file_fails(
    server: LoopbackChunkServer, channel: Channel, calls: DirectCalls
) -> None:
    handle = write(channel)
    read(channel, handle, 0, BLOCK_SIZE)  # the server keeps the file open
    os.truncate(path_of(server.path, handle), MIB + 5)
    with pytest.raises(ConnectionFailed):
        read(channel, handle, 0, len(DATA))
    assert calls.sizes["preadv"] == MIB + 5


def test_slow_disk_is_written_through_the_cache_until_it_is_fast_again(tmp_path: Path, calls: DirectCalls) -> None:
    clock, piece = FakeClock(), memoryview(map_memory(direct_io.DIRECT_SIZE_MIN))
    direct = DirectIo(clock)

    def direct_count(*speeds: float) -> int:
        count = 0
        with (tmp_path / "file").open("wb") as file:
            for speed in speeds:
                calls.before = lambda speed=speed: clock.advance(len(piece) / speed)
                count += bool(direct.write(file.fileno(), piece, 0))
        return count

    slow, fast = 200e6, 1e9
    assert direct_count(*[slow, slow, fast] * SLOW_MAX) == 3 * SLOW_MAX
    assert direct_count(*[slow] * 2 * SLOW_MAX) == SLOW_MAX
    clock.advance(PAUSE_S)
    assert direct_count(*[slow] * SLOW_MAX) == RETRY_COUNT
    clock.advance(PAUSE_S)
    assert direct_count(*[fast] * SLOW_MAX) == SLOW_MAX


def test_oldest_unread_replica_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_io, "UNREAD_MAX", 2)
    direct, handles = DirectIo(FakeClock()), [new_chunk_handle() for _ in range(3)]
    for handle in handles:
        direct.add_unread(handle)
    assert [direct.take_unread(handle) for handle in handles * 2] == [False, True, True, False, False, False]
