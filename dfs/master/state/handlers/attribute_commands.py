"""Command handlers for attributes (chmod, chown, utime, xattrs) and for creating empty files, links and special files.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

import stat
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dfs.errors import AlreadyExists, InvalidArgument, IsADirectory
from dfs.master.state import error_texts
from dfs.master.state.content import extents
from dfs.master.state.handlers.tree_commands import existing, modification_us, require_expected, rest_ns, stat_reply
from dfs.master.state.implicit_directories import without_implicit
from dfs.master.state.levels import LEVEL_EMPTIED_DIRECTORIES
from dfs.master.state.operations import effects
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import APPEND, on_path, write_or_append
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.attributes import (
    LINK_SIZE_MAX,
    PERMISSIONS,
    changed,
    default_mode,
    new_entry,
    umask_of,
    with_stamp,
    with_stamps_of,
)
from dfs.net.parts import TIME_NOW, NewAttributes
from dfs.net.stamps import stored_stamp
from dfs.paths import shown
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL_SET_ID_BITS
from dfs.rules.inheritance import without_set_ids

_TYPES: Final = (stat.S_IFREG, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)


def _sets_explicit_time(command: m.SetAttributes) -> bool:
    """Sealing a tail later would overwrite such an mtime."""
    return command.attributes.mtime_us not in (None, TIME_NOW)


def _path_if_access_changes(command: m.SetAttributes) -> Sequence[str]:
    new = command.attributes
    sets_acl = any(name in (acl.ACCESS, acl.DEFAULT) for name, _ in new.xattrs)
    return [command.path] if sets_acl or (new.mode, new.uid, new.gid) != (None, None, None) else []


@mutation(
    m.SetAttributes,
    paths={"path": follow(unless="is_itself", on_deleted=True, is_shallow=True)},
    rights=write_or_append(effects.sets_only_time),
    seals=_sets_explicit_time,
    changes={"path": Change.ENTRY, _path_if_access_changes: Change.CONTENT},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
)
def set_attributes(parts: StateParts, command: m.SetAttributes) -> m.StatReply:
    resolved, node = existing(parts, command.path)
    require_expected(command.path, node, command.inode, command.version)
    attributes = changed(node.attributes, _clearing_set_ids(parts, node, command.attributes))
    if parts.versioned and parts.namespace.has_timelines:
        attributes = with_stamps_of(attributes, node.attributes)
    elif parts.versioned:
        attributes = with_stamp(attributes, stored_stamp(node.attributes.xattrs))
    if isinstance(node, Directory) and attributes != node.attributes and parts.level >= LEVEL_EMPTIED_DIRECTORIES:
        attributes = without_implicit(attributes)
    mtime_us = node.mtime_us
    if command.attributes.mtime_us is not None:
        mtime_us = modification_us(parts, 0, command.attributes)
        node.mtime_rest_ns = rest_ns(command.attributes)
    node.attributes, node.mtime_us, node.ctime_us = attributes, mtime_us, parts.changed_us(mtime_us)
    parts.namespace.changed(resolved)
    return _reply(parts, resolved)


def _clearing_set_ids(parts: StateParts, node: Node, new: NewAttributes) -> NewAttributes:
    """As chown(2) does, clear the setuid and setgid bits of a file whose owner or group is set without a mode."""
    is_chown = new.mode is None and (new.uid is not None or new.gid is not None)
    if is_chown and isinstance(node, File) and parts.level >= LEVEL_SET_ID_BITS:
        return replace(new, mode=without_set_ids(node.attributes.mode))
    return new


@mutation(
    m.CreateFile,
    paths={"path": follow(unless="is_exclusive")},
    rights=on_path(APPEND),
    seals=False,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={"path": Effect.REWRITE},
    is_user_change=True,
)
def create_file(parts: StateParts, command: m.CreateFile) -> m.StatReply:
    resolved = parts.namespace.locate(command.path, parents=command.parents)
    new = command.attributes or NewAttributes()
    kind = (new.mode or 0) & ~PERMISSIONS or (stat.S_IFLNK if command.link else stat.S_IFREG)
    if resolved.node is not None:
        if command.is_exclusive or kind != stat.S_IFREG:
            raise AlreadyExists(error_texts.ALREADY_EXISTS(path=shown(command.path)))
        if isinstance(resolved.node, Directory):
            raise IsADirectory(f"{shown(command.path)} is a directory")
        return _reply(parts, resolved)
    check_type(kind, command.link)
    default = default_mode(kind)
    attributes = new_entry(parts.namespace.inheritance_at(resolved), default, parts.replication, new, command.link)
    mtime_us, resolved.umask = modification_us(parts, 0, new), umask_of(new)
    parts.require_room(len(resolved.missing) + 1, 0, resolved)
    file = File(0, 0, mtime_us, parts.changed_us(mtime_us), attributes, 0, extents.EMPTY, rest_ns(new))
    parts.namespace.create_file(resolved, file, parts.now_us)
    parts.has_links |= bool(command.link)
    return stat_reply(resolved)


def _reply(parts: StateParts, resolved: ResolvedPath) -> m.StatReply:
    """Return the file's status. `is_open` is set if it has an unsealed record-append chunk, which the size excludes."""
    reply = stat_reply(resolved)
    return m.StatReply(reply.status, is_open=True) if parts.tails.at(resolved.path) is not None else reply


def check_type(kind: int, link: bytes) -> None:
    if kind not in _TYPES:
        raise InvalidArgument(f"file type {kind:#o} is not a regular file, symbolic link, FIFO, socket or device")
    if (kind == stat.S_IFLNK) != bool(link):
        raise InvalidArgument("a symbolic link must have a target, and other file types must not")
    if len(link) > LINK_SIZE_MAX or b"\0" in link:
        raise InvalidArgument(f"symbolic link target must be 1 to {LINK_SIZE_MAX} bytes without NUL, got {len(link)}")
