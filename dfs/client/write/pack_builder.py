"""Lay out the content of small files in shared chunks, called packs."""

from collections.abc import Iterable

from dfs.net.parts import NewExtent
from dfs.rules.checksum import Buffer

Extents = tuple[NewExtent, ...]  # of one file: none if it is empty, otherwise one


class PackBuilder:
    """The data of one pack of at most `capacity` bytes. `number` is its index among the chunks of its commit."""

    __slots__ = ("_buffer", "_number", "_size")

    def __init__(self, capacity: int, number: int = 0) -> None:
        self._buffer = memoryview(bytearray(capacity))
        self._number = number
        self._size = 0

    @property
    def data(self) -> memoryview:
        return self._buffer[: self._size]

    def has_room(self, size: int) -> bool:
        return self._size + size <= len(self._buffer)

    def space(self, size: int) -> memoryview:
        """Return the next `size` free bytes, so that a file can be read into them without a copy."""
        return self._buffer[self._size : self._size + size]

    def take(self, size: int) -> Extents:
        """Add the file whose `size` bytes have been written into `space`."""
        offset, self._size = self._size, self._size + size
        return (NewExtent(self._number, offset, size),) if size else ()

    def add(self, content: Buffer) -> Extents:
        """Add a copy of a file's content, for which there must be room."""
        data = memoryview(content).cast("B")
        self.space(len(data))[:] = data
        return self.take(len(data))


def build_packs(
    contents: Iterable[Buffer], pack_size: int, inline_size_max: int = 0
) -> tuple[list[memoryview], list[Extents]]:
    """Return the chunks for the files of one commit, and the extents of each file. No file may exceed `pack_size`.

    Files fill the packs in order. One of up to `inline_size_max` bytes gets its own chunk, which can be stored inline.
    """
    views = [memoryview(content) for content in contents]
    left = sum(view.nbytes for view in views if view.nbytes > inline_size_max)  # bytes that still need a pack
    chunks: list[PackBuilder] = []
    placed: list[Extents] = []
    pack = PackBuilder(0)
    for view in views:
        if 0 < view.nbytes <= inline_size_max:
            chunks.append(PackBuilder(view.nbytes, len(chunks)))
            placed.append(chunks[-1].add(view))
            continue
        if not pack.has_room(view.nbytes):
            pack = PackBuilder(min(pack_size, left), len(chunks))
            chunks.append(pack)
        placed.append(pack.add(view))
        left -= view.nbytes
    return [chunk.data for chunk in chunks], placed
