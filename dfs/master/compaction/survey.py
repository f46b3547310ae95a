"""Find which bytes of each chunk are still in use, and by which files. Pure; it runs in a forked child of the leader.

A record or a page of extents that several snapshots or copies share is examined once.
"""

import enum
from array import array
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from dfs import paths
from dfs.master.state.content import extents
from dfs.master.state.content.extent_tree import Page
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import Directory, File, Node, decode_names
from dfs.master.state.tree.sharing import Visited
from dfs.net.messages import SpaceUsage
from dfs.rules.ids import ID_SIZE, ChunkHandle

type Range = tuple[int, int]  # start, stop


class Area(enum.IntEnum):
    """Where a file is. Bytes that several areas share are attributed to the first."""

    LIVE = 0
    TRASH = 1  # including deleted files that are still open
    SNAPSHOT = 2


class Use(NamedTuple):
    """An extent, seen from its chunk. `users` identifies the files with it at `file_offset` (`Survey.files_of`)."""

    offset: int
    length: int
    file_offset: int
    users: int


def union(ranges: Iterable[Range]) -> list[Range]:
    """Return the sorted, disjoint and non-adjacent ranges that cover the same bytes."""
    joined: list[Range] = []
    for start, stop in sorted(ranges):
        if not joined or start > joined[-1][1]:
            joined.append((start, stop))
        elif stop > joined[-1][1]:
            joined[-1] = joined[-1][0], stop
    return joined


def covered(uses: Iterable[Use]) -> int:
    """Return the number of distinct bytes of a chunk that `uses` refer to."""
    return sum([stop - start for start, stop in union([(use.offset, use.offset + use.length) for use in uses])])


class _NamedVisited(Visited):
    def named_files(self, path: str, root: Directory) -> Iterator[tuple[str, File]]:
        """Like `files`, but with the path of each file."""
        stack = [(path, root.entries)]
        while stack:
            path, table = stack.pop()
            if table.sharers > 1 and not self._is_new(table):
                continue
            for names, block in table.blocks():
                if table.shares(block) and not self._is_new(block):
                    continue
                for name, node in zip(decode_names(names), block, strict=True):
                    if table.shares(node) and not self._is_new(node):
                        continue
                    if isinstance(node, Directory):
                        stack.append((f"{path}/{name}", node.entries))
                    else:
                        yield f"{path}/{name}", node


