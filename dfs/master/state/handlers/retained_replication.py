"""The command that raises the replication factor of retained files: in snapshots, the trash and the unlinked list.

It works in bounded steps, like dfs.master.state.handlers.tree_steps. The trash comes before the unlinked list, to which
its entries move when they expire. Only the factor of a file changes, not its content, times or revision.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, takewhile
from typing import Final

from dfs.errors import DfsError, InvalidArgument, ReadOnly
from dfs.master.state.content import extents
from dfs.master.state.handlers import content_commands, tree_steps
from dfs.master.state.operations.declarations import mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import TRASH_MARK, UNLINKED_MARK
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.nodes import Directory, File, Node, node_below, stored_size_of
from dfs.master.state.tree.snapshot_replication import FactorRaise, Names, paths_after
from dfs.master.state.tree.trash import Trashed
from dfs.master.state.tree.unlinked import Unlinked
from dfs.net import messages as m
from dfs.paths import INODE_MARK, ROOT, is_below, shown

# A step has `STEP_MAX` times `_CHANGE_COST` units of work. Reading an entry takes one unit.
_CHANGE_COST: Final = 32  # of changing a file
_EXTENT_COST: Final = 2  # of each extent of that file
_DIRECTORY_COST: Final = 8  # of reading or replacing one directory of one snapshot


@mutation(
    m.RaiseRetainedStep,
    paths={"path": follow()},
    rights=NODE_ONLY,  # no quota limits retained files, so an access key could fill the cluster with their replicas
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def raise_retained_step(parts: StateParts, command: m.RaiseRetainedStep) -> m.TreeStepReply:
    content_commands.check_replication(command.replication)
    parts.require_index()
    if parts.restore is not None:
        raise parts.restore.busy_error()
    node, step = parts.find(command.path), _Step(parts, command)
    if (in_snapshot := parts.namespace.split_snapshot(command.path)) is not None:
        _check_raise(parts, command, node)
        step.raise_snapshots(*in_snapshot)
    else:
        step.raise_deleted()
        for directory, _ in parts.snapshots.snapshot_dirs(command.path):
            step.raise_snapshots(directory, ())
    # Long extent lists pass their factor on to the chunks after the following commands.
    has_more = step.budget <= 0 or parts.chunks.pages.has_pending
    return m.TreeStepReply(step.file_count, f"{step.tree}\0{step.after}", has_more)


def _check_raise(parts: StateParts, command: m.RaiseRetainedStep, node: Node) -> None:
    if node.size * command.replication < stored_size_of(node):
        raise ReadOnly(f"{shown(command.path)} is in a snapshot, whose replication factor can only be raised")
    if command.replication > parts.replication_max:
        raise InvalidArgument(
            f"{shown(command.path)} is in a snapshot, whose replication factor cannot be lowered again; with the "
            f"present chunk servers, it can be at most {parts.replication_max}"
        )


class _Step:
    """One step. Its cursor is the path `after` in `tree`: a deleted entry, such as "t7", or a snapshot directory."""

    def __init__(self, parts: StateParts, command: m.RaiseRetainedStep) -> None:
        self._parts, self._call, self._path = parts, command.call, command.path
        self._replication = min(command.replication, parts.replication_max)  # a mistake could not be undone
        self.tree, _, self.after = command.after.partition("\0")
        self.budget, self.file_count = tree_steps.STEP_MAX * _CHANGE_COST, 0

    def raise_deleted(self) -> None:
        """Raise the files that were deleted at or below the path. A live hard link to one of them changes with it."""
        batch: list[tuple[str, str, str]] = []  # the internal path of a file, and the cursor before it
        for tree, path, node in self._deleted_entries(self.tree, self.after):
            self.budget -= 1
            if isinstance(node, File) and node.replication < self._replication:
                self.budget -= node.link_count * _cost(node)
                batch.append((f"{INODE_MARK}{tree}/{path}".removesuffix("/"), self.tree, self.after))
            self.tree, self.after = tree, path
            if self.budget <= 0:
                break
        for path, tree, after in batch:
            try:
                content_commands.set_replication(self._parts, m.SetReplication(self._call, path, self._replication))
            except DfsError:
                if not self.file_count:
                    raise
                self.tree, self.after, self.budget = tree, after, 0  # the next step reports the error
                return
            self.file_count += 1

    def _deleted_entries(self, begun: str, after: str) -> Iterator[tuple[str, str, Node | None]]:
        """Yield (tree, path, node) for the entries after a cursor. A tree outside the path is one empty entry."""
        for tree, deleted in self._deleted_trees(begun):
            is_inside = is_below(deleted.path, self._path)
            if tree != begun:
                yield tree, "", deleted.node if is_inside else None
            if is_inside and isinstance(deleted.node, Directory):
                yield from ((tree, *it) for it in entries_after(deleted.node, after if tree == begun else ""))

    def _deleted_trees(self, begun: str) -> Iterator[tuple[str, Trashed | Unlinked]]:
        """Yield the entries of the trash and of the unlinked list, from the tree `begun` on."""
        trash, first = self._parts.trash, int(begun[1:]) if begun[1:].isdecimal() else 0
        if begun[:1] in ("", TRASH_MARK):
            number = first - 1
            while (entry := trash.get(number := trash.next_after(number) or 0)) is not None:
                yield f"{TRASH_MARK}{number}", entry
            first = 0
        if not begun.startswith(ROOT):
            later = (item for item in self._parts.unlinked.items() if item[0] >= first)
            yield from ((f"{UNLINKED_MARK}{it[0]}", it[1]) for it in heapq.nsmallest(self.budget + 1, later))

    def raise_snapshots(self, directory: str, inner: Names) -> None:
        """Raise the files at and below the components `inner` of `directory`/.snapshot."""
        is_begun = self.tree == directory
        if self.budget <= 0 or (self.tree.startswith(ROOT) and directory < self.tree):
            return
        snapshots, top = self._parts.snapshots, inner[1:]
        roots = snapshots.roots_of(directory, *inner[:1])
        after = tuple(self.after.split("/")) if is_begun and self.after else top
        entries: Iterator[tuple[Names, list[Node]]]
        entries = takewhile(lambda it: it[0][: len(top)] == top, paths_after(roots, after))
        if not is_begun:
            entries = chain([(top, [node for root in roots if (node := node_below(root, top))])], entries)
        batch: defaultdict[Names, list[str]] = defaultdict(list)
        for names, nodes in entries:
            files = {id(it): it for it in nodes if isinstance(it, File) and it.replication < self._replication}
            if files:
                self.budget -= 0 if names[:-1] in batch else len(roots) * len(names) * _DIRECTORY_COST
                self.budget -= sum(map(_cost, files.values())) + len(nodes) * _DIRECTORY_COST
                batch[names[:-1]].append(names[-1])
                self.file_count += 1
            self.tree, self.after, self.budget = directory, "/".join(names), self.budget - len(nodes)
            if self.budget <= 0:
                break
        before = sum(root.stored_size for root in roots)
        change = FactorRaise(self._parts.sharing, self._parts.chunks, roots, self._replication)
        for parent, file_names in batch.items():
            change.apply(parent, file_names)
        snapshots.add_stored_size(directory, sum(root.stored_size for root in roots) - before)


def _cost(file: File) -> int:
    return _CHANGE_COST + _EXTENT_COST * extents.weight(file.extents)
