"""Download a file or a range of it in parallel, never mixing data from two versions."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from msgspec import structs

from dfs import errors
from dfs.checksum import BLOCK_SIZE, combine, crc32c
from dfs.client.appender import TailSource
from dfs.client.local_files import NewFile, check_absent, is_special, local_error, open_special
from dfs.client.open_file import DfsFile, ExtentTable
from dfs.client.parallel import Cancellation, Meter, in_order
from dfs.client.plan import Located, ReadPlan, clip_range, pick, plan_reads
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import PIECE_SIZE as MEMORY_PIECE_SIZE
from dfs.client.read.local_replicas import pieces_in_memory
from dfs.client.read.requests import BlockReading, InPieces, IntoMemory, inline_content
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Masters
from dfs.clock import Deadline
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.frames import PAYLOAD_SIZE_MAX
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.net.stream import BufferPool

STREAM_PIECE_SIZE = 4 * 1024 * 1024  # bytes of one piece that `read` yields
STREAM_WINDOW = 4  # pieces read ahead, which limits a stream's readahead to 16 MiB
STREAM_RUN = 128  # pieces fetched after a local page cache miss before the page cache is tried again
STREAM_BUFFERS = STREAM_WINDOW + 4  # reusable buffers: the readahead window plus those the caller still holds
MEMORY_BUFFERS = 4  # reusable buffers for reads from the local page cache
FOLLOW_WAIT_S = 2.0  # long-poll time for new records in a tail
FOLLOW_ROUNDS = 2  # empty polls before checking with the masters that the tail is still current
RESTARTS_MAX = 3  # restarts of a download whose file is replaced concurrently
assert STREAM_PIECE_SIZE % BLOCK_SIZE == 0
assert PAYLOAD_SIZE_MAX % BLOCK_SIZE == 0

Task = ReadPlan | range  # a read from a sealed extent, or a range of file offsets in the open tail


@dataclass(frozen=True, slots=True)
class FileChecksum:
    """The checksum of a file's content. `value` is hexadecimal, and `size` is the file size in bytes."""

    algorithm: str
    value: str
    size: int


