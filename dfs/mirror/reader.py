"""Read files of the source within the bandwidth limit, and count the bytes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

from dfs.client.batch_reads import ManyReader
from dfs.client.core import Core
from dfs.client.parallel import Cancellation
from dfs.client.read.open_file import DfsFile
from dfs.errors import Conflict, DfsError
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.paths import shown
from dfs.token_bucket import TokenBucket

SLICE_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes that are requested together
SLICE_SIZE_MIN: Final = 16 * 1024
SLICE_S: Final = 0.25  # under a bandwidth limit, a slice takes this long
T = TypeVar("T")


class SourceReader:
    """Thread-safe. `rate` is in bytes per second, and 0 is unlimited.

    Every read checks the version of its file, because a snapshot can be replaced by another of the same name.
    """

    def __init__(self, core: Core, rate: int, progress: Callable[[int], None]) -> None:
        self._core, self._progress = core, progress
        self._bucket, self._lock = TokenBucket(rate), threading.Lock()
        self.slice_size = min(SLICE_SIZE_MAX, max(SLICE_SIZE_MIN, int(rate * SLICE_S))) if rate else SLICE_SIZE_MAX
        self.received_size = 0

    def read_files(self, files: Mapping[str, FileStatus], cancellation: Cancellation) -> Iterator[bytes]:
        """Yield the content of small files in order."""

        def locate(batch: Sequence[str]) -> m.LocateManyReply:
            page = self._core.ask(m.LocateFiles(tuple(batch)), m.LocateManyReply)
            for file in page.files:
                _require_version(file.path, files[file.path], file.version, file.size)
            return page

        def read_alone(path: str) -> bytes:
            with self._open(path, files[path], range(files[path].size)) as file:
                return file.read_at(0, file.size)

        for group in self._slices(files, lambda path: files[path].size, cancellation):
            for _, content in ManyReader(self._core.reader, locate, read_alone).run(group):
                if isinstance(content, DfsError):
                    raise content
                yield content

    def read_ranges(
        self, path: str, status: FileStatus, ranges: Sequence[range], cancellation: Cancellation
    ) -> Iterator[bytes]:
        """Yield the bytes of the ranges in order."""
        size = self.slice_size
        pieces = (whole[start : start + size] for whole in ranges for start in range(0, len(whole), size))
        with self._open(path, status, ranges[0]) as file:
            for group in self._slices(pieces, len, cancellation):
                yield from file.read_ranges([(piece.start, len(piece)) for piece in group])

    def _open(self, path: str, status: FileStatus, wanted: range) -> DfsFile:
        """Locate only `wanted`, because the reply would include the inline data of unchanged extents."""
        file = self._core.download.open(path, wanted)
        try:
            _require_version(path, status, file.version, file.size)
        except Conflict:
            file.close()
            raise
        return file

    def _slices(self, items: Iterable[T], size_of: Callable[[T], int], cancellation: Cancellation) -> Iterator[list[T]]:
        """Yield each group of items when the limit allows reading it, and count it afterwards."""
        for group in grouped(items, lambda item: (size_of(item),), (self.slice_size,)):
            size = sum(map(size_of, group))
            while wait_s := self._take(size, cancellation):
                time.sleep(min(wait_s, SLICE_S))
            yield group
            with self._lock:
                self.received_size += size
                self._progress(size)

    def _take(self, size: int, cancellation: Cancellation) -> float:
        cancellation.check()
        with self._lock:
            return self._bucket.take(size, time.monotonic())


def grouped(items: Iterable[T], costs_of: Callable[[T], Sequence[int]], limits: Sequence[int]) -> Iterator[list[T]]:
    """Yield consecutive items in groups whose costs stay within `limits`. An item that exceeds one is alone."""
    group: list[T] = []
    room = limits
    for item in items:
        costs = costs_of(item)
        if group and any(cost > left for cost, left in zip(costs, room, strict=True)):
            yield group
            group, room = [], limits
        group.append(item)
        room = [left - cost for cost, left in zip(costs, room, strict=True)]
    if group:
        yield group


def _require_version(path: str, expected: FileStatus, version: int, size: int) -> None:
    if (version, size) != (expected.version, expected.size):
        raise Conflict(f"{shown(path)} was replaced during the pull")
