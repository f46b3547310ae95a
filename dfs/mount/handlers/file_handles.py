"""Resolves file handles, as used by open_by_handle_at(2) and NFS servers. They are not the handles of open files.

A handle contains a FUSE node ID. If the kernel no longer has that inode, it looks up "." in it, and then ".." until it
reaches a directory that it knows. The daemon may have forgotten the node too, but outside snapshots its ID encodes the
inode number (`durable_inode`), by which the masters find the file. `Conflict` becomes ESTALE.
"""

from typing import Final

from dfs import errors, paths
from dfs.mount.cache.nodes import Nodes, durable_inode
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net.parts import FileStatus

DOT_NAMES: Final = (".", "..")


def resolve(client: MountClient, nodes: Nodes, node_id: int, name: str) -> FileStatus:
    """Return the status of "." or ".." in a node, which the kernel may have forgotten, or had from another mount.

    Raise `Conflict` unless the node and the result are still in the mounted tree, because an inode number can name any
    file of the cluster. The ".." of the root is the root. The masters enforce the limits of an access key.
    """
    root = nodes.root
    inode = _inode_of(nodes, node_id)
    if not inode or root.is_in_snapshot:
        raise errors.Conflict(f"the file handle of node {node_id} has expired")
    try:
        root_path = _path_of(client, root.inode)
        status = client.lookup(paths.at_inode(inode))
        if name == ".." and inode != root.inode and _is_inside(status, root_path):
            status = client.lookup(paths.parent(status.path))
        if _is_inside(status, root_path) and _is_still_at(client, root.inode, root_path):
            return status
    except GONE:  # the file or the mounted directory no longer exists
        pass
    raise errors.Conflict(f"inode {inode} is not in the mounted directory")


def _inode_of(nodes: Nodes, node_id: int) -> int:
    """Return the inode to which a node ID refers, or 0 if it cannot be found by its number."""
    node = nodes.get(node_id)
    if node is None:
        return durable_inode(node_id)
    return 0 if node.is_in_snapshot else node.inode


def _path_of(client: MountClient, inode: int) -> str:
    return client.lookup(paths.at_inode(inode)).path


def _is_inside(status: FileStatus, directory_path: str) -> bool:
    return status.link_count > 0 and paths.is_below(status.path, directory_path)


def _is_still_at(client: MountClient, inode: int, path: str) -> bool:
    """Return whether a directory still has its path. If it has moved, a comparison with that path proves nothing."""
    return path == paths.ROOT or _path_of(client, inode) == path
