"""Pipelined chunk writes: receive a chunk from upstream, store it and forward it down the replication chain.

The data flow follows GFS (SOSP 2003) section 3.2: each server forwards while it receives. Unlike in GFS, the chain also
carries the commit: a server acknowledges only when it and all downstream servers have the chunk on disk. Each piece is
forwarded before it is verified locally (cut-through), because the next server verifies it too.

The writer's timeout is divided along the chain: a server with k downstream servers waits k/(k+1) of its own timeout for
them. The server just before an unresponsive one therefore times out first, and its error, which names the failed
server, reaches the writer in time.
"""

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from itertools import accumulate

import msgspec

from dfs import errors
from dfs.chunk.link_meter import LinkMeter
from dfs.chunk.storage.replicas import ChunkStore, ReplicaWriter
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, Received, expect
from dfs.net.parts import LinkSample, ReplicaReport
from dfs.net.security.auth import ClusterKey
from dfs.rules.checksum import CRC_SIZE, Buffer, block_count
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import NOW, Deadline
from dfs.runtime.log import get_logger
from dfs.system.network_counters import Sent, tcp_sent

WRITE_PIECE_SIZE_MAX = 4 * 1024 * 1024  # bytes of payload in one WriteData
DOWNSTREAM_TIMEOUT_MAX_S = 60.0  # upper bound on the wait for downstream servers, regardless of the writer's timeout
STALL_MAX_S = 60.0  # idle timeout for a stalled writer, which occupies one of a limited number of streams
STALL_STEP_S = 2.0  # subtracted per downstream server, so that the server nearest the writer times out first
DOWNSTREAM_POLL_S = 0.1  # interval for polling downstream for errors while the writer is idle
REPLY_READ_TIMEOUT_S = 5.0  # timeout for reading a downstream reply whose first bytes have arrived

WriteRequest = m.WriteChunk | m.StoreChunk

log = get_logger(__name__)


def downstream_deadline(timeout_s: float, count: int) -> Deadline:
    """Return a server's deadline for the `count` servers behind it, if `timeout_s` is the limit upstream."""
    return Deadline.after(timeout_s * count / (count + 1))


def downstream_reply(channel: Channel, deadline: Deadline) -> m.Message:
    """Wait for the next server's reply. One that has arrived is read even if the local disk used up the time."""
    if deadline.has_passed and channel.wait_readable(NOW):
        deadline = Deadline.after(REPLY_READ_TIMEOUT_S)
    return channel.receive(deadline).message


