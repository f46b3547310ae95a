"""Reads the committed bytes of an open file, and finds its holes.

To *locate* a file is to ask the masters where the extents of its current revision are. The result is a `DfsFile`, which
reads that one revision. It locates further ranges as needed, and raises `Conflict` if another client has replaced the
revision by then. The reader then continues with the current one.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from dfs.client.read.open_file import DfsFile
from dfs.errors import Conflict
from dfs.mount.buffers.dirty_ranges import Range
from dfs.mount.buffers.memory import Block, Memory
from dfs.mount.commit.commit_plan import CONFLICTS_MAX
from dfs.mount.remote.client import skip_run, status_of
from dfs.mount.status import GrowingStatus, revision_of
from dfs.net.parts import FileStatus

BLOCK_SIZE: Final = 512 * 1024  # readahead for small sequential reads that bypass the page cache
HOLE_ALIGNMENT: Final = 4096  # holes are reported in whole blocks, as QEMU requires


class Locate(Protocol):
    """Opens the current revision of the file, and locates a range of it.

    With `retain`, the leader keeps that revision readable even if the file changes, which avoids the next `Conflict`.
    """

    def __call__(self, offset: int, size: int, *, retain: bool = False) -> DfsFile: ...


class Reader:
    """Reads one open file from the cluster. Its owner, `Content`, adds the uncommitted changes.

    `file` is None until the file is located. It has the revision on which those changes lie (the *base*), or a later
    one. The lock of the file's `Layers` guards `file` and `newest_revision`.
    """

    def __init__(self, locate: Locate, memory: Memory, file: DfsFile | None) -> None:
        self._locate = locate
        self._memory = memory
        self._next_offset = 0  # where a sequential read continues
        self.file = file
        self.newest_revision = 0  # the highest revision that the masters have reported

    @property
    def is_growing(self) -> bool:
        """Whether the file had an open tail, a chunk that takes record appends, when it was located."""
        file = self.file
        return file is not None and isinstance(status_of(file), GrowingStatus)

    def offer(self, file: DfsFile, base: FileStatus) -> None:
        """Use a file that was just located, unless a later revision is known."""
        known = base if self.file is None else self.file.status
        if revision_of(file.status) >= max(revision_of(base), revision_of(known)):
            self.file = file

    def read(self, file: DfsFile, view: memoryview, offset: int, wanted: list[Range], *, is_direct: bool) -> None:
        """Read the `wanted` ranges into `view`, which starts at the file offset `offset`.

        `is_direct`: the read bypasses the page cache, so the kernel does not read ahead.
        """
        is_sequential = offset == self._next_offset
        self._next_offset = offset + len(view)
        for start, length in wanted:
            part = view[start - offset : start - offset + length]
            reads_ahead = is_direct and is_sequential and length < BLOCK_SIZE
            for attempt in range(1, CONFLICTS_MAX + 1):
                try:
                    read_size = self._read_ahead(file, start, part) if reads_ahead else file.readinto_at(start, part)
                    break
                except Conflict:  # the file had to locate an extent, and its revision has been replaced
                    if attempt == CONFLICTS_MAX:
                        raise
                    # A busy writer could interrupt every attempt, so retain the revision after the second conflict.
                    file = self._locate(start, BLOCK_SIZE if reads_ahead else length, retain=attempt > 1)
            part[read_size:] = bytes(length - read_size)  # zeros, if another client has truncated the file

    def _read_ahead(self, file: DfsFile, start: int, part: memoryview) -> int:
        """Read like `readinto_at`, through the readahead block. The revision of a `DfsFile` is immutable."""
        end = start + len(part)
        block = self._memory.block(self)
        if block is None or block.file is not file or start < block.offset or end > block.offset + len(block.data):
            block = Block(file, start, file.read_at(start, BLOCK_SIZE))  # the old block lacks some of these bytes
            self._memory.set_block(self, block)
        found = memoryview(block.data)[start - block.offset : end - block.offset]
        part[: len(found)] = found
        return len(found)

    def seek(self, offset: int, *, to_hole: bool) -> int | None:
        """Return the first offset from `offset` on that is in a hole, or in data; at most the size of the file.

        Return None if the file changes too often to be searched.
        """
        file = self.file or self._locate(offset, 1)
        for _ in range(CONFLICTS_MAX):
            with suppress(Conflict):  # its revision has been replaced
                skip_holes = partial(skip_run, file, of_holes=True)
                skip_data = partial(skip_run, file, of_holes=False)
                return aligned_seek(skip_holes, skip_data, offset, file.size, to_hole=to_hole)
            file = self._locate(offset, 1, retain=True)
        return None

    def close(self) -> None:
        self._memory.set_block(self, None)


def aligned_seek(
    skip_holes: Callable[[int], int], skip_data: Callable[[int], int], offset: int, size: int, *, to_hole: bool
) -> int:
    """Find the next hole or data as a file system with blocks does: a block that has any data counts as data.

    `skip_holes` returns the first offset with data from a given one on, and `skip_data` the first one in a hole.
    """
    block = offset // HOLE_ALIGNMENT * HOLE_ALIGNMENT
    while block < size:
        data = skip_holes(block)
        data_block = size if data >= size else data // HOLE_ALIGNMENT * HOLE_ALIGNMENT
        if not to_hole:
            return max(offset, data_block)
        if data_block > block:  # `block` has no data
            return max(offset, block)
        end = skip_data(data)
        block = (end + HOLE_ALIGNMENT - 1) // HOLE_ALIGNMENT * HOLE_ALIGNMENT  # the first block after that data
    return size
