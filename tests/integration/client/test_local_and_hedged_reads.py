"""Short-circuit reads through passed file descriptors, and hedged reads."""

import contextlib
import errno
import functools
import io
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NoReturn

import pytest

from dfs.client import DfsClient, ReadRules
from dfs.client.local_files import SharedFd
from dfs.client.read import chunks as chunk_reads
from dfs.client.read import local_replicas as local_reads
from dfs.errors import (
    AuthenticationFailed,
    ChunkNotFound,
    ConnectionFailed,
    DfsError,
    InvalidArgument,
    NoQuorum,
    ProtocolError,
    TokenInvalid,
)
from dfs.net.blocking.channel import Channel, Received, expect
from dfs.net.blocking.listener import ServeLimits, serve_forever
from dfs.net.blocking.local import LocalChannel, LocalListener
from dfs.net.messages import ErrorReply, OpenReplica, OpenReplicaReply, Ping, Pong, ReadRanges, ReadRangesReply
from dfs.net.security.auth import ClusterKey, Rights
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, ServerId, id_text, new_server_id
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import wait_until
from dfs.testing.replicas import flip, path_of, put
from tests.support.credentials import both_credentials
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, info, soon, token
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CHUNK = 512 * 1024
LOCAL = ReadRules(local=True, hedged=False)
HEDGED = ReadRules(local=False, hedged=True)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    directory = tmp_path / "cluster"
    directory.mkdir()
    with MemoryCluster(directory, chunk_servers=3, chunk_size=CHUNK) as running:
        yield running


@pytest.fixture(autouse=True)
def long_socket_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a long timeout for the local socket, so that a busy machine does not force a fallback to TCP."""
    monkeypatch.setattr(local_reads, "SOCKET_TIMEOUT_S", 60.0)


@pytest.fixture
def assume_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the page cache residency check, which memfd files do not support."""
    monkeypatch.setattr(local_reads, "READ_FLAGS", 0)


def stored(client: DfsClient, path: str, size: int) -> bytes:
    data = os.urandom(size)
    client.put(io.BytesIO(data), path)
    return data


def content(client: DfsClient, path: str) -> bytes:
    return b"".join(bytes(piece) for piece in client.read(path))


# --- short-circuit reads ------------------------------------------------------------------------------------


@pytest.mark.guarantee("Every read path is verified")
def test_short_circuit_read_detects_and_reports_corruption(cluster: MemoryCluster, assume_cached: None) -> None:
    for server in cluster.chunk_servers:
        server.open_local_socket()
    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK)
        (handle,) = cluster.chunk_servers[0].store.handles()
        with client.open("/file") as file:
            assert file.read_at(5, 5) == data[5:10]  # the client caches the descriptor
            for server in cluster.chunk_servers[:2]:
                server.damage(handle, BLOCK_SIZE + 17)
            assert file.read_at(BLOCK_SIZE + 10, 100) == data[BLOCK_SIZE + 10 : BLOCK_SIZE + 110]
            assert content(client, "/file") == data
        assert client.read_counts.remote == 0
    held = [server.store.replica(handle) is not None for server in cluster.chunk_servers]
    assert not all(held), "a server that was reported as corrupt verifies and drops its replica"
    assert held[2]


def test_deleted_replica_stays_readable_through_its_descriptor(cluster: MemoryCluster, assume_cached: None) -> None:
    for server in cluster.chunk_servers:
        server.open_local_socket()
    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK)
        with client.open("/file") as file:
            assert file.read_at(0, 10) == data[:10]
            for server in cluster.chunk_servers:
                for handle in server.store.handles():
                    server.store.delete(handle)
            assert file.read_at(100, 1000) == data[100:1100]
        assert client.read_counts.remote == 0


