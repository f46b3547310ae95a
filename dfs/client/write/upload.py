"""Upload a file: store its chunks in parallel, retry failed chains, then commit all chunks atomically.

The chunks of an upload that stops before its commit are garbage collected (dfs.client.write.allocation).
"""

import io
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.calls.versioned_directories import list_roots
from dfs.client.local_files import PIECE_SIZE, SourceFile, StreamChunk, open_source
from dfs.client.parallel import Cancellation, Meter, in_order
from dfs.client.plan import backoff_s, split_source
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.client.write.allocation import Allocator, ChunkReserve
from dfs.client.write.chunks import ChunkNotWritten, ChunkSource, ChunkWriter, sync_s
from dfs.client.write.expiry import repeat_if_expired
from dfs.client.write.pace import PacedPart, store_in_steps
from dfs.client.write.sparse import FileData, extents_around, select_holes
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind, NewChunk, PackedFile
from dfs.rules.checksum import BLOCK_SIZE, crc32c
from dfs.rules.formatting import shell_quote, size_text
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from dfs.runtime.clock import Deadline, random_fraction, running_s
from dfs.system import presence

Commit = m.CommitFile | m.AppendExtents | m.WriteRange  # the mutations that add stored chunks to a file
Batch = m.CommitMany | m.CommitTogether | m.WriteBack | m.ApplyPull  # those that add them to several files
NO_CALL = CallId(SessionId(b""), 0, 0)  # placeholder until the commit is sent
CHUNK_TRIES_MIN = 6  # minimum number of chains tried before failing early
RESTART_S = 10.0  # keep retrying for this long when all chunk servers refuse, as during a restart
KEPT_AFTER_S = 10.0  # a small chunk that takes this long could outlast its allocation, so it gets keepalives too
GRANT_CHECK_S = 2.0  # timeout of the optional check after a failed write
INLINE = "inline"  # detail of a LimitExceeded: the masters accept no more inline chunks
CHECK_FIRST_SIZE = 1024 * 1024  # bytes; a larger upload first checks the path and the quota


class Part(ChunkSource, Protocol):
    """The data of a chunk to upload, with its file offset."""

    @property
    def offset(self) -> int: ...


class StoredRange(NamedTuple):
    """A range of a local file whose chunks are stored but not committed. `holes` count from `offset`."""

    offset: int
    length: int
    chunks: tuple[NewChunk, ...]
    holes: Sequence[range]


@dataclass(frozen=True, slots=True)
class _Part:
    """The data of a chunk that is in memory, and must be stored whole because several files refer to it."""

    offset: int
    length: int
    pieces: Callable[[], Iterator[memoryview]]


@dataclass(frozen=True, slots=True)
class _MemoryFile:
    """Content that is already in memory, and is sent without being copied."""

    data: memoryview

    @property
    def size(self) -> int:
        return len(self.data)

    def pieces(self, offset: int, length: int) -> Iterator[memoryview]:
        chunk = self.data[offset : offset + length]
        return (chunk[start : start + PIECE_SIZE] for start in range(0, length, PIECE_SIZE))


