"""Download a file or a range of it in parallel, never mixing data from two revisions."""

import itertools
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, TypeGuard

from msgspec import structs

from dfs import errors
from dfs.client.local_files import NewFile, check_absent, is_special, local_error, open_special
from dfs.client.parallel import Cancellation, Meter, in_order
from dfs.client.plan import MOVES_MAX, ExtentMoved, Located, ReadPlan, clip_range, located_in, plan_reads, sources_of
from dfs.client.read.balance import PIECE_COUNT, PIECE_SIZE_MIN, Split
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.extent_table import ExtentTable
from dfs.client.read.local_replicas import PIECE_SIZE as MEMORY_PIECE_SIZE
from dfs.client.read.local_replicas import pieces_in_memory
from dfs.client.read.open_file import DfsFile
from dfs.client.read.requests import BlockReading, InPieces, IntoMemory, inline_content, sums_match
from dfs.client.read.revisions import WHOLE_FILE, FileRevision, Locator
from dfs.client.rpc.connections import ChannelPool
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.blocking.stream import BufferPool
from dfs.net.frames import PAYLOAD_SIZE_MAX
from dfs.net.parts import FileStatus, LocatedExtent
from dfs.rules.checksum import BLOCK_SIZE, CRC_SIZE, Buffer, block_count, combine, crc32c, crc_of_zeros
from dfs.runtime.clock import Deadline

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


