"""The ctimes of the directories in which a mutation works, for its `VersionedReply`. Nothing here fails."""

from typing import NamedTuple

from dfs.master.state.operations.declarations import COMMANDS
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net import messages as m
from dfs.paths import INODE_MARK, ROOT


class StartDirectory(NamedTuple):
    """A directory at which a path of a request starts, before the request is applied."""

    inode: int
    names: tuple[str, ...]
    ctime_us: int

    def ctimes(self, parts: StateParts) -> tuple[int, int, int]:
        """Return the inode, its earlier ctime, and its current one; 0 if it is no longer at its path."""
        node = node_below(parts.namespace.root, self.names)
        return self.inode, self.ctime_us, node.ctime_us if node is not None and node.inode == self.inode else 0


def start_directories(parts: StateParts, command: m.Mutation, key: m.KeyRecord | None) -> list[StartDirectory]:
    """Return the live directories at which the inode paths of a mutation start, as far as its key can see them."""
    found: dict[int, StartDirectory] = {}
    for field in COMMANDS[type(command)].paths if parts.is_indexed else ():
        requested = getattr(command, field)
        if not isinstance(requested, str) or not requested.startswith(INODE_MARK):
            continue
        digits = requested[len(INODE_MARK) :].partition("/")[0]
        if not (digits.isascii() and digits.isdigit() and len(digits) < 20) or (inode := int(digits)) in found:
            continue
        path = (parts.namespace if key is None else Reach(parts, key.grants)).path_of(inode)
        if path is not None and path.startswith(ROOT):
            names = tuple(components(path))
            if isinstance(node := node_below(parts.namespace.root, names), Directory) and node.inode == inode:
                found[inode] = StartDirectory(inode, names, node.ctime_us)
    return list(found.values())
