"""Many small remote files into a local folder: located by pages, read from their chunks in long runs, written at once.

The files of one page that lie in one chunk are read in runs: adjacent blocks in one request. Bytes between them are
read along where that is cheaper than another request. A file for which that fails, for whatever reason, is left to an
ordinary get, which looks it up anew.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from dfs.checksum import BLOCK_SIZE
from dfs.client.local_files import write_new
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import SERVER_BAD_S, ReadPlan, pick
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.requests import BlockReading, IntoMemory
from dfs.clock import Deadline
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError
from dfs.ids import ServerId
from dfs.log import get_logger
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind, LocatedExtent, LocatedFile, ServerInfo

RUN_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes read at once
GAP_MAX: Final = 256 * 1024  # bytes between two files of a run that are read and thrown away
RUNS_AT_ONCE: Final = 3
BAD_SHARE: Final = 10  # times as long as a read was in vain, its servers are left alone

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class UnpackItem:
    """A remote file as a page told it, its full path, and where it goes."""

    file: LocatedFile
    path: str
    target: Path


@dataclass(frozen=True, slots=True)
class UnpackEvents:
    """Who hears what became of a file; called from any thread. What `failed` raises ends the whole run."""

    fetched: Callable[[UnpackItem], None]
    failed: Callable[[UnpackItem, DfsError], None]
    left_over: Callable[[UnpackItem], None]  # not fetched: get it by itself


@dataclass(frozen=True, slots=True)
class Run:
    """Bytes [`start`, `end`) of number `chunk` of a page's chunks (whole blocks), and the files in them."""

    chunk: int
    start: int
    end: int
    items: tuple[UnpackItem, ...]


class SilentServers:
    """Chunk servers that gave nothing to a read of many for as long as its caller allows. What only they have is not
    tried for a while: each file would take as long, and there may be thousands."""

    def __init__(self) -> None:
        self._until_s: dict[ServerId, float] = {}
        self._error: DfsError | None = None

    def check(self, path: str, holders: frozenset[ServerId]) -> None:
        """Raise unless somebody else has the chunk of `path`, which is at `holders`."""
        now_s = time.monotonic()
        is_vain = holders and all(self._until_s.get(server, 0.0) > now_s for server in holders)
        if is_vain and self._error is not None:
            raise type(self._error)(f"{path!r} was not tried, because its servers are silent: {self._error.message}")

    @contextmanager
    def heeded(self, path: str, holders: frozenset[ServerId]) -> Iterator[None]:
        """Read a file in a block, unless that is in vain; note who is silent."""
        self.check(path, holders)
        begun_s = time.monotonic()
        try:
            yield
        except (ConnectionFailed, DeadlineExceeded) as error:
            self._error, now_s = error, time.monotonic()
            vain_s = min(SERVER_BAD_S, BAD_SHARE * (now_s - begun_s))  # one that is being restarted refuses at once
            self._until_s.update(dict.fromkeys(holders, now_s + vain_s))
            raise


def holders_of(page: LocateManyReply) -> list[frozenset[ServerId]]:
    """Return who has each chunk of a page."""
    return [frozenset(server.server_id for server in pick(page.servers, chunk.replicas)) for chunk in page.chunks]


def is_packable(file: LocatedFile) -> bool:
    """Whether a file is small and in one piece: all that the files of a pack are."""
    return not file.is_partial and file.size <= RUN_SIZE_MAX // 4 and len(file.extents) <= 1 and file.kind is Kind.FILE


def plan_runs(items: Iterable[UnpackItem], lengths: list[int]) -> Iterator[Run]:
    """Yield the runs that cover the extents of all files; `lengths` are those of the chunks."""
    run: list[UnpackItem] = []
    chunk = start = end = 0
    places = [(item.file.extents[0], item) for item in items if item.file.extents]
    for extent, item in sorted(places, key=lambda place: (place[0].chunk, place[0].offset)):
        first = extent.offset - extent.offset % BLOCK_SIZE
        last = extent.offset + extent.length
        last = min(last + -last % BLOCK_SIZE, lengths[extent.chunk])
        if run and (extent.chunk != chunk or first > end + GAP_MAX or last - start > RUN_SIZE_MAX):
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
    """Fetches the packable files of pages; made for each call."""

    reader: ReplicaReader
    events: UnpackEvents
    overwrite: bool
    cancellation: Cancellation = field(default_factory=Cancellation)
    silent: SilentServers = field(default_factory=SilentServers)

    def run(self, pages: Iterable[tuple[LocateManyReply, list[UnpackItem]]]) -> None:
        """Fetch the items of all pages; on return every one was told of. Raise what ended the run early."""
        done = in_order(
            lambda work: work(), self._works(pages), self.cancellation, workers=RUNS_AT_ONCE, window=2 * RUNS_AT_ONCE
        )
        for _ in done:
            pass

    def _works(self, pages: Iterable[tuple[LocateManyReply, list[UnpackItem]]]) -> Iterator[Callable[[], None]]:
        for page, items in pages:
            holders = holders_of(page)
            empty = [item for item in items if not item.file.extents]
            if empty:
                yield partial(self._write_all, empty, memoryview(b""), 0)
            for run in plan_runs(items, [chunk.length for chunk in page.chunks]):
                yield partial(self._fetch, page, run, holders[run.chunk])

    def _fetch(self, page: LocateManyReply, run: Run, holders: frozenset[ServerId]) -> None:
        self.cancellation.check()
        try:
            with self.silent.heeded(run.items[0].path, holders):
                data = read_run(self.reader, page, run, self.cancellation)
        except DfsError as error:
            log.warning("run_not_read", handle=page.chunks[run.chunk].handle, code=error.code, reason=error.message)
            for item in run.items:
                self.events.left_over(item)
        else:
            self._write_all(run.items, data, run.start)

    def _write_all(self, items: Iterable[UnpackItem], data: memoryview, start: int) -> None:
        for item in items:
            self.cancellation.check()
            extents = item.file.extents
            offset = extents[0].offset - start if extents else 0
            try:
                write_new(item.target, data[offset : offset + item.file.size], overwrite=self.overwrite)
            except DfsError as error:
                self.events.failed(item, error)
            else:
                self.events.fetched(item)


def read_run(reader: ReplicaReader, page: LocateManyReply, run: Run, cancellation: Cancellation) -> memoryview:
    """Return the bytes of a run, verified."""
    chunk = page.chunks[run.chunk]
    size = run.end - run.start
    extent = LocatedExtent(
        chunk.handle, run.start, size, chunk.length, chunk.crc, chunk.token, chunk.replicas, chunk.content
    )
    servers = pick(page.servers, chunk.replicas)
    plan = ReadPlan(run.start // BLOCK_SIZE, extent, 0, run.start, size, run.start, size, servers)
    data = memoryview(bytearray(size))
    reading = BlockReading(plan, cancellation, IntoMemory(run.start, data))
    reader.read(reading, relocate=_do_not, path=run.items[0].path)
    return data


def _do_not(_plan: ReadPlan, _deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
    raise ConnectionFailed("the files of a run are looked up one by one when it cannot be read")
