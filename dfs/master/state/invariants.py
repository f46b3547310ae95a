"""The invariant check: each table's own invariants, and those that span trees and tables. It takes O(state) time."""

from collections import Counter
from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from dfs.master.state.content import extents
from dfs.master.state.content.inline import on_servers
from dfs.master.state.parts import BOUND_TABLES, StateParts
from dfs.master.state.tree.detached import detached_name, trash_path, unlinked_path
from dfs.master.state.tree.inodes import DETACHED, RETIRED, InodeIndex
from dfs.master.state.tree.namespace import walk
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node, account
from dfs.master.state.tree.share_counts import ShareCounts
from dfs.master.state.versions.roots import history_of
from dfs.net.attributes import with_stamps_of
from dfs.paths import ROOT, join
from dfs.rules.ids import ChunkHandle

Contents = dict[tuple[int, int], tuple[int, int]]  # (inode, revision) -> (size, hole size)


def check_invariants(parts: StateParts) -> None:
    """Raise AssertionError unless each table is consistent, both internally and with the others."""
    checks = {(entry.table.check_invariants, entry.fields): entry for entry in BOUND_TABLES}  # tables may share one
    for entry in checks.values():
        entry.table.check_invariants(entry.owner(parts))
    seen: Contents = {}
    next_id = parts.namespace.next_id
    _check_tree(parts.namespace.root, next_id, seen)
    for trash_id, trashed in parts.trash.items():
        assert trashed.deleted_ms <= parts.clock_ms, f"trash entry {trash_id} was deleted in the future"
    for path, node in _detached_trees(parts):
        if isinstance(node, File):
            _check_file(path, node, next_id, seen)
        else:
            _check_tree(node, next_id, seen, path)
    for path, snapshot_dir in parts.snapshots.snapshot_dirs():
        assert isinstance(parts.namespace.find(path), Directory), f"{path} has snapshots but is a file"
        _check_tree(snapshot_dir.content, next_id, seen, f"{path}/.snapshot")
    for path in sorted(parts.quotas):
        assert parts.restore or isinstance(parts.namespace.find(path), Directory), f"{path} has a quota but is a file"
    for path in parts.delegates.holders:
        assert isinstance(parts.namespace.find(path), Directory), f"{path} is delegated but is a file"
    for path in parts.versioned:
        assert history_of(parts.namespace.find(path)) is not None, f"{path} is versioned but has no history"
    _check_schedules(parts)
    for pending in parts.sharing.pending_copies.values():
        assert pending.table.sharers > 1, "an unshared entry table is being copied"
        names = [name for name, _ in pending.made.entries.items()]
        assert names == [name for name, _ in pending.table.items()][: len(names)], "a copy differs from its source"
    for tail in parts.tails.all():
        assert isinstance(parts.namespace.look(tail.path).node, File), f"the tail of {tail.path} belongs to no file"
        assert tail.handle not in parts.chunks, f"the open tail of {tail.path} is also in the chunk map"
    _check_chunks(parts)
    if parts.namespace.index is not None:
        _check_index(parts, parts.namespace.index)


def _check_schedules(parts: StateParts) -> None:
    for schedule in parts.schedules:
        snapshot_dir = parts.snapshots.snapshot_dir(parts.namespace.path_of(schedule.inode) or "")
        missing = set(schedule.names).difference(snapshot_dir.created_ms if snapshot_dir is not None else ())
        assert not missing, f"the schedule of inode {schedule.inode} lists snapshots that do not exist: {missing}"


def _detached_trees(parts: StateParts) -> Iterator[tuple[str, Node]]:
    yield from ((trash_path(number), entry.node) for number, entry in parts.trash.items())
    yield from ((unlinked_path(number), entry.node) for number, entry in parts.unlinked.items())


def _check_index(parts: StateParts, index: InodeIndex) -> None:
    """Assert that the inode index has one row per name, and that all hard links of a file have identical metadata."""
    rows = {row for row in index.rows() if row.parent != RETIRED}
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
    assert not (surplus := rows - expected.keys() - expiring), f"the inode index has stale rows: {surplus}"
    if not parts.is_indexed:
        return
    assert not (missing := expected.keys() - rows), f"the inode index lacks rows: {missing}"
    for inode, found in names.items():
        (path, node), paths = found[0], {path for path, _ in found}
        assert set(parts.namespace.paths_of(inode)) == paths, f"inode {inode} does not resolve to {paths}"
        assert all(_is_same_inode(parts, node, it) for _, it in found), f"the names of inode {inode} differ: {found}"
        count = node.link_count if isinstance(node, File) else 1
        assert count == len(found) or (expiring and count > len(found)), f"{path}: link count {count}, names {paths}"
        assert len({parts.tails.at(name) for name in paths}) == 1, f"the tail of {path} lacks one of its names"


