"""Command handlers that need the inode index: hard links, exchange of two names, and files without a name.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.

All names of a file have identical records. A primary name, as in CephFS, would need special cases for its removal, and
for a snapshot that contains only some of the names.
"""

from collections.abc import Sequence

from dfs import errors
from dfs.master.state.commands import PinInodes
from dfs.master.state.content import extents
from dfs.master.state.handlers.tree_commands import (
    check_movable,
    check_replaceable,
    existing,
    is_same_file,
    mark_moved,
    modification_us,
    rest_ns,
    stat_reply,
)
from dfs.master.state.levels import LEVEL_LOCK_RETENTION, LEVEL_VERSIONED_LINKS
from dfs.master.state.operations import effects
from dfs.master.state.operations.declarations import Change, leader_command, mutation
from dfs.master.state.operations.lookups import follow, no_follow
from dfs.master.state.operations.rights import APPEND, READ, WRITE, Need, Rights, need_to_put, needs_to_move, on_path
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree.detached import is_detached, unlinked_id
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, stored_size_of
from dfs.master.state.tree.quotas import Growth
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import new_file
from dfs.paths import is_below, join, shown

_ASIDE = "/\0exchange"  # a path that nothing has, for swapping the keys of the snapshot and quota tables


def _needs_to_link(request: m.Link) -> Sequence[Need]:
    source = Need(READ | WRITE, request.source, lesser=READ | APPEND, when=effects.links_without_exposing)
    return source, need_to_put(request.target, request.overwrite, effects.creates)._replace(origin=request.source)


