"""Command handlers with which a directory receives the snapshots of another cluster (dfs.net.messages.mirrors)."""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from dfs import paths
from dfs.errors import Conflict, DfsError, Fenced, InvalidArgument, LimitExceeded, NotFound
from dfs.master.state.content.extents import Packable
from dfs.master.state.handlers.content_commands import check_replication
from dfs.master.state.handlers.mirror_editor import Editor
from dfs.master.state.handlers.mirror_histories import owns_roots, roots_to_mirror
from dfs.master.state.handlers.new_content import check_content, require_unreserved
from dfs.master.state.handlers.snapshot_commands import add_snapshot, check_new_snapshot, drop_snapshot, live_directory
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.mirrors import is_suspect, mirror_status
from dfs.master.state.tree.snapshots import SnapshotDirectory
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, KEPT_NUMBER, FileFailure, NewExtent
from dfs.paths import shown
from dfs.rules.feature_level import LEVEL_WORK_BUDGET

_XATTRS_MAX = 160_000  # in one ApplyPull; no batch of a pull has more, even with the shortest names


@mutation(
    m.BeginPull,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
)
def begin_pull(parts: StateParts, command: m.BeginPull) -> m.PullReply:
    parts.require_index()
    path, origin = command.path, command.origin
    directory, origins = live_directory(parts, path), parts.snapshots.origins(path)
    if not 0 <= origin.taken_ms <= TIME_MAX_MS or len(origin.source + origin.snapshot_id) > 2 * paths.PATH_SIZE_MAX:
        raise InvalidArgument("the source's snapshot has an invalid time or ID")
    if command.serial != max((known.serial for known in origins.values()), default=0):
        raise _fenced(path)
    roots = roots_to_mirror(parts, command)
    _require_unchanged(parts, path, command.expected)
    if (interrupted := origins.get(m.PULL_PROGRESS)) is None:
        check_new_snapshot(parts, path, m.PULL_PROGRESS, directory)
        origin = replace(origin, began_ms=parts.calendar_ms, previous=command.expected)
    else:
        origin = replace(origin, began_ms=interrupted.began_ms, previous=interrupted.previous)
    notes = m.PullNotes(command.position, is_suspect=is_suspect(parts, path))
    parts.versioned.update(dict.fromkeys(roots, True))
    return m.PullReply(_record(parts, path, m.PULL_PROGRESS, origin, notes))


def _shared_files(command: m.ApplyPull) -> Sequence[str]:
    files = [change for change in command.changes if change.action is m.PullAction.FILE]
    named = (*(change.donor for change in files), *(donor.path for donor in command.donors))
    donors = [f"{paths.SNAPSHOTS}/{path}" for path in named if path]
    return [paths.join(command.path, path) for path in (*donors, *(change.source for change in files if change.source))]


@mutation(
    m.ApplyPull,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=[_shared_files],
    new_chunks="chunks",
    versions=by_handler,
    batch="at most PULLED_CHANGES_MAX changes, from a node",
    is_user_change=True,
)
def apply_pull(parts: StateParts, command: m.ApplyPull) -> m.PullReply:
    if len(command.changes) > m.PULLED_CHANGES_MAX:
        raise LimitExceeded(f"request has {len(command.changes)} changes, the limit is {m.PULLED_CHANGES_MAX}")
    count = sum(len(change.attributes.xattrs) for change in command.changes if change.attributes)
    if count > _XATTRS_MAX and parts.level >= LEVEL_WORK_BUDGET:
        raise LimitExceeded(f"request has {count} extended attributes, the limit is {_XATTRS_MAX}")
    check_replication(command.replication)
    origin = _running_pull(parts, command)
    given = (extent for change in command.changes for extent in change.extents)
    as_holes = [_as_hole(extent, len(command.donors)) if extent.chunk == KEPT_NUMBER else extent for extent in given]
    unused = [NewExtent(number, 0, 1) for number in range(len(command.chunks))] if command.goes_on else []
    stored = iter(check_content(parts, command.chunks, as_holes + unused).extents)
    # A mirror has no tails, so only the quotas above it matter.
    require_unreserved(parts, [(command.path, extent.length * command.replication) for extent in as_holes])
    for chunk in command.chunks:  # held until the end, so that it becomes garbage if no change uses it
        parts.chunks.add(chunk.handle, chunk.length, chunk.crc, chunk.servers, command.replication, 1, chunk.content)
    failures = _apply_changes(parts, command, stored)
    for chunk in command.chunks:
        parts.chunks.dereference(chunk.handle, command.replication, parts.clock_ms)
    notes = parts.snapshots.notes(command.path, m.PULL_PROGRESS)
    serial = _record(parts, command.path, m.PULL_PROGRESS, origin, notes)
    return m.PullReply(serial, failures[0] if failures else None, tuple(failures[1:]))


def _as_hole(kept: NewExtent, donor_count: int) -> NewExtent:
    """Return a stand-in for `check_content`, which rejects it if it names no donor."""
    return NewExtent(HOLE_NUMBER, 0 if 0 <= kept.offset <= donor_count else kept.offset, kept.length)


def _apply_changes(parts: StateParts, command: m.ApplyPull, stored: Iterator[Packable]) -> list[FileFailure]:
    editor, failures = Editor(parts, command), []
    failed: dict[str, DfsError] = {}  # by path
    for index, change in enumerate(command.changes):
        own = list(islice(stored, len(change.extents)))
        try:
            if change.source and change.source in failed:
                raise failed[change.source]
            editor.apply(change, own)
        except DfsError as error:
            failed[change.path] = error
            failures.append(FileFailure(index, error.code, error.message))
            if not command.goes_on:
                break
    editor.finish()
    return failures


