"""Notices from the ctime of a directory that another client has changed it before a call of this mount. No I/O."""

from collections.abc import Iterable

from dfs.mount.cache.nodes import Node, Nodes
from dfs.net.parts import Kind


class DirectoryCtimes:
    """Thread-safe, because the kernel makes one change in a directory at a time.

    `behind` has the directories, by node ID, whose caches must catch up before the current request is answered.
    """

    def __init__(self) -> None:
        self._nodes: Nodes | None = None
        self.behind: dict[int, Node] = {}

    def attach(self, nodes: Nodes) -> None:
        self._nodes = nodes

    def observe(self, ctimes: Iterable[tuple[int, int, int]]) -> None:
        """Take in (inode, ctime before, ctime after) for the directories of a call. An unknown ctime is 0."""
        for inode, before, after in ctimes:
            if self._nodes is not None and (node := self._nodes.by_number(inode)) and node.kind is Kind.DIRECTORY:
                if not before or before != node.known_ctime_us:
                    self.behind[node.id] = node
                node.known_ctime_us = after
