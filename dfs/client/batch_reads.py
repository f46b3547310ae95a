"""Read a list of files into memory or to local files, batching the lookups and coalescing reads of small files."""

import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Final

from dfs.client.local_files import is_special, local_error, make_local_directory
from dfs.client.parallel import Cancellation, in_order
from dfs.client.read.chunks import ReplicaReader
from dfs.client.unpacking import (
    Locate,
    Run,
    Unpacker,
    UnpackEvents,
    UnpackItem,
    UnresponsiveServers,
    holders_of,
    is_packable,
    plan_runs,
    read_run,
)
from dfs.errors import DfsError, IsADirectory
from dfs.net.messages import LOCATE_FILES_MAX, LocateManyReply
from dfs.net.parts import Kind, LocatedFile
from dfs.rules.grouping import grouped
from dfs.rules.ids import ServerId
from dfs.runtime.log import get_logger

PATHS_SIZE_MAX: Final = 256 * 1024  # total characters of the paths in one request
HELD_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes of content buffered before the first result is yielded
CONCURRENT_READS: Final = 4
NO_SERVERS: Final = frozenset[ServerId]()

Content = bytes | DfsError
log = get_logger(__name__)


def located_pages(locate: Locate, paths: Iterable[str]) -> Iterator[tuple[list[str], LocateManyReply]]:
    """Yield the paths in batches, each with the leader's reply that gives the chunk locations of those that exist."""
    for batch in grouped(paths, len, PATHS_SIZE_MAX, LOCATE_FILES_MAX):
        left = batch
        while left:
            page = locate(left)
            count = len(left)
            if page.has_more:
                last = page.files[-1].path
                count = max(index for index, path in enumerate(left) if path == last) + 1
            yield left[:count], page
            left = left[count:]


@dataclass(frozen=True, slots=True)
class ManyReader:
    """Reads many files into memory. `locate` looks up a batch of paths; `read_alone` reads one file or raises."""

    reader: ReplicaReader
    locate: Locate
    read_alone: Callable[[str], bytes]
    # Runs skip these servers. A file that is read alone is located again, and may then be decoded by another server.
    failed_runs: UnresponsiveServers = field(default_factory=UnresponsiveServers)

    def run(self, paths: Iterable[str]) -> Iterator[tuple[str, Content]]:
        """Yield (path, content or error) for each path, in order."""
        unresponsive = UnresponsiveServers()
        for named, page in located_pages(self.locate, paths):
            located = {file.path: file for file in page.files}
            holders = _holders(page)
            sizes = {path: located[path].size if path in located else 0 for path in named}
            for group in grouped(named, sizes.__getitem__, HELD_SIZE_MAX):
                found = self._contents(group, page, located, holders, unresponsive)
                yield from ((path, found[path]) for path in group)

    def _contents(
        self,
        paths: Sequence[str],
        page: LocateManyReply,
        located: dict[str, LocatedFile],
        holders: dict[str, frozenset[ServerId]],
        unresponsive: UnresponsiveServers,
    ) -> dict[str, Content]:
        packed = [
            UnpackItem(located[path], path, Path())
            for path in dict.fromkeys(paths)
            if path in located and is_packable(located[path])
        ]
        found: dict[str, Content] = {item.path: b"" for item in packed}
        cancellation = Cancellation()

        def read_alone(group: Iterable[str]) -> dict[str, Content]:
            contents: dict[str, Content] = {}
            for path in group:
                try:
                    with unresponsive.guard(path, holders.get(path, NO_SERVERS)):
                        contents[path] = self.read_alone(path)
                except DfsError as error:
                    contents[path] = error
            return contents

        def read_packed(run: Run) -> dict[str, Content]:
            first = run.items[0].path
            try:
                unresponsive.check(first, holders[first])
                with self.failed_runs.guard(first, holders[first]):
                    data = read_run(self.reader, page, run, cancellation)
            except DfsError as error:
                log.warning("run_not_read", path=first, code=error.code, reason=error.message)
                return read_alone(item.path for item in run.items)
            return {item.path: _part(data, item.file, run.start) for item in run.items}

        runs = plan_runs(packed, [chunk.length for chunk in page.chunks])
        works: list[Callable[[], dict[str, Content]]] = [partial(read_packed, run) for run in runs]
        works += [partial(read_alone, [path]) for path in dict.fromkeys(paths) if path not in found]
        for group in in_order(
            lambda work: work(), works, cancellation, workers=CONCURRENT_READS, window=2 * CONCURRENT_READS
        ):
            found |= group
        return found


