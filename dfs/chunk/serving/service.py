"""The request loop of a chunk server connection.

Each request gets exactly one reply. A rejected chunk write is answered immediately and the rest of the chunk is
skipped, whether the writer stops early or sends everything. Pooled connections therefore survive rejections.
"""

import contextlib
import time
from collections.abc import Iterator, Sequence
from typing import Final

from dfs import __version__
from dfs.chunk.drain import DiskDrain
from dfs.chunk.erasure.decoder import Decoder
from dfs.chunk.erasure.layouts import LayoutCache, Lookup
from dfs.chunk.erasure.sources import MemberAccess
from dfs.chunk.heartbeat import ClusterFacts
from dfs.chunk.replication.chain import STALL_MAX_S, ChunkTransfer, PeerConnections, Upstream, check_chain
from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.serving.admission import Admission, handle_of
from dfs.chunk.serving.groups import ConversionRequest, Conversions, decoded_reply
from dfs.chunk.serving.local_socket import LocalSocketService
from dfs.chunk.serving.masking import MaskedReplica
from dfs.chunk.storage.backups import BACKUP_MESSAGES, BackupStore
from dfs.chunk.storage.descriptors import OpenReplica
from dfs.chunk.storage.direct_io import DIRECT_SIZE_MIN, read_direct
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.replicas import ChunkStore, ReplicaReader, checksums_of, ranges_size, read_bytes, read_ranges
from dfs.chunk.storage.writeback import load_pages
from dfs.chunk.strays import StoredChunks
from dfs.chunk.streams import (
    BUFFER_SIZE,
    DIRECT_READS_MAX,
    RANGES_MEMORY_MAX,
    READS_MAX,
    STREAMS_MAX,
    ByteBudget,
    ChunkMeter,
    Slots,
    Streams,
)
from dfs.chunk.tails.service import TAIL_MESSAGES, TailService
from dfs.errors import ChunkCorrupt, DeadlineExceeded, DfsError, DiskFailed, Overloaded, ProtocolError
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, Received
from dfs.net.parts import CRC_HIDDEN, ReplicaReport
from dfs.net.security.auth import ClusterKey, is_background_token
from dfs.net.security.caller import NODE
from dfs.net.security.key_tokens import Grant
from dfs.rules.checksum import BLOCK_SIZE, EDGES_SIZE, Buffer, covering, first_bad_range_block
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline
from dfs.runtime.log import get_logger

CONNECTION_IDLE_S = 300.0  # idle timeout of a connection
REPLY_TIMEOUT_S = 30.0  # timeout for sending a small reply
READ_TIME_MAX_S = 600.0  # upper bound on the wait for a reader that has stopped, regardless of its timeout
CONVERSION_TIME_MAX_S = 3600.0  # upper bound on computing or verifying parity, likewise
SMALL_READ_SIZE = BLOCK_SIZE  # reads up to this size are copied into the reply, since sendfile needs more system calls
PIECE_READ_SIZE = 1024 * 1024  # a shorter random read gets no readahead; other replicas may serve the next bytes
# Range reads up to this size bypass the memory budget. In the worst case, they double the memory in use.
UNBUDGETED_SIZE_MAX = RANGES_MEMORY_MAX // READS_MAX