def test_descriptor_stays_readable_after_the_server_stops(
    cluster: MemoryCluster, assume_cached: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_reads, "WATCH_S", 3600.0)  # the next liveness check would notice the stopped server
    for server in cluster.chunk_servers:
        server.open_local_socket()
    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK)
        with client.open("/file") as file:
            assert file.read_at(0, 10) == data[:10]
            for server in cluster.chunk_servers:
                server.stop()
            assert file.read_at(5000, 1000) == data[5000:6000]


def test_read_falls_back_to_tcp_when_no_descriptor_is_usable(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK + 5)
        assert content(client, "/file") == data  # no server has a local socket
        assert client.read_counts.local == 0
    for server in cluster.chunk_servers:
        server.open_local_socket()
    with cluster.client(reads=LOCAL) as client:  # memfd files do not support the residency check
        assert content(client, "/file") == data
        assert client.read_counts.local == 0
    monkeypatch.setattr(local_reads, "READ_FLAGS", 0)
    with cluster.client(reads=LOCAL) as client:
        assert content(client, "/file") == data
        assert (client.read_counts.local, client.read_counts.remote) == (1, 1), "the last chunk is in a volume"


@pytest.mark.parametrize(("offset", "length"), [(0, 2 * BLOCK_SIZE), (BLOCK_SIZE - 50, 100), (CHUNK - 110, 100)])
def test_cached_local_range_is_read_on_the_fast_path(
    cluster: MemoryCluster, assume_cached: None, monkeypatch: pytest.MonkeyPatch, offset: int, length: int
) -> None:
    for server in cluster.chunk_servers:
        server.open_local_socket()
    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK - 10)
        monkeypatch.delattr("dfs.client.read.chunks.ReplicaReader.read")
        with client.open("/file") as file:
            assert file.read_at(offset, length) == data[offset : offset + length]
        assert (client.read_counts.local, client.read_counts.remote) == (1, 0)


