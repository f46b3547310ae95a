"""Copy-on-write sharing of subtrees, which makes a snapshot O(1) and defers copying until a directory changes.

A snapshot shares the entry table of its directory; `EntryTable.sharers` counts the directories that use a table. The
first change gives the directory its own table. From feature level 3 on, that table still shares its blocks and nodes
with the old one, and a node is cloned only when it is about to change. A node holds its references, to chunks or to an
entry table, once, however many tables contain it. At lower levels the new table gets a clone of every node.

Only `Namespace.locate`, for the nodes on a path, and `Sharing.unshare_subtree` unshare nodes, and only nodes reached
through them may be modified. Checkpoints preserve which tables and nodes are shared
(dfs.master.state.checkpoint.shared_runs). No result depends on which blocks are shared. See
docs/internals/snapshots.md.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from dfs.errors import Overloaded
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node
from dfs.master.state.tree.share_counts import ShareCounts
from dfs.net.attributes import with_stamps_of

# Below feature level 3 only:
IMMEDIATE_COPY_MAX = 50_000  # entries of the largest table that is copied within one command, which takes 35 ms
STEP_MAX = 10_000  # entries of a larger table that are copied after each command, which takes 20 ms


def share(directory: Directory) -> Directory:
    """Return a clone of a directory, with the same inode and times, that shares its entries copy-on-write. O(1)."""
    directory.entries.sharers += 1
    return _detached(directory)


def _detached(like: Directory) -> Directory:
    clone = Directory(like.inode, like.mtime_us, like.ctime_us, like.attributes, like.entries)
    clone.mtime_rest_ns, clone.moved_us = like.mtime_rest_ns, like.moved_us
    take_totals(clone, like)
    return clone


def take_totals(directory: Directory, source: Directory) -> None:
    directory.file_count, directory.directory_count = source.file_count, source.directory_count
    directory.size, directory.stored_size = source.size, source.stored_size
    directory.reach_depth, directory.reach_size = source.reach_depth, source.reach_size


def exchange(directory: Directory, source: Directory) -> Directory:
    """Make `directory` share the contents of `source`; return a detached directory with the old contents. O(1).

    The caller must update the totals of the ancestors.
    """
    before = _detached(directory)
    source.entries.sharers += 1
    directory.entries, directory.attributes = source.entries, source.attributes
    directory.mtime_us, directory.ctime_us = source.mtime_us, source.ctime_us
    take_totals(directory, source)
    return before


@dataclass(slots=True, eq=False)
class IncrementalCopy:
    """An unfinished copy-on-write copy of a large directory's entries (`table`), built in steps in name order.

    The next directory that needs a private copy of these entries takes it.
    """

    table: EntryTable[Node]
    made: Directory  # a detached directory that holds the copy; its totals are not maintained

    @property
    def is_complete(self) -> bool:
        return len(self.made.entries) == len(self.table)


class Visited:
    """Finds the files of several trees, each shared record once, in O(distinct nodes + blocks)."""

    def __init__(self) -> None:
        self._seen: dict[int, object] = {}  # shared objects by id(); holding them keeps their ids unique

    def files(self, tree: Node) -> Iterator[list[File]]:
        """Yield, one block at a time, the files of a tree that no earlier call has yielded. A list may be empty.

        Commands may be applied between blocks. Files that they change can then be missed or repeated.
        """
        if isinstance(tree, File):
            yield [tree]
            return
        stack = [tree]
        while stack:
            table = stack.pop().entries
            if table.sharers > 1 and not self._is_new(table):
                yield []
                continue
            for _, block in list(table.blocks()):
                nodes = block
                if table.may_share:
                    is_new = not table.shares(block) or self._is_new(block)
                    nodes = (
                        tuple(node for node in block if not table.shares(node) or self._is_new(node)) if is_new else ()
                    )
                stack += [node for node in nodes if isinstance(node, Directory)]
                yield [node for node in nodes if isinstance(node, File)]

    def _is_new(self, item: object) -> bool:
        is_new = id(item) not in self._seen
        self._seen[id(item)] = item
        return is_new


class Sharing:
    """Copy-on-write for directories shared with snapshots.

    `reference` adds chunk references for a cloned file; `release` frees a subtree.
    """

    def __init__(self, reference: Callable[[File], None], release: Callable[[Node], None]) -> None:
        self._reference = reference
        self.release = release
        self.stamps_names = False  # from LEVEL_VERSIONED_LINKS on, each hard link has its own stamp
        self.pending_copies: dict[int, IncrementalCopy] = {}  # by id() of the source table, oldest first
        self.counts = ShareCounts()
        self.shares_nodes = False  # true from feature level 3 on

    def share_nodes(self) -> None:
        """Share unchanged nodes from now on, and discard the incremental copies, which are no longer needed."""
        self.shares_nodes = True
        for pending in self.pending_copies.values():
            self.release(pending.made)
        self.pending_copies.clear()

    @property
    def is_pending(self) -> bool:
        """Whether the copy-on-write copy of a large directory is still in progress."""
        return any(not pending.is_complete for pending in self.pending_copies.values())

    def unshare(self, directory: Directory) -> None:
        """Give a directory its own entry table, if it shares one with snapshots. Subdirectories stay shared.

        Below feature level 3, more than `IMMEDIATE_COPY_MAX` entries are copied in steps; raise `Overloaded` until that
        is done.
        """
        table = directory.entries
        if table.sharers == 1 or self.shares_nodes:
            self.unshare_now(directory)
            return
        pending = self.pending_copies.get(id(table))
        if pending is None and len(table) > IMMEDIATE_COPY_MAX:
            pending = IncrementalCopy(table, Directory(directory.inode, directory.mtime_us, directory.mtime_us))
            self.pending_copies[id(table)] = pending
        if pending is None:
            directory.entries = table.mapped(self.clone)
        elif pending.is_complete:
            directory.entries = pending.made.entries
            del self.pending_copies[id(table)]
        else:
            raise Overloaded(
                f"a directory with {len(table)} entries is being copied for its first change since a snapshot "
                f"({len(pending.made.entries)} are done); try again in a moment"
            )
        self.leave(table)

    def unshare_subtree(self, node: Node) -> None:
        """Clone every table and node in a subtree that is shared with a snapshot. O(nodes)."""
        stack = [node]
        while stack:
            node = stack.pop()
            if isinstance(node, Directory):
                self.unshare_now(node)
                if node.entries.may_share:
                    for name, _ in list(node.entries.items()):
                        node.entries.own(name, self.clone)
                stack.extend(node.entries.nodes())

    def unshare_now(self, directory: Directory) -> None:
        """Give a directory of any size its own entry table in one step, for work that cannot be retried."""
        if (table := directory.entries).sharers > 1:
            directory.entries = table.forked(self.counts) if self.shares_nodes else table.mapped(self.clone)
            self.leave(table)

    def leave(self, table: EntryTable[Node]) -> None:
        """Drop one reference to shared directory entries. If only one remains, discard any unfinished copy of them."""
        table.sharers -= 1
        if table.sharers == 1 and (pending := self.pending_copies.pop(id(table), None)) is not None:
            self.release(pending.made)

    def step(self) -> None:
        """Copy up to `STEP_MAX` more entries of the oldest unfinished copy-on-write copy of a directory."""
        for pending in self.pending_copies.values():
            if not pending.is_complete:
                made = pending.made.entries
                for name, node in pending.table.page(made.last_name(), STEP_MAX)[0]:
                    made.add(name, self.clone(node))
                return

    def restore(self, table: EntryTable[Node], made: Directory) -> None:
        """Resume, from a checkpoint, an unfinished copy-on-write copy of a directory."""
        self.pending_copies[id(table)] = IncrementalCopy(table, made)

    def clone(self, node: Node) -> Node:
        """Clone a node for another tree. A directory shares its entries; a file adds references to its chunks."""
        return share(node) if isinstance(node, Directory) else self.clone_file(node)

    def clone_file(self, file: File) -> File:
        made: File = file.__copy__()  # type: ignore[attr-defined]  # three times as fast as copy.copy
        self._reference(made)
        return made

    def assign(self, record: File, source: File) -> None:
        """Copy a file's metadata and extents from one of its hard links to another, updating chunk references."""
        if record.extents != source.extents or record.replication != source.replication:
            self._reference(source)
            self.release(record.__copy__())  # type: ignore[attr-defined]
        own, is_same_content = record.attributes, record.version == source.version
        for name in File.__struct_fields__:
            setattr(record, name, getattr(source, name))
        if self.stamps_names and is_same_content:
            record.attributes = with_stamps_of(source.attributes, own)
