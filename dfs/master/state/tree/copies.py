"""The nodes that `Copy` and `CopyStep` create: new inodes with the extents of their sources.

An ordinary copy has the current time, inherits from its directory, and makes each name a separate file. A preserving
copy keeps the modification times, the attributes and the hard links among the names that one command copies. The ctime
and the revision of a copy are always new, because caches and lifecycle rules rely on them.
"""

from collections.abc import Mapping
from functools import cache

from msgspec.structs import replace

from dfs.errors import InvalidName
from dfs.master.state.tree.file_walk import has_history, has_old_versions, visible_in, without_history
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.nodes import Directory, File, Node, account
from dfs.master.state.tree.sharing import take_totals
from dfs.net.attributes import NO_INHERITANCE, copied, copied_onto, with_stamp
from dfs.paths import SNAPSHOTS_MARK
from dfs.rules.inheritance import Inheritance


def is_linked(node: Node) -> bool:
    return isinstance(node, File) and node.link_count > 1


def without_histories(tree: Node) -> Node:
    """Return a read-only view of a tree that lacks the old versions of its versioned directories.

    Raise `InvalidName` for a part of a history. In the live tree, its names would collide with those of new versions.
    """
    order = [tree] if isinstance(tree, Directory) else []
    for directory in order:
        if has_old_versions(directory):
            raise InvalidName("old file versions can be copied only one at a time; see `dfs versions restore`")
        order += [child for _, child in without_history(directory, directory.directories())]
    views: dict[int, Node] = {}
    for directory in reversed(order) if any(map(has_history, order)) else ():
        views[id(directory)] = visible_part(directory, views)
    return views.get(id(tree), tree)


def visible_part(directory: Directory, views: Mapping[int, Node]) -> Directory:
    """Return a read-only view of a directory without its history. `views` replaces entries, by their `id`."""
    view = Directory(directory.inode, directory.mtime_us, directory.ctime_us, directory.attributes)
    view.mtime_rest_ns = directory.mtime_rest_ns
    for name, entry in visible_in(directory, ""):
        view.entries.add(name, node := views.get(id(entry), entry))
        view.extend_bounds(name, node)
        account((view,), node, 1)
    return view


class Copier:
    """Makes detached copies of nodes at or below `source`. The caller references their chunks, and links them."""

    def __init__(self, namespace: Namespace, source: str, parent: Inheritance, now_us: int, *, preserve: bool) -> None:
        self._namespace, self._now_us, self.preserve = namespace, now_us, preserve
        self._parent = inherited = NO_INHERITANCE if preserve else parent
        self._file_attributes = cache(
            lambda own: copied(inherited, with_stamp(own, None) if namespace.has_versions else own)
        )
        self._spans_snapshots = source.endswith(SNAPSHOTS_MARK)
        self._names: dict[str, list[File]] = {}  # the copies of the files with hard links, by `identity`

    def identity(self, path: str, file: Node) -> str:
        """Return what the hard links of a file have in common. In different snapshots, an inode is different files."""
        return f"{path.partition('/')[0] if self._spans_snapshots else ''}/{file.inode}"

    def content(self, file: File, inode: int = 0) -> File:
        """Return a copy of a file with the given inode number."""
        attributes, now_us = self._file_attributes(file.attributes), self._now_us
        mtime_us, rest_ns = (file.mtime_us, file.mtime_rest_ns) if self.preserve else (now_us, 0)
        return File(inode, inode, mtime_us, now_us, attributes, file.size, file.extents, rest_ns, 1, file.hole_size)

    def replacement(self, file: File, target: Node) -> File:
        """Return a copy of a file that replaces `target`. Unless it is preserving, it has the target's permissions."""
        made = self.content(file)
        if not self.preserve and file.attributes.is_regular and target.attributes.is_regular:
            own = made.attributes
            made.attributes = copied_onto(target.attributes, replace(own, mode=file.attributes.mode))
        return made

    def entry(self, path: str, node: Node) -> Node:
        """Return a copy of the file, or of the directory without its entries, at a path relative to `source`."""
        allocate_id = self._namespace.allocate_id
        if isinstance(node, Directory):
            made = Directory(allocate_id(), self._now_us, self._now_us, copied(self._parent, node.attributes))
            if self.preserve:
                made.mtime_us, made.mtime_rest_ns = node.mtime_us, node.mtime_rest_ns
            return made
        if not (self.preserve and is_linked(node)):
            return self.content(node, allocate_id())
        names = self._names.setdefault(self.identity(path, node), [])
        names.append(self.content(node, names[0].inode if names else allocate_id()))
        return names[-1]

    def count_links(self) -> None:
        """Set the link counts of the files that `entry` has returned. Call this after their last name."""
        for names in self._names.values():
            self._namespace.has_hard_links |= len(names) > 1
            for file in names:
                file.link_count = len(names)
        self._names.clear()

    def tree(self, source: Node) -> Node:
        """Return a copy of the whole source, whose descendants are in the inode index."""
        index, made = self._namespace.index, self.entry("", source)
        todo = [("", source, made)]
        while todo:
            prefix, node, copy = todo.pop()
            if isinstance(node, Directory) and isinstance(copy, Directory):
                take_totals(copy, node)
                for name, child in node.entries.items():
                    child_copy = self.entry(prefix + name, child)
                    copy.entries.add(name, child_copy)
                    if index is not None:
                        index.add(child_copy.inode, copy.inode, name)
                    if isinstance(child, Directory):
                        todo.append((f"{prefix}{name}/", child, child_copy))
        self.count_links()
        return made
