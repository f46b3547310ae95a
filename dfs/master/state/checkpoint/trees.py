"""The directory trees in a checkpoint: their rows, in depth-first order, and the loader that rebuilds them."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby
from operator import lt
from typing import Final

from msgspec.structs import astuple

from dfs.master.state.checkpoint.rows import (
    FullNodeRow,
    FullNodes,
    InodeNodes,
    InodeRow,
    NodeRow,
    Nodes,
    SharedRun,
    UnmovedRow,
    shared_row,
)
from dfs.master.state.checkpoint.shared_runs import RunDecoder, RunEncoder
from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import FREE_STEP_MAX
from dfs.master.state.levels import LEVEL_ATTRIBUTES, LEVEL_INODES
from dfs.master.state.parts import StateParts
from dfs.master.state.table import require
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, Node, account, account_files, time_us
from dfs.master.state.tree.sharing import share
from dfs.net.attributes import DIRECTORY_MODE, FILE_MODE, make_attributes, xattrs_size
from dfs.paths import check_name
from dfs.rules.ids import ID_SIZE

type AnyNodeRow = NodeRow | FullNodeRow
NODE_PIECES: Final = (Nodes, FullNodes, InodeNodes)
RUN_SIZE = 1024  # a run of shared entries counts as this many bytes, plus one per entry, to bound a piece's load time
INCREMENTAL_COPY_NAME = "separation"  # name of the root row of an incremental copy; part of the format


def node_piece(level: int) -> type[Nodes | FullNodes | InodeNodes]:
    """Return the piece type in which a feature level stores files and directories."""
    return InodeNodes if level >= LEVEL_INODES else FullNodes if level >= LEVEL_ATTRIBUTES else Nodes


def node_rows(parts: StateParts) -> Iterator[tuple[int, AnyNodeRow]]:
    """Yield the row of each file and directory, with its estimated size."""
    shared: dict[int, int] = {}  # id() of a shared entry table -> row number of the first directory that uses it
    count, runs = 0, RunEncoder(parts.sharing.counts)

    def rows(tree: Node, row_name: str = "", size: int = 0) -> Iterator[tuple[int, AnyNodeRow]]:
        nonlocal count
        stack: list[Iterator[tuple[str, Node] | SharedRun]] = [iter([(row_name, tree)])]
        while stack:
            found = next(stack[-1], None)
            if found is None:
                stack.pop()
                continue
            if isinstance(found, SharedRun):
                yield RUN_SIZE + found.count, shared_row(len(stack) - 1, found)
                continue
            name, node = found
            depth, attrs, mtime_ms = len(stack) - 1, node.attributes, node.mtime_us // 1000
            if isinstance(node, File):
                content, default = (node.version, attrs.replication, node.size, node.extents), FILE_MODE
            else:
                count += 1
                first = shared.setdefault(id(node.entries), count) if node.entries.sharers > 1 else count
                content, default = (0 if first == count else first, 0, 0 if depth else size, b""), DIRECTORY_MODE
                if first == count:
                    stack.append(runs.entries(node, count))
            row_size = 64 + len(name) + len(content[3])
            row = NodeRow(depth, name, node.inode, mtime_ms, *content)
            if parts.level < LEVEL_ATTRIBUTES:
                yield row_size, row
                continue
            ctime_us = 0 if node.ctime_us == node.mtime_us else node.ctime_us
            mode = 0 if attrs.mode == default else attrs.mode
            more = ctime_us, mode, attrs.uid, attrs.gid, attrs.link, attrs.xattrs
            row_size += xattrs_size(attrs.xattrs) if attrs.xattrs else 0
            if parts.level < LEVEL_INODES:
                yield row_size, FullNodeRow(row, node.mtime_us % 1000, *more)
                continue
            extra_links, moved_us = (node.link_count - 1, 0) if isinstance(node, File) else (0, node.moved_us)
            if moved_us or attrs.origin:
                rest = node.mtime_rest_ns, extra_links, None, moved_us, attrs.origin
                yield row_size, InodeRow(row, node.mtime_us % 1000, *more, *rest)
                continue
            yield row_size, UnmovedRow(row, node.mtime_us % 1000, *more, node.mtime_rest_ns, extra_links)

    trashed = (entry.node for _, entry in parts.trash.items())
    snapshots = (root for _, _, _, root in parts.snapshots.roots())
    for tree in chain([parts.namespace.root], trashed, snapshots, parts.unlinked_trees(), parts.released):
        yield from rows(tree)
    for pending in parts.sharing.pending_copies.values():
        yield from rows(pending.made, INCREMENTAL_COPY_NAME, shared[id(pending.table)])


class TreeLoader:
    """Builds the trees of a state from their rows; raises ValueError if a row is invalid.

    The chunk map must be loaded first, and so must the rows of the trash, the snapshots and the unlinked list, each of
    which awaits one tree.
    """

    def __init__(self, parts: StateParts) -> None:
        self.parts = parts
        self.has_root = False
        self.tree: Node | None = None  # the root of the tree that is being loaded, unless it is already attached
        self.directories: list[Directory] = []  # in row order; later rows refer to them by number
        self.stack: list[Directory] = []
        self.last_names: list[str] = []
        self.runs = RunDecoder(parts.sharing.counts)

    def take(self, piece: Nodes | FullNodes | InodeNodes) -> None:
        for depth, rows in groupby(_inode_rows(piece), _file_depth):
            if depth:
                self._take_files(depth, list(rows))
                continue
            for row in rows:
                if row.shared is None:
                    self._take_node(row)
                else:
                    self._take_shared(row.node.depth, row.shared)

    def finish(self) -> None:
        """Complete the last tree, and verify that none is missing."""
        self._close(0)
        self._attach_tree()
        parts = self.parts
        is_awaited = parts.trash.awaiting_trees or parts.snapshots.awaiting_trees or parts.unlinked.awaiting_trees
        require(self.has_root and not is_awaited, "a tree is missing")

    def free_in_steps(self) -> Iterator[None]:
        """Free the temporary tables in steps of a few milliseconds."""
        yield from self.runs.free_in_steps(FREE_STEP_MAX)
        while self.directories:
            del self.directories[-FREE_STEP_MAX:]
            yield

    def _take_shared(self, depth: int, run: SharedRun) -> None:
        require(0 < depth <= len(self.stack), "shared entries have no parent directory")
        require(0 < run.source <= len(self.directories), "shared entries refer to a later directory")
        self._close(depth)
        source = self.directories[run.source - 1]
        is_open = source in self.stack  # its last entry is then the unfinished directory that contains this one
        stop = run.start + run.count
        require(not is_open or stop < len(source.entries), "a directory shares an entry for its ancestor")
        self.runs.append(self.stack[-1], source, run)
        self.last_names[-1] = self.stack[-1].entries.last_name()

    def _take_files(self, depth: int, rows: list[InodeRow]) -> None:
        """Add consecutive files of one directory."""
        self._close(depth)
        names, files = [row.node.name for row in rows], self._files(rows)
        self._add_entries(names, files)
        account_files(self.stack[-1], files, max(map(len, map(str.encode, names))))

    def _take_node(self, full: InodeRow) -> None:
        """Add a directory, or a file that is the root of a tree."""
        row = full.node
        self._close(row.depth)
        node = self._files([full])[0] if row.replication else self._directory(full)
        if row.depth:
            self._add_entries([row.name], [node])
            if row.version:
                account((self.stack[-1],), node, 1)
                self.stack[-1].extend_bounds(row.name, node)
        else:
            self._begin_tree(node, row)
        if isinstance(node, Directory):
            self.directories.append(node)
            if not row.version:
                self.stack.append(node)
                self.last_names.append("")

    def _add_entries(self, names: list[str], nodes: Sequence[Node]) -> None:
        for name in names:
            check_name(name)
        require(all(map(lt, [self.last_names[-1], *names], names, strict=False)), "directory entries are out of order")
        self.last_names[-1] = names[-1]
        self.stack[-1].entries.extend(names, nodes)

    def _close(self, depth: int) -> None:
        """Pop the completed directories at `depth` and deeper, adding their totals to their parents."""
        require(0 <= depth <= len(self.stack), "a file or directory has no parent directory")
        while len(self.stack) > depth:
            directory = self.stack.pop()
            self.last_names.pop()
            if self.stack:
                account((self.stack[-1],), directory, 1)
                self.stack[-1].extend_bounds(self.last_names[-1], directory)

    def _begin_tree(self, node: Node, row: NodeRow) -> None:
        self._attach_tree()
        if row.name == INCREMENTAL_COPY_NAME:
            if not isinstance(node, Directory) or not 0 < row.size <= len(self.directories):
                raise ValueError("an incremental copy has no source directory")
            self.parts.sharing.restore(self.directories[row.size - 1].entries, node)
        elif self.has_root:
            self.tree = node
        elif isinstance(node, Directory):
            self.parts.namespace.root, self.has_root = node, True
        else:
            raise ValueError("the root is not a directory")

    def _attach_tree(self) -> None:
        """Give the tree that was just completed to the first table that awaits one, or else queue it to be freed."""
        parts, node, self.tree = self.parts, self.tree, None
        if node is None:
            return
        for table in (parts.trash, parts.snapshots, parts.unlinked):
            if table.awaiting_trees:
                table.restore_tree(node)
                return
        parts.released.append(node)

    def _files(self, rows: list[InodeRow]) -> list[File]:
        """Create files and reference their chunks. This loop takes most of the time of a load."""
        parts, chunks, next_id, files = self.parts, self.parts.chunks, self.parts.namespace.next_id, []
        for full in rows:
            row = full.node
            inode, replication, size, packed, hole_size = row.inode, row.replication, row.size, row.extents, 0
            _check_numbers(full, next_id)
            try:
                if len(packed) == ID_SIZE:  # the common single-chunk file: reuse the chunk map's objects to save memory
                    packed = chunks.interned.handle(packed)
                    length = chunks.reference(packed, replication)
                    size = length if length == size else size
                elif packed:
                    hole_size = self._reference_extents(packed, size, replication)
            except KeyError:
                raise ValueError("a file uses an unknown chunk or extent page") from None
            attributes = make_attributes(
                full.mode or FILE_MODE, full.uid, full.gid, replication, full.link, full.xattrs, full.origin
            )
            if full.link:
                parts.has_links = True
            if full.extra_links:
                parts.namespace.has_hard_links = True
            version = inode if row.version == inode else row.version
            mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
            ctime_us, rest_ns, links = full.ctime_us or mtime_us, NANOSECONDS[full.mtime_rest_ns], full.extra_links + 1
            files.append(File(inode, version, mtime_us, ctime_us, attributes, size, packed, rest_ns, links, hole_size))
        return files

    def _reference_extents(self, packed: bytes, size: int, replication: int) -> int:
        """Add the references of a paged extent list or of a list of records, and return its bytes in holes."""
        chunks = self.parts.chunks
        if extents.is_paged(packed):
            return chunks.pages.restore_reference(packed, size, replication)
        require(len(packed) % extents.RECORD.size == 0, "an extent list is truncated")
        for handle in extents.handles(packed):
            chunks.reference(handle, replication)
        return extents.hole_size(packed)

    def _directory(self, full: InodeRow) -> Directory:
        row = full.node
        _check_numbers(full, self.parts.namespace.next_id)
        mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
        attributes = make_attributes(full.mode or DIRECTORY_MODE, full.uid, full.gid, 0, b"", full.xattrs)
        if row.version:
            require(0 < row.version <= len(self.directories), "a directory shares the entries of a later directory")
            known = self.directories[row.version - 1]
            require(known not in self.stack, "a directory shares the entries of its ancestor")
            made = share(known)
            made.inode, made.mtime_us, made.ctime_us = row.inode, mtime_us, full.ctime_us or mtime_us
            made.attributes = attributes
        else:
            made = Directory(row.inode, mtime_us, full.ctime_us or mtime_us, attributes)
        made.mtime_rest_ns, made.moved_us = NANOSECONDS[full.mtime_rest_ns], full.moved_us
        return made


def _inode_rows(piece: Nodes | FullNodes | InodeNodes) -> Iterable[InodeRow]:
    """Return the rows of any feature level in the newest form."""
    if isinstance(piece, Nodes):
        return map(InodeRow, piece.rows)
    if isinstance(piece, FullNodes):
        return (InodeRow(*astuple(row)) for row in piece.rows)
    return piece.rows


def _check_numbers(full: InodeRow, next_id: int) -> None:
    if not 0 < full.node.inode < next_id:
        raise ValueError("inode number out of range")
    if full.mtime_rest_ns < 0 or full.extra_links < 0:
        raise ValueError("invalid time or link count")


def _file_depth(row: InodeRow) -> int:
    """Return the depth of a file, or 0 for any other row."""
    return row.node.depth if row.node.replication and row.shared is None else 0