@dataclass(frozen=True, slots=True)
class Download:
    """Downloads files. Keeps no state between calls."""

    _masters: Locator
    _pool: ChannelPool
    _reader: ReplicaReader
    _timeout_s: float
    _parallel: int
    _stale_ms: int

    def located_by(self, locator: Locator) -> Download:
        """Return a copy that asks `locator` for the extents of files, instead of the masters."""
        return replace(self, _masters=locator)

    def with_timeout(self, timeout_s: float) -> Download:
        return replace(self, _timeout_s=timeout_s)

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
        meter, wanted = Meter(progress), _wanted(offset, length)
        if not isinstance(target, Path):
            revision = self.current(path, wanted)
            for piece in self.stream(revision, *clip_range(revision.status.size, offset, length)):
                _write_stream(target, piece)
                meter.advance(len(piece))
            return revision.status
        if not overwrite:
            check_absent(target)
        elif is_special(target):
            with open_special(target, buffering=0) as stream:
                return self.get(path, stream, offset=offset, length=length, progress=progress)
        revision = self.current(path, wanted)
        file = NewFile(target, revision.status.mode)

        def fill(current: FileRevision) -> None:
            start, end = clip_range(current.status.size, offset, length)
            meter.restart()
            file.reserve(end - start, has_holes=has_holes(current))
            self.fetch(current, range(start, end), lambda data, at: file.write(data, at - start), meter)

        try:
            status = self.restarting(revision, fill, wanted)
            file.publish(overwrite=overwrite)
        finally:
            file.close()
        return status

    def restarting(
        self, revision: FileRevision, read: Callable[[FileRevision], None], wanted: range = WHOLE_FILE
    ) -> FileStatus:
        """Read a revision, or the next one if the file changes meanwhile. Return the status of the one it has read."""
        for restarts_left in range(RESTARTS_MAX, -1, -1):
            try:
                read(revision)
                break
            except errors.Conflict as error:
                if not restarts_left:
                    raise _changed(revision.path, error) from None
                revision = self.current(revision.path, wanted)
        return revision.status

    def extents(self, path: str, *, with_tail: bool = True) -> tuple[FileStatus, list[LocatedExtent]]:
        """Return a file's status and all extents of that revision. `with_tail`: the size includes an open tail."""
        revision = self._revision(path).open(with_tail=with_tail)
        found, size = [], revision.sealed_size
        for page, start in revision.pages(0, size):
            for located in located_in(page):  # after compaction, an extent may reach into the previous page
                extent, length = located.extent, min(located.end, size) - max(located.offset, start)
                if 0 < length < extent.length:
                    skipped = 0 if is_hole(extent) else max(0, start - located.offset)
                    extent = structs.replace(extent, chunk_offset=extent.chunk_offset + skipped, length=length)
                if length > 0:
                    found.append(extent)
        return revision.status, found

    def read(self, path: str, *, offset: int, length: int | None) -> Iterator[memoryview]:
        """Locate the file now, and yield its bytes in order."""
        _check_range(offset, length)
        revision = self.current(path, _wanted(offset, length))
        start, end = clip_range(revision.status.size, offset, length)
        return self.stream(revision, start, end)

    def open(self, path: str, wanted: range = WHOLE_FILE, count: int = 0, *, retain: bool = True) -> DfsFile:
        """Open the current revision of a file for reading. The arguments are those of `FileRevision` and its `open`."""
        revision = self._revision(path, retain=retain).open(wanted, count)
        return self._file(revision, ExtentTable(located_in(revision.first) if revision.first else [], revision.page))

    def assume(self, path: str, status: FileStatus, cached: list[Located], *, retain: bool = False) -> DfsFile:
        """Open the revision of `status`, of which some extents are known, without a request."""
        revision = self._revision(path, retain=retain).assume(status)
        return self._file(revision, ExtentTable(cached, revision.page))

    def successor(self, file: DfsFile, path: str, status: FileStatus, written: Iterable[range]) -> DfsFile:
        """Open the revision of `status`, which differs from `file` only in the ranges `written`, without a request."""
        revision = self._revision(path, retain=False).assume(status)
        return self._file(revision, file._table.successor(written, revision.page))

    def _file(self, revision: FileRevision, table: ExtentTable) -> DfsFile:
        return DfsFile(
            revision.status,
            table,
            self._reader,
            sealed_size=revision.sealed_size,
            stream=lambda start, end: self.stream(revision, start, end),
            relocate=revision.relocate,
            parallel=self._parallel,
        )

    def checksum(self, path: str) -> FileChecksum:
        """Compute a file's CRC from its chunks' CRCs, reading only the chunks that the file uses in part."""
        revision = self.current(path)
        cancellation = Cancellation()
        total = 0

        def part(task: Task) -> tuple[int, int]:
            if isinstance(task, range):
                return crc32c(self._tail_bytes(revision, task)), len(task)
            if is_hole(task.extent):
                return crc_of_zeros(task.length), task.length
            if task.length == task.extent.chunk_length:
                return task.extent.chunk_crc, task.length
            crc = 0

            def add(data: memoryview, _offset: int) -> None:
                nonlocal crc
                crc = crc32c(data, crc)

            self._read_pieces(revision, task, add, cancellation)
            return crc, task.length

        try:
            tasks = _tasks(revision, 0, revision.status.size, PAYLOAD_SIZE_MAX, splits_holes=False)
            for crc, size in in_order(part, tasks, cancellation, workers=self._parallel, window=2 * self._parallel):
                total = combine(total, crc, size)
        except errors.Conflict as error:
            raise _changed(path, error) from None
        return FileChecksum("crc32c", f"{total:08x}", revision.status.size)

    def _revision(self, path: str, *, retain: bool = True) -> FileRevision:
        return FileRevision(self._masters, self._pool, path, self._timeout_s, self._stale_ms, retain)

    def current(self, path: str, wanted: range = WHOLE_FILE) -> FileRevision:
        """Look up the current revision of a file, which the leader then retains while it is being read."""
        return self._revision(path).open(wanted)

    def status(self, path: str) -> FileStatus:
        """Return a file's status; the size includes the committed records in the chunk still open for appends."""
        return self._revision(path, retain=False).open(range(0)).status

    def follow(self, path: str, offset: int, pause_s: float) -> Iterator[bytes]:
        """Yield the content from `offset`, then appended data indefinitely; raise `Conflict` on replacement."""
        revision = self._revision(path, retain=False).open(_wanted(offset, None))
        while True:
            size = revision.status.size
            if offset > size:
                raise errors.Conflict(f"{path!r} has {size} bytes, fewer than the {offset} already read")
            for piece in self.stream(revision, offset, size):
                offset += len(piece)
                yield bytes(piece)
            for record in self._new_records(revision, offset, pause_s):
                offset += len(record)
                yield record
            revision = revision.newer(_wanted(offset, None))

    def _new_records(self, revision: FileRevision, offset: int, pause_s: float) -> Iterator[bytes]:
        """Yield records as they are committed to the file's open chunk, until that chunk is sealed or stays idle."""
        if revision.tail is None:
            time.sleep(pause_s)
            return
        quiet = 0
        while quiet < FOLLOW_ROUNDS:
            try:
                found = revision.tail.read(offset, wait_s=FOLLOW_WAIT_S)
            except DfsError as error:
                revision.seal_tail(error, Deadline.after(self._timeout_s))
                return
            quiet = 0 if found.records else quiet + 1
            for record in found.records:
                offset += len(record)
                yield bytes(record)

    def _tail_bytes(self, revision: FileRevision, wanted: range) -> bytes:
        """Return a byte range from the chunk that was open for appends, even if that chunk has since been sealed."""
        pieces: list[bytes] = []
        position, end = wanted.start, wanted.stop
        while position < end:
            assert revision.tail is not None, "only a version with a tail has such reads"
            try:
                piece = revision.tail.read(position, end - position).between(position, end)
                if not piece:
                    raise errors.StaleReplica(
                        f"the appended data of {revision.path!r} ends before byte {end}, which was already committed"
                    )
            except DfsError as error:
                revision.seal_tail(error, Deadline.after(self._timeout_s))  # then any replica can serve the data
                pieces += map(bytes, self.stream(revision.newer(range(position, end)), position, end))
                break
            pieces.append(piece)
            position += len(piece)
        return b"".join(pieces)

    def _read(
        self, revision: FileRevision, plan: ReadPlan, destination: IntoMemory | InPieces, cancellation: Cancellation
    ) -> Buffer:
        reading = BlockReading(plan, cancellation, destination)
        self._reader.read(reading, relocate=revision.relocate, path=revision.path)
        return reading.checksums

    def _read_pieces(
        self,
        revision: FileRevision,
        plan: ReadPlan,
        take: Callable[[memoryview, int], None],
        cancellation: Cancellation,
    ) -> Buffer:
        """Pass each byte of a read to `take(data, file offset)` once and in order, even if its extent moves.

        Return the checksums of the blocks that came over the network, unless it has moved.
        """
        position = plan.file_offset

        def advance(data: memoryview, _offset: int = 0) -> None:
            nonlocal position
            take(data, position)
            position += len(data)

        try:
            return self._read(revision, plan, InPieces(plan, advance), cancellation)
        except ExtentMoved:
            for piece in self.stream(revision, position, plan.file_offset + plan.length):
                cancellation.check()
                advance(piece)
        return b""

    def fetch(
        self, revision: FileRevision, wanted: range, take: Callable[[memoryview, int], None], meter: Meter
    ) -> None:
        """Pass the data of a range to `take(data, file offset)` from several threads. Holes are left out."""
        cancellation, start, end = Cancellation(), wanted.start, wanted.stop

        def write(data: memoryview, offset: int) -> None:
            take(data, offset)
            meter.advance(len(data))

        def part(task: Task) -> tuple[Task, Buffer]:
            if isinstance(task, range):
                write(memoryview(self._tail_bytes(revision, task)), task.start)
                return task, b""
            if is_hole(task.extent):
                meter.advance(task.length)  # the range is already zero in the new file and stays sparse
                return task, b""
            with self._reader.link.stream(cancellation.check) if task.length > m.STORE_SIZE_MAX else nullcontext():
                return task, self._read_pieces(revision, task, write, cancellation)

        tasks, split = self._split_tasks(revision, start, end, PAYLOAD_SIZE_MAX)
        parts = in_order(part, tasks, cancellation, workers=split.workers, window=max(PIECE_COUNT, 2 * self._parallel))
        done = 0
        with closing(parts):
            for task, chunk in _with_mismatches(parts):
                done += len(task) if isinstance(task, range) else task.length
                if chunk is not None:  # one replica sends all of it, which reveals whether it is the stale one
                    self._read_pieces(revision, chunk, take, cancellation)
        _check_complete(revision, done, end - start)

    def _split_tasks(self, revision: FileRevision, start: int, end: int, size_max: int) -> tuple[Iterator[Task], Split]:
        """Return the reads for a file range, as short as is needed to spread them over the replicas."""
        tasks, split = _tasks(revision, start, end, size_max), Split(size_max, self._parallel)
        if end - start <= PIECE_SIZE_MIN or (first := next(tasks, None)) is None:
            return tasks, split
        tasks = itertools.chain((first,), tasks)
        if isinstance(first, range) or (split := self._reader.split(first, end - start, split)).size == size_max:
            return tasks, split
        pieces = (task.pieces(split.size) if _may_split(task) else (task,) for task in tasks)
        return itertools.chain.from_iterable(pieces), split

    def stream(self, revision: FileRevision, start: int, end: int) -> Iterator[memoryview]:
        """Yield a file range in order, from the local page cache or with readahead. The caller may keep the buffers."""
        position, moves = start, 0
        while position < end:
            try:
                for piece in self._stream_located(revision, position, end):
                    position, moves = position + len(piece), 0
                    yield piece
                    del piece  # the buffer is reused once the caller drops it too
                break
            except errors.Conflict as error:
                moves += 1
                if not isinstance(error, ExtentMoved) or moves > MOVES_MAX:
                    raise _changed(revision.path, error) from None
        _check_complete(revision, position - start, end - start)

    def _stream_located(self, revision: FileRevision, start: int, end: int) -> Iterable[memoryview]:
        if (small := self._small_chunk(revision)) is None:
            return self._pieces(revision, *self._split_tasks(revision, start, end, STREAM_PIECE_SIZE))
        piece, offset = memoryview(bytearray(end - start)), small.extent.chunk_offset + start
        self._reader.read_range(small, offset, piece, relocate=revision.relocate, path=revision.path)
        return (piece,)

    @staticmethod
    def _small_chunk(revision: FileRevision) -> Located | None:
        """Return the extent of a file that lies entirely in one small chunk, else None."""
        page = revision.first
        if page is None or len(page.extents) != 1 or page.has_more or revision.tail is not None:
            return None
        (extent,) = page.extents
        if extent.chunk_length > m.STORE_SIZE_MAX or extent.length != revision.status.size:
            return None
        return Located(0, 0, extent, sources_of(page.servers, extent))

    def _pieces(self, revision: FileRevision, tasks: Iterator[Task], split: Split) -> Iterator[memoryview]:
        window = STREAM_WINDOW * STREAM_PIECE_SIZE // split.size
        buffers = BufferPool(STREAM_PIECE_SIZE + BLOCK_SIZE, STREAM_BUFFERS)
        cancellation = Cancellation()

        def part(task: Task) -> memoryview:
            if isinstance(task, range):
                return memoryview(self._tail_bytes(revision, task))
            buffer = buffers.take(task.block_length)
            self._read(revision, task, IntoMemory(task.block_offset, buffer), cancellation)
            skip, length, _ = task.wanted(task.block_offset, task.block_length)
            return buffer[skip : skip + length]

        memory = BufferPool(MEMORY_PIECE_SIZE, MEMORY_BUFFERS)
        while rest := (yield from self._from_page_cache(tasks, memory)):
            ahead = itertools.chain((rest,), itertools.islice(tasks, STREAM_RUN - 1))
            yield from in_order(part, ahead, cancellation, workers=split.workers, window=window)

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


