"""The live directory tree, with exact usage totals in every directory.

A node stores neither its name nor its parent. Each operation walks its path from the root and updates the totals of the
directories that it passes. A rename is thus O(depth), a subtree in the trash needs no maintenance, and there are no
reference cycles.

The limits on path length and depth also apply to the contents of a directory that is moved. Each directory therefore
keeps an upper bound on the length and depth of the paths below it (`Directory.extend_bounds`). The bound grows when
entries are added but does not shrink when they are removed. It nearly always decides the check alone. Otherwise the
check scans the subdirectories whose bound is too high, and on success tightens their bounds to avoid a repeat scan. The
result depends only on the tree, never on the cached bounds, so all masters agree.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from dfs.errors import InvalidName, NotADirectory, NotFound, ReadOnly
from dfs.master.state.attributes import DIRECTORY_MODE, plain, with_replication
from dfs.master.state.extents import count as extent_count
from dfs.master.state.nodes import Directory, File, Node, account, name_size, node_below
from dfs.master.state.sharing import Sharing, take_totals
from dfs.net.parts import SYSTEM_XATTRS, FileStatus, Kind
from dfs.paths import PATH_DEPTH_MAX, PATH_SIZE_MAX, ROOT, SNAPSHOTS, SNAPSHOTS_MARK, join, split, split_snapshot

FIRST_ID = 2  # the first inode or version number to be allocated; the root has inode 1
_SHOWN_MAX = 200  # characters of a path in an error message


@dataclass(slots=True)
class ResolvedPath:
    """A resolved path: the directories from the root to the parent (`chain`), and the node at the path, if any.

    `missing` names the ancestors below the end of `chain` that do not exist yet. It is set only with `parents=True`.
    """

    path: str
    chain: list[Directory]
    missing: tuple[str, ...]
    name: str  # "" for the root
    node: Node | None

    @property
    def is_root(self) -> bool:
        return not self.chain


def shown(path: str) -> str:
    """Quote a path for an error message, truncating a long one."""
    return repr(path) if len(path) <= _SHOWN_MAX else f"{path[:_SHOWN_MAX]!r}…"


def walk(node: Node) -> Iterator[Node]:
    """Yield a node and its descendants, each directory before its entries, in the same order on every master."""
    stack = [node]
    while stack:
        node = stack.pop()
        yield node
        if isinstance(node, Directory):
            stack.extend(node.entries.nodes())


def files_below(node: Node) -> Iterator[File]:
    """Yield `node` if it is a file, or else all files below it."""
    return (found for found in walk(node) if isinstance(found, File))


def status_of(path: str, node: Node) -> FileStatus:
    return statuses_of(((path, node),))[0]


def statuses_of(entries: Iterable[tuple[str, Node]], *, with_xattrs: bool = False) -> tuple[FileStatus, ...]:
    """Return the status of each (path, node).

    This is the hot loop of directory listings. Spelling out the positional arguments in both branches takes a third
    less time than unpacking a tuple of the common ones.
    """
    found = []
    for path, node in entries:
        attrs, time_us = node.attributes, node.mtime_us
        xattrs = attrs.xattrs
        if xattrs and not with_xattrs:
            xattrs = tuple(xattr for xattr in xattrs if xattr[0].startswith(SYSTEM_XATTRS))
        if isinstance(node, File):
            size, goal = node.size, attrs.replication
            status = FileStatus(
                path,
                Kind.FILE,
                size or len(attrs.link),
                size * goal,
                time_us // 1000,
                node.inode,
                node.version,
                goal,
                extent_count(node.extents),
                0,
                0,
                attrs.mode,
                attrs.uid,
                attrs.gid,
                time_us,
                node.ctime_us,
                attrs.link,
                xattrs,
            )
        else:
            status = FileStatus(
                path,
                Kind.DIRECTORY,
                node.size,
                node.stored_size,
                time_us // 1000,
                node.inode,
                0,
                0,
                0,
                node.file_count,
                node.directory_count,
                attrs.mode,
                attrs.uid,
                attrs.gid,
                time_us,
                node.ctime_us,
                attrs.link,
                xattrs,
            )
        found.append(status)
    return tuple(found)


def check_changeable(path: str) -> None:
    """Raise `ReadOnly` if a path is a snapshot or inside one, and `InvalidName` if it is `.snapshot` itself."""
    in_snapshot = split_snapshot(path)
    if in_snapshot is None:
        return
    directory, inner = in_snapshot
    if not inner:
        raise InvalidName(
            f"{shown(path)}: the name {SNAPSHOTS!r} is reserved for the snapshots of {shown(directory)}; choose another"
        )
    if len(inner) == 1:
        raise ReadOnly(
            f"{shown(path)} is a snapshot and is read-only; remove it with `dfs snapshot rm`, or roll back to it with "
            "`dfs snapshot restore`"
        )
    raise ReadOnly(
        f"{shown(path)} is in a snapshot and is read-only; copy it out with `dfs cp`, or restore it with "
        "`dfs snapshot restore`"
    )


def descend(root: Directory, parts: Sequence[str], path: str) -> Node:
    """Return the node at components `parts` below `root`; raise `NotFound` or `NotADirectory`, citing `path`."""
    node: Node = root
    for name in parts:
        if isinstance(node, File):
            raise NotADirectory(f"{shown(path)}: the parent of {shown(name)} is a file")
        child = node.entries.get(name)
        if child is None:
            raise NotFound(f"{shown(path)} does not exist: there is no {shown(name)}")
        node = child
    return node


class Namespace:
    """The live directory tree. The methods that modify it assume that the caller has validated the operation.

    `sharing` copies a directory's entry table before a change if a snapshot shares the table.
    """

    def __init__(self, sharing: Sharing) -> None:
        self.sharing = sharing
        self.root = Directory(1, 0, 0)
        self.next_id = FIRST_ID  # one counter for inodes and versions, so that new content never reuses a version

    def allocate_id(self) -> int:
        self.next_id += 1
        return self.next_id - 1

    def locate(self, path: str, *, parents: bool = False) -> ResolvedPath:
        """Resolve a path for writing. Its directories are unshared from snapshots, so the result may be modified.

        Raise `InvalidName`, `ReadOnly` (inside a snapshot), `NotADirectory` (an ancestor is a file), `NotFound` (an
        ancestor is missing and `parents` is false) or `Overloaded` (a large directory is still being copied).
        """
        if SNAPSHOTS_MARK in path:
            check_changeable(path)
        return self.look(path, parents=parents, is_to_change=True)

    def look(self, path: str, *, parents: bool = False, is_to_change: bool = False) -> ResolvedPath:
        """Resolve a path for reading. Only `locate` passes `is_to_change`."""
        parts = split(path)
        if not parts:
            return ResolvedPath(path, [], (), "", self.root)
        directory = self.root
        chain = [directory]
        for index, name in enumerate(parts[:-1]):
            if is_to_change and directory.entries.sharers > 1:
                self.sharing.unshare(directory)
            child = directory.entries.get(name)
            if child is None:
                if parents:
                    return ResolvedPath(path, chain, parts[index:-1], parts[-1], None)
                raise NotFound(f"{shown(path)}: directory {shown('/' + '/'.join(parts[: index + 1]))} does not exist")
            if isinstance(child, File):
                raise NotADirectory(f"{shown(path)}: {shown('/' + '/'.join(parts[: index + 1]))} is a file")
            directory = child
            chain.append(directory)
        if is_to_change and directory.entries.sharers > 1:
            self.sharing.unshare(directory)
        return ResolvedPath(path, chain, (), parts[-1], directory.entries.get(parts[-1]))

    def find(self, path: str) -> Node:
        """Return the node at a path, for reading only; raise `NotFound`, `NotADirectory` or `InvalidName`."""
        node = node_below(self.root, split(path))
        if node is None:
            self.look(path)  # raises a more specific error if an ancestor is the problem
            raise NotFound(f"{shown(path)} does not exist")
        return node

    def link(self, resolved: ResolvedPath, node: Node, now_us: int) -> None:
        """Insert `node` at a vacant path. Missing ancestors are created with the node's owner and group."""
        for name in resolved.missing:
            attributes = plain(DIRECTORY_MODE, node.attributes.uid, node.attributes.gid, 0)
            directory = Directory(self.allocate_id(), now_us, now_us, attributes)
            self._link(resolved, name, directory, now_us)
            resolved.chain.append(directory)
        resolved.missing = ()
        self._link(resolved, resolved.name, node, now_us)
        resolved.node = node

    def _link(self, resolved: ResolvedPath, name: str, node: Node, now_us: int) -> None:
        chain = resolved.chain
        chain[-1].entries.add(name, node)
        chain[-1].entries_changed(now_us)
        account(chain, node, 1)
        if chain[-1].extend_bounds(name, node):
            self.propagate_bounds(resolved)

    def propagate_bounds(self, resolved: ResolvedPath) -> None:
        """Propagate the parent directory's path length and depth bounds up to the root."""
        names, chain = split(resolved.path), resolved.chain
        for index in range(len(chain) - 2, -1, -1):
            if not chain[index].extend_bounds(names[index], chain[index + 1]):
                return

    def unlink(self, resolved: ResolvedPath, now_us: int) -> Node:
        """Remove and return the node at a path other than the root."""
        node = resolved.node
        assert node is not None, "nothing to unlink"
        resolved.chain[-1].entries.remove(resolved.name)
        resolved.chain[-1].entries_changed(now_us)
        account(resolved.chain, node, -1)
        resolved.node = None
        return node

    def create_file(self, resolved: ResolvedPath, file: File, now_us: int) -> None:
        """Insert a new file at a vacant path and allocate its inode number, which is also its first version."""
        self.link(resolved, file, now_us)
        file.inode = file.version = self.allocate_id()

    def set_content(self, resolved: ResolvedPath, content: File) -> File:
        """Replace a file's extents, attributes and times with those of `content`, keeping its inode.

        Return a detached file that holds the old content.
        """
        file = resolved.node
        assert isinstance(file, File), "only a file has content"
        old = File(file.inode, file.version, file.mtime_us, file.ctime_us, file.attributes, file.size, file.extents)
        account(resolved.chain, old, -1)
        file.extents, file.size = content.extents, content.size
        file.attributes, file.version = content.attributes, self.allocate_id()
        file.mtime_us, file.ctime_us = content.mtime_us, content.ctime_us
        account(resolved.chain, file, 1)
        return old

    def set_replication(self, resolved: ResolvedPath, replication: int) -> None:
        """Set the replication factor of all files at or below a path, and update the stored size totals."""
        node = resolved.node
        assert node is not None, "the path does not exist"
        before = node.stored_size if isinstance(node, Directory) else node.size * node.replication
        for found in walk(node):
            if isinstance(found, File):
                found.attributes = with_replication(found.attributes, replication)
            else:
                found.stored_size = found.size * replication
        for directory in resolved.chain:
            directory.stored_size += node.size * replication - before

    def copy(self, source: Node, now_us: int) -> Node:
        """Return a detached copy of a subtree, with the same extents but new inodes and versions."""
        made = self._clone(source, now_us)
        todo = [(source, made)]
        while todo:
            node, clone = todo.pop()
            if isinstance(node, Directory) and isinstance(clone, Directory):
                for name, child in node.entries.items():
                    cloned_child = self._clone(child, now_us)
                    clone.entries.add(name, cloned_child)
                    if isinstance(child, Directory):
                        todo.append((child, cloned_child))
        return made

    def _clone(self, node: Node, now_us: int) -> Node:
        inode = self.allocate_id()
        if isinstance(node, File):
            return File(inode, inode, now_us, now_us, node.attributes, node.size, node.extents)
        clone = Directory(inode, now_us, now_us, node.attributes)
        take_totals(clone, node)
        return clone


