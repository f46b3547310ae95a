"""Store one chunk on all its servers, by one attempt, and tell who is to blame when that fails.

A large chunk goes to the head of its chain in pieces, which each server passes on. A small one waits longer for three
servers to be woken one after the other than for its bytes to travel, so the writer sends it to all of them at once: for
up to `FAN_OUT_SIZE_MAX` that is cheaper than it costs the writer's network. The promise is the same: the call returns
when all servers have the chunk on disk. What some stored of a chunk that failed belongs to no file and is collected as
garbage (docs/internals/small-files.md).

There is no limit on the whole time of a transfer: it may go on as long as it makes progress. A server that makes none
is left for another one within the time that the caller allows.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Protocol

from dfs.checksum import BLOCK_SIZE, block_checksums, combine_blocks
from dfs.client.parallel import Cancellation
from dfs.client.plan import ServerHealth, blamed, patience_s
from dfs.client.rpc.connections import CONNECT_TIMEOUT_S, ChannelPool, stalled
from dfs.clock import Deadline
from dfs.errors import ChainBroken, ConnectionFailed, DeadlineExceeded, DfsError, ProtocolError
from dfs.ids import ChunkHandle, ServerId, id_text
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.blocking import Channel, expect
from dfs.net.parts import NewChunk, ServerInfo

WRITE_STALL_S = 15.0  # a server that takes nothing for so long is given up; longer than a chain's own patience
FINISH_TIMEOUT_S = 10.0  # for fsync and publishing, and in addition:
FINISH_SPEED_MIN = 4 * 1024 * 1024  # bytes per second that the slowest disk is expected to sync
FAN_OUT_SIZE_MAX = BLOCK_SIZE  # bytes; above it a writer's network matters more than the wait

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class WriteTarget:
    """An allocated chunk: who is to store it, in chain order, and how long it is good for."""

    handle: ChunkHandle
    token: bytes
    chain: tuple[ServerInfo, ...]
    fresh_until_s: float = math.inf  # of `boot_s`, as the next: the masters count on while this computer sleeps
    commit_until_s: float = math.inf  # it is garbage then, unless it belongs to a file
    keep_within_s: int = 0  # as in AllocateReply

    def is_on(self, servers: Collection[ServerId]) -> bool:
        """Return whether one of `servers` is in the chain."""
        return any(server.server_id in servers for server in self.chain)


class ChunkSource(Protocol):
    """The bytes of a chunk; they can be had as often as they are asked for."""

    @property
    def length(self) -> int: ...

    def pieces(self) -> Iterator[memoryview]:
        """Yield all bytes in pieces of whole blocks, but for the last; each is valid until the next. A chunk of up to
        STORE_SIZE_MAX bytes is one piece."""


class ChunkNotWritten(Exception):
    """One attempt at writing a chunk failed; `failed` are the servers to leave out. Never leaves dfs.client."""

    def __init__(self, error: DfsError, failed: tuple[ServerInfo, ...]) -> None:
        super().__init__(str(error))
        self.error = error
        self.failed = failed


class ChunkWriter:
    """Thread-safe; shared by all uploads of a client, so that they learn of bad servers from each other."""

    def __init__(self, pool: ChannelPool, health: ServerHealth, timeout_s: float = math.inf) -> None:
        """`timeout_s`: for which the caller allows that nothing happens."""
        self._pool = pool
        self._health = health
        self._timeout_s = timeout_s

    def write(
        self, target: WriteTarget, source: ChunkSource, reached: Callable[[int], None], cancellation: Cancellation
    ) -> NewChunk:
        """Store one chunk by one attempt; raise `ChunkNotWritten`. Errors of `source` pass through.

        `reached` is told the number of bytes sent so far.
        """
        try:
            if source.length > FAN_OUT_SIZE_MAX:
                chunk = self._write_along_chain(target, source, reached, cancellation)
            else:
                chunk = self._write_everywhere(target, source, cancellation)
        except ChunkNotWritten as failure:
            cancellation.check()
            now_s = time.monotonic()
            for server in failure.failed:
                self._health.failed(server, now_s)
            head = target.chain[0].address
            log.warning("chunk_not_written", handle=target.handle, head=head, reason=failure.error.message)
            raise
        reached(chunk.length)
        return chunk

    def _write_along_chain(
        self, target: WriteTarget, source: ChunkSource, reached: Callable[[int], None], cancellation: Cancellation
    ) -> NewChunk:
        rest = tuple(server.address for server in target.chain[1:])
        stall_s = self._patience_s(WRITE_STALL_S)
        with ExitStack() as stack:  # errors of the source pass as they are, those of the chain as ChunkNotWritten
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
                last, data = _send_pieces(channel, target, source, reached, cancellation, stall_s), None
            finish_s = self._patience_s(FINISH_TIMEOUT_S) + sync_s(source.length)
            finish = Deadline.after(finish_s)  # the chain shares it out
            with _chain_errors(target, finish_s, channel):
                channel.send(last, finish, payload=data)
                servers = expect(channel.receive(finish).message, m.WriteChunkReply).servers
                _check_servers(servers, target)
        return NewChunk(target.handle, source.length, last.crc, servers)

    def _write_everywhere(self, target: WriteTarget, source: ChunkSource, cancellation: Cancellation) -> NewChunk:
        request, data = _in_one_message(target, (), source)
        connect = Deadline.after(self._patience_s(CONNECT_TIMEOUT_S))
        finish = Deadline.after(self._patience_s(FINISH_TIMEOUT_S))
        channels: list[Channel] = []
        with ExitStack() as stack:  # after a failure it closes the channels on which an answer is still to come
            for server in target.chain:
                with _server_errors(server):
                    channel = self._pool.take(server.address, connect, bulk=True)
                    stack.callback(channel.close)
                    channels.append(channel)
                    channel.send(request, finish, payload=data)
            with cancellation.watched(*channels):
                for server, channel in zip(target.chain, channels, strict=True):
                    with _server_errors(server):
                        reply = expect(channel.receive(finish).message, m.WriteChunkReply)
                        if reply.servers != (server.server_id,):
                            raise ChainBroken(
                                f"chunk {id_text(target.handle)} was acknowledged by another server than the one at "
                                f"{server.address}",
                                failed=server.address,
                            )
            stack.pop_all()
        for server, channel in zip(target.chain, channels, strict=True):
            self._pool.give(server.address, channel, bulk=True)
        return NewChunk(target.handle, len(data), request.crc, tuple(server.server_id for server in target.chain))

    def _patience_s(self, usual_s: float) -> float:
        return patience_s(usual_s, self._timeout_s)


def sync_s(length: int) -> float:
    """Return how long the slowest disk may take for so many bytes."""
    return length / FINISH_SPEED_MIN


def _in_one_message(target: WriteTarget, rest: tuple[str, ...], source: ChunkSource) -> tuple[m.StoreChunk, memoryview]:
    """Return what stores a small chunk at a server and those at `rest` after it, and its payload."""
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
) -> m.FinishChunk:
    """Send the data of a chunk, each piece within `stall_s`; return what ends it."""
    checksums = bytearray()
    sent = 0
    for piece in source.pieces():
        cancellation.check()
        listed = block_checksums(piece)
        checksums += listed
        with _chain_errors(target, stall_s, channel):
            if channel.wait_readable(Deadline(0.0)):  # nothing is due yet: it can only be an error
                expect(channel.receive(Deadline.after(stall_s)).message, m.WriteChunkReply)
                raise ProtocolError(f"{channel.address} acknowledged a chunk before its end")
            channel.send(m.WriteData(listed), Deadline.after(stall_s), payload=piece)
        sent += len(piece)
        reached(sent)
    return m.FinishChunk(sent, combine_blocks(checksums, sent))


@contextmanager
def _server_errors(server: ServerInfo) -> Iterator[None]:
    """Turn every error of one of several servers into `ChunkNotWritten`."""
    try:
        yield
    except DfsError as error:
        reason, failed = error, blamed(error, (server,))
        if not isinstance(error, m.ABOUT_THE_CHUNK):  # others may do what this one cannot, whatever the reason is
            text = f"chunk server {server.address} did not store the chunk: {error.message}"
            reason = ChainBroken(text, failed=server.address)
        raise ChunkNotWritten(reason, failed) from None


@contextmanager
def _chain_errors(target: WriteTarget, stall_s: float, channel: Channel | None = None) -> Iterator[None]:
    """Turn every error of the chain into `ChunkNotWritten`; a lost `channel` may still hold the reason."""
    try:
        yield
    except DfsError as error:
        reason = stalled(error, target.chain[0].address, stall_s)
        if channel is not None and isinstance(reason, ConnectionFailed):
            reason = _last_words(channel) or reason
        raise ChunkNotWritten(reason, blamed(reason, target.chain)) from None


def _last_words(channel: Channel) -> DfsError | None:
    """Return the error that the peer sent before it closed the connection, if that came through."""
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
            f"chunk {id_text(target.handle)} was acknowledged by other servers than those of its chain",
            failed=",".join(wrong),
        )
