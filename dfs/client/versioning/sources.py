"""Read what the history, the snapshots and the trash have of a tree, for `PastTree` to decide."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.versions import Version, in_trash
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.rpc.paging import paged
from dfs.client.versioning.lookup import by_name, entry_at, history
from dfs.client.versioning.past import PastTree, Source
from dfs.errors import AccessDenied, Conflict, NotFound
from dfs.net import messages as m
from dfs.net.parts import CallId, FileStatus, Kind
from dfs.net.stamps import is_temporary, stored_stamp


def read_past(client: NamespaceCalls, top: str, at_ms: int) -> PastTree:
    """Read the past of a tree. This seals its open tails, which changes no content."""
    at_us, is_unrecorded = at_ms * 1000 + 999, False
    for record in _records(client, top, at_us):
        is_unrecorded |= record.kind is m.PastKind.UNRECORDED
        if record.kind is m.PastKind.UNSEALED:
            core_of(client).change(partial(_sealing, record.path), m.StatReply)
    versions = (it for it in history(client, top, recursive=True) if not _is_temporary(top, it.path))
    past = PastTree(top, at_us, by_name(versions), is_unrecorded=is_unrecorded)
    past.add_records(_records(client, top, at_us))  # again, because a version may have expired meanwhile
    if past.gaps:
        live = {path: Source(status, "", at_us) for path, status in read_tree(client, top).items()}
        saved = () if paths.split_snapshot(top) else (*_trashed(client, past), *_in_snapshots(client, top, at_ms))
        past.fill_gaps([live, *saved])
    return past


def read_tree(client: NamespaceCalls, top: str) -> dict[str, FileStatus]:
    """Return the entries at and below a path, if any, except the temporary ones that have no versions."""
    return {} if (status := entry_at(client, top)) is None else dict(_entries(client, top, status, top))


def former_directory(client: NamespaceCalls, path: str, version_id: str, at_ms: int) -> FileStatus | None:
    """Return the directory at `path` that contained a version, or None if that is unknown.

    The snapshot or trash entry of the version may have it. Otherwise the history may say what `path` was at `at_ms`.
    """
    with suppress(AccessDenied, Conflict, NotFound):  # a key without the list right, or a source that is gone
        for version in client.versions(path, with_history=True):
            if version.version_id == version_id and version.status and version.status.kind is Kind.DIRECTORY:
                place = version.status.path if version.snapshot else paths.at_inode(version.status.inode)
                return client.stat(place, with_xattrs=True)
        for record in _records(client, path, at_ms * 1000 + 999):
            if record.path == path and record.status and record.status.kind is Kind.DIRECTORY:
                return record.status
    return None


def _is_temporary(top: str, path: str) -> bool:
    return is_temporary(f"{path}/", top)  # also the directory of the uploads itself


def _sealing(path: str, call: CallId) -> m.AppendExtents:
    """An empty append changes no content, but makes the records that were appended part of a version."""
    return m.AppendExtents(call, path, (), ())


def _records(client: NamespaceCalls, top: str, at_us: int) -> Iterator[m.PastRecord]:
    for reply in paged(core_of(client).ask, m.ListPast(top, at_us), m.ListPastReply):
        yield from (it for it in reply.records if not _is_temporary(top, it.path))


def _entries(client: NamespaceCalls, top: str, status: FileStatus, place: str) -> Iterator[tuple[str, FileStatus]]:
    """List the tree at `place` by the paths that it has, or had, below `top`."""
    yield top, replace(status, path=place)
    if status.kind is not Kind.DIRECTORY:
        return
    for page in paged(core_of(client).ask, m.ListTree(place, "", m.LIST_LIMIT_MAX), m.ListDirectoryReply):
        for entry in page.entries:
            if not _is_temporary(top, path := paths.join(top, entry.path)):
                yield path, replace(entry, path=paths.join(place, entry.path))


def _in_snapshots(client: NamespaceCalls, top: str, at_ms: int) -> Iterator[dict[str, Source]]:
    """Yield the trees of the last snapshot up to a time, and of the first after it."""
    nearest: dict[bool, Version] = {}
    for version in client.versions(top, with_trash=False, with_absent=True, with_history=True):
        if version.snapshot is not None and False not in nearest:
            nearest[version.time_ms > at_ms] = version
    for version in nearest.values():
        if version.status is not None:
            entries = _entries(client, top, version.status, version.status.path)
            yield {path: Source(it, version.version_id, version.time_ms * 1000 + 999) for path, it in entries}


def _trashed(client: NamespaceCalls, past: PastTree) -> Iterator[dict[str, Source]]:
    """Yield the trees in or above a gap that were deleted after that time."""
    above_gaps = {it for gap in past.gaps for it in past.lineage(gap)}
    later = (it for it in client.list_trash() if it.deleted_ms * 1000 > past.at_us and paths.overlap(it.path, past.top))
    tops = {max(it.path, past.top, key=len) for it in later}
    for top in sorted(it for it in tops if (it in above_gaps or past.gap_at(it)) and not _is_temporary(past.top, it)):
        for entry, version in in_trash(core_of(client).ask, top):
            is_outermost = top in (entry.path, past.top)
            if version.status is None or entry.deleted_ms * 1000 <= past.at_us or not is_outermost:
                continue
            # A deleted old version had lost its name before it went to the trash.
            stamp = stored_stamp(version.status.xattrs) if entry.kind is Kind.FILE else None
            seen_us = entry.deleted_ms * 1000 if stamp is None else stamp.time_us
            with suppress(Conflict, NotFound):  # the entry has expired, or the masters are too old to list it
                entries = _entries(client, top, version.status, paths.at_inode(version.status.inode))
                yield {
                    path: Source(replace(it, path=paths.at_inode(it.inode)), version.version_id, seen_us)
                    for path, it in entries
                }
