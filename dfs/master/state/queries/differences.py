"""The differences between two versions of a directory or a file. Whatever they share copy-on-write is skipped."""

from collections.abc import Iterator
from functools import reduce
from itertools import islice
from typing import Final

from msgspec.structs import replace

from dfs.errors import Conflict, InvalidArgument, LimitExceeded, NotADirectory
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.namespace import descend
from dfs.master.state.tree.nodes import BLOCK_MAX, Directory, EntryTable, File, Node, node_below
from dfs.master.state.versions.roots import history_of
from dfs.net import messages as m
from dfs.net.parts import SIZE_TOTAL_MAX, FileStatus
from dfs.net.stamps import HISTORY
from dfs.paths import join, shown

COMPARED_MAX = 20_000  # directory entries per page: about 15 ms
EXTENT_STEPS_MAX = 4_000  # extents and shared subtrees per page: about 10 ms
_DIFFERENCE_COST: Final = 10  # comparisons that take as long as reporting one difference


def diff_directories(parts: StateParts, query: m.DiffDirectories) -> m.DiffDirectoriesReply:
    if len(query.pairs) > m.DIFF_PAIRS_MAX:
        raise LimitExceeded(f"request has {len(query.pairs)} pairs of directories, the limit is {m.DIFF_PAIRS_MAX}")
    old_root, new_root = (_directory(parts.find(path), path) for path in (query.old, query.new))
    roots = _status(query, query.old, old_root), _status(query, query.new, new_root)
    hidden = HISTORY if parts.namespace.has_versions and not query.with_versions else None
    if hidden and not query.pairs:
        roots = _without_histories(parts, roots[0], old_root), _without_histories(parts, roots[1], new_root)
    found: list[m.Difference] = []
    work, budget = COMPARED_MAX, ReplyBudget()
    for index, (old_path, new_path) in enumerate(query.pairs):
        if work <= 0:
            return m.DiffDirectoriesReply(tuple(found), index, "", roots)
        before, after = _entries(old_root, query.old, old_path), _entries(new_root, query.new, new_path)
        for name, old, new in _unshared_names(before, after, "" if index else query.after):
            work -= 1
            is_open = old is not new and _is_being_appended(parts, query.new, new_path, name)
            if name != hidden and (is_open or not _is_same(old, new)):
                entries = _entry(parts, query, name, old), _entry(parts, query, name, new, is_open=is_open)
                found.append(budget.spend(m.Difference(index, name, *entries)))
                work -= _DIFFERENCE_COST
            if work <= 0 or budget.is_spent:
                return m.DiffDirectoriesReply(tuple(found), index, name, roots)
        work -= min(len(before), len(after)) // BLOCK_MAX + f"{old_path}{new_path}".count("/")
    return m.DiffDirectoriesReply(tuple(found), len(query.pairs), "", roots)


def _without_histories(parts: StateParts, status: FileStatus, directory: Directory) -> FileStatus:
    """A pull of release 0.5 checks its copy by these totals. Snapshots have no table of roots, so use the live one."""
    above, inner = parts.namespace.split_snapshot(status.path) or (status.path, ())
    live = reduce(join, inner[1:], above)
    places = {(), *(tuple(components(root)[len(components(live)) :]) for root in parts.versioned.below(live))}
    histories = [it for names in places if (it := history_of(node_below(directory, names))) is not None]
    return replace(
        status,
        file_count=status.file_count - sum(it.file_count for it in histories),
        directory_count=status.directory_count - sum(it.directory_count + 1 for it in histories),
        size=min(directory.size - sum(it.size for it in histories), SIZE_TOTAL_MAX),
    )


def _directory(node: Node, path: str) -> Directory:
    if isinstance(node, File):
        raise NotADirectory(f"{shown(path)} is a file")
    return node


def _entries(root: Directory, root_path: str, relative: str | None) -> EntryTable[Node]:
    if relative is None:
        return EntryTable()
    path = join(root_path, relative)
    return _directory(descend(root, relative.split("/") if relative else (), path), path).entries


def _unshared_names(
    old: EntryTable[Node], new: EntryTable[Node], after: str
) -> Iterator[tuple[str, Node | None, Node | None]]:
    """Yield (name, old node, new node) in order, except for the blocks that both tables share."""
    lefts, rights = old.unshared_items(new, after), new.unshared_items(old, after)
    left, right = next(lefts, None), next(rights, None)
    while left is not None and right is not None:
        if left[0] == right[0]:
            yield left[0], left[1], right[1]
            left, right = next(lefts, None), next(rights, None)
        elif left[0] < right[0]:
            yield left[0], left[1], None
            left = next(lefts, None)
        else:
            yield right[0], None, right[1]
            right = next(rights, None)
    if left is not None:
        yield left[0], left[1], None
        yield from ((name, node, None) for name, node in lefts)
    if right is not None:
        yield right[0], None, right[1]
        yield from ((name, None, node) for name, node in rights)


def _is_same(old: Node | None, new: Node | None) -> bool:
    """Compare by value. The ctime counts for a file with hard links, so that a new name reveals all the others."""
    if old is None or new is None or old is new:
        return old is new
    if old.inode != new.inode or old.attributes != new.attributes:
        return False
    if (old.mtime_us, old.mtime_rest_ns) != (new.mtime_us, new.mtime_rest_ns):
        return False
    if isinstance(old, File) and isinstance(new, File):
        has_same_names = old.link_count == new.link_count and (new.link_count == 1 or old.ctime_us == new.ctime_us)
        return has_same_names and old.version == new.version
    return isinstance(old, Directory) and isinstance(new, Directory) and old.entries is new.entries


def _is_being_appended(parts: StateParts, root: str, directory: str | None, name: str) -> bool:
    return len(parts.tails) > 0 and parts.tails.at(join(join(root, directory) if directory else root, name)) is not None


def _status(query: m.DiffDirectories, path: str, node: Node) -> FileStatus:
    status = status_of(path, node, with_xattrs=True)
    return replace(status, xattrs=node.attributes.xattrs) if query.with_versions else status


def _entry(
    parts: StateParts, query: m.DiffDirectories, name: str, node: Node | None, *, is_open: bool = False
) -> m.DiffEntry | None:
    if node is None:
        return None
    content_id = parts.lineage.content_id(node) if isinstance(node, File) else 0
    return m.DiffEntry(_status(query, name, node), content_id, is_open)


def diff_file(parts: StateParts, query: m.DiffFile) -> m.DiffFileReply:
    """Compare both extent lists in one step, because compaction can change them between two requests."""
    if query.offset < 0:
        raise InvalidArgument(f"offset must not be negative, got {query.offset}")
    old = _extents(parts, query.old, query.old_version) if query.old_version else extent_tree.leaf(extents.EMPTY)
    new = _extents(parts, query.new, query.new_version)
    found: list[m.ChangedRange] = []
    offset = query.offset
    for length, handle in islice(extent_tree.compare(old, new, offset), EXTENT_STEPS_MAX):
        if handle is not None:
            start, is_hole = offset, handle == extents.HOLE
            if found and found[-1].offset + found[-1].length == offset and found[-1].is_hole == is_hole:
                start = found.pop().offset
            found.append(m.ChangedRange(start, offset + length - start, is_hole))
        offset += length
    return m.DiffFileReply(tuple(found), offset if offset < new.size else None)


def _extents(parts: StateParts, path: str, revision: int) -> extent_tree.Page:
    file = regular_file(parts, path)
    if file.version != revision:
        raise Conflict(f"{shown(path)} changed: expected version {revision}, found {file.version}; compare it again")
    return parts.chunks.pages.root(file.extents, file.size)
