"""Upload a sparse file without its holes.

The data between the holes is concatenated and stored in full-size chunks, so many small data ranges do not produce many
small chunks. The extents of the commit put the holes back. Offsets and lengths are in bytes.
"""

import heapq
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

from dfs.client.local_files import PIECE_SIZE, SourceFile
from dfs.net.parts import HOLE_NUMBER, NewExtent

HOLE_SIZE_MIN: Final = (
    64 * 1024
)  # a smaller hole is stored as zeros; it is not worth two extents in the masters' memory
HOLES_MAX: Final = 8192  # per file; uses a sixteenth of the extent limit, which leaves room for writes and hard links


def select_holes(holes: Iterable[range], fraction: float = 1.0) -> list[range]:
    """Return the largest holes, in file order: at most `HOLES_MAX` times the `fraction` of the file being uploaded."""
    large = (hole for hole in holes if len(hole) >= HOLE_SIZE_MIN)
    return sorted(heapq.nlargest(max(1, int(HOLES_MAX * fraction)), large, key=len), key=lambda hole: hole.start)


def extents_around(holes: Sequence[range], chunk_lengths: Sequence[int]) -> tuple[NewExtent, ...]:
    """Return the extents of a file whose data is the concatenation of the chunks and which has the given holes."""
    extents: list[NewExtent] = []
    position = next_hole = 0
    for number, length in enumerate(chunk_lengths):
        offset = 0
        while offset < length:
            until_hole = holes[next_hole].start - position if next_hole < len(holes) else length
            if until_hole:
                extents.append(NewExtent(number, offset, min(until_hole, length - offset)))
                offset += extents[-1].length
            else:
                extents.append(NewExtent(HOLE_NUMBER, 0, len(holes[next_hole])))
                next_hole += 1
            position += extents[-1].length
    return (*extents, *(NewExtent(HOLE_NUMBER, 0, len(hole)) for hole in holes[next_hole:]))


class FileData:
    """The content of a local file with its holes removed. Thread-safe."""

    def __init__(self, file: SourceFile, holes: Sequence[range]) -> None:
        self._file = file
        starts, stops = [0, *(hole.stop for hole in holes)], [*(hole.start for hole in holes), file.size]
        self._ranges = [data for data in map(range, starts, stops, strict=False) if data]
        self._offsets: list[int] = []  # of each range, in the concatenated data
        self.size = 0
        for data in self._ranges:
            self._offsets.append(self.size)
            self.size += len(data)

    def pieces(self, offset: int, length: int) -> Iterator[memoryview]:
        """Yield a range of the file's data, in which offsets skip the holes, in buffers each valid until the next."""
        buffer = memoryview(bytearray(min(PIECE_SIZE, length)))
        for start in range(offset, offset + length, PIECE_SIZE):
            piece = buffer[: min(PIECE_SIZE, offset + length - start)]
            self._read_into(piece, start)
            yield piece

    def locate(self, offset: int, length: int) -> tuple[range, list[range]]:
        """Return the range of the file that a range of its data spans, and the holes in it, counted from its start."""
        first, last = (bisect_right(self._offsets, at) - 1 for at in (offset, offset + length - 1))
        start = self._ranges[first][offset - self._offsets[first]]
        stop = self._ranges[last][offset + length - 1 - self._offsets[last]] + 1
        between = pairwise(self._ranges[first : last + 1])
        return range(start, stop), [range(before.stop - start, after.start - start) for before, after in between]

    def _read_into(self, view: memoryview, offset: int) -> None:
        while view:
            index = bisect_right(self._offsets, offset) - 1
            data = self._ranges[index][offset - self._offsets[index] :][: len(view)]
            self._file.read_into(view[: len(data)], data.start)
            view, offset = view[len(data) :], offset + len(data)
