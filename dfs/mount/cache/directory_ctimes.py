"""Detects that another client has changed a directory before a call of this mount did. No I/O.

The reply to a change has the ctime of each affected directory before and after the call. If the earlier one is not the
last ctime that this mount knows, another client has changed the directory in between. The mount's caches of that
directory are then *behind*. `Filesystem._mutate` removes it from `behind`, and invalidates them before it replies.
"""

from collections.abc import Iterable

from dfs.mount.cache.nodes import Node, Nodes
from dfs.net.parts import Kind


class DirectoryCtimes:
    """Collects the directories that are behind. It needs no lock: the kernel serializes the changes in a directory."""

    def __init__(self) -> None:
        self._nodes: Nodes | None = None
        self.behind: dict[int, Node] = {}  # by node ID

    def attach(self, nodes: Nodes) -> None:
        """Start observing. The client makes its first calls before the node table exists."""
        self._nodes = nodes

    def observe(self, ctimes: Iterable[tuple[int, int, int]]) -> None:
        """Take in (inode, ctime before, ctime after) for the directories of a call. An unknown ctime is 0."""
        if self._nodes is None:
            return
        for inode, before_us, after_us in ctimes:
            node = self._nodes.by_number(inode)
            if node is None or node.kind is not Kind.DIRECTORY:
                continue
            if not before_us or before_us != node.known_ctime_us:  # an unknown ctime may hide a change
                self.behind[node.id] = node
            node.known_ctime_us = after_us