Contents = dict[tuple[int, int], tuple[int, bytes]]  # (inode, version) -> (size, extents)


def check_tree(root: Directory, next_id: int, seen: Contents, path: str = ROOT) -> None:
    """Raise AssertionError unless a tree's totals, entry order and IDs are valid; add its files to `seen`."""
    order: list[tuple[str, Directory]] = [(path, root)]
    for where, directory in order:
        for name, node in directory.entries.items():
            if isinstance(node, Directory):
                order.append((join(where, name), node))
    for where, directory in reversed(order):
        directory.entries.check_invariants()
        actual = Directory(directory.inode, 0, 0)
        for name, node in directory.entries.items():
            account((actual,), node, 1)
            assert not directory.extend_bounds(name, node), f"{join(where, name)} exceeds its directory's path bounds"
            if isinstance(node, File):
                check_file(join(where, name), node, next_id, seen)
        assert 0 < directory.inode < next_id, f"{where}: inode {directory.inode}, the counter is at {next_id}"
        for field in ("file_count", "directory_count", "size", "stored_size"):
            stored, counted = getattr(directory, field), getattr(actual, field)
            assert stored == counted, f"{where}: {field} is {stored}, its entries add up to {counted}"


def check_file(path: str, file: File, next_id: int, seen: Contents) -> None:
    """Raise AssertionError unless a file's fields are valid and its (inode, version) identifies its content.

    Several files can have one inode: a file and its snapshots, or a restored file and the original that was moved away.
    If their versions are equal too, their content must be equal.
    """
    assert 0 < file.inode < next_id, f"{path}: inode {file.inode}, the counter is at {next_id}"
    assert file.inode <= file.version < next_id, f"{path}: version {file.version} of inode {file.inode}, next {next_id}"
    assert file.replication >= 1, f"{path}: replication {file.replication}"
    assert (file.size == 0) == (file.extents == b""), f"{path}: size {file.size} with {len(file.extents)} B of extents"
    content = (file.size, file.extents)
    known = seen.setdefault((file.inode, file.version), content)
    assert known == content, f"{path}: version {file.version} of inode {file.inode} has two contents"


