"""Make one attempt to store a chunk on all of its servers, and identify the failed servers on an error.

A large chunk is streamed to the head of its chain, and each server forwards it to the next. For a chunk of up to
`FAN_OUT_SIZE_MAX`, the latency of those hops exceeds the transfer time, so the client sends it to all servers in
parallel. Either way, a write returns only when all servers have the chunk on disk. Replicas left by a failed attempt
belong to no file and are garbage collected.

A write has no overall deadline. A server that stalls is abandoned early enough to try another within the caller's
timeout. The first server reports the bytes that it receives slowly, because buffers hide them from the client.
"""

import itertools
import math
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from dfs.client.parallel import Cancellation
from dfs.client.plan import ServerHealth, patience_s, servers_to_exclude
from dfs.client.rpc.connections import CONNECT_TIMEOUT_S, ChannelPool, close_reason, next_request_id, stalled, too_slow
from dfs.client.rpc.link import FAST_SPEED, SLOW_S
from dfs.errors import ChainBroken, ConnectionFailed, DeadlineExceeded, DfsError, Overloaded, ProtocolError
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.parts import NewChunk, ServerInfo
from dfs.rules.checksum import block_checksums, combine_blocks
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.rules.small_data import FAN_OUT_SIZE_MAX
from dfs.runtime.clock import NOW, Deadline, StallTimeout
from dfs.runtime.log import get_logger

WRITE_STALL_S = 15.0  # fail after this long without progress; longer than the timeouts within a chain
FINISH_TIMEOUT_S = 10.0  # for fsync and publishing the replica, plus `sync_s` of its length
FINISH_SPEED_MIN = 4 * 1024 * 1024  # bytes per second that the slowest disk is expected to fsync

Timeout = Callable[[float], StallTimeout]  # starts a timeout that allows this many seconds without progress

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WriteTarget:
    """An allocated chunk: its write token, its servers in chain order, and its expiry times."""

    handle: ChunkHandle
    token: bytes
    chain: tuple[ServerInfo, ...]
    fresh_until_s: float = math.inf  # both times use `boot_s`, because allocations also age during system suspend
    commit_until_s: float = math.inf  # an uncommitted chunk is garbage after this time
    keep_within_s: int = 0  # as in AllocateReply
    receipt: bytes = b""  # as in AllocatedChunk

    def is_on(self, servers: Collection[ServerId]) -> bool:
        """Return whether one of `servers` is in this chunk's replication chain."""
        return any(server.server_id in servers for server in self.chain)


class ChunkSource(Protocol):
    """The data of a chunk, which can be read repeatedly for retries."""

    @property
    def length(self) -> int: ...

    def pieces(self) -> Iterator[memoryview]:
        """Yield the chunk's data in buffers, each valid until the next.

        All buffers but the last hold whole checksum blocks. A chunk of up to `STORE_SIZE_MAX` bytes is one buffer.
        A larger one may end before `length`.
        """


class ChunkNotWritten(Exception):
    """A write attempt failed; `failed` lists the servers to exclude from the retry. Internal to dfs.client."""

    def __init__(self, error: DfsError, failed: tuple[ServerInfo, ...], *, is_timeout: bool = False) -> None:
        super().__init__(str(error))
        self.error = error
        self.failed = failed
        self.is_timeout = is_timeout


