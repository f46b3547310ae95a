"""The handlers that undelete. They validate each entry first and then modify the state, and never replace a file."""

import stat
from collections.abc import Iterator, Sequence
from itertools import chain, repeat
from typing import Final, NamedTuple

from dfs import errors
from dfs.master.state import error_texts
from dfs.master.state.handlers.content_commands import FAILURE_TEXT_MAX
from dfs.master.state.handlers.tree_commands import mark_moved, stat_reply
from dfs.master.state.implicit_directories import mark_implicit
from dfs.master.state.levels import LEVEL_EMPTIED_DIRECTORIES, LEVEL_EXPIRY, LEVEL_INODES
from dfs.master.state.operations.batches import Batch
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import LITERAL
from dfs.master.state.operations.rights import WRITE, Need, Rights, on_path
from dfs.master.state.operations.version_effects import Effects, by_handler, keeping_versions
from dfs.master.state.parts import StateParts
from dfs.master.state.queries import symlinks
from dfs.master.state.tree.budget import Budget, work_at
from dfs.master.state.tree.detached import components, is_detached, trash_path
from dfs.master.state.tree.former_directories import without_access_of_others
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, Node, count_nodes, node_below, stored_size_of
from dfs.master.state.tree.path_bounds import check_names
from dfs.master.state.tree.quotas import Growth
from dfs.master.state.tree.trash import Trashed
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import DIRECTORY, Attributes, with_bucket_settings, with_xattr
from dfs.net.parts import FileFailure
from dfs.net.stamps import PAST_XATTR
from dfs.paths import shown
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL_TRASHED_DIRECTORIES, LEVEL_UNDELETE_BATCHES

MERGED_MAX: Final = 10_000  # entries of a stand-in that one command examines; moving them takes about 0.2 s
_CHANGES_PER_ENTRY: Final = 4  # an undelete with its version takes as long as this many changes of `work_at`
_SEARCHABLE: Final = stat.S_IXGRP | stat.S_IXOTH


def _effects(parts: StateParts, _sent: m.Undelete, found: m.Undelete) -> Effects:
    return {symlinks.follow(parts, found.path, is_followed=False): Effect.PUT}


@mutation(
    m.Undelete,
    paths={"path": LITERAL},
    rights=on_path(WRITE, is_entry=True),
    seals=False,
    changes={"path": Change.UNKNOWN},
    shares=(),
    new_chunks=None,
    versions=_effects,
    is_user_change=True,
)
def undelete(parts: StateParts, command: m.Undelete) -> m.StatReply:
    """Restore a trash entry, or one path in it.

    A directory replaces its own stand-in (dfs.master.state.tree.former_directories), and takes over its entries.
    What comes from a private directory becomes private itself if another directory has taken that path since.
    """
    trash_id, entry, inner = _select(parts, command)
    node = node_below(entry.node, components(inner)) if inner else entry.node
    if node is None:
        raise errors.NotFound(error_texts.ENTRY_NOT_IN_TRASH(path=shown(command.path), trash_id=trash_id))
    path = symlinks.follow(parts, entry.path + inner, is_followed=False)
    parts.require_settled(path)
    resolved = parts.namespace.locate(path, parents=True)
    if resolved.node is not None and (inner or not _is_replaceable(parts, resolved, entry)):
        raise _exists_again(resolved.path)
    adopted, replaced_count = _plan_merge(resolved.path, resolved.node, node)
    if parts.level >= LEVEL_INODES:
        check_names(resolved.path, node)
    missing = len(resolved.missing)
    name_count = missing + count_nodes(node) - replaced_count
    parts.quotas.check((Growth(resolved, name_count, stored_size_of(node), is_inside=True),))
    parts.require_total(missing, stored_size_of(node))  # nodes in the trash already count towards the limit
    if parts.quotas.paths_above(resolved.path) or parts.quotas.removed:
        parts.quotas.limit_reservations(trash_path(trash_id), 0)  # no quota has counted the tails of deleted files
    source = parts.namespace.locate_known(trash_path(trash_id) + inner)
    node = source.node
    assert node is not None, "the trash entry has no node"
    ancestors = _former_ancestors(parts, entry, source)
    _attach(parts, source, resolved, adopted)
    parts.quotas.reinstate(resolved.path, node, missing, trash_id)
    _finish_ancestors(parts, resolved.chain[len(resolved.chain) - missing :], ancestors)
    if _has_lost_protection(resolved.chain, ancestors) and not node.attributes.link:
        node.attributes = without_access_of_others(node.attributes)
    if parts.level >= LEVEL_EXPIRY:
        mark_moved(parts, node)
        parts.namespace.changed(resolved)
    return stat_reply(resolved)


