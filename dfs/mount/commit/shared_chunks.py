"""Stores the parts of one call in as few chunks as possible, and lists the extents that they form."""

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
    content = _Content(chunk_size, store)
    for part in parts:
        if part.is_base or rules.is_hole(part):
            content.extents.append(NewExtent(KEPT_NUMBER if part.is_base else HOLE_NUMBER, 0, part.length))
        elif part.data is not None and part.length > COPIED_SIZE_MAX:
            content.add_long(part.data)
        else:
            content.add_short(memoryview(bytes(part.length)) if part.data is None else part.data)
    content.flush()
    return tuple(content.chunks[number] for number in range(content.count)), tuple(content.extents)


class _Content:
    """A chunk gets its number with its first extent. A shared chunk is stored later, when it is full."""

    def __init__(self, chunk_size: int, store: Callable[[memoryview], NewChunk]) -> None:
        self._chunk_size, self._store = chunk_size, store
        self.count = 0
        self.chunks: dict[int, NewChunk] = {}
        self.extents: list[NewExtent] = []
        self._shared_number, self._shared_size = 0, 0
        self._shared: list[memoryview] = []

    def add_long(self, data: memoryview) -> None:
        for start in range(0, len(data), self._chunk_size):
            piece = data[start : start + self._chunk_size]
            self.chunks[self.count] = self._store(piece)
            self.extents.append(NewExtent(self.count, 0, len(piece)))
            self.count += 1

    def add_short(self, data: memoryview) -> None:
        size_max = min(self._chunk_size, PACK_SIZE)
        while data:
            if not self._shared:
                self._shared_number, self.count = self.count, self.count + 1
            room = size_max - self._shared_size
            piece, data = data[:room], data[room:]
            start = self._shared_size
            if self.extents and self.extents[-1].chunk == self._shared_number:
                start = self.extents.pop().offset  # the piece continues that extent
            self._shared.append(piece)
            self._shared_size += len(piece)
            self.extents.append(NewExtent(self._shared_number, start, self._shared_size - start))
            if self._shared_size == size_max:
                self.flush()

    def flush(self) -> None:
        if self._shared:
            data = self._shared[0] if len(self._shared) == 1 else memoryview(b"".join(self._shared))
            self.chunks[self._shared_number] = self._store(data)
            self._shared, self._shared_size = [], 0
