"""The invariants of the replicated state that span its trees and tables. Checking them takes O(state) time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from dfs.ids import ChunkHandle
from dfs.master.state import extents
from dfs.master.state.detached import detached_name, trash_path, unlinked_path
from dfs.master.state.extents import hole_size
from dfs.master.state.inline import on_servers
from dfs.master.state.inodes import DETACHED, RETIRED, InodeIndex
from dfs.master.state.namespace import walk
from dfs.master.state.nodes import Directory, EntryTable, File, Node, account
from dfs.master.state.parts import StateParts
from dfs.paths import ROOT, join

Contents = dict[tuple[int, int], tuple[int, bytes]]  # (inode, version) -> (size, extents)


def check_invariants(parts: StateParts) -> None:
    """Raise AssertionError unless each table is consistent, both internally and with the others."""
    seen: Contents = {}
    next_id = parts.namespace.next_id
    _check_tree(parts.namespace.root, next_id, seen)
    for trash_id, entry in parts.trash.items():
        assert entry.deleted_ms <= parts.clock_ms, f"trash entry {trash_id} was deleted in the future"
    for path, node in _detached_trees(parts):
        if isinstance(node, File):
            _check_file(path, node, next_id, seen)
        else:
            _check_tree(node, next_id, seen, path)
    for path, snapshot_dir in parts.snapshots.snapshot_dirs():
        assert isinstance(parts.namespace.find(path), Directory), f"{path} has snapshots but is a file"
        _check_tree(snapshot_dir.content, next_id, seen, f"{path}/.snapshot")
    for path, quota in sorted(parts.quotas.items()):
        assert parts.restore or isinstance(parts.namespace.find(path), Directory), f"{path} has a quota but is a file"
        assert min(quota) >= 0, f"{path} has the quota {quota}"
        assert any(quota), f"{path} has an empty quota"
    parts.trash.check_invariants()
    parts.unlinked.check_invariants()
    parts.snapshots.check_invariants()
    parts.sessions.check_invariants()
    parts.locks.check_invariants()
    for pending in parts.sharing.pending_copies.values():
        assert pending.table.sharers > 1, "an unshared entry table is being copied"
        names = [name for name, _ in pending.made.entries.items()]
        assert names == [name for name, _ in pending.table.items()][: len(names)], "a copy differs from its source"
    parts.tails.check_invariants()
    for tail in parts.tails.all():
        assert isinstance(parts.namespace.look(tail.path).node, File), f"the tail of {tail.path} belongs to no file"
        assert tail.handle not in parts.chunks, f"the open tail of {tail.path} is also in the chunk map"
    _check_chunks(parts)
    if parts.namespace.index is not None:
        _check_index(parts, parts.namespace.index)


def _detached_trees(parts: StateParts) -> Iterator[tuple[str, Node]]:
    yield from ((trash_path(number), entry.node) for number, entry in parts.trash.items())
    yield from ((unlinked_path(number), entry.node) for number, entry in parts.unlinked.items())


def _check_index(parts: StateParts, index: InodeIndex) -> None:
    """Assert that the inode index has one row per name, and that all hard links of a file have identical metadata."""
    rows = Counter(row for row in index.rows() if row.parent != RETIRED)
    expected = Counter((node.inode, DETACHED, detached_name(path)) for path, node in _detached_trees(parts))
    names: dict[int, list[tuple[str, Node]]] = {}
    stack = [(ROOT, parts.namespace.root), *_detached_trees(parts)]
    while stack:
        path, node = stack.pop()
        names.setdefault(node.inode, []).append((path, node))
        for name, child in node.entries.items() if isinstance(node, Directory) else ():
            expected[child.inode, node.inode, name] += 1
            stack.append((join(path, name), child))
    expiring = {
        (child.inode, node.inode, name)
        for tree in parts.unlinked.expired
        for node in walk(tree.node)
        if isinstance(node, Directory)
        for name, child in node.entries.items()
    }
    assert max(rows.values(), default=1) == 1, "the inode index has a duplicate row"
    assert not (surplus := rows.keys() - expected.keys() - expiring), f"the inode index has stale rows: {surplus}"
    if not parts.is_indexed:
        return
    assert not (missing := expected.keys() - rows.keys()), f"the inode index lacks rows: {missing}"
    for inode, found in names.items():
        (path, node), paths = found[0], {path for path, _ in found}
        assert set(parts.namespace.paths_of(inode)) == paths, f"inode {inode} does not resolve to {paths}"
        assert all(other == node for _, other in found), f"the names of inode {inode} differ: {found}"
        count = node.link_count if isinstance(node, File) else 1
        assert count == len(found) or (expiring and count > len(found)), f"{path}: link count {count}, names {paths}"
        assert len({parts.tails.at(name) for name in paths}) == 1, f"the tail of {path} lacks one of its names"


def _check_chunks(parts: StateParts) -> None:
    expected: dict[ChunkHandle, dict[int, int]] = {}
    trashed = (entry.node for _, entry in parts.trash.items())
    snapshots = (root for _, _, _, root in parts.snapshots.roots())
    copies = (pending.made for pending in parts.sharing.pending_copies.values())
    for file in _files_once(
        [parts.namespace.root, *trashed, *parts.unlinked_trees(), *snapshots, *copies, *parts.released]
    ):
        _check_content(parts, file)
        for handle in extents.handles(file.extents):
            levels = expected.setdefault(handle, {})
            levels[file.replication] = levels.get(file.replication, 0) + 1
    parts.chunks.check_invariants(expected)
    for handle, chunk in parts.chunks.chunks():
        assert all(server in parts.servers for server in on_servers(chunk.replicas.servers)), (
            f"{handle.hex()}: unknown server"
        )


def _files_once(trees: Iterable[Node]) -> Iterator[File]:
    """Yield all files, visiting directories shared with snapshots once, and assert their reference counts."""
    tables: dict[int, tuple[EntryTable[Node], int]] = {}
    stack = list(trees)
    while stack:
        node = stack.pop()
        if isinstance(node, File):
            yield node
            continue
        _, count = tables.get(id(node.entries), (node.entries, 0))
        tables[id(node.entries)] = node.entries, count + 1
        if not count:
            stack.extend(node.entries.nodes())
    for table, count in tables.values():
        assert table.sharers == count, f"a table counts {table.sharers} sharers, but {count} directories use it"


def _check_content(parts: StateParts, file: File) -> None:
    """Assert that a file's extents lie within their chunks and add up to its size."""
    _, found = extents.window(file.extents, file.size, 0, extents.EXTENTS_MAX)
    total = 0
    for handle, offset, length in found:
        total += length
        if handle == extents.HOLE:
            assert offset == 0 < length, f"inode {file.inode}: a hole [{offset}, +{length})"
            continue
        chunk = parts.chunks.view(handle)
        assert chunk is not None, f"inode {file.inode} uses unknown chunk {handle.hex()}"
        assert 0 <= offset < offset + length <= chunk.length, f"inode {file.inode}: an extent is not within its chunk"
    assert total == file.size, f"inode {file.inode}: size {file.size}, its extents add up to {total}"


