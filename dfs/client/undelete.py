"""Undelete of a directory whose entries were deleted one at a time, as S3 clients and `rm -r` on a mount do."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dfs.errors import AccessDenied, AlreadyExists, NotADirectory, NotFound
from dfs.net.parts import FileStatus, TrashEntry
from dfs.paths import is_below, shown


def undelete(
    path: str,
    trash_id: int,
    restore: Callable[[str, int], FileStatus],
    list_trash: Callable[[], Iterable[TrashEntry]],
    stat: Callable[[str], FileStatus],
) -> FileStatus:
    """Restore the trash entry of `path` or, if it has none, the entries below it. `restore` restores one entry."""
    try:
        return restore(path, trash_id)
    except (NotFound, AccessDenied) as error:  # the latter for the directory of an access key
        try:
            entries = [] if trash_id else entries_below(path, list_trash())
        except AccessDenied:
            raise error from None
        if not entries:
            raise
    restored_count = 0
    for entry in entries:
        try:
            restore(entry.path, entry.trash_id)
        except (AlreadyExists, NotADirectory):
            continue  # the name is in use again, so the entry stays in the trash
        restored_count += 1
    if not restored_count:
        raise AlreadyExists(f"the paths that were deleted below {shown(path)} exist again; rename them, then undelete")
    return stat(path)


def entries_below(path: str, trash: Iterable[TrashEntry]) -> list[TrashEntry]:
    """Return the newest entry of each path below a directory, newest first. `trash` is in the order of deletion.

    Entries that are older than a deleted ancestor are omitted: restoring them would occupy the path of that ancestor.
    """
    newest: dict[str, TrashEntry] = {}
    for entry in trash:
        if is_below(path, entry.path):
            newest.clear()
        elif is_below(entry.path, path):
            newest[entry.path] = entry
    return sorted(newest.values(), key=lambda entry: entry.trash_id, reverse=True)