class _Version:
    """One version of a file being read: its extents, and the appended records that were committed when it was opened.

    Lookups raise `Conflict` once the file has been replaced or modified. Appends do not cause a conflict.
    """

    def __init__(
        self, masters: Masters, pool: ChannelPool, path: str, timeout_s: float, *, stale_ms: int = 0, version: int = 0
    ) -> None:
        """Look up the file's chunk locations.

        If `version` is nonzero, the file must not have changed since that version, except by appends.
        """
        self._masters = masters
        self._pool = pool
        self._timeout_s = timeout_s
        self._stale_ms = stale_ms
        self._number = version
        self.path = path
        deadline = Deadline.after(timeout_s)
        while True:
            self.first = self.page(0, deadline)
            self.status: FileStatus = self.first.status
            self.tail: TailSource | None = None
            if not self.first.tail:
                break
            self.tail = TailSource(pool, self.first.tail[0], self.first.servers, timeout_s)
            try:
                size = self.tail.committed()
            except DfsError as error:
                self.seal_tail(error, deadline)
                continue
            self.status = structs.replace(self.status, size=size, stored_size=size * self.status.replication)
            break
        self._number = self.status.version
        if self.status.kind is Kind.DIRECTORY:
            raise errors.IsADirectory(f"{path!r} is a directory; only files have content")

    def seal_tail(self, error: DfsError, deadline: Deadline) -> None:
        """Ask the leader to seal the file's unreadable open chunk; raise `error` if a retry cannot help."""
        if self.tail is None or (error.retry is errors.Retry.NEVER or deadline.has_passed):
            raise error
        self._stale_ms = 0
        if not isinstance(error, errors.TokenExpired):
            self._masters.call(m.CloseTail(self.path, self.tail.handle), m.Done, deadline)

    def again(self, error: DfsError) -> _Version:
        """Seal the file's unreadable open chunk and look up the file again, so that any replica can serve that data."""
        self.seal_tail(error, Deadline.after(self._timeout_s))
        return _Version(self._masters, self._pool, self.path, self._timeout_s, version=self.status.version)

    def pages(self) -> Iterator[tuple[int, m.LocateReply]]:
        """Yield the file's extent list in pages, as (index of the first extent, page), without caching them."""
        index, page = 0, self.first
        while True:
            yield index, page
            if not page.has_more:
                return
            if not page.extents:
                raise errors.ProtocolError(
                    "a master returned an incomplete extent list for the file; check that it runs this version of dfs"
                )
            index += len(page.extents)
            page = self.page(index)

    def tasks(self, start: int, end: int, piece_size: int) -> Iterator[Task]:
        """Yield the reads that cover the file range [`start`, `end`), in order."""
        base = self.tail.base if self.tail is not None else end
        yield from self._sealed_tasks(start, min(end, base), piece_size)
        for position in range(max(start, base), end, STREAM_PIECE_SIZE):
            yield range(position, min(end, position + STREAM_PIECE_SIZE))

    def _sealed_tasks(self, start: int, end: int, piece_size: int) -> Iterator[ReadPlan]:
        if start >= end:
            return
        for index, page in self.pages():
            yield from plan_reads(page, index, start=start, end=end, piece_size=piece_size)
            if page.first_offset + sum(extent.length for extent in page.extents) >= end:
                return

    def relocate(self, plan: ReadPlan, deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
        """Return a chunk's current replicas and a new access token. Only the leader knows which servers are alive."""
        self._stale_ms = 0
        page = self.page(plan.extent_index, deadline)
        if not page.extents or page.extents[0].handle != plan.extent.handle:
            raise errors.ProtocolError(
                f"a master returned a different chunk for extent {plan.extent_index} of the same file version"
            )
        return page.extents[0], pick(page.servers, page.extents[0].replicas)

    def page(self, index: int, deadline: Deadline | None = None) -> m.LocateReply:
        """Return the page of extents that starts with extent number `index`."""
        deadline = deadline or Deadline.after(self._timeout_s)
        if self._stale_ms:
            try:
                message = m.Locate(self.path, index, self._number, self._stale_ms, takes_inline=True, knows_holes=True)
                return self._masters.call_any(message, m.LocateReply, deadline)
            except errors.Conflict:  # this master lags behind the one that reported the version
                if not self._number:
                    raise
        message = m.Locate(self.path, index, self._number, takes_inline=True, knows_holes=True)
        return self._masters.call(message, m.LocateReply, deadline)


@dataclass(frozen=True, slots=True)
class Download:
    """Downloads files. Keeps no state between calls."""

    _masters: Masters
    _pool: ChannelPool
    _reader: ReplicaReader
    _timeout_s: float
    _parallel: int
    _stale_ms: int

    def get(
        self,
        path: str,
        target: Path | BinaryIO,
        *,
        overwrite: bool = True,
        offset: int = 0,
        length: int | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        """Download to a local file, which appears atomically, or to a stream."""
        _check_range(offset, length)
        meter = Meter(progress)
        if not isinstance(target, Path):
            version = self._open(path)
            for piece in self.stream(version, *clip_range(version.status.size, offset, length)):
                _write_stream(target, piece)
                meter.advance(len(piece))
            return version.status
        if not overwrite:
            check_absent(target)
        elif is_special(target):
            with open_special(target, buffering=0) as stream:
                return self.get(path, stream, offset=offset, length=length, progress=progress)
        version = self._open(path)
        file = NewFile(target)
        try:
            for restarts_left in range(RESTARTS_MAX, -1, -1):
                try:
                    self._fill(version, file, *clip_range(version.status.size, offset, length), meter)
                    break
                except errors.Conflict as error:
                    if not restarts_left:
                        raise _changed(path, error) from None
                    meter.restart()
                    version = self._open(path)
            file.publish(overwrite=overwrite)
        finally:
            file.close()
        return version.status

    def extents(self, path: str) -> tuple[FileStatus, list[LocatedExtent]]:
        """Return a file's status and all extents of that version."""
        version = self._open(path)
        return version.status, [extent for _, page in version.pages() for extent in page.extents]

    def read(self, path: str, *, offset: int, length: int | None) -> Iterator[memoryview]:
        """Locate the file now, and yield its bytes in order."""
        _check_range(offset, length)
        version = self._open(path)
        start, end = clip_range(version.status.size, offset, length)
        return self.stream(version, start, end)

    def open(self, path: str) -> DfsFile:
        """Open the current version of a file for reading."""
        version = self._open(path)
        return DfsFile(
            version.status,
            ExtentTable(version.first, version.page),
            self._reader,
            sealed_size=version.status.size if version.tail is None else version.tail.base,
            stream=lambda start, end: self.stream(version, start, end),
            relocate=version.relocate,
            parallel=self._parallel,
        )

    def checksum(self, path: str) -> FileChecksum:
        """Compute a file's CRC from its chunks' CRCs, reading only the chunks that the file uses in part."""
        version = self._open(path)
        cancellation = Cancellation()
        total = 0

        def part(task: Task) -> tuple[int, int]:
            if isinstance(task, range):
                return crc32c(self._tail_bytes(version, task)), len(task)
            if task.length == task.extent.chunk_length:
                return task.extent.chunk_crc, task.length
            crc = 0

            def add(data: memoryview, _offset: int) -> None:
                nonlocal crc
                crc = crc32c(data, crc)

            self._read(version, task, InPieces(task, add), cancellation)
            return crc, task.length

        try:
            tasks = version.tasks(0, version.status.size, PAYLOAD_SIZE_MAX)
            for crc, size in in_order(part, tasks, cancellation, workers=self._parallel, window=2 * self._parallel):
                total = combine(total, crc, size)
        except errors.Conflict as error:
            raise _changed(path, error) from None
        return FileChecksum("crc32c", f"{total:08x}", version.status.size)

    def _open(self, path: str) -> _Version:
        return _Version(self._masters, self._pool, path, self._timeout_s, stale_ms=self._stale_ms)

    def status(self, path: str) -> FileStatus:
        """Return a file's status; the size includes the committed records in the chunk still open for appends."""
        return self._open(path).status

    def follow(self, path: str, offset: int, pause_s: float) -> Iterator[bytes]:
        """Yield the content from `offset`, then appended data indefinitely; raise `Conflict` on replacement."""
        version = self._open(path)
        while True:
            size = version.status.size
            if offset > size:
                raise errors.Conflict(f"{path!r} has {size} bytes, fewer than the {offset} already read")
            for piece in self.stream(version, offset, size):
                offset += len(piece)
                yield bytes(piece)
            for record in self._new_records(version, offset, pause_s):
                offset += len(record)
                yield record
            version = _Version(self._masters, self._pool, path, self._timeout_s, version=version.status.version)

    def _new_records(self, version: _Version, offset: int, pause_s: float) -> Iterator[bytes]:
        """Yield records as they are committed to the file's open chunk, until that chunk is sealed or stays idle."""
        if version.tail is None:
            time.sleep(pause_s)
            return
        quiet = 0
        while quiet < FOLLOW_ROUNDS:
            try:
                found = version.tail.read(offset, wait_s=FOLLOW_WAIT_S)
            except DfsError as error:
                version.seal_tail(error, Deadline.after(self._timeout_s))
                return
            quiet = 0 if found.records else quiet + 1
            for record in found.records:
                offset += len(record)
                yield bytes(record)

    def _tail_bytes(self, version: _Version, wanted: range) -> bytes:
        """Return a byte range from the chunk that was open for appends, even if that chunk has since been sealed."""
        pieces: list[bytes] = []
        position, end = wanted.start, wanted.stop
        while position < end:
            assert version.tail is not None, "only a version with a tail has such reads"
            try:
                piece = version.tail.read(position, end - position).between(position, end)
                if not piece:
                    raise errors.StaleReplica(
                        f"the appended data of {version.path!r} ends before byte {end}, which was already committed"
                    )
            except DfsError as error:
                pieces += map(bytes, self.stream(version.again(error), position, end))
                break
            pieces.append(piece)
            position += len(piece)
        return b"".join(pieces)

    def _read(
        self, version: _Version, plan: ReadPlan, destination: IntoMemory | InPieces, cancellation: Cancellation
    ) -> None:
        reading = BlockReading(plan, cancellation, destination)
        self._reader.read(reading, relocate=version.relocate, path=version.path)

    def _fill(self, version: _Version, file: NewFile, start: int, end: int, meter: Meter) -> None:
        cancellation = Cancellation()
        has_holes = version.status.hole_size > 0 or any(map(is_hole, version.first.extents))  # old masters report 0
        file.reserve(end - start, has_holes=has_holes)

        def write(data: memoryview, offset: int) -> None:
            file.write(data, offset - start)
            meter.advance(len(data))

        def part(task: Task) -> int:
            if isinstance(task, range):
                write(memoryview(self._tail_bytes(version, task)), task.start)
                return len(task)
            if is_hole(task.extent):
                meter.advance(task.length)  # the range is already zero in the new file and stays sparse
            else:
                self._read(version, task, InPieces(task, write), cancellation)
            return task.length

        tasks = version.tasks(start, end, PAYLOAD_SIZE_MAX)
        done = sum(in_order(part, tasks, cancellation, workers=self._parallel, window=2 * self._parallel))
        _check_complete(version, done, end - start)

    def stream(self, version: _Version, start: int, end: int) -> Iterator[memoryview]:
        """Yield a file range in order, from the local page cache or with readahead. The caller may keep the buffers."""
        done = 0
        try:
            if (small := self._small_chunk(version)) is not None and start < end:
                piece = memoryview(bytearray(end - start))
                offset = small.extent.chunk_offset + start
                self._reader.read_range(small, offset, piece, relocate=version.relocate, path=version.path)
                yield piece
                return
            for piece in self._pieces(version, version.tasks(start, end, STREAM_PIECE_SIZE)):
                done += len(piece)
                yield piece
                del piece  # the buffer is reused once the caller drops it too
        except errors.Conflict as error:
            raise _changed(version.path, error) from None
        _check_complete(version, done, end - start)

    @staticmethod
    def _small_chunk(version: _Version) -> Located | None:
        """Return the extent of a file that lies entirely in one small chunk, else None."""
        page = version.first
        if len(page.extents) != 1 or page.has_more or version.tail is not None:
            return None
        (extent,) = page.extents
        if extent.chunk_length > m.STORE_SIZE_MAX or extent.length != version.status.size:
            return None
        return Located(0, 0, extent, pick(page.servers, extent.replicas))

    def _pieces(self, version: _Version, tasks: Iterator[Task]) -> Iterator[memoryview]:
        buffers = BufferPool(STREAM_PIECE_SIZE + BLOCK_SIZE, STREAM_BUFFERS)
        cancellation = Cancellation()

        def part(task: Task) -> memoryview:
            if isinstance(task, range):
                return memoryview(self._tail_bytes(version, task))
            buffer = buffers.take(task.block_length)
            self._read(version, task, IntoMemory(task.block_offset, buffer), cancellation)
            skip, length, _ = task.wanted(task.block_offset, task.block_length)
            return buffer[skip : skip + length]

        memory = BufferPool(MEMORY_PIECE_SIZE, MEMORY_BUFFERS)
        while rest := (yield from self._from_page_cache(tasks, memory)):
            ahead = itertools.chain((rest,), itertools.islice(tasks, STREAM_RUN - 1))
            yield from in_order(part, ahead, cancellation, workers=self._parallel, window=STREAM_WINDOW)

    def _from_page_cache(self, tasks: Iterator[Task], memory: BufferPool) -> Generator[memoryview, None, Task | None]:
        """Yield file data as long as it came from the masters or is in the page cache of a local replica.

        Return the first read in `tasks` that needs the network, or None if there is none.
        """
        for task in tasks:
            if not isinstance(task, range) and task.extent.content:
                wanted = inline_content(task.extent)[task.chunk_offset : task.chunk_offset + task.length]
                yield memoryview(bytearray(wanted))
                continue
            replica = None if isinstance(task, range) else self._reader.local_replica(task.extent, task.replicas)
            if isinstance(task, range) or replica is None:
                return task
            left = yield from pieces_in_memory(task, replica, memory)
            if left is not None:
                if replica.is_damaged:
                    self._reader.report_corrupt(task.extent, replica)
                return left
            self._reader.count(local=1)
        return None


def _write_stream(target: BinaryIO, piece: memoryview) -> None:
    try:
        while piece:
            count = target.write(piece)
            if not count:  # None: a non-blocking stream is full
                raise errors.LocalFileError("the target is a non-blocking stream that is full; use a blocking stream")
            piece = piece[count:]
    except (BrokenPipeError, errors.LocalFileError):
        raise  # a broken pipe is not a failure; the front end decides how to handle it
    except OSError as error:
        raise local_error(error, "write", getattr(target, "name", "stream")) from None


def is_hole(extent: LocatedExtent) -> bool:
    return not any(extent.handle)


def _check_range(offset: int, length: int | None) -> None:
    if offset < 0 or (length is not None and length < 0):
        raise errors.InvalidArgument(f"offset {offset} and length {length} must not be negative")


def _check_complete(version: _Version, done: int, wanted: int) -> None:
    if done != wanted:
        raise errors.ProtocolError(
            f"the extents of {version.path!r} cover {done} of {wanted} bytes; the metadata is inconsistent: "
            "see `dfs fsck`"
        )


def _changed(path: str, error: errors.Conflict) -> errors.Conflict:
    return errors.Conflict(f"{path!r} changed while it was read; read it again ({error.message})")