class Upstream:
    """The connection on which a chunk arrives from the client or the previous server in the replication chain.

    It tracks the unread payload bytes, so that a rejected chunk can be skipped.
    """

    def __init__(self, channel: Channel, opening: Received) -> None:
        self.is_lost = False
        self.size = 0  # bytes of the chunk received so far
        self.timeout_s = _sender_timeout_s(opening)
        self.stall_s = STALL_MAX_S
        self.peer = channel.address
        # A reader is likely to connect as the writer did. With TLS, a direct read is nearly as fast as a cached one.
        # Without it, the page cache more than doubles the speed, through sendfile or a local descriptor.
        self.may_bypass_cache = channel.is_encrypted
        self.unread = opening.payload_size  # payload bytes of the current message not yet read
        self._channel = channel
        self._message = opening  # whose payload is next

    def next(self, downstream: Downstream | None) -> Received:
        """Return the next message of the chunk write; raise as soon as a downstream server rejects the chunk."""
        stalled = Deadline.after(self.stall_s)
        if downstream is not None:
            while not self._channel.wait_readable(stalled.no_later_than(DOWNSTREAM_POLL_S)) and not stalled.has_passed:
                downstream.check()
        return self._receive(stalled)

    def _receive(self, deadline: Deadline) -> Received:
        try:
            received = self._channel.receive(deadline)
        except errors.DfsError:
            self.is_lost = True
            raise
        self._message, self.unread = received, received.payload_size
        self.timeout_s = _sender_timeout_s(received)
        return received

    def fill(self, buffer: memoryview, downstream: Downstream | None) -> None:
        """Fill `buffer` with the next bytes of the current message's payload, and forward them.

        Bytes that arrive slowly are forwarded in parts, so that the downstream servers see the progress too.
        """
        timeout, forwarded = self._channel.payload_timeout(self._message, self.stall_s), 0
        report = timeout.on_slow

        def on_slow(size: int, seconds: float) -> None:
            nonlocal forwarded
            if report is not None:
                report(size, seconds)
            if downstream is not None:
                with contextlib.suppress(errors.DfsError):  # raised again below, when the payload has been read
                    downstream.send_bytes(buffer[forwarded : forwarded + size], downstream.deadline(self.timeout_s))
                forwarded += size

        timeout.on_slow = on_slow
        try:
            self._channel.receive_into(buffer, timeout)
        except errors.DfsError:
            self.is_lost = True
            raise
        self.unread -= len(buffer)
        self.size += len(buffer)
        if downstream is not None:
            downstream.send_bytes(buffer[forwarded:], downstream.deadline(self.timeout_s))

    def skip_chunk(self, idle_s: float) -> Received | None:
        """Discard the rest of a rejected chunk.

        Return None once its FinishChunk arrives, or the next request if the writer abandoned the chunk early.
        """
        while True:
            if self.unread:
                self._channel.skip_payload(self.unread, self._channel.payload_timeout(self._message, self.stall_s))
            received = self._receive(Deadline.after(idle_s))
            if isinstance(received.message, m.FinishChunk):
                return None
            if not isinstance(received.message, m.WriteData):
                return received


