"""Undelete of a directory whose entries were deleted one at a time, as S3 clients and `rm -r` on a mount do."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from dfs.errors import AccessDenied, AlreadyExists, DfsError, NotADirectory, NotFound
from dfs.net.messages import UNDELETE_ENTRIES_MAX
from dfs.net.parts import FileFailure, FileStatus, Kind, TrashEntry
from dfs.paths import is_below, shown

type RestoreMany = Callable[[Sequence[TrashEntry]], Sequence[FileFailure] | None]  # None if batches are unsupported


def undelete(
    path: str,
    trash_id: int,
    restore: Callable[[str, int], FileStatus],
    candidates: Callable[[str], Iterable[TrashEntry]],
    stat: Callable[[str], FileStatus],
    on_entry: Callable[[TrashEntry], None] | None,
    *,
    below: bool | None,
    restore_many: RestoreMany = lambda _: None,
) -> FileStatus:
    """Restore the entry of `path` or, if it has none or exists again, the entries that were deleted below it.

    With `below`, which by default is whether there is an `on_entry`, those entries come first if they are the newer.
    `restore` restores one entry, and `restore_many` a batch. `candidates` lists the trash, and may omit what precedes
    the newest entry of a path.
    """
    if trash_id:
        return restore(path, trash_id)
    if below or (below is None and on_entry is not None):
        if not (entries := _visible_below(path, candidates)):
            return restore(path, 0)
    else:
        try:
            return restore(path, 0)
        except NotFound, AlreadyExists, AccessDenied:  # the last for the directory of an access key
            if not (entries := _visible_below(path, candidates)):
                raise
    restored_count = 0
    try:
        for entry in _restored(entries, restore, restore_many):
            restored_count += 1
            if on_entry is not None:
                on_entry(entry)
    except DfsError as error:
        if not restored_count:
            raise
        progress = f"restored {restored_count} of the {len(entries)} entries below {shown(path)}"
        raise type(error)(f"{progress}; repeat the undelete to continue: {error.message}", **error.details) from None
    if not restored_count:
        raise AlreadyExists(f"the paths that were deleted below {shown(path)} exist again; rename them, then undelete")
    return stat(path)


def _visible_below(path: str, candidates: Callable[[str], Iterable[TrashEntry]]) -> list[TrashEntry]:
    try:
        return entries_below(path, candidates(path))
    except AccessDenied:  # an access key without the list right
        return []


def _restored(
    entries: list[TrashEntry], restore: Callable[[str, int], FileStatus], restore_many: RestoreMany
) -> Iterator[TrashEntry]:
    """Restore entries in order, and yield each. One whose name is in use again stays in the trash.

    An entry at which a batch makes no progress is sent alone, which follows symbolic links, waits, or raises its error.
    """
    start, size, size_max = 0, UNDELETE_ENTRIES_MAX, UNDELETE_ENTRIES_MAX
    while start < len(entries):
        batch, failures = entries[start : start + size], None
        with suppress(AccessDenied, NotFound):  # of an access key, for any one of the entries
            if len(batch) > 1 and (failures := restore_many(batch)) is None:
                size_max = 1
        codes = {0: ""} if failures is None else {it.index: it.code for it in failures}
        count = min((index for index, code in codes.items() if code != AlreadyExists.code), default=len(batch))
        yield from (entry for index, entry in enumerate(batch[:count]) if index not in codes)
        if not count:
            with suppress(AlreadyExists, NotADirectory):
                restore(batch[0].path, batch[0].trash_id)
                yield batch[0]
        start, size = start + (count or 1), min(2 * (count or 1), size_max)


def entries_below(path: str, trash: Iterable[TrashEntry]) -> list[TrashEntry]:
    """Return the newest entry of each path below a directory, newest first. `trash` is in the order of deletion.

    Entries that are older than a deleted ancestor are omitted: restoring them would occupy the path of that ancestor.
    If the newest entry of `path` is a file, `path` means that file, and the result is empty.
    """
    newest: dict[str, TrashEntry] = {}
    is_file = False
    for entry in trash:
        if entry.path == path:
            is_file = entry.kind is Kind.FILE
        if is_below(path, entry.path):
            newest.clear()
        elif is_below(entry.path, path):
            newest[entry.path] = entry
    return [] if is_file else sorted(newest.values(), key=lambda entry: entry.trash_id, reverse=True)