def _is_same_inode(parts: StateParts, node: Node, other: Node) -> bool:
    if parts.sharing.stamps_names and isinstance(other, File):
        other = replace(other, attributes=with_stamps_of(other.attributes, node.attributes))
    return other == node


def _check_chunks(parts: StateParts) -> None:
    expected: dict[ChunkHandle, dict[int, int]] = {}
    trashed = (entry.node for _, entry in parts.trash.items())
    snapshots = (root for _, _, _, root in parts.snapshots.roots())
    copies = (pending.made for pending in parts.sharing.pending_copies.values())
    roots: list[tuple[bytes, int]] = []
    lists = [(f"page {p.number}", p.records, p.size, p.replication) for p in parts.chunks.pages.values() if p.records]
    for file in _files_once(
        [parts.namespace.root, *trashed, *parts.unlinked_trees(), *snapshots, *copies, *parts.released],
        parts.sharing.counts,
    ):
        if extents.is_paged(file.extents):
            roots.append((file.extents, file.replication))
            root = parts.chunks.pages.root(file.extents, file.size)
            assert (root.size, root.count) == (file.size, extents.count(file.extents)), f"inode {file.inode}: bad root"
            is_released = any(node is file for node in parts.released)  # such a record has no hole size
            assert is_released or file.hole_size == root.hole_size, f"inode {file.inode}: wrong hole size"
        else:
            lists.append((f"inode {file.inode}", file.extents, file.size, file.replication))
    parts.chunks.pages.check_references(roots)
    for owner, packed, size, replication in lists:
        _check_content(parts, owner, packed, size)
        for handle in extents.handles(packed):
            levels = expected.setdefault(handle, {})
            levels[replication] = levels.get(replication, 0) + 1
    parts.chunks.check_references(expected)
    for handle, chunk in parts.chunks.chunks():
        assert all(server in parts.servers for server in on_servers(chunk.replicas.servers)), (
            f"{handle.hex()}: unknown server"
        )


def _files_once(trees: Iterable[Node], counts: ShareCounts) -> Iterator[File]:
    """Yield each file record once, and assert the reference counts of all tables, blocks and nodes."""
    tables: dict[int, tuple[EntryTable[Node], int]] = {}
    holders: Counter[int] = Counter()  # by id() of a block or node
    stack = list(trees)
    while stack:
        node = stack.pop()
        holders[id(node)] += 1
        if holders[id(node)] > 1:
            continue
        if isinstance(node, File):
            yield node
            continue
        _, count = tables.get(id(node.entries), (node.entries, 0))
        tables[id(node.entries)] = node.entries, count + 1
        for _, block in node.entries.blocks() if not count and len(node.entries) else ():
            holders[id(block)] += 1
            is_counted = node.entries.may_share or not any(item in counts for item in (block, *block))
            assert is_counted, f"directory {node.inode} shares entries without counting them"
            if holders[id(block)] == 1:
                stack.extend(block)
    for table, count in tables.values():
        assert table.sharers == count, f"a table counts {table.sharers} sharers, but {count} directories use it"
    shared = {key: count for key, count in holders.items() if count > 1}
    assert dict(counts.items()) == shared, "the reference counts of shared blocks and nodes are wrong"


def _check_content(parts: StateParts, owner: str, packed: bytes, size: int) -> None:
    """Assert that the extents of a flat list lie within their chunks and add up to its size."""
    _, found = extents.window(packed, size, 0, extents.EXTENTS_MAX)
    total = 0
    for handle, offset, length in found:
        total += length
        if handle == extents.HOLE:
            assert offset == 0 < length, f"{owner}: a hole [{offset}, +{length})"
            continue
        chunk = parts.chunks.view(handle)
        assert chunk is not None, f"{owner} uses unknown chunk {handle.hex()}"
        assert 0 <= offset < offset + length <= chunk.length, f"{owner}: an extent is not within its chunk"
    assert total == size, f"{owner}: size {size}, its extents add up to {total}"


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
    """Raise AssertionError unless a file's fields are valid and its (inode, revision) identifies its content.

    Several files can have one inode: a file and its snapshots, or a restored file and the original that was moved away.
    If their revisions are equal too, their content must be equal. Compaction may have moved it to other chunks.
    """
    assert 0 < file.inode < next_id, f"{path}: inode {file.inode}, the counter is at {next_id}"
    assert 0 < file.version < next_id, f"{path}: version {file.version} of inode {file.inode}, next {next_id}"
    assert file.replication >= 1, f"{path}: replication {file.replication}"
    assert (file.size == 0) == (file.extents == b""), f"{path}: size {file.size} with {len(file.extents)} B of extents"
    if not extents.is_paged(file.extents):
        assert file.hole_size == extents.hole_size(file.extents), (
            f"{path}: hole size {file.hole_size} does not match its extents"
        )
    content = (file.size, file.hole_size)
    known = seen.setdefault((file.inode, file.version), content)
    assert known == content, f"{path}: version {file.version} of inode {file.inode} has two contents"
