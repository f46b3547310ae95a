"""The migration to feature level 3: build the inode index in bounded steps while the cluster serves.

The build is part of the replicated state, so it survives a restart or a leader change at any step.

Invariant: each indexed directory is in the queue, or all of its entries are indexed. A command indexes the paths that
it changes beforehand (`adopt`), so the ordinary index maintenance applies during the build too.

At feature level 2, a snapshot restore could give two files the same inode number. The index would turn them into hard
links, so both get new numbers. The old number is retired: a client that still uses it gets an error, never the other
file.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from dfs.master.state.tree.detached import trash_path
from dfs.master.state.tree.inodes import RETIRED, ROOT_INODE, InodeIndex
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.nodes import Directory, Node
from dfs.paths import join

STEP_MAX = 5_000  # entries indexed after each command, which takes about 15 ms
_PAGE: Final = 64
_SLOW_COST: Final = 10  # a path walk counts as this many entries


class IndexBuild:
    """The progress of the inode index build: directories still to scan, and the last trash entry that was queued."""

    def __init__(
        self, namespace: Namespace, queue: Iterable[int] = (ROOT_INODE,), after: str = "", trash_id: int = 0
    ) -> None:
        assert namespace.index is not None, "the index must exist before it is built"
        self._namespace = namespace
        self._index: InodeIndex = namespace.index
        self.queue = deque(queue)  # inodes of directories
        self.after = after  # the last name that was indexed in the first directory of the queue
        self.trash_id = trash_id
        self._budget = 0  # what is left of the current step
        namespace.adopt = self.adopt

    def adopt(self, parent: Directory, name: str, node: Node) -> None:
        """Add a directory entry to the inode index if it is missing.

        `parent` must already be indexed, and must not share its entries with a snapshot.
        """
        if self._index.has(node.inode, parent.inode, name):
            return
        if node.inode == ROOT_INODE or self._index.first(node.inode):
            self._retire(node.inode)
            node.inode = self._namespace.allocate_id()
        self._add(parent.inode, name, node)

    def _add(self, parent: int, name: str, node: Node) -> None:
        self._index.add(node.inode, parent, name)
        if isinstance(node, Directory):
            self.queue.append(node.inode)

    def _retire(self, inode: int) -> None:
        """Resolve a duplicate inode number: renumber the node indexed under it, and retire the number."""
        if inode == ROOT_INODE:
            return
        for path in self._namespace.paths_of(inode):
            resolved = self._namespace.force(path)
            node, parent = resolved.node, resolved.chain[-1].inode
            assert node is not None, "an indexed path does not exist"
            node.inode = self._namespace.allocate_id()
            self._index.remove(inode, parent, resolved.name)
            self._index.add(inode, RETIRED, "")
            self._add(parent, resolved.name, node)
            self._budget -= _SLOW_COST + (len(node.entries) if isinstance(node, Directory) else 0)
            for name, child in node.entries.items() if isinstance(node, Directory) else ():
                if self._index.has(child.inode, inode, name):
                    self._index.remove(child.inode, inode, name)
                    self._index.add(child.inode, node.inode, name)

    def step(self) -> bool:
        """Index up to about `STEP_MAX` entries; return whether the index is complete."""
        self._budget = STEP_MAX
        while self._budget > 0:
            if self.queue:
                cost = self._scan_page()  # renumbering charges the budget too
                self._budget -= cost
            elif (trash_id := self._namespace.trash.next_after(self.trash_id)) is not None:
                self.trash_id = trash_id
                self._namespace.force(trash_path(trash_id))
                self._budget -= _SLOW_COST
            else:
                self._namespace.adopt = None
                return True
        return False

    def _scan_page(self) -> int:
        """Index the next entries of the first directory in the queue; return the work budget used."""
        inode = self.queue[0]
        paths = self._namespace.paths_of(inode)  # none if the directory was renumbered, which queued it again
        directory = self._namespace.node_at(paths[0]) if paths else None
        entries, has_more = (
            directory.entries.page(self.after, _PAGE) if isinstance(directory, Directory) else ([], False)
        )
        for count, (name, node) in enumerate(entries):
            self.after = name
            if node.inode != ROOT_INODE and not self._index.first(node.inode):
                self._add(inode, name, node)
            elif not self._index.has(node.inode, inode, name):
                self._namespace.force(join(paths[0], name))  # a duplicate; renumbering invalidates this page
                return count + _SLOW_COST
        if not has_more:
            self.queue.popleft()
            self.after = ""
        return len(entries) + _SLOW_COST
