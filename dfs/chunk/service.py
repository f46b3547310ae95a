"""The request loop of a chunk server connection.

Each request gets exactly one reply. A rejected chunk write is answered immediately and the rest of the chunk is
skipped, whether the writer stops early or sends everything. Pooled connections therefore survive rejections.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Final

from dfs import __version__
from dfs.checksum import BLOCK_SIZE, EDGES_SIZE, covering
from dfs.chunk.chain import STALL_MAX_S, ChunkTransfer, PeerConnections, Upstream, check_chain
from dfs.chunk.disk import Disk
from dfs.chunk.heartbeat import ClusterFacts
from dfs.chunk.local_socket import LocalSocketService
from dfs.chunk.replicas import ChunkStore, ReplicaReader, checksums_of, ranges_size, read_bytes, read_ranges
from dfs.chunk.streams import (
    BUFFER_SIZE,
    RANGES_MEMORY_MAX,
    READS_MAX,
    STREAMS_MAX,
    ByteBudget,
    ChunkMeter,
    Slots,
    Streams,
)
from dfs.chunk.tails.service import TAIL_MESSAGES, TailService
from dfs.clock import SYSTEM_CLOCK, Clock, Deadline
from dfs.errors import DeadlineExceeded, DfsError, DiskFailed, InvalidArgument, Overloaded, ProtocolError
from dfs.ids import ID_SIZE, ChunkHandle
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.auth import ClusterKey, Rights, check_token, joint_handle
from dfs.net.blocking import Channel, Received

CONNECTION_IDLE_S = 300.0  # idle timeout of a connection
REPLY_TIMEOUT_S = 30.0  # timeout for sending a small reply
READ_TIME_MAX_S = 600.0  # upper bound on the duration of a read, regardless of the client's timeout
SMALL_READ_SIZE = BLOCK_SIZE  # reads up to this size are copied into the reply, since sendfile needs more system calls
# Range reads up to this size bypass the memory budget. In the worst case, they double the memory in use.
UNBUDGETED_SIZE_MAX = RANGES_MEMORY_MAX // READS_MAX

_READS: Final = frozenset({m.ReadChunk, m.ReadRanges})

log = get_logger(__name__)


class ChunkService:
    """Serves the connections of one chunk server. `handle` runs in one thread per connection."""

    def __init__(
        self,
        *,
        store: ChunkStore,
        key: ClusterKey,
        name: str,
        address: str,
        clock: Clock = SYSTEM_CLOCK,
        cluster: ClusterFacts | None = None,
        tail_disks: Sequence[Disk] = (),
    ) -> None:
        """Set up the service for the server that clients and peers reach at `address`.

        `tail_disks` store the chunks that are open for record append. `cluster` provides the masters' time, by which
        access tokens expire; without it, `clock` is used.
        """
        self._store = store
        self._key = key
        self._name = name
        self._address = address
        self._clock = clock
        self._cluster = cluster or ClusterFacts(clock)
        self._peers = PeerConnections(key)
        self._transfer = ChunkTransfer(store, self._peers, address)
        self._writes = Streams("chunk writes", STREAMS_MAX, BUFFER_SIZE)
        self._reads = Slots("chunk reads", READS_MAX)
        self._ranges = ByteBudget("ranges being read", RANGES_MEMORY_MAX)
        self.meter = ChunkMeter()
        self.local = LocalSocketService(store, self._check_token, self._reads, self.meter)
        self.tails = TailService(tail_disks, store, self._peers, self._check_token)

    @property
    def active_streams(self) -> int:
        return self._writes.active + self._reads.active

    def close(self) -> None:
        """Close the outgoing connections. Incoming connections close with the listener."""
        self._peers.close()

    def handle(self, channel: Channel) -> None:
        """Serve requests until the peer disconnects, times out or violates the protocol."""
        early: Received | None = None  # a request that arrived instead of the rest of a rejected chunk
        try:
            while True:
                received = early or channel.receive_request(Deadline.after(CONNECTION_IDLE_S))
                early = None
                if type(received.message) in _READS:  # fast path for the most common requests
                    self._answer(channel, received)
                elif isinstance(received.message, m.WriteChunk):
                    early = self._write(channel, received, received.message)
                elif isinstance(received.message, m.StoreChunk | m.StoreMany):
                    self._store_small(channel, received, received.message)
                elif isinstance(received.message, TAIL_MESSAGES):
                    self.meter.record_client_request()
                    self.tails.answer(channel, received)
                else:
                    self._answer(channel, received)
        except DeadlineExceeded as error:
            log.debug("connection_silent", peer=channel.address, reason=error.message)

    # --- small requests ---------------------------------------------------------------------------------

    def _answer(self, channel: Channel, received: Received) -> None:
        if received.payload_size:
            raise ProtocolError(f"unexpected payload in {type(received.message).__name__} outside a chunk write")
        try:
            if isinstance(received.message, m.ReadRanges):
                self._read_ranges(channel, received, received.message)
                return
            if isinstance(received.message, m.ReadChunk):
                self._read(channel, received, received.message)
                return
            reply = self._reply(received.message)
        except DfsError as error:
            if channel.is_broken:
                raise
            self.meter.refused.add(error.code)
            log.debug("request_refused", peer=channel.address, code=error.code, reason=error.message)
            reply = m.ErrorReply.of(error)
        self._send(channel, received, reply)

    @staticmethod
    def _send(channel: Channel, received: Received, reply: m.Message) -> None:
        channel.send(reply, Deadline.after(REPLY_TIMEOUT_S), request_id=received.request_id)

    def _reply(self, request: m.Message) -> m.Message:
        match request:
            case m.Ping():
                return m.Pong(self._name, "chunk", __version__, self._clock.wall_ms())
            case m.VerifyReplica():
                return self._verify(request)
            case _:
                raise ProtocolError(f"a chunk server does not accept {type(request).__name__}; check the address")

    def _check_token(self, token: bytes, handle: ChunkHandle, rights: Rights) -> None:
        if len(handle) != ID_SIZE:
            raise InvalidArgument(f"chunk handle must be {ID_SIZE} bytes, got {len(handle)}")
        check_token(self._key, token, handle, rights, self._cluster.now_ms())

    def _verify(self, request: m.VerifyReplica) -> m.VerifyReplicaReply:
        self._check_token(request.token, request.handle, Rights.READ)
        with self._reads:
            is_good = self._store.verify(request.handle)
        log.info("replica_verified", handle=request.handle, is_good=is_good)
        return m.VerifyReplicaReply(is_good)

    # --- reading ----------------------------------------------------------------------------------------

    def _read(self, channel: Channel, received: Received, request: m.ReadChunk) -> None:
        """Serve a chunk read. Raise only if nothing was sent yet or the connection is broken."""
        self._check_token(request.token, request.handle, Rights.READ)
        begun_s = time.perf_counter()
        with self._reads, self._store.open(request.handle) as opened:
            footer = opened.footer
            reply = m.ReadChunkReply(footer.length, checksums_of(footer, request.offset, request.length), footer.crc)
            self._send_blocks(channel, received, opened, reply, request.offset, request.length)
        self.meter.read(request.length, begun_s)
        if not request.is_copy:
            self.meter.record_client_request()

    def _send_blocks(
        self, channel: Channel, received: Received, opened: ReplicaReader, reply: m.Message, offset: int, length: int
    ) -> None:
        """Send a reply with whole blocks of a replica, using sendfile above SMALL_READ_SIZE."""
        deadline = received.deadline(READ_TIME_MAX_S)
        try:
            if length <= SMALL_READ_SIZE:
                data = read_bytes(opened, offset, length)
                channel.send(reply, deadline, request_id=received.request_id, payload=data)
            else:
                channel.send(reply, deadline, request_id=received.request_id, payload_size=length)
                channel.send_file(opened.fd, opened.start + offset, length, deadline)
        except DiskFailed as error:
            self._suspect(opened.footer.handle, error)
            raise

    def _read_ranges(self, channel: Channel, received: Received, request: m.ReadRanges) -> None:
        """Serve a read of several byte ranges. Raise only if nothing was sent yet or the connection is broken."""
        self._check_token(request.token, request.handle, Rights.READ)
        size, begun_s = ranges_size(request.handle, request.offsets, request.lengths), time.perf_counter()
        with self._reads:
            if size <= UNBUDGETED_SIZE_MAX:
                self._send_ranges(channel, received, request)
            elif not self._send_whole_blocks(channel, received, request):
                with self._ranges.reserved(size):
                    self._send_ranges(channel, received, request)
        self.meter.read(size, begun_s)
        self.meter.record_client_request()

    def _send_whole_blocks(self, channel: Channel, received: Received, request: m.ReadRanges) -> bool:
        """Send a single block-aligned range directly from the file. Return False for any other request."""
        offset, length = request.offsets[0], request.lengths[0]
        with self._store.open(request.handle) as opened:
            footer = opened.footer
            if len(request.offsets) > 1 or covering(offset, length, footer.length) != (offset, offset + length):
                return False
            checksums = checksums_of(footer, offset, length)
            reply = m.ReadRangesReply(footer.length, footer.crc, checksums, bytes(EDGES_SIZE))
            self._send_blocks(channel, received, opened, reply, offset, length)
        return True

    def _send_ranges(self, channel: Channel, received: Received, request: m.ReadRanges) -> None:
        with self._store.open(request.handle) as opened:
            footer = opened.footer
            try:
                data, checksums, edges = read_ranges(opened, request.offsets, request.lengths)
            except DiskFailed as error:
                self._suspect(request.handle, error)
                raise
        reply = m.ReadRangesReply(footer.length, footer.crc, checksums, edges)
        channel.send(reply, received.deadline(READ_TIME_MAX_S), request_id=received.request_id, payload=data)

    def _suspect(self, handle: ChunkHandle, error: DiskFailed) -> None:
        """Verify a replica after a read error. A persistent error quarantines it or marks its disk failed."""
        log.error("replica_unreadable", handle=handle, reason=error.message)
        self._store.verify(handle)

    # --- writing ----------------------------------------------------------------------------------------

    def _write(self, channel: Channel, received: Received, request: m.WriteChunk) -> Received | None:
        """Receive a chunk write and reply. If the sender abandons a rejected chunk, return its next request."""
        upstream = Upstream(channel, received)
        try:
            with self._record_rejections(request.handle, channel.address) as begun_s:
                if upstream.unread:
                    raise ProtocolError("unexpected payload in WriteChunk")
                self._check_token(request.token, request.handle, Rights.WRITE)
                check_chain(request, self._address, m.REPLICATION_MAX)
                with self._writes.slot() as buffer:
                    reply = self._transfer.run(upstream, request, buffer)
        except DfsError as error:
            if upstream.is_lost:
                raise
            self._send(channel, received, m.ErrorReply.of(error))
            return upstream.skip_chunk(CONNECTION_IDLE_S)
        self.meter.wrote(upstream.size, begun_s)
        log.debug("chunk_written", handle=request.handle, peer=channel.address, servers=len(reply.servers))
        self._send(channel, received, reply)
        return None

    def _store_small(self, channel: Channel, received: Received, request: m.StoreChunk | m.StoreMany) -> None:
        """Store the chunks sent in a single message and reply. Raise only if the connection is unusable."""
        size = received.payload_size
        size_max = m.STORE_SIZE_MAX if isinstance(request, m.StoreChunk) else m.STORE_MANY_SIZE_MAX
        if not 0 < size <= size_max:
            raise ProtocolError(f"{type(request).__name__} payload must be 1 to {size_max} bytes, got {size}")
        try:
            with self._writes.slot() as buffer:
                data = buffer[:size]
                channel.receive_into(data, Deadline.after(STALL_MAX_S))
                reply = self._stored(channel, received, request, data)
        except Overloaded as error:
            self.meter.refused.add(error.code)
            channel.skip_payload(size, Deadline.after(STALL_MAX_S))
            reply = m.ErrorReply.of(error)
        self._send(channel, received, reply)

    def _stored(
        self, channel: Channel, received: Received, request: m.StoreChunk | m.StoreMany, data: memoryview
    ) -> m.Message:
        if isinstance(request, m.StoreMany):
            handle = joint_handle(chunk.handle for chunk in request.chunks)
        else:
            handle = request.handle
        reply: m.Message
        try:
            with self._record_rejections(handle, channel.address) as begun_s:
                self._check_token(request.token, handle, Rights.WRITE)
                if isinstance(request, m.StoreMany):
                    reply = self._transfer.store_many(request, data)
                else:
                    check_chain(request, self._address, m.REPLICATION_MAX)
                    reply = self._transfer.store(received, request, data)
        except DfsError as error:
            return m.ErrorReply.of(error)
        self.meter.wrote(len(data), begun_s)
        return reply

    @contextlib.contextmanager
    def _record_rejections(self, handle: ChunkHandle, peer: str) -> Iterator[float]:
        """Count and log a rejected chunk write. Yield the start time for the latency metric."""
        try:
            yield time.perf_counter()
        except DfsError as error:
            self.meter.refused.add(error.code)
            log.warning("chunk_refused", handle=handle, peer=peer, code=error.code, reason=error.message)
            raise
