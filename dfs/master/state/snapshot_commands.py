"""Handlers of the mutations of snapshots (create, remove, restore) and of quotas.

Each handler checks everything, then changes everything; it raises a DfsError before the first change or not at all.

Those of snapshots are O(depth), whatever the size of the directory: nothing is copied. Who changes something in the
live directory afterwards pays for a copy of the directories on the way to it, once.
"""

from __future__ import annotations

from dfs.errors import AlreadyExists, HasSnapshots, InvalidArgument, InvalidName, LimitExceeded, NotADirectory
from dfs.feature_level import LEVEL_NAMES
from dfs.master.state import sharing
from dfs.master.state.namespace import Place, check_changeable, check_names, descend, shown
from dfs.master.state.nodes import Directory, File, Node, account, count_nodes, node_below, stored_size_of
from dfs.master.state.parts import NODES_MAX, SIZE_TOTAL_MAX, StateParts
from dfs.master.state.quotas import QUOTAS_MAX, Growth, Quota, status
from dfs.master.state.sharing import exchange, share
from dfs.master.state.snapshots import SNAPSHOTS_MAX
from dfs.master.state.tree_commands import stat_reply
from dfs.net import messages as m
from dfs.paths import SNAPSHOTS, check_name, join, split


def create_snapshot(parts: StateParts, command: m.CreateSnapshot) -> m.SnapshotReply:
    directory = _directory(parts, command.path)
    _check_new(parts, command.path, command.name, directory)
    _add(parts, command.path, command.name, directory)
    return m.SnapshotReply(parts.snapshots.status(command.path, command.name))


def remove_snapshot(parts: StateParts, command: m.RemoveSnapshot) -> m.SnapshotReply:
    _directory(parts, command.path)
    parts.snapshots.get(command.path, command.name)
    reply = m.SnapshotReply(parts.snapshots.status(command.path, command.name))
    parts.release(parts.snapshots.remove(command.path, command.name, parts.clock_ms))
    return reply


def restore_snapshot(parts: StateParts, command: m.RestoreSnapshot) -> m.StatReply:
    """Go back. Quotas stay with their paths; those of directories that are no more go with them."""
    _directory(parts, command.path)
    directory = parts.namespace.locate(command.path).node  # now, while nothing is changed: it may take several tries
    assert isinstance(directory, Directory), "looked at just now"
    root = parts.snapshots.get(command.path, command.name)
    path = join(command.path, command.inner) if command.inner else command.path
    source = descend(
        root, split(path)[len(split(command.path)) :], join(command.path, f"{SNAPSHOTS}/{command.name}/{command.inner}")
    )
    if command.safety_name:
        _check_new(parts, command.path, command.safety_name, directory)
        _check_small(directory, split(path)[len(split(command.path)) : -1] if command.inner else None, path)
    _check_restorable(parts, command, path, source)
    if command.safety_name:
        _add(parts, command.path, command.safety_name, directory)
    place = parts.namespace.locate(path, parents=True)
    if isinstance(source, Directory) and isinstance(place.node, Directory):
        _exchange(parts, place, place.node, source)
    else:
        if place.node is not None:
            parts.release(parts.namespace.unlink(place, parts.now_us))
        parts.namespace.link(place, parts.sharing.twin(source), parts.now_us)
    for known in parts.quotas.paths_below(path):
        if not isinstance(node_below(parts.namespace.root, split(known)), Directory):
            parts.quotas.drop(known)
    parts.moves.forget(parts.now_us, parts.namespace.next_id)
    return stat_reply(place)


def _directory(parts: StateParts, path: str) -> Directory:
    """Return the directory at a path, without giving it a table of its own."""
    check_changeable(path)
    node = parts.namespace.find(path)
    if isinstance(node, File):
        raise NotADirectory(f"{shown(path)} is a file; only directories have snapshots (cp keeps a file at no cost)")
    return node


def _check_new(parts: StateParts, path: str, name: str, directory: Directory) -> None:
    """Raise unless a directory may get a snapshot of this name."""
    check_name(name)
    if name == SNAPSHOTS:
        raise InvalidName(f"a snapshot cannot be named {name!r}")
    shelf = parts.snapshots.shelf(path)
    if shelf is not None and name in shelf.created_ms:
        raise AlreadyExists(f"{shown(path)} has a snapshot {shown(name)} already; choose another name, or remove it")
    if parts.level >= LEVEL_NAMES:
        check_names(join(join(path, SNAPSHOTS), name), directory)
    if parts.snapshots.count >= SNAPSHOTS_MAX:
        raise LimitExceeded(f"there are {SNAPSHOTS_MAX} snapshots, the most there can be; remove some")
    if parts.snapshots.stored_size + directory.stored_size > SIZE_TOTAL_MAX:
        raise LimitExceeded(f"the snapshots would show more than {SIZE_TOTAL_MAX} bytes; remove some")


