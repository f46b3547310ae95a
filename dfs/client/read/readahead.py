"""Readahead for sequential reads of an open file.

The client requests a large range and consumes the reply incrementally as the caller reads. It sends the next request
before the current reply ends. The servers and the kernel's socket buffers thus read ahead without a client thread,
whose handoffs and copies would cost as much as the network transfer.

This is a fast path. Late or invalid replies fall back to `ReplicaReader.read`.
"""

import io
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from dfs.client.parallel import Cancellation
from dfs.client.plan import MOVES_MAX, ExtentMoved, Located, Relocate
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.extent_table import ExtentTable
from dfs.client.read.requests import Asked, BlockReading, IntoMemory, check_blocks, corrupt
from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.blocking.channel import expect
from dfs.net.messages import ReadChunkReply
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, block_count, first_bad_block
from dfs.runtime.clock import Deadline

ANSWER_SIZE_MIN: Final = 1024 * 1024  # initial request size in bytes; many readers need only the start of a file
ANSWER_SIZE_MAX: Final = 8 * 1024 * 1024  # maximum request size, about the capacity of the socket buffers
ANSWERS_SIZE_MAX: Final = 32 * ANSWER_SIZE_MAX  # shared by all open files of a client, which may be left half read
AHEAD_SIZE: Final = 1024 * 1024  # send the next request when this many bytes of a reply remain
PIECE_SIZE: Final = 256 * 1024  # bytes received at a time for unaligned reads; fits in the CPU cache

Stream = Callable[[int, int], Iterator[memoryview]]  # yields the file range [start, end)


@dataclass(slots=True)
class _Answer:
    """A chunk server's reply to a read of chunk range [`start`, `end`), received up to `position`."""

    located: Located
    start: int
    end: int
    position: int
    asked: Asked | None  # the outstanding request, if any
    stall_s: float  # fail over after this long without data
    reader: ReplicaReader
    checksums: bytes = b""  # of all blocks; set when the reply header arrives
    content: bytes = b""  # the whole range, if it was read on the slow path

    def receive(self, asked: Asked, size: int) -> bytes:
        """Receive and verify the next blocks; raise on a timeout or a checksum mismatch."""
        extent, address = self.located.extent, asked.server.address
        deadline = self.reader.timeout(asked.server, self.stall_s, may_leave=len(self.located.replicas) > 1)
        if self.checksums:
            data = asked.channel.receive_bytes(size, deadline)
        else:
            received = asked.channel.receive(deadline)
            reply = expect(received.message, ReadChunkReply)
            check_blocks(extent, address, (self.start, self.end), reply, received.payload_size)
            self.checksums = reply.checksums
            data = filled(size, lambda view: asked.channel.receive_into(view, deadline))  # part is already buffered
        first = (self.position - self.start) // BLOCK_SIZE * CRC_SIZE
        bad = first_bad_block(data, self.checksums[first : first + block_count(size) * CRC_SIZE])
        if bad is not None:
            raise corrupt(extent, address, self.position + bad * BLOCK_SIZE)
        return data

    def abandon(self) -> None:
        """Abandon the rest of the reply by closing its connection."""
        if self.asked is not None:
            self.asked.channel.close()
            self.asked = None


