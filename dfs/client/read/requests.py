"""Chunk read requests, their progress, and the verification of replies.

A read tracks the bytes it has verified, so that after a failure another replica can continue from that point.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from dfs.client.parallel import Cancellation
from dfs.client.plan import ReadPlan
from dfs.client.read.local_replicas import LocalReplica
from dfs.errors import ChunkCorrupt, Conflict, DfsError, ProtocolError, StaleReplica
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.parts import CRC_HIDDEN, LocatedExtent, ServerInfo
from dfs.rules.checksum import (
    BLOCK_SIZE,
    CRC_SIZE,
    EDGES_SIZE,
    Buffer,
    block_count,
    combine_blocks,
    covering,
    crc32c,
    first_bad_block,
    first_bad_range_block,
)
from dfs.rules.ids import id_text
from dfs.runtime.clock import NOW, Deadline, StallTimeout

PIECE_SIZE = 1024 * 1024  # bytes received and verified at a time; the measured optimum, and a bound on memory
LOCAL_PIECE_SIZE = 256 * 1024  # the same for local reads; verified while still in the CPU cache


def inline_content(extent: LocatedExtent) -> memoryview:
    """Return an inline chunk's content, which came from a master; raise `ChunkCorrupt` on a checksum mismatch."""
    if len(extent.content) != extent.chunk_length or crc32c(extent.content) != extent.chunk_crc:
        handle = id_text(extent.handle)
        text = f"a master sent corrupt data for inline chunk {handle}; its memory may be faulty"
        raise ChunkCorrupt(f"{text}: if this persists, transfer leadership to another master", handle=handle)
    return memoryview(extent.content)


class IntoMemory:
    """A read destination that receives all blocks into one buffer, which starts at chunk offset `start`."""

    def __init__(self, start: int, data: memoryview) -> None:
        self._start = start
        self._data = data

    def window(self, position: int, size: int) -> memoryview:
        """Return the buffer to receive the next bytes into."""
        return self._data[position - self._start : position - self._start + size]

    def accept(self, position: int, data: memoryview) -> None:
        """Do nothing: the verified bytes are already in the buffer."""


class InPieces:
    """A read destination that passes each verified buffer to `take(data, file offset)` and then reuses the buffer."""

    def __init__(self, plan: ReadPlan, take: Callable[[memoryview, int], None]) -> None:
        self._plan = plan
        self._take = take
        self._buffer = memoryview(bytearray(min(PIECE_SIZE, plan.block_length)))

    def window(self, position: int, size: int) -> memoryview:  # noqa: ARG002 - the buffer is reused
        return self._buffer[:size]

    def accept(self, position: int, data: memoryview) -> None:
        skip, length, offset = self._plan.wanted(position, len(data))
        self._take(data[skip : skip + length], offset)


class Asked(NamedTuple):
    """A read request sent to a chunk server at monotonic time `at_s`. `error` is set if it has already failed."""

    server: ServerInfo
    channel: Channel
    at_s: float
    error: DfsError | None = None


def check_chunk(extent: LocatedExtent, address: str, length: int, crc: int) -> None:
    """Raise `StaleReplica` unless the replica's length and CRC match the chunk map."""
    if length == extent.chunk_length and crc == extent.chunk_crc:
        return
    name = f"the replica of chunk {id_text(extent.handle)} at {address}"
    if length != extent.chunk_length:
        raise StaleReplica(f"{name} has {length} bytes, the chunk map says {extent.chunk_length}")
    raise StaleReplica(f"{name} has CRC {crc:08x}, the chunk map says {extent.chunk_crc:08x}")


def sums_match(extent: LocatedExtent, checksums: Buffer) -> bool:
    """Return whether the block checksums combine to the chunk's CRC.

    If the CRC is hidden from an access key, the server has compared it with the token instead.
    """
    if extent.chunk_crc == CRC_HIDDEN:
        return True
    return combine_blocks(checksums, extent.chunk_length) == extent.chunk_crc