def check_names(path: str, node: Node) -> None:
    """Raise `InvalidName` if placing `node` at `path` would make a descendant's path too long or too deep."""
    if not isinstance(node, Directory):
        return
    depth = PATH_DEPTH_MAX - len(split(path))
    size = PATH_SIZE_MAX - (0 if path == ROOT else len(path.encode()))
    if not _fits(node, depth, size):
        raise InvalidName(
            f"paths below {shown(path)} would exceed the limit of {PATH_SIZE_MAX} bytes or {PATH_DEPTH_MAX} "
            "components; choose a shorter destination, or shorten the names in the directory"
        )


def _fits(top: Directory, depth: int, size: int) -> bool:
    """Whether all paths below `top` have at most `depth` components and `size` bytes, including each leading slash."""
    seen: list[tuple[Directory, int, int]] = []
    stack = [(top, depth, size)]
    while stack:
        directory, depth, size = stack.pop()
        if directory.reach_depth <= depth and directory.reach_size <= size:
            continue
        if len(directory.entries) and (depth < 1 or directory.entries.has_name_over(size - 1)):
            return False
        seen.append((directory, depth, size))
        stack.extend((child, depth - 1, size - 1 - name_size(name)) for name, child in directory.directories())
    for directory, depth, size in seen:
        directory.reach_depth, directory.reach_size = min(directory.reach_depth, depth), min(directory.reach_size, size)
    return True
