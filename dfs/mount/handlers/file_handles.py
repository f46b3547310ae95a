"""Resolves file handles, as used by open_by_handle_at(2) and NFS servers.

A handle contains a node ID. If the kernel no longer has that inode, it looks up "." in it, and then ".." until it
reaches a directory that it knows. `Conflict` becomes ESTALE.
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

    Raise `Conflict` unless both have a name in the mounted directory. The masters enforce the limits of an access key.
    """
    root, node = nodes.root, nodes.get(node_id)
    inode = durable_inode(node_id) if node is None else 0 if node.is_in_snapshot else node.inode
    if not inode or root.is_in_snapshot:
        raise errors.Conflict(f"the file handle of node {node_id} has expired")
    try:
        top = _path_of(client, root.inode)
        status = client.lookup(paths.at_inode(inode))
        if name == ".." and inode != root.inode and _is_inside(status, top):
            status = client.lookup(paths.parent(status.path))
        if _is_inside(status, top) and (top == paths.ROOT or _path_of(client, root.inode) == top):
            return status
    except GONE:
        pass
    raise errors.Conflict(f"inode {inode} is not in the mounted directory")


def _path_of(client: MountClient, inode: int) -> str:
    return client.lookup(paths.at_inode(inode)).path


def _is_inside(status: FileStatus, top: str) -> bool:
    return status.link_count > 0 and paths.is_below(status.path, top)
