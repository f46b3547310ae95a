"""The handler that changes the settings of a versioned directory."""

from typing import Final

from dfs.errors import Conflict, InvalidArgument, LimitExceeded, NotADirectory, NotPermitted
from dfs.master.state.handlers.tree_commands import existing, require_expected
from dfs.master.state.operations.declarations import Change, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import GOVERN, LIST, READ, WRITE, Need, Rights
from dfs.master.state.operations.version_effects import by_handler
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.stored_consent import encode_settings
from dfs.master.state.queries.version_listing import versioning_status
from dfs.master.state.tree.nodes import Directory, File
from dfs.master.state.versions.roots import ROOTS_MAX, SETTINGS_XATTR, history_of, settings_of
from dfs.net import messages as m
from dfs.net.attributes import DIRECTORY_MODE, make_attributes, with_stamps_of
from dfs.net.stamps import HISTORY
from dfs.paths import join, shown
from dfs.rules.formatting import shell_quote

PERIOD_MAX_MS: Final = m.DefaultRetention(years=100).duration_ms  # as in S3
KEEP_COUNT_MAX: Final = 1_000_000


def _needs(request: m.SetVersioning) -> list[Need]:
    governs = request.bypass or request.allow_compliance_days is not None
    return [Need(READ | LIST | WRITE | (GOVERN if governs else 0), request.path)]


@mutation(
    m.SetVersioning,
    paths={"path": follow()},
    rights=Rights(_needs),
    seals=True,
    changes={"path": Change.ENTRY},
    shares=(),
    new_chunks=None,
    versions=by_handler,
    is_user_change=True,
)
def set_versioning(parts: StateParts, command: m.SetVersioning) -> m.ListVersioningReply:
    parts.require_index()
    path, namespace = command.path, parts.namespace
    _, directory = existing(parts, path)
    if isinstance(directory, File):
        raise NotADirectory(f"{shown(path)} is a file; versioning is set for a directory")
    require_expected(path, directory, command.inode, 0)
    _check_place(parts, path)
    history = history_of(directory)
    settings, consent_days = _changed_settings(settings_of(history), command), _changed_consent(parts, command)
    if settings.state is m.VersioningState.OFF and history is not None and _has_versions(parts, history):
        raise Conflict(f"{shown(path)} has old versions; suspend versioning, or delete them with `dfs versions rm`")

    mtime, resolved = (directory.mtime_us, directory.mtime_rest_ns), namespace.force(join(path, HISTORY))
    if settings.state is not m.VersioningState.OFF:
        if (node := resolved.node) is None:
            namespace.link(resolved, node := Directory(0, parts.now_us, parts.now_us), parts.now_us)
        xattrs = ((SETTINGS_XATTR, encode_settings(settings, consent_days)),)
        attributes = make_attributes(DIRECTORY_MODE, 0, 0, 0, b"", xattrs)
        node.attributes = with_stamps_of(attributes, node.attributes) if namespace.has_timelines else attributes
        node.ctime_us, parts.versioned[path] = parts.now_us, False
        parts.keeper.timelines.follow_state(path)
    elif history is not None:
        namespace.discard(resolved, parts.now_us)
        parts.versioned.pop(path, None)
    directory.mtime_us, directory.mtime_rest_ns = mtime
    return m.ListVersioningReply((versioning_status(parts, path),))


def _has_versions(parts: StateParts, history: Directory) -> bool:
    return bool(history.file_count if parts.namespace.has_timelines else len(history.entries))


def _check_place(parts: StateParts, path: str) -> None:
    for other in parts.versioned.overlapping(path):
        if other != path:
            is_inner = len(other) > len(path)
            where, advice = (
                (shown(other), _unnesting_advice(parts, other)) if is_inner else ("a directory above it", "")
            )
            raise Conflict(f"cannot set versioning for {shown(path)}, because {where} is versioned{advice}")
    if parts.versioned.get(path, True) and any(parts.snapshots.mirrors(path)):
        raise Conflict(f"{shown(path)} overlaps a mirror, which has the versions of its source until it is promoted")
    if path not in parts.versioned and len(parts.versioned) >= ROOTS_MAX:
        raise LimitExceeded(f"the limit of {ROOTS_MAX} versioned directories is reached; version their parent instead")


def _unnesting_advice(parts: StateParts, root: str) -> str:
    quoted = shell_quote(root)
    if parts.versioned[root]:  # only pulls change a mirror
        return ""
    if parts.keeper.settings(root).has_locks:
        return (
            "; it has object lock, so move it out and leave an unversioned copy: "
            f"`dfs mv {quoted} NEW_PATH && dfs cp -a NEW_PATH {quoted}` (see `dfs help undo`)"
        )
    return (
        f"; to delete its old versions and end its versioning, run "
        f"`dfs versions rm {quoted} && dfs versions set {quoted} --off`"
    )


def _changed_consent(parts: StateParts, command: m.SetVersioning) -> int:
    if (days := command.allow_compliance_days) is None:
        return versioning_status(parts, command.path).allow_compliance_days
    if not 0 <= days * m.DAY_MS <= PERIOD_MAX_MS:
        raise InvalidArgument("compliance mode can be allowed for up to 100 years")
    return days


def _changed_settings(old: m.VersioningSettings, command: m.SetVersioning) -> m.VersioningSettings:
    path, retention = shown(command.path), old.retention if command.retention is None else command.retention
    new = m.VersioningSettings(
        old.state if command.state is None else command.state,
        old.keep_s if command.keep_s is None else command.keep_s,
        old.keep_count if command.keep_count is None else command.keep_count,
        old.has_locks or command.enables_locks or bool(retention.mode or command.allow_compliance_days),
        retention,
    )
    if not (0 <= new.keep_s * 1000 <= PERIOD_MAX_MS and 0 <= new.keep_count <= KEEP_COUNT_MAX):
        raise InvalidArgument(f"old versions can be kept for up to 100 years, and up to a count of {KEEP_COUNT_MAX}")
    is_in_range = 0 < retention.duration_ms <= PERIOD_MAX_MS if retention.mode else not retention.duration_ms
    if min(retention.days, retention.years) or not is_in_range:
        raise InvalidArgument("a default retention needs a mode, and either days or years, up to 100 years")
    if old.has_locks and new.state is not m.VersioningState.ENABLED:
        raise Conflict(f"{path} has object lock enabled, so its versioning cannot be suspended or turned off")
    if (new.has_locks and new.state is not m.VersioningState.ENABLED) or (command.state is None and not old.state):
        raise Conflict(f"versioning is not enabled for {path}; enable it first")
    is_weaker = retention.mode < old.retention.mode or retention.duration_ms < old.retention.duration_ms
    if is_weaker and not command.bypass:
        raise NotPermitted(f"weakening the default retention of {path} needs a bypass with the govern right")
    return new