class ChunkWriter:
    """Writes chunks. Thread-safe; all uploads of a client share it and its record of server health."""

    def __init__(self, pool: ChannelPool, health: ServerHealth, timeout_s: float = math.inf) -> None:
        """Create a writer. `timeout_s` is the caller's limit on time without progress."""
        self.link = pool.link
        self._fast_at_s = -math.inf  # when a write last showed that the uplink is fast
        self._pool = pool
        self._health = health
        self._timeout_s = timeout_s

    def write(
        self, target: WriteTarget, source: ChunkSource, reached: Callable[[int], None], cancellation: Cancellation
    ) -> NewChunk:
        """Make one attempt to store a chunk; raise `ChunkNotWritten` on failure. Errors of `source` propagate.

        `reached` is called with the number of bytes sent so far, and with 0 when a server reports slow progress.
        """
        began_s, head, delivered, taken_s = time.monotonic(), target.chain[0].address, 0, 0.0

        def on_slow(size: int, seconds: float) -> None:
            nonlocal delivered, taken_s
            self.link.record_slow(head, size, seconds)
            reached(0)
            delivered += size
            taken_s = min(taken_s + seconds, time.monotonic() - began_s)  # servers do not report their fast periods
            is_late = taken_s > WRITE_STALL_S * max(1.0, delivered / FAST_SPEED)
            if is_late and self._fast_at_s > began_s - SLOW_S and not self.link.is_limited:  # the link is not the cause
                self._fast_at_s = -math.inf
                raise too_slow(head, delivered, taken_s)

        def timeout(stall_s: float) -> StallTimeout:
            return StallTimeout(time.monotonic() + stall_s, stall_s, on_slow, self.link.excuse)

        try:
            if source.length > FAN_OUT_SIZE_MAX:
                chunk = self._write_along_chain(target, source, reached, cancellation, timeout)
            else:
                chunk = self._write_fan_out(target, source, cancellation, timeout)
        except ChunkNotWritten as failure:
            cancellation.check()
            now_s = time.monotonic()
            for server in failure.failed:
                self._health.failed(server, now_s)
                self._pool.close_idle_to(server.address, bulk=True)
            if failure.is_timeout:
                self._pool.close_suspects()
            log.warning("chunk_not_written", handle=target.handle, head=head, reason=failure.error.message)
            raise
        if chunk.length > m.STORE_SIZE_MAX:
            self._record_speed(chunk.length, time.monotonic() - began_s)
        reached(chunk.length)
        return chunk

    def _record_speed(self, size: int, seconds: float) -> None:
        self.link.record_finished(size, seconds)
        if size >= FAST_SPEED * seconds:
            self._fast_at_s = time.monotonic()

    def _write_along_chain(
        self,
        target: WriteTarget,
        source: ChunkSource,
        reached: Callable[[int], None],
        cancellation: Cancellation,
        timeout: Timeout,
    ) -> NewChunk:
        rest = tuple(server.address for server in target.chain[1:])
        stall_s = self._patience_s(WRITE_STALL_S)
        with ExitStack() as stack:  # source errors propagate unchanged; chain errors become ChunkNotWritten
            with _chain_errors(target, stall_s):
                connect = Deadline.after(self._patience_s(CONNECT_TIMEOUT_S))
                lent = self._pool.channel(target.chain[0].address, connect, bulk=True)
                channel = stack.enter_context(lent)
            stack.enter_context(cancellation.watched(channel))
            last: m.StoreChunk | m.FinishChunk
            if source.length <= m.STORE_SIZE_MAX:
                last, data = _in_one_message(target, rest, source)
            else:
                with _chain_errors(target, stall_s):
                    channel.send(m.WriteChunk(target.handle, target.token, rest), Deadline.after(stall_s))
                last, data = _send_pieces(channel, target, source, reached, cancellation, stall_s, timeout), None
            finish_s = self._patience_s(FINISH_TIMEOUT_S) + sync_s(source.length)
            finish = timeout(finish_s)  # the servers divide this time among themselves
            with _chain_errors(target, finish_s, channel):
                channel.send(last, finish, request_id=next_request_id(), payload=data)
                servers = expect(channel.receive(finish).message, m.WriteChunkReply).servers
                _check_servers(servers, target)
        length = last.length if isinstance(last, m.FinishChunk) else source.length
        return NewChunk(target.handle, length, last.crc, servers, receipt=target.receipt)

    def _write_fan_out(
        self, target: WriteTarget, source: ChunkSource, cancellation: Cancellation, timeout: Timeout
    ) -> NewChunk:
        request, data = _in_one_message(target, (), source)
        finish = timeout(self._patience_s(FINISH_TIMEOUT_S))
        channels: list[Channel] = []
        duplicate = replace(request, is_duplicate=True)
        with ExitStack() as stack:  # on failure, closes the channels that still have a reply pending
            for server in target.chain:
                with _server_errors(server):
                    connect = Deadline.after(self._patience_s(CONNECT_TIMEOUT_S))  # the last send may have taken long
                    channel = self._pool.take(server.address, connect, bulk=True)
                    stack.callback(channel.close)
                    channels.append(channel)
                    try:
                        message = request if server is target.chain[0] else duplicate
                        channel.send(message, finish, request_id=next_request_id(), payload=data)
                    except ConnectionFailed as error:
                        raise close_reason(channel, error) from None
            with cancellation.watched(*channels):
                for server, channel in zip(target.chain, channels, strict=True):
                    with _server_errors(server):
                        reply = expect(channel.receive(finish).message, m.WriteChunkReply)
                        if reply.servers != (server.server_id,):
                            raise ChainBroken(
                                f"chunk {id_text(target.handle)} was acknowledged by a server other than the one at "
                                f"{server.address}",
                                failed=server.address,
                            )
            stack.pop_all()
        for server, channel in zip(target.chain, channels, strict=True):
            self._pool.give(server.address, channel, bulk=True)
        servers = tuple(server.server_id for server in target.chain)
        return NewChunk(target.handle, len(data), request.crc, servers, receipt=target.receipt)

    def _patience_s(self, usual_s: float) -> float:
        return patience_s(usual_s, self._timeout_s)