@mutation(
    m.UndeleteMany,
    since=LEVEL_UNDELETE_BATCHES,
    paths={"entries": LITERAL},
    rights=Rights(lambda it: [Need(WRITE, entry.path, is_entry=True) for entry in it.entries] or [Need(WRITE)]),
    seals=False,
    changes={"entries": Change.UNKNOWN},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
    batch=Batch("entries", m.UNDELETE_ENTRIES_MAX),  # the handler may end it earlier
)
def undelete_many(parts: StateParts, command: m.UndeleteMany) -> m.CommitManyReply:
    if (count := len(command.entries)) > m.UNDELETE_ENTRIES_MAX:
        raise errors.LimitExceeded(f"request has {count} entries, the limit is {m.UNDELETE_ENTRIES_MAX}")
    budget, failures, tried_count, is_last = Budget(), [], 0, False
    while tried_count < count and not (is_last or budget.is_spent):
        entry = command.entries[tried_count]
        node, stand_in = getattr(parts.trash.get(entry.trash_id), "node", None), parts.keeper.node(entry.path)
        budget.spend(_CHANGES_PER_ENTRY * work_at(entry.path, node))
        is_last = any(isinstance(it, Directory) and len(it.entries) for it in (node, stand_in))  # a sweep or a merge
        try:
            _undelete_literally(parts, m.Undelete(command.call, entry.path, entry.trash_id))
        except errors.DfsError as error:
            failures.append(FileFailure(tried_count, error.code, error.message[:FAILURE_TEXT_MAX]))
            is_last |= not isinstance(error, errors.AlreadyExists)
        tried_count += 1
    failures += [FileFailure(index, errors.Overloaded.code, "not tried") for index in range(tried_count, count)]
    return m.CommitManyReply(tuple(failures))


def _undelete_literally(parts: StateParts, command: m.Undelete) -> None:
    """A batch is authorized beforehand, so its entries must not follow a link that an earlier one has restored."""
    if not command.trash_id or symlinks.follow(parts, command.path, is_followed=False) != command.path:
        raise errors.InvalidArgument(f"{shown(command.path)} lacks a trash ID, or is below a symbolic link")
    with keeping_versions(parts, {command.path: Effect.PUT}):
        undelete(parts, command)


def _select(parts: StateParts, command: m.Undelete) -> tuple[int, Trashed, str]:
    """Return the entry with its ID, and the rest of the command's path inside it.

    The path is tried both as given and resolved, since an ancestor may now be a symbolic link.
    """
    paths = command.path, symlinks.follow(parts, command.path, is_followed=False)
    parts.require_returned(paths[1])
    trash_id = command.trash_id or parts.trash.newest_of_any(paths)
    if (entry := parts.trash.get(trash_id)) is None:
        if command.trash_id:
            raise errors.NotFound(error_texts.ENTRY_NOT_IN_TRASH(path=shown(command.path), trash_id=command.trash_id))
        raise errors.NotFound(error_texts.NOT_IN_TRASH(path=shown(command.path)))
    if (inner := entry.inner_path(paths, parts.level)) is None:
        raise errors.InvalidArgument(
            f"trash entry {trash_id} was deleted from {shown(entry.path)}, not {shown(command.path)}"
        )
    return trash_id, entry, inner


def _exists_again(path: str) -> errors.AlreadyExists:
    return errors.AlreadyExists(f"{shown(path)} exists again; rename it, then undelete")


# --- a directory whose path has a stand-in


def _is_replaceable(parts: StateParts, resolved: ResolvedPath, entry: Trashed) -> bool:
    """Whether a path has the stand-in of the entry, and it has got neither snapshots nor versioning since."""
    if not isinstance(resolved.node, Directory) or entry.node.inode not in entry.directories:
        return False
    if parts.snapshots.first_below(resolved.path) is not None or parts.versioned.below(resolved.path):
        return False
    return parts.trash.directories.is_same(entry.node.inode, resolved.node)