class Upload(Caller):
    """Uploads files. Thread-safe; the preallocated chunks are the only state kept between calls."""

    def __init__(
        self,
        masters: Masters,
        calls: Calls,
        timeout_s: float,
        writer: ChunkWriter,
        reserve: ChunkReserve,
        parallel: int,
        *,
        uses_key: bool = False,
    ) -> None:
        super().__init__(masters, calls, timeout_s)
        self._writer = writer
        self._reserve = reserve
        self._uses_key = uses_key
        self._parallel = min(2, parallel)  # concurrent chunks; each already involves several servers

    def for_write_back(self) -> Upload:
        """Return an uploader for the batches of a mount, which the refused uploads of its access key cannot block."""
        reserve = self._reserve.for_write_back()
        return Upload(self._masters, self._calls, self._timeout_s, self._writer, reserve, 1)

    def store(
        self,
        source: Path | BinaryIO,
        commit: Commit,
        replication: int,
        progress: Callable[[int], None] | None = None,
        *,
        is_looked_up: bool = False,
        sparse: bool = True,
    ) -> FileStatus:
        """Store a source in new chunks and commit them, using `commit` as the template of the request.

        If the upload expires, a regular file is uploaded once more. `is_looked_up` means that a recent `stat` found the
        path free or replaceable. With `sparse`, the holes of a local file are committed as holes.
        """
        meter = Meter(progress)
        # Fast path for inline files.
        if (content := _small(source, self._reserve.inline_size_max(replication))) is not None:
            meter.advance(len(content))
            return self.finish(commit, (inline_chunk(content),))
        if isinstance(commit, m.AppendExtents):
            replication = self._replication_for(commit)

        def check(size: int) -> None:
            self.check(commit, size, replication, is_looked_up=is_looked_up)

        def store() -> FileStatus:
            meter.restart()
            with self._allocator(replication) as allocator:
                chunks, holes = self._chunks(source, commit.path, allocator, check, meter, sparse=sparse)
                return self.finish(commit, chunks, holes)

        is_repeatable = isinstance(source, Path) and presence.is_file(source)
        return repeat_if_expired(store, commit.path) if is_repeatable else store()

    @contextmanager
    def storing(
        self,
        file: SourceFile,
        commit: m.CommitFile,
        meter: Meter,
        stored: Callable[[StoredRange], None],
        chunk_size_max: int,
        *,
        sparse: bool,
    ) -> Iterator[tuple[tuple[NewChunk, ...], list[range]]]:
        """Store a file without checks, and yield its chunks and holes for `finish`.

        Instead of finishing, the caller may commit each chunk when it is passed to `stored`, from any thread.
        """
        with self._allocator(commit.replication) as allocator:
            allocator.chunk_size_max = chunk_size_max
            yield self._chunks(file, commit.path, allocator, lambda _size: None, meter, sparse=sparse, stored=stored)

    def begin(self, commit: Commit, replication: int, size: int | None) -> Allocator:
        """Check that the masters would accept `size` bytes for this file, and return the upload's chunk allocator.

        Without a size, nothing is checked. The caller must call the allocator's `end` method.
        """
        if isinstance(commit, m.AppendExtents):
            replication = self._replication_for(commit)
        if size is not None:
            self.check(commit, size, replication)
        return Allocator(self._reserve, replication, self._timeout_s)

    def inline_size_max(self, replication: int) -> int:
        """Return the largest chunk that `store_pack` leaves to the masters; 0 if they take none."""
        return self._reserve.inline_size_max(replication)

    def finish(self, commit: Commit, chunks: tuple[NewChunk, ...], holes: Sequence[range] = ()) -> FileStatus:
        """Commit stored chunks with `holes` between their data, using `commit` as the template of the request."""
        extents = extents_around(holes, [chunk.length for chunk in chunks])
        return self.commit(replace(commit, extents=extents), chunks, m.StatReply).status

    def store_files(
        self,
        data: memoryview,
        files: Sequence[PackedFile],
        replication: int,
        cancellation: Cancellation,
        *,
        overwrite: bool,
        parents: bool = False,
    ) -> dict[int, errors.DfsError]:
        """Store `data` as one chunk and commit the small files in it; return the errors by index in `files`.

        If the upload expires, as during a long sleep or outage, the chunk is stored once more.
        """
        commit = m.CommitMany(NO_CALL, (), tuple(files), replication, overwrite, parents)

        def store() -> m.CommitManyReply:
            chunks = self.store_packs([data] if data else [], files, replication, cancellation)
            return self.commit(commit, chunks, m.CommitManyReply)

        reply = repeat_if_expired(store, files[0].path)
        return {failure.index: m.ErrorReply(failure.code, failure.text).error() for failure in reply.failures}

    def finish_together(
        self, chunks: tuple[NewChunk, ...], files: tuple[PackedFile, ...], replication: int, *, parents: bool
    ) -> None:
        """Commit the stored chunks of several files atomically."""
        commit = m.CommitTogether(NO_CALL, (), files, replication, overwrite=True, parents=parents)
        self.commit(commit, chunks, m.CommitManyReply)

    def store_packs(
        self, packs: Sequence[memoryview], files: Sequence[PackedFile], replication: int, cancellation: Cancellation
    ) -> tuple[NewChunk, ...]:
        """Store `packs`, which hold the content of `files`, as one chunk each."""
        name = f"{files[0].path} and {len(files) - 1} more files"
        return tuple(self.store_pack(data, name, replication, cancellation) for data in packs)

    def store_pack(self, data: memoryview, name: str, replication: int, cancellation: Cancellation) -> NewChunk:
        """Store `data`, the content of several small files, as one chunk; `name` describes it in error messages."""
        if len(data) <= self._reserve.inline_size_max(replication):
            return inline_chunk(bytes(data))
        part = _Part(0, len(data), partial(_MemoryFile(data).pieces, 0, len(data)))
        with self._allocator(replication) as allocator:
            return self.store_part(part, name, allocator, lambda _sent: None, cancellation)

    def store_small_file(self, data: memoryview, name: str, replication: int) -> NewChunk:
        """Like `store_pack`, for a whole file of a mount, which has a higher inline limit."""
        if len(data) <= m.INLINE_FILE_SIZE_MAX and self._reserve.inline_size_max(replication):
            return inline_chunk(bytes(data))
        return self.store_pack(data, name, replication, Cancellation())

    def _store_refused(self, chunk: NewChunk, replication: int) -> NewChunk:
        """Store a small chunk on chunk servers after the masters refused to hold its data inline."""
        part = _Part(0, chunk.length, lambda: iter((memoryview(chunk.content),)))
        with self._allocator(replication) as allocator:
            return self.store_part(
                part, "a small file", allocator, lambda _sent: None, Cancellation(), may_be_inline=False
            )

    @contextmanager
    def _allocator(self, replication: int) -> Iterator[Allocator]:
        """Yield an allocator for one upload, and abandon the upload if the block raises."""
        allocator = Allocator(self._reserve, replication, self._timeout_s)
        try:
            yield allocator
        except BaseException:
            allocator.end(is_abandoned=True)
            raise
        allocator.end(is_abandoned=False)

    def commit[T: m.Message](self, commit: Commit | Batch, chunks: tuple[NewChunk, ...], reply: type[T]) -> T:
        """Commit `chunks` to a file exactly once, with the request `commit`.

        If the masters refuse to hold small chunks inline, store those on chunk servers and commit again.
        """
        try:
            return self._change(lambda call: replace(commit, call=call, chunks=chunks), reply)
        except errors.Conflict:  # the chunks may have expired, for example after a step of the masters' clock
            self._reserve.forget()
            raise
        except errors.LimitExceeded as error:
            if INLINE not in error.details:
                raise
        self._reserve.refuse_inline()
        replication = self._replication_for(commit)
        stored = (self._store_refused(chunk, replication) if chunk.content else chunk for chunk in chunks)
        return self.commit(commit, tuple(stored), reply)

    def _replication_for(self, commit: Commit | Batch) -> int:
        """Return the replication for a commit's chunks.

        Data added to an existing file uses that file's replication, not the client's default, so that it is as durable
        as the rest of the file.
        """
        if not isinstance(commit, m.AppendExtents | m.WriteRange):
            return commit.replication
        path = commit.path
        old = self._find(path) if isinstance(commit, m.AppendExtents) and commit.create else self._stat(path)
        if old is not None and old.kind is Kind.DIRECTORY:
            raise errors.IsADirectory(f"{path!r} is a directory; only files can be appended to").about(path)
        return 0 if old is None else old.replication

    # --- the chunks ---------------------------------------------------------------------------------------

    def _chunks(
        self,
        source: Path | BinaryIO | SourceFile,
        path: str,
        allocator: Allocator,
        check: Callable[[int], None],
        meter: Meter,
        *,
        sparse: bool,
        stored: Callable[[StoredRange], None] | None = None,
    ) -> tuple[tuple[NewChunk, ...], list[range]]:
        """Store the data of a source in new chunks; return them in order, and the holes that were skipped."""
        cancellation = Cancellation()
        holes: list[range] = []

        def store(part: PacedPart) -> list[NewChunk]:
            chunks: list[NewChunk] = []
            reached = meter.part()

            def store_one(rest: PacedPart) -> NewChunk:
                done = rest.offset - part.offset
                return self.store_part(
                    rest, path, allocator, lambda sent: reached(done + sent), cancellation, is_file=True
                )

            is_limited = isinstance(opened, SourceFile) and part.length > m.STORE_SIZE_MAX
            with self._writer.link.stream(cancellation.check) if is_limited else nullcontext():
                for offset, chunk in store_in_steps(part, store_one):
                    chunks.append(chunk)
                    if stored is not None and isinstance(opened, SourceFile):
                        span, inner_holes = data.locate(offset, chunk.length)
                        stored(StoredRange(opened.start + span.start, len(span), (chunk,), inner_holes))
            return chunks

        with open_source(source) as opened:
            if isinstance(opened, SourceFile):
                if opened.size > CHECK_FIRST_SIZE:
                    check(opened.size)
                holes = self._holes(opened, allocator) if sparse else []
                meter.advance(sum(map(len, holes)))
                data = FileData(opened, holes)
                parts, window = _file_parts(data, allocator, path), 2 * self._parallel
            elif type(opened) is io.BytesIO:
                memory = _MemoryFile(memoryview(opened.getvalue())[opened.tell() :])  # `getvalue` does not copy
                opened.seek(memory.size, io.SEEK_CUR)
                if memory.size and memory.size > min(CHECK_FIRST_SIZE, allocator.chunk_size()):
                    check(memory.size)
                parts, window = _file_parts(memory, allocator, path), 2 * self._parallel
            else:  # a stream's chunks are buffered in memory, so do not read ahead
                parts, window = _stream_parts(opened, allocator, path, check), self._parallel
            by_part = in_order(store, parts, cancellation, workers=self._parallel, window=window)
            chunks = tuple(chain.from_iterable(by_part))
            if isinstance(opened, SourceFile):
                opened.check_unchanged()
        allocator.check_commit_time()
        return chunks, holes

    def _holes(self, file: SourceFile, allocator: Allocator) -> list[range]:
        """Return the holes to preserve, or none if they are more than a commit can take."""
        holes = select_holes(file.holes(), file.fraction)
        if not holes:
            return []
        chunk_count = (file.size - sum(map(len, holes))) // allocator.chunk_size() + 1
        return holes if chunk_count + 2 * len(holes) <= m.COMMIT_CHUNKS_MAX else []

    def store_part(
        self,
        part: Part,
        path: str,
        allocator: Allocator,
        reached: Callable[[int], None],
        cancellation: Cancellation,
        *,
        may_be_inline: bool = True,
        is_file: bool = False,
    ) -> NewChunk:
        """Store one chunk, retrying with a new handle on other servers.

        A chunk that is small enough for the masters to hold inline is returned with its data instead. `is_file` means
        that `path` is the target, and not a description.

        Fail when the time without progress, summed over all attempts, exceeds the timeout plus the time allowed for
        fsync. That sum restarts when a server reports progress. It excludes the wait for the masters, which has its own
        timeout and lasts as long as an outage of the network. Fail earlier if all servers keep refusing.
        """
        if may_be_inline and part.length <= allocator.inline_size_max:
            (content,) = map(bytes, part.pieces())
            reached(part.length)
            return inline_chunk(content)
        failed: dict[ServerId, None] = {}
        failures: list[str] = []
        stalled_s = advanced_s = 0.0
        began_s = time.monotonic()

        def advanced(position: int) -> None:
            nonlocal advanced_s, stalled_s
            advanced_s = time.monotonic()
            if not position:  # a server's report; other positions may only have reached a socket buffer
                stalled_s = 0.0
            if advanced_s - began_s > KEPT_AFTER_S:
                allocator.keep(0, waits=True)
            reached(position)

        while True:
            cancellation.check()
            target = allocator.take(failed, part.length)
            advanced_s = time.monotonic()
            allocator.keep(part.length)
            try:
                return self._writer.write(target, part, advanced, cancellation)
            except ChunkNotWritten as failure:
                failed.update((server.server_id, None) for server in failure.failed)
                failures.append(f"try {len(failures) + 1}: {failure.error.message}")
                if failure.error.retry is errors.Retry.NEVER:
                    raise failure.error from None
                if isinstance(failure.error, errors.TokenExpired):
                    allocator.forget()
                is_overloaded = isinstance(failure.error, errors.Overloaded)
            stalled_s += running_s(advanced_s)
            refusal_s = min(RESTART_S, self._timeout_s) if self._masters.fails_early else self._timeout_s
            is_refused = running_s(began_s) >= refusal_s and len(failures) >= CHUNK_TRIES_MIN
            if is_refused or stalled_s >= self._timeout_s + sync_s(part.length):
                summary = "; ".join(failures[:CHUNK_TRIES_MIN])
                advice = "" if is_overloaded else "; see `dfs status` for servers that are down or full"
                raise errors.ChainBroken(
                    f"bytes {part.offset} to {part.offset + part.length} of {path!r} could not be stored on any chain "
                    f"of chunk servers ({summary}){advice}"
                )
            if is_file and self._uses_key:
                self._check_grant(path)
            time.sleep(backoff_s(len(failures), random_fraction()))

    def _check_grant(self, path: str) -> None:
        """Raise if the grant for a path has ended, which interrupts writes. A key can still store chunks for others."""
        try:
            self._masters.call(m.Stat(path, without_totals=True), m.StatReply, Deadline.after(GRANT_CHECK_S))
        except errors.DfsError as error:
            if errors.OUTSIDE in error.details:
                raise

    # --- checks before a large upload -----------------------------------------------------------------------

    def check(self, commit: Commit, size: int, replication: int, *, is_looked_up: bool = False) -> None:
        """Raise early if a commit of `size` bytes would fail. The commit itself checks again."""
        path, growth, parents = commit.path, size * max(1, replication), False
        match commit:
            case m.CommitFile():
                parents = commit.parents
                old = None if is_looked_up else self._find(path)
                if old is not None and old.kind is Kind.DIRECTORY:
                    raise errors.IsADirectory(f"{path!r} is a directory; give the name of a file in it").about(path)
                if old is not None and not (commit.overwrite or commit.version):
                    raise errors.AlreadyExists(
                        f"{path!r} already exists; allow overwriting, or choose another name"
                    ).about(path)
                growth -= old.stored_size if old else 0
            case m.WriteRange():
                old = self._stat(path)
                if old.kind is Kind.DIRECTORY:
                    raise errors.IsADirectory(f"{path!r} is a directory; only files can be written to").about(path)
                growth -= (old.size - commit.offset) * replication  # these bytes overwrite existing data
        try:
            self.check_quota(path, growth, parents=parents)
        except errors.QuotaExceeded as error:
            if not is_looked_up:
                text = error.message + self._unfinished_text(path, size * max(1, replication))
                raise errors.QuotaExceeded(text, **error.details) from None
            # The replaced file frees its space, so look up its size and check again.
            self.check(commit, size, replication)

    def check_quota(self, path: str, growth: int, *, parents: bool = False, is_new: bool = False) -> None:
        """Raise `QuotaExceeded` if `growth` more stored bytes, and with `is_new` their file, would exceed a quota.

        Raise `NotFound` if the parent directory is missing and `parents` is false.
        """
        if growth <= 0:
            return
        is_bare_inode = path.startswith(paths.INODE_MARK) and not paths.split_inode(path)[1]
        scope = path if is_bare_inode else paths.parent(path)
        try:
            reply = self._ask(m.ListQuotas(scope, "", is_effective=True), m.ListQuotasReply)
        except errors.NotFound:
            if parents:
                return
            raise
        name = "the file" if path.startswith(paths.INODE_MARK) else repr(path)
        for quota in reply.entries:
            if is_new and 0 < quota.names <= quota.names_used:
                raise errors.QuotaExceeded(
                    f"the name quota of {quota.path!r} has no room for {name}{self._versions_text(quota.path)}. "
                    f"Remove some files, or have the quota raised: dfs quota set --names N {shell_quote(quota.path)}",
                    directory=quota.path,
                )
            if 0 < quota.stored_size < quota.stored_size_used + growth:
                raise errors.QuotaExceeded(
                    f"the quota of {quota.path!r} is {size_text(quota.stored_size)} including replicas; "
                    f"{size_text(quota.stored_size_used)} are used, and {name} needs at least "
                    f"{size_text(growth)} more{self._versions_text(quota.path)}. Remove some files, "
                    f"or have the quota raised: dfs quota set --bytes SIZE {shell_quote(quota.path)}",
                    directory=quota.path,
                )

    def _unfinished_text(self, path: str, stored_size: int) -> str:
        """Return what the masters say about the unfinished transfers in the quota that a file would exceed."""
        try:
            self._ask(m.CheckPut(path, 0, stored_size, replication=1, overwrite=True), m.Done)
        except errors.DfsError as error:
            return error.details.get(errors.UNFINISHED, "")
        return ""

    def _versions_text(self, directory: str) -> str:
        try:
            roots = [root for root in list_roots(self._ask, directory, is_effective=False) if root.version_count]
        except errors.DfsError:  # as for a key without the list right; the caller must get the quota error
            return ""
        return m.old_versions_text(sum(it.names for it in roots), sum(it.stored_size for it in roots)) if roots else ""

    def _find(self, path: str) -> FileStatus | None:
        try:
            return self._stat(path)
        except errors.NotFound:
            return None

    def _stat(self, path: str) -> FileStatus:
        return self._ask(m.Stat(path), m.StatReply).status


