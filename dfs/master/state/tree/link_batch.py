"""Add and remove many hard links in one command, and update the other names of each file only once."""

from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.namespace import Namespace, ResolvedPath
from dfs.master.state.tree.nodes import File


class LinkBatch:
    """Paths are located without their aliases. Until `finish`, a link count only shows if other names may exist."""

    def __init__(self, namespace: Namespace, now_us: int) -> None:
        self._namespace, self._now_us = namespace, now_us
        self._counts: dict[int, int] = {}  # of names, by inode
        self._live_counts: dict[int, int] = {}  # of the files that were passed to `is_spare`
        self.alias_count = 0  # names that `is_spare` has resolved, and that `finish` updates
        self._changed: dict[int, None] = {}  # inodes, in order

    def count(self, name: ResolvedPath) -> int:
        """Return the number of names of a file. Raise like `Namespace.locate`, so call this before any change."""
        assert name.node is not None, "the path does not exist"
        if name.node.inode not in self._counts:
            self._counts[name.node.inode] = 1 + len(self._namespace.locate(name.path).aliases)
        return self._counts[name.node.inode]

    def add(self, source: ResolvedPath, target: ResolvedPath) -> None:
        """Make the vacant path `target` a hard link to the file at `source`."""
        file = source.node
        assert isinstance(file, File), "only a file can have hard links"
        file.link_count = self._counts[file.inode] = self.count(source) + 1
        self._namespace.link(target, self._namespace.sharing.clone_file(file), self._now_us)
        self._namespace.has_hard_links, self._changed[file.inode] = True, None

    def discard(self, name: ResolvedPath) -> None:
        """Remove a name of a file, as `Namespace.discard` does."""
        namespace, file, count = self._namespace, name.node, self.count(name)
        assert isinstance(file, File), "only a file can have hard links"
        if count > 1 and namespace.has_other_live_path(file.inode, name.path):
            namespace.sharing.release(namespace.unlink(name, self._now_us))
            self._counts[file.inode], self._changed[file.inode] = count - 1, None
        else:
            namespace.discard(name, self._now_us)

    def is_spare(self, name: ResolvedPath) -> bool:
        """Whether a live name is one of several. Until `finish`, only `release` may change their number."""
        if not isinstance(file := name.node, File) or file.link_count == 1:
            return False
        if file.inode not in self._live_counts:
            aliases = self._namespace.locate(name.path).aliases
            self._live_counts[file.inode] = 1 + sum(not is_detached(it.path) for it in aliases)
            self.alias_count += len(aliases)
        elif file.inode in self._changed:
            file.ctime_us = self._now_us  # for its copy in the trash
        return self._live_counts[file.inode] > 1

    def release(self, name: ResolvedPath) -> None:
        """Remove a name for which `is_spare` is true."""
        self._namespace.sharing.release(file := self._namespace.unlink(name, self._now_us))
        self._live_counts[file.inode] -= 1
        self._changed[file.inode] = None

    def finish(self) -> None:
        for inode in self._changed:
            if (path := self._namespace.path_of(inode)) is not None:
                name = self._namespace.force(path)
                assert name.node is not None, "an indexed path does not exist"
                name.node.ctime_us = self._now_us
                self._namespace.changed(name)
        self._counts, self._live_counts, self._changed = {}, {}, {}