class Downstream:
    """The connection to the next server in the replication chain.

    If any downstream server fails, the methods raise `ChainBroken` with its address, which a retry should exclude.
    """

    def __init__(
        self, peers: PeerConnections, opening: WriteRequest, timeout_s: float, data: Buffer | None = None
    ) -> None:
        """Connect to the next server and send the request that starts the write (with `data`, for `StoreChunk`)."""
        self._peers = peers
        self._address = opening.chain[0]
        self._count = len(opening.chain)
        self._sent: Sent | None = None  # by the connection before a chunk that is large enough to show its speed
        self._channel: Channel | None = None
        self._failure: errors.DfsError | None = None
        deadline = self.deadline(timeout_s)
        with self._attribute_failures():
            self._channel = peers.take(self._address, deadline)
            if data is None:
                self._sent = tcp_sent(self._channel.fileno())
            self._channel.send(msgspec.structs.replace(opening, chain=opening.chain[1:]), deadline, payload=data)
        self._reply_deadline = self.deadline(timeout_s)

    def deadline(self, timeout_s: float) -> Deadline:
        """Return the deadline for downstream servers, early enough to report a timeout to the upstream sender.

        `timeout_s` is how long that sender waits for the reply.
        """
        return downstream_deadline(timeout_s, self._count)

    @contextlib.contextmanager
    def _attribute_failures(self) -> Iterator[None]:
        """On an error, close the connection and raise the error that is to be reported upstream."""
        try:
            yield
        except errors.DfsError as error:
            self.close()
            failed = error.details.get("failed")
            if not (isinstance(error, m.REQUEST_ERRORS) or (isinstance(error, errors.ChainBroken) and failed)):
                failed = failed or self._address
                text = f"chunk server {failed} failed in the replication chain: {error.message}"
                error = errors.ChainBroken(text, failed=failed)
            self._failure = error
            raise error from None

    @property
    def _open(self) -> Channel:
        if self._failure is not None:
            raise self._failure
        assert self._channel is not None, "used after it was closed"
        return self._channel

    def check(self) -> None:
        """Raise if a downstream server has rejected the chunk or disconnected."""
        with self._attribute_failures():
            if self._open.wait_readable(NOW):
                expect(self._open.receive(Deadline.after(REPLY_READ_TIMEOUT_S)).message, m.WriteChunkReply)
                raise errors.ProtocolError(f"{self._address} acknowledged a chunk before it was complete")

    def announce(self, piece: m.WriteData, payload_size: int, deadline: Deadline) -> None:
        """Send a message header downstream; the caller then sends the payload with `send_bytes`.

        Raise if a downstream server has already rejected the chunk.
        """
        self.check()
        with self._attribute_failures():
            self._open.send(piece, deadline, payload_size=payload_size)

    def send_bytes(self, data: memoryview, deadline: Deadline) -> None:
        with self._attribute_failures():
            self._open.send_bytes(data, deadline)

    def finish(self, finish: m.FinishChunk, timeout_s: float) -> None:
        """Ask the downstream servers to make the chunk durable; `wait` returns the result."""
        self._reply_deadline = self.deadline(
            timeout_s
        )  # starts now: the writer has been waiting since it sent FinishChunk
        with self._attribute_failures():
            self._open.send(finish, self._reply_deadline)

    def wait(self) -> tuple[ServerId, ...]:
        """Wait until all downstream servers have the chunk on disk, and return their IDs."""
        with self._attribute_failures():
            reply = expect(downstream_reply(self._open, self._reply_deadline), m.WriteChunkReply)
        if self._sent is not None:
            self._peers.meter.record_transfer(self._address, tcp_sent(self._open.fileno()).since(self._sent))
        self._peers.give(self._open)
        self._channel = None
        return reply.servers

    def close(self) -> None:
        """Abort the write, so that the downstream servers discard the chunk. A no-op after `wait`."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class ChunkTransfer:
    """Receives chunks whose write request was accepted, stores them and forwards them downstream."""

    def __init__(
        self,
        store: ChunkStore,
        peers: PeerConnections,
        own_address: str,
        may_use_reserve: Callable[[WriteRequest], bool] = lambda _: False,
    ) -> None:
        self._may_use_reserve = may_use_reserve
        self._store = store
        self._peers = peers
        self._own_address = own_address

    def run(self, upstream: Upstream, opening: m.WriteChunk, buffer: memoryview) -> m.WriteChunkReply:
        """Receive one chunk and return the reply for upstream. On an error, leave no local data behind.

        After an error, `upstream.is_lost` is true if the connection can no longer carry the error reply.
        """
        with self._attribute_disk_errors():
            writer = self._store.create(
                opening.handle, uses_reserve=self._may_use_reserve(opening), may_bypass_cache=upstream.may_bypass_cache
            )
            upstream.stall_s = STALL_MAX_S - STALL_STEP_S * len(opening.chain)
            downstream: Downstream | None = None
            try:
                if opening.chain:
                    downstream = Downstream(self._peers, opening, upstream.timeout_s)
                finish = self._receive_data(upstream, writer, downstream, buffer)
                writer.check(finish.length, finish.crc)
                if downstream is not None:
                    downstream.finish(finish, upstream.timeout_s)
                return self._publish(opening.handle, writer, downstream)
            finally:
                writer.discard()
                if downstream is not None:
                    downstream.close()

    def store(self, received: Received, request: m.StoreChunk, data: memoryview) -> m.WriteChunkReply:
        """Store a small chunk that arrived in one message. Forward it first, so that all servers fsync concurrently."""
        with self._attribute_disk_errors():
            writer = self._store.create(request.handle, uses_reserve=self._may_use_reserve(request))
            downstream: Downstream | None = None
            try:
                writer.write(data, request.checksums)
                writer.check(len(data), request.crc)
                if request.chain:
                    downstream = Downstream(self._peers, request, _sender_timeout_s(received), data)
                return self._publish(request.handle, writer, downstream)
            finally:
                writer.discard()
                if downstream is not None:
                    downstream.close()

    def store_many(self, request: m.StoreMany, data: memoryview) -> m.StoreManyReply:
        """Store a batch of small chunks that arrived in one message. An invalid chunk does not fail the others."""
        lengths = [chunk.length for chunk in request.chunks]
        if min(lengths, default=0) < 1 or sum(lengths) != len(data):
            raise errors.InvalidArgument(
                f"invalid batch: {len(lengths)} chunks declare {sum(lengths)} bytes, the payload has {len(data)} bytes"
            )
        here: list[ChunkHandle] = []
        writers: dict[ChunkHandle, ReplicaWriter] = {}
        with self._attribute_disk_errors():
            try:
                for chunk, end in zip(request.chunks, accumulate(lengths), strict=True):
                    held = self._store.replica(chunk.handle)
                    if held is not None and held.report() == chunk and self._store.verify(chunk.handle):
                        here.append(chunk.handle)
                    elif (writer := self._write_batched(chunk, data[end - chunk.length : end])) is not None:
                        writers[chunk.handle] = writer
                self._store.publish(tuple(writers.values()))
            finally:
                for writer in writers.values():
                    writer.discard()
        return m.StoreManyReply(self._store.server_id, (*here, *writers))

    def _write_batched(self, chunk: ReplicaReport, data: memoryview) -> ReplicaWriter | None:
        """Write one chunk of a `StoreMany` request; return its uncommitted `ReplicaWriter`, or None if rejected."""
        writer: ReplicaWriter | None = None
        try:
            writer = self._store.create(chunk.handle)
            writer.write(data, (chunk.crc & 0xFFFFFFFF).to_bytes(CRC_SIZE, "little"))
            writer.check(chunk.length, chunk.crc)
        except BaseException as error:
            if writer is not None:
                writer.discard()
            if not isinstance(error, (errors.ChunkCorrupt, *m.REQUEST_ERRORS)):
                raise
            log.warning("chunk_refused", handle=chunk.handle, code=error.code, reason=error.message)
            return None
        return writer

    @contextlib.contextmanager
    def _attribute_disk_errors(self) -> Iterator[None]:
        """Add this server's address to local disk errors, so that the client avoids this server when it retries."""
        try:
            yield
        except (errors.DiskFull, errors.DiskFailed) as error:
            error.details.setdefault("failed", self._own_address)
            raise

    def _publish(self, handle: ChunkHandle, writer: ReplicaWriter, downstream: Downstream | None) -> m.WriteChunkReply:
        """Make the chunk durable locally while the downstream servers do the same, then wait for their reply."""
        writer.publish()
        if downstream is None:
            return m.WriteChunkReply((self._store.server_id,))
        try:
            return m.WriteChunkReply((self._store.server_id, *downstream.wait()))
        except errors.DfsError:
            with contextlib.suppress(errors.DfsError):  # on failure it is an orphan, which the masters collect
                self._store.delete(handle)  # the writer receives the error and retries with a new handle
            raise

    def _receive_data(
        self, upstream: Upstream, writer: ReplicaWriter, downstream: Downstream | None, buffer: memoryview
    ) -> m.FinishChunk:
        """Store and forward each data message of a chunk write, and return the final `FinishChunk` message."""
        while True:
            received = upstream.next(downstream)
            if isinstance(received.message, m.FinishChunk):
                return received.message
            self._move_piece(received, upstream, writer, downstream, buffer)

    @staticmethod
    def _move_piece(
        received: Received, upstream: Upstream, writer: ReplicaWriter, downstream: Downstream | None, buffer: memoryview
    ) -> None:
        piece, size = received.message, received.payload_size
        if not isinstance(piece, m.WriteData):
            upstream.is_lost = True  # the rest of the stream cannot be parsed
            raise errors.ProtocolError(f"unexpected {type(piece).__name__} in the middle of a chunk write")
        if not 0 < size <= WRITE_PIECE_SIZE_MAX:
            raise errors.LimitExceeded(f"a WriteData payload must be 1 to {WRITE_PIECE_SIZE_MAX} bytes, got {size}")
        if len(piece.checksums) != block_count(size) * CRC_SIZE:
            raise errors.InvalidArgument(f"{len(piece.checksums)} bytes of checksums do not cover {size} bytes of data")
        if downstream is not None:
            downstream.announce(piece, size, downstream.deadline(upstream.timeout_s))
        for start in range(0, size, len(buffer)):
            part = buffer[: min(len(buffer), size - start)]
            upstream.fill(part, downstream)
            first = block_count(start) * CRC_SIZE
            writer.write(part, piece.checksums[first : first + block_count(len(part)) * CRC_SIZE])


