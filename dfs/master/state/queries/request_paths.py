"""Resolution of the paths in a request: symbolic links, and paths that start at an inode as in openat(2).

The masters resolve them, so resolution is atomic with the request and works for clients of every release. Handlers see
only resolved paths. The exception is `Undelete`, whose path refers to the namespace at the time of deletion.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec

from dfs.errors import Conflict, LinkLoop, NotADirectory, NotFound
from dfs.feature_level import LEVEL_INODES
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import OutsideRoot, Subtree
from dfs.master.state.queries.symlinks import follow
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.parts import PackedFile
from dfs.paths import INODE_MARK, ROOT, shown, split, split_inode

# For each path field of a message, whether a link in the last component is followed. A string names a flag field of the
# message: the link is followed unless that flag is set.
_FOLLOWED: Final[dict[type[m.Message], dict[str, bool | str]]] = {
    m.Stat: {"path": "is_itself"},
    m.ListDirectory: {"path": True},
    m.ListTree: {"path": True},
    m.ListDirectories: {"path": True},
    m.Locate: {"path": True},
    m.LocateMany: {"path": True},
    m.ListSnapshots: {"path": True},
    m.ListQuotas: {"path": True},
    m.OpenTail: {"path": True},
    m.CloseTail: {"path": True},
    m.EndTail: {"path": True},
    m.SurveyFiles: {"path": True},
    m.Compact: {"path": True},
    m.MakeDirectory: {"path": False},
    m.RemoveDirectory: {"path": False},
    m.Delete: {"path": False},
    m.Rename: {"source": False, "target": False},
    m.Copy: {"source": "recursive", "target": True},
    m.CommitFile: {"path": True},
    m.AppendExtents: {"path": True},
    m.Touch: {"path": True},
    m.SetReplication: {"path": True},
    m.SetSchedule: {"path": True},
    m.ListSchedules: {"path": True},
    m.CopyStep: {"source": True, "target": False},
    m.SetReplicationStep: {"path": True},
    m.SetQuota: {"path": True},
    m.Truncate: {"path": True},
    m.Concat: {"target": True, "sources": True},
    m.WriteRange: {"path": True},
    m.CreateSnapshot: {"path": True},
    m.RemoveSnapshot: {"path": True},
    m.RestoreSnapshot: {"path": True},
    m.SetAttributes: {"path": "is_itself"},
    m.CreateFile: {"path": "is_exclusive"},
    m.CommitMany: {"files": True},
    m.CommitTogether: {"files": True},
    m.CommitFiles: {"files": True},
    m.Link: {"source": "is_itself", "target": False},
    m.Exchange: {"source": False, "target": False},
    m.CreateTemporary: {"path": True},
    m.CreateKey: {"path": True},
}
# The fields that may name a deleted file by its inode. All others need a live name.
_ON_DELETED: Final[frozenset[tuple[type[m.Message], str]]] = frozenset(
    [(kind, "path") for kind in (m.Stat, m.Locate, m.OpenTail, m.CloseTail, m.EndTail, m.Touch, m.SetAttributes)]
    + [(kind, "path") for kind in (m.CommitFile, m.AppendExtents, m.Truncate, m.WriteRange)]
    + [(m.Compact, "path"), (m.Concat, "target"), (m.Copy, "source"), (m.Link, "source")]
)
_SHALLOW: Final = (m.Stat, m.ListDirectory, m.MakeDirectory, m.SetAttributes, m.CreateTemporary)
MessageT = TypeVar("MessageT", bound=m.Message)


def takes_inode_paths(message: m.Message) -> bool:
    return type(message) in _FOLLOWED


def followed(parts: StateParts, message: MessageT, within: Subtree | None = None) -> MessageT:
    """Return `message` with its paths resolved. For an access key, call `authorization.authorize` instead.

    Raise `LinkLoop`, `NotFound`, `Conflict` (an inode no longer exists) or `Overloaded` (a path is being restored).
    With `within`, raise `OutsideRoot` if a symbolic link leaves that subtree; an inode outside it does not exist.
    """
    if getattr(message, "root_depth", None) is not None:  # an object request follows no links and takes no inodes
        for path in _object_paths(message):
            split(path)
            if parts.restore is not None:
                parts.restore.check(path)
        return message
    is_plain = not parts.has_links and parts.restore is None  # fast path: only an inode needs resolving
    changes: dict[str, Any] = {}
    for field, follows in _FOLLOWED.get(type(message), {}).items():
        value = getattr(message, field)
        if is_plain and not (value.startswith(INODE_MARK) if isinstance(value, str) else _has_inode_path(value)):
            continue
        is_followed = not getattr(message, follows) if isinstance(follows, str) else follows
        if isinstance(value, str):
            found: Any = resolve(parts, message, field, value, is_followed, within)
        elif field == "files":
            found = tuple([_file_followed(parts, message, item, within) for item in value])
        else:
            found = tuple([resolve(parts, message, field, path, is_followed, within) for path in value])
        if found != value:
            changes[field] = found
    if changes and isinstance(message, m.CommitFile) and (version := _implied_version(parts, message, changes["path"])):
        changes["version"] = version
    return msgspec.structs.replace(message, **changes) if changes else message


def _object_paths(message: Any) -> list[str]:
    if isinstance(message, m.DeleteMany):
        return [entry.path for entry in message.entries]
    if isinstance(message, m.ComposeFile):
        return [message.path, *(source.path for source in message.ranges), *filter(None, [message.removed])]
    return [message.path]


def _implied_version(parts: StateParts, message: m.CommitFile, path: str) -> int:
    """Return the version to expect when a commit overwrites a file addressed by inode, or 0 for other commits.

    A commit with a version updates the file in place, under all of its hard links.
    """
    if message.version or not message.overwrite or parts.level < LEVEL_INODES:
        return 0
    if not message.path.startswith(INODE_MARK) or split_inode(message.path)[1]:
        return 0
    node = parts.namespace.node_at(path)
    return node.version if isinstance(node, File) else 0


def _is_shallow(message: m.Message) -> bool:
    return isinstance(message, _SHALLOW) or (isinstance(message, m.ListQuotas) and message.is_effective)


def _has_inode_path(items: tuple[str | PackedFile, ...]) -> bool:
    return any((item if isinstance(item, str) else item.path).startswith(INODE_MARK) for item in items)


def resolve(
    parts: StateParts, message: m.Message, field: str, path: str, is_followed: bool, within: Subtree | None = None
) -> str:
    """Resolve one path of a request. A symbolic link that is addressed directly by inode is never followed."""
    is_bare, requested = False, path
    if path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES:
        path, is_bare = _from_inode(parts, message, field, path, within)
    if parts.restore is not None:
        parts.restore.check(path, is_shallow=_is_shallow(message))
    if parts.has_links and not is_bare:
        try:
            path = follow(parts, path, is_followed, ROOT if within is None else within.root)
        except OutsideRoot:
            raise OutsideRoot(requested) from None
        if parts.level >= LEVEL_INODES and is_detached(path):  # a link to `/` followed by a component with NUL
            raise NotFound(f"{shown(path)} does not exist")
        if parts.restore is not None:
            parts.restore.check(path, is_shallow=_is_shallow(message))
    return path


def _from_inode(
    parts: StateParts, message: m.Message, field: str, path: str, within: Subtree | None
) -> tuple[str, bool]:
    """Return the current path for a path that starts at an inode, and whether it names the inode itself."""
    inode, rest = split_inode(path)
    parts.require_index()
    found = (within or parts.namespace).path_of(inode)
    node = None if found is None else parts.namespace.node_at(found)
    if found is None or node is None or node.inode != inode:
        raise Conflict(f"inode {inode} no longer exists", stale="yes")
    if rest and isinstance(node, File):
        raise NotADirectory(f"inode {inode} is not a directory")
    if not is_detached(found):
        return (rest if found == ROOT and rest else found + rest), not rest
    if isinstance(message, m.ListQuotas):
        return ROOT if within is None else within.root, True
    is_kept_source = isinstance(message, m.Concat) and message.keep_sources
    if rest or not (is_kept_source or (type(message), field) in _ON_DELETED):
        raise NotFound(f"inode {inode} was deleted")
    return found, True


def _file_followed(parts: StateParts, message: m.Message, file: PackedFile, within: Subtree | None) -> PackedFile:
    """Resolve the path of one file of a multi-file commit."""
    try:
        path = resolve(parts, message, "files", file.path, True, within)
    except (LinkLoop, NotFound):
        if isinstance(message, m.CommitTogether) or (file.path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES):
            raise
        return file  # the handler fails this file and commits the others
    return file if path is file.path else msgspec.structs.replace(file, path=path)