def _wanted(offset: int, length: int | None) -> range:
    return WHOLE_FILE[offset:][:length]


def _tasks(
    revision: FileRevision, start: int, end: int, piece_size: int, *, splits_holes: bool = True
) -> Iterator[Task]:
    """Yield the reads that cover the file range [`start`, `end`), in order."""
    sealed_end = min(end, revision.sealed_size)
    for page, position in revision.pages(start, sealed_end):
        yield from plan_reads(
            page, page.first_extent, start=position, end=sealed_end, piece_size=piece_size, splits_holes=splits_holes
        )
    for position in range(max(start, sealed_end), end, STREAM_PIECE_SIZE):
        yield range(position, min(end, position + STREAM_PIECE_SIZE))


def _may_split(task: Task) -> TypeGuard[ReadPlan]:
    """Return False for a whole short chunk: in one reply, its block checksums are compared with its CRC."""
    return isinstance(task, ReadPlan) and not task.block_length == task.extent.chunk_length <= STREAM_PIECE_SIZE


def _with_mismatches(parts: Iterable[tuple[Task, Buffer]]) -> Iterator[tuple[Task, ReadPlan | None]]:
    """Take reads with the block checksums that they have received, and yield each with None or a read to repeat.

    That is the read of a whole chunk that came in pieces whose checksums do not combine to its CRC.
    """
    first: ReadPlan | None = None
    listed = bytearray()
    for task, checksums in parts:
        chunk = None
        if isinstance(task, ReadPlan) and task.length < (size := task.extent.chunk_length):
            if not task.chunk_offset:
                first, listed = task, bytearray()
            listed += checksums
            is_whole = task.chunk_offset + task.length == size and len(listed) == block_count(size) * CRC_SIZE
            if is_whole and first is not None and first.extent is task.extent and not sums_match(task.extent, listed):
                chunk = replace(first, length=size, block_length=size)
        yield task, chunk


