"""Checks for symbolic and hard links, shared by the command line and the fsspec interface."""

import contextlib

from dfs.client.filesystem import DfsClient
from dfs.errors import LinkLoop, NotADirectory, NotFound


def leads_to(client: DfsClient, path: str, target: str) -> bool:
    """Return whether `path`, after following symbolic links, is the entry `target`, not just a hard link to it."""
    with contextlib.suppress(NotFound, NotADirectory, LinkLoop):
        reached, entry = client.stat(path), client.lstat(target)
        if reached.inode != entry.inode or entry.link_count <= 1:
            return reached.inode == entry.inode
        return client.realpath(path) == client.realpath(target)
    return False


def is_link_to(client: DfsClient, path: str, target: str) -> bool:
    """Return whether `path` is a symbolic link to `target`, so that renaming it to `target` would destroy the file.

    `DfsClient.rename` allows such a rename, like rename(2); `mv` refuses it.
    """
    with contextlib.suppress(NotFound, NotADirectory, LinkLoop):
        return bool(client.lstat(path).link) and leads_to(client, path, target)
    return False


def are_hard_links(client: DfsClient, path: str, other: str) -> bool:
    """Return whether two entries are names of one file that has several, so that a rename would do nothing."""
    with contextlib.suppress(NotFound, NotADirectory, LinkLoop):
        status = client.lstat(path)
        return status.link_count > 1 and status.inode == client.lstat(other).inode
    return False
