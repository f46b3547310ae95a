"""Rewrite data to reclaim space and reduce fragmentation, without changing file contents.

From feature level 3 on, the leader's compactor does this (dfs.master.compaction), and `run_compaction` only asks it to.
The rest of this module serves clusters below that level.

Repacking moves small files out of shared chunks that are under half full (docs/internals/small-files.md). It walks the
tree twice: once to total the live bytes of each chunk, and once to move files. Merging rewrites a file's many small
extents as a few large ones. Clients do both, because the masters never transfer chunk data.

Each commit is conditional on the version that was read, so a concurrent writer wins and no lock is needed.
"""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.packs import PACK_SIZE, PACKED_FILE_SIZE_MAX
from dfs.client.parallel import Cancellation
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.download import Download, is_hole
from dfs.client.unpacking import UnpackItem, is_packable, plan_runs, read_run
from dfs.client.write.upload import NO_CALL, Upload
from dfs.errors import Conflict, DfsError
from dfs.ids import ID_SIZE, ChunkHandle
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind, NewExtent, PackedFile

LIVE_SHARE_MIN: Final = 0.5  # repack below this live fraction, so that a byte moves O(log n) times
WASTE_MIN: Final = 64 * 1024  # dead bytes in a chunk; less is not worth a commit
KEPT_HOLE_SIZE_MIN: Final = 2 * 1024 * 1024  # merging fills smaller holes


@dataclass(slots=True)
class Usage:
    """How much of a shared chunk the files in a directory tree still use: `live` of its `length` bytes.

    `is_pinned` means that one of these files cannot be moved to another chunk.
    """

    length: int
    live: int = 0
    is_pinned: bool = False


@dataclass(frozen=True, slots=True)
class RepackReport:
    """The result of `repack`: the files and bytes moved, and the number of chunks selected.

    `conflict_count` is the number of files skipped because they were modified or deleted concurrently.
    """

    file_count: int
    size: int
    chunk_count: int
    conflict_count: int


def run_compaction(
    ask: Callable[[m.Compact, type[m.CompactReply]], m.CompactReply], path: str, *, is_repack: bool
) -> RepackReport:
    """Have the leader compact a file or repack a tree, and wait until it is done. A new leader starts again."""
    request = m.Compact(path, os.urandom(ID_SIZE), is_repack)
    try:
        while not (reply := ask(request, m.CompactReply)).is_done:
            pass
    except DfsError as error:
        raise error.about(path) from None
    return RepackReport(reply.file_count, reply.size, reply.chunk_count, reply.conflict_count)


@dataclass(slots=True)
class _Pack:
    data: bytearray = field(default_factory=bytearray)
    files: list[PackedFile] = field(default_factory=list)


def plan_repack(usage: Mapping[ChunkHandle, Usage]) -> set[ChunkHandle]:
    """Return the shared chunks worth rewriting: less than half in use, and only by files that can be moved.

    Copies of a file are counted separately, so usage may be overestimated but never underestimated.
    """
    return {
        handle
        for handle, used in usage.items()
        if not used.is_pinned and used.live < used.length * LIVE_SHARE_MIN and used.length - used.live >= WASTE_MIN
    }


def _one_name_per_file(pages: Iterable[m.LocateManyReply]) -> Iterator[m.LocateManyReply]:
    """Drop all but the first hard link of each file, because rewriting a file's data applies to all its links."""
    seen: set[int] = set()
    for page in pages:
        files = []
        for file in page.files:
            if file.link_count > 1:
                if file.inode in seen:
                    continue
                seen.add(file.inode)
            files.append(file)
        yield replace(page, files=tuple(files))


def count_usage(pages: Iterable[m.LocateManyReply]) -> dict[ChunkHandle, Usage]:
    """Sum, for each chunk, the bytes that the files listed in `pages` use."""
    usage: dict[ChunkHandle, Usage] = {}
    for page in _one_name_per_file(pages):
        known = [usage.setdefault(chunk.handle, Usage(chunk.length)) for chunk in page.chunks]
        for file in page.files:
            is_movable = is_packable(file)
            for extent in file.extents if file.kind is Kind.FILE else ():
                known[extent.chunk].live += extent.length
                known[extent.chunk].is_pinned |= not is_movable
    return usage


