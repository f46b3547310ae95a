"""Settings of glibc's malloc for servers. With another C library they have no effect."""

import ctypes
from typing import Final

ARENAS_MAX: Final = 2
REUSED_SIZE_MAX: Final = 8 * 2**20  # bytes of one allocation; a larger one is mapped and unmapped
RETAINED_SIZE_MAX: Final = 32 * 2**20  # free bytes at the top of an arena
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # malloc.h


def limit_arenas() -> None:
    """Limit the number of arenas. Call this before starting threads.

    glibc creates up to eight arenas per CPU, and each arena retains its peak allocation: in a chunk server with 200
    clients, such unused space was half of the memory. Two arenas are enough, because only the thread that holds the GIL
    allocates.
    """
    _set(_M_ARENA_MAX, ARENAS_MAX)


def retain_buffers() -> None:
    """Keep freed buffers of a few MiB for reuse. Otherwise each new one takes a page fault for every page."""
    _set(_M_MMAP_THRESHOLD, REUSED_SIZE_MAX)
    _set(_M_TRIM_THRESHOLD, RETAINED_SIZE_MAX)


def _set(parameter: int, value: int) -> None:
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError:  # musl
        return
    mallopt.restype = ctypes.c_int
    mallopt.argtypes = (ctypes.c_int, ctypes.c_int)
    mallopt(parameter, value)
