"""Download many small files to local files, coalescing the reads from shared chunks.

Files from one `locate_many` page that are close together in a chunk are read with one request. Gaps are read and
discarded when that is cheaper than another request. If such a request still fails after a second lookup, its files are
left to an ordinary `get`.
"""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from dfs.client.local_files import write_new
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import SERVER_BAD_S, ReadPlan, Relocate, pick, sources_of
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.requests import BlockReading, IntoMemory
from dfs.client.write.pace import Pace
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind, LocatedChunk, LocatedExtent, LocatedFile, ServerInfo
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ServerId
from dfs.rules.small_data import PACKED_FILE_SIZE_MAX
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

RUN_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes in one request
GAP_MAX: Final = 256 * 1024  # largest gap between two files of a run, in bytes
CONCURRENT_RUNS: Final = 3
TURN_WAIT_S: Final = 0.5  # for another thread to write its files; if it takes longer, the file system is slow
SKIP_FACTOR: Final = 10  # after a failed read, skip its servers for this multiple of the time it took

Locate = Callable[[Sequence[str]], LocateManyReply]

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class UnpackItem:
    """A file to download: its entry in a `locate_many` page, its full cluster path, and the local target."""

    file: LocatedFile
    path: str
    target: Path


@dataclass(frozen=True, slots=True)
class UnpackEvents:
    """Callbacks of `get_many`, called from any thread. An exception from `failed` aborts the whole call."""

    fetched: Callable[[UnpackItem], None]
    failed: Callable[[UnpackItem, DfsError], None]
    left_over: Callable[[UnpackItem], None]  # not downloaded: use `get`


@dataclass(frozen=True, slots=True)
class Run:
    """One read that covers several small files: bytes [`start`, `end`) of chunk `chunk` of a `locate_many` page."""

    chunk: int
    start: int
    end: int
    items: tuple[UnpackItem, ...]


class UnresponsiveServers:
    """A circuit breaker for chunk servers that failed during a batch read.

    Files stored only on those servers fail fast for a while; otherwise each of thousands of files would time out.
    """

    def __init__(self) -> None:
        self._until_s: dict[ServerId, float] = {}
        self._error: DfsError | None = None

    def check(self, path: str, holders: frozenset[ServerId]) -> None:
        """Raise if all `holders`, the servers that store `path`, failed recently."""
        now_s = time.monotonic()
        all_failed = holders and all(self._until_s.get(server, 0.0) > now_s for server in holders)
        if all_failed and self._error is not None:
            raise type(self._error)(f"{path!r} was skipped because its servers are unresponsive: {self._error.message}")

    @contextmanager
    def guard(self, path: str, holders: frozenset[ServerId]) -> Iterator[None]:
        """Guard a read: fail fast as `check` does, and record the servers if the read times out or cannot connect."""
        self.check(path, holders)
        started_s = time.monotonic()
        try:
            yield
        except (ConnectionFailed, DeadlineExceeded) as error:
            self._error, now_s = error, time.monotonic()
            skip_s = min(SERVER_BAD_S, SKIP_FACTOR * (now_s - started_s))  # short if a restarting server refused
            self._until_s.update(dict.fromkeys(holders, now_s + skip_s))
            raise


def holders_of(page: LocateManyReply) -> list[frozenset[ServerId]]:
    """Return the chunk servers that store each chunk listed in a `locate_many` reply."""
    return [frozenset(server.server_id for server in pick(page.servers, chunk.replicas)) for chunk in page.chunks]


def is_packable(file: LocatedFile) -> bool:
    """Return whether a file can be read in a batch with others: at most 1 MiB, in at most one extent."""
    return (
        not file.is_partial and file.size <= PACKED_FILE_SIZE_MAX and len(file.extents) <= 1 and file.kind is Kind.FILE
    )


def plan_runs(items: Iterable[UnpackItem], lengths: list[int], pace: Pace | None = None) -> Iterator[Run]:
    """Yield the contiguous chunk ranges that cover all files; `lengths` are the chunk lengths."""
    run: list[UnpackItem] = []
    chunk = start = end = 0
    places = [(item.file.extents[0], item) for item in items if item.file.extents]
    for extent, item in sorted(places, key=lambda place: (place[0].chunk, place[0].offset)):
        first = extent.offset - extent.offset % BLOCK_SIZE
        last = extent.offset + extent.length
        last = min(last + -last % BLOCK_SIZE, lengths[extent.chunk])
        size_max = RUN_SIZE_MAX if pace is None else pace.size
        if run and (extent.chunk != chunk or first > end + GAP_MAX or last - start > size_max):
            yield Run(chunk, start, end, tuple(run))
            run = []
        if not run:
            chunk, start, end = extent.chunk, first, last
        run.append(item)
        end = max(end, last)
    if run:
        yield Run(chunk, start, end, tuple(run))


