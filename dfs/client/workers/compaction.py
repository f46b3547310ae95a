"""The leader's compaction worker. It only copies data: the leader plans, allocates and commits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import msgspec

from dfs.checksum import BLOCK_SIZE
from dfs.client.filesystem import DfsClient
from dfs.client.local_files import PIECE_SIZE
from dfs.client.namespace import core_of
from dfs.client.parallel import Cancellation
from dfs.client.plan import ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.unpacking import GAP_MAX, read_blocks
from dfs.client.workers.entry import Leader, run_worker
from dfs.client.write.chunks import ChunkNotWritten, ChunkWriter, WriteTarget
from dfs.errors import DfsError
from dfs.ids import id_text
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.messages import ErrorReply
from dfs.net.parts import NewExtent

Placed = tuple[NewExtent, int]  # a range of a source chunk, and its offset in the new chunk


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
    by_chunk: dict[int, list[Placed]] = defaultdict(list)
    size = 0
    for extent in order.ranges:
        by_chunk[extent.chunk].append((extent, size))
        size += extent.length
    data, cancellation = memoryview(bytearray(size)), Cancellation()
    for number, placed in by_chunk.items():
        chunk = order.chunks[number]
        for run in _runs(placed):
            start = run[0][0].offset // BLOCK_SIZE * BLOCK_SIZE
            stop = run[-1][0].offset + run[-1][0].length
            blocks = range(start, min(stop + -stop % BLOCK_SIZE, chunk.length))
            try:
                read = read_blocks(reader, chunk, order.servers, blocks, f"chunk {id_text(chunk.handle)}", cancellation)
            except DfsError as error:
                return CopyResult(error=ErrorReply.of(error), unreadable=chunk.handle)
            for extent, position in run:
                data[position : position + extent.length] = read[extent.offset - start :][: extent.length]
    target = WriteTarget(order.handle, order.token, order.chain)
    try:
        return CopyResult(writer.write(target, _Buffer(data), lambda _sent: None, cancellation))
    except ChunkNotWritten as failure:
        return CopyResult(error=ErrorReply.of(failure.error), failed=failure.failed)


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
