"""Reads that take only what is in the page cache, and never wait for a disk. Only Linux has them."""

import errno
import os
import sys
from typing import Final

NO_WAIT: Final[int] = getattr(os, "RWF_NOWAIT", 0)  # 0 if the system lacks it

if sys.platform == "linux":
    read_with_flags = os.preadv
else:

    def read_with_flags(_fd: int, _buffers: list[memoryview], _offset: int, _flags: int, /) -> int:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