def _small(source: Path | BinaryIO, size_max: int) -> bytes | None:
    """Read and return the rest of a `BytesIO` if that is 1 to `size_max` bytes; otherwise return None."""
    if not size_max or type(source) is not io.BytesIO:
        return None
    start, end = source.tell(), source.seek(0, io.SEEK_END)
    source.seek(start)
    return source.read() if 0 < end - start <= size_max else None


def inline_chunk(content: bytes) -> NewChunk:
    """Return a chunk whose data is sent to the masters in the commit request instead of to chunk servers."""
    return NewChunk(ChunkHandle(b""), len(content), crc32c(content), (), content)


def _file_parts(file: FileData | _MemoryFile, allocator: Allocator, path: str) -> Iterator[PacedPart]:
    if not file.size:
        return
    chunk_size = allocator.chunk_size()
    count = -(-file.size // chunk_size)
    check_count(count, chunk_size, path)
    allocator.expect(count)
    for offset, length in split_source(file.size, chunk_size):
        yield PacedPart(offset, length, file.pieces)


def _stream_parts(
    stream: BinaryIO, allocator: Allocator, path: str, check: Callable[[int], None]
) -> Iterator[PacedPart]:
    """Yield a stream's chunks as they are read. A chunk's buffer is freed when the last reference to it is dropped."""
    index, offset, chunk_size = 0, 0, CHECK_FIRST_SIZE
    while True:
        chunk = StreamChunk()
        if not index:  # an empty stream needs no chunk, and a short one no early check
            if not chunk.fill(stream, BLOCK_SIZE):
                return
            chunk_size = allocator.chunk_size()
            probe_size = min(chunk_size, CHECK_FIRST_SIZE)
            chunk.fill(stream, probe_size)
            if chunk.length == probe_size:
                check(probe_size)
        if not chunk.fill(stream, chunk_size):
            return
        check_count(index + 1, chunk_size, path)
        yield PacedPart(offset, chunk.length, partial(_stream_pieces, chunk, offset))
        if chunk.length < chunk_size:
            return
        index, offset = index + 1, offset + chunk.length


def _stream_pieces(chunk: StreamChunk, start: int, offset: int, length: int) -> Iterator[memoryview]:
    return islice(chunk.pieces(), (offset - start) // PIECE_SIZE, -(-(offset - start + length) // PIECE_SIZE))


def check_count(count: int, chunk_size: int, path: str) -> None:
    if count > m.COMMIT_CHUNKS_MAX:
        raise errors.LimitExceeded(
            f"{path!r} would need more than {m.COMMIT_CHUNKS_MAX} chunks of {chunk_size} bytes in one call; store it "
            "in parts"
        )
