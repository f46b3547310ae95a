"""Many small local files into few shared chunks, and into the masters by few calls.

The caller's thread reads files into a pack; when it is full, one of a few threads stores it as a chunk and commits its
files in one call. Each file appears at once, whole, or fails by itself. Files are packed in the order in which they
come: neighbours share chunks, and most often are read and deleted together.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.checksum import Buffer
from dfs.client.attributes import attributes_of, creator, kept_time_us
from dfs.client.local_files import local_error
from dfs.client.parallel import Cancellation, in_order
from dfs.client.write.upload import Upload
from dfs.errors import Conflict, DeadlineExceeded, DfsError, Retry
from dfs.net import messages as m
from dfs.net.parts import NewExtent, PackedFile

PACK_SIZE: Final = 4 * 1024 * 1024  # bytes of one pack: few enough that little waits for the last file of a pack to go
PACKED_FILE_SIZE_MAX: Final = 1024 * 1024  # bytes; a larger file gets chunks of its own
PACKS_AT_ONCE: Final = 3  # one is stored while another is committed; with those being filled about 20 MiB of memory


@dataclass(frozen=True, slots=True)
class PackItem:
    """A local file to store as `path`."""

    source: Path
    path: str


@dataclass(frozen=True, slots=True)
class HeldItem(PackItem):
    """Bytes to store as `path`; `source` only names them."""

    content: Buffer


@dataclass(frozen=True, slots=True)
class PackEvents:
    """Who hears what became of a file; called from any thread. What `failed` raises ends the whole run."""

    stored: Callable[[PackItem, int], None]
    failed: Callable[[PackItem, DfsError], None]
    too_large: Callable[[PackItem], None]  # not packed: put it by itself; called from the caller's thread


class Failures(list[DfsError]):
    """What went wrong with files. An error of the cluster ends the whole run: it was tried again for as long as the
    caller allows, and each file would take as long."""

    def add(self, _item: PackItem, error: DfsError) -> None:
        if error.retry is not Retry.NEVER or isinstance(error, DeadlineExceeded):
            raise error
        self.append(error)


class _PackFull(Exception):
    """A file belongs into the next pack."""


@dataclass(slots=True)
class _Pack:
    buffer: memoryview = field(default_factory=lambda: memoryview(bytearray(PACK_SIZE)))
    used: int = 0
    items: list[PackItem] = field(default_factory=list)
    files: list[PackedFile] = field(default_factory=list)

    def check_room(self, size: int) -> None:
        if self.used + max(1, size) > PACK_SIZE:
            raise _PackFull


@dataclass(slots=True, kw_only=True)
class Packer:
    """Stores many files, each as by a single put; made for each call."""

    upload: Upload
    events: PackEvents
    overwrite: bool
    parents: bool
    replication: int
    keeps_time: bool  # the files get the local modification times
    cancellation: Cancellation = field(default_factory=Cancellation)

    def run(self, items: Iterable[PackItem]) -> None:
        """Store all; on return every file was told of. Raise what ended the run early."""
        stored = in_order(
            self._store, self._packs(items), self.cancellation, workers=PACKS_AT_ONCE, window=PACKS_AT_ONCE
        )
        for _ in stored:
            pass

    def _packs(self, items: Iterable[PackItem]) -> Iterator[_Pack]:
        """Yield full packs, read by the thread that asks for them."""
        pack = _Pack()
        for item in items:
            if len(pack.files) == m.PACKED_FILES_MAX:
                yield pack
                pack = _Pack()
            try:
                path = paths.normalise(item.path)
                try:
                    file = self._add(item, path, pack)
                except _PackFull:
                    yield pack
                    pack = _Pack()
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
        if pack.files:
            yield pack

    def _add(self, item: PackItem, path: str, pack: _Pack) -> PackedFile | None:
        """Put a file into the pack; None when it is too large or of no fixed size; raise `_PackFull`."""
        return _copy(item.content, path, pack) if isinstance(item, HeldItem) else self._read(item.source, path, pack)

    def _read(self, source: Path, path: str, pack: _Pack) -> PackedFile | None:
        """Read a file into the pack; None when it is too large, no regular file, or claims to be empty and is not."""
        fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # a named pipe is not waited for
        try:
            before = os.fstat(fd)
            size = before.st_size
            if not stat.S_ISREG(before.st_mode) or size > PACKED_FILE_SIZE_MAX:
                return None
            pack.check_room(size)
            got = _read_all(fd, pack.buffer[pack.used : pack.used + max(1, size)])
            if not size and got:
                return None  # files of /proc say that they are empty, and are not
            after = os.fstat(fd)
        finally:
            os.close(fd)
        if got != size or (after.st_size, after.st_mtime_ns) != (size, before.st_mtime_ns):
            raise Conflict(f"{str(source)!r} changed while it was read; it was not stored: try again when it rests")
        extents = (NewExtent(0, pack.used, size),) if size else ()
        pack.used += size
        mtime_ms = kept_time_us(before.st_mtime_ns) // 1000 if self.keeps_time else 0
        attributes = attributes_of(before) if self.keeps_time else creator()
        return PackedFile(path, extents, mtime_ms, attributes=attributes)

    def _store(self, pack: _Pack) -> None:
        self.cancellation.check()
        data, overwrite, parents = pack.buffer[: pack.used], self.overwrite, self.parents
        try:
            failed = self.upload.store_files(
                data, pack.files, self.replication, self.cancellation, overwrite=overwrite, parents=parents
            )
        except DfsError as error:
            failed = dict.fromkeys(range(len(pack.items)), error)
        for index, (item, file) in enumerate(zip(pack.items, pack.files, strict=True)):
            if index in failed:
                self.events.failed(item, failed[index])
            else:
                self.events.stored(item, sum(extent.length for extent in file.extents))


def _copy(content: Buffer, path: str, pack: _Pack) -> PackedFile | None:
    """Copy bytes into the pack; None when they are too many."""
    size = memoryview(content).nbytes
    if size > PACKED_FILE_SIZE_MAX:
        return None
    pack.check_room(size)
    pack.buffer[pack.used : pack.used + size] = memoryview(content).cast("B")
    extents = (NewExtent(0, pack.used, size),) if size else ()
    pack.used += size
    return PackedFile(path, extents, attributes=creator())


def _read_all(fd: int, view: memoryview) -> int:
    """Read until `view` is full or the file ends; return the bytes got."""
    got = 0
    while got < len(view) and (count := os.readv(fd, [view[got:]])):
        got += count
    return got
