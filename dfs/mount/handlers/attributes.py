"""Handlers for SETATTR and for extended attributes.

They decode a request into `NewAttributes`, which dfs.mount.handlers.attribute_changes applies. Some extended attributes
are special:

| Name | Meaning |
| --- | --- |
| `acl.ACCESS`, `acl.DEFAULT` | The POSIX ACLs. They arrive with each status, and are cached in the node. |
| `PORTABLE_XATTR` | The metadata of an S3 object, in a form that tar and rsync can copy with the file. |
| `STORED` | Not a stored attribute. Reading it commits all changes of the mount. |
| `UNSTORED`, `ABANDONED` | Not stored either. They name the files whose commit has failed or was abandoned. |

A removal of `PORTABLE_XATTR` never erases S3 metadata, but at most hides it (dfs.mount.handlers.cleared). On a file
without S3 metadata, it can be an ordinary attribute, which is removed.

SETATTR clears the set-id bits in these cases:

- The kernel asks for that with a truncation (`SET_KILL_SUIDGID`).
- A chown clears the bits that the file has before it (`_new_attributes`). If another client has set them unnoticed,
  they are cleared afterwards (`_set_mode_or_owner`).
- A chown of an open file has failed (`_set_mode_or_owner`).
- The request has no fields, and the caller is the owner or root (`_setattr`).

dfs.mount.handlers defines the terms, such as *content* and *key*.
"""

import errno
import os
import stat
import time
from collections.abc import Mapping
from typing import Final

from dfs import paths
from dfs.errors import DfsError, LimitExceeded, NoAttribute
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data import ordered_attributes
from dfs.mount.data.content import Content
from dfs.mount.device import ABANDONED, STORED, UNSTORED
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import (
    CAP_SYS_ADMIN,
    has_capability,
    is_owner_or_root,
    may_control_mount,
    may_keep_setgid,
    without_privileges,
)
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.attribute_changes import AttributeChanges
from dfs.mount.handlers.cleared import ClearedMetadata
from dfs.mount.handlers.file_io import FileIo
from dfs.mount.handlers.handler import Handler, os_error
from dfs.mount.handlers.namespace import PERMISSIONS
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.remote.client import MountClient
from dfs.mount.status import with_mtime
from dfs.net.attributes import SET_IDS
from dfs.net.parts import MOUNT_XATTR, PORTABLE_XATTR, SYSTEM_XATTRS, FileStatus, NewAttributes
from dfs.rules import acl

UNSTORED_MAX: Final = 5  # paths in a message
_SET_OWNER: Final = k.SET_UID | k.SET_GID  # masks for `k.SetAttributes.valid`
_SET_MODE_OR_OWNER: Final = k.SET_MODE | _SET_OWNER
_SET_ANY_MTIME: Final = k.SET_MTIME | k.SET_MTIME_NOW
_ACLS: Final = (acl.ACCESS, acl.DEFAULT)
_TRUSTED: Final = "trusted."  # namespace that is visible only with CAP_SYS_ADMIN


