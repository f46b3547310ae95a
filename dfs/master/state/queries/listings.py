"""The status of a path, and the listings of directories, the trash, snapshots and quotas."""

from itertools import accumulate, islice

from dfs import errors, paths
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.directory_walk import directories_page
from dfs.master.state.queries.files import check_limit
from dfs.master.state.queries.statuses import status_below, status_of, statuses_of
from dfs.master.state.tree import quotas
from dfs.master.state.tree.file_walk import PATHS_SIZE_MAX, has_history, visible_after, visible_in
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.net import messages as m
from dfs.net.attributes import xattrs_size
from dfs.net.parts import FileStatus, ListedDirectory, QuotaStatus, SnapshotStatus, TrashEntry
from dfs.paths import shown

XATTRS_PAGE_MAX = 1024 * 1024  # bytes of extended attributes per listing page, so that the reply fits in a frame


def list_directory(
    parts: StateParts, path: str, after: str, limit: int, *, with_xattrs: bool = False
) -> tuple[tuple[FileStatus, ...], bool]:
    """Return up to `limit` entries whose names sort after `after`, and whether more follow."""
    check_limit(limit, m.LIST_LIMIT_MAX)
    node = parts.find(path)
    if isinstance(node, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    if has_history(node):
        entries = list(islice(visible_in(node, after), limit + 1))
        entries, has_more = entries[:limit], len(entries) > limit
    else:
        entries, has_more = node.entries.page(after, limit)
    if with_xattrs:
        sizes = accumulate(xattrs_size(node.attributes.xattrs) for _, node in entries)
        fitting = sum(size <= XATTRS_PAGE_MAX for size in sizes)
        entries, has_more = entries[: max(1, fitting)], has_more or fitting < len(entries)
    return statuses_of(entries, with_xattrs=with_xattrs), has_more


def list_tree(parts: StateParts, path: str, after: str, limit: int) -> tuple[tuple[FileStatus, ...], bool]:
    """List a directory recursively, resuming after the relative path `after`.

    Return up to `limit` entries with their relative paths, and whether more follow.
    """
    check_limit(limit, m.LIST_LIMIT_MAX)
    root = parts.find(path)
    if isinstance(root, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    found: list[tuple[str, Node]] = []
    room = PATHS_SIZE_MAX
    for entry in visible_after(root, after):
        if len(found) == limit or room <= 0:
            return statuses_of(found), True
        found.append(entry)
        room -= len(entry[0])
    return statuses_of(found), False


def list_directories(parts: StateParts, path: str, start: str) -> tuple[tuple[ListedDirectory, ...], str]:
    """Return a page of complete directory listings under `path`, starting at the relative path `start`.

    The second result is the `start` of the next page, or "" after the last page.
    """
    root = parts.find(path)
    if isinstance(root, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    found, following = directories_page(root, start)
    start_at = len(path.rstrip("/")) + 1
    if growing := {paths.parent(name)[start_at:] for name, _ in parts.tails.names_below(path)}:
        found = tuple(ListedDirectory(it.path, is_long=True) if it.path in growing else it for it in found)
    return found, following


def list_trash(parts: StateParts, after: int, limit: int) -> tuple[tuple[TrashEntry, ...], bool]:
    """Return up to `limit` trash entries with IDs above `after`, oldest first, and whether more follow."""
    check_limit(limit, m.LIST_LIMIT_MAX)
    return parts.trash.page(after, limit, parts.trash_keep_ms, parts.clock_offset_ms)


def list_snapshots(parts: StateParts, path: str, after: tuple[str, str]) -> tuple[tuple[SnapshotStatus, ...], bool]:
    """Return a page of the snapshots of `path` and its subdirectories, and whether more follow."""
    parts.find(path)
    return parts.snapshots.page(path, after, m.SNAPSHOTS_PAGE_MAX)


def search_snapshots(parts: StateParts, query: m.ListSnapshots) -> m.ListSnapshotsReply:
    """Return a page of the snapshots of one directory, with the status of `query.inner` in each."""
    parts.find(query.path)
    names, snapshot_dir = paths.split(query.inner), parts.snapshots.snapshot_dir(query.path)
    if snapshot_dir is None:
        return m.ListSnapshotsReply((), has_more=False)
    roots, has_more = snapshot_dir.content.entries.page(query.after_name, m.SNAPSHOTS_PAGE_MAX)
    entries = tuple([parts.snapshots.status(query.path, name) for name, _ in roots])
    return m.ListSnapshotsReply(entries, has_more, tuple([status_below(root, names) for _, root in roots]))


def list_quotas(
    parts: StateParts, path: str, after: str, *, is_effective: bool
) -> tuple[tuple[QuotaStatus, ...], bool]:
    """Return a page of the quotas at or below `path` (at or above if `is_effective`), and whether more follow."""
    parts.find(path)
    known = parts.quotas.paths_above(path) if is_effective else parts.quotas.paths_below(path)
    found: list[QuotaStatus] = []
    for directory in known:
        quota, node = parts.quotas.get(directory), parts.namespace.find(directory)
        if directory > after and quota is not None and isinstance(node, Directory):
            found.append(quotas.status(directory, quota, node))
        if len(found) > m.QUOTAS_PAGE_MAX:
            return tuple(found[:-1]), True
    return tuple(found), False


def stat_path(parts: StateParts, path: str, *, with_xattrs: bool = False) -> FileStatus:
    return status_of(path, parts.find(path), with_xattrs=with_xattrs)
