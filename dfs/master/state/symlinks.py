"""Symbolic links: where a path leads when the links on its way are followed, as POSIX has it.

The masters follow links, so clients of every release read through them, and a path leads to one place at one moment.
Only paths of calls are followed here; a handler sees paths without links, but for that of `Undelete`: a path of the
past. An absolute link begins at the root of the file system, and one in a snapshot leads through the snapshot as long
as it is relative.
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

LINKS_MAX: Final = 40  # on the way of one path, as in Linux

# Paths by the field of a message: whether a link at their end is followed, too. A text names the field that says no.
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
_NO_STORED = frozenset({"", ".", ".."})  # components that a link may have, and a stored path has not
MessageT = TypeVar("MessageT", bound=m.Message)


def followed(parts: StateParts, message: MessageT) -> MessageT:
    """Return a message with the paths that its paths lead to; raise `LinkLoop` or `NotFound`."""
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
    """Return one of many files with the path that its path leads to."""
    try:
        return msgspec.structs.replace(file, path=follow(parts, file.path))
    except (LinkLoop, NotFound):
        if isinstance(message, m.CommitTogether):
            raise
        return file  # its handler refuses this one, and the others go on


def follow(parts: StateParts, path: str, is_followed: bool = True) -> str:
    """Return where a stored path leads; a link at its end is followed if `is_followed`.

    A path that is no stored one, or leads through what is no directory, comes back as it is: its handler refuses it.
    """
    names, place, count = path.split("/")[:0:-1], ROOT, 0
    found: Node | None = parts.namespace.root
    if not _NO_STORED.isdisjoint(names):
        return path
    while names:
        name = names.pop()
        if name in ("", "."):
            continue
        if name == "..":
            place = parent(place)
            found = parts.find(place)
            continue
        child = _child(parts, place, found, name)
        if isinstance(child, File) and child.attributes.link and (is_followed or names):
            count += 1
            if count > LINKS_MAX:
                raise LinkLoop(
                    f"{shown(path)} leads through more than {LINKS_MAX} symbolic links; do they name each other?"
                )
            target = child.attributes.link.decode("utf-8", "surrogateescape")
            names += target.split("/")[::-1]
            if target.startswith("/"):
                place, found = ROOT, parts.namespace.root
            continue
        if child is None and ".." in names:
            raise NotFound(f"{shown(path)} does not exist: there is no {shown(join(place, name))}")
        place, found = join(place, name), child
    return place if count else path


def _child(parts: StateParts, place: str, node: Node | None, name: str) -> Node | None:
    if not isinstance(node, Directory):
        return None
    if name == SNAPSHOTS:
        shelf = parts.snapshots.shelf(place)
        return None if shelf is None else shelf.content
    return node.entries.get(name)
