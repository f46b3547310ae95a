"""A cache of open replica files and their checksum lists, so that reading a hot chunk needs no path lookup."""

import os
import threading
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path

from dfs.chunk.storage.layout import Footer
from dfs.rules.checksum import BLOCK_SIZE, EdgeChecksumCache

FD_CACHE_MAX = 256  # open replicas; each 64 MiB replica holds 4 KiB of checksums in memory


def path_exists(path: Path) -> bool:
    """Return whether a path exists. Unlike in `presence.exists`, every error but ENOENT is a disk failure."""
    try:
        path.lstat()
    except FileNotFoundError:
        return False
    return True


class OpenFile:
    """A reference-counted file descriptor, closed when it has been evicted and its last reader releases it."""

    __slots__ = ("fd", "is_cached", "readers")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.readers = 1
        self.is_cached = True


class OpenReplica(OpenFile):
    """An open replica that has a file to itself, unlike small replicas, which share files.

    Implements dfs.chunk.storage.replicas.ReplicaReader.
    """

    __slots__ = ("_cache", "data", "edges", "footer", "is_shared", "start", "unread_size")

    def __init__(self, cache: DescriptorCache[OpenReplica], fd: int, footer: Footer) -> None:
        super().__init__(fd)
        self._cache = cache
        self.footer = footer
        self.start = 0
        self.is_shared = False
        self.unread_size = 0  # bytes left of the first read of a replica that was written with direct I/O
        self.data: bytes | None = None
        self.edges: EdgeChecksumCache | None = EdgeChecksumCache(footer.length, footer.checksums)

    def defer_hand_over(self) -> bool:
        """Return whether a local client must read through the server, because this is the replica's first read.

        The client's lookups in the page cache would start readahead, which is slower than a direct read. Each call
        counts as the read of a block, so that small reads also get the descriptor eventually.
        """
        self.unread_size -= BLOCK_SIZE
        return self.unread_size > 0

    def __enter__(self) -> OpenReplica:
        return self

    def __exit__(self, *_error: object) -> None:
        self._cache.release(self)


class DescriptorCache[FileT: OpenFile]:
    """An LRU cache of open replica files. An evicted file stays open until its last reader releases it.

    The key is a chunk handle, or the number of a volume (a file that packs many small replicas).
    """

    def __init__(self, size_max: int) -> None:
        self._size_max = size_max
        self._lock = threading.Lock()
        self._kept: OrderedDict[bytes | int, FileT] = OrderedDict()

    def get(self, key: bytes | int) -> FileT | None:
        """Return the cached file with its reference count incremented, or None."""
        if key not in self._kept:  # lock-free fast path: most small replicas have no file of their own
            return None
        with self._lock:
            found = self._kept.get(key)
            if found is not None:
                self._kept.move_to_end(key)
                found.readers += 1
            return found

    def put(self, key: bytes | int, opened: FileT, is_current: Callable[[], bool]) -> FileT:
        """Cache a newly opened file that has one reader, and return it.

        The file is returned without being cached if another thread cached the key first, or if `is_current` returns
        false because the file was removed while it was being opened. `is_current` is called under the lock.
        """
        oldest: FileT | None = None
        with self._lock:
            opened.is_cached = key not in self._kept and is_current()
            if opened.is_cached:
                self._kept[key] = opened
                if len(self._kept) > self._size_max:
                    _, oldest = self._kept.popitem(last=False)
                    oldest.is_cached = False
                    oldest.readers += 1
        if oldest is not None:
            self.release(oldest)
        return opened

    def evict(self, key: bytes | int) -> None:
        """Drop a file from the cache, usually because it was removed. Current readers can finish."""
        with self._lock:
            opened = self._kept.pop(key, None)
            if opened is None:
                return
            opened.is_cached = False
            is_closing = not opened.readers
        if is_closing:
            os.close(opened.fd)

    def release(self, opened: FileT) -> None:
        with self._lock:
            opened.readers -= 1
            is_closing = not opened.readers and not opened.is_cached
        if is_closing:
            os.close(opened.fd)

    def close(self) -> None:
        for key in list(self._kept):
            self.evict(key)
