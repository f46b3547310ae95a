"""Direct I/O (O_DIRECT), which moves large replicas between memory and a fast disk without the page cache.

It saves a copy and the allocation of pages, but each call waits for the disk. A slow disk needs the page cache, which
merges the writes of concurrent streams into long runs and serves the next read. Speed is measured, because virtual
disks do not report their kind reliably.
"""

import contextlib
import errno
import os
import threading
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from typing import Final
lazy import fcntl

from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import Clock
from dfs.system.files import opened_fd
from dfs.system.host import IS_LINUX

DIRECT_SIZE_MIN: Final = 4 * BLOCK_SIZE  # a shorter transfer costs more in latency than it saves
SPEED_MIN: Final = 300e6  # bytes per second; above that of any hard disk
SLOW_MAX: Final = 64  # writes below SPEED_MIN after which a disk counts as slow
FAST_WEIGHT: Final = 4  # slow writes that a fast one cancels, because a busy CPU also delays many writes
RETRY_COUNT: Final = 8  # slow writes after a pause that start the next one
PAUSE_S: Final = 60.0  # how long a disk that is slow, or refuses direct I/O, is written through the page cache
UNREAD_MAX: Final = 16_384  # remembered replicas per disk, about 2 MiB of memory


class DirectIo:
    """Decides which transfers of one disk bypass the page cache, and makes the writes. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._slow_count = 0
        self._ended_s = self._resumes_s = clock.monotonic()
        self._unread: OrderedDict[ChunkHandle, None] = OrderedDict()

    def write(self, fd: int, data: memoryview, offset: int) -> int:
        """Write a prefix of `data` directly, and return its size, which may be 0. May raise `OSError`.

        The caller writes the rest through the page cache. Only whole blocks are written, which satisfies any alignment
        of offsets and shares no page with the rest. The file still needs an fsync.
        """
        begun_s = self._clock.monotonic()
        if not IS_LINUX or len(data) < DIRECT_SIZE_MIN or begun_s < self._resumes_s:
            return 0
        try:
            fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
            size = os.pwrite(fd, data[: len(data) - len(data) % BLOCK_SIZE], offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._resumes_s = begun_s + PAUSE_S
            return 0
        finally:
            fcntl.fcntl(fd, fcntl.F_SETFL, 0)
        self._measure(size, begun_s)
        return size

    def _measure(self, size: int, begun_s: float) -> None:
        with self._lock:
            now_s = self._clock.monotonic()
            busy_s, self._ended_s = now_s - max(begun_s, self._ended_s), now_s  # concurrent writes count once
            self._slow_count = max(0, self._slow_count + (1 if busy_s > size / SPEED_MIN else -FAST_WEIGHT))
            if self._slow_count >= SLOW_MAX:
                self._slow_count, self._resumes_s = SLOW_MAX - RETRY_COUNT, now_s + PAUSE_S

    def add_unread(self, handle: ChunkHandle) -> None:
        """Remember that a new replica is not in the page cache."""
        with self._lock:
            self._unread[handle] = None
            if len(self._unread) > UNREAD_MAX:
                self._unread.popitem(last=False)

    def take_unread(self, handle: ChunkHandle) -> bool:
        """Return whether this is the first use of a replica that was written directly."""
        with self._lock:
            return self._unread.pop(handle, False) is None


def read_direct(fd: int, offset: int, length: int, buffer: memoryview) -> Iterator[memoryview]:
    """Yield a prefix of a block-aligned range of a file, in pieces that are valid until the next one.

    An error or the end of the file ends it early. The caller reads the rest through the page cache, which reports both.
    """
    end = offset + length
    # A descriptor of its own, because the flag would affect the other readers of `fd`.
    with contextlib.suppress(OSError), opened_fd(Path(f"/proc/self/fd/{fd}"), os.O_RDONLY | os.O_DIRECT) as direct:
        for start in range(offset, end, len(buffer)):
            size = min(len(buffer), end - start)
            if os.preadv(direct, [buffer[: size + -size % BLOCK_SIZE]], start) < size:
                return
            yield buffer[:size]