class Repacking:
    """The state of one `repack` call, which moves small files out of mostly unused shared chunks."""

    def __init__(self, reader: ReplicaReader, upload: Upload) -> None:
        self._reader = reader
        self._upload = upload
        self._cancellation = Cancellation()
        self._packs: dict[int, _Pack] = {}  # by replication
        self._file_count = self._size = self._conflict_count = 0

    def run(self, root: str, pages: Callable[[], Iterator[m.LocateManyReply]]) -> RepackReport:
        """Repack the small files under `root`. Each call of `pages` lists that tree with its chunk locations again."""
        wanted = plan_repack(count_usage(pages()))
        if wanted:
            for page in _one_name_per_file(pages()):
                self._move_page(root, page, wanted)
            for replication, pack in self._packs.items():
                self._commit(replication, pack)
        return RepackReport(self._file_count, self._size, len(wanted), self._conflict_count)

    def _move_page(self, root: str, page: m.LocateManyReply, wanted: set[ChunkHandle]) -> None:
        items = [
            UnpackItem(file, paths.join(root, file.path), Path())
            for file in page.files
            if is_packable(file) and file.extents and page.chunks[file.extents[0].chunk].handle in wanted
        ]
        for run in plan_runs(items, [chunk.length for chunk in page.chunks]):
            data = read_run(self._reader, page, run, self._cancellation)
            for item in run.items:
                start = item.file.extents[0].offset - run.start
                self._add(item, data[start : start + item.file.size])

    def _add(self, item: UnpackItem, data: memoryview) -> None:
        file = item.file
        pack = self._packs.setdefault(file.replication, _Pack())
        extent = NewExtent(0, len(pack.data), len(data))
        pack.data += data
        pack.files.append(PackedFile(item.path, (extent,), file.mtime_ms, file.version))
        if len(pack.files) == m.PACKED_FILES_MAX or len(pack.data) + PACKED_FILE_SIZE_MAX > PACK_SIZE:
            self._commit(file.replication, pack)
            self._packs[file.replication] = _Pack()

    def _commit(self, replication: int, pack: _Pack) -> None:
        if not pack.files:
            return
        data = memoryview(pack.data)
        failed = self._upload.store_files(data, pack.files, replication, self._cancellation, overwrite=True)
        for error in failed.values():
            if not isinstance(error, (Conflict, FileNotFoundError, NotADirectoryError)):
                raise error
        stored = [file for index, file in enumerate(pack.files) if index not in failed]
        self._conflict_count += len(failed)
        self._file_count += len(stored)
        self._size += sum(file.extents[0].length for file in stored)


@dataclass(frozen=True, slots=True)
class Merge:
    """A file range of `count` extents to rewrite as one chunk."""

    offset: int
    length: int
    count: int


def plan_merges(lengths: Iterable[int], chunk_size: int, kept: Container[int] = ()) -> list[Merge]:
    """Return the groups of adjacent small extents to rewrite, each as one chunk.

    An extent is small if it is at most half a chunk. Extents whose index is in `kept` are left unchanged.

    Larger extents are never rewritten, so each byte of a file with n extents moves O(log n) times in total.
    """
    merges: list[Merge] = []
    start = size = count = offset = 0
    for index, length in enumerate((*lengths, chunk_size)):  # the sentinel ends the last run
        is_small = length <= chunk_size // 2 and index not in kept
        if not is_small or size + length > chunk_size:
            if count > 1:
                merges.append(Merge(start, size, count))
            start, size, count = offset, 0, 0
        if is_small:
            size, count = size + length, count + 1
        offset += length
        if not is_small:
            start = offset
    return merges


def merge_extents(download: Download, upload: Upload, path: str, chunk_size: int, version: int = 0) -> FileStatus:
    """Merge a file's small extents and return its status.

    Raise `Conflict` if the file changes concurrently, or if a nonzero `version` is no longer current.
    """
    status, extents = download.extents(path)
    if version not in (0, status.version):
        raise Conflict(f"{path!r} changed before its extents were merged; retry the operation")
    holes = {index for index, extent in enumerate(extents) if is_hole(extent) and extent.length >= KEPT_HOLE_SIZE_MIN}
    for merge in plan_merges((extent.length for extent in extents), chunk_size, holes):
        content = io.BytesIO()
        read = download.get(path, content, offset=merge.offset, length=merge.length)
        if read.version != status.version:
            raise Conflict(f"{path!r} changed while its extents were merged; retry the operation")
        content.seek(0)
        commit = m.WriteRange(NO_CALL, path, merge.offset, (), (), status.version, is_same_content=True)
        status = upload.store(content, commit, status.replication)
    return status
