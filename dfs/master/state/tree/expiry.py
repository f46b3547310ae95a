"""Expire deleted files in bounded steps: the excess trash of access keys, and the unlinked list.

The unlinked list keeps files in case a mount has them open. Once the lease of an entry has ended, it is first removed
from the inode index, and its chunks are then released.
"""

from typing import Final

from dfs.master.state.tree.detached import detached_name, unlinked_path
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.inodes import DETACHED
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.nodes import Directory, File, Node, node_below
from dfs.master.state.tree.trash import ReleaseQueue
from dfs.master.state.tree.unlinked import Expired
from dfs.rules.ids import ID_SIZE

STEP_MAX = 2_000  # index rows removed after each command: a few milliseconds
_NAME_COST: Final = 10  # resolving a path counts as this many rows


def expire_key_trash(namespace: Namespace) -> EarlyExpiry | None:
    """Expire a bounded number of the oldest trash entries of the next access key that is over its limit."""
    account, due = namespace.trash.of_keys.take_due()
    last = namespace.trash.get(due[-1]) if due else None
    return None if last is None else EarlyExpiry(account[:ID_SIZE], len(due), namespace.purge(due), due[-1], last.path)


def expire_step(namespace: Namespace, released: ReleaseQueue, now_us: int) -> None:
    """Release a bounded number of deleted files whose lease has ended. The inode index must be complete."""
    unlinked, budget = namespace.unlinked, STEP_MAX
    while budget > 0 and (number := unlinked.next_due()) is not None:
        budget -= _expire(namespace, number, released, now_us)
    while budget > 0 and unlinked.expired:
        budget = _continue(namespace, unlinked.expired[0], budget)
        if budget > 0:
            released.append(unlinked.expired.popleft().node)


def _expire(namespace: Namespace, number: int, released: ReleaseQueue, now_us: int) -> int:
    """Expire one deleted file or tree whose lease has ended, if possible; return the work budget used.

    A file with an unsealed record-append chunk is kept until that chunk is sealed. Appends may never pause, so such a
    file is first split off from its deleted tree, and a later call expires the rest.
    """
    unlinked, path = namespace.unlinked, unlinked_path(number)
    if names := [name for name, _ in namespace.tails.names_below(path)]:
        if names == [path]:
            unlinked.extend(number)
        else:
            namespace.take_out(min(names), now_us)
        return _NAME_COST + len(namespace.tails)
    node = namespace.find(path)
    if node.inode in unlinked.retained and (isinstance(node, File) or not len(node.entries)):
        unlinked.extend(number)
        return _NAME_COST
    cost = _remove_row(namespace, DETACHED, detached_name(path), node)
    unlinked.remove(number)
    if isinstance(node, Directory):
        unlinked.expired.append(Expired(node))
    else:
        released.append(node)
    return cost


def _continue(namespace: Namespace, tree: Expired, budget: int) -> int:
    """Remove more of an expired tree from the inode index; return the budget left, which is positive only when done."""
    seen: dict[str, Node] = {}  # by path; a directory precedes its entries
    for path, node in entries_after(tree.node, tree.after):
        directory, _, name = path.rpartition("/")
        parent = seen.get(directory) or node_below(tree.node, directory.split("/") if directory else ())
        assert parent is not None, "an expired subtree has changed"
        seen[directory], seen[path] = parent, node
        budget -= _remove_row(namespace, parent.inode, name, node)
        tree.after = path
        if budget <= 0:
            break
    return budget


def _remove_row(namespace: Namespace, parent: int, name: str, node: Node) -> int:
    """Remove one name from the inode index and update the file's link count; return the work budget used."""
    assert namespace.index is not None, "the unlinked list requires the inode index (feature level 3)"
    namespace.index.remove(node.inode, parent, name)
    if not isinstance(node, File) or node.link_count == 1:
        return 1
    if (path := namespace.path_of(node.inode)) is None:
        return _NAME_COST
    survivor = namespace.force(path)
    namespace.changed(survivor)
    return _NAME_COST * (1 + len(survivor.aliases))
