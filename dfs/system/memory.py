"""Large buffers that are returned to the kernel when they are freed."""

import contextlib
import mmap
import sys


def map_memory(size: int) -> mmap.mmap:
    """Allocate private memory, in huge pages if possible: small page faults would be the largest cost of a write."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size)
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # the kernel has no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
