"""Command handlers for the namespace: mkdir, rmdir, rm, mv, cp, touch and expunge.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

from collections.abc import Sequence
from functools import partial

from dfs import errors
from dfs.master.state import error_texts
from dfs.master.state.content import extents
from dfs.master.state.file_extents import has_revision
from dfs.master.state.levels import (
    LEVEL_ANY_SNAPSHOT,
    LEVEL_EARLY_TIMES,
    LEVEL_EMPTY_TARGETS,
    LEVEL_EXPIRY,
    LEVEL_INODES,
    LEVEL_NAMES,
)
from dfs.master.state.operations import effects, identities
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow, no_follow
from dfs.master.state.operations.rights import (
    APPEND,
    LIST,
    NODE_ONLY,
    READ,
    WRITE,
    Need,
    Rights,
    need_to_put,
    need_unless_upload,
    needs_to_move,
    on_path,
    write_or_append,
)
from dfs.master.state.operations.version_effects import Effects
from dfs.master.state.parts import SUBTREE_EXTENTS_MAX, SUBTREE_MAX, TIME_MAX_MS, StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree.copies import Copier, is_linked, without_histories
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.key_trash import yielding_account
from dfs.master.state.tree.link_batch import LinkBatch
from dfs.master.state.tree.namespace import ResolvedPath, files_below
from dfs.master.state.tree.nodes import NANOSECONDS, Directory, File, Node, count_nodes, stored_size_of, time_us
from dfs.master.state.tree.path_bounds import check_names
from dfs.master.state.tree.quotas import Growth
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import (
    DIRECTORY,
    DIRECTORY_MODE,
    WHITEOUT_MODE,
    new_entry,
    new_file,
    umask_of,
    with_bucket_settings,
)
from dfs.net.parts import TIME_MS_MIN, TIME_NOW, Kind, NewAttributes, saturated, split_time
from dfs.net.security.access_key import check_key_name
from dfs.paths import ROOT, SNAPSHOTS, basename, join, parent, shown, split
from dfs.rules.feature_level import LEVEL_PRIVATE_COPIES, LEVEL_TRASHED_DIRECTORIES

EMPTY_TRASH_MAX = 1_000  # entries released per EmptyTrash command


@mutation(
    m.MakeDirectory,
    paths={"path": no_follow(is_shallow=True)},
    rights=on_path(APPEND),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def make_directory(parts: StateParts, command: m.MakeDirectory) -> m.StatReply:
    resolved = parts.namespace.locate(command.path, parents=command.parents)
    if isinstance(resolved.node, Directory) and command.parents:
        return stat_reply(resolved)
    if resolved.node is not None:
        raise errors.AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(command.path)))
    mtime_us = modification_us(parts, 0, command.attributes)
    attributes = new_entry(parts.namespace.inheritance_at(resolved), DIRECTORY_MODE, 0, command.attributes)
    resolved.umask = umask_of(command.attributes)
    parts.require_room(len(resolved.missing) + 1, 0, resolved)
    node = Directory(0, mtime_us, parts.changed_us(mtime_us), attributes, mtime_rest_ns=rest_ns(command.attributes))
    parts.namespace.link(resolved, node, parts.now_us)
    return stat_reply(resolved)


@mutation(
    m.RemoveDirectory,
    paths={"path": no_follow()},
    rights=on_path(WRITE, is_entry=True),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def remove_directory(parts: StateParts, command: m.RemoveDirectory) -> m.Done:
    resolved, node = existing(parts, command.path)
    if resolved.is_root:
        raise errors.InvalidArgument("the root directory cannot be removed")
    if isinstance(node, File):
        raise errors.NotADirectory(f"{shown(command.path)} is a file; rm removes it")
    if len(node.entries) > (command.path in parts.versioned):
        raise errors.DirectoryNotEmpty(error_texts.NOT_EMPTY(path=shown(command.path)))
    parts.require_removable(command.path, "removed")
    if parts.keeps_empty_directory(command.path, node):
        node.attributes = with_bucket_settings(node.attributes, DIRECTORY)  # an undelete must not publish it again
        parts.namespace.move_to_trash(resolved, parts.now_us, parts.clock_ms)
    else:
        parts.namespace.discard(resolved, parts.now_us)
    parts.forget_directory(command.path, node)
    return m.Done()


@mutation(
    m.Delete,
    paths={"path": no_follow()},
    rights=Rights(
        lambda it: [need_unless_upload(WRITE, it.path, effects.aborts_own_upload, is_entry=True)],
        node_only_flag="yields_to",
    ),
    seals=True,
    changes={"path": Change.TREE},
    shares=(),
    new_chunks=None,
    versions={"path": Effect.DELETE},
    is_user_change=True,
)
def delete(parts: StateParts, command: m.Delete, links: LinkBatch | None = None) -> m.DeleteReply:
    """Move a subtree to the trash in O(depth), or discard it if the trash is skipped or disabled.

    If a file has other live hard links, the trash gets a copy, because a name there would still count as a link.
    """
    if command.yields_to:
        check_key_name(command.yields_to)
    resolved, node = existing(parts, command.path, with_aliases=links is None)
    has_other_names = links.is_spare(resolved) if links else any(not is_detached(it.path) for it in resolved.aliases)
    discard = links.release if links and has_other_names else partial(parts.namespace.discard, now_us=parts.now_us)
    require_expected(command.path, node, command.inode, command.version)
    if resolved.is_root:
        raise errors.InvalidArgument("the root directory cannot be removed")
    if isinstance(node, Directory) and not command.recursive:
        raise errors.IsADirectory(error_texts.REMOVING_DIRECTORY(path=shown(command.path)))
    kind, file_count = (Kind.FILE, 1) if isinstance(node, File) else (Kind.DIRECTORY, node.file_count)
    parts.require_removable(command.path, "removed")
    if has_other_names:
        file_count = 0
    skips_link = has_other_names and parts.level < LEVEL_TRASHED_DIRECTORIES
    if command.skip_trash or not parts.trash_keep_ms or skips_link:
        discard(resolved)
        parts.forget_directory(command.path, node)
        return m.DeleteReply(kind, file_count, saturated(node.size), 0, 0, parts.now_us)
    if has_other_names:
        trash_id = parts.namespace.copy_to_trash(resolved, parts.clock_ms)
        discard(resolved)
    else:
        trash_id = parts.namespace.move_to_trash(resolved, parts.now_us, parts.clock_ms)
    if command.yields_to:
        parts.trash.charge_entry(yielding_account(command.yields_to), trash_id)
    parts.forget_directory(command.path, node)
    return m.DeleteReply(
        kind, file_count, saturated(node.size), parts.calendar_ms + parts.trash_keep_ms, trash_id, parts.now_us
    )


def _rename_effects(parts: StateParts, _sent: m.Rename, found: m.Rename) -> Effects:
    """Editors rename `f` to a backup such as `f~`, which they then delete. That replaces `f`, and is no move."""
    source, target = found.source, found.target
    stays = parts.versioned.governing(source) == parts.versioned.governing(target)
    is_move = stays and not basename(target).startswith(basename(source))
    return {source: Effect.MOVE if is_move else Effect.PUT, target: Effect.PUT}


@mutation(
    m.Rename,
    paths={"source": no_follow(), "target": no_follow()},
    rights=Rights(needs_to_move, confine=identities.own_whiteout),
    seals=True,
    changes={"source": Change.TREE, "target": Change.TREE},
    shares=(),
    new_chunks=None,
    versions=_rename_effects,
    is_user_change=True,
)
def rename(parts: StateParts, command: m.Rename) -> m.StatReply:
    resolved, node = existing(parts, command.source)
    require_expected(command.source, node, command.inode, command.version)
    if resolved.is_root:
        raise errors.InvalidArgument("the root directory cannot be renamed")
    if command.source == command.target:
        return stat_reply(resolved)
    if isinstance(node, Directory) and command.target.startswith(command.source + "/"):
        raise errors.InvalidArgument(f"{shown(command.source)} cannot be moved into itself ({shown(command.target)})")
    target = parts.namespace.locate(command.target)
    if command.target_version:
        if target.node is None:
            raise errors.Conflict(f"{shown(command.target)} was removed: expected version {command.target_version}")
        require_expected(command.target, target.node, 0, command.target_version)
    is_onto_empty = parts.level >= LEVEL_EMPTY_TARGETS and command.overwrite and _are_directories(node, target.node)
    if is_onto_empty:
        parts.require_removable(command.target, "replaced")
    else:
        check_replaceable(target, node, command.overwrite or command.target_version > 0)
    if is_same_file(parts, node, target.node):
        return stat_reply(target)  # POSIX: renaming a hard link onto another one does nothing
    check_movable(parts, command.source, command.target, node, is_replacing=is_onto_empty)
    whiteout = None if command.whiteout is None else _new_whiteout(parts, resolved, command.whiteout)
    if parts.quotas:
        growth = [Growth(target, count_nodes(node), stored_size_of(node))]
        growth.append(Growth(resolved, (whiteout is not None) - growth[0].names, -growth[0].stored_size))
        if target.node is not None:
            growth.append(Growth(target, -1, -stored_size_of(target.node)))
        parts.quotas.check(growth)
    if target.node is not None:
        parts.forget_directory(command.target, target.node)
        parts.namespace.discard(target, parts.now_us)
    parts.namespace.unlink(resolved, parts.now_us)
    parts.namespace.link(target, node, parts.now_us)
    node.ctime_us, target.aliases = parts.changed_us(node.mtime_us), resolved.aliases
    mark_moved(parts, node)
    parts.namespace.changed(target)
    if isinstance(node, Directory):
        parts.rename_directory(command.source, command.target)
    if whiteout is not None:
        parts.namespace.create_file(resolved, whiteout, parts.now_us)
    return stat_reply(target)


def mark_moved(parts: StateParts, node: Node) -> None:
    """Record that a node has arrived at its path now, so that lifecycle rules treat it and its descendants as new."""
    if parts.level >= LEVEL_EXPIRY:
        node.ctime_us = parts.now_us
        if isinstance(node, Directory):
            node.moved_us = parts.now_us


def _new_whiteout(parts: StateParts, resolved: ResolvedPath, owner: tuple[int, int]) -> File:
    parent = parts.namespace.inheritance_at(resolved)
    attributes = new_entry(parent, WHITEOUT_MODE, parts.replication, NewAttributes(creator=owner))
    parts.require_total(1, 0)
    return File(0, 0, parts.now_us, parts.now_us, attributes, 0, extents.EMPTY)


def is_same_file(parts: StateParts, node: Node, other: Node | None) -> bool:
    """Whether two located nodes are names of one file. Before feature level 3, different files can share an inode."""
    return other is not None and other.inode == node.inode and parts.level >= LEVEL_INODES


def check_movable(parts: StateParts, source: str, target: str, node: Node, *, is_replacing: bool = False) -> None:
    """Raise an error if moving a directory would exceed a quota, or make a path in it or its snapshots too long."""
    if isinstance(node, Directory) and parts.versioned.above(parent(target)) and parts.versioned.below(source):
        raise errors.NotPermitted(f"{shown(source)} is or has a versioned directory, which cannot move into another")
    if parts.quotas and isinstance(node, Directory):
        parts.quotas.check_arrival(target, node, is_replacing=is_replacing)
    if parts.level >= LEVEL_NAMES and isinstance(node, Directory):
        check_names(target, node)
        for path, content in parts.snapshots.below(source):
            if parts.level < LEVEL_ANY_SNAPSHOT:
                check_names(join(target + path, SNAPSHOTS), content)
            else:
                for name, _ in content.directories():
                    split(join(join(target + path, SNAPSHOTS), name))


def _needs_to_copy(request: m.Copy) -> Sequence[Need]:
    source = Need(READ | LIST if request.recursive else READ, request.source)
    return source, need_to_put(request.target, request.overwrite, effects.creates)


@mutation(
    m.Copy,
    paths={"source": follow(unless="recursive", on_deleted=True), "target": follow()},
    rights=Rights(_needs_to_copy),
    seals=True,
    changes={"target": Change.COPY},
    shares=["source"],
    new_chunks=None,
    versions={"target": Effect.PUT},
    is_user_change=True,
)
def copy(parts: StateParts, command: m.Copy) -> m.StatReply:
    """Copy a file or subtree by sharing its chunks. O(extents), which `check_subtree` bounds."""
    node = parts.find(command.source)
    if isinstance(node, File):
        if command.source == command.target:
            raise errors.InvalidArgument(f"{shown(command.source)} cannot be copied onto itself")
    elif not command.recursive:
        raise errors.IsADirectory(error_texts.COPYING_DIRECTORY(path=shown(command.source)))
    elif command.source == ROOT or f"{command.target}/".startswith(command.source + "/"):
        raise errors.InvalidArgument(f"{shown(command.source)} cannot be copied into itself ({shown(command.target)})")
    target = parts.namespace.locate(command.target)
    check_replaceable(target, node, command.overwrite)
    target.breaks_link = bool(target.aliases)
    check_subtree(node, command.source)
    if parts.namespace.has_versions:
        node = without_histories(node)
    files = list(files_below(node))
    if command.preserve:
        check_copied_links(command.source, sum(map(is_linked, files)))
    if parts.level >= LEVEL_NAMES:
        check_names(command.target, node)
    replaced_size = stored_size_of(target.node) if target.node else 0
    parts.require_room(count_nodes(node) - bool(target.node), stored_size_of(node) - replaced_size, target)
    parts.quotas.check_arrival(command.target, node)
    copier = copier_for(parts, command, target)
    for file in files:
        parts.chunks.reference_file(file.extents, file.replication)
    if isinstance(node, File) and target.node is not None:
        made = copier.replacement(node, target.node) if parts.level >= LEVEL_PRIVATE_COPIES else copier.content(node)
        parts.namespace.put(target, made, parts.now_us)
    else:
        parts.namespace.link(target, copier.tree(node), parts.now_us)
    return stat_reply(target)


def copier_for(parts: StateParts, command: m.Copy | m.CopyStep, target: ResolvedPath) -> Copier:
    parent = parts.namespace.inheritance_at(target)
    return Copier(parts.namespace, command.source, parent, parts.now_us, preserve=command.preserve)


def check_copied_links(path: str, count: int) -> None:
    if count > m.COPIED_LINKS_MAX:
        raise errors.LimitExceeded(
            f"{shown(path)}: one command cannot copy {count} hard links, the limit is {m.COPIED_LINKS_MAX}"
        )


@mutation(
    m.Touch,
    paths={"path": follow(on_deleted=True)},
    rights=write_or_append(effects.touches_no_content),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={"path": Effect.REWRITE},
    is_user_change=True,
)
def touch(parts: StateParts, command: m.Touch) -> m.StatReply:
    mtime_us = modification_us(parts, command.mtime_ms)
    resolved = parts.namespace.locate(command.path)
    if resolved.node is not None:
        resolved.node.mtime_us, resolved.node.ctime_us = mtime_us, parts.changed_us(mtime_us)
        resolved.node.mtime_rest_ns = 0
        parts.namespace.changed(resolved)
    elif command.no_create:
        raise errors.NotFound(f"{shown(command.path)} does not exist")
    else:
        attributes = new_file(parts.namespace.inheritance_at(resolved), parts.replication, command.attributes)
        parts.require_room(1, 0, resolved)
        file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, 0, extents.EMPTY)
        parts.namespace.create_file(resolved, file, parts.now_us)
    return stat_reply(resolved)


@mutation(
    m.EmptyTrash,
    paths={},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def empty_trash(parts: StateParts, command: m.EmptyTrash) -> m.EmptyTrashReply:
    """Release trash entries in O(entries). Their subtrees are freed afterwards, in bounded steps."""
    if command.trash_id and parts.trash.get(command.trash_id) is None:
        raise errors.NotFound(error_texts.UNKNOWN_TRASH_ENTRY(trash_id=command.trash_id))
    ids = [command.trash_id] if command.trash_id else parts.trash.oldest_ids(EMPTY_TRASH_MAX)
    size = parts.namespace.purge(ids)
    return m.EmptyTrashReply(len(ids), size, not command.trash_id and len(parts.trash) > 0)


def modification_us(parts: StateParts, mtime_ms: int, new: NewAttributes | None = None) -> int:
    """Return the mtime that a command requests (`mtime_ms` 0: now); raise `InvalidArgument` if it is out of range."""
    has_early_times = parts.level >= LEVEL_EARLY_TIMES
    min_ms, years = (TIME_MS_MIN, "the years 1000 and 9999") if has_early_times else (0, "1970 and the year 9999")
    if not min_ms <= mtime_ms <= TIME_MAX_MS:
        raise errors.InvalidArgument(f"modification time {mtime_ms} ms is not between {years}")
    if new is None or new.mtime_us is None:
        return time_us(mtime_ms) if mtime_ms else parts.now_us
    if new.mtime_us != TIME_NOW and not min_ms * 1000 <= new.mtime_us <= TIME_MAX_MS * 1000:
        raise errors.InvalidArgument(f"modification time {new.mtime_us} us is not between {years}")
    time_ns = new.mtime_us * 1000 + new.mtime_rest_ns
    if not 0 <= new.mtime_rest_ns < 1000 and split_time(time_ns) != (new.mtime_us, new.mtime_rest_ns):
        raise errors.InvalidArgument(f"the nanosecond part of a time must be below 1000, got {new.mtime_rest_ns}")
    return parts.now_us if new.mtime_us == TIME_NOW else time_ns // 1000


def rest_ns(new: NewAttributes | None) -> int:
    """Return the nanoseconds to add to the result of `modification_us`."""
    return 0 if new is None or new.mtime_us in (None, TIME_NOW) else NANOSECONDS[new.mtime_rest_ns % 1000]


def require_expected(path: str, node: Node, inode: int, revision: int) -> None:
    """Raise `Conflict` unless a node has the expected inode and revision. An expected value of 0 matches anything."""
    if inode not in (0, node.inode):
        raise errors.Conflict(f"{shown(path)} was replaced: expected inode {inode}, found {node.inode}")
    if revision and not (isinstance(node, File) and has_revision(node, revision)):
        raise errors.Conflict(error_texts.REVISION_GONE(path=shown(path), version=revision))


def check_subtree(node: Node, path: str) -> None:
    """Raise `LimitExceeded` if a subtree is too large for a command that visits all of it."""
    if isinstance(node, Directory) and node.file_count + node.directory_count > SUBTREE_MAX:
        raise errors.LimitExceeded(
            error_texts.SUBTREE_TOO_LARGE(
                path=shown(path), file_count=node.file_count, directory_count=node.directory_count, limit=SUBTREE_MAX
            )
        )
    count = sum(extents.weight(file.extents) for file in files_below(node))
    if count > SUBTREE_EXTENTS_MAX:
        raise errors.LimitExceeded(
            error_texts.SUBTREE_TOO_FRAGMENTED(path=shown(path), count=count, limit=SUBTREE_EXTENTS_MAX)
        )


def existing(parts: StateParts, path: str, *, with_aliases: bool = True) -> tuple[ResolvedPath, Node]:
    resolved = parts.namespace.locate(path, with_aliases=with_aliases)
    if resolved.node is None:
        raise errors.NotFound(f"{shown(path)} does not exist")
    return resolved, resolved.node


def _are_directories(node: Node, target: Node | None) -> bool:
    """Whether both are directories and `target` is empty, in which case POSIX rename replaces `target`."""
    return isinstance(node, Directory) and isinstance(target, Directory) and not len(target.entries)


def check_replaceable(target: ResolvedPath, node: Node, overwrite: bool) -> None:
    """Raise `AlreadyExists` unless the target is vacant, or both nodes are files and `overwrite` is set."""
    if target.node is None:
        return
    if isinstance(target.node, Directory) or isinstance(node, Directory):
        raise errors.AlreadyExists(error_texts.NOT_REPLACEABLE(path=shown(target.path)))
    if not overwrite:
        raise errors.AlreadyExists(error_texts.NEEDS_OVERWRITE(path=shown(target.path)))


def stat_reply(resolved: ResolvedPath) -> m.StatReply:
    assert resolved.node is not None, "the path does not exist"
    return m.StatReply(status_of(resolved.path, resolved.node))
