"""Find the versions of a path in its history, in the trash and in the snapshots of its ancestors.

The masters look the path up in a whole page of snapshots or trash entries at once.
"""

import heapq
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.attributes import normalized_status
from dfs.client.calls.grants import Ask
from dfs.client.calls.versioned_directories import list_roots
from dfs.client.rpc.paging import paged
from dfs.errors import AccessDenied, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.net import messages as m
from dfs.net.grants import Grants
from dfs.net.parts import FileStatus, Kind, SnapshotStatus, TrashEntry
from dfs.net.stamps import Stamp, split_version, stamp_of, stored_stamp, version_path
from dfs.rules.upload_names import UPLOADS

ROUTES_MAX: Final = 41  # a path, and one more for each of the 40 symbolic links that the masters follow
_UNREACHABLE: Final = (NotFound, NotADirectory, LinkLoop, InvalidName, AccessDenied)


@dataclass(frozen=True, slots=True)
class Version:
    """A file or directory as it is kept in `snapshot`, in `trash_entry` or as the file version `stamp`.

    Only one of these is set. The trash entry may be a deleted directory that contains the path. `status` is None for a
    delete marker, and if the path leads through a symbolic link in the trash.
    """

    path: str  # the path that it had, which differs from the requested one if that leads through a symbolic link
    time_ms: int  # when the snapshot was taken, the entry was deleted or the file version was written
    status: FileStatus | None  # outside the trash, `status.path` is where it can be read, unless that is too long
    snapshot: SnapshotStatus | None = None
    trash_entry: TrashEntry | None = None
    stamp: Stamp | None = None
    is_latest: bool = False  # the current file, or the delete marker that hides all versions

    @property
    def version_id(self) -> str:
        """The ID of the file version as in S3, or `trash:NUMBER`, or `DIRECTORY@SNAPSHOT`."""
        if self.snapshot is not None:
            return f"{self.snapshot.directory}@{self.snapshot.name}"
        if self.trash_entry is not None:
            return f"trash:{self.trash_entry.trash_id}"
        return self.stamp.version_id if self.stamp else ""

    @property
    def is_marker(self) -> bool:
        """Whether this is a delete marker: the file did not exist from this time on."""
        return self.stamp is not None and self.stamp.is_marker


class _Route(NamedTuple):
    """One spelling of a path, and the live directories on it before the first symbolic link."""

    path: str
    directories: list[str]


class _Candidate(NamedTuple):
    """A path to look for in a snapshot. Without `is_settled`, the masters have not said what is there."""

    path: str
    status: FileStatus | None
    is_settled: bool


def find_versions(
    ask: Ask, path: str, grants: Grants, *, with_trash: bool, with_absent: bool, with_history: bool
) -> Iterator[Version]:
    """Return the versions of `path`, newest first. `grants` are those of the client."""
    root = grants.root_of(_live(path), m.KeyRights.LIST) or grants.root_of(_live(path)) or grants.roots()[0]
    routes = _routes(ask, _live(path), root, follows_last=not with_history)
    trashed = {entry.trash_id: it for route in routes if with_trash for entry, it in in_trash(ask, route.path)}
    saved = (it for it in _in_snapshots(ask, routes) if with_absent or it.status is not None)
    names = _versioned_names(ask, path, routes, root) if with_history else []
    histories = [versions_of_name(ask, name) for name in names]
    deleted = [trashed[it] for it in sorted(trashed, reverse=True)]
    found = heapq.merge(*histories, deleted, saved, key=lambda it: -it.time_ms)
    return (it for it in found if not (it.trash_entry and it.path in names and is_in_history(ask, it)))


def _versioned_names(ask: Ask, path: str, routes: list[_Route], root: str) -> list[str]:
    """Return the spellings of a path that can have a history. A snapshot has its own copy of the history."""
    if paths.split_snapshot(path) and not split_version(path):
        newest = next(versions_of_name(ask, path), None)
        return [path] if newest and (newest.status is None or stored_stamp(newest.status.xattrs)) else []
    inner = [it for it in routes if it.path != root and it.directories]
    return [it.path for it in inner if any(list_roots(ask, it.directories[-1], is_effective=True))]


def is_in_history(ask: Ask, version: Version) -> bool:
    """Whether a file in the trash is also kept as a file version."""
    if (status := version.status) is None or status.kind is Kind.DIRECTORY:
        return False
    try:
        return _stat(ask, version_path(version.path, stamp_of(status).version_id)).version == status.version
    except _UNREACHABLE:
        return False


def versions_of_name(ask: Ask, path: str, after_id: str = "") -> Iterator[Version]:
    """Yield the file versions and delete markers of a path, newest first. No symbolic link is followed."""
    name = paths.basename(path)
    return _listed(ask, m.ListVersions(paths.parent(path), 0, name, name, after_id=after_id, is_exact=True))


def versions_below(ask: Ask, directory: str) -> Iterator[Version]:
    """Like `versions_of_name`, for each path below a directory, in order."""
    return _listed(ask, m.ListVersions(directory, 0, hidden=UPLOADS))