def check_sums(extent: LocatedExtent, address: str, checksums: Buffer) -> None:
    """Raise `StaleReplica` unless `sums_match`."""
    if not sums_match(extent, checksums):
        raise StaleReplica(
            f"the replica of chunk {id_text(extent.handle)} at {address} has block checksums that do not match "
            "the CRC in the chunk map"
        )


def check_range(extent: LocatedExtent, address: str, offset: int, data: memoryview, reply: m.ReadRangesReply) -> None:
    """Verify the reply to a single-range request against the chunk map, and `data` against its checksums."""
    if reply.chunk_length != extent.chunk_length or reply.chunk_crc != extent.chunk_crc:
        check_chunk(extent, address, reply.chunk_length, reply.chunk_crc)
    if len(data) == extent.chunk_length and crc32c(data) == extent.chunk_crc:
        return  # block checksums would only be needed to locate an error
    if len(reply.edges) != EDGES_SIZE:
        raise _wrong_size(address, len(data), len(data))
    bad = first_bad_range_block(data, offset, extent.chunk_length, reply.checksums, reply.edges)
    if bad is not None:
        raise corrupt(extent, address, offset - offset % BLOCK_SIZE + bad * BLOCK_SIZE)
    if len(data) == extent.chunk_length:
        check_sums(extent, address, reply.checksums)


def check_blocks(
    extent: LocatedExtent, address: str, span: tuple[int, int], reply: m.ReadChunkReply, payload_size: int
) -> None:
    """Raise unless the reply header matches the chunk map and the requested range `span`."""
    check_chunk(extent, address, reply.chunk_length, reply.chunk_crc)
    size = span[1] - span[0]
    if payload_size != size or len(reply.checksums) != block_count(size) * CRC_SIZE:
        raise _wrong_size(address, size, payload_size)
    if size == extent.chunk_length:
        check_sums(extent, address, reply.checksums)


def _wrong_size(address: str, size: int, payload_size: int) -> ProtocolError:
    return ProtocolError(f"{address} answered a read of {size} bytes with {payload_size} bytes")


def corrupt(extent: LocatedExtent, address: str, position: int) -> ChunkCorrupt:
    handle = id_text(extent.handle)
    return ChunkCorrupt(
        f"bytes at {position} of chunk {handle} from {address} do not match their checksum",
        handle=handle,
        server=address,
    )


class _ChunkRead:
    """The progress and failures of one chunk read. `server` is the server tried last."""

    stall_s = 0.0  # fail over after this long without data
    timeout: Callable[..., StallTimeout]  # the method of the `ReplicaReader` that runs this read
    deadline = NOW  # for the next progress from any server

    def __init__(self, plan: ReadPlan, cancellation: Cancellation, asked: Asked | None = None) -> None:
        self.asked = asked  # an outstanding fast-path request, until the slow path takes it over
        self.plan = plan
        self.extent: LocatedExtent = plan.extent  # has the current token
        self.replicas = plan.replicas  # the latest locations from the masters
        self.cancellation = cancellation
        self.server: ServerInfo | None = None
        self.reasons: dict[str, str] = {}  # server -> its last failure
        self.verified: set[str] = set()  # servers already asked to verify their replica
        self.last_error: DfsError | None = None
        self.has_untried = len(plan.replicas) > 1  # no replica has failed, and there is a second one

    @property
    def is_hole(self) -> bool:
        """Whether the extent is a hole, which reads as zeros and has no replicas."""
        return not any(self.extent.handle)

    def check_covered(self) -> None:
        """Raise unless the token covers the planned bytes. An access key receives zeros outside its extent."""
        plan, extent = self.plan, self.extent
        start = plan.chunk_offset - extent.chunk_offset
        if extent.chunk_crc == CRC_HIDDEN and not 0 <= start <= extent.length - plan.length:
            raise Conflict(f"the file no longer uses the same bytes of chunk {id_text(extent.handle)}")