def _sender_timeout_s(received: Received) -> float:
    """Return how long the sender waits for the result of a message, capped at DOWNSTREAM_TIMEOUT_MAX_S."""
    return (
        min(received.timeout_ms / 1000, DOWNSTREAM_TIMEOUT_MAX_S) if received.timeout_ms else DOWNSTREAM_TIMEOUT_MAX_S
    )


def check_chain(opening: WriteRequest, own_address: str, chain_max: int) -> None:
    """Raise if the replication chain in the write request `opening` is too long or lists a server twice."""
    addresses = (own_address, *opening.chain)
    if len(addresses) > chain_max:
        raise errors.LimitExceeded(f"a replication chain of {len(addresses)} servers exceeds the limit of {chain_max}")
    if len(set(addresses)) != len(addresses):
        raise errors.InvalidArgument(
            f"chunk {id_text(opening.handle)}: duplicate server in replication chain {addresses}"
        )


IDLE_MAX = 16  # idle connections kept to one peer
IDLE_S = 30.0  # idle connections are closed after this time, because the peer may have died without closing them
CONNECT_TIMEOUT_S = 5.0  # a peer with a slower handshake is treated as down, and the client picks another server


class PeerConnections:
    """A pool of idle connections to other chunk servers, by address. `take` borrows one and `give` returns it."""

    def __init__(self, key: ClusterKey) -> None:
        self.meter = LinkMeter()
        self._key = key
        self._lock = threading.Lock()
        self._idle: dict[str, deque[tuple[Channel, float]]] = {}
        self._is_closed = False

    def take(self, address: str, deadline: Deadline) -> Channel:
        """Return a connection for exclusive use; raise like `Channel.connect`."""
        while (channel := self._pop(address)) is not None:
            if not channel.is_broken and not channel.wait_readable(NOW):
                return channel
            channel.close()  # an idle connection is readable only if the peer closed it or sent unsolicited data
        try:
            return Channel.connect(address, self._key, deadline.no_later_than(CONNECT_TIMEOUT_S), bulk=True)
        except errors.ConnectionFailed, errors.DeadlineExceeded:
            self.meter.record(LinkSample(address, 0))
            raise

    def _pop(self, address: str) -> Channel | None:
        self.close_idle()
        with self._lock:
            idle = self._idle.get(address)
            return idle.pop()[0] if idle else None  # most recently used first, so that surplus connections expire

    def give(self, channel: Channel) -> None:
        """Return a connection to the pool, or close it if it is broken or the pool is full."""
        with self._lock:
            idle = self._idle.setdefault(channel.address, deque())
            is_cached = not (channel.is_broken or self._is_closed) and len(idle) < IDLE_MAX
            if is_cached:
                idle.append((channel, time.monotonic()))
        if not is_cached:
            channel.close()

    def close_idle(self, idle_s: float = IDLE_S) -> None:
        oldest_s = time.monotonic() - idle_s
        closing: list[Channel] = []
        with self._lock:
            for address, idle in list(self._idle.items()):
                while idle and idle[0][1] <= oldest_s:
                    closing.append(idle.popleft()[0])
                if not idle:
                    del self._idle[address]
        for channel in closing:
            channel.close()

    def close(self) -> None:
        """Close the idle connections. Borrowed ones are closed when they are returned."""
        self._is_closed = True
        self.close_idle(0.0)