@dataclass(slots=True)
class Unpacker:
    """Downloads small files in batches, given their chunk locations. One instance serves one `get_many` call."""

    reader: ReplicaReader
    locate: Locate
    events: UnpackEvents
    overwrite: bool
    cancellation: Cancellation = field(default_factory=Cancellation)
    unresponsive: UnresponsiveServers = field(default_factory=UnresponsiveServers)
    pace: Pace = field(default_factory=lambda: Pace(RUN_SIZE_MAX))
    is_left_over: Callable[[Path], bool] = lambda _: False  # of a target; the writing thread asks, see `_turn`
    _writing: threading.Lock = field(init=False, default_factory=threading.Lock)

    def run(self, pages: Iterable[tuple[LocateManyReply, list[UnpackItem]]]) -> None:
        """Download all files and report each to `events`; raise the error that aborted the download, if any."""
        done = in_order(
            lambda work: work(),
            self._works(pages),
            self.cancellation,
            workers=CONCURRENT_RUNS,
            window=2 * CONCURRENT_RUNS,
        )
        for _ in done:
            pass

    def _works(self, pages: Iterable[tuple[LocateManyReply, list[UnpackItem]]]) -> Iterator[Callable[[], None]]:
        for page, items in pages:
            holders = holders_of(page)
            empty = [item for item in items if not item.file.extents]
            if empty:
                yield partial(self._write_all, empty, memoryview(b""), 0)
            for run in plan_runs(items, [chunk.length for chunk in page.chunks], self.pace):
                yield partial(self._fetch, page, run, holders[run.chunk])

    def _fetch(self, page: LocateManyReply, run: Run, holders: frozenset[ServerId]) -> None:
        self.cancellation.check()
        began_s = time.monotonic()
        try:
            with self.unresponsive.guard(run.items[0].path, holders):
                relocate = _relocating_once(self.locate, run.items[0].path)
                data = read_run(self.reader, page, run, self.cancellation, relocate)
        except DfsError as error:
            log.warning("run_not_read", handle=page.chunks[run.chunk].handle, code=error.code, reason=error.message)
            for item in run.items:
                self.events.left_over(item)
        else:
            self.pace.record(len(data), began_s)
            with self._turn():
                self._write_all(run.items, data, run.start)

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Let one thread write at a time. On a fast file system, several only contend for the interpreter's lock."""
        has_turn = self._writing.acquire(timeout=TURN_WAIT_S)
        try:
            yield
        finally:
            if has_turn:
                self._writing.release()

    def _write_all(self, items: Iterable[UnpackItem], data: memoryview, start: int) -> None:
        for item in items:
            self.cancellation.check()
            if self.is_left_over(item.target):
                self.events.left_over(item)
                continue
            extents = item.file.extents
            offset = extents[0].offset - start if extents else 0
            content = data[offset : offset + item.file.size]
            try:
                write_new(item.target, content, overwrite=self.overwrite, mode=item.file.mode)
            except DfsError as error:
                self.events.failed(item, error)
            else:
                self.events.fetched(item)


def _no_relocation(_plan: ReadPlan, _deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
    raise ConnectionFailed("the batch read failed; its files must be read individually")


def _relocating_once(locate: Locate, path: str) -> Relocate:
    """Let a run look up its chunk again by one of its files. That call also waits for a network that has gone away."""
    has_relocated = False

    def relocate(plan: ReadPlan, deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
        nonlocal has_relocated
        if not has_relocated:
            has_relocated = True
            page = locate([path])
            for chunk in page.chunks:
                if chunk.handle == plan.extent.handle:
                    extent = _extent_of(chunk, plan.extent.chunk_offset, plan.extent.length)
                    return extent, sources_of(page.servers, extent)
        return _no_relocation(plan, deadline)

    return relocate


def read_run(
    reader: ReplicaReader,
    page: LocateManyReply,
    run: Run,
    cancellation: Cancellation,
    relocate: Relocate = _no_relocation,
) -> memoryview:
    """Read and verify a chunk range that holds several files."""
    blocks, path = range(run.start, run.end), run.items[0].path
    return read_blocks(reader, page.chunks[run.chunk], page.servers, blocks, path, cancellation, relocate)


def read_blocks(
    reader: ReplicaReader,
    chunk: LocatedChunk,
    servers: Sequence[ServerInfo],
    blocks: range,
    path: str,
    cancellation: Cancellation,
    relocate: Relocate = _no_relocation,
) -> memoryview:
    """Read and verify whole checksum blocks of a chunk whose replicas index `servers`. `path` is for error messages."""
    start, size = blocks.start, len(blocks)
    extent = _extent_of(chunk, start, size)
    plan = ReadPlan(start // BLOCK_SIZE, extent, 0, start, size, start, size, sources_of(servers, extent))
    data = memoryview(bytearray(size))
    reading = BlockReading(plan, cancellation, IntoMemory(start, data))
    reader.read(reading, relocate=relocate, path=path)
    return data


def _extent_of(chunk: LocatedChunk, start: int, size: int) -> LocatedExtent:
    return LocatedExtent(
        chunk.handle, start, size, chunk.length, chunk.crc, chunk.token, chunk.replicas, chunk.content, chunk.decoders
    )