class AttributeRequests:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        files: OpenFiles,
        *,
        changes: AttributeChanges,
        io: FileIo,
        contents: Mapping[Node, Content],
        grants: MountGrants,
        shows_s3_metadata: bool,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._files = files
        self._changes = changes
        self._io = io
        self._contents = contents
        self._grants = grants
        self._shows_s3_metadata = shows_s3_metadata
        self._cleared = ClearedMetadata()
        self.handlers: dict[type[k.Body], Handler] = {
            k.SetAttributes: self._setattr,
            k.GetXattr: self._get_xattr,
            k.ListXattr: self._list_xattrs,
            k.SetXattr: self._set_xattr,
            k.RemoveXattr: self._remove_xattr,
        }

    # --- SETATTR --------------------------------------------------------------------------------------------

    def _setattr(self, header: k.Header, wanted: k.Body) -> tuple[bytes, ...]:
        """Handle truncate, chmod, chown or utimensat. The bits of `wanted.valid` say which fields the request sets."""
        assert isinstance(wanted, k.SetAttributes), "the table of handlers"
        valid = wanted.valid
        node = self._nodes[header.node]
        content = self._contents.get(node)
        if content is not None:  # this request may commit, which must not wait for more of the thread's own append
            content.end_append(header.pid)
        if valid & k.SET_SIZE:
            clears_set_ids = bool(valid & k.SET_KILL_SUIDGID)
            if valid & k.SET_HANDLE:
                self._io.truncate_handle(header, node, wanted.handle, wanted.size, clears_set_ids=clears_set_ids)
            else:
                self._io.truncate_path(header, node, wanted.size, clears_set_ids=clears_set_ids)
        if content is not None and valid & _SET_MODE_OR_OWNER:
            self._set_mode_or_owner(header, content, wanted)
        elif valid & (_SET_MODE_OR_OWNER | _SET_ANY_MTIME | k.SET_ATIME):
            # The atime is not stored, but setting it changes the ctime.
            self._changes.set_attributes(node, self._new_attributes(header, node, wanted))
        if not valid:
            # A request without fields is chown(-1, -1), which clears the set-id bits. The kernel sends the same request
            # before a write, so it must not fail for a non-owner, nor clear the bits of a caller with CAP_FSETID.
            owner_uid, _ = self._grants.owners.shown(self._statuses.effective(node))
            if is_owner_or_root(header, owner_uid):
                self._changes.drop_privileges(header, node, unless_capable=True)
        if valid & k.SET_ATIME:
            node.atime_ns = time.time_ns() if valid & k.SET_ATIME_NOW else wanted.atime_ns
        # The kernel always adopts the size in this reply, which replaces the daemon's record of the kernel's size.
        # The reply can also overwrite the size that a concurrent lock sets, so the SETATTR counts as running until
        # `end_change` (dfs.mount.cache.size_bounds).
        node.kernel_size.begin_setattr(header.pid)
        with node.kernel_size.replacing():
            return (self._statuses.attributes_reply(node),)

    def _set_mode_or_owner(self, header: k.Header, content: Content, wanted: k.SetAttributes) -> None:
        """Change the mode or the owner of an open file.

        `content.failed_chown` has `SET_UID` or `SET_GID` while the last change of that ID has failed. The file then
        gets no set-id bits: GNU tar goes on to chmod after a failed chown, and would leave a program that runs as root.
        """
        node = content.node
        owner_bits = wanted.valid & _SET_OWNER
        if content.failed_chown and not owner_bits and wanted.mode & SET_IDS:
            raise os_error(errno.EPERM)
        try:
            self._changes.set_attributes(node, self._new_attributes(header, node, wanted))
        except DfsError:
            content.failed_chown |= owner_bits
            if owner_bits and content.has_changes:
                ordered_attributes.clear_set_ids_at_commit(content)
            raise
        content.failed_chown &= ~owner_bits
        if not wanted.valid & k.SET_MODE:  # a chown, whose result may show bits that `_status_before_chown` lacked
            self._changes.drop_privileges(header, node)

    def _new_attributes(self, header: k.Header, node: Node, wanted: k.SetAttributes) -> NewAttributes:
        """Return the mode, owner and mtime that a request sets. A chown without a mode clears the set-id bits."""
        valid = wanted.valid
        mode = None
        if valid & k.SET_MODE:
            mode = wanted.mode & PERMISSIONS
        elif valid & _SET_OWNER:
            status = self._status_before_chown(node)
            cleared_mode = without_privileges(header, status)
            if cleared_mode != status.mode:
                mode = cleared_mode & PERMISSIONS
        if valid & _SET_OWNER:
            uid, gid = self._grants.owners.stored(wanted.uid, wanted.gid, lambda: self._statuses.effective(node).gid)
            new = NewAttributes(
                mode=mode,
                uid=uid if valid & k.SET_UID else None,
                gid=gid if valid & k.SET_GID else None,
            )
        else:
            new = NewAttributes(mode=mode)
        if valid & _SET_ANY_MTIME:
            mtime_ns = time.time_ns() if valid & k.SET_MTIME_NOW else wanted.mtime_ns
            new = with_mtime(new, self._client.stored_time_ns(mtime_ns))
        return new

    def _status_before_chown(self, node: Node) -> FileStatus:
        """Return the status whose set-id bits a chown clears.

        It is fetched, except for a file that this mount has just created without such bits. If another client has set
        them since, the result of the chown shows them, and `_set_mode_or_owner` clears them.
        """
        content = self._contents.get(node)
        if content is not None and content.is_new:
            status = content.status
            if not status.mode & SET_IDS:
                return status
        return self._statuses.fetch_effective(node)

    # --- extended attributes --------------------------------------------------------------------------------

    def _get_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, size = body
        if name == STORED:
            try:
                self._files.commit_all()
            except PermissionError:  # with EACCES, the caller could not tell a denied commit from a denied getxattr
                raise os_error(errno.EKEYREJECTED) from None
            return _xattr_reply(b"yes", size)
        if name == UNSTORED and may_control_mount(header):
            return _xattr_reply(_summary(self._files.failed_paths()), size)
        if name == ABANDONED and may_control_mount(header):
            return _xattr_reply(_summary(self._files.abandoned.unreported_paths()), size)
        if _is_reserved(name):
            raise os_error(errno.EOPNOTSUPP)
        if name in _ACLS:
            node = self._statuses.node_with_acls(header)
            value = node.acls.get(name)
        else:
            value = self._statuses.xattrs(self._nodes[header.node]).get(name)
        if value is None or (name == PORTABLE_XATTR and self._hides_metadata(header)):
            raise os_error(errno.ENODATA)
        return _xattr_reply(value, size)

    def _list_xattrs(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (size,) = body
        node = self._nodes[header.node]
        names = [name for name in self._statuses.xattrs(node) if not _is_reserved(name)]
        public = [name for name in names if not name.startswith(_TRUSTED)]
        if public != names and not has_capability(header, CAP_SYS_ADMIN):
            names = public
        if PORTABLE_XATTR in names:
            self._cleared.record_listing(header)  # a removal by this program will hide it instead of failing
            if self._hides_metadata(header):
                names.remove(PORTABLE_XATTR)
        return _xattr_reply(b"".join(paths.encode_name(name) + b"\0" for name in names), size)

    def _set_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, value, flags = body
        if _is_reserved(name):
            raise os_error(errno.EOPNOTSUPP)
        node = self._nodes[header.node]
        if (content := self._contents.get(node)) is not None:
            content.end_append(header.pid)
        if name == acl.ACCESS:
            new = self._new_acl(header, value)
        else:
            new = NewAttributes(xattrs=((name, value),), xattr_flags=flags)
        try:
            if name == PORTABLE_XATTR:  # its value is verified and converted, so `new` is not used
                if self._hides_metadata(header):  # for the caller, the attribute does not exist
                    flags &= ~os.XATTR_CREATE
                self._changes.set_object_metadata(node, value, flags)
                self._cleared.show(header)
            else:
                self._changes.set_attributes(node, new)
        except LimitExceeded:
            raise os_error(errno.ENOSPC) from None  # as on a local disk; programs go on without the attribute
        node.no_xattrs_s = NEVER  # forget that the node had no extended attributes
        return ()

    def _new_acl(self, header: k.Header, value: bytes) -> NewAttributes:
        """Return the change that sets an access ACL. Like chmod, it clears setgid unless the caller is in the group."""
        node = self._statuses.node_with_acls(header)
        status = self._statuses.effective(node)
        mode = None
        if status.mode & stat.S_ISGID:
            _, gid = self._grants.owners.shown(status)
            if not may_keep_setgid(header, gid):
                mode = status.mode & PERMISSIONS & ~stat.S_ISGID
        return NewAttributes(mode=mode, xattrs=((acl.ACCESS, value),))

    def _remove_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (name,) = body
        node = self._nodes[header.node]
        try:
            if name == PORTABLE_XATTR:
                self._remove_object_metadata(header, node)
            else:
                self._changes.set_attributes(node, NewAttributes(xattrs=((name, None),)))
        except NoAttribute:
            if name not in _ACLS:  # removing an absent ACL succeeds
                raise os_error(errno.ENODATA) from None
        return ()

    def _hides_metadata(self, caller: k.Header) -> bool:
        """Return whether the mount has `no_s3_metadata`, or the caller has recently tried to remove the attribute."""
        return not self._shows_s3_metadata or self._cleared.is_hidden(caller)

    def _remove_object_metadata(self, caller: k.Header, node: Node) -> None:
        """Remove `PORTABLE_XATTR`. If it is S3 metadata, hide it from a caller that has listed it, or raise EPERM."""
        if not self._shows_s3_metadata:
            raise os_error(errno.ENODATA)
        try:
            self._changes.set_object_metadata(node, None)
        except PermissionError as error:
            if error.errno != errno.EPERM or not self._cleared.hide(caller):
                raise


def _is_reserved(name: str) -> bool:
    """Return whether an extended attribute is not accessible through the mount."""
    return name == MOUNT_XATTR or (name.startswith(SYSTEM_XATTRS) and name not in _ACLS)


def _summary(file_paths: list[str]) -> bytes:
    """Return a text that names the first `UNSTORED_MAX` paths, and counts the others."""
    text = ", ".join(repr(path) for path in file_paths[:UNSTORED_MAX])
    if len(file_paths) > UNSTORED_MAX:
        text += f" and {len(file_paths) - UNSTORED_MAX} more"
    return text.encode()


def _xattr_reply(value: bytes, size: int) -> tuple[bytes, ...]:
    """Return the reply for a buffer of `size` bytes: the value, or its length if `size` is 0."""
    if not size:
        return (k.written(len(value)),)
    if len(value) > size:
        raise os_error(errno.ERANGE)
    return (value,)
