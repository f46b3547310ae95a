"""Resolution of request paths: paths that start at an inode (`dfs.paths.at_inode`), and POSIX symbolic links.

The masters resolve links, so resolution is atomic with the request and works for clients of every release. Handlers see
only resolved paths. The exception is `Undelete`, whose path refers to the namespace at the time of deletion.

An absolute link target starts at the root of the dfs namespace. A relative link in a snapshot resolves from its
location in the snapshot.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec

from dfs.errors import Conflict, LinkLoop, NotADirectory, NotFound
from dfs.feature_level import LEVEL_INODES
from dfs.master.state.namespace import is_detached
from dfs.master.state.nodes import Directory, File, Node
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.parts import PackedFile
from dfs.paths import INODE_MARK, ROOT, SNAPSHOTS, decode_name, join, parent, shown, split_inode

LINKS_MAX: Final = 40  # per path resolution, as in Linux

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
    m.MakeDirectory: {"path": False},
    m.RemoveDirectory: {"path": False},
    m.Delete: {"path": False},
    m.Rename: {"source": False, "target": False},
    m.Copy: {"source": "recursive", "target": True},
    m.CommitFile: {"path": True},
    m.AppendExtents: {"path": True},
    m.Touch: {"path": True},
    m.SetReplication: {"path": True},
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
    m.Link: {"source": "is_itself", "target": False},
    m.Exchange: {"source": False, "target": False},
    m.CreateTemporary: {"path": True},
}
# The fields that may name a deleted file by its inode. All others need a live name.
_ON_DELETED: Final[frozenset[tuple[type[m.Message], str]]] = frozenset(
    [(kind, "path") for kind in (m.Stat, m.Locate, m.OpenTail, m.CloseTail, m.EndTail, m.Touch, m.SetAttributes)]
    + [(kind, "path") for kind in (m.CommitFile, m.AppendExtents, m.Truncate, m.WriteRange)]
    + [(m.Concat, "target"), (m.Copy, "source"), (m.Link, "source")]
)
_SHALLOW: Final = (m.Stat, m.ListDirectory, m.ListQuotas, m.MakeDirectory, m.SetAttributes, m.CreateTemporary)
_UNNORMALIZED = frozenset({"", ".", ".."})  # components allowed in a link target but not in a normalized path
MessageT = TypeVar("MessageT", bound=m.Message)


def followed(parts: StateParts, message: MessageT) -> MessageT:
    """Return `message` with its paths resolved.

    Raise `LinkLoop`, `NotFound`, `Conflict` (an inode no longer exists) or `Overloaded` (a path is being restored).
    """
    is_plain = not parts.has_links and parts.restore is None  # fast path: only an inode needs resolving
    changes: dict[str, Any] = {}
    for field, follows in _FOLLOWED.get(type(message), {}).items():
        value = getattr(message, field)
        if is_plain and not (value.startswith(INODE_MARK) if isinstance(value, str) else _has_inode_path(value)):
            continue
        is_followed = not getattr(message, follows) if isinstance(follows, str) else follows
        if isinstance(value, str):
            found: Any = resolve(parts, message, field, value, is_followed)
        elif field == "files":
            found = tuple([_file_followed(parts, message, item) for item in value])
        else:
            found = tuple([resolve(parts, message, field, path, is_followed) for path in value])
        if found != value:
            changes[field] = found
    return msgspec.structs.replace(message, **changes) if changes else message


def _has_inode_path(items: tuple[str | PackedFile, ...]) -> bool:
    return any((item if isinstance(item, str) else item.path).startswith(INODE_MARK) for item in items)


def resolve(parts: StateParts, message: m.Message, field: str, path: str, is_followed: bool) -> str:
    """Resolve one path of a request. A bare inode is never followed: it names a symbolic link itself."""
    is_bare = False
    if path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES:
        path, is_bare = _from_inode(parts, message, field, path)
    if parts.restore is not None:
        parts.restore.check(path, is_shallow=isinstance(message, _SHALLOW))
    if parts.has_links and not is_bare:
        path = follow(parts, path, is_followed)
        if parts.level >= LEVEL_INODES and is_detached(path):  # a link to `/` followed by a component with NUL
            raise NotFound(f"{shown(path)} does not exist")
        if parts.restore is not None:
            parts.restore.check(path, is_shallow=isinstance(message, _SHALLOW))
    return path


def _from_inode(parts: StateParts, message: m.Message, field: str, path: str) -> tuple[str, bool]:
    """Return the current path for a path that starts at an inode, and whether it names the inode itself."""
    inode, rest = split_inode(path)
    parts.require_index()
    names = parts.namespace.paths_of(inode)
    node = parts.namespace.node_at(names[0]) if names else None
    if node is None or node.inode != inode:
        raise Conflict(f"inode {inode} no longer exists", stale="yes")
    if rest and isinstance(node, File):
        raise NotADirectory(f"inode {inode} is not a directory")
    if not is_detached(names[0]):
        return (rest if names[0] == ROOT and rest else names[0] + rest), not rest
    if isinstance(message, m.ListQuotas):
        return ROOT, True
    is_kept_source = isinstance(message, m.Concat) and message.keep_sources
    if rest or not (is_kept_source or (type(message), field) in _ON_DELETED):
        raise NotFound(f"inode {inode} was deleted")
    return names[0], True


def _file_followed(parts: StateParts, message: m.Message, file: PackedFile) -> PackedFile:
    """Resolve the path of one file of a multi-file commit."""
    try:
        path = resolve(parts, message, "files", file.path, True)
    except (LinkLoop, NotFound):
        if isinstance(message, m.CommitTogether) or (file.path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES):
            raise
        return file  # the handler fails this file and commits the others
    return file if path is file.path else msgspec.structs.replace(file, path=path)


def follow(parts: StateParts, path: str, is_followed: bool = True) -> str:
    """Resolve the symbolic links in a normalized path. A link in the last component is followed if `is_followed`.

    A path that is not normalized, or that has no link, is returned unchanged; the handler reports any error in it.
    """
    names, current, count = path.split("/")[:0:-1], ROOT, 0
    found: Node | None = parts.namespace.root
    if not _UNNORMALIZED.isdisjoint(names):
        return path
    while names:
        name = names.pop()
        if name in ("", "."):
            continue
        if name == "..":
            current = parent(current)
            found = parts.find(current)
            continue
        child = _child(parts, current, found, name)
        if isinstance(child, File) and child.attributes.link and (is_followed or names):
            count += 1
            if count > LINKS_MAX:
                raise LinkLoop(
                    f"{shown(path)}: too many levels of symbolic links (more than {LINKS_MAX}); check for a loop"
                )
            link = child.attributes.link
            target = decode_name(link) if parts.level >= LEVEL_INODES else link.decode("utf-8", "surrogateescape")
            names += target.split("/")[::-1]
            if target.startswith("/"):
                current, found = ROOT, parts.namespace.root
            continue
        if child is None and ".." in names:
            raise NotFound(f"{shown(path)} does not exist: there is no {shown(join(current, name))}")
        current, found = join(current, name), child
    return current if count else path


def _child(parts: StateParts, current: str, node: Node | None, name: str) -> Node | None:
    if not isinstance(node, Directory):
        return None
    if name == SNAPSHOTS:
        snapshot_dir = parts.snapshots.snapshot_dir(current)
        return None if snapshot_dir is None else snapshot_dir.content
    return node.entries.get(name)
