"""Command handlers that copy a tree, or set its replication factor, one bounded step per command.

They serve trees that are too large for `Copy` and `SetReplication`. The client holds the cursor, so an abandoned
operation leaves no work behind on the masters. A step that raises `DfsError` has changed nothing. If an entry after the
first one fails, the step ends before that entry, and the next step reports the error.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dfs.errors import AlreadyExists, DfsError, InvalidArgument, NotADirectory
from dfs.feature_level import LEVEL_RETAINED_REPLICAS, LEVEL_TREE_STEPS
from dfs.inheritance import Inheritance
from dfs.master.state import error_texts
from dfs.master.state.content import extents
from dfs.master.state.handlers import content_commands
from dfs.master.state.handlers.tree_commands import require_expected
from dfs.master.state.operations.declarations import Change, Since, mutation
from dfs.master.state.operations.lookups import follow, no_follow
from dfs.master.state.operations.rights import APPEND, LIST, READ, WRITE, Need, Rights, on_path
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.master.state.tree.quotas import Growth
from dfs.net import messages as m
from dfs.net.attributes import copied
from dfs.paths import is_below, join, shown

STEP_MAX = 2_000  # entries per command, which then takes about 0.1 s
_EXTENTS_PER_ENTRY: Final = 16  # this many extents take as long as one entry


@mutation(
    m.CopyStep,
    since=LEVEL_TREE_STEPS,
    paths={"source": follow(), "target": no_follow()},
    rights=Rights(lambda it: [Need(READ | LIST, it.source), Need(APPEND, it.target)]),
    seals=True,
    changes={"target": Change.COPY_STEP},
    shares=["source"],
    new_chunks=None,
    is_user_change=True,
)
def copy_step(parts: StateParts, command: m.CopyStep) -> m.TreeStepReply:
    source = _directory(parts, command.source, command.inode)
    if is_below(command.target, command.source):
        raise InvalidArgument(f"{shown(command.source)} cannot be copied into itself ({shown(command.target)})")
    target = parts.namespace.locate(command.target)
    check_names(command.target, source)
    parent = parts.namespace.inheritance_at(target)
    if not command.after:
        parts.require_room(count_nodes(source), source.stored_size, target)
        parts.quotas.check_arrival(command.target, source)
        _copy_entry(parts, command.target, source, parent)  # after these checks, no entry of this step can fail

    def copy(path: str, node: Node) -> None:
        _copy_entry(parts, join(command.target, path), node, parent)

    return _step(source, command.after, copy, lambda _: 1)


def _copy_entry(parts: StateParts, path: str, node: Node, parent: Inheritance) -> None:
    """Copy a file, or a directory without its entries."""
    target = parts.namespace.locate_known(path)
    if target.node is not None:
        raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(path)))
    parts.require_room(1, stored_size_of(node) if isinstance(node, File) else 0, target)
    if isinstance(node, File):
        parts.chunks.reference_file(node.extents, node.replication)
        made = parts.namespace.copy(node, parent, parts.now_us)
    else:
        made = Directory(0, parts.now_us, parts.now_us, copied(parent, node.attributes))
    parts.namespace.link(target, made, parts.now_us)


@mutation(
    m.SetReplicationStep,
    since=Since(LEVEL_TREE_STEPS, refuses={"is_raise_only": LEVEL_RETAINED_REPLICAS}),
    paths={"path": follow()},
    rights=on_path(WRITE),
    seals=True,
    changes={},
    shares=(),
    new_chunks=None,
    is_user_change=True,
)
def set_replication_step(parts: StateParts, command: m.SetReplicationStep) -> m.TreeStepReply:
    content_commands.check_replication(command.replication)
    parts.namespace.check_changeable(command.path)
    root = _directory(parts, command.path, command.inode)
    if not command.after:
        growth = root.size * command.replication - root.stored_size
        parts.quotas.check((Growth(parts.namespace.look(command.path), 0, growth, is_inside=True),))

    def change(relative: str, node: Node) -> None:
        if isinstance(node, File) and node.replication != command.replication:
            if command.is_raise_only and node.replication > command.replication:
                return
            one = m.SetReplication(command.call, join(command.path, relative), command.replication)
            content_commands.set_replication(parts, one)

    return _step(root, command.after, change, lambda file: file.link_count)


def _directory(parts: StateParts, path: str, inode: int) -> Directory:
    node = parts.find(path)
    require_expected(path, node, inode, 0)
    if isinstance(node, File):
        raise NotADirectory(f"{shown(path)} is a file")
    return node


def _step(
    root: Directory, after: str, act: Callable[[str, Node], None], count_names: Callable[[File], int]
) -> m.TreeStepReply:
    """Call `act` for the next entries of a tree. `count_names` tells how many names of a file it changes."""
    batch: list[tuple[str, Node]] = []
    budget, has_more = STEP_MAX, False
    for path, node in entries_after(root, after):
        if budget <= 0:
            has_more = True
            break
        batch.append((path, node))
        if isinstance(node, File):
            budget -= count_names(node) * (1 + extents.weight(node.extents) // _EXTENTS_PER_ENTRY)
        else:
            budget -= 1
    file_count = 0
    for number, (path, node) in enumerate(batch):
        try:
            act(path, node)
        except DfsError:
            if not number:
                raise
            return m.TreeStepReply(file_count, after, True)
        file_count, after = file_count + isinstance(node, File), path
    return m.TreeStepReply(file_count, after, has_more)