class BlockReading(_ChunkRead):
    """A read of whole checksum blocks of one chunk, delivered in order to a destination."""

    def __init__(
        self,
        plan: ReadPlan,
        cancellation: Cancellation,
        destination: IntoMemory | InPieces,
        asked: Asked | None = None,
    ) -> None:
        """Create the chunk read. `asked` is a request for all of its blocks that has already been sent, if any."""
        super().__init__(plan, cancellation, asked)
        self._destination = destination
        self._position = plan.block_offset
        self.checksums = bytearray()  # of the blocks that were received from servers

    @property
    def left(self) -> int:
        """The number of bytes still to read."""
        return self.plan.block_end - self._position

    def request(self, *, must_decode: bool) -> m.ReadChunk:
        """Return the request for the remaining bytes."""
        return m.ReadChunk(self.extent.handle, self.extent.token, self._position, self.left, must_decode=must_decode)

    def receive(self, channel: Channel) -> None:
        """Receive the server's reply to `request`. Verified blocks are kept even if the rest fails."""
        start, end = self._position, self.plan.block_end
        received = channel.receive(self.timeout(self.server, self.stall_s, may_leave=False))
        reply = expect(received.message, m.ReadChunkReply)
        check_blocks(self.extent, channel.address, (start, end), reply, received.payload_size)
        while self._position < end:
            self.cancellation.check()
            position = self._position
            size = min(PIECE_SIZE, end - position)
            view = self._destination.window(position, size)
            timeout, failure = self.timeout(self.server, self.stall_s, may_leave=self.has_untried), None
            try:
                channel.receive_into(view, timeout)
            except DfsError as error:
                size, failure = timeout.size - timeout.size % BLOCK_SIZE, error
            first = (position - start) // BLOCK_SIZE * CRC_SIZE
            bad = first_bad_block(view[:size], reply.checksums[first : first + block_count(size) * CRC_SIZE])
            if bad is not None:
                size, failure = bad * BLOCK_SIZE, corrupt(self.extent, channel.address, position + bad * BLOCK_SIZE)
            if size:
                self._destination.accept(position, view[:size])
                self._position += size
                self.checksums += reply.checksums[first : first + block_count(size) * CRC_SIZE]
            if failure is not None:
                raise failure

    def read_inline(self) -> None:
        """Complete the read from the chunk data that a master sent with the file's metadata (an inline chunk)."""
        position, end = self._position, self.plan.block_end
        view = self._destination.window(position, end - position)
        view[:] = inline_content(self.extent)[position:end]
        self._destination.accept(position, view)
        self._position = end

    def read_local(self, replica: LocalReplica) -> None:
        """Read from a local replica up to the first page cache miss; raise `ChunkCorrupt` on a bad block."""
        end = self.plan.block_end
        while self._position < end:
            self.cancellation.check()
            view = self._destination.window(self._position, min(PIECE_SIZE, end - self._position))
            got = 0
            while got < len(view) and replica.read(self._position + got, view[got : got + LOCAL_PIECE_SIZE]):
                got = min(len(view), got + LOCAL_PIECE_SIZE)
            if got:
                self._destination.accept(self._position, view[:got])
                self._position += got
            if got < len(view):
                return

    def read_zeros(self) -> None:
        while self.left:
            self.cancellation.check()
            view = self._destination.window(self._position, min(PIECE_SIZE, self.left))
            view[:] = bytes(len(view))
            self._destination.accept(self._position, view)
            self._position += len(view)


class Slice(NamedTuple):
    """A range that starts at `offset` in a chunk, and its destination buffer, which determines the length."""

    offset: int
    view: memoryview


