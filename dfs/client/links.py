"""Symbolic link checks shared by the front ends."""

from __future__ import annotations

import contextlib

from dfs.client.filesystem import DfsClient
from dfs.errors import LinkLoop, NotADirectory, NotFound


def leads_to(client: DfsClient, path: str, target: str) -> bool:
    """Return whether `path`, after following symbolic links, is the same inode as the entry `target`."""
    with contextlib.suppress(NotFound, NotADirectory, LinkLoop):
        return client.stat(path).inode == client.lstat(target).inode
    return False


def is_link_to(client: DfsClient, path: str, target: str) -> bool:
    """Return whether `path` is a symbolic link to `target`, so that renaming it to `target` would destroy the file.

    `DfsClient.rename` allows such a rename, like rename(2); `mv` refuses it.
    """
    with contextlib.suppress(NotFound, NotADirectory, LinkLoop):
        return bool(client.lstat(path).link) and leads_to(client, path, target)
    return False
