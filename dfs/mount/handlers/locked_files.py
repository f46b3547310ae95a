"""Finds, commits and discards the dirty data that depends on a cluster-wide lock, for the holder of the mount's locks.

The commit of a file *depends* on the locks on that file, and on those that its writers hold on other files
(dfs.mount.remote.fencing). A `Scope` names the file and the sessions of a lock or of a commit. If the mount is
unreachable for too long, the masters give its locks to other clients, and the locks are *lost*.
"""

from collections.abc import Mapping

from dfs import errors
from dfs.mount.cache.nodes import Node
from dfs.mount.commit.services import Services
from dfs.mount.data.content import Content
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.remote.fencing import Protects, Scope


class LockedFiles:
    """Implements `DirtyFiles` of dfs.mount.remote.fencing. Thread-safe."""

    def __init__(self, files: Mapping[int, OpenFile], contents: Mapping[Node, Content], services: Services) -> None:
        """`files` and `contents` are the tables of handles and of open files."""
        self._handles = files
        self._contents = contents
        self._services = services

    def is_dirty_or_failed(self, scope: Scope) -> bool:
        if any(commit.scope.overlaps(scope) for commit in tuple(self._services.failed)):
            return True
        content = self._content_of(scope.inode or 0)  # no file has inode 0
        return content is not None and content.is_dirty

    def commit_inode(self, inode: int) -> None:
        if (content := self._content_of(inode)) is not None:
            content.commit_quietly()

    def _content_of(self, inode: int) -> Content | None:
        node = self._services.nodes.by_number(inode)
        return None if node is None else self._contents.get(node)

    def discard_dirty(self, lost: list[Scope], is_protected: Protects, error: errors.DfsError) -> None:
        """Discard the dirty data that may have been written under lost locks.

        This is called once the programs have released those locks, and not when the loss is noticed. Until then, the
        masters reject the commits that depend on the locks. Afterwards they would accept such a commit, which could
        overwrite the next holder's data.

        The data of a locked file is always discarded. That of another file which depends on a lock (`is_protected`) is
        kept if the file was closed without an error, because no program could then be told that its data is gone.
        """
        inodes = {scope.inode for scope in lost}
        still_open = {file.content for file in tuple(self._handles.values())}
        for content in tuple(self._contents.values()):
            if content.node.inode in inodes:
                content.discard(error)
                continue
            is_reportable = content in still_open or content.is_failure_reported
            if is_reportable and any(is_protected(scope, content.scope) for scope in lost):
                content.discard(error)