def _add(parts: StateParts, path: str, name: str, directory: Directory) -> None:
    if parts.snapshots.shelf(path) is None:
        parts.snapshots.open_shelf(path, parts.namespace.draw_id(), parts.clock_ms)
    parts.snapshots.add(path, name, share(directory), parts.clock_ms)


def _check_restorable(parts: StateParts, command: m.RestoreSnapshot, path: str, source: Node) -> None:
    """Raise unless what is at `path` now may give way to `source`."""
    inner = parts.snapshots.first_below(path, itself=path != command.path)
    if inner is not None:
        raise HasSnapshots(
            f"{shown(path)} cannot be restored: {shown(inner)} in it has snapshots of its own, which would go; remove "
            "them first, or restore the other entries one by one"
        )
    if path == "/" and isinstance(source, File):
        raise InvalidArgument("the root directory cannot become a file")
    if parts.level >= LEVEL_NAMES:
        check_names(path, source)
    place = parts.namespace.look(path, parents=True)
    names, stored_size = count_nodes(source), stored_size_of(source)
    if place.node is not None:
        names, stored_size = names - count_nodes(place.node), stored_size - stored_size_of(place.node)
    names += len(place.missing)
    is_directory = isinstance(source, Directory)
    parts.quotas.check((Growth(place, names, stored_size, is_inside=is_directory),))
    parts.require_total(max(0, names), stored_size)
    for known in parts.quotas.paths_below(path):
        now, then = parts.namespace.find(known), node_below(source, split(known)[len(split(path)) :])
        if known != path and isinstance(now, Directory) and isinstance(then, Directory):
            growth = count_nodes(then) - count_nodes(now)
            parts.quotas.check_directory(known, now, growth, then.stored_size - now.stored_size)


def _check_small(directory: Directory, names: tuple[str, ...] | None, path: str) -> None:
    """Raise `LimitExceeded` when a part can only be restored in steps after the snapshot that keeps the present."""
    node: Node | None = directory if names is not None else None
    for name in (*(names or ()), ""):
        if isinstance(node, Directory):
            if len(node.entries) > sharing.AT_ONCE_MAX:
                raise LimitExceeded(
                    f"{shown(path)} is in a directory of {len(node.entries)} entries, over {sharing.AT_ONCE_MAX}: keep "
                    "the present by `dfs snapshot create` first, then restore with --no-safety"
                )
            node = node.entries.get(name) if name else None


def _exchange(parts: StateParts, place: Place, directory: Directory, source: Directory) -> None:
    """Give a directory the content of `source`; the totals above it follow."""
    account(place.chain, directory, -1)
    before = exchange(directory, source)
    directory.ctime_us = parts.changed_us(directory.mtime_us)
    account(place.chain, directory, 1)
    if place.chain and place.chain[-1].stretch(place.name, directory):
        parts.namespace.stretch_above(place)
    parts.release(before)


def set_quota(parts: StateParts, command: m.SetQuota) -> m.QuotaReply:
    check_changeable(command.path)
    node = parts.namespace.find(command.path)
    if isinstance(node, File):
        raise NotADirectory(f"{shown(command.path)} is a file; quotas are for directories")
    if not -1 <= command.names <= NODES_MAX:
        raise InvalidArgument(f"a quota of {command.names} names is not possible; 1 to {NODES_MAX} are, 0 lifts it")
    if not -1 <= command.stored_size <= SIZE_TOTAL_MAX:
        raise InvalidArgument(f"a quota of {command.stored_size} bytes is not possible; 1 to {SIZE_TOTAL_MAX} are")
    known = parts.quotas.get(command.path)
    if known is None and len(parts.quotas) >= QUOTAS_MAX and (command.names > 0 or command.stored_size > 0):
        raise LimitExceeded(f"{QUOTAS_MAX} directories have a quota, the most that can; clear some")
    known = known or Quota(0, 0)
    quota = Quota(
        known.names if command.names < 0 else command.names,
        known.stored_size if command.stored_size < 0 else command.stored_size,
    )
    parts.quotas.set(command.path, quota)
    return m.QuotaReply(status(command.path, quota, node))
