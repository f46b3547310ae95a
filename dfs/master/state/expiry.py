"""Expiry of the unlinked list: remove the index rows of subtrees whose lease has ended, then release them."""

from __future__ import annotations

from dfs.master.state.file_walk import entries_after
from dfs.master.state.inodes import DETACHED
from dfs.master.state.namespace import Namespace, detached_name, unlinked_path
from dfs.master.state.nodes import Directory, File, Node, node_below
from dfs.master.state.trash import ReleaseQueue
from dfs.master.state.unlinked import Expired

STEP_MAX = 2_000  # index rows removed after each command: a few milliseconds


def expire_step(namespace: Namespace, released: ReleaseQueue) -> None:
    """Do one bounded step. The inode index must be complete."""
    unlinked, budget = namespace.unlinked, STEP_MAX
    while budget > 0 and (number := unlinked.next_due()) is not None:
        path = unlinked_path(number)
        if namespace.tails.below(path):  # the leader seals an idle tail within a minute
            unlinked.extend(number)
            budget -= 1
            continue
        node = unlinked.remove(number).node
        budget -= _remove_row(namespace, DETACHED, detached_name(path), node)
        if isinstance(node, Directory):
            unlinked.expired.append(Expired(node))
        else:
            released.append(node)
    while budget > 0 and unlinked.expired:
        budget = _continue(namespace, unlinked.expired[0], budget)
        if budget > 0:
            released.append(unlinked.expired.popleft().node)


def _continue(namespace: Namespace, tree: Expired, budget: int) -> int:
    """Remove the next rows of a subtree; return the remaining budget, which is positive only if the tree is done."""
    parent_path, parent = "", tree.node.inode
    for path, node in entries_after(tree.node, tree.after):
        directory, _, name = path.rpartition("/")
        if directory != parent_path:
            found = node_below(tree.node, directory.split("/") if directory else ())
            assert found is not None, "an expired subtree has changed"
            parent_path, parent = directory, found.inode
        budget -= _remove_row(namespace, parent, name, node)
        tree.after = path
        if budget <= 0:
            break
    return budget


def _remove_row(namespace: Namespace, parent: int, name: str, node: Node) -> int:
    """Remove one name from the index and update the link count of the other names; return the cost."""
    assert namespace.index is not None, "nothing is unlinked before feature level 3"
    namespace.index.remove(node.inode, parent, name)
    if not isinstance(node, File) or node.link_count == 1:
        return 1
    if paths := namespace.paths_of(node.inode):
        namespace.changed(namespace.force(paths[0]))
    return 10 * node.link_count
