"""Resolution of POSIX symbolic links.

An absolute link target starts at the root of the dfs namespace. A relative link in a snapshot resolves from its
location in the snapshot.
"""

import math
from typing import Final

from dfs.errors import LimitExceeded, LinkLoop, NotFound
from dfs.master.state.levels import LEVEL_INODES
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import OutsideRoot
from dfs.master.state.tree.nodes import Directory, Node
from dfs.paths import ROOT, SNAPSHOTS, decode_name, is_below, join, parent, shown
from dfs.rules.feature_level import LEVEL_WORK_BUDGET

LINKS_MAX: Final = 40  # per path resolution, as in Linux
HIDDEN_COMPONENTS_MAX: Final = 40_000

_UNNORMALIZED = frozenset({"", ".", ".."})  # components allowed in a link target but not in a normalized path


class LinkBudget:
    """Limits the components that must be resolved because of links or inodes, which a request's size does not show."""

    def __init__(self, level: int) -> None:
        self._left = HIDDEN_COMPONENTS_MAX if level >= LEVEL_WORK_BUDGET else math.inf

    def spend(self, component_count: int) -> None:
        self._left -= component_count
        if self._left < 0:
            raise LimitExceeded("the symbolic links of this request are too much work to resolve; use the real paths")


def follow(
    parts: StateParts, path: str, is_followed: bool = True, root: str = ROOT, budget: LinkBudget | None = None
) -> str:
    """Resolve the symbolic links in a normalized path. A link in the last component is followed if `is_followed`.

    A path that is not normalized, or that has no link, is returned unchanged; the handler reports any error in it.
    Raise `LinkLoop`, `NotFound` or `Overloaded` (the path leads through a tree that is being restored or recalled).

    Raise `OutsideRoot` before looking up a name that is neither below the directory `root` nor on the way to it.
    Raise `LimitExceeded` if the links spend `budget`, which the paths of one command share.
    """
    names, current, count = path.split("/")[:0:-1], ROOT, 0
    found: Node | None = parts.namespace.root
    if not _UNNORMALIZED.isdisjoint(names):
        return path
    if not (parts.restore or parts.sweeps or SNAPSHOTS in names) and is_below(path, root) and _is_plain(found, names):
        return path  # fast path: no component needs a check
    budget, up_count = budget or LinkBudget(parts.level), 0  # of the `..` in `names`
    while names:
        name = names.pop()
        if name in ("", "."):
            continue
        if name == "..":
            current, up_count = parent(current), up_count - 1
            budget.spend(current.count("/"))
            found = parts.find(current)
            continue
        if root != ROOT and not (is_below(join(current, name), root) or is_below(root, join(current, name))):
            raise OutsideRoot(path)
        parts.require_settled(join(current, name), is_shallow=True)
        child = _child(parts, current, found, name)
        link = child.attributes.link if child is not None and (is_followed or names) else b""
        if link or up_count:  # the result does not show that it depends on this entry
            parts.require_returned(join(current, name), is_shallow=True)
        if link:
            count += 1
            if count > LINKS_MAX:
                raise LinkLoop(
                    f"{shown(path)}: too many levels of symbolic links (more than {LINKS_MAX}); check for a loop"
                )
            target = decode_name(link) if parts.level >= LEVEL_INODES else link.decode("utf-8", "surrogateescape")
            names += target.split("/")[::-1]
            up_count = names.count("..")
            budget.spend(len(names))
            if target.startswith("/"):
                current, found = ROOT, parts.namespace.root
            continue
        if child is None and up_count:
            raise NotFound(f"{shown(path)} does not exist: there is no {shown(join(current, name))}")
        current, found = join(current, name), child
    if not is_below(current, root):
        raise OutsideRoot(path)
    return current if count else path


def _is_plain(node: Node | None, names: list[str]) -> bool:
    """Whether no symbolic link is at or above a path. `names` are its components in reverse order."""
    for name in reversed(names):
        if not isinstance(node, Directory):
            break
        node = node.entries.get(name)
    return node is None or not node.attributes.link


def _child(parts: StateParts, current: str, node: Node | None, name: str) -> Node | None:
    if not isinstance(node, Directory):
        return None
    if name == SNAPSHOTS:
        snapshot_dir = parts.snapshots.snapshot_dir(current)
        return None if snapshot_dir is None else snapshot_dir.content
    return node.entries.get(name)
