"""Compare a pulled snapshot with its original in full, without relying on content IDs.

A pull otherwise trusts any file that has the content ID of its original, so it does not notice damage at the target. It
verifies if it has `--verify`, if the new snapshot has a chunk that is known to be damaged, or if the mirror is
*suspect*: damage was found, and no repair has finished since. Files that were moved into a mirror are checked only by
`--verify`.

This module only finds the paths that differ. dfs.mirror.puller then repairs them, but not in earlier snapshots.
"""

import heapq
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from dfs import paths
from dfs.client.batch_reads import located_pages
from dfs.client.diff.trees import Differ, entries_below
from dfs.client.parallel import Cancellation
from dfs.client.read.open_file import extent_at
from dfs.errors import DfsError, InvalidName
from dfs.health.fsck import ChunkVerdict, Problem, classify_chunk
from dfs.mirror.drafts import STAGING_PREFIX
from dfs.mirror.entries import attributes_of
from dfs.mirror.omissions import LOST_DATA, Omissions
from dfs.mirror.reader import SourceReader, is_hole, without_replicas
from dfs.mirror.site import Site
from dfs.net.messages import LOCATE_FILES_MAX, LocateFiles, LocateManyReply, reported_path
from dfs.net.parts import CRC_HIDDEN, FileStatus, Kind
from dfs.rules.checksum import combine, crc32c
from dfs.rules.grouping import grouped
from dfs.rules.ids import id_text
from dfs.rules.protection import UNKNOWN_LAYOUT
from dfs.rules.small_data import PACK_SIZE, PACKED_FILE_SIZE_MAX


class _Entry(NamedTuple):
    """An entry of either snapshot."""

    path: str
    status: FileStatus
    first_name: str  # the first path of its inode, which shows whether both snapshots have the same hard links


class _Extent(NamedTuple):
    span: range
    crc: int | None  # None unless the masters know it
    is_hole: bool


class Verification:
    """Compares the source's snapshot `original` with the target's snapshot `copy`.

    Small files are compared byte by byte. Others are compared by CRC32C, for which the source sends only partial
    chunks. `on_damage` is called at the first difference, because the rest of the comparison may be interrupted.
    """

    def __init__(
        self,
        *,
        source: Site,
        original: str,
        target: Site,
        copy: str,
        reader: SourceReader,
        on_damage: Callable[[], None],
    ) -> None:
        self._source = source
        self._target = target
        self._reader = reader
        self._on_damage = on_damage
        self._original = source.differ("", original)
        self._copy = target.differ("", copy)
        self._original_root = source.path(original)
        self._copy_root = target.path(copy)
        self._differing: set[str] = set()  # in the form of `reported_path`, which surveys also use
        self._lost_chunks: set[str] = set()  # the handles of those that could not be read at the target
        self.unreadable: dict[str, DfsError] = {}  # the files that the source has lost, or whose paths are too long

    def run(self, omitted: Omissions) -> list[str]:
        """Return the sorted relative paths that differ, or that use a chunk which the target has lost."""
        _, original_status = self._original.roots()
        _, copy_status = self._copy.roots()
        if _metadata(original_status) != _metadata(copy_status):
            self._record(".")
        self._record(*known_damage(self._target, self._copy_root, omitted))  # these files are then not read
        files = self._compare_entries(omitted)
        for group in grouped(files, lambda file: file.status.size, PACK_SIZE, LOCATE_FILES_MAX):
            self._compare_contents({file.path: file.status for file in group})
        self._record(*_in_damaged_chunks(self._target, self._copy_root, self._lost_chunks))
        return sorted(self._differing)

    def _record(self, *differing: str) -> None:
        if differing and not self._differing:
            self._on_damage()
        self._differing.update(map(reported_path, differing))

    # --- metadata

    def _compare_entries(self, omitted: Omissions) -> Iterator[_Entry]:
        """Compare names, attributes and hard links; yield the files whose content remains to be compared."""
        merged = heapq.merge(_entries(self._original, omitted), _entries(self._copy, omitted), key=_breadth_first)
        for path, group in groupby(merged, key=lambda entry: entry.path):
            entries = list(group)  # the original and its copy, unless one of them is absent
            if omitted.errors and (path in omitted or path.startswith(STAGING_PREFIX)):
                continue  # the pull has left these out, and may keep parts of them in its staging directory
            if not _is_equal_pair(entries):
                self._record(path)
                continue
            original, _ = entries
            if original.status.extent_count and self._is_reachable(path):
                yield original

    def _is_reachable(self, path: str) -> bool:
        """Return whether a path is short enough inside both snapshots, or else record it as unreadable.

        A path that is too long would fail the requests that it shares with other files.
        """
        try:
            for root in self._original_root, self._copy_root:
                paths.split(paths.join(root, path))
        except InvalidName as error:
            self.unreadable[path] = error
        return path not in self.unreadable

    # --- contents

    def _compare_contents(self, files: Mapping[str, FileStatus]) -> None:
        self._record(*self._without_replicas(files))
        remaining = {path: status for path, status in files.items() if reported_path(path) not in self._differing}
        small_size_max = min(PACKED_FILE_SIZE_MAX, self._reader.slice_size)
        self._compare_bytes({path: status for path, status in remaining.items() if status.size <= small_size_max})
        for path, status in remaining.items():
            if status.size > small_size_max:
                self._compare_checksums(path, status)

    def _without_replicas(self, files: Iterable[str]) -> Iterator[str]:
        """Yield those of some files whose copy no live server holds."""

        def locate(batch: Sequence[str]) -> LocateManyReply:
            return self._target.core.ask(LocateFiles(tuple(batch)), LocateManyReply)

        for _, page in located_pages(locate, (paths.join(self._copy_root, path) for path in files)):
            for full_path in without_replicas(page):
                yield full_path[len(self._copy_root) + 1 :]

    def _compare_bytes(self, files: Mapping[str, FileStatus]) -> None:
        at_source = {paths.join(self._original_root, path): status for path, status in files.items()}
        copies = self._target.client.read_many(paths.join(self._copy_root, path) for path in files)
        originals = self._reader.read_files(at_source, Cancellation())
        for path, original, (_, copy) in zip(files, originals, copies, strict=True):
            if isinstance(copy, DfsError):
                self._record_loss(path, copy)
            elif isinstance(original, DfsError):
                self._record_unreadable(path, original)
            elif copy != original:
                self._record(path)

    def _compare_checksums(self, path: str, status: FileStatus) -> None:
        try:
            copy_crc = self._target_checksum(paths.join(self._copy_root, path))
        except DfsError as error:
            self._record_loss(path, error)
            return
        try:
            original_crc = self._source_checksum(paths.join(self._original_root, path), status)
        except DfsError as error:
            self._record_unreadable(path, error)
            return
        if copy_crc != original_crc:
            self._record(path)

    def _target_checksum(self, path: str) -> int:
        """Return the CRC of a copy. Read all of its data, but not its holes, which can be of any size."""
        total = 0
        for extent in _extents(self._target, path):
            if extent.is_hole and extent.crc is not None:
                total = combine(total, extent.crc, len(extent.span))
            else:
                for piece in self._target.client.read(path, offset=extent.span.start, length=len(extent.span)):
                    total = crc32c(piece, total)
        return total

    def _source_checksum(self, path: str, status: FileStatus) -> int:
        """Return the CRC of an original. Read only the extents whose CRC the masters do not know."""
        total = 0
        for must_read, extents in groupby(_extents(self._source, path), key=lambda extent: extent.crc is None):
            if must_read:
                spans = [extent.span for extent in extents]
                for piece in self._reader.read_ranges(path, status, spans, Cancellation()):
                    total = crc32c(piece, total)
            else:
                for extent in extents:
                    total = combine(total, extent.crc or 0, len(extent.span))
        return total

    def _record_loss(self, path: str, error: DfsError) -> None:
        """Record that the target has lost the data of a file. Raise the error if it means something else."""
        if not isinstance(error, LOST_DATA):
            raise error
        self._record(path)
        self._lost_chunks.add(error.details.get("handle", ""))

    def _record_unreadable(self, path: str, error: DfsError) -> None:
        """Record that the source has lost the data of a file. Raise the error if it means something else."""
        if not isinstance(error, LOST_DATA):
            raise error
        self.unreadable[path] = error


