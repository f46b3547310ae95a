"""Which directory delegations must be returned before a request is served. This follows from its declared paths."""

from dfs.master.state.clients.delegates import DelegateTable
from dfs.master.state.operations.declarations import COMMANDS, OPERATIONS, Change, select
from dfs.master.state.operations.lookups import is_set
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import components
from dfs.master.state.tree.nodes import Directory, node_below
from dfs.net import messages as m
from dfs.paths import INODE_MARK, ROOT, SNAPSHOTS_MARK, is_in_trash, parent


def recall_for(parts: StateParts, sent: m.Message, resolved: m.Message, key: m.KeyRecord | None) -> None:
    """Raise `Overloaded` if a request could observe or disturb a mount's unsent changes."""
    delegates = parts.delegates
    if _only_changes_grant(parts, resolved):  # no mount may delay the loss of a right
        return
    if isinstance(sent, m.ListTrash | m.EmptyTrash):  # any subtree may have unsent deletions
        for root in [ROOT] if key is None else key.grants.roots():
            parts.require_returned(root)
    sender = (b"" if key is None else key.key_id) + getattr(getattr(sent, "call", sent), "under", b"")
    if isinstance(sent, m.Mutation) and sender in delegates:
        _recall_moved(parts, resolved, sender)
    for field, lookup in OPERATIONS[type(sent)].paths.items():
        for path in select(resolved, field):
            if f"{SNAPSHOTS_MARK}/" in path and not (is_in_trash(path) and parts.namespace.has_former_directories):
                continue
            if (subtree := delegates.subtree_of(path)) is not None:
                found = [subtree] if _is_blocked(parts, sent, subtree, path) else []
            else:
                found = _visible_below(delegates, sent, path, is_shallow=is_set(sent, lookup.is_shallow))
            if key is not None and key.grants.is_ancestor(path):  # its outline shows no other subtree
                found = [one for one in found if key.grants.rights_within(one)]
            delegates.recall([one for one in found if delegates.holders[one] != sender], path, sender)


def _only_changes_grant(parts: StateParts, request: m.Message) -> bool:
    """Whether a request ends or changes a grant that exists, and creates no directory."""
    if not isinstance(request, m.SetGrant):
        return isinstance(request, m.RemoveGrant)
    is_known = parts.keys.has_name(request.name) and parts.keys.named(request.name).grants.get(request.path) is not None
    return is_known and node_below(parts.namespace.root, components(request.path)) is not None


def _is_blocked(parts: StateParts, request: m.Message, subtree: str, path: str) -> bool:
    """Return whether a path in a subtree must wait for the holder."""
    if not parts.delegates.is_narrowed(parts.delegates.holders[subtree]):
        return True
    if isinstance(request, m.Stat) and request.path.startswith(INODE_MARK):
        node = node_below(parts.namespace.root, components(path))
        if isinstance(node, Directory) and node.directory_count:
            return False  # the kernel of another mount checks each directory on the way to an unaffected one
    changes_parent = isinstance(request, m.Delete | m.RemoveDirectory | m.Rename | m.Exchange) and path != subtree
    return parts.may_be_unsent(subtree, parent(path) if changes_parent else path)


def _visible_below(delegates: DelegateTable, request: m.Message, path: str, *, is_shallow: bool) -> list[str]:
    """The status of a directory has the totals of its subtree. Mounts, which send inode paths, ignore them."""
    has_totals = isinstance(request, m.Stat | m.ListDirectory) and not request.path.startswith(INODE_MARK)
    if not is_shallow or (has_totals and not getattr(request, "without_totals", False)):
        return delegates.subtrees_below(path)
    if isinstance(request, m.ListDirectory):
        return [subtree for subtree in delegates.subtrees_below(path) if parent(subtree) == path]
    return []


def _recall_moved(parts: StateParts, command: m.Message, sender: bytes) -> None:
    """Keep a delegate from moving or removing its subtree, and from moving quotas, snapshots or versions into it."""
    declared, delegates = COMMANDS[type(command)], parts.delegates
    moved = [*declared.changed(command, Change.TREE), *declared.changed(command, Change.UNKNOWN)]
    for path in [command.path] if isinstance(command, m.RemoveDirectory) else moved:
        delegates.recall(delegates.subtrees_below(path), path, sender)
    if len(moved) > 1 and len(subtrees := {delegates.subtree_of(path) for path in moved}) > 1:
        for path in moved:
            if parts.quotas.paths_below(path) or parts.snapshots.first_below(path) or parts.versioned.below(path):
                delegates.recall([one for one in subtrees if one is not None], path, sender)
