"""The versioned directories of a mirror: when a pull may change them, and which histories it may store.

A promotion makes the masters rely on what the source has sent, so malformed entries are refused as they arrive.
"""

from typing import Final

from dfs.errors import Fenced, InvalidName, LimitExceeded
from dfs.master.state.handlers.versioning_commands import KEEP_COUNT_MAX, PERIOD_MAX_MS
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.version_listing import versioning_status
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.roots import ROOTS_MAX, settings_of
from dfs.net import messages as m
from dfs.net.attributes import Attributes
from dfs.net.stamps import HISTORY, HISTORY_MARK, entry_name, stored_stamp
from dfs.paths import basename, is_below, join, parent, shown

_STAMP_MAX_US: Final = (TIME_MAX_MS - PERIOD_MAX_MS) * 1000  # leaves room for the stamps that must follow it


def roots_to_mirror(parts: StateParts, command: m.BeginPull) -> list[str]:
    """Return the versioned directories that a pull takes over; raise `Fenced` if it must not."""
    roots = parts.versioned.overlapping(command.path)
    for root in roots:
        m.check_pull_target(command.path, versioning_status(parts, root), is_above=not is_below(root, command.path))
    if roots and not command.with_versions:
        raise Fenced(f"{shown(roots[0])} is versioned; upgrade dfs on the machine that runs the pull")
    return roots


def owns_roots(parts: StateParts, path: str) -> bool:
    """Return whether a pull into `path` can reach only mirrored versions."""
    return all(parts.versioned[root] and is_below(root, path) for root in parts.versioned.overlapping(path))


def check_file(path: str, attributes: Attributes) -> None:
    """Raise `InvalidName` unless a file is either outside all histories, or the version that its name says."""
    stamp = stored_stamp(attributes.xattrs)
    if stamp is not None and stamp.time_us > _STAMP_MAX_US:
        raise _malformed(path)
    if HISTORY_MARK in path:
        is_version = stamp is not None and attributes.is_regular and basename(path) == entry_name(stamp.version_id)
        if not is_version or f"/{HISTORY}/" not in parent(path):
            raise _malformed(path)


def check_directory(parts: StateParts, path: str, attributes: Attributes) -> None:
    """Raise unless a directory has an ordinary name, or is a history that its parent can have."""
    name, root = basename(path), parent(path)
    if HISTORY_MARK not in name:
        return
    is_nested = parts.versioned.above(root) not in (None, root)
    if name != HISTORY or is_nested or not _is_valid(settings_of(Directory(0, 0, 0, attributes))):
        raise _malformed(path)
    if root not in parts.versioned and len(parts.versioned) >= ROOTS_MAX:
        raise LimitExceeded(f"the limit of {ROOTS_MAX} versioned directories is reached")


def add_root(parts: StateParts, root: str) -> None:
    """Register a directory that has received a history. The source can no longer have those below it."""
    for inner in parts.versioned.below(root):
        resolved = parts.namespace.force(join(inner, HISTORY))
        directory = resolved.chain[-1]
        mtime = directory.mtime_us, directory.mtime_rest_ns
        parts.namespace.discard(resolved, parts.now_us)
        directory.mtime_us, directory.mtime_rest_ns = mtime
        del parts.versioned[inner]
    parts.versioned[root] = True


def _is_valid(settings: m.VersioningSettings) -> bool:
    periods_ms = settings.keep_s * 1000, settings.retention.duration_ms
    is_in_range = all(0 <= it <= PERIOD_MAX_MS for it in periods_ms) and 0 <= settings.keep_count <= KEEP_COUNT_MAX
    is_suspended = settings.state is m.VersioningState.SUSPENDED and not settings.has_locks
    return is_in_range and (is_suspended or settings.state is m.VersioningState.ENABLED)


def _malformed(path: str) -> InvalidName:
    return InvalidName(f"the source has sent invalid version metadata for {shown(path)}")
