"""Resolution of the paths in a request: symbolic links, and paths that start at an inode as in openat(2).

The masters resolve them, so resolution is atomic with the request and works for clients of every release. Handlers see
only resolved paths, except in the fields that their declarations mark as `LITERAL`.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from dfs.errors import Conflict, LimitExceeded, LinkLoop, NotADirectory, NotFound, Overloaded
from dfs.master.state.levels import LEVEL_INODES
from dfs.master.state.operations.batches import Batch
from dfs.master.state.operations.conflicts import recall_for
from dfs.master.state.operations.declarations import COMMANDS, OPERATIONS
from dfs.master.state.operations.lookups import Lookup, is_set
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.confinement import OutsideRoot, Reach, place_of
from dfs.master.state.queries.symlinks import LinkBudget, follow
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.parts import PackedFile
from dfs.net.stamps import split_version
from dfs.paths import INODE_MARK, ROOT, shown, split, split_inode


def takes_inode_paths(message: m.Message) -> bool:
    return any(lookup.is_resolved for lookup in OPERATIONS[type(message)].paths.values())


def followed[MessageT: m.Message](parts: StateParts, message: MessageT, key: m.KeyRecord | None = None) -> MessageT:
    """Return `message` with its paths resolved. For an access key, call `authorization.authorize` instead.

    Raise `LinkLoop`, `NotFound`, `Conflict` (an inode no longer exists) or `Overloaded` (a path is being restored or
    recalled). Raise `OutsideRoot` if a symbolic link leaves the outermost grant of `key` in which its path starts, so
    that a colleague's link cannot divert the key to its other directories. An inode outside the grants does not exist.
    A batch loses its last entries if their links are too much work. Any other request raises `LimitExceeded`.
    """
    try:
        resolved = _resolved(parts, message, None if key is None else Reach(parts, key.grants))
    except Overloaded:  # so that a batch need not be repeated for each of its paths
        parts.sweeps.want(parts.namespace, (path for path, lookup in _paths(message) if _is_deep(lookup)))
        raise
    if parts.delegates.holders:
        recall_for(parts, message, resolved, key)
    return resolved


def _resolved[MessageT: m.Message](parts: StateParts, message: MessageT, within: Reach | None) -> MessageT:
    if getattr(message, "root_depth", None) is not None:  # an object request follows no links and takes no inodes
        for path, lookup in _paths(message):
            split(path)
            parts.require_settled(path, skips_sweeps=lookup.skips_sweeps)
        return message
    is_plain = not (parts.has_links or parts.restore or parts.sweeps)  # fast path: only an inode needs resolving
    changes: dict[str, Any] = {}
    for field, lookup in OPERATIONS[type(message)].paths.items():
        if not lookup.is_resolved:
            continue
        value = getattr(message, field)
        if is_plain and not (value.startswith(INODE_MARK) if isinstance(value, str) else _has_inode_path(value)):
            continue
        if isinstance(value, str):
            found: Any = _resolve(parts, message, lookup, value, within)
        else:
            found = tuple(_items_followed(parts, message, lookup, value, within))
        if found != value:
            changes[field] = found
    if changes and isinstance(message, m.CommitFile) and (number := _implied_revision(parts, message, changes["path"])):
        changes["version"] = number
    return msgspec.structs.replace(message, **changes) if changes else message


def _is_deep(lookup: Lookup) -> bool:
    return not (lookup.is_shallow or lookup.skips_sweeps)


def _paths(message: m.Message) -> Iterator[tuple[str, Lookup]]:
    for field, lookup in OPERATIONS[type(message)].paths.items():
        value = getattr(message, field)
        if not isinstance(value, str):
            yield from ((item if isinstance(item, str) else item.path, lookup) for item in value)
        elif value or not lookup.is_optional:
            yield value, lookup


def _implied_revision(parts: StateParts, message: m.CommitFile, path: str) -> int:
    """Return the revision to expect when a commit overwrites a file addressed by inode, or 0 for other commits.

    A commit with a revision updates the file in place, under all of its hard links.
    """
    if message.version or not message.overwrite or parts.level < LEVEL_INODES:
        return 0
    if not message.path.startswith(INODE_MARK) or split_inode(message.path)[1]:
        return 0
    node = parts.namespace.node_at(path)
    return node.version if isinstance(node, File) else 0


def _has_inode_path(items: tuple[str | PackedFile, ...]) -> bool:
    return any((item if isinstance(item, str) else item.path).startswith(INODE_MARK) for item in items)


def _resolve(
    parts: StateParts,
    message: m.Message,
    lookup: Lookup,
    path: str,
    within: Reach | None,
    budget: LinkBudget | None = None,
) -> str:
    """Resolve one path of a request. A symbolic link that is addressed directly by inode is never followed."""
    is_bare, requested = False, path
    if path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES:
        path, is_bare = _from_inode(parts, message, lookup, path, within)
        if budget is not None:
            budget.spend(path.count("/"))
        if within and not (is_bare or within.grants.covering(path) or within.grants.is_ancestor(path)):
            raise OutsideRoot(requested)
    parts.require_settled(path, is_shallow=is_set(message, lookup.is_shallow), skips_sweeps=lookup.skips_sweeps)
    if parts.has_links and not is_bare and not (parts.namespace.has_versions and split_version(path)):
        is_followed = lookup.follows and not (lookup.unless and getattr(message, lookup.unless))
        root = ROOT if within is None else within.grants.root_of(path)  # None for an ancestor
        try:
            path = path if root is None else follow(parts, path, is_followed, root, budget)
        except OutsideRoot:
            raise OutsideRoot(requested) from None
        if parts.level >= LEVEL_INODES and is_detached(path):  # a link to `/` followed by a component with NUL
            raise NotFound(f"{shown(path)} does not exist")
        parts.require_settled(path, is_shallow=is_set(message, lookup.is_shallow), skips_sweeps=lookup.skips_sweeps)
    return path


def _from_inode(
    parts: StateParts, message: m.Message, lookup: Lookup, path: str, within: Reach | None
) -> tuple[str, bool]:
    """Return the current path for a path that starts at an inode, and whether it names the inode itself."""
    inode, rest = split_inode(path)
    parts.require_index()
    found = parts.namespace.path_of(inode) if within is None else within.known_path_of(inode)
    node = None if found is None else parts.namespace.node_at(found)
    if found is None or node is None or node.inode != inode:
        raise Conflict(f"inode {inode} no longer exists", stale="yes")
    if rest and isinstance(node, File):
        raise NotADirectory(f"inode {inode} is not a directory")
    if not is_detached(found):
        return (rest if found == ROOT and rest else found + rest), not rest
    if isinstance(message, m.ListQuotas):
        return (within and within.grants.root_of(place_of(parts, found))) or ROOT, True
    if rest or not is_set(message, lookup.on_deleted):
        raise NotFound(f"inode {inode} was deleted")
    return found, True


def _items_followed(
    parts: StateParts, message: m.Message, lookup: Lookup, items: Sequence[str | PackedFile], within: Reach | None
) -> Iterator[str | PackedFile]:
    """Resolve several paths, or the paths of a multi-file commit."""
    declared = COMMANDS.get(type(message))
    budget = None if declared is None else LinkBudget(parts.level)
    for index, file in enumerate(items):
        if isinstance(file, str):
            yield _resolve(parts, message, lookup, file, within, budget)
            continue
        try:
            path = _resolve(parts, message, lookup, file.path, within, budget)
        except LimitExceeded:
            if index and declared is not None and isinstance(declared.batch, Batch):
                return
            raise
        except LinkLoop, NotFound:
            is_at_inode = file.path.startswith(INODE_MARK) and parts.level >= LEVEL_INODES
            if is_at_inode or isinstance(message, m.CommitTogether):
                raise
            path = file.path  # the handler fails this file and commits the others
        yield file if path is file.path else msgspec.structs.replace(file, path=path)