def _listed(ask: Ask, request: m.ListVersions) -> Iterator[Version]:
    for reply in paged(ask, request, m.ListVersionsReply):
        for entry, is_latest in zip(reply.entries, reply.latest, strict=True):
            if entry.kind is Kind.FILE:
                path, stamp = paths.join(request.path, entry.path), stamp_of(entry)
                status = None if stamp.is_marker else replace(entry, path=version_path(path, stamp.version_id))
                yield Version(path, stamp.time_us // 1000, status, stamp=stamp, is_latest=is_latest)


def _live(path: str) -> str:
    """Return the live path that corresponds to a path in a snapshot, or to that of a file version."""
    path, _ = split_version(path) or (path, "")
    directory, names = paths.split_snapshot(path) or (path, ())
    return paths.normalise("/".join((directory, *names[1:])))


def _stat(ask: Ask, path: str, *, is_itself: bool = True) -> FileStatus:
    """Return a status with the resolved path, without waiting for the totals of a directory."""
    status: FileStatus = ask(m.Stat(path, is_itself=is_itself, without_totals=True), m.StatReply).status
    return status


def _routes(ask: Ask, path: str, root: str, *, follows_last: bool) -> list[_Route]:
    """Return `path`, and what it becomes as each symbolic link is resolved. Links may dangle, and the path may be gone.

    Every spelling can have versions: a directory that was moved and replaced by a link is in the older snapshots under
    the link's name.
    """
    if not paths.is_below(path, root):
        _stat(ask, path)  # raises the masters' `AccessDenied`, except for an ancestor of a grant
    routes: dict[str, _Route] = {}
    while paths.is_below(path, root) and path not in routes and len(routes) < ROUTES_MAX:
        route = routes[path] = _Route(path, [])
        with suppress(NotFound, NotADirectory, InvalidName):
            for above in paths.ancestry(path)[len(paths.split(root)) :]:
                status = _stat(ask, above)
                if status.link and (follows_last or above != path):
                    path = _live(paths.normalise(_target(ask, status) + path.removeprefix(above)))
                if status.kind is not Kind.DIRECTORY:
                    break
                route.directories.append(above)
    return list(routes.values())


def _target(ask: Ask, link: FileStatus) -> str:
    try:
        return _stat(ask, link.path, is_itself=False).path
    except _UNREACHABLE:
        return paths.normalise(paths.decode_name(link.link), paths.parent(link.path))


def in_trash(ask: Ask, path: str) -> Iterator[tuple[TrashEntry, Version]]:
    for reply in paged(ask, m.ListTrash(containing=path), m.ListTrashReply):
        for entry, found in zip(reply.entries, reply.statuses, strict=True):
            status = None if found.path else normalized_status(found, path)
            yield entry, Version(path, entry.deleted_ms, status, trash_entry=entry)


def _in_snapshots(ask: Ask, routes: list[_Route]) -> Iterator[Version]:
    """Yield one version for each snapshot of a directory on the routes. Its status is None if it lacks the path."""
    candidates: dict[SnapshotStatus, list[_Candidate]] = defaultdict(list)
    for route in reversed(routes):
        for directory in route.directories:
            for snapshot, candidate in _candidates(ask, directory, route.path):
                candidates[snapshot].append(candidate)
    for snapshot in sorted(candidates, key=lambda it: (it.created_ms, it.name, it.directory), reverse=True):
        path, status = candidates[snapshot][0].path, None
        for candidate in candidates[snapshot]:
            found = _in_snapshot(ask, snapshot, candidate)
            if found is not None and (not found.link or candidate.path == routes[-1].path):  # not a followed link
                path, status = candidate.path if candidate.is_settled else _live(found.path), found
                break
        yield Version(path, snapshot.created_ms, status, snapshot)


def _candidates(ask: Ask, directory: str, path: str) -> Iterator[tuple[SnapshotStatus, _Candidate]]:
    request = m.ListSnapshots(directory, inner=_inner(directory, path) or paths.ROOT)
    with suppress(NotFound, NotADirectory):  # the directory has just been removed or renamed
        for reply in paged(ask, request, m.ListSnapshotsReply):
            for snapshot, status in zip(reply.entries, reply.statuses, strict=True):
                yield snapshot, _Candidate(path, status, not (status and status.path))


def _inner(directory: str, path: str) -> str:
    """Return the part of `path` after its ancestor `directory`, with the leading slash; "" for the directory itself."""
    return path.removeprefix(directory.rstrip("/")).rstrip("/")


def _in_snapshot(ask: Ask, snapshot: SnapshotStatus, candidate: _Candidate) -> FileStatus | None:
    root = paths.join(paths.join(snapshot.directory, paths.SNAPSHOTS), snapshot.name)
    saved = root + _inner(snapshot.directory, candidate.path)
    if candidate.is_settled:
        return candidate.status and normalized_status(candidate.status, saved)
    try:
        status = _stat(ask, saved)
    except _UNREACHABLE:
        return None
    return status if paths.is_below(status.path, root) else None  # a link in the snapshot can lead to a live file
