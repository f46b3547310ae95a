"""Read the file data that a pull needs from the source cluster, and count the bytes.

A read of a chunk whose servers are all down fails only after a timeout, and with the same error as a broken link. The
reader then asks the source's masters. If they know no live replica, it raises `ChunkNotFound`, so that the pull omits
that file and continues. From then on it checks the replicas before each read, to avoid further timeouts.
"""

import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from dfs.client.batch_reads import ManyReader
from dfs.client.core import Core
from dfs.client.parallel import Cancellation
from dfs.client.plan import Located
from dfs.client.read.open_file import DfsFile, extent_at
from dfs.errors import ChunkNotFound, Conflict, ConnectionFailed, DeadlineExceeded, DfsError
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.paths import shown
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.grouping import grouped

SLICE_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes that are requested together
SLICE_SIZE_MIN: Final = 256 * 1024  # a read transfers whole blocks, so smaller slices would waste the bandwidth


class SourceReader:
    """Reads in *slices*, the amounts that are requested together and then counted. Thread-safe.

    Every read checks the revision of its file, because a snapshot can be replaced by another of the same name.
    """

    def __init__(self, core: Core, rate: int, progress: Callable[[int], None]) -> None:
        """`rate` is the bandwidth limit of `core` in bytes per second, or 0. `progress` gets the size of each slice."""
        self._core = core
        self._progress = progress
        self._lock = threading.Lock()  # for `received_size` and `progress`
        self.slice_size = _slice_size(rate)
        self.received_size = 0
        self._has_lost_chunks = False  # a chunk without a live replica was found

    def read_files(self, files: Mapping[str, FileStatus], cancellation: Cancellation) -> Generator[bytes | DfsError]:
        """Yield the content or the error of each of some small files, in order."""

        def locate(batch: Sequence[str]) -> m.LocateManyReply:
            page = self._core.ask(m.LocateFiles(tuple(batch)), m.LocateManyReply)
            for file in page.files:
                _require_revision(file.path, files[file.path], file.version, file.size)
            return _with_lost_files_alone(page) if self._has_lost_chunks else page

        def read_alone(path: str) -> bytes:
            status = files[path]
            with self._reading(path, status, [range(status.size)]) as file:
                return file.read_at(0, file.size)

        for group in self._slices(files, lambda path: files[path].size, cancellation):
            for _, content in ManyReader(self._core.reader, locate, read_alone).run(group):
                yield content

    def read_ranges(
        self, path: str, status: FileStatus, ranges: Sequence[range], cancellation: Cancellation
    ) -> Iterator[bytes]:
        """Yield the bytes of the ranges in order."""
        pieces = cut(ranges, self.slice_size)
        with self._reading(path, status, ranges) as file:
            for group in self._slices(pieces, len, cancellation):
                yield from file.read_ranges([(piece.start, len(piece)) for piece in group])

    @contextmanager
    def _reading(self, path: str, status: FileStatus, ranges: Sequence[range]) -> Iterator[DfsFile]:
        """Open a file for reading some ranges. Turn a network error into `ChunkNotFound` if a chunk is lost."""
        try:
            with self.open(path, status, ranges[0]) as file:
                if self._has_lost_chunks:
                    self._require_replicas(path, file, ranges)
                yield file
        except (ConnectionFailed, DeadlineExceeded, ChunkNotFound) as error:
            if "handle" in error.details:  # the request was for a chunk; open the file again for its current replicas
                with self.open(path, status, ranges[0]) as file:
                    self._require_replicas(path, file, ranges)
            raise

    def _require_replicas(self, path: str, file: DfsFile, ranges: Sequence[range]) -> None:
        for whole in ranges:
            for located, _ in by_extent(file, whole):
                if _is_unavailable(located):
                    self._has_lost_chunks = True
                    raise ChunkNotFound(f"a chunk of {shown(path)} has no live replica; run `dfs fsck` at the source")

    def open(self, path: str, status: FileStatus, wanted: range) -> DfsFile:
        """Open a file, and raise `Conflict` unless it has the revision in `status`.

        Only the range `wanted` is located, because the reply would include the inline data of unchanged extents.
        """
        file = self._core.download.open(path, wanted)
        try:
            _require_revision(path, status, file.version, file.size)
        except Conflict:
            file.close()
            raise
        return file

    def _slices[T](
        self, items: Iterable[T], size_of: Callable[[T], int], cancellation: Cancellation
    ) -> Iterator[list[T]]:
        """Yield each group of items that is read together, and count it afterwards."""
        for group in grouped(items, size_of, self.slice_size):
            cancellation.check()
            yield group
            size = sum(map(size_of, group))
            with self._lock:
                self.received_size += size
                self._progress(size)


def _slice_size(rate: int) -> int:
    """Return the size of a slice: under a bandwidth limit, the whole blocks that take about one second."""
    if not rate:
        return SLICE_SIZE_MAX
    size = rate - rate % BLOCK_SIZE
    return min(SLICE_SIZE_MAX, max(SLICE_SIZE_MIN, size))


def cut(ranges: Iterable[range], size_max: int) -> Iterator[range]:
    """Divide each range into pieces of `size_max` bytes and a rest."""
    for whole in ranges:
        for start in range(0, len(whole), size_max):
            yield whole[start : start + size_max]


def is_hole(located: Located) -> bool:
    return not any(located.extent.handle)  # the handle of a hole is all zeros


def _is_unavailable(located: Located) -> bool:
    """Return whether an extent needs a chunk server, and none with its chunk is alive."""
    if is_hole(located) or located.extent.content:  # inline data comes from the masters
        return False
    return not any(replica.is_alive for replica in located.replicas)


def by_extent(file: DfsFile, whole: range) -> Iterator[tuple[Located, range]]:
    """Divide a range of a file among its extents."""
    offset = whole.start
    while offset < whole.stop:
        located = extent_at(file, offset)
        yield located, range(offset, min(whole.stop, located.end))
        offset = located.end


def without_replicas(page: m.LocateManyReply) -> Iterator[str]:
    """Yield the files that no live server holds. Reading each would take a whole timeout.

    For an erasure-coded chunk without a live replica, the leader lists the servers that can decode it, if any can.
    """
    is_available = [
        bool(chunk.content) or any(page.servers[index].is_alive for index in chunk.replicas) for chunk in page.chunks
    ]
    for file in page.files:
        if not all(is_available[extent.chunk] for extent in file.extents):
            yield file.path


def _with_lost_files_alone(page: m.LocateManyReply) -> m.LocateManyReply:
    """Mark the files without a live replica as partial, so that `ManyReader` reads them alone, which fails at once."""
    lost = set(without_replicas(page))
    files = [replace(file, is_partial=True) if file.path in lost else file for file in page.files]
    return replace(page, files=tuple(files))


def _require_revision(path: str, expected: FileStatus, revision: int, size: int) -> None:
    if revision != expected.version or size != expected.size:
        raise Conflict(f"{shown(path)} was replaced during the pull")
