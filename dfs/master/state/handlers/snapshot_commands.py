"""Command handlers for snapshots (create, remove, restore) and quotas.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.

Creating and removing a snapshot is O(depth) for a directory of any size, because subtrees are shared, not copied. The
first later change to a live path copies the nodes on that path. For restore, see `dfs.master.state.tree.restore`.

Snapshots are the protection against a stolen access key, so only the cluster secret can change them.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from dfs.errors import (
    AlreadyExists,
    HasSnapshots,
    InvalidArgument,
    InvalidName,
    LimitExceeded,
    NotADirectory,
    NotPermitted,
)
from dfs.master.state import error_texts
from dfs.master.state.handlers.tree_commands import stat_reply
from dfs.master.state.levels import LEVEL_ANY_SNAPSHOT, LEVEL_INODES, LEVEL_NAMES, LEVEL_PULL_NOTES
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import NODES_MAX, StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree import sharing
from dfs.master.state.tree.namespace import ResolvedPath, descend
from dfs.master.state.tree.nodes import Directory, File, Node, account, count_nodes, node_below, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.master.state.tree.quotas import QUOTAS_MAX, Growth, Quota, status
from dfs.master.state.tree.restore import Restore, RestoreStep
from dfs.master.state.tree.sharing import exchange, share
from dfs.master.state.tree.snapshots import SNAPSHOTS_MAX
from dfs.net import messages as m
from dfs.net.attributes import with_bucket_settings, with_stamps_of
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.paths import SNAPSHOTS, check_name, join, overlap, shown, split
from dfs.rules.feature_level import LEVEL_SAFE_RESTORES


def _snapshot_path(command: m.CreateSnapshot | m.RemoveSnapshot) -> Sequence[str]:
    return [join(join(command.path, SNAPSHOTS), command.name)]


@mutation(
    m.CreateSnapshot,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={_snapshot_path: Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def create_snapshot(parts: StateParts, command: m.CreateSnapshot) -> m.SnapshotReply:
    directory = live_directory(parts, command.path)
    check_new_snapshot(parts, command.path, command.name, directory)
    add_snapshot(parts, command.path, command.name, directory)
    return m.SnapshotReply(parts.snapshots.status(command.path, command.name))


@mutation(
    m.RemoveSnapshot,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={_snapshot_path: Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def remove_snapshot(parts: StateParts, command: m.RemoveSnapshot) -> m.SnapshotReply:
    directory = live_directory(parts, command.path)
    parts.snapshots.get(command.path, command.name)
    reply = m.SnapshotReply(parts.snapshots.status(command.path, command.name))
    drop_snapshot(parts, command.path, command.name, directory)
    return reply


def _restore_source(command: m.RestoreSnapshot) -> str:
    snapshot = join(join(command.path, SNAPSHOTS), command.name)
    return join(snapshot, command.inner) if command.inner else snapshot


@mutation(
    m.RestoreSnapshot,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.UNKNOWN},
    shares=[lambda it: [_restore_source(it)]],
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
)
def restore_snapshot(parts: StateParts, command: m.RestoreSnapshot) -> m.StatReply:
    """Restore a directory, or a path inside it, from a snapshot. Quotas stay if their directory still exists."""
    if parts.level >= LEVEL_INODES:
        parts.require_index()
    if parts.restore is not None:
        raise parts.restore.busy_error()
    live_directory(parts, command.path)
    directory = parts.namespace.locate(command.path).node  # may raise Overloaded, so it must precede any change
    assert isinstance(directory, Directory), "checked by live_directory"
    root = parts.snapshots.get(command.path, command.name)
    path = join(command.path, command.inner) if command.inner else command.path
    inner = split(path, has_escapes=parts.level >= LEVEL_INODES)[len(split(command.path)) :]
    source = descend(root, inner, join(command.path, f"{SNAPSHOTS}/{command.name}/{command.inner}"))
    if command.safety_name:
        check_new_snapshot(parts, command.path, command.safety_name, directory)
        if not parts.sharing.shares_nodes:
            _check_small(directory, inner[:-1] if command.inner else None, path)
    _check_restorable(parts, command, path, source)
    if parts.level >= LEVEL_INODES:
        parts.namespace.locate(path, parents=True)  # may raise, so it must precede any change
    if command.safety_name:
        add_snapshot(parts, command.path, command.safety_name, directory)
    _record_restored_damage(parts, command, path)
    if parts.level >= LEVEL_INODES:
        return _begin_restore(parts, Restore(path, _restore_source(command)), root, inner)
    resolved = parts.namespace.locate(path, parents=True)
    if isinstance(source, Directory) and isinstance(resolved.node, Directory):
        _exchange(parts, resolved, resolved.node, source)
    else:
        if resolved.node is not None:
            parts.release(parts.namespace.unlink(resolved, parts.now_us))
        parts.namespace.link(resolved, parts.sharing.clone(source), parts.now_us)
    parts.drop_orphaned_quotas(path)
    return stat_reply(resolved)


def _record_restored_damage(parts: StateParts, command: m.RestoreSnapshot, path: str) -> None:
    """Make a mirror verify again if it gets files from before its repair, because they keep their content IDs."""
    snapshots = parts.snapshots
    created_ms = snapshots.status(command.path, command.name).created_ms
    is_suspect = snapshots.notes(command.path, command.name).is_suspect
    for inode, repaired_ms in [*snapshots.repaired_ms.items()]:
        mirror = parts.namespace.path_of(inode) if is_suspect or created_ms < repaired_ms else None
        if mirror is not None and overlap(path, mirror):
            snapshots.record_damage(inode)


def _begin_restore(parts: StateParts, restore: Restore, root: Directory, inner: Sequence[str]) -> m.StatReply:
    """Start a validated restore of `inner` in the snapshot `root`. Return the status that it will have at the end."""
    source = descend(root, inner, restore.source)
    resolved = parts.namespace.force(restore.path, parents=True)
    missing_count = len(resolved.missing)
    RestoreStep(parts.namespace, restore, source, parts.now_us, parts.level, parts.keeper).begin(resolved)
    for height in range(1, missing_count + 1) if parts.level >= LEVEL_SAFE_RESTORES else ():
        made, saved = resolved.chain[-height], descend(root, inner[:-height], restore.source)
        # An old policy or lifecycle rule would publish or delete files.
        made.attributes = with_stamps_of(with_bucket_settings(saved.attributes, made.attributes), made.attributes)
    parts.continue_restore(restore)
    node = parts.namespace.find(restore.path)
    status = status_of(restore.path, node if parts.restore is None else source)
    return m.StatReply(replace(status, inode=node.inode))


def live_directory(parts: StateParts, path: str) -> Directory:
    """Return the live directory at a path, for reading only: no copy-on-write is done."""
    parts.namespace.check_changeable(path)
    node = parts.namespace.find(path)
    if isinstance(node, File):
        raise NotADirectory(error_texts.SNAPSHOT_OF_FILE(path=shown(path)))
    return node


def check_new_snapshot(parts: StateParts, path: str, name: str, directory: Directory, replaced: int = 0) -> None:
    """Check that a snapshot with this name can be created by a command that also removes `replaced` snapshots."""
    check_name(name, has_escapes=parts.level >= LEVEL_INODES)
    if name == SNAPSHOTS:
        raise InvalidName(f"a snapshot cannot be named {name!r}")
    snapshot_dir = parts.snapshots.snapshot_dir(path)
    if snapshot_dir is not None and name in snapshot_dir.created_ms:
        raise AlreadyExists(f"{shown(path)} has a snapshot {shown(name)} already; choose another name, or remove it")
    if parts.level >= LEVEL_ANY_SNAPSHOT:  # a restore reaches the entries whose paths in the snapshot are too long
        split(join(join(path, SNAPSHOTS), name))
    elif parts.level >= LEVEL_NAMES:
        check_names(join(join(path, SNAPSHOTS), name), directory)
    if parts.snapshots.count - replaced >= SNAPSHOTS_MAX:
        raise LimitExceeded(error_texts.TOO_MANY_SNAPSHOTS(limit=SNAPSHOTS_MAX))
    if parts.level < LEVEL_ANY_SNAPSHOT and parts.snapshots.stored_size + directory.stored_size > SIZE_TOTAL_MAX:
        raise LimitExceeded(error_texts.SNAPSHOTS_TOO_LARGE(limit=SIZE_TOTAL_MAX))


def add_snapshot(parts: StateParts, path: str, name: str, directory: Directory) -> None:
    if parts.snapshots.snapshot_dir(path) is None:
        parts.snapshots.create_snapshot_dir(path, parts.namespace.allocate_id(), parts.calendar_ms)
    parts.snapshots.add(path, name, share(directory), parts.calendar_ms)
    if parts.snapshots.awaits_repair(directory.inode):
        parts.snapshots.set_notes(path, name, m.PullNotes(is_suspect=True))
    if parts.level >= LEVEL_PULL_NOTES:
        parts.removed_snapshots.cover(parts.calendar_ms)
    _report(parts, directory)


def drop_snapshot(parts: StateParts, path: str, name: str, directory: Directory) -> None:
    if name != m.PULL_PROGRESS:
        parts.removed_snapshots.add(parts.snapshots.status(path, name).created_ms)
    parts.release(parts.snapshots.remove(path, name, parts.calendar_ms))
    parts.schedules.forget_snapshot(directory.inode, name)
    _report(parts, directory)


def _report(parts: StateParts, directory: Directory) -> None:
    """Tell the change feed that the snapshots of a directory have changed."""
    if parts.level >= LEVEL_INODES:
        parts.namespace.changes.append((directory.inode, SNAPSHOTS, 0))


def _check_restorable(parts: StateParts, command: m.RestoreSnapshot, path: str, source: Node) -> None:
    """Check that `source` can replace the node at `path`: nested snapshots, path lengths, quotas and limits."""
    inner = parts.snapshots.first_below(path, itself=path != command.path)
    if inner is not None:
        raise HasSnapshots(error_texts.RESTORE_LOSES_SNAPSHOTS(path=shown(path), inner=shown(inner)))
    _check_versioned(parts, path, source)
    if path == "/" and isinstance(source, File):
        raise InvalidArgument("the root directory cannot become a file")
    if parts.level >= LEVEL_NAMES:
        check_names(path, source)
    resolved = parts.namespace.look(path, parents=True)
    names, stored_size = count_nodes(source), stored_size_of(source)
    if resolved.node is not None:
        names, stored_size = names - count_nodes(resolved.node), stored_size - stored_size_of(resolved.node)
    names += len(resolved.missing)
    is_directory = isinstance(source, Directory)
    parts.quotas.check((Growth(resolved, names, stored_size, is_inside=is_directory),))
    parts.require_total(max(0, names), stored_size)
    for known in parts.quotas.paths_below(path):
        now, then = parts.namespace.find(known), node_below(source, split(known)[len(split(path)) :])
        if known != path and isinstance(now, Directory) and isinstance(then, Directory):
            growth = count_nodes(then) - count_nodes(now)
            parts.quotas.check_directory(known, now, growth, then.stored_size - now.stored_size)


def _check_versioned(parts: StateParts, path: str, source: Node) -> None:
    for root in parts.versioned.below(path):
        if not parts.versioned[root] and not isinstance(node_below(source, split(root)[len(split(path)) :]), Directory):
            raise NotPermitted(
                f"restoring {shown(path)} would remove the versioned directory {shown(root)}; move that away first"
            )
    if parts.versioned.governing(path) and isinstance(source, File) and isinstance(parts.keeper.node(path), Directory):
        raise NotPermitted(f"{shown(path)} is now a directory with versioned files; remove it first")


def _check_small(directory: Directory, names: tuple[str, ...] | None, path: str) -> None:
    """Raise `LimitExceeded` if a directory above `path` is too large for copy-on-write within one command.

    The automatic snapshot that is taken before a restore shares these directories, so the restore has to copy them.
    """
    node: Node | None = directory if names is not None else None
    for name in (*(names or ()), ""):
        if isinstance(node, Directory):
            if len(node.entries) > sharing.IMMEDIATE_COPY_MAX:
                raise LimitExceeded(
                    error_texts.NO_SAFETY_SNAPSHOT(
                        path=shown(path), count=len(node.entries), limit=sharing.IMMEDIATE_COPY_MAX
                    )
                )
            node = node.entries.get(name) if name else None


def _exchange(parts: StateParts, resolved: ResolvedPath, directory: Directory, source: Directory) -> None:
    """Replace a directory's contents with those of `source`, and update its ancestors' totals and path bounds."""
    account(resolved.chain, directory, -1)
    before = exchange(directory, source)
    directory.ctime_us = parts.changed_us(directory.mtime_us)
    account(resolved.chain, directory, 1)
    if resolved.chain and resolved.chain[-1].extend_bounds(resolved.name, directory):
        parts.namespace.propagate_bounds(resolved)
    parts.release(before)


@mutation(
    m.SetQuota,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def set_quota(parts: StateParts, command: m.SetQuota) -> m.QuotaReply:
    parts.namespace.check_changeable(command.path)
    node = parts.namespace.find(command.path)
    if isinstance(node, File):
        raise NotADirectory(f"{shown(command.path)} is a file; quotas are for directories")
    if not -1 <= command.names <= NODES_MAX:
        raise InvalidArgument(error_texts.BAD_NAME_QUOTA(limit=NODES_MAX, names=command.names))
    if not -1 <= command.stored_size <= SIZE_TOTAL_MAX:
        raise InvalidArgument(error_texts.BAD_SPACE_QUOTA(limit=SIZE_TOTAL_MAX, stored_size=command.stored_size))
    known = parts.quotas.get(command.path)
    if known is None and len(parts.quotas) >= QUOTAS_MAX and (command.names > 0 or command.stored_size > 0):
        raise LimitExceeded(error_texts.TOO_MANY_QUOTAS(limit=QUOTAS_MAX))
    known = known or Quota(0, 0)
    quota = Quota(
        known.names if command.names < 0 else command.names,
        known.stored_size if command.stored_size < 0 else command.stored_size,
    )
    if command.stored_size > 0:  # appenders must not exceed the new limit with what they have already reserved
        parts.quotas.limit_reservations(command.path, quota.stored_size - node.stored_size)
    parts.quotas.set(command.path, quota)
    return m.QuotaReply(status(command.path, quota, node))