@pytest.mark.guarantee("Requests do not hang")
def test_uncached_ranges_are_read_through_the_server(
    cluster: MemoryCluster, assume_cached: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    for server in cluster.chunk_servers:
        server.open_local_socket()
    preadv = os.preadv

    def half_in_memory(fd: int, buffer: memoryview, offset: int, flags: int) -> int:
        if offset >= CHUNK // 2:
            raise BlockingIOError(errno.EAGAIN, "not in memory")
        return preadv(fd, [buffer[: CHUNK // 2 - offset]], offset)  # a short read of the cached part

    with cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", CHUNK)
        monkeypatch.setattr("dfs.client.read.local_replicas.read_with_flags", half_in_memory)
        assert content(client, "/file") == data
        with client.open("/file") as file:
            assert file.read_at(100, 100) == data[100:200]
            assert file.read_at(CHUNK // 2 - 50, 100) == data[CHUNK // 2 - 50 : CHUNK // 2 + 50]
        assert (client.read_counts.local, client.read_counts.remote) == (1, 2)


def test_cached_descriptors_are_bounded_and_closed(cluster: MemoryCluster, assume_cached: None) -> None:
    for server in cluster.chunk_servers:
        server.open_local_socket()

    with cluster.client() as writer:
        data = stored(writer, "/file", 12 * CHUNK)
    replicas = {f"/memfd:{id_text(h)} (deleted)" for server in cluster.chunk_servers for h in server.store.handles()}

    def held() -> int:
        return sum(str(file) in replicas for file in _open_files())

    before = held()
    assert before == 12 * len(cluster.chunk_servers)
    local_replicas_max = 4
    with pytest.MonkeyPatch.context() as patch, cluster.client(reads=LOCAL) as client:
        patch.setattr(local_reads, "HELD_MAX", local_replicas_max)
        assert content(client, "/file") == data
        wait_until(lambda: before < held() <= before + local_replicas_max, 60, "excess descriptors are closed")
    wait_until(lambda: held() == before, 60, "all descriptors are closed")


def _open_files() -> Iterator[Path]:
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # the descriptor of the listing itself
            yield link.readlink()


class LocalServer:
    """A chunk server on real files that listens on its local socket."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.server = LoopbackChunkServer(directory)
        self.id: ServerId = self.server.store.server_id
        self.stop = threading.Event()
        listener = LocalListener.open(self.id)
        arguments = (listener, KEY, self.server.service.local.handle, ServeLimits(drain_s=0.0), self.stop)
        self.thread = threading.Thread(target=serve_forever, args=arguments, daemon=True)
        self.thread.start()

    def close(self) -> None:
        self.stop.set()
        self.thread.join(20)
        self.server.close()


@pytest.fixture
def local(tmp_path: Path) -> Iterator[LocalServer]:
    found = LocalServer(tmp_path / "disk")
    yield found
    found.close()


def opened(local: LocalServer, handle: ChunkHandle, rights: bytes | None = None) -> tuple[int, OpenReplicaReply]:
    with LocalChannel.enter(local.id, KEY, soon()) as channel:
        channel.send(OpenReplica(handle, rights or token(handle, Rights.READ)), soon())
        reply = expect(channel.receive(soon()).message, OpenReplicaReply)
        return channel.take_descriptor(), reply


@pytest.mark.guarantee("Local reads grant no extra access")
def test_passed_descriptor_is_read_only_and_has_its_own_offset(local: LocalServer) -> None:
    data = os.urandom(300_000)
    handle = put(local.server.store, data).handle
    fd, reply = opened(local, handle)
    other, _ = opened(local, handle)
    try:
        assert (reply.chunk_length, os.pread(fd, len(data), 0)) == (len(data), data)
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.pwrite(fd, b"x", 0)
        assert not os.get_inheritable(fd)
        os.lseek(fd, 77, os.SEEK_SET)
        assert os.lseek(other, 0, os.SEEK_CUR) == 0
    finally:
        os.close(fd)
        os.close(other)


@pytest.mark.guarantee("Local reads grant no extra access")
def test_volume_descriptors_are_not_passed(local: LocalServer) -> None:
    handle = put(local.server.store, b"small").handle
    with pytest.raises(InvalidArgument, match="shares a volume file"):
        opened(local, handle)


@pytest.mark.guarantee("Local reads grant no extra access")
def test_local_socket_requires_the_secret_and_a_token(local: LocalServer) -> None:
    handle = put(local.server.store, os.urandom(300_000)).handle
    with pytest.raises(TokenInvalid):
        opened(local, handle, token(handle, Rights.WRITE))
    with pytest.raises(TokenInvalid):
        opened(local, handle, b"x" * 26)
    stranger = ClusterKey.from_secret(b"1" * 64, "test")
    with pytest.raises(AuthenticationFailed):
        LocalChannel.enter(local.id, stranger, soon())
    with LocalChannel.enter(local.id, KEY, soon()) as channel:
        channel.send(Ping(), soon())
        with pytest.raises(ProtocolError, match="local socket"):
            expect(channel.receive(soon()).message, OpenReplicaReply)
    with pytest.raises(ConnectionFailed):
        LocalChannel.enter(new_server_id(), KEY, soon())


@pytest.mark.guarantee("Local reads grant no extra access")
def test_tcp_port_rejects_open_replica(local: LocalServer) -> None:
    handle = put(local.server.store, os.urandom(300_000)).handle
    with Channel.connect(local.server.address, KEY, soon()) as channel:
        channel.send(OpenReplica(handle, token(handle, Rights.READ)), soon())
        with pytest.raises(DfsError, match="does not accept"):
            expect(channel.receive(soon()).message, OpenReplicaReply)


@pytest.mark.guarantee("Requests do not hang")
def test_unresponsive_impostor_on_the_local_socket_does_not_block_reads(
    cluster: MemoryCluster, assume_cached: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_reads, "SOCKET_TIMEOUT_S", 0.2)
    with socket.socket(socket.AF_UNIX) as impostor, cluster.client(reads=LOCAL) as client:
        data = stored(client, "/file", 2 * CHUNK)
        for server in cluster.chunk_servers[:1]:
            impostor.bind(f"\0dfs/{server.store.server_id.hex()}")
        impostor.listen()
        assert content(client, "/file") == data
        assert content(client, "/file") == data
        assert client.read_counts.local == 0


def test_local_replica_detects_bit_flips_and_truncation(local: LocalServer) -> None:
    data = os.urandom(300_000)
    handle = put(local.server.store, data).handle
    fd, reply = opened(local, handle)
    place = (reply.chunk_length, reply.chunk_crc, reply.checksums)
    replica = local_reads.LocalReplica(info(local.server), SharedFd(fd), *place, 0.0)
    buffer = memoryview(bytearray(BLOCK_SIZE))
    assert replica.read(0, buffer)
    assert buffer == data[:BLOCK_SIZE]
    flip(path_of(local.server.path, handle), 100)
    with pytest.raises(DfsError, match="checksum mismatch at byte 0"):
        replica.read(0, buffer)
    os.truncate(path_of(local.server.path, handle), 10)
    with pytest.raises(DfsError, match="ends before"):
        replica.read(BLOCK_SIZE, buffer)
    assert not local.server.store.verify(handle)


# --- range reads on real files ------------------------------------------------------------------------------


def ranges_of(local: LocalServer, handle: ChunkHandle, offsets: tuple[int, ...], lengths: tuple[int, ...]) -> bytes:
    with Channel.connect(local.server.address, KEY, soon()) as channel:
        channel.send(ReadRanges(handle, token(handle, Rights.READ), offsets, lengths), soon())
        received = channel.receive(soon())
        expect(received.message, ReadRangesReply)
        data = bytearray(received.payload_size)
        channel.receive_into(memoryview(data), soon())
        return bytes(data)


@pytest.mark.parametrize("size", [1000, 70_000, 300_001])
def test_ranges_are_read_from_volumes_and_replica_files(local: LocalServer, size: int) -> None:
    data = os.urandom(size)
    put(local.server.store, os.urandom(500))  # so that the next replica is not at the start of the volume
    handle = put(local.server.store, data).handle
    offsets = (0, size - 1, size // 2, size // 3)
    lengths = (1, 1, size - size // 2, size // 2)
    wanted = b"".join(data[place : place + length] for place, length in zip(offsets, lengths, strict=True))
    assert ranges_of(local, handle, offsets, lengths) == wanted


def test_invalid_ranges_are_refused_and_the_connection_survives(local: LocalServer) -> None:
    size = 300_000
    handle = put(local.server.store, os.urandom(size)).handle
    impossible: list[tuple[tuple[int, ...], tuple[int, ...]]] = [
        ((), ()),
        ((0,), ()),
        ((0,), (0,)),
        ((-1,), (5,)),
        ((0,), (-5,)),
        ((size - 4,), (5,)),
        ((size,), (1,)),
        ((size + 100_000,), (1,)),
        ((1 << 62,), (1 << 62,)),
        ((0,) * 1025, (1,) * 1025),
        ((0,) * 15, (size,) * 15),
    ]
    with Channel.connect(local.server.address, KEY, soon()) as channel:
        for offsets, lengths in impossible:
            channel.send(ReadRanges(handle, token(handle, Rights.READ), offsets, lengths), soon())
            with pytest.raises(InvalidArgument):
                expect(channel.receive(soon()).message, ReadRangesReply)
        channel.send(ReadRanges(handle, token(handle, Rights.WRITE), (0,), (1,)), soon())
        with pytest.raises(TokenInvalid):
            expect(channel.receive(soon()).message, ReadRangesReply)
        assert isinstance(channel.call(Ping(), soon()), Pong)


# --- hedged reads -------------------------------------------------------------------------------------------


class Stall:
    """Makes a chunk server accept requests without answering, like a paused process, until it is released.

    With `is_for_first`, only the very first connection stalls, whichever server receives it.
    """

    def __init__(self, *, is_for_first: bool = False) -> None:
        self.released = threading.Event()
        self.count = 0
        self._is_for_first = is_for_first

    def __call__(self, channel: Channel) -> bool:
        if self._is_for_first and self.count:
            return True
        self.count += 1
        channel.wait_readable(Deadline.after(60))
        self.released.wait(60)
        return True


@pytest.mark.guarantee("Requests do not hang")
@both_credentials
def test_hedged_read_overtakes_a_slow_replica(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_reads, "READ_STALL_S", 60.0)  # so that only a hedged read can end the wait
    with cluster.client() as writer:
        data = stored(writer, "/file", 4 * CHUNK)
    stall = Stall(is_for_first=True)
    for server in cluster.chunk_servers:
        server.intercept = stall  # affects new connections only
    with cluster.client(reads=HEDGED) as client:
        assert content(client, "/file") == data
        with client.open("/file") as file:
            for number in range(20):
                assert file.read_at(number * 50_000, 10) == data[number * 50_000 : number * 50_000 + 10]
        assert stall.count == 1
        assert client.read_counts.hedges_won >= 1
        stall.released.set()


@both_credentials
def test_without_hedging_a_read_fails_over_at_the_stall_timeout(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunk_reads, "READ_STALL_S", 1.0)
    with cluster.client(reads=ReadRules(local=False, hedged=False)) as client:
        data = stored(client, "/file", 4 * CHUNK)
        stall = Stall()
        cluster.chunk_servers[0].intercept = stall
        assert content(client, "/file") == data
        assert client.read_counts.hedged == 0
        stall.released.set()


def test_hedged_reads_are_rate_limited_when_all_servers_are_slow(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.client.read.chunks.HEDGE_DELAY_MAX_S", 0.01)
    monkeypatch.setattr("dfs.client.read.chunks.HEDGE_DELAY_MIN_S", 0.0)

    def slow(channel: Channel) -> bool:
        channel.receive = _delayed(channel.receive)  # type: ignore[method-assign,assignment]
        return True

    with cluster.client() as writer:
        data = stored(writer, "/file", CHUNK)
    for server in cluster.chunk_servers:
        server.intercept = slow  # affects new connections only
    with cluster.client(reads=HEDGED) as client:
        with client.open("/file") as file:
            for number in range(60):
                assert file.read_at(number, 10) == data[number : number + 10]
        counts = client.read_counts
        assert counts.remote == 60
        assert 1 <= counts.hedged <= 4 + 60 * 0.05 + 1


@both_credentials
def test_slow_replica_is_used_when_the_hedged_replicas_lack_the_chunk(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server that lost the race has not failed, and no master is available to locate other replicas."""
    monkeypatch.setattr("dfs.client.read.chunks.HEDGE_DELAY_MAX_S", 0.01)
    with cluster.client() as writer:
        data = stored(writer, "/file", CHUNK)
    slow: list[int] = []

    def answer(number: int, channel: Channel) -> bool:
        slow.append(number)
        if slow[0] == number:
            channel.receive = _delayed(channel.receive, 0.5)  # type: ignore[method-assign,assignment]
            return True
        received = channel.receive(soon())
        channel.send(ErrorReply.of(ChunkNotFound("it was moved away")), soon(), request_id=received.request_id)
        channel.wait_readable(soon())
        return False

    def no_quorum(*_arguments: object) -> NoReturn:
        raise NoQuorum("no master answers")

    for number, server in enumerate(cluster.chunk_servers):
        server.intercept = functools.partial(answer, number)  # affects new connections only
    with cluster.client(reads=HEDGED) as client, client.open("/file") as file:
        monkeypatch.setattr(file, "_relocate", no_quorum)
        assert file.read_at(100, 1000) == data[100:1100]
        assert client.read_counts.hedges_won >= 1


def _delayed(receive: Callable[[Deadline], Received], delay_s: float = 0.02) -> Callable[[Deadline], Received]:
    def late(deadline: Deadline) -> Received:
        received = receive(deadline)
        time.sleep(delay_s)  # simulated server latency
        return received

    return late
