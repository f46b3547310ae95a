"""Stores the parts of one call in as few chunks as possible, and lists the extents that they form.

Short parts are copied one after another into a *shared* chunk. A long part gets chunks of its own.
"""

from collections.abc import Callable, Iterable
from typing import Final

from dfs.mount.buffers.dirty_ranges import Part
from dfs.mount.commit.commit_plan import Rules
from dfs.net.parts import HOLE_NUMBER, KEPT_NUMBER, NewChunk, NewExtent
from dfs.rules.small_data import PACK_SIZE

COPIED_SIZE_MAX: Final = 1024 * 1024  # a longer part gets chunks of its own, and is sent without being copied


def store_parts(
    parts: Iterable[Part], rules: Rules, chunk_size: int, store: Callable[[memoryview], NewChunk]
) -> tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]:
    """Store contiguous parts with `store`, which makes one chunk. A part of the base content becomes a kept extent."""
    packer = _Packer(chunk_size, store)
    for part in parts:
        if part.is_base:
            packer.extents.append(NewExtent(KEPT_NUMBER, offset=0, length=part.length))
        elif rules.is_hole(part):
            packer.extents.append(NewExtent(HOLE_NUMBER, offset=0, length=part.length))
        elif part.data is None:  # too few zeros for a hole
            packer.add_short(memoryview(bytes(part.length)))
        elif part.length > COPIED_SIZE_MAX:
            packer.add_long(part.data)
        else:
            packer.add_short(part.data)
    packer.store_shared_chunk()
    chunks = [packer.chunks[number] for number in range(packer.chunk_count)]
    return tuple(chunks), tuple(packer.extents)


class _Packer:
    """The chunks and extents of one call.

    An extent refers to its chunk by number. A chunk gets that number with its first extent, although a shared chunk is
    stored later, when it is full.
    """

    def __init__(self, chunk_size: int, store: Callable[[memoryview], NewChunk]) -> None:
        self._chunk_size = chunk_size
        self._store = store
        self.chunk_count = 0  # including the shared chunk that is not stored yet
        self.chunks: dict[int, NewChunk] = {}  # by number
        self.extents: list[NewExtent] = []
        self._shared_number = 0
        self._shared_size = 0
        self._shared_pieces: list[memoryview] = []

    def add_long(self, data: memoryview) -> None:
        """Store data in chunks of its own."""
        for start in range(0, len(data), self._chunk_size):
            piece = data[start : start + self._chunk_size]
            self.chunks[self.chunk_count] = self._store(piece)
            self.extents.append(NewExtent(self.chunk_count, offset=0, length=len(piece)))
            self.chunk_count += 1

    def add_short(self, data: memoryview) -> None:
        """Add data to the shared chunk, and continue in a new one whenever that is full."""
        size_max = min(self._chunk_size, PACK_SIZE)
        while data:
            if not self._shared_pieces:
                self._shared_number = self.chunk_count
                self.chunk_count += 1
            room = size_max - self._shared_size
            piece = data[:room]
            data = data[room:]
            start = self._shared_size
            if self.extents and self.extents[-1].chunk == self._shared_number:
                continued = self.extents.pop()  # a longer extent replaces it
                start = continued.offset
            self._shared_pieces.append(piece)
            self._shared_size += len(piece)
            self.extents.append(NewExtent(self._shared_number, offset=start, length=self._shared_size - start))
            if self._shared_size == size_max:
                self.store_shared_chunk()

    def store_shared_chunk(self) -> None:
        """Store the shared chunk, unless it is empty."""
        pieces = self._shared_pieces
        if not pieces:
            return
        data = pieces[0] if len(pieces) == 1 else memoryview(b"".join(pieces))
        self.chunks[self._shared_number] = self._store(data)
        self._shared_pieces = []
        self._shared_size = 0
