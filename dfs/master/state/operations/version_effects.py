"""The `versions` property of a declaration, and how it makes a command keep file versions.

`keeping_versions` encloses the handler, which knows nothing of versions. It copies beforehand what the rule would keep
at the declared paths. Afterwards it stores the copies of the files that have changed, and stamps their successors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeAlias

from dfs.errors import InvalidArgument
from dfs.master.state.operations.effects import find
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.nodes import Directory, File, Node, count_nodes, stored_size_of
from dfs.master.state.versions import rule
from dfs.master.state.versions.history import as_regular, stamp_in
from dfs.master.state.versions.keeper import Keeper
from dfs.master.state.versions.rule import Effect
from dfs.master.state.versions.sweeps import Sweep, SweepQueue
from dfs.net.stamps import UNLOCKED, VersionLock, Written
from dfs.paths import SNAPSHOTS_MARK, is_below, shown

Effects: TypeAlias = Mapping[str, Effect]  # by path
EffectsOf: TypeAlias = Callable[[StateParts, Any, Any], Effects]  # of a command, as it was sent and as resolved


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
    written: Written  # this and `since_us` are for the stamp of the next content
    since_us: int


@contextmanager
def keeping_versions(parts: StateParts, effects: Effects, lock: VersionLock | None = None) -> Iterator[None]:
    """Enclose a change that has these effects. `lock` is for the file that it puts at the first path."""
    if lock is not None:
        require_locks(parts, next(iter(effects)))
        rule.check_retention(lock.mode, lock.until_ms, parts.calendar_ms)
    keeper = parts.keeper
    declared, effects = effects, _with_hard_links(parts, effects)
    for path in effects if parts.sweeps else ():
        parts.sweeps.check(parts.namespace, path, is_shallow=False)
    if not any(map(parts.versioned.governing, effects)):
        yield
        return
    if usage := kept_usage(parts, effects):
        # The seal of a tail must not fail either. Appends keep at most one version a minute.
        parts.require_total(sum(usage[it][1] for it in usage if effects[it] not in (Effect.DELETE, Effect.APPEND)), 0)
    before = {path: _before(keeper, path, effect) for path, effect in effects.items() if not is_detached(path)}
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


def _before(keeper: Keeper, path: str, effect: Effect) -> _Before:
    node = keeper.node(path)
    copy, file = keeper.copy_to_keep(path, node, effect), as_regular(node)
    old, paused = (stamp_in(file), keeper.has_paused(file)) if file else (None, False)
    following = rule.succession(effect, old, paused=paused, was_kept=copy is not None)
    return _Before(_identity(node), isinstance(node, Directory), copy, *following)


def kept_usage(parts: StateParts, effects: Effects) -> dict[str, tuple[str, int, int]]:
    """Return, for each path, the root whose usage grows if it changes, and by how many names and stored bytes."""
    usage, keeper = {}, parts.keeper
    for path, effect in effects.items() if parts.may_lack_room_for_versions else ():
        node = keeper.node(path) if (root := keeper.roots.governing(path)) else None
        if root and node and (isinstance(node, Directory) or keeper.would_keep(path, node, effect)):
            files = node.file_count if isinstance(node, Directory) else 1
            directories = count_nodes(node) if files and keeper.past(path).past is None else 0
            usage[path] = root, files + directories, stored_size_of(node)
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
    sweeps = SweepQueue()
    for path, old in before.items():
        if path not in changed:
            if old.copy is not None:
                parts.release(old.copy)
            continue
        keeper.keep(path, old.copy)
        if old.is_directory and old.identity is not None and keeper.roots.governing(path):
            sweeps.append(Sweep(old.identity[0], path, has_left=True, time_us=keeper.now_us))
    for path, node in changed.items():
        if as_regular(node) is not None:
            keeper.stamp(path, before[path].written, changed, lock, before[path].since_us)
            continue
        keeper.record_absence(path)
        if isinstance(node, Directory) and not keeper.roots.below(path):  # a root keeps its stamps when it moves
            sweeps.append(Sweep(node.inode, path, has_left=False, time_us=keeper.now_us))
    sweeps.step(keeper)
    parts.sweeps += sweeps
