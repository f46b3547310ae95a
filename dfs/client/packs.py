"""Upload many small files by packing them into shared chunks and committing them in batches.

The calling thread reads files into a pack, a buffer that becomes one shared chunk. A worker thread stores each full
pack as one chunk and commits its files in one request. Each file appears atomically and fails independently. Files are
packed in input order, because neighboring files tend to be read and deleted together.
"""

import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.attributes import as_copy, attributes_of, creator, kept_time_us, local_mode, with_creator
from dfs.client.calls.batches import finished_count
from dfs.client.local_files import local_error
from dfs.client.parallel import Cancellation, in_order
from dfs.client.write.pace import Pace
from dfs.client.write.pack_builder import PackBuilder
from dfs.client.write.sources import Source
from dfs.client.write.upload import Upload
from dfs.errors import Conflict, DeadlineExceeded, DfsError, InvalidArgument, Retry
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from dfs.rules.checksum import Buffer
from dfs.rules.small_data import PACK_SIZE, PACKED_FILE_SIZE_MAX
from dfs.rules.work import WORK_MAX, BatchWork
from dfs.system.descriptors import NO_BLOCK, open_file, read_next

CONCURRENT_PACKS: Final = 3  # overlaps storing and committing; about 20 MiB of memory with the packs being filled


@dataclass(frozen=True, slots=True)
class PackItem:
    """An input of `put_many`: the local file `source`, to be stored as `path`."""

    source: Path
    path: str
    attributes: NewAttributes | None = field(default=None, kw_only=True)  # replace those that `keeps_time` selects
    version: int = field(default=0, kw_only=True)  # a precondition, as in `put`


@dataclass(frozen=True, slots=True)
class HeldItem(PackItem):
    """In-memory content to store as `path`; `source` is only a label."""

    content: Buffer


def pack_item(source: Source, path: str) -> PackItem:
    """Convert a source to an item for `put_many`; raise `InvalidArgument` for a stream."""
    if isinstance(source, bytes | bytearray | memoryview):
        return HeldItem(Path(path), path, source)
    if isinstance(source, str | PathLike):
        return PackItem(Path(source), path)
    raise InvalidArgument(f"{source!r}: put_many accepts only bytes and local file names; use put for a stream")


@dataclass(frozen=True, slots=True)
class PackEvents:
    """Callbacks of `put_many`, called from any thread. An exception from `failed` aborts the whole call."""

    stored: Callable[[PackItem, int], None]
    failed: Callable[[PackItem, DfsError], None]
    too_large: Callable[[PackItem], None]  # not stored: use `put`; called from the calling thread


class Failures(list[DfsError]):
    """Collects per-file errors. A cluster error is raised instead: every remaining file would time out as well."""

    def add(self, _item: PackItem, error: DfsError) -> None:
        if error.retry is not Retry.NEVER or isinstance(error, DeadlineExceeded):
            raise error
        self.append(error)


class _PackFull(Exception):
    """Raised when a file does not fit into the shared chunk that is being filled."""


@dataclass(slots=True)
class _Pack:
    content: PackBuilder
    items: list[PackItem] = field(default_factory=list)
    files: list[PackedFile] = field(default_factory=list)
    work: BatchWork = field(default_factory=BatchWork)

    def check_room(self, size: int) -> None:
        if not self.content.has_room(max(1, size)):
            raise _PackFull

    def without_first(self, count: int) -> _Pack:
        """Return a new pack with the other files. A chunk can be committed only once, so their data is copied."""
        data, files = self.content.data, self.files[count:]
        rest = _Pack(PackBuilder(sum(extent.length for file in files for extent in file.extents)), self.items[count:])
        for file in files:
            content = b"".join(data[it.offset : it.offset + it.length] for it in file.extents)
            rest.files.append(replace(file, extents=rest.content.add(content)))
        return rest