def _check_tree(root: Directory, next_id: int, seen: Contents, path: str = ROOT) -> None:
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
                _check_file(join(where, name), node, next_id, seen)
        assert 0 < directory.inode < next_id, f"{where}: inode {directory.inode}, the counter is at {next_id}"
        for field in ("file_count", "directory_count", "size", "stored_size"):
            stored, counted = getattr(directory, field), getattr(actual, field)
            assert stored == counted, f"{where}: {field} is {stored}, its entries add up to {counted}"


def _check_file(path: str, file: File, next_id: int, seen: Contents) -> None:
    """Raise AssertionError unless a file's fields are valid and its (inode, version) identifies its content.

    Several files can have one inode: a file and its snapshots, or a restored file and the original that was moved away.
    If their versions are equal too, their content must be equal.
    """
    assert 0 < file.inode < next_id, f"{path}: inode {file.inode}, the counter is at {next_id}"
    assert 0 < file.version < next_id, f"{path}: version {file.version} of inode {file.inode}, next {next_id}"
    assert file.replication >= 1, f"{path}: replication {file.replication}"
    assert (file.size == 0) == (file.extents == b""), f"{path}: size {file.size} with {len(file.extents)} B of extents"
    assert file.hole_size == hole_size(file.extents), f"{path}: hole size {file.hole_size} does not match its extents"
    content = (file.size, file.extents)
    known = seen.setdefault((file.inode, file.version), content)
    assert known == content, f"{path}: version {file.version} of inode {file.inode} has two contents"