def known_damage(target: Site, root: str, omitted: Omissions) -> Iterator[str]:
    """Yield the pulled files below `root` that the target's masters know to be damaged or lost. No data is read."""
    status = target.client.cluster_status()
    if not status.healing.salvage_count and not status.space.missing:
        return  # no chunk in the cluster is damaged or missing, which spares the survey
    for path in _in_damaged_chunks(target, root, lost_chunks=()):
        if path not in omitted and not path.startswith(STAGING_PREFIX):
            yield path


def _in_damaged_chunks(site: Site, root: str, lost_chunks: Container[str]) -> Iterator[str]:
    """Yield the files that use a damaged or lost chunk, or one of `lost_chunks`.

    Small files share chunks. Like `fsck`, this rejects all files of such a chunk, even those whose part is intact.
    """
    for page in site.client.inspection.survey(root):
        verdicts = (classify_chunk(chunk, page.servers, {}, UNKNOWN_LAYOUT) for chunk in page.chunks)
        is_lost = [id_text(verdict.chunk.handle) in lost_chunks or _is_lost(verdict) for verdict in verdicts]
        for file in page.files:
            if any(is_lost[extent.chunk] for extent in file.extents):
                yield file.path


def _is_lost(verdict: ChunkVerdict) -> bool:
    """Return whether a chunk is lost permanently, unlike one whose servers are only down."""
    return Problem.DAMAGED in verdict.problems or (Problem.MISSING in verdict.problems and not verdict.replicas)


def _extents(site: Site, path: str) -> Iterator[_Extent]:
    with site.client.open(path) as file:
        offset = 0
        while offset < file.size:
            located = extent_at(file, offset)
            extent = located.extent
            span = range(offset, located.offset + extent.length)
            has_crc = len(span) == extent.chunk_length and extent.chunk_crc != CRC_HIDDEN  # only whole chunks have one
            yield _Extent(span, crc=extent.chunk_crc if has_crc else None, is_hole=is_hole(located))
            offset = span.stop


def _entries(differ: Differ, omitted: Omissions) -> Iterator[_Entry]:
    """Yield the entries of a snapshot, in the order of `_breadth_first`."""
    first_names: dict[int, str] = {}  # by inode
    for path, entry in entries_below(differ):
        status = entry.status
        first_name = path
        if status.link_count > 1 and path not in omitted:
            first_name = first_names.setdefault(status.inode, path)
        yield _Entry(path, status, first_name)


def _breadth_first(entry: _Entry) -> tuple[int, list[str]]:
    names = entry.path.split("/")
    return len(names), names


def _is_equal_pair(entries: Sequence[_Entry]) -> bool:
    """Return whether both snapshots have an entry, with the same metadata and hard links."""
    if len(entries) != 2:
        return False
    original, copy = entries
    return _metadata(original.status) == _metadata(copy.status) and original.first_name == copy.first_name


def _metadata(status: FileStatus) -> tuple[object, ...]:
    """Return the parts of a status in which a copy must equal its original."""
    if status.kind is Kind.FILE:
        return attributes_of(status), status.size, status.hole_size, status.link
    return (attributes_of(status),)