def sync_s(length: int) -> float:
    """Return the time allowed for the slowest disk to fsync `length` bytes."""
    return length / FINISH_SPEED_MIN


def _in_one_message(target: WriteTarget, rest: tuple[str, ...], source: ChunkSource) -> tuple[m.StoreChunk, memoryview]:
    """Return the request and payload that make a server store a small chunk and forward it to the servers `rest`."""
    (data,) = source.pieces()
    checksums = block_checksums(data)
    return m.StoreChunk(target.handle, target.token, rest, checksums, combine_blocks(checksums, len(data))), data


def _send_pieces(
    channel: Channel,
    target: WriteTarget,
    source: ChunkSource,
    reached: Callable[[int], None],
    cancellation: Cancellation,
    stall_s: float,
    timeout: Timeout,
) -> m.FinishChunk:
    """Send a chunk's data, allowing `stall_s` without progress; return the `FinishChunk` message to send next."""
    checksums = bytearray()
    sent = 0
    for piece in source.pieces():
        cancellation.check()
        listed = block_checksums(piece)
        checksums += listed
        with _chain_errors(target, stall_s, channel):
            sending = timeout(stall_s)
            if channel.wait_reply(NOW, sending):  # a reply this early can only be an error
                expect(channel.receive(sending).message, m.WriteChunkReply)
                raise ProtocolError(f"{channel.address} acknowledged a chunk before all of its data was sent")
            channel.send(m.WriteData(listed), sending, request_id=next_request_id(), payload=piece)
        sent += len(piece)
        reached(sent)
    return m.FinishChunk(sent, combine_blocks(checksums, sent))


@contextmanager
def _server_errors(server: ServerInfo) -> Iterator[None]:
    """Convert an error from one server of a parallel write to `ChunkNotWritten`."""
    try:
        yield
    except DfsError as error:
        reason, failed = error, servers_to_exclude(error, (server,))
        if not isinstance(error, (*m.REQUEST_ERRORS, Overloaded)):  # specific to this server, so others may succeed
            text = f"chunk server {server.address} did not store the chunk: {error.message}"
            reason = ChainBroken(text, failed=server.address)
        raise ChunkNotWritten(reason, failed, is_timeout=isinstance(error, DeadlineExceeded)) from None


@contextmanager
def _chain_errors(target: WriteTarget, stall_s: float, channel: Channel | None = None) -> Iterator[None]:
    """Convert a replication chain's failure to `ChunkNotWritten`, using the error reply on `channel` if one arrived."""
    try:
        yield
    except DfsError as error:
        reason = stalled(error, target.chain[0].address, stall_s)
        if channel is not None and isinstance(reason, ConnectionFailed):
            reason = _pending_error(channel) or reason
        failed = servers_to_exclude(reason, target.chain)
        raise ChunkNotWritten(reason, failed, is_timeout=isinstance(error, DeadlineExceeded)) from None


def _pending_error(channel: Channel) -> DfsError | None:
    """Return the error that the peer sent before closing the connection, if it arrived."""
    try:
        deadline = Deadline.after(0.2)
        if channel.wait_readable(deadline):
            expect(channel.receive(deadline).message, m.WriteChunkReply)
    except DfsError as error:
        return None if isinstance(error, (ConnectionFailed, DeadlineExceeded, ProtocolError)) else error
    return None


def _check_servers(servers: tuple[ServerId, ...], target: WriteTarget) -> None:
    wrong = [
        server.address
        for server, stored in itertools.zip_longest(target.chain, servers)
        if server is not None and server.server_id != stored
    ]
    if wrong or len(servers) != len(target.chain):
        raise ChainBroken(
            f"chunk {id_text(target.handle)} was acknowledged by servers other than those of its chain",
            failed=",".join(wrong),
        )