def _write_stream(target: BinaryIO, piece: memoryview) -> None:
    try:
        while piece:
            count = target.write(piece)
            if not count:  # None: a non-blocking stream is full
                raise errors.LocalFileError("the target is a non-blocking stream that is full; use a blocking stream")
            piece = piece[count:]
    except BrokenPipeError, errors.LocalFileError:
        raise  # a broken pipe is not a failure; the front end decides how to handle it
    except OSError as error:
        raise local_error(error, "write", getattr(target, "name", "stream")) from None


def is_hole(extent: LocatedExtent) -> bool:
    return not any(extent.handle)


def has_holes(revision: FileRevision) -> bool:
    return revision.status.hole_size > 0


def _check_range(offset: int, length: int | None) -> None:
    if offset < 0 or (length is not None and length < 0):
        raise errors.InvalidArgument(f"offset {offset} and length {length} must not be negative")


def _check_complete(revision: FileRevision, done: int, wanted: int) -> None:
    if done != wanted:
        raise errors.ProtocolError(
            f"the extents of {revision.path!r} cover {done} of {wanted} bytes; the metadata is inconsistent: "
            "see `dfs fsck`"
        )


def _changed(path: str, error: errors.Conflict) -> errors.Conflict:
    return errors.Conflict(f"{path!r} changed while it was read; read it again ({error.message})")
