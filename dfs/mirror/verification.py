"""Compare a pulled snapshot with its original in full, without relying on content IDs.

Without `--verify`, a pull still verifies until a repair has finished, if the mirror is suspect or a new snapshot has a
chunk that is known to be damaged. A repair gives the damaged files new content IDs, so that any later pull replaces
them. Earlier snapshots are not repaired. Files that were moved into a mirror are checked only by `--verify`.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import groupby

from dfs import paths
from dfs.client.batch_reads import located_pages
from dfs.client.diff.trees import Differ, entries_below
from dfs.client.parallel import Cancellation
from dfs.client.read.open_file import extent_at
from dfs.errors import DfsError, InvalidName
from dfs.health.fsck import ChunkVerdict, Problem, classify_chunk
from dfs.mirror.drafts import STAGING_PREFIX
from dfs.mirror.omissions import LOST_DATA, Omissions
from dfs.mirror.plan import attributes_of
from dfs.mirror.reader import SourceReader, without_replicas
from dfs.mirror.site import Site
from dfs.net.messages import LOCATE_FILES_MAX, LocateFiles, LocateManyReply, reported_path
from dfs.net.parts import CRC_HIDDEN, FileStatus, Kind
from dfs.rules.checksum import combine, crc32c
from dfs.rules.grouping import grouped
from dfs.rules.ids import id_text
from dfs.rules.protection import UNKNOWN_LAYOUT
from dfs.rules.small_data import PACK_SIZE, PACKED_FILE_SIZE_MAX


class Verification:
    """Small files are compared byte by byte, and others by CRC32C, for which the source sends only partial chunks.

    `on_damage` is called at the first difference, because the rest of the comparison may be interrupted.
    """

    def __init__(
        self, source: Site, original: str, target: Site, copy: str, reader: SourceReader, on_damage: Callable[[], None]
    ) -> None:
        self._source, self._target, self._reader, self._on_damage = source, target, reader, on_damage
        self._original, self._copy = source.differ("", original), target.differ("", copy)
        self._found: set[str] = set()  # in the form of `reported_path`, which surveys also use
        self._lost_chunks: set[str] = set()  # the handles of those that could not be read at the target
        self.unreadable: dict[str, DfsError] = {}  # the files that the source has lost, or that no path reaches

    def run(self, omitted: Omissions) -> list[str]:
        """Return the sorted relative paths that differ, or that use a chunk which the target has lost."""
        if _facts(self._original.roots()[1]) != _facts(self._copy.roots()[1]):
            self._record(".")
        self._record(*known_damage(self._target, self._copy.new, omitted))  # a read would wait for their repair
        size_max = min(PACKED_FILE_SIZE_MAX, self._reader.slice_size)
        for group in grouped(self._compare_entries(omitted), lambda file: file[1].size, PACK_SIZE, LOCATE_FILES_MAX):
            lost = {path[len(self._copy.new) + 1 :] for path in self._without_replicas(dict(group))}
            self._record(*lost)
            files = [(path, status) for path, status in group if reported_path(path) not in self._found]
            self._compare_small({path: status for path, status in files if status.size <= size_max})
            for path, status in files:
                if status.size > size_max and not self._has_checksum(path, status):
                    self._record(path)
        self._record(*_in_damaged_chunks(self._target, self._copy.new, self._lost_chunks))
        return sorted(self._found)

    def _record(self, *differing: str) -> None:
        if differing and not self._found:
            self._on_damage()
        self._found.update(map(reported_path, differing))

    def _compare_entries(self, omitted: Omissions) -> Iterator[tuple[str, FileStatus]]:
        """Compare names, attributes and hard links; yield the files whose content remains to be compared."""
        merged = heapq.merge(_entries(self._original, 0, omitted), _entries(self._copy, 1, omitted))
        for (_, names), group in groupby(merged, key=lambda item: item[0]):
            (*_, status, first_name), *others = group
            if omitted.errors and ("/".join(names) in omitted or names[0].startswith(STAGING_PREFIX)):
                continue
            if [(_facts(it[2]), it[3]) for it in others] != [(_facts(status), first_name)]:
                self._record("/".join(names))
            elif status.extent_count and self._is_reachable("/".join(names)):
                yield "/".join(names), status

    def _is_reachable(self, path: str) -> bool:
        """A path can be too long with the prefix of a snapshot, and would then fail the requests for other files."""
        try:
            for snapshot in self._original, self._copy:
                paths.split(paths.join(snapshot.new, path))
        except InvalidName as error:
            self.unreadable[path] = error
        return path not in self.unreadable

    def _compare_small(self, files: Mapping[str, FileStatus]) -> None:
        wanted = {paths.join(self._original.new, path): status for path, status in files.items()}
        copies = self._target.client.read_many(paths.join(self._copy.new, path) for path in files)
        for path, original, (_, copy) in zip(
            files, self._reader.read_files(wanted, Cancellation()), copies, strict=True
        ):
            if isinstance(copy, DfsError):
                self._record_loss(path, copy)
            elif isinstance(original, DfsError):
                self._record_unreadable(path, original)
            elif copy != original:
                self._record(path)

    def _record_loss(self, path: str, error: DfsError) -> None:
        if not isinstance(error, LOST_DATA):
            raise error
        self._record(path)
        self._lost_chunks.add(error.details.get("handle", ""))

    def _record_unreadable(self, path: str, error: DfsError) -> None:
        if not isinstance(error, LOST_DATA):
            raise error
        self.unreadable[path] = error

    def _without_replicas(self, files: Iterable[str]) -> Iterator[str]:
        def locate(batch: Sequence[str]) -> LocateManyReply:
            return self._target.core.ask(LocateFiles(tuple(batch)), LocateManyReply)

        for _, page in located_pages(locate, (paths.join(self._copy.new, path) for path in files)):
            yield from without_replicas(page)

    def _has_checksum(self, path: str, status: FileStatus) -> bool:
        """Read the target's data, except for holes, which can be of any size."""
        total = 0
        try:
            for run, crc, has_data in _extents(self._target, copy := paths.join(self._copy.new, path)):
                if has_data or crc is None:
                    for piece in self._target.client.read(copy, offset=run.start, length=len(run)):
                        total = crc32c(piece, total)
                else:
                    total = combine(total, crc, len(run))
        except DfsError as error:
            self._record_loss(path, error)
            return False
        try:
            return total == self._source_checksum(paths.join(self._original.new, path), status)
        except DfsError as error:
            self._record_unreadable(path, error)
            return True

    def _source_checksum(self, path: str, status: FileStatus) -> int:
        total = 0
        for is_unknown, group in groupby(_extents(self._source, path), key=lambda extent: extent[1] is None):
            if is_unknown:
                for piece in self._reader.read_ranges(path, status, [run for run, _, _ in group], Cancellation()):
                    total = crc32c(piece, total)
            else:
                for run, crc, _ in group:
                    total = combine(total, crc or 0, len(run))
        return total