@dataclass(slots=True, kw_only=True)
class Packer:
    """The state of one `put_many` call, which uploads many small files in shared chunks."""

    upload: Upload
    events: PackEvents
    overwrite: bool
    parents: bool
    replication: int
    keeps_time: bool  # preserve local modification times, modes and (as root) owners
    cancellation: Cancellation = field(default_factory=Cancellation)
    pace: Pace = field(default_factory=lambda: Pace(PACK_SIZE))
    own: NewAttributes = field(default_factory=creator)  # reading the umask for each file would be slow

    def run(self, items: Iterable[PackItem]) -> None:
        """Upload all files and report each to `events`; raise the error that aborted the upload, if any."""
        stored = in_order(
            self._store, self._packs(items), self.cancellation, workers=CONCURRENT_PACKS, window=CONCURRENT_PACKS
        )
        for _ in stored:
            pass

    def _packs(self, items: Iterable[PackItem]) -> Iterator[_Pack]:
        """Read the small files on the calling thread, and yield each pack (a shared chunk's data) when it is full."""
        pack = _Pack(PackBuilder(self.pace.size))
        for item in items:
            if len(pack.files) == m.PACKED_FILES_MAX or pack.work.total >= WORK_MAX:
                yield pack
                pack = _Pack(PackBuilder(self.pace.size))
            try:
                path = paths.normalise(item.path)
                try:
                    file = self._add(item, path, pack)
                except _PackFull:
                    yield pack
                    pack = _Pack(PackBuilder(self.pace.size))
                    file = self._add(item, path, pack)
            except OSError as error:
                self.events.failed(item, local_error(error, "read", item.source))
            except DfsError as error:
                self.events.failed(item, error)
            else:
                if file is None:
                    self.events.too_large(item)
                else:
                    pack.items.append(item)
                    pack.files.append(file)
                    pack.work.add(path)
        if pack.files:
            yield pack

    def _add(self, item: PackItem, path: str, pack: _Pack) -> PackedFile | None:
        """Add a file to the shared chunk being filled; return None if it must be uploaded individually.

        Raise `_PackFull` if the file does not fit.
        """
        if not isinstance(item, HeldItem):
            return self._read(item, path, pack)
        size = memoryview(item.content).nbytes
        if size > PACKED_FILE_SIZE_MAX:
            return None
        pack.check_room(size)
        return PackedFile(path, pack.content.add(item.content), 0, item.version, self._with_own(item.attributes))

    def _with_own(self, new: NewAttributes | None) -> NewAttributes:
        return self.own if new is None else with_creator(new, self.own)

    def _read(self, item: PackItem, path: str, pack: _Pack) -> PackedFile | None:
        """Read a local file into the shared chunk's buffer.

        Return None if the file is too large, is not a regular file, or falsely reports size 0.
        """
        fd = open_file(item.source, os.O_RDONLY | NO_BLOCK)  # do not block on a FIFO
        try:
            before = os.fstat(fd)
            size = before.st_size
            if not stat.S_ISREG(before.st_mode) or size > PACKED_FILE_SIZE_MAX:
                return None
            pack.check_room(size)
            got = _read_all(fd, pack.content.space(max(1, size)))
            if not size and got:
                return None  # files in /proc report size 0 but have content
            after = os.fstat(fd)
        finally:
            os.close(fd)
        if got != size or (after.st_size, after.st_mtime_ns) != (size, before.st_mtime_ns):
            raise Conflict(
                f"{str(item.source)!r} changed while it was read; it was not stored: retry when no program is writing "
                "to it"
            )
        mtime_ms, new = 0, item.attributes
        if self.keeps_time and new is None:
            mtime_ms = kept_time_us(before.st_mtime_ns) // 1000
            new = attributes_of(before)
        new = as_copy(self._with_own(new), local_mode(before), may_replace=self.overwrite or item.version > 0)
        return PackedFile(path, pack.content.take(size), mtime_ms, item.version, new)

    def _store(self, pack: _Pack) -> None:
        while pack.files:
            pack = pack.without_first(self._store_first(pack))

    def _store_first(self, pack: _Pack) -> int:
        """Store a pack, and return the number of its files that the masters have handled within their work budget."""
        self.cancellation.check()
        began_s = time.monotonic()
        data, overwrite, parents = pack.content.data, self.overwrite, self.parents
        try:
            failed = self.upload.store_files(
                data, pack.files, self.replication, self.cancellation, overwrite=overwrite, parents=parents
            )
            count = finished_count([failed.get(index) for index in range(len(pack.files))])
        except DfsError as error:
            count = len(pack.files)
            failed = dict.fromkeys(range(len(pack.items)), error)
        self.pace.record(len(data), began_s)
        for index, (item, file) in enumerate(zip(pack.items[:count], pack.files[:count], strict=True)):
            if index in failed:
                self.events.failed(item, failed[index])
            else:
                self.events.stored(item, sum(extent.length for extent in file.extents))
        return count


def _read_all(fd: int, view: memoryview) -> int:
    """Read until `view` is full or the file ends; return the byte count."""
    got = 0
    while got < len(view) and (count := read_next(fd, [view[got:]])):
        got += count
    return got