@mutation(
    m.FinishPull,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=True,
    changes={"path": Change.TREE},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    batch="at most MISSING_SIZE_MAX bytes, which are only stored",
    is_user_change=True,
)
def finish_pull(parts: StateParts, command: m.FinishPull) -> m.SnapshotReply:
    origin, directory = _running_pull(parts, command), live_directory(parts, command.path)
    check_new_snapshot(parts, command.path, command.name, directory, replaced=1)
    size = sum(entry.size for entry in command.missing)
    if command.missing_count < len(command.missing) or size > m.MISSING_SIZE_MAX:
        raise InvalidArgument("the list of missing entries is too long")
    if command.missing_count:  # no pull may take it for a copy of its original
        origin = replace(origin, snapshot_id=f"{origin.snapshot_id}/{origin.serial}")
    notes = parts.snapshots.notes(command.path, m.PULL_PROGRESS)
    if command.is_repair:
        parts.snapshots.repaired_ms[directory.inode] = parts.calendar_ms
    if command.is_suspect:
        parts.snapshots.record_damage(directory.inode)
    has_damage = command.is_suspect or (notes.is_suspect and not command.is_repair)
    notes = replace(notes, missing_count=command.missing_count, missing=command.missing, is_suspect=has_damage)
    _record(parts, command.path, command.name, origin, notes)
    return m.SnapshotReply(parts.snapshots.status(command.path, command.name))


def _kept_path(command: m.KeepPulled) -> Sequence[str]:
    return [paths.join(paths.join(command.path, paths.SNAPSHOTS), command.new_name)]


@mutation(
    m.KeepPulled,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={_kept_path: Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def keep_pulled(parts: StateParts, command: m.KeepPulled) -> m.SnapshotReply:
    path, snapshots = command.path, parts.snapshots
    live_directory(parts, path)
    root, notes = snapshots.get(path, command.name), snapshots.notes(path, command.name)
    check_new_snapshot(parts, path, command.new_name, root)
    add_snapshot(parts, path, command.new_name, root)
    snapshots.set_notes(path, command.new_name, m.PullNotes(is_suspect=notes.is_suspect))
    snapshots.set_notes(path, command.name, replace(notes, position=None))
    return m.SnapshotReply(snapshots.status(path, command.new_name))


@mutation(
    m.SetMirror,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def set_mirror(parts: StateParts, command: m.SetMirror) -> m.ListMirrorsReply:
    directory = live_directory(parts, command.path)
    snapshots = parts.snapshots.snapshot_dir(command.path)
    if snapshots is None or not snapshots.origins:
        raise NotFound(f"{shown(command.path)} is not a mirror; see `dfs snapshot mirrors`")
    for name, origin in sorted(snapshots.origins.items(), key=lambda item: item[1].serial):
        snapshots.origins[name] = replace(
            origin,
            retention=command.retention or origin.retention,
            max_age_s=command.max_age_s or origin.max_age_s,
            is_promoted=command.promote or origin.is_promoted,
            serial=parts.namespace.allocate_id(),
        )
    if command.is_suspect:
        parts.snapshots.record_damage(directory.inode)
        for name in snapshots.created_ms:  # after a failback, its own are bases too
            notes = parts.snapshots.notes(command.path, name)
            parts.snapshots.set_notes(command.path, name, replace(notes, is_suspect=True))
    if command.promote and not _awaits_rollback(snapshots):
        parts.activate_versioning(command.path)
    return m.ListMirrorsReply((mirror_status(parts, command.path, snapshots),), False)


def _awaits_rollback(snapshots: SnapshotDirectory) -> bool:
    """The restore that follows such a promotion must also roll back the histories. It activates them when it ends."""
    unfinished = snapshots.origins.get(m.PULL_PROGRESS)
    return unfinished is not None and (len(snapshots.origins) > 1 or unfinished.previous in snapshots.created_ms)


def _running_pull(parts: StateParts, command: m.ApplyPull | m.FinishPull) -> m.Origin:
    """Return the origin of the pull that a command continues; raise unless nothing has happened since its last step."""
    origin = parts.snapshots.origins(command.path).get(m.PULL_PROGRESS)
    if origin is None or origin.serial != command.serial or not owns_roots(parts, command.path):
        raise _fenced(command.path)
    _require_unchanged(parts, command.path, m.PULL_PROGRESS)
    return origin


def _fenced(path: str) -> Fenced:
    return Fenced(
        f"another pull into {shown(path)} has started, or the mirror was promoted, moved or restored; "
        "see `dfs snapshot mirrors`"
    )


def _require_unchanged(parts: StateParts, path: str, name: str) -> None:
    """O(1): any change below a directory first gives it an entry table of its own. So can a command that fails."""
    live = live_directory(parts, path)
    if name:
        saved = parts.snapshots.get(path, name)
        is_unchanged = live.entries is saved.entries and live.ctime_us == saved.ctime_us
    else:
        is_unchanged = not len(live.entries) and not live.attributes.xattrs
    if not is_unchanged:
        text = f"another client is changing the mirror {shown(path)}; stop it, and pull again"
        raise Conflict(text, **{m.MODIFIED_LOCALLY: "yes"})


def _record(parts: StateParts, path: str, name: str, origin: m.Origin, notes: m.PullNotes) -> int:
    """Replace the snapshot of a pull's progress with a snapshot of the current state; return its serial."""
    directory, serial = live_directory(parts, path), parts.namespace.allocate_id()
    if m.PULL_PROGRESS in parts.snapshots.origins(path):
        drop_snapshot(parts, path, m.PULL_PROGRESS, directory)
    add_snapshot(parts, path, name, directory)
    parts.snapshots.set_origin(path, name, replace(origin, serial=serial))
    parts.snapshots.set_notes(path, name, notes)
    return serial
