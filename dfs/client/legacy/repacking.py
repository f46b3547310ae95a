"""`repack` for clusters below feature level 3, whose leader has no compactor.

Repacking moves small files out of shared chunks that are under half full (docs/internals/extents.md). It walks the
tree twice: once to total the live bytes of each chunk, and once to move files. Each commit is conditional on the
revision that was read, so a concurrent writer wins and no lock is needed.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.parallel import Cancellation
from dfs.client.read.chunks import ReplicaReader
from dfs.client.repacking import RepackReport
from dfs.client.unpacking import UnpackItem, is_packable, plan_runs, read_run
from dfs.client.write.pack_builder import PackBuilder
from dfs.client.write.upload import Upload
from dfs.errors import Conflict
from dfs.net import messages as m
from dfs.net.parts import Kind, PackedFile
from dfs.rules.ids import ChunkHandle
from dfs.rules.small_data import PACK_SIZE, PACKED_FILE_SIZE_MAX

LIVE_SHARE_MIN: Final = 0.5  # repack below this live fraction, so that a byte moves O(log n) times
WASTE_MIN: Final = 64 * 1024  # dead bytes in a chunk; less is not worth a commit


@dataclass(slots=True)
class Usage:
    """How much of a shared chunk the files in a directory tree still use: `live` of its `length` bytes.

    `is_pinned` means that one of these files cannot be moved to another chunk.
    """

    length: int
    live: int = 0
    is_pinned: bool = False


@dataclass(slots=True)
class _Pack:
    content: PackBuilder = field(default_factory=lambda: PackBuilder(PACK_SIZE))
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
        self._packs: dict[int, _Pack] = defaultdict(_Pack)  # by replication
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
        pack = self._packs[file.replication]
        pack.files.append(PackedFile(item.path, pack.content.add(data), file.mtime_ms, file.version))
        if len(pack.files) == m.PACKED_FILES_MAX or not pack.content.has_room(PACKED_FILE_SIZE_MAX):
            self._commit(file.replication, pack)
            self._packs[file.replication] = _Pack()

    def _commit(self, replication: int, pack: _Pack) -> None:
        if not pack.files:
            return
        failed = self._upload.store_files(
            pack.content.data, pack.files, replication, self._cancellation, overwrite=True
        )
        for error in failed.values():
            if not isinstance(error, (Conflict, FileNotFoundError, NotADirectoryError)):
                raise error
        stored = [file for index, file in enumerate(pack.files) if index not in failed]
        self._conflict_count += len(failed)
        self._file_count += len(stored)
        self._size += sum(file.extents[0].length for file in stored)
