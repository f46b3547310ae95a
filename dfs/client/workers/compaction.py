"""The leader's compaction worker. It only copies data: the leader plans, allocates and commits."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.client.core import core_of
from dfs.client.filesystem import DfsClient
from dfs.client.local_files import PIECE_SIZE
from dfs.client.parallel import Cancellation
from dfs.client.plan import ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.unpacking import GAP_MAX, read_blocks
from dfs.client.workers.entry import Leader, run_worker
from dfs.client.write.chunks import ChunkNotWritten, ChunkWriter, WriteTarget
from dfs.errors import DfsError
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.messages import ErrorReply
from dfs.net.parts import NewExtent
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import id_text
from dfs.runtime.clock import Deadline

SALVAGE_S: Final = 120.0  # spent on reading one damaged chunk; a later pass tries the rest

Placed = tuple[NewExtent, int]  # a range of a source chunk, and its offset in the new chunk
Read = Callable[[int, int, int], memoryview]  # the number of a source chunk, start and stop; raises `_Unreadable`


class _Unreadable(Exception):
    def __init__(self, number: int, error: DfsError) -> None:
        super().__init__(error.message)
        self.number, self.error = number, error


@dataclass(frozen=True, slots=True)
class _Buffer:
    data: memoryview

    @property
    def length(self) -> int:
        return len(self.data)

    def pieces(self) -> Iterator[memoryview]:
        return (self.data[start : start + PIECE_SIZE] for start in range(0, len(self.data), PIECE_SIZE))


def copy(reader: ReplicaReader, writer: ChunkWriter, order: CopyOrder) -> CopyResult:
    """Read and verify the ranges of an order, and store them as one chunk."""
    cancellation = Cancellation()

    def read(number: int, start: int, stop: int) -> memoryview:
        chunk = order.chunks[number]
        blocks = range(start - start % BLOCK_SIZE, min(stop + -stop % BLOCK_SIZE, chunk.length))
        try:
            data = read_blocks(reader, chunk, order.servers, blocks, f"chunk {id_text(chunk.handle)}", cancellation)
        except DfsError as error:
            raise _Unreadable(number, error) from None
        return data[start - blocks.start : stop - blocks.start]

    try:
        data, ranges = _salvaged(read, order.ranges) if order.is_salvage else (_gathered(read, order.ranges), ())
    except _Unreadable as failure:
        return CopyResult(error=ErrorReply.of(failure.error), unreadable=order.chunks[failure.number].handle)
    target = WriteTarget(order.handle, order.token, order.chain)
    try:
        return CopyResult(writer.write(target, _Buffer(data), lambda _sent: None, cancellation), ranges=ranges)
    except ChunkNotWritten as failure:
        return CopyResult(error=ErrorReply.of(failure.error), failed=failure.failed)


def _gathered(read: Read, ranges: Sequence[NewExtent]) -> memoryview:
    by_chunk: dict[int, list[Placed]] = defaultdict(list)
    size = 0
    for extent in ranges:
        by_chunk[extent.chunk].append((extent, size))
        size += extent.length
    data = memoryview(bytearray(size))
    for number, placed in by_chunk.items():
        for run in _runs(placed):
            start = run[0][0].offset
            found = read(number, start, run[-1][0].offset + run[-1][0].length)
            for extent, position in run:
                data[position : position + extent.length] = found[extent.offset - start :][: extent.length]
    return data


def _salvaged(read: Read, ranges: Sequence[NewExtent]) -> tuple[memoryview, tuple[NewExtent, ...]]:
    """Return the readable bytes of the ranges, and their origin. A range that fails is halved, down to a block."""
    data, found, pending = bytearray(), list[NewExtent](), list(reversed(ranges))
    deadline, failure = Deadline.after(SALVAGE_S), None
    while pending and not (deadline.has_passed and (found or failure)):
        extent = pending.pop()
        start, stop = extent.offset, extent.offset + extent.length
        try:
            data += read(extent.chunk, start, stop)
        except _Unreadable as error:
            first, last, failure = start // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE, error
            if first < last:
                middle = (first + last + 1) // 2 * BLOCK_SIZE
                pending += (
                    NewExtent(extent.chunk, middle, stop - middle),
                    NewExtent(extent.chunk, start, middle - start),
                )
        else:
            found.append(extent)
    if failure is not None and not found:
        raise failure
    return memoryview(data), tuple(found)


def _runs(placed: Sequence[Placed]) -> list[list[Placed]]:
    """Group the disjoint ranges of one chunk that are close enough to be read with one request."""
    runs: list[list[Placed]] = []
    stop = 0
    for extent, position in sorted(placed, key=lambda item: item[0].offset):
        if not runs or extent.offset > stop + GAP_MAX:
            runs.append([])
        runs[-1].append((extent, position))
        stop = extent.offset + extent.length
    return runs


def main(client: DfsClient, leader: Leader) -> None:
    core = core_of(client)
    reader, writer = core.reader, ChunkWriter(core.pool, ServerHealth())
    while True:
        order = msgspec.msgpack.decode(leader.receive(), type=CopyOrder)
        leader.send(msgspec.msgpack.encode(copy(reader, writer, order)))


if __name__ == "__main__":
    run_worker(main)
