"""Command handlers that copy a tree, or set its replication factor, one bounded step per command.

They serve trees that are too large for `Copy` and `SetReplication`. The client holds the cursor, so an abandoned
operation leaves no work behind on the masters. A step that raises `DfsError` has changed nothing. If an entry after the
first one fails, the step ends before that entry, and the next step reports the error.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from dfs.errors import AlreadyExists, DfsError, InvalidArgument, LimitExceeded, NotADirectory
from dfs.master.state import error_texts
from dfs.master.state.content import extents
from dfs.master.state.handlers import content_commands
from dfs.master.state.handlers.tree_commands import check_copied_links, copier_for, require_expected
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow, no_follow
from dfs.master.state.operations.rights import APPEND, LIST, READ, WRITE, Need, Rights, on_path
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import SUBTREE_EXTENTS_MAX, StateParts
from dfs.master.state.tree.budget import Budget, work_at
from dfs.master.state.tree.copies import Copier, is_linked
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import entries_after, visible_after
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, node_below, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.master.state.tree.quotas import Growth
from dfs.net import messages as m
from dfs.net.stamps import Written
from dfs.paths import is_below, join, shown

STEP_MAX = 2_000  # entries per command, which then takes about 0.1 s
_EXTENTS_PER_ENTRY: Final = 16  # this many extents take as long as one entry
_CHARACTERS_PER_ENTRY: Final = 64  # of a path in a reply, which the session table stores


@mutation(
    m.CopyStep,
    paths={"source": follow(), "target": no_follow()},
    rights=Rights(lambda it: [Need(READ | LIST, it.source), Need(APPEND, it.target)]),
    seals=True,
    changes={"target": Change.COPY_STEP},
    shares=["source"],
    new_chunks=None,
    versions=by_handler,
    batch="a step ends where its budget is spent",
    is_user_change=True,
)
def copy_step(parts: StateParts, command: m.CopyStep) -> m.TreeStepReply:
    source = _directory(parts, command.source, command.inode)
    if is_below(command.target, command.source):
        raise InvalidArgument(f"{shown(command.source)} cannot be copied into itself ({shown(command.target)})")
    target = parts.namespace.locate(command.target)
    check_names(command.target, source)
    copier = copier_for(parts, command, target)
    if command.links:
        return _copy_links(parts, command, source, copier)
    if not command.after:
        names, stored_size = parts.versioned.usage(command.source, source)  # old versions are not copied
        parts.require_room(count_nodes(source) - names, source.stored_size - stored_size, target)
        parts.quotas.check_arrival(command.target, source)
        _copy_entries(parts, command.target, {"": source}, copier)  # after these checks, no entry of this step can fail
    linked: list[tuple[str, str]] = []

    def copy(path: str, node: Node) -> None:
        if command.preserve and is_linked(node):
            linked.append((copier.identity(path, node), path))
        else:
            _copy_entries(parts, command.target, {path: node}, copier)

    def cost(path: str, file: File) -> int:
        return 1 + len(path) // _CHARACTERS_PER_ENTRY if command.preserve and is_linked(file) else _cost(file)

    reply = _step(_fitting(parts, command.target, visible_after(source, command.after), cost), command.after, copy)
    return m.CopyStepReply(reply.file_count, reply.after, reply.has_more, tuple(linked)) if command.preserve else reply


def _copy_links(parts: StateParts, command: m.CopyStep, source: Directory, copier: Copier) -> m.TreeStepReply:
    """Copy the first groups of hard links.

    All names of a file are created together, so a step never links to an existing file, and need not trust the groups.
    """
    check_copied_links(command.source, sum(len(group) or 1 for group in command.links))
    left, budget, done = STEP_MAX, Budget(parts.level), 0
    for group in command.links:
        files = files_named(source, group)
        try:
            if sum(extents.weight(file.extents) for file in files.values()) > SUBTREE_EXTENTS_MAX:
                raise LimitExceeded(f"{shown(command.source)}: a group of hard links has too many extents to copy")
            _copy_entries(parts, command.target, files, copier)
        except DfsError:
            if not done:
                raise
            break
        left, done = left - sum(map(_cost, files.values())), done + 1
        budget.spend(sum(work_at(join(command.target, path)) for path in files))
        if left <= 0 or budget.is_spent:
            break
    return m.TreeStepReply(done, "", done < len(command.links))


def files_named(source: Directory, paths: Iterable[str]) -> dict[str, File]:
    """Return the files that exist at these relative paths."""
    return {path: node for path in paths if isinstance(node := node_below(source, path.split("/")), File)}


def _copy_entries(parts: StateParts, root: str, nodes: Mapping[str, Node], copier: Copier) -> None:
    """Copy files, or directories without their entries, to their relative paths below `root`: all or none."""
    growths = []
    for path, node in nodes.items():
        parts.namespace.check_outside_history(path)
        target = parts.namespace.locate_known(join(root, path) if path else root)
        if target.node is not None:
            raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(target.path)))
        growths.append(Growth(target, 1, stored_size_of(node) if isinstance(node, File) else 0))
    parts.quotas.check(growths)
    parts.require_total(len(growths), sum([growth.stored_size for growth in growths]))
    for (path, node), growth in zip(nodes.items(), growths, strict=True):
        if isinstance(node, File):
            parts.chunks.reference_file(node.extents, node.replication)
        directory = growth.resolved.chain[-1]
        mtime = directory.mtime_us, directory.mtime_rest_ns
        parts.namespace.link(growth.resolved, copier.entry(path, node), parts.now_us)
        if copier.preserve and path:
            directory.mtime_us, directory.mtime_rest_ns = mtime
    copier.count_links()
    for growth in growths if parts.versioned else ():
        parts.keeper.stamp(growth.resolved.path, Written.WHOLE, [root])


def copied_paths(parts: StateParts) -> Iterator[str]:
    """Yield one path of each file and directory that the current `CopyStep` has created."""
    for inode in dict.fromkeys(inode for directory, _, inode in parts.namespace.changes if directory):
        path = parts.namespace.path_of(inode)
        if path is not None and not is_detached(path):  # otherwise a version `null` that the copy has replaced
            yield path


@mutation(
    m.SetReplicationStep,
    paths={"path": follow()},
    rights=on_path(WRITE),
    seals=True,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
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

    with parts.namespace.histories_opened():
        entries = entries_after(root, command.after)
        return _step(
            _fitting(parts, command.path, entries, lambda _, it: it.link_count * _cost(it)), command.after, change
        )


def _directory(parts: StateParts, path: str, inode: int) -> Directory:
    node = parts.find(path)
    require_expected(path, node, inode, 0)
    if isinstance(node, File):
        raise NotADirectory(f"{shown(path)} is a file")
    return node


def _cost(file: File) -> int:
    return 1 + extents.weight(file.extents) // _EXTENTS_PER_ENTRY


def _fitting(
    parts: StateParts, root: str, entries: Iterable[tuple[str, Node]], cost: Callable[[str, File], int]
) -> tuple[list[tuple[str, Node]], bool]:
    """Return the entries below `root` for one step, and whether more follow. `cost` counts a file in entries."""
    batch: list[tuple[str, Node]] = []
    left, budget = STEP_MAX, Budget(parts.level)
    for path, node in entries:
        if left <= 0 or budget.is_spent:
            return batch, True
        batch.append((path, node))
        left -= cost(path, node) if isinstance(node, File) else 1
        budget.spend(work_at(join(root, path), node))
    return batch, False


def _step(
    fitting: tuple[list[tuple[str, Node]], bool], after: str, act: Callable[[str, Node], None]
) -> m.TreeStepReply:
    """Call `act` for the entries that `_fitting` has returned."""
    batch, has_more = fitting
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