class Survey:
    """The uses of every chunk, except for chunks that are the whole content of their only file.

    Files are numbered in the order of their areas, so the first use of a chunk belongs to its most important file.
    `small` has the chunks to pack for erasure coding, with the paths of their policies. `damaged` has the partly
    lost chunks. The uses of both are always recorded.
    """

    def __init__(
        self, parts: StateParts, small: Mapping[ChunkHandle, str] | None = None, damaged: Collection[ChunkHandle] = ()
    ) -> None:
        self.damaged = damaged
        self.parts, self.chunks, self.small = parts, parts.chunks, small or {}
        self.files: list[File] = []
        self.snapshot_paths: dict[int, str] = {}
        self.dead_sizes: dict[ChunkHandle, int] = {}  # without replicas; only chunks that have dead bytes
        self._uses: dict[ChunkHandle, array[int]] = defaultdict(lambda: array("q"))  # flattened, to save memory
        self._groups: list[list[int]] = []  # the files that have a leaf page at the same offset
        self._placed: dict[tuple[int, int], list[int]] = {}  # (page number, file offset) -> one of these groups
        self._stored = [0] * len(Area)
        self._linked: set[int] = set()
        self._first_deleted = self._first_in_snapshot = 0
        self._walk()
        self.usage = self._account()

    def handles(self) -> Iterable[ChunkHandle]:
        return self._uses.keys()

    def uses(self, handle: ChunkHandle) -> list[Use]:
        numbers = iter(self._uses.get(handle, ()))
        return list(map(Use, numbers, numbers, numbers, numbers, strict=False))

    def files_of(self, use: Use) -> list[int]:
        """Return the numbers of the files that have an extent, in ascending order."""
        return [use.users] if use.users >= 0 else self._groups[~use.users]

    def area_of(self, number: int) -> Area:
        if number < self._first_deleted:
            return Area.LIVE
        return Area.TRASH if number < self._first_in_snapshot else Area.SNAPSHOT

    def _walk(self) -> None:
        parts, visited = self.parts, _NamedVisited()
        self._add_trees(visited, [parts.namespace.root], Area.LIVE)
        self._first_deleted = len(self.files)
        deleted = [entry.node for _, entry in parts.trash.items()] + [entry.node for _, entry in parts.unlinked.items()]
        self._add_trees(visited, deleted, Area.TRASH)
        self._first_in_snapshot = len(self.files)
        for directory, name, _, root in sorted(parts.snapshots.roots(), key=lambda found: -found[2]):
            for path, file in visited.named_files(paths.join(paths.join(directory, paths.SNAPSHOTS), name), root):
                if self._add(file, Area.SNAPSHOT):
                    self.snapshot_paths[len(self.files) - 1] = path

    def _add_trees(self, visited: Visited, trees: Iterable[Node], area: Area) -> None:
        for tree in trees:
            for files in visited.files(tree):
                for file in files:
                    if file.link_count > 1:
                        if file.inode in self._linked:
                            continue
                        self._linked.add(file.inode)
                    self._add(file, area)

    def _add(self, file: File, area: Area) -> bool:
        """Record the uses of a file; return whether it got a number."""
        if len(file.extents) == ID_SIZE:
            chunk = self.chunks.view(ChunkHandle(file.extents))
            is_needed = file.extents in self.small or file.extents in self.damaged
            if chunk is not None and chunk.reference_count == 1 and not is_needed:
                self._stored[area] += chunk.length * len(chunk.servers)
                return False
        elif not file.extents:
            return False
        self.files.append(file)
        if extents.is_paged(file.extents):
            self._add_page(self.chunks.pages.root(file.extents, file.size), 0)
        else:
            self._add_records(extents.expand(file.extents, file.size), 0, len(self.files) - 1)
        return True

    def _add_page(self, page: Page, base: int) -> None:
        for child in page.children:
            self._add_page(child, base)
            base += child.size
        if page.records:
            group = self._placed.setdefault((page.number, base), [])
            if not group:
                self._add_records(page.records, base, ~len(self._groups))
                self._groups.append(group)
            group.append(len(self.files) - 1)

    def _add_records(self, records: bytes, base: int, users: int) -> None:
        start = 0
        for handle, offset, stop in extents.RECORD.iter_unpack(records):
            if handle != extents.HOLE:
                self._uses[handle].extend((offset, stop - start, base + start, users))
            start = stop

    def _account(self) -> SpaceUsage:
        """Attribute every stored byte to an area, or count it as dead. Parity and unused members count as neither."""
        for handle in self._uses:
            chunk, uses = self.chunks.view(handle), self.uses(handle)
            assert chunk is not None, "an extent refers to an unknown chunk"
            areas, counted = [self.area_of(self.files_of(use)[0]) for use in uses], 0
            for area in sorted(set(areas)):
                size = covered([use for use, found in zip(uses, areas, strict=True) if found <= area])
                self._stored[area] += (size - counted) * len(chunk.servers)
                counted = size
            if counted < chunk.length:
                self.dead_sizes[handle] = chunk.length - counted
        stored = sum([replicas * size for replicas, _, _, _, size in self.chunks.tallies(None)])
        stored += sum([len(row.servers) * row.size for row in self.chunks.coded_sets() if row.goal])
        live, trash, snapshots = self._stored
        return SpaceUsage(live, trash, snapshots, stored - live - trash - snapshots)