@mutation(
    m.Link,
    paths={"source": follow(unless="is_itself", on_deleted=True), "target": no_follow()},
    rights=Rights(_needs_to_link),
    seals=True,
    changes={"source": Change.ENTRY, "target": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={"target": Effect.PUT},
    is_user_change=True,
)
def link(parts: StateParts, command: m.Link) -> m.StatReply:
    """Add a name to a file. A file from `CreateTemporary` gets its first name this way."""
    parts.require_index()
    source, file = existing(parts, command.source)
    if isinstance(file, Directory):
        raise errors.IsADirectory(f"{shown(command.source)} is a directory; only files can have hard links")
    is_nameless = is_detached(source.path)
    if is_nameless and (unlinked_id(source.path) is None or len(source.chain) > 1):
        raise errors.NotFound(f"inode {file.inode} was deleted")
    target = parts.namespace.locate(command.target)
    check_replaceable(target, file, command.overwrite)
    if is_same_file(parts, file, target.node):
        return stat_reply(target)
    names = [name.path for name in (target, source, *source.aliases)] if parts.level < LEVEL_VERSIONED_LINKS else []
    if (source.aliases or not is_nameless) and any(map(parts.versioned.governing, names)):
        raise errors.NotPermitted(
            f"cannot link {shown(target.path)}: a versioned file gets hard links only after `dfs admin finish-upgrade`"
        )
    count = len(source.aliases) + 1 + (not is_nameless)
    check_new_name(parts, file, count, command.source, target)
    if target.node is not None:
        parts.namespace.discard(target, parts.now_us)
    if is_nameless:
        parts.namespace.attach(source, target, parts.now_us)
        file.ctime_us = parts.now_us
        parts.namespace.changed(target)
    else:
        parts.namespace.add_name(source, target, parts.now_us)
    return stat_reply(target)


def check_new_name(parts: StateParts, file: File, count: int, source: str, target: ResolvedPath) -> None:
    """Raise unless the limits and quotas allow `target` as one of `count` names of the file at `source`."""
    if count > m.LINKS_MAX or count * extents.weight(file.extents) > extents.EXTENTS_MAX:
        raise errors.LimitExceeded(
            f"{shown(source)} cannot have {count} hard links: the limit is {m.LINKS_MAX} links, and "
            f"{extents.EXTENTS_MAX} extents summed over all links",
            links="full",
        )
    replaced_size = stored_size_of(target.node) if target.node else 0
    parts.quotas.check((Growth(target, int(target.node is None), stored_size_of(file) - replaced_size),))
    parts.require_total(int(target.node is None), stored_size_of(file) - replaced_size)


@mutation(
    m.Exchange,
    paths={"source": no_follow(), "target": no_follow()},
    rights=Rights(needs_to_move),
    seals=True,
    changes={"source": Change.TREE, "target": Change.TREE},
    shares=(),
    new_chunks=None,
    versions={"source": Effect.PUT, "target": Effect.PUT},
    is_user_change=True,
)
def exchange(parts: StateParts, command: m.Exchange) -> m.StatReply:
    """Swap two entries atomically, as renameat2(2) does with RENAME_EXCHANGE."""
    (first, one), (second, other) = existing(parts, command.source), existing(parts, command.target)
    if is_same_file(parts, one, other):
        return stat_reply(second)
    if is_below(first.path, second.path) or is_below(second.path, first.path):
        raise errors.InvalidArgument(
            f"cannot exchange {shown(first.path)} and {shown(second.path)}: one contains the other"
        )
    check_movable(parts, first.path, second.path, one)
    check_movable(parts, second.path, first.path, other)
    names, stored_size = count_nodes(one) - count_nodes(other), stored_size_of(one) - stored_size_of(other)
    parts.quotas.check((Growth(second, names, stored_size), Growth(first, -names, -stored_size)))
    parts.namespace.unlink(first, parts.now_us)
    parts.namespace.unlink(second, parts.now_us)
    first.aliases, second.aliases = second.aliases, first.aliases
    for source, target in ((first.path, _ASIDE), (second.path, first.path), (_ASIDE, second.path)):
        parts.rename_directory(source, target)
    _place(parts, first, other)
    _place(parts, second, one)
    return stat_reply(second)


def _place(parts: StateParts, resolved: ResolvedPath, node: Node) -> None:
    parts.namespace.link(resolved, node, parts.now_us)
    node.ctime_us = parts.now_us
    mark_moved(parts, node)
    parts.namespace.changed(resolved)


@mutation(
    m.CreateTemporary,
    paths={"path": follow(is_shallow=True)},
    rights=on_path(APPEND),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def create_temporary(parts: StateParts, command: m.CreateTemporary) -> m.StatReply:
    """Create an empty file without a name, as open(2) does with O_TMPFILE."""
    parts.require_index()
    resolved, directory = existing(parts, command.path)
    if isinstance(directory, File):
        raise errors.NotADirectory(f"{shown(command.path)} is a file")
    attributes = new_file(parts.namespace.inheritance(directory), parts.replication, command.attributes)
    mtime_us = modification_us(parts, 0, command.attributes)
    parts.require_total(1, 0)
    inode = parts.namespace.allocate_id()
    file = File(inode, inode, mtime_us, parts.now_us, attributes, 0, extents.EMPTY, rest_ns(command.attributes))
    parts.unlinked.renew_lease()
    return m.StatReply(status_of(parts.namespace.keep_unlinked(join(resolved.path, "#"), file), file))


@leader_command(PinInodes, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def pin_inodes(parts: StateParts, command: PinInodes) -> m.Done:
    """Renew the lease that all mounts share, and keep those of the given open files that have no name left."""
    parts.require_index()
    parts.unlinked.renew_lease()
    for inode in command.inodes:
        if (path := parts.namespace.unlinked_name(inode)) is not None:
            _pin(parts, path)
    if command.holder and parts.level >= LEVEL_LOCK_RETENTION:
        parts.unlinked.retained.put(command.holder, parts.unlinked.clock_ms, command.inodes)
    return m.Done()


def _pin(parts: StateParts, path: str) -> None:
    """Extend the lease of a deleted, open file. Move it out of its deleted tree, so that the rest can be released."""
    namespace, number = parts.namespace, unlinked_id(path)
    assert number is not None, "not in the unlinked list"
    node, entry = namespace.node_at(path), parts.unlinked.get(number)
    assert entry is not None, "an indexed path does not exist"
    if isinstance(node, Directory) and len(node.entries):
        return
    if node is entry.node or parts.sweeps:  # a sweep may have yet to visit the file in its tree
        parts.unlinked.extend(number)
        return
    namespace.take_out(path, parts.now_us)
