"""Handlers that change the namespace: MKDIR, SYMLINK, LINK, UNLINK, RMDIR and RENAME.

Each sends its change through the client, and then updates the cached names. A link or a rename first commits the file's
buffered writes, because other clients expect the complete file under its new name. Files are created in
dfs.mount.handlers.opening.
"""

import errno
import stat
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from dfs import errors, paths
from dfs.client.object_metadata.portable import INACTIVE
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.handler import Handler, os_error
from dfs.mount.handlers.names import check_length
from dfs.mount.handlers.stale_retries import StaleRetries
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.remote.client import MountClient
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules import acl
from dfs.rules.inheritance import Inheritance

RENAME_NOREPLACE: Final = 1  # flags of renameat2(2)
RENAME_EXCHANGE: Final = 2
RENAME_WHITEOUT: Final = 4  # leave a character device at the old name, as overlayfs requests
PERMISSIONS: Final = 0o7777


class NamespaceRequests:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        contents: Mapping[Node, Content],
        *,
        grants: MountGrants,
        metadata: ObjectMetadata,
        retries: StaleRetries,
        expire: Callable[[Node, str], None],
        is_spent: Callable[[Node, str], bool],
    ) -> None:
        """`contents` holds the open files. `expire` invalidates a dentry after the current request. `is_spent` says
        whether an entry that is being deleted would do harm if it were undeleted, like a finished SQLite journal."""
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._contents = contents
        self._grants = grants
        self._metadata = metadata
        self._retries = retries
        self._expire = expire
        self._is_spent = is_spent
        self.handlers: dict[type[k.Body], Handler] = {
            k.MakeDirectory: self._make_directory,
            k.MakeSymlink: self._make_symlink,
            k.Link: self._link,
            k.Unlink: self._unlink,
            k.RemoveDirectory: self._remove_directory,
            k.Rename: self._rename,
        }

    # --- creating -------------------------------------------------------------------------------------------

    def check_new_name(self, caller: k.Header, directory: Node, name: str) -> None:
        """Raise ENAMETOOLONG, EPERM for the reserved name `.snapshot`, or ESTALE if the directory was replaced."""
        check_length(name)
        if name == paths.SNAPSHOTS:
            raise os_error(errno.EPERM)
        self._grants.require_listed(directory, name)
        self._retries.check_new_entry(caller, directory, name)

    def new_attributes(self, header: k.Header, parent: Node, mode: int, umask: int) -> NewAttributes:
        """Return the owner, mode and ACLs of a new entry. A default ACL of the directory overrides the umask."""
        inheritance = Inheritance(parent.inherited_gid, parent.acls.get(acl.DEFAULT))
        mode, group, xattrs = inheritance.apply(mode, header.gid, umask)
        kept_gid = None  # with an access key, the directory's stored group if the caller's group is mapped to it
        if parent.inherited_gid is None:
            kept_gid = self._grants.owners.kept_group(header.gid, lambda: self._statuses.effective(parent).gid)
        return NewAttributes(mode=mode, gid=kept_gid, creator=(header.uid, group), xattrs=xattrs)

    def _make_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, mode, umask = body
        parent = self._statuses.node_with_acls(header)
        self.check_new_name(header, parent, name)
        new = self.new_attributes(header, parent, stat.S_IFDIR | (mode & PERMISSIONS), umask)
        asked_s = time.monotonic()
        status = self._client.create_directory(parent.entry_path(name), new)
        reply, _ = self._statuses.created_reply(parent, name, status, asked_s)
        return (reply,)

    def _make_symlink(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, target = body
        parent = self._statuses.node_with_acls(header)
        self.check_new_name(header, parent, name)
        new = self.new_attributes(header, parent, mode=stat.S_IFLNK | 0o777, umask=0)
        asked_s = time.monotonic()
        status = self._client.create_entry(parent.entry_path(name), new, paths.encode_name(target))
        reply, _ = self._statuses.created_reply(parent, name, status, asked_s)
        return (reply,)

    def _link(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        node_id, name = body
        parent = self._nodes[header.node]
        node = self._nodes[node_id]
        self.check_new_name(header, parent, name)
        if node.is_in_snapshot:
            raise os_error(errno.EROFS if parent.is_in_snapshot else errno.EXDEV)
        self._commit_dirty_data(node)  # for example, an O_TMPFILE must not get its first name before its data
        asked_s = time.monotonic()
        status = self._client.add_link(node.path, parent.entry_path(name))
        self._nodes.entry_added(parent, name, status)
        self._record_change(node, status, asked_s)
        return (self._statuses.entry_reply(parent, name, status, asked_s),)

    def _commit_dirty_data(self, node: Node | None) -> None:
        content = None if node is None else self._contents.get(node)
        if content is not None and content.has_dirty_data:
            content.commit()

    def _record_change(self, node: Node, status: FileStatus, asked_s: float) -> None:
        """Pass the status that has resulted from a change to the cache, and to the content of an open file."""
        self._nodes.cache_change(node, status, asked_s)
        content = self._contents.get(node)
        if content is not None and status.inode == node.inode:
            content.update(status, is_own=True)

    # --- removing -------------------------------------------------------------------------------------------

    def _unlink(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Remove a name.

        A *scratch* file, such as a temporary one that this mount has just created, skips the trash. Its inode is sent
        along, so that the masters refuse this if the name now refers to another file.
        """
        (name,) = body
        parent = self._nodes[header.node]
        path = parent.entry_path(name)
        child = parent.children.get(name)
        scratch_inode = 0
        if child is not None and (self._nodes.is_scratch(child) or self._is_spent(parent, name)):
            scratch_inode = child.inode
        try:
            reply = self._client.unlink(path, scratch_inode)
        except errors.Conflict:  # another client has replaced the scratch file
            reply = self._client.unlink(path)
        self._nodes.entry_removed(parent, name, reply.changed_us)
        return ()

    def _remove_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (name,) = body
        parent = self._nodes[header.node]
        self._client.remove_directory(parent.entry_path(name))
        self._nodes.entry_removed(parent, name)
        return ()

    # --- renaming -------------------------------------------------------------------------------------------

    def _rename(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, new_parent_id, new_name, flags = body
        parent = self._nodes[header.node]
        new_parent = self._nodes[new_parent_id]
        if flags & ~(RENAME_NOREPLACE | RENAME_WHITEOUT) and flags != RENAME_EXCHANGE:
            raise os_error(errno.EINVAL)
        self.check_new_name(header, new_parent, new_name)
        if flags == RENAME_EXCHANGE:
            self._exchange(parent, name, new_parent, new_name)
            return ()

        source = parent.entry_path(name)
        target = new_parent.entry_path(new_name)
        node = parent.children.get(name)
        quota_error = self._commit_for_rename(node, target)  # if set, the data is still uncommitted
        # `INACTIVE` holds S3 metadata that does not apply to the file, such as a temporary one, but may apply under the
        # new name. Despite its name, `acls` has all system.* attributes.
        if node is not None and INACTIVE in node.acls:
            self._metadata.before_rename(node, self._contents.get(node), target)

        # A file with uncommitted data must not replace another, or a crash of this machine would lose both contents.
        overwrite = not flags & RENAME_NOREPLACE and quota_error is None
        asked_s = time.monotonic()
        try:
            if flags & RENAME_WHITEOUT:
                status = self._rename_with_whiteout(header, source, target, overwrite=overwrite)
            else:
                status = self._client.rename(source, target, overwrite=overwrite)
        except errors.AlreadyExists:
            if quota_error is not None:  # this is why the target could not be replaced
                raise quota_error from None
            if overwrite:  # the target is a directory with entries; the kernel has ruled out a mismatch of types
                raise os_error(errno.ENOTEMPTY) from None
            raise

        moved = self._nodes.entry_moved(parent, name, new_parent, new_name, status)
        if moved is None:  # the kernel has cached another file under the old name, and will move that to the new one
            self._expire(new_parent, new_name)
        else:
            self._record_change(moved, status, asked_s)
        if flags & RENAME_WHITEOUT:
            parent.listing = None  # it lacks the whiteout
        if quota_error is not None:
            with suppress(errors.DfsError):  # the rename has succeeded, and a failed commit is retried
                self._commit_dirty_data(node)
        return ()

    def _commit_for_rename(self, node: Node | None, target: str) -> errors.QuotaExceeded | None:
        """Commit a file before its rename, and return None.

        A program may move a file out of a directory whose quota is full. So if a quota refuses the data but `target`
        has room, return that error instead of raising it: the commit must follow the rename.
        """
        try:
            self._commit_dirty_data(node)
        except errors.QuotaExceeded as error:
            content = None if node is None else self._contents.get(node)
            if content is None:
                raise
            self._client.core.upload.check_quota(target, content.size * content.status.replication)
            return error
        return None

    def _rename_with_whiteout(self, header: k.Header, source: str, target: str, *, overwrite: bool) -> FileStatus:
        parent = self._statuses.node_with_acls(header)
        whiteout = self.new_attributes(header, parent, mode=stat.S_IFCHR, umask=0)
        owner = whiteout.creator or (0, 0)
        return self._client.rename_with_whiteout(source, target, owner, overwrite=overwrite)

    def _exchange(self, parent: Node, name: str, other_parent: Node, other_name: str) -> None:
        """Swap two entries atomically."""
        self._commit_dirty_data(parent.children.get(name))
        self._commit_dirty_data(other_parent.children.get(other_name))
        status = self._client.swap(parent.entry_path(name), other_parent.entry_path(other_name))
        self._nodes.entries_exchanged((parent, name), (other_parent, other_name), status)
        # The reply does not confirm that both dentries were valid.
        self._expire(parent, name)
        self._expire(other_parent, other_name)