class ReadAhead:
    """The readahead state of one file. Not thread-safe. `position` is the file offset of the next byte."""

    def __init__(
        self,
        table: ExtentTable,
        reader: ReplicaReader,
        span: range,
        *,
        sealed_size: int,
        stream: Stream,
        relocate: Relocate,
        path: str,
    ) -> None:
        """Prepare to read the file range `span`. `stream` reads the bytes beyond `sealed_size`, in the open chunk."""
        self._table = table
        self._reader = reader
        self.position, self._end = span.start, span.stop
        self._sealed_end = min(span.stop, sealed_size)
        self._stream = stream
        self._relocate = relocate
        self._path = path
        self._answer_size = ANSWER_SIZE_MIN
        self._answer: _Answer | None = None
        self._next: _Answer | None = None
        self._tail: Iterator[memoryview] | None = None
        self._rest = memoryview(b"")  # verified bytes from the position on
        reader.ahead.add(self)

    def read(self, length: int) -> bytes:
        """Return the next `length` bytes, which must lie within the file range given to the constructor."""
        if not self._rest and length and (whole := self._take(length)) is not None:
            return whole
        return filled(length, self.fill)

    def fill(self, view: memoryview) -> None:
        """Fill `view` with the next bytes, which must lie within the file range given to the constructor."""
        got = 0
        while got < len(view):
            if not self._rest:
                self._take(0)
            part = self._rest[: len(view) - got]
            view[got : got + len(part)] = part
            self._rest = self._rest[len(part) :]
            self.position += len(part)
            got += len(part)

    def close(self) -> None:
        """Abandon outstanding requests. Idempotent."""
        self._reader.ahead.discard(self)
        self._abandon()
        if (close := getattr(self._tail, "close", None)) is not None:
            close()

    def _abandon(self) -> None:
        for answer in (self._answer, self._next):
            if answer is not None:
                answer.abandon()
        self._answer = self._next = None

    def _take(self, length: int) -> bytes | None:
        """Return the next `length` bytes if they are whole checksum blocks of the current reply.

        Otherwise, read the next data into the buffer `_rest` and return None.
        """
        if self.position >= self._sealed_end:
            self._tail = self._tail or self._stream(self.position, self._end)
            self._rest = next(self._tail)
            return None
        for _ in range(MOVES_MAX):
            try:
                return self._take_sealed(length)
            except ExtentMoved:
                self._abandon()
                self._table.fetch(self.position)
        return self._take_sealed(length)

    def _take_sealed(self, length: int) -> bytes | None:
        answer = self._current_reply()
        extent, at = answer.located.extent, answer.position
        wanted = extent.chunk_offset + self.position - answer.located.offset
        stop = min(answer.end, extent.chunk_offset + extent.length)
        if length and at == wanted and at + length <= stop and (not length % BLOCK_SIZE or at + length == answer.end):
            data = self._blocks(answer, length)
            self.position += length
            return data
        blocks = self._blocks(answer, min(PIECE_SIZE, answer.end - at))
        self._rest = memoryview(blocks)[wanted - at : stop - at]
        return None

    # --- replies ----------------------------------------------------------------------------------------------

    def _current_reply(self) -> _Answer:
        """Return the server reply that holds the next bytes; near its end, send the request for the following range."""
        answer = self._answer
        if answer is None or answer.position == answer.end:
            answer, self._next = self._next or self._ask(self.position), None
            self._answer = answer
        if self._next is None and answer.end - answer.position <= AHEAD_SIZE:
            extent = answer.located.extent
            after = answer.located.offset + min(answer.end - extent.chunk_offset, extent.length)
            if after < self._sealed_end:
                self._next = self._ask(after)
        return answer

    def _ask(self, position: int) -> _Answer:
        """Request the blocks from file offset `position`, unless they are available without the network."""
        located = self._table.find(position)
        extent = located.extent
        chunk_position = extent.chunk_offset + position - located.offset
        start = chunk_position - chunk_position % BLOCK_SIZE
        wanted = min(extent.length, self._sealed_end - located.offset)
        stop = min(extent.chunk_offset + wanted, start + self._answer_size)
        share = ANSWERS_SIZE_MAX // max(1, len(self._reader.ahead))  # limits the load and memory use on the servers
        is_slow = time.monotonic() < self._reader.link.slow_until_s  # the reader may not want all that is requested
        self._answer_size = min(ANSWER_SIZE_MIN if is_slow else ANSWER_SIZE_MAX, share, 2 * self._answer_size)
        end = min(extent.chunk_length, stop + -stop % BLOCK_SIZE)
        asked = self._reader.ask(located, start, end - start)
        return _Answer(located, start, end, start, asked, self._reader.stall_s(), self._reader)

    def _blocks(self, answer: _Answer, size: int) -> bytes:
        """Return the next verified blocks of a reply."""
        asked, length = answer.asked, answer.end - answer.start
        if asked is not None and not answer.checksums:
            hedge_deadline = Deadline(asked.at_s + self._reader.patience_s(length))
            if not asked.channel.wait_readable(hedge_deadline):
                answer.asked = None
                answer.content = self._read(answer, length, asked)
        if answer.content:
            skip = answer.position - answer.start
            data = answer.content[skip : skip + size]
        elif answer.asked is None:
            data = self._read(answer, size)
        else:
            try:
                data = answer.receive(answer.asked, size)
            except DfsError as error:  # the slow path retries, and reports a persistent error
                if isinstance(error, DeadlineExceeded):
                    self._reader.stalled(answer.asked.server)
                answer.abandon()
                data = self._read(answer, size)
            except BaseException:
                answer.abandon()
                raise
        answer.position += size
        if answer.asked is not None and answer.position == answer.end:
            self._reader.answered(answer.asked, length)
            answer.asked = None
        return data

    def _read(self, answer: _Answer, size: int, asked: Asked | None = None) -> bytes:
        """Read the next blocks with failover and retries. `asked` is a request already sent whose reply is late."""
        located, at = answer.located, answer.position

        def read(view: memoryview) -> None:
            reading = BlockReading(located.plan_blocks(at, size), Cancellation(), IntoMemory(at, view), asked)
            self._reader.read(reading, relocate=located.caching(self._relocate), path=self._path)

        return filled(size, read)


class _Memory(io.BytesIO):
    """Unlike a `bytearray`, it is not zeroed while other threads wait for the GIL."""

    def close(self) -> None:
        """Do nothing. The finalizer calls this, and would fail while the traceback of a failed read has a view."""


def filled(length: int, fill: Callable[[memoryview], None]) -> bytes:
    """Return `length` bytes written by `fill`, without copying them."""
    memory = _Memory(bytes(length))
    with memory.getbuffer() as view:
        fill(view)
    return memory.getvalue()
