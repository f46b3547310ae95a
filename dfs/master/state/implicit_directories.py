"""The root of an object tree, and the implicit directories below it (dfs.net.messages.objects)."""

from dfs.errors import MISSING_ROOT, InvalidArgument, NotADirectory, NotFound
from dfs.master.state.levels import LEVEL_EMPTIED_DIRECTORIES
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.link_batch import LinkBatch
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net.attributes import Attributes, make_attributes, without_content_xattrs
from dfs.net.directory_keys import EMPTIED, IMPLICIT, USED, is_directory_key, is_stored
from dfs.paths import parent, shown, split


def require_root(parts: StateParts, path: str, root_depth: int) -> None:
    """Raise `NotFound` unless the first `root_depth` components of `path` are a directory."""
    names = split(path)
    if not 0 <= root_depth <= len(names):
        raise InvalidArgument(f"{shown(path)} has no root of {root_depth} components")
    root = "/" + "/".join(names[:root_depth])
    try:
        if isinstance(parts.find(root), Directory):
            return
    except NotFound, NotADirectory:
        pass
    raise NotFound(f"directory {shown(root)} does not exist", **{MISSING_ROOT: "yes"})


def mark_implicit(directories: list[Directory]) -> None:
    for directory in directories:
        directory.attributes = with_implicit(directory.attributes, is_implicit=True)


def with_implicit(old: Attributes, *, is_implicit: bool) -> Attributes:
    """Return a directory's attributes without content attributes, and with or without the implicit mark."""
    return _with_marks(without_content_xattrs(old), *([IMPLICIT] if is_implicit else []))


def without_implicit(old: Attributes) -> Attributes:
    """Return attributes that were set explicitly. They would be lost if their directory stayed implicit."""
    return _with_marks(old) if IMPLICIT in old.xattrs else old


def _with_marks(old: Attributes, *marks: tuple[str, bytes]) -> Attributes:
    xattrs = [xattr for xattr in old.xattrs if xattr not in (IMPLICIT, EMPTIED)]
    return make_attributes(old.mode, old.uid, old.gid, 0, b"", tuple(sorted([*xattrs, *marks])))


def is_key(node: Node) -> bool:
    if isinstance(node, File):
        return node.attributes.is_regular
    return is_directory_key(node.attributes.xattrs, is_empty=not len(node.entries))


class Pruner:
    """Removes the implicit directories that one command leaves empty."""

    def __init__(self, parts: StateParts, root_depth: int) -> None:
        self._parts, self._root_depth = parts, root_depth
        self._marks_emptied = parts.level >= LEVEL_EMPTIED_DIRECTORIES
        self.links: LinkBatch | None = None  # set while the command defers the update of other hard links

    def delete_key(self, resolved: ResolvedPath, *, skip_trash: bool) -> None:
        """Make a directory stop being a key. It is removed as soon as it is empty, unless someone relies on it."""
        node = resolved.node
        assert isinstance(node, Directory), "not a directory"
        if resolved.path in self._parts.keys.by_root:
            if self._marks_emptied and is_key(node):
                self._mark(resolved, EMPTIED)
            return
        parts, path = self._parts, resolved.path
        is_recorded = parts.namespace.has_timelines and parts.keeper.governs(path)
        is_removable = not len(node.entries) and not self._is_relied_on(path, node)
        if is_removable and not skip_trash and is_key(node) and parts.keeps_empty_directory(path, node):
            parts.namespace.move_to_trash(resolved, parts.now_us, parts.clock_ms)
            self.prune(parent(path))
        elif is_removable and is_recorded:
            parts.namespace.discard(resolved, parts.now_us)  # without the mark, so that its timeline keeps it
            self.prune(parent(path))
        else:
            self._mark(resolved, IMPLICIT)
            self.prune(path)

    def prune(self, path: str) -> None:
        """Remove the directory at `path` and its ancestors below the root, while they are empty and implicit.

        From feature level 4 on, an empty directory that stays is marked, so that it does not become a key.
        """
        parts = self._parts
        if (depth := len(split(path))) <= self._root_depth:
            return
        resolved = parts.namespace.force(path)
        for _ in range(depth - self._root_depth):
            path, node = resolved.path, resolved.node
            if not isinstance(node, Directory) or len(node.entries):
                return
            if IMPLICIT not in node.attributes.xattrs or self._is_relied_on(path, node):
                if self._marks_emptied and is_key(node) and not is_stored(node.attributes.xattrs):
                    self._mark(resolved, EMPTIED)
                return
            parts.namespace.discard(resolved, parts.now_us)
            resolved = resolved.parent()

    def _is_relied_on(self, path: str, node: Directory) -> bool:
        """Whether a directory has been watched or mounted, or has a quota, snapshot, access key or schedule."""
        parts = self._parts
        if USED in node.attributes.xattrs:
            return True
        if path in parts.quotas or parts.snapshots.first_below(path) is not None or path in parts.keys.by_root:
            return True
        return self._marks_emptied and bool(parts.schedules.of(node.inode))

    def _mark(self, resolved: ResolvedPath, mark: tuple[str, bytes]) -> None:
        node = resolved.node
        assert node is not None, "the path does not exist"
        node.attributes, node.ctime_us = _with_marks(without_content_xattrs(node.attributes), mark), self._parts.now_us
        self._parts.namespace.changed(resolved)
