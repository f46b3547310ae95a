"""The root of an object tree, and the implicit directories below it (dfs.net.messages.objects)."""

from __future__ import annotations

from typing import Final

from dfs.errors import MISSING_ROOT, InvalidArgument, NotADirectory, NotFound
from dfs.master.state.attributes import Attributes, make_attributes, without_content_xattrs
from dfs.master.state.nodes import Directory
from dfs.master.state.parts import StateParts
from dfs.paths import parent, shown, split

IMPLICIT: Final = ("system.dfs.implicit", b"")  # the extended attribute of an implicit directory


def require_root(parts: StateParts, path: str, root_depth: int) -> None:
    """Raise `NotFound` unless the first `root_depth` components of `path` are a directory."""
    names = split(path)
    if not 0 <= root_depth <= len(names):
        raise InvalidArgument(f"{shown(path)} has no root of {root_depth} components")
    root = "/" + "/".join(names[:root_depth])
    try:
        if isinstance(parts.find(root), Directory):
            return
    except (NotFound, NotADirectory):
        pass
    raise NotFound(f"directory {shown(root)} does not exist", **{MISSING_ROOT: "yes"})


def mark_implicit(directories: list[Directory]) -> None:
    for directory in directories:
        directory.attributes = with_implicit(directory.attributes, is_implicit=True)


def with_implicit(old: Attributes, *, is_implicit: bool) -> Attributes:
    """Return a directory's attributes without content attributes, and with or without the implicit mark."""
    xattrs = [xattr for xattr in without_content_xattrs(old).xattrs if xattr != IMPLICIT]
    xattrs += [IMPLICIT] if is_implicit else []
    return make_attributes(old.mode, old.uid, old.gid, 0, b"", tuple(sorted(xattrs)))


class Pruner:
    """Removes empty implicit directories during one command."""

    def __init__(self, parts: StateParts, root_depth: int) -> None:
        self._parts, self._root_depth = parts, root_depth
        self._key_roots: frozenset[str] | None = None

    def prune(self, path: str) -> None:
        """Remove the directory at `path` and its ancestors below the root, while they are empty and implicit.

        A directory with a quota, a snapshot or an access key stays, because someone relies on it.
        """
        parts = self._parts
        while len(split(path)) > self._root_depth:
            resolved = parts.namespace.force(path)
            node = resolved.node
            if not isinstance(node, Directory) or len(node.entries) or IMPLICIT not in node.attributes.xattrs:
                return
            if path in parts.quotas or parts.snapshots.first_below(path) is not None or self.is_key_root(path):
                return
            parts.namespace.discard(resolved, parts.now_us)
            path = parent(path)

    def is_key_root(self, path: str) -> bool:
        if self._key_roots is None:
            self._key_roots = frozenset(key.root for key in self._parts.keys)
        return path in self._key_roots
