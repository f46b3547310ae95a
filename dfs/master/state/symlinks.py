"""POSIX resolution of symbolic links in request paths.

The masters resolve links, so resolution is atomic with the request and works for clients of every release. Handlers see
only resolved paths. The exception is `Undelete`, whose path refers to the namespace at the time of deletion.

An absolute link target starts at the root of the dfs namespace. A relative link in a snapshot resolves from its
location in the snapshot.
"""

from __future__ import annotations

from typing import Any, Final, TypeVar

import msgspec

from dfs.errors import LinkLoop, NotFound
from dfs.master.state.namespace import shown
from dfs.master.state.nodes import Directory, File, Node
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.parts import PackedFile
from dfs.paths import ROOT, SNAPSHOTS, join, parent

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
}
_UNNORMALIZED = frozenset({"", ".", ".."})  # components allowed in a link target but not in a normalized path
MessageT = TypeVar("MessageT", bound=m.Message)


def followed(parts: StateParts, message: MessageT) -> MessageT:
    """Return `message` with the symbolic links in its paths resolved; raise `LinkLoop` or `NotFound`."""
    if not parts.has_links:
        return message
    changes: dict[str, Any] = {}
    for field, follows in _FOLLOWED.get(type(message), {}).items():
        value = getattr(message, field)
        is_followed = not getattr(message, follows) if isinstance(follows, str) else follows
        if isinstance(value, str):
            found: Any = follow(parts, value, is_followed)
        elif field == "files":
            found = tuple(_file_followed(parts, message, item) for item in value)
        else:
            found = tuple(follow(parts, path, is_followed) for path in value)
        if found != value:
            changes[field] = found
    return msgspec.structs.replace(message, **changes) if changes else message


def _file_followed(parts: StateParts, message: m.Message, file: PackedFile) -> PackedFile:
    """Resolve the path of one file of a multi-file commit."""
    try:
        return msgspec.structs.replace(file, path=follow(parts, file.path))
    except (LinkLoop, NotFound):
        if isinstance(message, m.CommitTogether):
            raise
        return file  # the handler fails this file and commits the others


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
            target = child.attributes.link.decode("utf-8", "surrogateescape")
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
