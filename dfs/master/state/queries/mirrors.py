"""The identity of snapshots across clusters, and the status of mirrors, which follows from their snapshots."""

from collections.abc import Iterator
from hashlib import blake2b

from dfs.errors import NotADirectory
from dfs.master.state.parts import StateParts
from dfs.master.state.reply_budget import first_page
from dfs.master.state.tree.nodes import Directory, File
from dfs.master.state.tree.snapshots import NO_NOTES, SnapshotDirectory, last_pulled
from dfs.net import messages as m
from dfs.paths import shown


def list_origins(parts: StateParts, query: m.ListOrigins) -> m.ListOriginsReply:
    if isinstance(parts.find(query.path), File):
        raise NotADirectory(f"{shown(query.path)} is a file; only directories have snapshots")
    snapshots = parts.snapshots.snapshot_dir(query.path)
    has_lost = query.earlier is not None and _has_lost(parts, query.earlier)
    history = parts.lineage.position, has_lost, is_suspect(parts, query.path)
    if snapshots is None:
        return m.ListOriginsReply((), False, parts.calendar_ms, *history)
    roots, _ = snapshots.content.entries.page(query.after, m.MIRRORS_PAGE_MAX + 1)
    found = []
    for name, root in roots:
        status, origin = parts.snapshots.status(query.path, name), snapshots.origins.get(name)
        facts = f"{name}/{status.created_ms}/{root.inode}/{root.ctime_us}/{status.file_count}/{status.size}"
        own_id = blake2b(facts.encode(), digest_size=16).hexdigest()
        snapshot_id = own_id if origin is None else origin.snapshot_id
        found.append(m.IdentifiedSnapshot(status, snapshot_id, origin, parts.snapshots.notes(query.path, name)))
    page, has_more = first_page(found, m.MIRRORS_PAGE_MAX)
    return m.ListOriginsReply(page, has_more, parts.calendar_ms, *history)


def is_suspect(parts: StateParts, path: str) -> bool:
    """Return whether a directory or its latest pulled snapshot may have damaged files, so that a pull must verify."""
    snapshots, directory = parts.snapshots, parts.find(path)
    if snapshots.awaits_repair(directory.inode):
        return True
    if latest := last_pulled(snapshots.origins(path)):
        return snapshots.notes(path, latest).is_suspect
    names = () if (found := snapshots.snapshot_dir(path)) is None else found.created_ms
    if directory.inode in snapshots.repaired_ms or not all(name.startswith(m.LOCAL_CHANGES) for name in names):
        return False
    # The files of a directory without any history may have been moved or restored from a mirror that had damage.
    return bool(snapshots.repaired_ms) and isinstance(directory, Directory) and directory.file_count > 0


def _has_lost(parts: StateParts, position: m.Position) -> bool:
    if not parts.lineage.has_passed(position):
        return True
    existing = (found.created_ms.values() for _, found in parts.snapshots.snapshot_dirs())
    return parts.removed_snapshots.lacks(position.snapshot_ms) and all(
        position.snapshot_ms not in it for it in existing
    )


def mirror_statuses(parts: StateParts) -> Iterator[m.MirrorStatus]:
    """Yield the status of each directory that has pulled snapshots, sorted by path."""
    return (mirror_status(parts, path, found) for path, found in parts.snapshots.snapshot_dirs() if found.origins)


def list_mirrors(parts: StateParts, query: m.ListMirrors) -> m.ListMirrorsReply:
    parts.find(query.path)
    below = parts.snapshots.snapshot_dirs(query.path)
    wanted = (mirror_status(parts, path, found) for path, found in below if found.origins and path > query.after)
    return m.ListMirrorsReply(*first_page(wanted, m.MIRRORS_PAGE_MAX))


def mirror_status(parts: StateParts, path: str, snapshots: SnapshotDirectory) -> m.MirrorStatus:
    origins = snapshots.origins
    latest, name = origins[last_pulled(origins)], last_pulled(origins, without=m.PULL_PROGRESS)
    pulled_ms, notes = snapshots.created_ms.get(name, 0), snapshots.notes.get(name, NO_NOTES)
    return m.MirrorStatus(
        directory=path,
        source=latest.source,
        snapshot=name,
        taken_ms=min(origins[name].taken_ms, pulled_ms) if name else latest.began_ms,  # the source's clock may be ahead
        pulled_ms=pulled_ms,
        max_age_s=latest.max_age_s,
        is_incomplete=m.PULL_PROGRESS in origins,
        is_promoted=latest.is_promoted,
        saved_count=sum(name.startswith(m.LOCAL_CHANGES) for name in snapshots.created_ms),
        kept_count=sum(name.startswith(m.LOST_AT_SOURCE) for name in snapshots.created_ms),
        missing_count=notes.missing_count,
        missing=tuple(m.MissingEntry(m.reported_path(it.path), it.reason) for it in notes.missing),
        is_suspect=is_suspect(parts, path),
    )
