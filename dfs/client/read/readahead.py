"""The bytes of an open file from one place on, for whoever reads it in order.

A server is asked for much at once, and its answer is taken bit by bit, as the caller reads. The next request is sent
before an answer ends. So servers, and the buffers of the system, work ahead without a thread: handing over between
threads, and copying what they read, would cost as much as the network.

This is the short way. What does not come soon, or is not right, is left to `ReplicaReader.read`.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dfs.checksum import BLOCK_SIZE, CRC_SIZE, block_count, first_bad_block
from dfs.client.parallel import Cancellation
from dfs.client.plan import Located, Relocate
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.requests import Asked, BlockReading, IntoMemory, check_blocks, corrupt
from dfs.clock import Deadline
from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.blocking import expect
from dfs.net.messages import ReadChunkReply

if TYPE_CHECKING:
    from dfs.client.open_file import ExtentTable

ANSWER_SIZE_MIN: Final = 1024 * 1024  # bytes asked for at first: many readers want the head of a file only
ANSWER_SIZE_MAX: Final = 8 * 1024 * 1024  # in the end: the system's buffers take about as much
ANSWERS_SIZE_MAX: Final = 32 * ANSWER_SIZE_MAX  # the same for all open files of a client, which may rest half read
AHEAD_SIZE: Final = 1024 * 1024  # the next answer is asked for when so much of one is left
PIECE_SIZE: Final = 256 * 1024  # bytes taken at once for who reads in other steps: the processor's cache keeps them

Stream = Callable[[int, int], Iterator[memoryview]]  # the bytes [start, end) of the version


@dataclass(slots=True)
class _Answer:
    """Blocks [`start`, `end`) of a chunk, of which those from `position` on are still to be taken."""

    located: Located
    start: int
    end: int
    position: int
    asked: Asked | None  # who sends them; None: nobody does
    stall_s: float  # a server that gives nothing for so long is left for another one
    checksums: bytes = b""  # of all its blocks, once it has begun
    content: bytes = b""  # all of it, when it was read the long way

    def receive(self, asked: Asked, size: int) -> bytes:
        """Return the next blocks as they come from a server; raise when they do not, or are wrong."""
        extent, address = self.located.extent, asked.server.address
        deadline = Deadline.after(self.stall_s)
        if self.checksums:
            data = asked.channel.receive_bytes(size, deadline)
        else:
            received = asked.channel.receive(deadline)
            reply = expect(received.message, ReadChunkReply)
            check_blocks(extent, address, (self.start, self.end), reply, received.payload_size)
            self.checksums = reply.checksums
            data = filled(size, lambda view: asked.channel.receive_into(view, deadline))  # some came with the head
        first = (self.position - self.start) // BLOCK_SIZE * CRC_SIZE
        bad = first_bad_block(data, self.checksums[first : first + block_count(size) * CRC_SIZE])
        if bad is not None:
            raise corrupt(extent, address, self.position + bad * BLOCK_SIZE)
        return data

    def leave(self) -> None:
        """Give up what a server still has to say."""
        if self.asked is not None:
            self.asked.channel.close()
            self.asked = None


class ReadAhead:
    """Used by one thread at a time. `position`: of the next byte in the file."""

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
        """`span`: the bytes of the file that may be wanted; those behind `sealed_size` are read by `stream`."""
        self._table = table
        self._reader = reader
        self.position, self._end = span.start, span.stop
        self._sealed_end = min(span.stop, sealed_size)
        self._stream = stream
        self._relocate = relocate
        self._path = path
        self._answer_size, self._answer_size_max = ANSWER_SIZE_MIN, ANSWER_SIZE_MAX
        self._answer: _Answer | None = None
        self._next: _Answer | None = None
        self._tail: Iterator[memoryview] | None = None
        self._rest = memoryview(b"")  # verified bytes from the position on
        reader.ahead.add(self)

    def read(self, length: int) -> bytes:
        """Return the next `length` bytes, which must all be in the span."""
        if not self._rest and length and (whole := self._take(length)) is not None:
            return whole
        return filled(length, self.fill)

    def fill(self, view: memoryview) -> None:
        """Bring the next bytes, which must all be in the span."""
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
        """Give up what was asked for; again is harmless."""
        self._reader.ahead.discard(self)
        for answer in (self._answer, self._next):
            if answer is not None:
                answer.leave()
        self._answer = self._next = None
        if (close := getattr(self._tail, "close", None)) is not None:
            close()

    def _take(self, length: int) -> bytes | None:
        """Return the next `length` bytes if they come as whole blocks; None: the next ones, many or few, are in
        `_rest`."""
        if self.position >= self._sealed_end:
            self._tail = self._tail or self._stream(self.position, self._end)
            self._rest = next(self._tail)
            return None
        answer = self._present()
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

    # --- answers ----------------------------------------------------------------------------------------------

    def _present(self) -> _Answer:
        """Return the answer with the next bytes, and see to it that the one after it is asked for in time."""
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
        """Ask for the blocks from a place in the file on, unless they are had otherwise."""
        located = self._table.find(position)
        assert located is not None, "extents end before the sealed size"
        extent = located.extent
        place = extent.chunk_offset + position - located.offset
        start = place - place % BLOCK_SIZE
        wanted = min(extent.length, self._sealed_end - located.offset)
        stop = min(extent.chunk_offset + wanted, start + self._answer_size)
        share = ANSWERS_SIZE_MAX // max(1, len(self._reader.ahead))  # more would keep servers, and their memory, busy
        self._answer_size = min(self._answer_size_max, share, 2 * self._answer_size)
        end = min(extent.chunk_length, stop + -stop % BLOCK_SIZE)
        asked = self._reader.ask(located, start, end - start)
        return _Answer(located, start, end, start, asked, self._reader.stall_s())

    def _blocks(self, answer: _Answer, size: int) -> bytes:
        """Return the next blocks of an answer, verified."""
        asked, length = answer.asked, answer.end - answer.start
        if asked is not None and not answer.checksums:
            patience = Deadline(asked.at_s + self._reader.patience_s(length))
            if not asked.channel.wait_readable(patience):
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
            except DfsError as error:  # the long way meets the same, and reports it
                if isinstance(error, DeadlineExceeded):  # over a slow network less comes in time
                    self._answer_size = self._answer_size_max = ANSWER_SIZE_MIN
                    self._reader.stalled(answer.asked.server)
                answer.leave()
                data = self._read(answer, size)
            except BaseException:
                answer.leave()
                raise
        answer.position += size
        if answer.asked is not None and answer.position == answer.end:
            self._reader.answered(answer.asked)
            answer.asked = None
        return data

    def _read(self, answer: _Answer, size: int, asked: Asked | None = None) -> bytes:
        """Return the next blocks from wherever they can be had. A server that is late with them is `asked` already, and
        gets a rival."""
        located, at = answer.located, answer.position

        def read(view: memoryview) -> None:
            reading = BlockReading(located.plan(at, size), Cancellation(), IntoMemory(at, view), asked)
            self._reader.read(reading, relocate=located.noting(self._relocate), path=self._path)

        return filled(size, read)


def filled(length: int, fill: Callable[[memoryview], None]) -> bytes:
    """Return `length` bytes that `fill` wrote, without a copy."""
    memory = io.BytesIO(bytes(length))
    with memory.getbuffer() as view:
        fill(view)
    return memory.getvalue()
