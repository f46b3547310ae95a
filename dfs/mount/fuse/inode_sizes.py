"""Raises the size that the kernel has cached for a file, in ways that no concurrent write can undo.

FUSE has no notification that sets a size. The updates wait for running requests, so no request thread makes one.
"""

from __future__ import annotations

import errno
import mmap
import os
from typing import Final

from dfs.mount.fuse import protocol as k

_PROT_NONE: Final = 0


class InodeSizes:
    """The cached sizes of one mount, whose `/dev/fuse` descriptor is `fd`. Thread-safe."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def extend(self, node: int, size: int) -> None:
        """Raise the size to at least `size`, with a notification that stores the last byte in the page cache.

        The kernel extends the file before it copies the byte. The copy is made to fail, because it could overwrite a
        concurrent write, or a modified page of a mapping.
        """
        with mmap.mmap(-1, 1, prot=_PROT_NONE) as page, memoryview(page) as unreadable:
            try:
                os.writev(self._fd, k.store(node, unreadable, size - 1))
            except OSError as error:
                if error.errno not in (errno.EFAULT, errno.ENOENT):  # ENOENT: the kernel has nothing cached
                    raise
