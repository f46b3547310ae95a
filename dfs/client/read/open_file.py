"""A cluster file open for reading, with sequential readahead and random access.

The reader sees the version that existed at open; later appends and replacements are not visible. Extents are located
by byte range and cached. They are located again only if no known replica of a chunk can be read.
"""

import io
import threading
from collections.abc import Buffer, Iterable, Sequence
from contextlib import closing
from itertools import chain, pairwise
from typing import Final, NoReturn

from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import MOVES_MAX, ExtentMoved, Located, Relocate
from dfs.client.read.balance import PIECE_COUNT, PIECE_SIZE_MIN, Split
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.extent_table import ExtentTable
from dfs.client.read.readahead import ReadAhead, Stream, filled
from dfs.client.read.requests import RangeReading, Slice, inline_content
from dfs.client.rpc.connections import ForkGuard
from dfs.errors import InvalidArgument
from dfs.net.messages import RANGES_SIZE_MAX
from dfs.net.parts import FileStatus
from dfs.rules.checksum import BLOCK_SIZE

RANGE_SIZE_MAX: Final = 2 * 1024 * 1024  # bytes; a range up to this size, such as a Parquet column, is not streamed


class DfsFile(io.RawIOBase):
    """A binary file open for reading, returned by `DfsClient.open`. Errors are from `dfs.errors`.

    `read_at`, `readinto_at` and `read_ranges` may run concurrently in any number of threads. `read`, `readinto` and
    `seek` share one position and are serialized. The file can be wrapped in `io.BufferedReader` and `io.TextIOWrapper`.
    """

    mode = "rb"

    def __init__(
        self,
        status: FileStatus,
        table: ExtentTable,
        reader: ReplicaReader,
        *,
        sealed_size: int,
        stream: Stream,
        relocate: Relocate,
        parallel: int,
    ) -> None:
        """Wrap a file whose chunk locations are known.

        The first `sealed_size` bytes are in sealed chunks. `stream` reads the rest, from the chunk open for appends.
        """
        super().__init__()
        self.status = status
        self.name = status.path
        self._table = table
        self._reader = reader
        self._sealed_size = sealed_size
        self._fetch = stream
        self._relocate = relocate
        self._parallel = parallel
        self._owner = ForkGuard()
        self._last: Located | None = None  # the extent of the last single-range read
        self._lock = threading.RLock()
        self._position = 0
        self._last_end = -1  # where the last read ended
        self._ahead: ReadAhead | None = None  # active during sequential reads

    @property
    def is_sealed(self) -> bool:
        """Whether all of the content is in sealed chunks, and none in a chunk that is open for record append."""
        return self._sealed_size == self.status.size

    @property
    def size(self) -> int:
        return self.status.size

    @property
    def version(self) -> int:
        return self.status.version

    # --- random access --------------------------------------------------------------------------------------

    def read_at(self, offset: int, length: int) -> bytes:
        """Return `length` bytes at `offset`, fewer only at end of file. The file position does not change."""
        start, end = self._clipped(offset, length)
        return filled(end - start, lambda view: self._fill([(start, view)]))

    def readinto_at(self, offset: int, buffer: Buffer) -> int:
        """Read directly into `buffer` from `offset`; return the byte count, which is short only at end of file."""
        view = memoryview(buffer).cast("B")
        start, end = self._clipped(offset, len(view))
        self._fill([(start, view[: end - start])])
        return end - start

    def read_ranges(self, ranges: Sequence[tuple[int, int]]) -> list[bytes]:
        """Return the bytes of each (offset, length) range, fewer only at end of file.

        Ranges in the same extent are batched into one request. Different extents are read concurrently.
        """
        clipped = [self._clipped(offset, length) for offset, length in ranges]
        found = [bytearray(end - start) for start, end in clipped]
        self._fill([(start, memoryview(data)) for (start, _), data in zip(clipped, found, strict=True)])
        return [bytes(data) for data in found]

    def _clipped(self, offset: int, length: int) -> tuple[int, int]:
        self._check_open()
        if offset < 0 or length < 0:
            raise InvalidArgument(f"offset {offset} and length {length} must not be negative")
        start = min(offset, self.size)
        return start, min(self.size, start + length)

    def _fill(self, wanted: Sequence[tuple[int, memoryview]]) -> None:
        """Fill each buffer with the bytes at its file offset."""
        for _ in range(MOVES_MAX):
            try:
                return self._fill_located(wanted)
            except ExtentMoved as moved:
                self._last = None
                self._table.fetch(moved.file_offset)
        return self._fill_located(wanted)

    def _fill_located(self, wanted: Sequence[tuple[int, memoryview]]) -> None:
        if len(wanted) == 1:
            start, view = wanted[0]
            if (len(view) > PIECE_SIZE_MIN and self._fill_in_pieces(start, view)) or self._fill_one(start, view):
                return
        self._read_all(self._requests(wanted), self._parallel)

    def _fill_in_pieces(self, start: int, view: memoryview) -> bool:
        """Read a part of one chunk from several replicas at a time; return False if it is to be read otherwise.

        A whole chunk is not split, because only a reply with all of its block checksums is compared with its CRC.
        """
        end, whole = start + len(view), Split(RANGE_SIZE_MAX, self._parallel)
        if end > self._sealed_size or end > (located := self._table.find(start)).end:
            return False
        if (
            len(view) == located.extent.chunk_length
            or (split := self._reader.split(located, len(view), whole)) is whole
        ):
            return False
        cuts = (start, *range(start - start % BLOCK_SIZE + split.size, end, split.size), end)
        pieces = ([(low, view[low - start : high - start])] for low, high in pairwise(cuts))
        self._read_all(chain.from_iterable(map(self._requests, pieces)), split.workers)
        return True

    def _requests(self, wanted: Sequence[tuple[int, memoryview]]) -> Iterable[tuple[Located, list[Slice]]]:
        """Return the parts of byte ranges by extent."""
        chunks: dict[int, tuple[Located, list[Slice]]] = {}
        for start, view in wanted:
            self._split_range(start, view, chunks)
        return chunks.values()

    def _read_all(self, requests: Iterable[tuple[Located, list[Slice]]], workers: int) -> None:
        cancellation = Cancellation()

        def read(item: tuple[Located, list[Slice]]) -> None:
            located, slices = item
            first = min(part.offset for part in slices)
            length = max(part.offset + len(part.view) for part in slices) - first
            reading = RangeReading(located.plan(first, length), cancellation, slices)
            self._reader.read(reading, relocate=located.caching(self._relocate), path=self.name)

        for _ in in_order(read, requests, cancellation, workers=workers, window=max(PIECE_COUNT + 1, 2 * workers)):
            pass

    def _fill_one(self, start: int, view: memoryview) -> bool:
        """Read a byte range with a single request; return False if it is empty, too long, or spans several extents."""
        if not 0 < len(view) <= RANGE_SIZE_MAX or start + len(view) > self._sealed_size:
            return False
        located = self._last
        if located is None or not 0 <= start - located.offset < located.extent.length:
            located = self._last = self._table.find(start)
        inner = start - located.offset
        if inner + len(view) > located.extent.length:
            return False
        offset = located.extent.chunk_offset + inner
        self._reader.read_range(located, offset, view, relocate=self._relocate, path=self.name)
        return True

    def _split_range(self, start: int, view: memoryview, chunks: dict[int, tuple[Located, list[Slice]]]) -> None:
        """Split a file range at extent boundaries and add the parts to `chunks`, for the caller to read in batches.

        A range that is long, or that reaches into the chunk still open for appends, is read immediately instead.
        """
        end = start + len(view)
        if len(view) > RANGE_SIZE_MAX or end > self._sealed_size:
            with closing(self._read_ahead(start, end)) as ahead:
                ahead.fill(view)
            return
        offset = start
        while offset < end:
            located = self._table.find(offset)
            inner = offset - located.offset
            size = min(end - offset, located.extent.length - inner, RANGES_SIZE_MAX)
            part = Slice(located.extent.chunk_offset + inner, view[offset - start : offset - start + size])
            chunks.setdefault(id(located), (located, []))[1].append(part)
            offset += size

    # --- sequential access ----------------------------------------------------------------------------------

    def readable(self) -> bool:
        self._check_open()
        return True

    def seekable(self) -> bool:
        self._check_open()
        return True

    def write(self, _data: object) -> NoReturn:
        raise io.UnsupportedOperation("the file is open for reading only; write with put, append or write_at")

    def tell(self) -> int:
        self._check_open()
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Set the file position. Seeking beyond the end is allowed; reads there return no data."""
        self._check_open()
        with self._lock:
            bases = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size}
            if whence not in bases or bases[whence] + offset < 0:
                raise InvalidArgument(f"invalid seek to offset {offset} with whence {whence} in {self.name!r}")
            self._position = bases[whence] + offset
            return self._position

    def readinto(self, buffer: Buffer) -> int:
        """Read into `buffer`; return the byte count, which is short only at end of file."""
        view = memoryview(buffer).cast("B")
        with self._lock:
            view = view[: self._left(len(view))]
            ahead = self._sequential_readahead()
            try:
                if ahead is None:
                    self._fill([(self._position, view)])
                else:
                    ahead.fill(view)
            except BaseException:
                self._stop_readahead()  # the readahead state is undefined after a partial read
                raise
            self._position = self._last_end = self._position + len(view)
            return len(view)

    def read(self, size: int | None = -1) -> bytes:
        """Read `size` bytes, fewer only at end of file. By default, read to the end."""
        with self._lock:
            length = self._left(size)
            ahead = self._sequential_readahead()
            try:
                data = self.read_at(self._position, length) if ahead is None else ahead.read(length)
            except BaseException:
                self._stop_readahead()  # as in `readinto`
                raise
            self._position = self._last_end = self._position + length
            return data

    def readall(self) -> bytes:
        """Read from the current position to the end of the file."""
        return self.read()

    def _left(self, size: int | None) -> int:
        """Return `size` clamped to the remaining bytes; None or a negative size means all of them."""
        self._check_open()
        left = max(0, self.size - self._position)
        return left if size is None or size < 0 else min(size, left)

    def _sequential_readahead(self) -> ReadAhead | None:
        """Return the readahead state if this read is sequential, else None."""
        assert self._lock.locked()
        if self._ahead is not None and self._ahead.position != self._position:
            self._stop_readahead()
        if self._ahead is None and self._position == self._last_end:
            self._ahead = self._read_ahead(self._position, self.size)
        return self._ahead

    def _read_ahead(self, start: int, end: int) -> ReadAhead:
        return ReadAhead(
            self._table,
            self._reader,
            range(start, end),
            sealed_size=self._sealed_size,
            stream=self._fetch,
            relocate=self._relocate,
            path=self.name,
        )

    def _stop_readahead(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            ahead.close()

    # --- closing --------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the file and cancel readahead. Idempotent."""
        if not self.closed and hasattr(self, "_lock") and self._owner.is_here:
            with self._lock:
                self._stop_readahead()
        super().close()

    def _check_open(self) -> None:
        if self.closed:
            raise ValueError("the file is closed")  # ValueError, as for built-in file objects
        self._owner.check()


def inline_bytes(file: DfsFile) -> memoryview | None:
    """Return the content of a small file that is stored on the masters and came with its status; else None."""
    located = file._table.cached(0) if 0 < file.size == file._sealed_size else None
    if located is None or not located.extent.content or located.extent.length != file.size:
        return None
    start = located.extent.chunk_offset
    return inline_content(located.extent)[start : start + file.size]


def sealed_size_of(file: DfsFile) -> int:
    """Return the size of a file without the records in its open tail."""
    return file._sealed_size


def known_extents(file: DfsFile) -> list[Located]:
    """Return the extents that can be read without a request to the masters, in order."""
    return file._table.all_cached()


def extent_at(file: DfsFile, offset: int) -> Located:
    """Return the extent that contains `offset`, which must be below the sealed size."""
    return file._table.find(offset)
