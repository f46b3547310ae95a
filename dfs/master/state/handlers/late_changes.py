"""Decides whether a late change conflicts: one that a mount deferred, and sends after it has lost its delegations.

Late changes without a conflict are applied. If all were rejected, a scheduled snapshot during a laptop's suspend would
undo its last changes.
"""

from msgspec.structs import replace

from dfs import paths
from dfs.master.state.operations import effects
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.nodes import Directory, File
from dfs.net import messages as m
from dfs.rules.ids import ID_SIZE


def relocated(parts: StateParts, change: m.DeferredChange) -> m.DeferredChange:
    """Return a change with the current paths of its entries, which another client's rename may have moved.

    A replacement follows only its directory: a file may have been renamed in order to keep its content.
    """
    is_in_place = change.action in (m.Action.APPEND, m.Action.SET_ATTRIBUTES)

    def current(path: str, expected: m.Expected) -> str:
        inode = expected.inode if is_in_place else expected.directory
        found = parts.namespace.path_of(inode) if inode > 0 else None
        if found is None or is_detached(found):
            return path
        return found if is_in_place else paths.join(found, paths.basename(path))

    return replace(change, paths=tuple(map(current, change.paths, change.expected, strict=False)))


def is_merged(parts: StateParts, change: m.DeferredChange) -> bool:
    """Return whether a change appends to a file that another client has written since. It then follows that data."""
    node, expected = effects.find(parts, change.paths[0]), change.expected[0]
    is_same_file = isinstance(node, File) and node.inode == expected.inode
    return change.action is m.Action.APPEND and is_same_file and getattr(node, "version", 0) > expected.version


def appended_paths(parts: StateParts, command: m.WriteBack) -> list[str]:
    """Return the files whose tails must be sealed before the late appends of a batch can follow their records."""
    delegate, key = parts.delegates.get(command.delegate), parts.keys.get(command.delegate[:-ID_SIZE])
    if not command.sessions or delegate is None or delegate.directories or delegate.rejected_from is not None:
        return []
    unapplied = command.changes[max(0, delegate.count - command.start) :]
    appends = (change for change in unapplied if change.action is m.Action.APPEND and change.paths)
    found = (path for change in appends for path in relocated(parts, change).paths)
    return [path for path in found if path.startswith(paths.ROOT) and (key is None or key.grants.rights_at(path))]


def is_as_expected(parts: StateParts, delegate: bytes, path: str, expected: m.Expected, *, is_merged: bool) -> bool:
    """Return whether an entry is as the mount saw it. No other client may have removed its name meanwhile."""
    node, directory = effects.find(parts, path), effects.find(parts, paths.parent(path))
    inode = expected.directory and (0 if directory is None else directory.inode)
    if (working := parts.delegates.working_sets.get(delegate)) is not None:
        for one in directory, node:  # before this change gives them a new ctime
            if isinstance(one, Directory):
                parts.delegates.working_sets.examine(delegate, one.inode, one.ctime_us)
        entry = inode, paths.basename(path)
        if entry in working.removed or (node is None and working.was_used(*entry)):
            return False
    if node is None:
        return expected == m.Expected(directory=inode)
    attributes, revision = node.attributes, node.version if isinstance(node, File) else 0
    revision = expected.version if is_merged else revision
    return expected == m.Expected(node.inode, revision, attributes.mode, attributes.uid, attributes.gid, inode)


def record_removals(parts: StateParts, sender: bytes) -> None:
    """Record the names that the current command has removed where revoked delegates have worked."""
    working_sets, index = parts.delegates.working_sets, parts.namespace.index
    assert index is not None, "a delegation requires the inode index"
    for directory, name, inode in parts.namespace.changes:
        if inode and directory in working_sets.watchers and (directory, name) not in index.entries(inode):
            working_sets.record_removal(directory, name, sender)
