"""The command that commits compaction: repoint extents from old chunks to a chunk that holds a copy of their bytes.

Chunks are immutable, so repointing an extent to a copy of its bytes is correct in any file, at any offset and at any
time. The command therefore needs no revision check. Data that a writer has replaced meanwhile no longer points into a
copied range and is left alone. Records are changed in place, also where snapshots share them, and keep their revision
and times.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from dfs import paths
from dfs.errors import Conflict, DfsError, InvalidArgument, Overloaded
from dfs.master.state import file_extents
from dfs.master.state.content.extent_tree import Piece
from dfs.master.state.content.extents import HOLE, Packable
from dfs.master.state.handlers.history_commands import count_change
from dfs.master.state.handlers.new_content import add_unreferenced, check_content
from dfs.master.state.levels import LEVEL_ANY_SNAPSHOT
from dfs.master.state.operations.declarations import leader_command
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import is_held
from dfs.master.state.tree.detached import components, is_detached
from dfs.master.state.tree.nodes import File, Node, node_below
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent, Part
from dfs.rules.ids import ChunkHandle, id_text

WORK_MAX: Final = 16_384  # extents and snapshots that one command examines; a later survey finds what it skipped


class ChunkRange(Part, frozen=True, array_like=True, gc=False):
    """Bytes [`offset`, +`length`) of a chunk."""

    handle: ChunkHandle
    offset: int
    length: int


class SurveyedHolder(Part, frozen=True, array_like=True, gc=False):
    """A file that used copied bytes when it was surveyed, in these (start, stop) ranges of file offsets.

    A live or deleted file is identified by its inode, and a file that only snapshots contain by `snapshot_path`.
    """

    inode: int
    snapshot_path: str
    ctime_us: int
    ranges: tuple[tuple[int, int], ...]


@m.message(0x0840)
class RelocateExtents(m.Message, frozen=True, array_like=True):
    """Repoint the extents of `holders` to `chunk`, which is the concatenation of `sources`. Reply: RelocatedExtents.

    One chunk may take several commands. `is_new` is true until one of them has changed a file, which adds the chunk.
    After that the chunk must still be in use, because its replicas may be deleted as soon as it is not. With
    `is_background`, which only leaders up to 0.7.0 set, held files are skipped (dfs.master.state.old_formats.holds).
    """

    chunk: NewChunk
    is_new: bool
    sources: tuple[ChunkRange, ...]
    holders: tuple[SurveyedHolder, ...]
    is_background: bool = False


@m.message(0x0841)
class RelocatedExtents(m.Message, frozen=True, array_like=True):
    """The indexes of the holders that were changed."""

    changed: tuple[int, ...]


class Relocation:
    """Maps ranges of old chunks to their copies in the chunk `target`."""

    def __init__(self, target: ChunkHandle, sources: Iterable[ChunkRange]) -> None:
        self._target, self.size = target, 0
        self._ranges: dict[ChunkHandle, list[tuple[int, int, int]]] = defaultdict(list)  # stop, start, new offset
        for source in sources:
            self._ranges[source.handle].append((source.offset + source.length, source.offset, self.size))
            self.size += source.length
        for ranges in self._ranges.values():
            ranges.sort()

    def applied(self, old: Iterable[Packable]) -> list[Packable]:
        """Return the same content with the copied bytes repointed, and with contiguous extents joined."""
        new: list[Packable] = []
        for extent in old:
            for handle, offset, length in self._pieces(*extent):
                if new and handle != HOLE and new[-1][0] == handle and new[-1][1] + new[-1][2] == offset:
                    new[-1] = handle, new[-1][1], new[-1][2] + length
                else:
                    new.append((handle, offset, length))
        return new

    def _pieces(self, handle: ChunkHandle, offset: int, length: int) -> Iterator[Packable]:
        ranges, end = self._ranges.get(handle, ()), offset + length
        for index in range(bisect_right(ranges, offset, key=lambda found: found[0]), len(ranges)):
            stop, start, copy = ranges[index]
            if start >= end or offset >= end:
                break
            if start > offset:
                yield handle, offset, start - offset
                offset = start
            yield self._target, copy + offset - start, min(stop, end) - offset
            offset = min(stop, end)
        if offset < end:
            yield handle, offset, end - offset


def _new_chunk(command: RelocateExtents) -> Sequence[NewChunk]:
    return (command.chunk,) if command.is_new else ()


@leader_command(RelocateExtents, changes={}, shares=(), new_chunks=_new_chunk, versions={}, is_user_change=False)
def relocate_extents(parts: StateParts, command: RelocateExtents) -> RelocatedExtents:
    """Repoint whatever still uses the copied bytes. If nothing does, a new chunk stays uncommitted."""
    parts.require_index()
    if parts.restore is not None:
        raise Overloaded("a snapshot is being restored; compaction continues afterwards")
    chunk, relocation = command.chunk, Relocation(command.chunk.handle, command.sources)
    if relocation.size != chunk.length or any(source.handle == HOLE or source.length < 1 for source in command.sources):
        raise InvalidArgument(f"the copied ranges do not add up to the {chunk.length} bytes of their chunk")
    if command.is_new:
        check_content(parts, (chunk,), (NewExtent(0, 0, chunk.length),))
    elif chunk.handle not in parts.chunks:
        raise Conflict(f"chunk {id_text(chunk.handle)} was released before all files were repointed to it")
    editor = _Editor(parts, chunk, relocation, skips_held=command.is_background)
    with parts.namespace.reading():  # the records are edited in place, and no name changes
        changed = tuple([index for index, holder in enumerate(command.holders) if editor.repoint(holder)])
    if changed:
        count_change(parts, is_rewrite=True)
    return RelocatedExtents(changed)


class _Editor:
    """Applies one relocation to files, within `WORK_MAX`."""

    def __init__(self, parts: StateParts, chunk: NewChunk, relocation: Relocation, *, skips_held: bool) -> None:
        self._parts, self._chunk, self._relocation = parts, chunk, relocation
        self._budget, self._skips_held = WORK_MAX, skips_held
        self._stored: dict[tuple[Packable, ...], Sequence[Piece]] = {}  # lets equal results share their pages

    def repoint(self, holder: SurveyedHolder) -> bool:
        """Return whether any file was changed."""
        return any([self._repoint_file(names, holder.ranges) for names in self._files(holder)])  # noqa: C419 - edit all

    def _files(self, holder: SurveyedHolder) -> list[list[File]]:
        """Return the files that a holder stands for now, each as the records of its hard links."""
        parts = self._parts
        names = parts.namespace.paths_of(holder.inode)
        live = [node for name in names if isinstance(node := parts.namespace.node_at(name), File)]
        self._budget -= len(live)
        if holder.snapshot_path:
            try:
                found = self._find_in_snapshot(holder.snapshot_path)
            except DfsError:
                return []
            if not isinstance(found, File) or found.inode != holder.inode:
                return []
            return [live if any(found is record for record in live) else [found]]
        if not live or live[0].ctime_us == holder.ctime_us:
            return [live] if live else []
        # The first change after a snapshot leaves the surveyed record behind in that snapshot.
        left = {id(file): file for name in names for file in self._in_snapshots(name) if file.inode == holder.inode}
        for record in live:
            left.pop(id(record), None)
        return [live, *([file] for file in left.values() if file.ctime_us >= holder.ctime_us)]

    def _find_in_snapshot(self, path: str) -> Node:
        """From `LEVEL_ANY_SNAPSHOT` on, the path may exceed the limits."""
        if self._parts.level < LEVEL_ANY_SNAPSHOT:
            return self._parts.find(path)
        directory, _, inner = path.partition(f"{paths.SNAPSHOTS_MARK}/")
        return self._parts.snapshots.find(directory or paths.ROOT, inner.split("/"), path)

    def _in_snapshots(self, path: str) -> Iterator[File]:
        names = () if is_detached(path) or not self._parts.snapshots.count else components(path)
        for depth in range(len(names)):
            directory = self._parts.snapshots.snapshot_dir(paths.ROOT + "/".join(names[:depth]))
            for root in () if directory is None else islice(directory.content.entries.nodes(), max(0, self._budget)):
                self._budget -= 1
                if isinstance(node := node_below(root, names[depth:]), File):
                    yield node

    def _repoint_file(self, names: Sequence[File], ranges: Iterable[tuple[int, int]]) -> bool:
        parts, file, is_changed = self._parts, names[0], False
        if self._skips_held and is_held(parts, file):
            return False
        for start, stop in ranges:
            if not 0 <= start < min(stop, file.size) or self._budget <= 0:
                continue
            old = [
                extent for _, extent in islice(file_extents.extents_in(parts.chunks, file, start, stop), self._budget)
            ]
            new = tuple(self._relocation.applied(old))
            self._budget -= max(len(old), len(new))
            if new == tuple(old) or all(handle != self._chunk.handle for handle, _, _ in new):
                continue
            if self._chunk.handle not in parts.chunks:
                add_unreferenced(parts, (self._chunk,))
            end = start + sum([extent.length for extent in old])
            file_extents.replace_range(parts, file, start, end, self._stored.get(new, new), is_same_content=True)
            self._stored[new] = file_extents.pieces_of(parts.chunks, file, start, end)
            is_changed = True
        for alias in names[1:] if is_changed else ():
            parts.sharing.assign(alias, file)
        return is_changed