def known_damage(target: Site, root: str, omitted: Omissions) -> Iterator[str]:
    """Yield the pulled files below `root` that the target's masters know to be damaged or lost. No data is read."""
    status = target.client.cluster_status()
    if status.healing.salvage_count or status.space.missing:
        damaged = _in_damaged_chunks(target, root, ())
        yield from (path for path in damaged if not (path in omitted or path.startswith(STAGING_PREFIX)))


def _in_damaged_chunks(site: Site, root: str, lost_chunks: Container[str]) -> Iterator[str]:
    """Yield the files that `fsck` would reject, although their own part of a damaged chunk may be intact."""
    for page in site.client.inspection.survey(root):
        found = (classify_chunk(chunk, page.servers, {}, UNKNOWN_LAYOUT) for chunk in page.chunks)
        is_lost = [id_text(it.chunk.handle) in lost_chunks or _is_lost(it) for it in found]
        yield from (file.path for file in page.files if any(is_lost[extent.chunk] for extent in file.extents))


def _is_lost(verdict: ChunkVerdict) -> bool:
    """Return whether a chunk is lost permanently, unlike one whose servers are only down."""
    return Problem.DAMAGED in verdict.problems or (Problem.MISSING in verdict.problems and not verdict.replicas)


def _extents(site: Site, path: str) -> Iterator[tuple[range, int | None, bool]]:
    """Yield the byte range of each extent, its CRC if the masters know it, and whether it is not a hole."""
    with site.client.open(path) as file:
        offset = 0
        while offset < file.size:
            located = extent_at(file, offset)
            extent, run = located.extent, range(offset, located.offset + located.extent.length)
            is_known = len(run) == extent.chunk_length and extent.chunk_crc != CRC_HIDDEN
            yield run, extent.chunk_crc if is_known else None, any(extent.handle)
            offset = run.stop


def _entries(
    differ: Differ, side: int, omitted: Omissions
) -> Iterator[tuple[tuple[int, list[str]], int, FileStatus, str]]:
    """Yield (sort key, `side`, status, first name of the inode) for each entry of a snapshot, in order."""
    first_names: dict[int, str] = {}
    for path, entry in entries_below(differ):
        status = entry.status
        first_name = (
            first_names.setdefault(status.inode, path) if status.link_count > 1 and path not in omitted else path
        )
        yield (path.count("/"), path.split("/")), side, status, first_name


def _facts(status: FileStatus) -> object:
    return attributes_of(status), status.kind is Kind.FILE and (status.size, status.hole_size, status.link)
