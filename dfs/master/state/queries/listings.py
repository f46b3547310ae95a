"""The status of a path, and the listings of directories, the trash, snapshots and quotas."""

from bisect import bisect_right
from collections.abc import Iterable

from dfs import errors, paths
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.directory_walk import directories_page
from dfs.master.state.queries.files import LOOKUPS_MAX, check_limit
from dfs.master.state.queries.statuses import status_below, status_of, statuses_of
from dfs.master.state.reply_budget import first_page
from dfs.master.state.tree import quotas
from dfs.master.state.tree.file_walk import has_history, visible_after, visible_in
from dfs.master.state.tree.nodes import Directory, File
from dfs.net import messages as m
from dfs.net.parts import FileStatus, ListedDirectory, QuotaStatus, SnapshotStatus, TrashEntry
from dfs.paths import shown


def list_directory(
    parts: StateParts, path: str, after: str, limit: int, *, with_xattrs: bool = False
) -> tuple[tuple[FileStatus, ...], bool]:
    """Return up to `limit` entries whose names sort after `after`, and whether more follow."""
    check_limit(limit, m.LIST_LIMIT_MAX)
    node = parts.find(path, is_browsing=True)
    if isinstance(node, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    entries = visible_in(node, after) if has_history(node) else node.entries.page(after, limit + 1)[0]
    return first_page(statuses_of(entries, with_xattrs=with_xattrs), limit)


def list_tree(parts: StateParts, path: str, after: str, limit: int) -> tuple[tuple[FileStatus, ...], bool]:
    """List a directory recursively, resuming after the relative path `after`.

    Return up to `limit` entries with their relative paths, and whether more follow.
    """
    check_limit(limit, m.LIST_LIMIT_MAX)
    root = parts.find(path, is_browsing=True)
    if isinstance(root, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    return first_page(statuses_of(visible_after(root, after)), limit)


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
    return first_page((trash_entry(parts, it) for it in parts.trash.ids_after(after, limit + 1)), limit)


def trash_entry(parts: StateParts, trash_id: int) -> TrashEntry:
    return parts.trash.status(trash_id, parts.trash_keep_ms, parts.clock_offset_ms)


def list_snapshots(parts: StateParts, path: str, after: tuple[str, str]) -> tuple[tuple[SnapshotStatus, ...], bool]:
    """Return a page of the snapshots of `path` and its subdirectories, and whether more follow."""
    parts.find(path)
    return first_page(parts.snapshots.statuses(path, after), m.SNAPSHOTS_PAGE_MAX)


def search_snapshots(parts: StateParts, query: m.ListSnapshots) -> m.ListSnapshotsReply:
    """Return a page of the snapshots of one directory, with the status of `query.inner` in each."""
    parts.find(query.path)
    names, snapshot_dir = paths.split(query.inner), parts.snapshots.snapshot_dir(query.path)
    if snapshot_dir is None:
        return m.ListSnapshotsReply((), has_more=False)
    roots, _ = snapshot_dir.content.entries.page(query.after_name, m.SNAPSHOTS_PAGE_MAX + 1)
    found = ((parts.snapshots.status(query.path, name), status_below(root, names)) for name, root in roots)
    page, has_more = first_page(found, limit_by_depth(m.SNAPSHOTS_PAGE_MAX, [query.inner]))
    return m.ListSnapshotsReply(tuple(entry for entry, _ in page), has_more, tuple(status for _, status in page))


def list_quotas(
    parts: StateParts, path: str, after: str, *, is_effective: bool
) -> tuple[tuple[QuotaStatus, ...], bool]:
    """Return a page of the quotas at or below `path` (at or above if `is_effective`), and whether more follow."""
    parts.find(path, is_browsing=True)
    known = parts.quotas.paths_above(path) if is_effective else parts.quotas.paths_below(path)
    known = known[bisect_right(known, after) :]
    found = (
        quotas.status(directory, parts.quotas[directory], node)
        for directory in known
        if isinstance(node := parts.namespace.find(directory), Directory)
    )
    if is_effective:  # writers read only the first page, and a path has too few ancestors to fill a frame
        return tuple(found), False
    return first_page(found, limit_by_depth(m.QUOTAS_PAGE_MAX, known[: m.QUOTAS_PAGE_MAX]))


def limit_by_depth(limit: int, looked_up: Iterable[str]) -> int:
    """Lower the size of a page whose entries each need a lookup of one of these paths."""
    depth = max((path.count("/") for path in looked_up), default=0)
    return max(1, min(limit, LOOKUPS_MAX // (depth + 1)))


def stat_path(parts: StateParts, path: str, *, with_xattrs: bool = False) -> FileStatus:
    return status_of(path, parts.find(path, is_browsing=True), with_xattrs=with_xattrs)