def _plan_merge(path: str, stand_in: Node | None, deleted: Node) -> tuple[list[str], int]:
    """Return the relative paths that only the stand-in has, and the number of directories that both trees have."""
    adopted: list[str] = []
    shared = [] if stand_in is None else [("", stand_in, deleted)]
    for inner, live, old in shared:
        if not isinstance(live, Directory) or not isinstance(old, Directory):
            raise _exists_again(path + inner)
        if len(adopted) + len(shared) + len(live.entries) > MERGED_MAX:
            raise _exists_again(path)
        for name, child in live.entries.items():
            if (old_child := old.entries.get(name)) is None:
                adopted.append(f"{inner}/{name}")
            else:
                shared.append((f"{inner}/{name}", child, old_child))
    return adopted, len(shared)


def _attach(parts: StateParts, source: ResolvedPath, target: ResolvedPath, adopted: list[str]) -> None:
    """Move a deleted node to its path. The `adopted` entries of a stand-in keep their paths, and so their tails."""
    namespace, now_us = parts.namespace, parts.now_us
    stand_in = "" if target.node is None else namespace.keep_unlinked(target.path, namespace.unlink(target, now_us))
    namespace.attach(source, target, now_us)
    for inner in adopted:
        node = namespace.unlink(namespace.force(stand_in + inner, with_aliases=False), now_us)
        namespace.link(namespace.force(target.path + inner), node, now_us)


# --- the directories above an entry


class _Ancestor(NamedTuple):
    """A directory from which a node was deleted. Its attributes are None if they were not recorded."""

    inode: int = 0
    attributes: Attributes | None = None


def _former_ancestors(parts: StateParts, entry: Trashed, source: ResolvedPath) -> list[_Ancestor]:
    """Return the directories that were above a deleted node, from the root down."""
    depth = len(components(entry.path))
    recorded = list(_last_states(parts, entry.directories[:depth]))
    unknown = [_Ancestor()] * (depth - len(recorded))
    inside = [_Ancestor(directory.inode, directory.attributes) for directory in source.chain[1:]]
    return recorded + unknown + inside


def _last_states(parts: StateParts, inodes: Sequence[int]) -> Iterator[_Ancestor]:
    """Yield nested former directories. One that is deleted but not yet freed has the latest attributes itself."""
    namespace, deleted = parts.namespace, None
    for above, inode in zip((None, *inodes), inodes, strict=False):
        if namespace.index is not None and (name := namespace.index.first(inode)) and name[0] == above:
            deleted = node_below(deleted, name[1:])  # resolving each from the root would take quadratic time
        else:
            deleted = namespace.node_at(path) if (path := namespace.path_of(inode)) and is_detached(path) else None
        yield _Ancestor(inode, parts.trash.directories.attributes_of(inode) if deleted is None else deleted.attributes)


def _finish_ancestors(parts: StateParts, created: list[Directory], ancestors: list[_Ancestor]) -> None:
    """Give the directories that an undelete has created their former attributes, or else make them private.

    A deleted bucket's policy and lifecycle rules do not return, because they would publish or expire the files again.
    """
    if parts.level >= LEVEL_EMPTIED_DIRECTORIES:
        mark_implicit(created)
    if parts.level < LEVEL_TRASHED_DIRECTORIES:
        return
    nearest_first = chain(reversed(ancestors[1:]), repeat(_Ancestor()))  # a symbolic link may have changed the depth
    for directory, former in zip(reversed(created), nearest_first, strict=False):
        if former.attributes is None:
            directory.attributes = without_access_of_others(directory.attributes)
        else:
            directory.attributes = with_xattr(with_bucket_settings(former.attributes, DIRECTORY), PAST_XATTR, None)
        parts.trash.directories.set_stand_in(former.inode, directory)


def _has_lost_protection(directories: list[Directory], ancestors: list[_Ancestor]) -> bool:
    """Whether a former ancestor kept some users out, and neither it nor an equivalent is among the present ones."""
    inodes = {directory.inode for directory in directories}
    permissions = {_permissions(directory.attributes) for directory in directories}
    for inode, attributes in ancestors:
        if attributes is None or inode in inodes or _permissions(attributes) in permissions:
            continue
        if attributes.mode & _SEARCHABLE != _SEARCHABLE or acl.ACCESS in dict(attributes.xattrs):
            return True
    return False


def _permissions(attributes: Attributes) -> tuple[int, int, int, bytes | None]:
    return attributes.mode, attributes.uid, attributes.gid, dict(attributes.xattrs).get(acl.ACCESS)
