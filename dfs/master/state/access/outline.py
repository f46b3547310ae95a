"""What an access key sees of a directory that leads to its grants: an *outline*, with only the names on the way.

The ordinary handlers serve it, from a view of the state in which the outline takes the place of the directory. They
therefore cannot reveal another name, and its totals count only what the key may list.
"""

from dfs.errors import NotFound
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.master.state.operations.rights import LIST
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.nodes import Directory, Node, account, node_below
from dfs.net import messages as m
from dfs.paths import is_below, join, shown, split


def is_outlined(key: m.KeyRecord, request: m.Message, path: str) -> bool:
    """Whether a request for a resolved path is served from an outline."""
    if not key.grants.is_ancestor(path) or key.grants.rights_at(path) & LIST:
        return False
    rights = OPERATIONS[type(request)].rights
    return rights is not None and rights.on_ancestors is not None


def outline(parts: StateParts, key: m.KeyRecord, path: str, rights: int = LIST) -> Directory | None:
    """Return the outline of an ancestor, or None if no granted directory exists below it.

    A granted directory in which the key lacks `rights` is empty. The directories that are made up have the real inode,
    default attributes, and the time of the key's last change.
    """
    reach, names = Reach(parts, key.grants), split(path)
    granted = [it.path for it in key.grants.below(path) if reach.directory(it.path)]
    if not granted:
        return None

    def made_up(real: Node | None) -> Directory:
        assert real is not None, "an ancestor does not exist"
        return Directory(real.inode, key.changed_ms * 1000, key.changed_ms * 1000)

    real_top = node_below(parts.namespace.root, names)
    top = made_up(real_top)
    for target in granted:
        chain, real, current = [top], real_top, path
        for name in split(target)[len(names) :]:
            real, current = node_below(real, (name,)), join(current, name)
            if (child := chain[-1].entries.get(name)) is None:
                child = real if current == target and not rights & ~reach.rights_at(target) else made_up(real)
                assert child is not None, "a granted directory does not exist"
                chain[-1].entries.add(name, child)
                account(chain, child, 1)
            if child is real or not isinstance(child, Directory):
                break
            chain.append(child)
    return top


class OutlinedParts(StateParts):
    """A view of the state for one authorized read of an ancestor. It shares all tables with the state."""

    def __init__(self, parts: StateParts, key: m.KeyRecord, request: m.Message, path: str) -> None:
        declared = OPERATIONS[type(request)].rights
        assert declared is not None, "the request was not authorized"
        vars(self).update(vars(parts))
        self._path, self._outline = path, outline(parts, key, path, LIST | declared.needs(request)[0].rights)

    def find(self, path: str, *, is_browsing: bool = False) -> Node:
        if not is_below(self._path, path):
            return super().find(path, is_browsing=is_browsing)
        if self._outline is None:
            raise NotFound(f"{shown(self._path)} does not exist")
        return self._outline  # above the ancestor, a handler only checks for a directory