_READS: Final = frozenset({m.ReadChunk, m.ReadRanges, m.DigestRanges})
_WITH_PAYLOAD: Final = (m.StoreChunk, m.StoreMany, m.AppendRecords, m.ReplicateRecords, m.PushRecords)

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
        locate_group: Lookup | None = None,
    ) -> None:
        """Set up the service for the server that clients and peers reach at `address`.

        `tail_disks` store the chunks that are open for record append, and metadata backups. `cluster` provides the
        masters' time, by which access tokens expire; without it, `clock` is used. Degraded reads need `locate_group`.
        """
        self._store = store
        self._devices = {disk.path: disk.device for disk in tail_disks}
        self._name = name
        self._address = address
        self._clock = clock
        self.cluster = cluster or ClusterFacts(clock)
        self._admission = Admission(key, address, self.cluster)
        self.gate = self._admission.gate  # for the listener
        self.peers = PeerConnections(key)
        self._transfer = ChunkTransfer(store, self.peers, address, self._admission.may_use_reserve)
        self._writes = Streams("chunk writes", STREAMS_MAX, BUFFER_SIZE)
        self._reads = Slots("chunk reads", READS_MAX)
        self._direct_reads = Streams("direct reads", DIRECT_READS_MAX, BUFFER_SIZE, wait_s=0.0)
        self._ranges = ByteBudget("ranges being read", RANGES_MEMORY_MAX)
        self.meter = ChunkMeter(self._device_of)
        self.replicator = Replicator(
            store, key, address, is_serving_clients=self.meter.is_serving_clients, decoded=self.meter.decoded
        )
        members = MemberAccess(store, self.peers, address)
        self._conversions = Conversions(members, self.replicator)
        self._decoder = Decoder(members, LayoutCache(locate_group, clock), self.meter.decoded) if locate_group else None
        # A degraded read waits for read slots of other servers, so it must not hold one of this server.
        self._degraded_reads = Slots("degraded reads", READS_MAX)
        self.local = LocalSocketService(store, self._admission, self._reads, self.meter)
        self.tails = TailService(tail_disks, store, self.peers)
        self.drain: DiskDrain | None = None  # set by the daemon, which runs it
        self._stored_chunks = StoredChunks(store, self.tails)
        self._backups = BackupStore(store.server_id, tail_disks, self._holds)

    def _device_of(self, handle: ChunkHandle) -> int | None:
        device = self._store.device_of(handle)
        if device is None and (tail := self.tails.path_of(handle)) is not None:
            return self._devices.get(tail.parent.parent)
        return device

    def _holds(self, wanted: ReplicaReport) -> bool:
        """Return whether this server has a replica. Length 0 stands for a tail, whether open or sealed."""
        if not wanted.length:
            return self.tails.path_of(wanted.handle) is not None or self._store.replica(wanted.handle) is not None
        replica = self._store.replica(wanted.handle)
        return replica is not None and (replica.length, replica.crc) == (wanted.length, wanted.crc)

    @property
    def active_streams(self) -> int:
        return self._writes.active + self._reads.active + self._degraded_reads.active

    def close(self) -> None:
        """Close the outgoing connections. Incoming connections close with the listener."""
        self.replicator.close()
        self.peers.close()

    def handle(self, channel: Channel) -> None:
        """Serve requests until the peer disconnects, times out or violates the protocol."""
        early: Received | None = None  # a request that arrived instead of the rest of a rejected chunk
        try:
            while True:
                received = early or channel.receive_request(Deadline.after(CONNECTION_IDLE_S))
                early = self._serve(channel, received)
        except DeadlineExceeded as error:
            log.debug("connection_silent", peer=channel.address, reason=error.message)

    def _serve(self, channel: Channel, received: Received) -> Received | None:
        """Authorize and serve one request. Return the next one if it arrived in place of a rejected chunk's data."""
        try:
            grant = self._admission.check(channel.caller, received.message)
        except DfsError as error:
            return self._refuse(channel, received, error)
        if grant is None:
            return self._dispatch(channel, received, None)
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(self._admission.share(grant, received.message, received.payload_size))
            except Overloaded as error:
                return self._refuse(channel, received, error)
            return self._dispatch(channel, received, grant)

    def _dispatch(self, channel: Channel, received: Received, grant: Grant | None) -> Received | None:
        request = received.message
        if type(request) in _READS:  # fast path for the most common requests
            self._answer(channel, received, grant if grant is not None and grant.scope else None)
        elif isinstance(request, m.WriteChunk):
            return self._write(channel, received, request)
        elif isinstance(request, m.StoreChunk | m.StoreMany):
            self._store_small(channel, received, request)
        elif isinstance(request, TAIL_MESSAGES):
            self.meter.record_client_request(request.handle)
            self._count_records(received, self.tails.answer(channel, received))
        elif isinstance(request, m.CheckLink) and channel.caller == NODE:
            channel.skip_payload(received.payload_size, channel.payload_timeout(received, STALL_MAX_S))
            self._send(channel, received, m.Done())
        else:
            self._answer(channel, received, None)
        return None

    def _count_records(self, received: Received, reply: m.Message) -> None:
        if isinstance(reply, m.AppendRecordsReply):
            self.meter.client_bytes.add("written", received.payload_size)
        elif isinstance(reply, m.ReadTailReply):
            self.meter.client_bytes.add("read", sum(reply.lengths))

    def _count(self, direction: str, size: int, token: bytes) -> None:
        """Count a transfer as client traffic, unless it is the compactor's."""
        if not is_background_token(token):
            self.meter.client_bytes.add(direction, size)

    def _refuse(self, channel: Channel, received: Received, error: DfsError) -> Received | None:
        """Reply with an error to a request that was not admitted, and discard its data without buffering it."""
        request = received.message
        if received.payload_size and not isinstance(request, _WITH_PAYLOAD):
            raise ProtocolError(f"unexpected payload in {type(request).__name__} outside a chunk write")
        self.meter.refused.add(error.code)
        if isinstance(request, m.WriteChunk | m.StoreChunk | m.StoreMany):
            handle = handle_of(request)[:ID_SIZE]
            log.warning("chunk_refused", handle=handle, peer=channel.address, code=error.code, reason=error.message)
        else:
            log.debug("request_refused", peer=channel.address, code=error.code, reason=error.message)
        channel.skip_payload(received.payload_size, channel.payload_timeout(received, STALL_MAX_S))
        self._send(channel, received, m.ErrorReply.of(error))
        return Upstream(channel, received).skip_chunk(CONNECTION_IDLE_S) if isinstance(request, m.WriteChunk) else None

    # --- small requests ---------------------------------------------------------------------------------

    def _answer(self, channel: Channel, received: Received, partial: Grant | None) -> None:
        """Serve a request without a payload. `partial` is the token of a read if it covers only part of the chunk."""
        if received.payload_size:
            raise ProtocolError(f"unexpected payload in {type(received.message).__name__} outside a chunk write")
        try:
            if self.cluster.has_groups and self._read_degraded(channel, received, partial):
                return
            if isinstance(received.message, m.ReadRanges):
                self._read_ranges(channel, received, received.message, partial)
                return
            if isinstance(received.message, m.ReadChunk):
                self._read(channel, received, received.message, partial)
                return
            if isinstance(received.message, m.DigestRanges):
                reply = self._digest(received.message, partial)
            elif isinstance(received.message, ConversionRequest):
                reply = self._convert(received.message, received.deadline(CONVERSION_TIME_MAX_S))
            else:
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
                padding = request.padding[: m.PING_PADDING_MAX]
                return m.Pong(self._name, "chunk", __version__, self._clock.wall_ms(), padding)
            case _ if isinstance(request, BACKUP_MESSAGES):
                return self._backups.answer(request)
            case m.SetDiskMode() if self.drain is not None:
                return self.drain.answer(request)
            case m.ListStored():
                return self._stored_chunks.list_page(request)
            case m.DeleteStored():
                return self._stored_chunks.delete(request)
            case m.VerifyReplica():
                return self._verify(request)
            case _:
                raise ProtocolError(f"a chunk server does not accept {type(request).__name__}; check the address")

    def _verify(self, request: m.VerifyReplica) -> m.VerifyReplicaReply:
        with self._reads:
            is_good = self._store.verify(request.handle)
        log.info("replica_verified", handle=request.handle, is_good=is_good)
        return m.VerifyReplicaReply(is_good)

    # --- erasure groups ---------------------------------------------------------------------------------

    def _convert(self, request: ConversionRequest, deadline: Deadline) -> m.Message:
        uses_reserve = not isinstance(request, m.VerifyGroup) and self._admission.may_use_reserve(request)
        with self._writes:
            return self._conversions.answer(request, deadline, uses_reserve=uses_reserve)

    def _read_degraded(self, channel: Channel, received: Received, partial: Grant | None) -> bool:
        """Serve a client's read by decoding. Return False, with nothing sent, if the request does not call for that."""
        request = received.message
        if not (isinstance(request, m.ReadRanges) or (isinstance(request, m.ReadChunk) and not request.is_copy)):
            return False
        if self._decoder is None or self._store.replica(request.handle) is not None:
            return False
        begun_s, deadline = time.perf_counter(), received.deadline(READ_TIME_MAX_S)
        with self._degraded_reads:
            if (opened := self._decoder.open(request.handle, must_decode=request.must_decode)) is None:
                return False
            if isinstance(request, m.ReadRanges):
                size = ranges_size(request.handle, request.offsets, request.lengths)
                with self._ranges.reserved(size):
                    ranges, data = _ranges_reply(opened, request, partial)
                    channel.send(ranges, deadline, request_id=received.request_id, payload=data)
            else:
                size = request.length
                reply, pieces = decoded_reply(opened, request, partial)
                data = next(pieces)  # before the header, after which an error can only close the connection
                channel.send(reply, deadline, request_id=received.request_id, payload_size=size)
                while data:
                    channel.send_bytes(data, deadline)
                    data = next(pieces, b"")
                    deadline.restart()
        self.meter.read(size, begun_s)
        self._count("read", size, request.token)
        self.meter.record_client_request(request.handle)
        return True

    # --- reading ----------------------------------------------------------------------------------------

    def _read(self, channel: Channel, received: Received, request: m.ReadChunk, partial: Grant | None) -> None:
        """Serve a chunk read. Raise only if nothing was sent yet or the connection is broken."""
        begun_s = time.perf_counter()
        with self._reads, self._store.open(request.handle) as opened:
            if partial is None:
                footer = opened.footer
                checksums = checksums_of(footer, request.offset, request.length)
                reply = m.ReadChunkReply(footer.length, checksums, footer.crc)
                self._send_blocks(channel, received, opened, reply, request.offset, request.length)
            else:
                self._send_masked_blocks(channel, received, opened, request, partial)
        self.meter.read(request.length, begun_s)
        if not request.is_copy:
            self._count("read", request.length, request.token)
            self.meter.record_client_request(request.handle)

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
                if (sent := self._send_unread(channel, opened, offset, length, deadline)) < length:
                    if length < PIECE_READ_SIZE:
                        load_pages(opened.fd, opened.start + offset, length)
                    channel.send_file(opened.fd, opened.start + offset + sent, length - sent, deadline)
        except DiskFailed as error:
            self._suspect(opened.footer.handle, error)
            raise

    def _send_unread(self, channel: Channel, opened: ReplicaReader, offset: int, size: int, deadline: Deadline) -> int:
        """Send blocks with direct I/O during the first read of a replica that was written so. Return the bytes sent.

        Much data is read only once, and filling the page cache would slow that read. The next read fills it.
        """
        sent = 0
        if isinstance(opened, OpenReplica) and opened.unread_size > 0 and size >= DIRECT_SIZE_MIN:
            opened.unread_size -= size
            with contextlib.suppress(Overloaded), self._direct_reads.slot() as buffer:
                for piece in read_direct(opened.fd, offset, size, buffer):
                    channel.send_bytes(piece, deadline)
                    deadline.restart()
                    sent += len(piece)
        return sent

    def _send_masked_blocks(
        self, channel: Channel, received: Received, opened: ReplicaReader, request: m.ReadChunk, partial: Grant
    ) -> None:
        """Send whole blocks of a replica, with zeros in place of the bytes that the token does not cover."""
        deadline, masked = received.deadline(READ_TIME_MAX_S), MaskedReplica(opened, partial)
        try:
            checksums = masked.checksums(request.offset, request.length)
            reply = m.ReadChunkReply(opened.footer.length, checksums, CRC_HIDDEN)
            channel.send(reply, deadline, request_id=received.request_id, payload_size=request.length)
            for piece in masked.pieces(request.offset, request.length):
                if isinstance(piece, range):
                    channel.send_file(opened.fd, opened.start + piece.start, len(piece), deadline)
                else:
                    channel.send_bytes(piece, deadline)
        except DiskFailed as error:
            self._suspect(request.handle, error)
            raise

    def _read_ranges(self, channel: Channel, received: Received, request: m.ReadRanges, partial: Grant | None) -> None:
        """Serve a read of several byte ranges. Raise only if nothing was sent yet or the connection is broken."""
        size, begun_s = ranges_size(request.handle, request.offsets, request.lengths), time.perf_counter()
        with self._reads:
            if size <= UNBUDGETED_SIZE_MAX:
                self._send_ranges(channel, received, request, partial)
            elif partial is not None or not self._send_whole_blocks(channel, received, request):
                with self._ranges.reserved(size):
                    self._send_ranges(channel, received, request, partial)
        self.meter.read(size, begun_s)
        self._count("read", size, request.token)
        self.meter.record_client_request(request.handle)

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

    def _send_ranges(self, channel: Channel, received: Received, request: m.ReadRanges, partial: Grant | None) -> None:
        with self._store.open(request.handle) as opened:
            try:
                reply, data = _ranges_reply(opened, request, partial)
            except DiskFailed as error:
                self._suspect(request.handle, error)
                raise
        channel.send(reply, received.deadline(READ_TIME_MAX_S), request_id=received.request_id, payload=data)

    def _digest(self, request: m.DigestRanges, partial: Grant | None) -> m.Message:
        size, begun_s = ranges_size(request.handle, request.offsets, request.lengths), time.perf_counter()
        with self._reads, self._ranges.reserved(size), self._store.open(request.handle) as opened:
            digests = []
            for offset, length in zip(request.offsets, request.lengths, strict=True):
                one = m.ReadRanges(request.handle, request.token, (offset,), (length,))
                reply, data = _ranges_reply(opened, one, partial)
                bad = first_bad_range_block(memoryview(data), offset, reply.chunk_length, reply.checksums, reply.edges)
                if bad is not None:
                    raise ChunkCorrupt(f"bytes at {offset} of chunk {id_text(request.handle)} are corrupt")
                digests.append(m.range_digest(data))
        self.meter.read(size, begun_s)
        self.meter.record_client_request(request.handle)
        return m.DigestRangesReply(reply.chunk_length, reply.chunk_crc, tuple(digests))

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
                check_chain(request, self._address, m.REPLICATION_MAX)
                with self._writes.slot() as buffer:
                    reply = self._transfer.run(upstream, request, buffer)
        except DfsError as error:
            if upstream.is_lost:
                raise
            self._send(channel, received, m.ErrorReply.of(error))
            return upstream.skip_chunk(CONNECTION_IDLE_S)
        self.meter.wrote(upstream.size, begun_s, [request.handle])
        if not request.chain:  # only the last server of the chain counts the write
            self._count("written", upstream.size, request.token)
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
                channel.receive_into(data, channel.payload_timeout(received, STALL_MAX_S))
                reply = self._stored(channel, received, request, data)
        except Overloaded as error:
            self.meter.refused.add(error.code)
            channel.skip_payload(size, channel.payload_timeout(received, STALL_MAX_S))
            reply = m.ErrorReply.of(error)
        self._send(channel, received, reply)

    def _stored(
        self, channel: Channel, received: Received, request: m.StoreChunk | m.StoreMany, data: memoryview
    ) -> m.Message:
        reply: m.Message
        try:
            with self._record_rejections(handle_of(request), channel.address) as begun_s:
                if isinstance(request, m.StoreMany):
                    reply = self._transfer.store_many(request, data)
                else:
                    check_chain(request, self._address, m.REPLICATION_MAX)
                    reply = self._transfer.store(received, request, data)
        except DfsError as error:
            return m.ErrorReply.of(error)
        chunks = request.chunks if isinstance(request, m.StoreMany) else (request,)
        self.meter.wrote(len(data), begun_s, [chunk.handle for chunk in chunks])
        if isinstance(request, m.StoreChunk) and not (request.chain or request.is_duplicate):
            self._count("written", len(data), request.token)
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


def _ranges_reply(
    opened: ReplicaReader, request: m.ReadRanges, partial: Grant | None
) -> tuple[m.ReadRangesReply, Buffer]:
    """Return the reply to a read of byte ranges, and its payload."""
    footer = opened.footer
    if partial is None:
        data, checksums, edges = read_ranges(opened, request.offsets, request.lengths)
    else:
        data, checksums, edges = MaskedReplica(opened, partial).read_ranges(request.offsets, request.lengths)
    return m.ReadRangesReply(footer.length, footer.crc if partial is None else CRC_HIDDEN, checksums, edges), data