def _holders(page: LocateManyReply) -> dict[str, frozenset[ServerId]]:
    """Return, by path, the chunk servers of each file that has one extent.

    Files with several extents are omitted, because a read timeout would not show which of their servers failed.
    """
    holders = holders_of(page)
    return {file.path: holders[file.extents[0].chunk] for file in page.files if len(file.extents) == 1}


def _part(data: memoryview, file: LocatedFile, start: int) -> bytes:
    """Return a file's content from a range of chunk data that starts at chunk offset `start`."""
    offset = file.extents[0].offset - start
    return bytes(data[offset : offset + file.size])


@dataclass(frozen=True, slots=True)
class ManyFetcher:
    """Downloads many files to the paths in `local`: small files in batches, the others one at a time with `get`."""

    reader: ReplicaReader
    locate: Locate
    get: Callable[[str, Path], object]
    local: Mapping[str, Path]
    fetched: Callable[[str, Path], None] | None
    errors: list[DfsError] = field(default_factory=list)
    alone: SimpleQueue[str] = field(default_factory=SimpleQueue)
    holders: dict[str, frozenset[ServerId]] = field(default_factory=dict)  # single-extent files only
    directory_modes: dict[str, int] = field(default_factory=dict)
    unresponsive: UnresponsiveServers = field(default_factory=UnresponsiveServers)

    def run(self, *, overwrite: bool) -> None:
        """Download all files; raise the first error after the others are done."""
        events = UnpackEvents(
            fetched=lambda item: self._report_fetched(item.path),
            failed=lambda _, error: self.errors.append(error),
            left_over=lambda item: self.alone.put(item.path),
        )
        Unpacker(self.reader, self.locate, events, overwrite=overwrite, is_left_over=is_special).run(self._pages())
        while not self.alone.empty():
            self._fetch_alone(self.alone.get())
        if self.errors:
            raise self.errors[0]

    def _pages(self) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
        for named, page in located_pages(self.locate, self.local):
            packed = {file.path: file for file in page.files if is_packable(file)}
            self.holders.update(_holders(page))
            self.directory_modes.update((file.path, file.mode) for file in page.files if file.kind is Kind.DIRECTORY)
            for path in named:
                if path not in packed:
                    self.alone.put(path)
            yield page, [UnpackItem(file, path, self.local[path]) for path, file in packed.items()]

    def _fetch_alone(self, path: str) -> None:
        target = self.local[path]
        try:
            if path in self.directory_modes or not self._get_file(path, target):
                make_local_directory(target, self.directory_modes.get(path, stat.S_IRWXU))
        except DfsError as error:
            self.errors.append(error)
            return
        except OSError as error:
            self.errors.append(local_error(error, "make", target))
            return
        self._report_fetched(path)

    def _get_file(self, path: str, target: Path) -> bool:
        """Download a file. Return False if `path` is a directory."""
        try:
            with self.unresponsive.guard(path, self.holders.get(path, NO_SERVERS)):
                self.get(path, target)
        except IsADirectory as error:
            if error.filename == str(target):  # the local target is the directory, not the source
                raise
            return False
        return True

    def _report_fetched(self, path: str) -> None:
        if self.fetched is not None:
            self.fetched(path, self.local[path])