class RangeReading(_ChunkRead):
    """A read of unaligned ranges of one chunk, each of at most `RANGES_SIZE_MAX` bytes."""

    def __init__(
        self, plan: ReadPlan, cancellation: Cancellation, slices: Sequence[Slice], asked: Asked | None = None
    ) -> None:
        """Create the read. `asked` is a request that has already been sent, allowed only if there is a single range."""
        super().__init__(plan, cancellation, asked)
        self._slices = slices
        self._done = 0

    @property
    def left(self) -> int:
        return sum(len(part.view) for part in self._slices[self._done :])

    def _next(self) -> Sequence[Slice]:
        """Return as many of the remaining ranges as fit in one request."""
        stop, size = self._done, 0
        while stop < len(self._slices) and stop - self._done < m.RANGES_MAX:
            size += len(self._slices[stop].view)
            if size > m.RANGES_SIZE_MAX:
                break
            stop += 1
        return self._slices[self._done : stop]

    def request(self, *, must_decode: bool) -> m.ReadRanges:
        slices = self._next()
        offsets, lengths = tuple(part.offset for part in slices), tuple(len(part.view) for part in slices)
        return m.ReadRanges(self.extent.handle, self.extent.token, offsets, lengths, must_decode)

    def receive(self, channel: Channel) -> None:
        received = channel.receive(self.timeout(self.server, self.stall_s, may_leave=False))
        reply = expect(received.message, m.ReadRangesReply)
        slices, length = self._next(), self.extent.chunk_length
        size = sum(len(part.view) for part in slices)
        check_chunk(self.extent, channel.address, reply.chunk_length, reply.chunk_crc)
        if received.payload_size != size or len(reply.edges) != len(slices) * EDGES_SIZE:
            raise _wrong_size(channel.address, size, received.payload_size)
        data = slices[0].view if len(slices) == 1 else memoryview(bytearray(size))
        timeout = self.timeout(self.server, self.stall_s, may_leave=self.has_untried)
        began_s = timeout.set_s
        try:
            channel.receive_into(data, timeout)
        except DfsError:  # the partial reply is lost, but the time in which it arrived was no stall
            self.deadline = Deadline(self.deadline.due_s + timeout.set_s - began_s)
            raise
        position = listed = 0
        for number, part in enumerate(slices):
            if len(slices) > 1:
                part.view[:] = data[position : position + len(part.view)]
                position += len(part.view)
            start, end = covering(part.offset, len(part.view), length)
            stop = listed + block_count(end - start) * CRC_SIZE
            edges = reply.edges[number * EDGES_SIZE : (number + 1) * EDGES_SIZE]
            part_reply = m.ReadRangesReply(reply.chunk_length, reply.chunk_crc, reply.checksums[listed:stop], edges)
            try:
                check_range(self.extent, channel.address, part.offset, part.view, part_reply)
            except ChunkCorrupt:
                self._split_next()
                raise
            listed = stop
            self._done += 1

    def _split_next(self) -> None:
        """Split the next range at block boundaries, so that each of its blocks can come from a different replica."""
        offset, view = self._slices[self._done]
        cuts = (0, *range(BLOCK_SIZE - offset % BLOCK_SIZE, len(view), BLOCK_SIZE), len(view))
        blocks = (Slice(offset + start, view[start:end]) for start, end in pairwise(cuts))
        self._slices = (*self._slices[: self._done], *blocks, *self._slices[self._done + 1 :])

    def read_inline(self) -> None:
        content = inline_content(self.extent)
        for part in self._slices[self._done :]:
            part.view[:] = content[part.offset : part.offset + len(part.view)]
            self._done += 1

    def read_local(self, replica: LocalReplica) -> None:
        for part in self._slices[self._done :]:
            self.cancellation.check()
            if not replica.read_range(part.offset, part.view):
                return
            self._done += 1

    def read_zeros(self) -> None:
        for part in self._slices[self._done :]:
            part.view[:] = bytes(len(part.view))
            self._done += 1


ChunkRead = BlockReading | RangeReading  # both have the same interface
