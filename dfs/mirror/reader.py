"""Read files of the source in slices, and count the bytes."""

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
    """Thread-safe. `rate` is the bandwidth limit of `core` in bytes per second, or 0. A slice then takes a second.

    Every read checks the revision of its file, because a snapshot can be replaced by another of the same name.
    """

    def __init__(self, core: Core, rate: int, progress: Callable[[int], None]) -> None:
        self._core, self._progress = core, progress
        self._lock = threading.Lock()
        self.slice_size = min(SLICE_SIZE_MAX, max(SLICE_SIZE_MIN, rate - rate % BLOCK_SIZE)) if rate else SLICE_SIZE_MAX
        self.received_size = 0
        self._has_lost_chunks = False  # after one timeout, chunks without a live replica fail at once

    def read_files(self, files: Mapping[str, FileStatus], cancellation: Cancellation) -> Generator[bytes | DfsError]:
        """Yield the content or the error of each of some small files, in order."""

        def locate(batch: Sequence[str]) -> m.LocateManyReply:
            page = self._core.ask(m.LocateFiles(tuple(batch)), m.LocateManyReply)
            for file in page.files:
                _require_revision(file.path, files[file.path], file.version, file.size)
            lost = set(without_replicas(page)) if self._has_lost_chunks else ()
            return replace(
                page, files=tuple(replace(it, is_partial=True) if it.path in lost else it for it in page.files)
            )

        def read_alone(path: str) -> bytes:
            with self._reading(path, files[path], [range(files[path].size)]) as file:
                return file.read_at(0, file.size)

        for group in self._slices(files, lambda path: files[path].size, cancellation):
            yield from (content for _, content in ManyReader(self._core.reader, locate, read_alone).run(group))

    def read_ranges(
        self, path: str, status: FileStatus, ranges: Sequence[range], cancellation: Cancellation
    ) -> Iterator[bytes]:
        """Yield the bytes of the ranges in order."""
        size = self.slice_size
        pieces = (whole[start : start + size] for whole in ranges for start in range(0, len(whole), size))
        with self._reading(path, status, ranges) as file:
            for group in self._slices(pieces, len, cancellation):
                yield from file.read_ranges([(piece.start, len(piece)) for piece in group])

    @contextmanager
    def _reading(self, path: str, status: FileStatus, ranges: Sequence[range]) -> Iterator[DfsFile]:
        """Raise `ChunkNotFound` if the source has lost the servers of a chunk, as opposed to a failure of the link."""
        try:
            with self.open(path, status, ranges[0]) as file:
                if self._has_lost_chunks:
                    self._require_replicas(path, file, ranges)
                yield file
        except (ConnectionFailed, DeadlineExceeded, ChunkNotFound) as error:
            if "handle" in error.details:
                with self.open(path, status, ranges[0]) as file:
                    self._require_replicas(path, file, ranges)
            raise

    def _require_replicas(self, path: str, file: DfsFile, ranges: Sequence[range]) -> None:
        for located, _ in (piece for whole in ranges for piece in by_extent(file, whole)):
            if any(located.extent.handle) and not (
                located.extent.content or any(it.is_alive for it in located.replicas)
            ):
                self._has_lost_chunks = True
                raise ChunkNotFound(f"a chunk of {shown(path)} has no live replica; run `dfs fsck` at the source")

    def open(self, path: str, status: FileStatus, wanted: range) -> DfsFile:
        """Locate only `wanted`, because the reply would include the inline data of unchanged extents."""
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
    held = [bool(it.content) or any(page.servers[n].is_alive for n in it.replicas) for it in page.chunks]
    return (file.path for file in page.files if not all(held[it.chunk] for it in file.extents))


def _require_revision(path: str, expected: FileStatus, revision: int, size: int) -> None:
    if (revision, size) != (expected.version, expected.size):
        raise Conflict(f"{shown(path)} was replaced during the pull")
