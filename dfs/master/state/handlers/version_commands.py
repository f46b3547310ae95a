"""Command handlers that delete and lock file versions. Every other command keeps a locked version.

Each handler validates first and then modifies the state. Those that delete apply this rule per entry.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dfs import errors
from dfs.master.state.commands import ExpireVersions, SweepAhead
from dfs.master.state.handlers import object_commands, tree_commands
from dfs.master.state.implicit_directories import Pruner, mark_implicit, require_root
from dfs.master.state.operations.batches import Batch
from dfs.master.state.operations.declarations import Change, leader_command, mutation
from dfs.master.state.operations.lookups import LITERAL
from dfs.master.state.operations.rights import GOVERN, LIST, WRITE, Need, Rights
from dfs.master.state.operations.version_effects import by_handler, keeping_versions, require_locks
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree.file_walk import walk_after
from dfs.master.state.tree.nodes import File
from dfs.master.state.versions import rule
from dfs.master.state.versions.expiry import forgotten_us
from dfs.master.state.versions.history import Name, as_regular, stamp_in, unmarked_entries
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import changed
from dfs.net.parts import CONTENT_XATTRS, NewAttributes
from dfs.net.stamps import NULL_ID, STAMP_XATTR, UNLOCKED, Stamp, Written, check_version_id
from dfs.paths import check_canonical, join, parent, shown, split
from dfs.rules.feature_level import LEVEL_CONCURRENT_SWEEPS

FORGET_STEP_MAX: Final = 200  # names per `ForgetPast`


def _needs_to_delete(request: m.DeleteVersions) -> Sequence[Need]:
    rights = WRITE | (GOVERN if request.bypass else 0)
    return [Need(rights, entry.path, is_entry=True) for entry in request.entries] or [Need(rights)]


@mutation(
    m.DeleteVersions,
    paths={"entries": LITERAL},
    rights=Rights(_needs_to_delete),
    seals=True,
    changes={object_commands.deleted_or_pruned: Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
    batch=Batch("entries", m.DELETE_ENTRIES_MAX),
)
def delete_versions(parts: StateParts, command: m.DeleteVersions) -> m.DeleteVersionsReply:
    for entry in command.entries if command.rules else ():
        object_commands.require_rules(parts, entry.path, command.root_depth, command.rules)
    markers: list[tuple[int, str]] = []

    def delete(index: int, pruner: Pruner) -> int:
        entry = command.entries[index]
        if len(split(entry.path)) <= command.root_depth or (command.only_old and not entry.version_id):
            raise errors.InvalidArgument(f"{shown(entry.path)} is the root of the tree, or lacks a version ID")
        parts.namespace.check_changeable(entry.path)
        live = parts.keeper.node(entry.path)
        link_count = live.link_count - 1 if isinstance(live, File) else 0
        if (stamp := _delete_entry(parts, command, entry, pruner)) is not None and stamp.is_marker:
            markers.append((index, stamp.version_id))
        return link_count

    return m.DeleteVersionsReply(object_commands.delete_each(parts, command, delete), tuple(markers))


def _delete_entry(
    parts: StateParts, command: m.DeleteVersions, entry: m.DeletedVersion, pruner: Pruner
) -> Stamp | None:
    """Return the stamp of the marker that was added, or of what was deleted."""
    if entry.is_directory and (entry.version_id not in ("", NULL_ID) or command.only_old):
        raise errors.NotFound(f"{shown(entry.path)} is a directory, and has no versions")
    if entry.version_id and not entry.is_directory:
        return _delete_version(parts, command, entry, pruner)
    if entry.is_directory or (root := parts.versioned.governing(entry.path)) is None:
        object_commands.delete_key(parts, command, entry, pruner)
        return None
    keeper = parts.keeper
    before = keeper.name(entry.path).newest_old()
    if entry.version or as_regular(keeper.node(entry.path)):
        with keeping_versions(parts, {entry.path: Effect.DELETE}):
            object_commands.delete_key(parts, command, entry, pruner)
    else:
        for name in split(entry.path):
            check_canonical(name)
        parts.require_room(1, 0, parts.namespace.look(root), is_inside=True)
    newest = keeper.name(entry.path).newest_old()
    return keeper.add_marker(entry.path) if newest == before else newest


def _delete_version(parts: StateParts, command: m.DeleteVersions, entry: m.DeletedVersion, pruner: Pruner) -> Stamp:
    path, keeper = entry.path, parts.keeper
    name, file = _deletable(parts, entry, only_old=command.only_old, bypass=command.bypass)
    newest, *older = islice(name.versions(), 2)
    promoted = stamp_in(older[0]) if file is newest and older and not stamp_in(older[0]).is_marker else None
    if promoted is not None and file is not name.live:
        _require_vacant(parts, path)

    stamp = stamp_in(file)
    if file is name.live:
        tree_commands.delete(parts, m.Delete(command.call, path, skip_trash=command.skip_trash))
        keeper.timelines.record_removal(path, file)
    else:
        keeper.remove_old(path, entry.version_id, skip_trash=command.skip_trash)
    if promoted is not None:
        successor, resolved = keeper.take_old(path, promoted.version_id), parts.namespace.force(path, parents=True)
        existing_depth, successor.ctime_us = len(resolved.chain), parts.now_us
        parts.namespace.link(resolved, successor, parts.now_us)
        keeper.set_stamp(resolved, promoted._replace(written=Written.WHOLE))  # so that any change keeps it again
        mark_implicit(resolved.chain[existing_depth:])
        keeper.timelines.prune(path)
    elif file is name.live:
        pruner.prune(parent(path))
    return stamp


def _deletable(parts: StateParts, entry: m.DeletedVersion, *, only_old: bool, bypass: bool) -> tuple[Name, File]:
    """Return a version or a marker, or raise the reason why it cannot be deleted."""
    name, file = _existing_version(parts, entry.path, entry.version_id)
    stamp, (newest, *older) = stamp_in(file), islice(name.versions(), 2)
    tree_commands.require_expected(entry.path, file, 0, entry.version)
    if entry.ctime_us not in (0, file.ctime_us) or (only_old and file is newest and (older or not stamp.is_marker)):
        raise errors.Conflict(f"version {entry.version_id} of {shown(entry.path)} is current, or has changed")
    if parts.versioned.governing(entry.path):  # otherwise its stamp belongs to another hard link
        rule.check_unlocked(entry.path, stamp, UNLOCKED, parts.calendar_ms, bypass=bypass)
    return name, file


def _existing_version(parts: StateParts, path: str, version_id: str) -> tuple[Name, File]:
    if version_id:
        check_version_id(version_id)
    if (root := parts.versioned.above(path)) is not None and parts.versioned[root]:
        raise errors.ReadOnly(
            f"{shown(path)} is in a mirror, which has the versions of its source until it is promoted"
        )
    name = parts.keeper.name(path)
    if (file := name.find(version_id) if version_id else as_regular(name.live)) is None:
        raise errors.NotFound(f"{shown(path)} has no {f'version {version_id}' if version_id else 'current version'}")
    return name, file


def _require_vacant(parts: StateParts, path: str) -> None:
    with suppress(errors.NotADirectory):
        if parts.namespace.locate(path, parents=True).node is None:
            return
    raise errors.AlreadyExists(f"the previous version of {shown(path)} cannot return: another entry is in its way")


@leader_command(ExpireVersions, changes={}, shares=(), new_chunks=None, versions=by_handler, is_user_change=False)
def expire_versions(parts: StateParts, command: ExpireVersions) -> m.Done:
    """Expired versions skip the trash, where an undelete would take them for the file that was deleted last."""
    parts.require_settled(command.root)
    if parts.keeper.settings(command.root) != command.settings:
        raise errors.Conflict(f"the versioning settings of {shown(command.root)} have changed")
    for entry in command.entries:
        if entry.is_directory and parts.namespace.has_timelines and parts.keeper.governs(entry.path):
            parts.keeper.timelines.prune(entry.path, forgotten_us(command.settings, parts.calendar_ms))
            continue
        with suppress(errors.DfsError):
            _deletable(parts, entry, only_old=True, bypass=False)
            parts.keeper.remove_old(entry.path, entry.version_id, skip_trash=True)
    return m.Done()


@leader_command(
    SweepAhead, since=LEVEL_CONCURRENT_SWEEPS, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False
)
def sweep_ahead(parts: StateParts, command: SweepAhead) -> m.Done:
    if command.limit > 0:
        parts.sweeps.visit_ahead(parts.keeper, command.paths, command.limit, is_shallow=command.is_shallow)
    return m.Done()


@mutation(
    m.ForgetPast,
    paths={"path": LITERAL},
    rights=Rights(lambda it: [Need(LIST | WRITE | (GOVERN if it.bypass else 0), it.path)]),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
)
def forget_past(parts: StateParts, command: m.ForgetPast) -> m.TreeStepReply:
    path, keeper = command.path, parts.keeper
    parts.namespace.check_changeable(path)
    parts.require_settled(path)
    past, root = parts.find_name(path).entered().past, parts.versioned.above(path)
    if root is None or past is None or parts.versioned[root]:
        return m.TreeStepReply(0, "", has_more=False)
    before_us = parts.now_us - (0 if command.bypass else keeper.settings(root).retention.duration_ms * 1000)
    names = [name for name, _ in islice(walk_after(past, command.after, unmarked_entries), FORGET_STEP_MAX)]
    for one in *(join(path, name) for name in names), path:
        keeper.timelines.prune(one, before_us)
    return m.TreeStepReply(0, names[-1] if names else "", len(names) == FORGET_STEP_MAX)


@mutation(
    m.ChangeVersion,
    paths={"path": LITERAL},
    rights=Rights(lambda it: [Need(WRITE | (GOVERN if it.bypass else 0), it.path)]),
    seals=True,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
    batch="the attributes of one version, within `XATTRS_SIZE_MAX`",
)
def change_version(parts: StateParts, command: m.ChangeVersion) -> m.StatReply:
    path, keeper = command.path, parts.keeper
    require_root(parts, path, command.root_depth)
    parts.namespace.check_changeable(path)
    if changes_lock := command.retention is not None or command.is_held is not None:
        require_locks(parts, path)
    name, file = _existing_version(parts, path, command.version_id)
    if (stamp := keeper.timelines.stamp_to_store(path, file)).is_marker:
        raise errors.NotFound(f"version {command.version_id} of {shown(path)} is a delete marker")
    if any(not xattr.startswith(CONTENT_XATTRS) or xattr == STAMP_XATTR for xattr, _ in command.xattrs):
        raise errors.InvalidArgument(f"only the attributes {CONTENT_XATTRS}* of a version can be changed")
    attributes = changed(file.attributes, NewAttributes(xattrs=command.xattrs))
    stamp = _relocked(stamp, command, parts.calendar_ms)

    resolved = parts.namespace.locate(path) if file is name.live else keeper.locate_old(path, command.version_id)
    assert resolved.node is not None, "the version does not exist"
    if attributes != file.attributes:
        resolved.node.attributes, resolved.node.ctime_us = attributes, parts.now_us
        parts.namespace.changed(resolved)
    if changes_lock:
        keeper.set_stamp(resolved, stamp)
    return m.StatReply(status_of(path, resolved.node))


def _relocked(stamp: Stamp, command: m.ChangeVersion, now_ms: int) -> Stamp:
    """Return a stamp with the requested lock; raise `NotPermitted` or `InvalidArgument`."""
    lock = stamp.lock if command.is_held is None else replace(stamp.lock, is_held=command.is_held)
    if command.bypass:
        stamp = stamp._replace(lock=lock)
    if command.retention is not None:
        rule.check_retention(*command.retention, now_ms)
        lock = replace(lock, mode=command.retention[0], until_ms=command.retention[1])
    rule.check_unlocked(command.path, stamp, lock, now_ms, bypass=command.bypass)
    return stamp._replace(written=Written.WHOLE, lock=lock)
