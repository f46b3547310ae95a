"""Select one version of a path, or list the file versions of a tree. Paths are normalized.

A symbolic link in the last component is never followed: it may have taken the name of the file that is wanted.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, groupby, takewhile
from operator import itemgetter

from dfs import paths
from dfs.client.calls.versioned_directories import list_roots
from dfs.client.calls.versions import Version, is_in_history, versions_below, versions_of_name
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.errors import AccessDenied, Conflict, InvalidArgument, LinkLoop, NotADirectory, NotFound
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import NULL_ID, is_version_id, stamp_of, stored_stamp
from dfs.paths import shown
from dfs.rules.formatting import utc_time
from dfs.rules.key_order import start_after
from dfs.rules.upload_names import UPLOADS


def entry_at(client: NamespaceCalls, path: str) -> FileStatus | None:
    try:
        return client.lstat(path)
    except NotFound, NotADirectory, LinkLoop:
        return None


def resolved(client: NamespaceCalls, path: str) -> str:
    """Resolve the symbolic links in the existing ancestors of a path."""
    for above in reversed(paths.ancestry(path)[:-1]):
        try:
            return paths.normalise(f"{client.realpath(above)}/{path.removeprefix(above)}")
        except NotFound, NotADirectory, LinkLoop:
            continue
        except AccessDenied:  # the parent of an access key's directory
            break
    return path


def root_of(client: NamespaceCalls, path: str) -> m.VersioningStatus | None:
    """Return the versioned directory at or above the name `path`."""
    entry = entry_at(client, path)
    place = paths.parent(path) if entry is not None and entry.link else path
    return next(list_roots(core_of(client).ask, place, is_effective=True), None)


def roots_below(client: NamespaceCalls, path: str) -> list[str]:
    if (entry := entry_at(client, path)) is None or entry.kind is not Kind.DIRECTORY:
        return []
    return [it.path for it in list_roots(core_of(client).ask, path, is_effective=False)]


def history(client: NamespaceCalls, path: str, *, recursive: bool, after: str = "") -> Iterator[Version]:
    """Yield the file versions of a resolved path, and with `recursive` also those below it."""
    ask, root = core_of(client).ask, root_of(client, path)
    if root is None and paths.split_snapshot(path) is None:
        for below in roots_below(client, path) if recursive else ():
            yield from versions_below(ask, below)
        return
    if root is None or root.path != path:
        yield from versions_of_name(ask, path, after)
    if recursive:
        yield from versions_below(ask, path)


def is_kept_as_version(client: NamespaceCalls, trashed: Version) -> bool:
    """Whether `history` also lists a file that is in the trash."""
    return is_in_history(core_of(client).ask, trashed)


def deleted_names(
    client: NamespaceCalls, directory: str, start: str, limit: int
) -> tuple[list[tuple[str, int | None]], str | None]:
    """Examine up to `limit` versions in a resolved directory, from the name `start` on.

    Return the deleted names that have versions, sorted, and the next `start` or None. A file has the time of its
    deletion in ms, and a directory has None.
    """
    request = m.ListVersions(directory, 0, start=start, delimiter="/", limit=limit, hidden=UPLOADS)
    reply = core_of(client).ask(request, m.ListVersionsReply)
    deleted: list[tuple[str, int | None]] = []
    for entry, is_latest in zip(reply.entries, reply.latest, strict=True):
        if is_latest and (stamp := stamp_of(entry)).is_marker:
            deleted.append((entry.path, stamp.time_us // 1000))
    for prefix in reply.prefixes:
        name = prefix.removesuffix("/")
        live = entry_at(client, paths.join(directory, name))
        if live is None or live.kind is not Kind.DIRECTORY:
            deleted.append((name, None))
    deleted.sort(key=itemgetter(0))
    if reply.next and reply.after_id:  # skip the remaining old versions of that name
        return deleted, start_after(reply.next, "", "")
    return deleted, reply.next


def by_name(versions: Iterable[Version]) -> Iterator[Iterator[Version]]:
    return (group for _, group in groupby(versions, lambda it: it.path))


def with_id(client: NamespaceCalls, path: str, version_id: str) -> Version:
    """Return the version that has an ID. The name of a snapshot suffices if only one snapshot has it."""
    if is_version_id(version_id):
        newer = "" if version_id in (NULL_ID, "f" * 16) else f"{int(version_id, 16) + 1:016x}"
        first = next(history(client, path, recursive=False, after=newer), None)
        if first is not None and first.version_id == version_id:
            return first  # without reading the newer versions
    named = []
    for version in client.versions(path, with_history=True):
        if version.version_id == version_id:
            return version
        if version.snapshot is not None and version.snapshot.name == version_id:
            named.append(version)
    if len(named) > 1:
        raise InvalidArgument(f"several snapshots have that name; use an ID such as {named[0].version_id!r}")
    if not named:
        raise NotFound(f"{shown(path)} has no version {shown(version_id)}")
    return named[0]


def previous(client: NamespaceCalls, path: str) -> Version:
    """Return the content that a path had before its current one, or before it was deleted."""
    current, candidates = entry_at(client, path), []
    for version in client.versions(path, with_history=True):
        if not version.is_latest and not version.is_marker and not is_same_file(version.status, current):
            candidates.append(version)
            if version.stamp is not None:
                break  # all others are older
    if not candidates:
        raise NotFound(
            f"{shown(path)} {'' if current else 'does not exist in the cluster, and '}has no earlier version"
        )
    return max(candidates, key=lambda it: (_written_us(it), it.stamp is not None))


def _written_us(version: Version) -> int:
    """An old version that has just been deleted is the newest entry of the trash, but not the previous content."""
    stamp = version.status and stored_stamp(version.status.xattrs)
    return stamp.time_us if stamp else version.time_ms * 1000


def is_same_file(one: FileStatus | None, other: FileStatus | None) -> bool:
    if one is None or other is None or one.kind is Kind.DIRECTORY:
        return False
    return (one.inode, one.version) == (other.inode, other.version)


def listed_time(client: NamespaceCalls, path: str, start_ms: int, precision_ms: int) -> int:
    """Return the instant that a time means for a path, if that time names a whole minute, second or millisecond.

    It means the newest version, snapshot or modification of the path in that period. A millisecond also matches the
    file versions below the path. The time of a deletion means what was deleted. Without a match, a second means its
    end, and a minute its start: a job that runs at 03:00 has not run yet.
    """
    period = range(start_ms, start_ms + precision_ms)
    instants = []
    if (entry := entry_at(client, path)) is not None and entry.kind is Kind.FILE:
        instants += [time_ms for time_ms in (entry.mtime_ms, entry.ctime_us // 1000) if time_ms in period]
    recent = takewhile(lambda version: version.time_ms >= start_ms, client.versions(path, with_history=True))
    below = history(client, resolved(client, path), recursive=True) if precision_ms == 1 else ()
    for version in chain(recent, below):
        if version.time_ms in period:
            if precision_ms == 1 and version.trash_entry is not None:
                return start_ms - 1  # a file that has replaced this one has the same time, but is not listed
            is_deletion = version.is_marker or version.trash_entry is not None
            instants.append(version.time_ms - 1 if is_deletion else version.time_ms)
    return max(instants, default=period[-1] if precision_ms <= 1000 else start_ms)


def at_time(client: NamespaceCalls, path: str, at_ms: int) -> Version:
    """Return a path that is not versioned as the last snapshot up to a time has it.

    Raise `Conflict` if the current file was modified between the two. Its content may then be that of the time, but a
    later copy with an old modification time looks the same.
    """
    found = client.versions(path, with_trash=False, with_absent=True, with_history=True)
    version = next((it for it in found if it.time_ms <= at_ms), None)
    if version is None:
        raise NotFound(f"{shown(path)} is not versioned, and has no snapshot from {utc_time(at_ms)} or earlier")
    if version.status is None:
        raise NotFound(f"{shown(path)} did not exist at {utc_time(version.time_ms)}")
    entry = entry_at(client, path)
    if entry is not None and entry.kind is Kind.FILE and version.time_ms < entry.mtime_ms <= at_ms:
        raise Conflict(
            f"{shown(path)} is newer than the snapshot, and may already have its content of {utc_time(at_ms)}; "
            f"to restore the snapshot's, give the ID {shown(version.version_id)} instead of a time"
        )
    return version
