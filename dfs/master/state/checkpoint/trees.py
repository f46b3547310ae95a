"""The directory trees in a checkpoint: their rows, in depth-first order, and the loader that rebuilds them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Final, TypeAlias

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
from dfs.master.state.parts import StateParts
from dfs.master.state.table import require
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, Node, account, time_us
from dfs.master.state.tree.sharing import share
from dfs.net.attributes import DIRECTORY_MODE, FILE_MODE, make_attributes, xattrs_size
from dfs.paths import check_name
from dfs.rules.feature_level import LEVEL_ATTRIBUTES, LEVEL_INODES
from dfs.rules.ids import ID_SIZE

AnyNodeRow: TypeAlias = NodeRow | FullNodeRow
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
        if isinstance(piece, InodeNodes):
            for row in piece.rows:
                self._take_level_3_node(row)
        else:
            for full in map(FullNodeRow, piece.rows) if isinstance(piece, Nodes) else piece.rows:
                self._take_node(full)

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

    def _take_level_3_node(self, full: InodeRow) -> None:
        if full.shared is None:
            self._take_node(full)
            return
        require(0 < full.node.depth <= len(self.stack), "shared entries have no parent directory")
        require(0 < full.shared.source <= len(self.directories), "shared entries refer to a later directory")
        self._close(full.node.depth)
        source = self.directories[full.shared.source - 1]
        is_open = source in self.stack  # its last entry is then the unfinished directory that contains this one
        stop = full.shared.start + full.shared.count
        require(not is_open or stop < len(source.entries), "a directory shares an entry for its ancestor")
        self.runs.append(self.stack[-1], source, full.shared)
        self.last_names[-1] = self.stack[-1].entries.last_name()

    def _take_node(self, full: FullNodeRow) -> None:
        row = full.node
        require(0 <= row.depth <= len(self.stack), "a file or directory has no parent directory")
        self._close(row.depth)
        node = self._node(full)
        if isinstance(full, InodeRow):
            require(full.mtime_rest_ns >= 0 <= full.extra_links, "invalid time or link count")
            node.mtime_rest_ns = NANOSECONDS[full.mtime_rest_ns]
            if isinstance(node, File):
                node.link_count = full.extra_links + 1
                self.parts.namespace.has_hard_links |= bool(full.extra_links)
            else:
                node.moved_us = full.moved_us
        if row.depth:
            check_name(row.name)
            require(self.last_names[-1] < row.name, "directory entries are out of order")
            self.last_names[-1] = row.name
            self.stack[-1].entries.add(row.name, node)
            if isinstance(node, File) or row.version:
                account((self.stack[-1],), node, 1)
                self.stack[-1].extend_bounds(row.name, node)
        else:
            self._begin_tree(node, row)
        if isinstance(node, Directory):
            self.directories.append(node)
            if not row.version:
                self.stack.append(node)
                self.last_names.append("")

    def _close(self, depth: int) -> None:
        """Pop the completed directories at `depth` and deeper, adding their totals to their parents."""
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

    def _node(self, full: FullNodeRow) -> Node:
        row = full.node
        require(0 < row.inode < self.parts.namespace.next_id, "inode number out of range")
        if not row.replication:
            return self._directory(full)
        is_whole = len(row.extents) in (ID_SIZE, extents.PAGED.size) or len(row.extents) % extents.RECORD.size == 0
        require(is_whole, "an extent list is truncated")
        packed, size, chunks = row.extents, row.size, self.parts.chunks
        try:
            if len(packed) == ID_SIZE:  # the common single-chunk file: reuse the chunk map's objects to save memory
                packed = handle = chunks.interned.handle(packed)
                length = chunks.reference(handle, row.replication)
                size = length if length == size else size
            elif not extents.is_paged(packed):
                for handle in extents.handles(packed):
                    chunks.reference(handle, row.replication)
        except KeyError:
            raise ValueError("a file uses an unknown chunk") from None
        version = row.inode if row.version == row.inode else row.version
        origin = full.origin if isinstance(full, InodeRow) else 0
        attributes = make_attributes(
            full.mode or FILE_MODE, full.uid, full.gid, row.replication, full.link, full.xattrs, origin
        )
        self.parts.has_links |= bool(full.link)
        mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
        file = File(row.inode, version, mtime_us, full.ctime_us or mtime_us, attributes, size, packed)
        if extents.is_paged(packed):
            file.hole_size = chunks.pages.restore_reference(packed, size, row.replication)
        else:
            file.hole_size = extents.hole_size(packed)
        return file

    def _directory(self, full: FullNodeRow) -> Directory:
        row = full.node
        mtime_us = time_us(row.mtime_ms, full.mtime_rest_us)
        attributes = make_attributes(full.mode or DIRECTORY_MODE, full.uid, full.gid, 0, b"", full.xattrs)
        if not row.version:
            return Directory(row.inode, mtime_us, full.ctime_us or mtime_us, attributes)
        require(0 < row.version <= len(self.directories), "a directory shares the entries of a later directory")
        known = self.directories[row.version - 1]
        require(known not in self.stack, "a directory shares the entries of its ancestor")
        clone = share(known)
        clone.inode, clone.mtime_us, clone.ctime_us = row.inode, mtime_us, full.ctime_us or mtime_us
        clone.attributes = attributes
        return clone
