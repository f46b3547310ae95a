"""The memory that all open files of a mount share: the budget for dirty data, and the buffers for reads."""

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
    """Thread-safe."""

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._size = 0
        self._lock = threading.Lock()
        self._blocks: OrderedDict[object, Block] = OrderedDict()  # by owner, oldest first
        self.read_buffers = BufferPool(WRITE_SIZE_MAX, READ_BUFFERS)

    def add(self, growth: int) -> None:
        """Account for more, or less, dirty data."""
        with self._lock:
            self._size += growth

    @property
    def is_full(self) -> bool:
        """Whether a writer must commit before it continues."""
        return self._size >= self._size_max

    @property
    def is_exhausted(self) -> bool:
        """Whether no more dirty data may be accepted, even for an immediate commit."""
        return self._size >= self._size_max + OVERDRAFT_SIZE

    def block(self, owner: object) -> Block | None:
        return self._blocks.get(owner)

    def set_block(self, owner: object, block: Block | None) -> None:
        """Replace or drop the readahead block of an owner. The oldest block gives way to a new one."""
        with self._lock:
            self._blocks.pop(owner, None)
            if block is not None:
                self._blocks[owner] = block
                if len(self._blocks) > BLOCKS_MAX:
                    self._blocks.popitem(last=False)
