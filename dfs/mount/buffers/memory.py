"""The memory that all open files of a mount share: the budget for dirty data, and the buffers for reads.

Dirty data is limited in two stages. At the configured limit, memory is *full*: a writer must commit its file before it
continues. Up to `OVERDRAFT_SIZE` more bytes are accepted for such immediate commits. Beyond that, memory is
*exhausted*, and writes are refused.
"""

import threading
from collections import OrderedDict
from typing import Final, NamedTuple

from dfs.client.read.open_file import DfsFile
from dfs.mount.fuse.protocol import WRITE_SIZE_MAX
from dfs.net.blocking.stream import BufferPool

READ_BUFFERS: Final = 8  # reusable reply buffers; the kernel keeps two readahead requests in flight per file
BLOCKS_MAX: Final = 32  # readahead blocks of all files
OVERDRAFT_SIZE: Final = 64 * 1024 * 1024  # dirty bytes beyond the limit, for files that are committed at each write


class Block(NamedTuple):
    """Bytes that were read ahead from one revision of a file."""

    file: DfsFile
    offset: int
    data: bytes


class Memory:
    """Counts the dirty data of a mount against its limit `size_max`, and holds its read buffers. Thread-safe."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._size = 0  # of all dirty data
        self._failed: dict[object, int] = {}  # by file: the part of `_size` that it held when its commit failed
        self._failed_size = 0  # their sum
        self._lock = threading.Lock()
        self._blocks: OrderedDict[object, Block] = OrderedDict()  # by owner, which is a reader; oldest first
        self.read_buffers = BufferPool(WRITE_SIZE_MAX, READ_BUFFERS)

    def add(self, growth: int) -> None:
        """Account for more, or less, dirty data."""
        with self._lock:
            self._size += growth

    def set_failed(self, file: object, size: int) -> None:
        """Record how much of the dirty data belongs to a file whose commit has failed."""
        with self._lock:
            previous_size = self._failed.pop(file, 0)
            self._failed_size += size - previous_size
            if size:
                self._failed[file] = size

    @property
    def is_scarce(self) -> bool:
        """Whether failed commits hold half of the memory."""
        return 2 * self._failed_size >= self._size_max

    @property
    def is_full(self) -> bool:
        """Whether a writer must commit before it continues.

        That is normally so at the limit. But if failed commits hold all of it, every write to another file would need a
        commit. Those files may therefore still buffer `reserve` bytes in total, which come out of the overdraft.
        """
        if self._size < self._size_max:
            return False
        reserve = min(self._size_max, OVERDRAFT_SIZE) // 2
        failed_size = min(self._failed_size, self._size_max)
        return self._size >= failed_size + reserve

    @property
    def is_nearly_exhausted(self) -> bool:
        """Whether so little of the overdraft is left that a program could empty a file and then fail to refill it."""
        return self._size >= self._size_max + OVERDRAFT_SIZE * 3 // 4

    @property
    def is_exhausted(self) -> bool:
        """Whether no more dirty data may be accepted, even for an immediate commit."""
        return self._size >= self._size_max + OVERDRAFT_SIZE

    def block(self, owner: object) -> Block | None:
        """Return the readahead block of an owner, if it has one."""
        return self._blocks.get(owner)

    def set_block(self, owner: object, block: Block | None) -> None:
        """Replace or drop the readahead block of an owner. The oldest block gives way to a new one."""
        with self._lock:
            self._blocks.pop(owner, None)
            if block is not None:
                self._blocks[owner] = block
                if len(self._blocks) > BLOCKS_MAX:
                    self._blocks.popitem(last=False)
