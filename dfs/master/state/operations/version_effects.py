"""The `versions` property of a declaration, and how it makes a command keep file versions.

`keeping_versions` encloses the handler, which knows nothing of versions. It copies beforehand what the rule would keep
at the declared paths. Afterwards it stores the copies of the files that have changed, and stamps their successors.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from dfs.errors import InvalidArgument
from dfs.master.state.operations.effects import find
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, stored_size_of
from dfs.master.state.versions import rule
from dfs.master.state.versions.history import as_regular, stamp_in
from dfs.master.state.versions.keeper import Keeper
from dfs.master.state.versions.rule import Effect
from dfs.master.state.versions.spans import NO_ORIGIN, NameOrigin, origin_in
from dfs.master.state.versions.sweeps import Sweep
from dfs.net.attributes import Attributes
from dfs.net.stamps import UNLOCKED, VersionLock, Written, stored_stamp
from dfs.paths import SNAPSHOTS_MARK, is_below, parent, shown

type Effects = Mapping[str, Effect]  # by path
type EffectsOf = Callable[[StateParts, Any, Any], Effects]  # of a command, as it was sent and as resolved


def by_handler(_parts: StateParts, _sent: object, _found: object) -> Effects:
    """Declare that a handler maintains the versions itself."""
    return {}


def activate_former_mirrors(parts: StateParts, changed: Iterable[str]) -> None:
    """Apply the rule in a directory that has left its mirror without a promotion, before the first change in it.

    Until then it can be deleted as a whole, which is how a mirror is given up.
    """
    for path in changed:
        root = parts.versioned.above(path)
        if root is not None and parts.versioned[root] and root != path and f"{SNAPSHOTS_MARK}/" not in path:
            parts.activate_versioning(root)


def require_locks(parts: StateParts, path: str) -> None:
    if not parts.keeper.settings(parts.versioned.governing(path)).has_locks:
        raise InvalidArgument(f"{shown(path)} cannot be locked: object lock is not enabled in its directory")


class _Before(NamedTuple):
    """What a path had before a command."""

    identity: tuple[int, int] | None
    is_directory: bool
    copy: File | None
    unkept: Attributes | None  # of a file of which neither `copy` nor `since_us` will tell
    written: Written  # this and the following are for the next content
    since_us: int
    origin: NameOrigin


@contextmanager
def keeping_versions(
    parts: StateParts, effects: Effects, lock: VersionLock | None = None, draft: bytes = b""
) -> Iterator[None]:
    """Enclose a change that has these effects. `lock` is for the file that it puts at the first path."""
    if lock is not None:
        require_locks(parts, next(iter(effects)))
        rule.check_retention(lock.mode, lock.until_ms, parts.calendar_ms)
    declared, effects = effects, _with_hard_links(parts, effects)
    if parts.sweeps:
        parts.sweeps.check(parts.namespace, effects)
    if not any(map(parts.versioned.governing, effects)):
        yield
        return
    keeper = parts.keeper._replace(draft=draft and hashlib.sha256(draft).digest()[:16])
    if usage := kept_usage(parts, effects, keeper.draft):
        # The seal of a tail must not fail either. Appends keep at most one version a minute.
        parts.require_total(sum(usage[it][1] for it in usage if effects[it] not in (Effect.DELETE, Effect.APPEND)), 0)
    before = {path: _before(parts, keeper, path, effect) for path, effect in effects.items() if not is_detached(path)}
    try:
        with parts.quotas.keeping(usage):
            yield
    finally:
        _record(parts, keeper, before, _changed(keeper, before, declared), lock or UNLOCKED)


def _with_hard_links(parts: StateParts, effects: Effects) -> Effects:
    """Add the other names of the files."""
    namespace, found = parts.namespace, {}
    for path, effect in effects.items() if namespace.has_hard_links else ():
        node = find(parts, path)
        if isinstance(node, File) and node.link_count > 1 and path not in found:
            found.update(dict.fromkeys(namespace.paths_of(node.inode), effect))
    return {**found, **effects}


def _identity(node: Node | None) -> tuple[int, int] | None:
    return None if node is None else (node.inode, node.version if isinstance(node, File) else 0)


def _before(parts: StateParts, keeper: Keeper, path: str, effect: Effect) -> _Before:
    node = keeper.node(path)
    file = as_regular(node)
    is_linked_draft = file and file.link_count > 1 and stamp_in(file).written is Written.IN_PLACE
    if file and is_linked_draft and effect is Effect.DELETE and keeper.timelines.heir(path, file.inode):
        effect = Effect.MOVE  # programs such as git publish a temporary file with link(2) and unlink(2)
    copy = keeper.copy_to_keep(path, node, effect)
    old, paused = (stamp_in(file), keeper.has_paused(file)) if file else (None, False)
    written, since_us = rule.succession(effect, old, paused=paused, was_kept=copy is not None)
    is_continued = since_us and effect is not Effect.DELETE  # the stamp of the next content covers this one
    unkept = file.attributes if file and copy is None and not is_continued and parts.namespace.has_timelines else None
    if not since_us and parts.namespace.has_timelines and (tail := parts.tails.at(path)) is not None:
        since_us = max(1, tail.begun_ms - parts.clock_offset_ms) * 1000  # its records have been readable since then
    origin, size = (origin_in(file.attributes), file.size) if file else (NO_ORIGIN, 0)
    origin = rule.next_origin(effect, origin, size, keeper.draft, was_kept=copy is not None)
    return _Before(_identity(node), isinstance(node, Directory), copy, unkept, written, since_us, origin)


def kept_usage(parts: StateParts, effects: Effects, draft: bytes = b"") -> dict[str, tuple[str, int, int]]:
    """Return, for each path, the root whose usage grows if it changes, and by how many names and stored bytes."""
    usage, keeper, has_timelines = {}, parts.keeper._replace(draft=draft), parts.namespace.has_timelines
    for path, effect in effects.items() if parts.may_lack_room_for_versions else ():
        if (root := keeper.roots.governing(path)) is None or (node := keeper.node(path)) is None:
            continue
        if isinstance(node, Directory) or keeper.would_keep(path, node, effect):
            files = node.file_count if isinstance(node, Directory) else 1
            directories = count_nodes(node) if (files or has_timelines) and keeper.past(path).past is None else 0
            usage[path] = root, files + directories, stored_size_of(node)
        elif has_timelines and keeper.past(path).past is None:
            leaves_directory = effect is Effect.MOVE and len(set(map(parent, effects))) > 1
            if leaves_directory or not node.attributes.is_regular:
                usage[path] = root, 1, 0  # for its timeline
    return usage


def _changed(keeper: Keeper, before: Mapping[str, _Before], declared: Effects) -> dict[str, Node | None]:
    """Return the new nodes of the paths that have changed, except hard links that only went with their directory."""
    found = {path: node for path, old in before.items() if _identity(node := keeper.node(path)) != old.identity}
    moved = [path for path in found if before[path].is_directory]
    return {path: found[path] for path in found if path in declared or not any(is_below(path, it) for it in moved)}


def _record(
    parts: StateParts,
    keeper: Keeper,
    before: Mapping[str, _Before],
    changed: Mapping[str, Node | None],
    lock: VersionLock,
) -> None:
    sweeps = []
    for path, old in before.items():
        if path not in changed:
            if old.copy is not None:
                parts.release(old.copy)
            continue
        keeper.keep(path, old.copy)
        if old.is_directory and old.identity is not None and keeper.roots.governing(path):
            sweeps.append(Sweep(old.identity[0], path, has_left=True, time_us=keeper.now_us))
    for path, node in changed.items():
        old = before[path]
        if as_regular(node) is not None:
            keeper.stamp(path, old.written, changed, lock, old.since_us, old.origin)
            continue
        unkept = stored_stamp(old.unkept.xattrs) if old.unkept else None
        keeper.record_absence(path, (unkept.since_us or unkept.time_us) if unkept else 0)
        if isinstance(node, Directory) and not keeper.roots.below(path):  # a root keeps its stamps when it moves
            sweeps.append(Sweep(node.inode, path, has_left=False, time_us=keeper.now_us))
    for path in changed:
        if (left := before[path].unkept) is not None and (identity := before[path].identity) is not None:
            heir = None if as_regular(changed[path]) else keeper.timelines.heir(path, identity[0])
            keeper.timelines.record_unkept(path, left, heir)
    if sweeps:
        parts.sweeps.begin(keeper, sweeps)
