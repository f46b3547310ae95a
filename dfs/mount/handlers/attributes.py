"""Handlers for SETATTR and for extended attributes."""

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
from dfs.mount.handlers.cleared import ClearedMetadata
from dfs.mount.handlers.file_io import FileIo
from dfs.mount.handlers.names import PERMISSIONS, Handler, Names, os_error
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.status import with_mtime
from dfs.net.attributes import SET_IDS
from dfs.net.parts import MOUNT_XATTR, PORTABLE_XATTR, SYSTEM_XATTRS, FileStatus, NewAttributes
from dfs.rules import acl

UNSTORED_MAX: Final = 5  # paths in a message
_OWNED: Final = k.SET_MODE | k.SET_UID | k.SET_GID
_ACLS: Final = (acl.ACCESS, acl.DEFAULT)
_TRUSTED: Final = "trusted."  # namespace that is visible only with CAP_SYS_ADMIN
_TIMES: Final = k.SET_MTIME | k.SET_MTIME_NOW


class AttributeRequests:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        nodes: Nodes,
        names: Names,
        files: OpenFiles,
        io: FileIo,
        contents: Mapping[Node, Content],
        *,
        shows_s3_metadata: bool,
    ) -> None:
        self._contents = contents
        self._nodes = nodes
        self._names = names
        self._files = files
        self._io = io
        self._shows_s3_metadata, self._cleared = shows_s3_metadata, ClearedMetadata()
        self.handlers: dict[type[k.Body], Handler] = {
            k.SetAttributes: self._set,
            k.GetXattr: self._get_xattr,
            k.ListXattr: self._list_xattrs,
            k.SetXattr: self._set_xattr,
            k.RemoveXattr: self._remove_xattr,
        }

    def _set(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        assert isinstance(body, k.SetAttributes), "the table of handlers"
        node, wanted = self._nodes[header.node], body
        if (content := self._contents.get(node)) is not None:
            content.end_append(header.pid)
        if wanted.valid & k.SET_SIZE:
            handle = wanted.handle if wanted.valid & k.SET_HANDLE else None
            self._io.truncate(header, node, wanted.size, handle, is_killing=bool(wanted.valid & k.SET_KILL_SUIDGID))
        if content is not None and wanted.valid & _OWNED:
            self._set_access(header, content, wanted)
        elif wanted.valid & (_OWNED | _TIMES | k.SET_ATIME):  # the access time is not stored, but it changes the ctime
            self._files.set_attributes(node, self._new(header, node, wanted))
        owners = self._names.grants.owners
        if not wanted.valid and is_owner_or_root(header, owners.shown(self._names.current(node))[0]):
            # chown(-1, -1). The kernel sends the same request before a write, so it cannot be refused, and it must
            # keep the bits that the write keeps.
            self._files.drop_privileges(header, node, unless_capable=True)
        if wanted.valid & k.SET_ATIME:
            node.atime_ns = time.time_ns() if wanted.valid & k.SET_ATIME_NOW else wanted.atime_ns
        node.kernel_size.begin_setattr(header.pid)
        with node.kernel_size.replacing():  # the kernel never discards the size in this reply
            return (self._names.attributes_reply(node),)

    def _set_access(self, header: k.Header, content: Content, wanted: k.SetAttributes) -> None:
        """Change the mode or the owner of an open file."""
        node, chown = content.node, wanted.valid & (k.SET_UID | k.SET_GID)
        # GNU tar goes on after a failed chown, and would leave a program that runs as root.
        if content.failed_chown and not chown and wanted.mode & SET_IDS:
            raise os_error(errno.EPERM)
        try:
            self._files.set_attributes(node, self._new(header, node, wanted))
        except DfsError:
            content.failed_chown |= chown
            if chown and content.has_changes:
                content.clear_set_ids_at_commit()
            raise
        content.failed_chown &= ~chown
        if not wanted.valid & k.SET_MODE:
            self._files.drop_privileges(header, node)  # see `_status_before_chown`

    def _new(self, header: k.Header, node: Node, wanted: k.SetAttributes) -> NewAttributes:
        valid = wanted.valid
        mode = wanted.mode & PERMISSIONS if valid & k.SET_MODE else None
        if valid & (k.SET_UID | k.SET_GID) and mode is None:
            status = self._status_before_chown(node)
            if (cleared := without_privileges(header, status)) != status.mode:
                mode = cleared & PERMISSIONS
        new = NewAttributes(mode=mode)
        if valid & (k.SET_UID | k.SET_GID):
            uid, gid = self._names.grants.owners.stored(wanted.uid, wanted.gid, lambda: self._names.current(node).gid)
            new = NewAttributes(mode, uid if valid & k.SET_UID else None, gid if valid & k.SET_GID else None)
        if valid & _TIMES:
            mtime_ns = time.time_ns() if valid & k.SET_MTIME_NOW else wanted.mtime_ns
            new = with_mtime(new, self._files.stored_time_ns(mtime_ns))
        return new

    def _status_before_chown(self, node: Node) -> FileStatus:
        """Return the status whose set-id bits a chown clears. A new file saves the request: if another client has just
        set such bits, the result of the chown shows them."""
        content = self._contents.get(node)
        if content is not None and content.is_new and not (status := content.status).mode & SET_IDS:
            return status
        return self._names.fetched(node)

    # --- extended attributes --------------------------------------------------------------------------------

    def _get_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, size = body
        if name == STORED:
            try:
                self._files.commit_all()
            except PermissionError:  # EACCES would mean that the kernel has not let the caller ask
                raise os_error(errno.EKEYREJECTED) from None
            return _sized(b"yes", size)
        if name in (UNSTORED, ABANDONED) and may_control_mount(header):
            found = self._files.failed_paths() if name == UNSTORED else self._files.abandoned.unreported_paths()
            rest = f" and {len(found) - UNSTORED_MAX} more" if len(found) > UNSTORED_MAX else ""
            return _sized((", ".join(map(repr, found[:UNSTORED_MAX])) + rest).encode(), size)
        if _is_hidden(name):
            raise os_error(errno.EOPNOTSUPP)
        node = self._names.with_attributes(header) if name in _ACLS else self._nodes[header.node]
        value = (node.acls if name in _ACLS else self._names.xattrs(node)).get(name)
        if value is None or (name == PORTABLE_XATTR and self._hides_metadata(header)):
            raise os_error(errno.ENODATA)
        return _sized(value, size)

    def _list_xattrs(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        names = [name for name in self._names.xattrs(self._nodes[header.node]) if not _is_hidden(name)]
        public = [name for name in names if not name.startswith(_TRUSTED)]
        if public != names and not has_capability(header, CAP_SYS_ADMIN):
            names = public
        if PORTABLE_XATTR in names:
            self._cleared.record_listing(header)
            if self._hides_metadata(header):
                names.remove(PORTABLE_XATTR)
        return _sized(b"".join(paths.encode_name(name) + b"\0" for name in names), body[0])

    def _set_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, value, flags = body
        if _is_hidden(name):
            raise os_error(errno.EOPNOTSUPP)
        node = self._nodes[header.node]
        if (content := self._contents.get(node)) is not None:
            content.end_append(header.pid)
        new = (
            self._new_acl(header, value)
            if name == acl.ACCESS
            else NewAttributes(xattrs=((name, value),), xattr_flags=flags)
        )
        try:
            if name == PORTABLE_XATTR:
                ignored = os.XATTR_CREATE if self._hides_metadata(header) else 0
                self._files.set_object_metadata(node, value, flags & ~ignored)
                self._cleared.show(header)
            else:
                self._files.set_attributes(node, new)
        except LimitExceeded:
            raise os_error(errno.ENOSPC) from None  # as on a local disk; programs go on without the attribute
        node.no_xattrs_s = NEVER
        return ()

    def _new_acl(self, header: k.Header, value: bytes) -> NewAttributes:
        """Return the change that sets an access ACL. Like chmod, it clears setgid unless the caller is in the group."""
        node = self._names.with_attributes(header)
        status = self._names.current(node)
        mode = status.mode
        if mode & stat.S_ISGID and not may_keep_setgid(header, self._names.grants.owners.shown(status)[1]):
            mode &= ~stat.S_ISGID
        return NewAttributes(mode=None if mode == status.mode else mode & PERMISSIONS, xattrs=((acl.ACCESS, value),))

    def _remove_xattr(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        node, name = self._nodes[header.node], body[0]
        try:
            if name == PORTABLE_XATTR:
                self._remove_object_metadata(header, node)
            else:
                self._files.set_attributes(node, NewAttributes(xattrs=((name, None),)))
        except NoAttribute:
            if name not in _ACLS:  # removing an absent ACL succeeds
                raise os_error(errno.ENODATA) from None
        return ()

    def _hides_metadata(self, caller: k.Header) -> bool:
        return not self._shows_s3_metadata or self._cleared.is_hidden(caller)

    def _remove_object_metadata(self, caller: k.Header, node: Node) -> None:
        if not self._shows_s3_metadata:
            raise os_error(errno.ENODATA)
        try:
            self._files.set_object_metadata(node, None)
        except PermissionError as error:
            if error.errno != errno.EPERM or not self._cleared.hide(caller):
                raise


def _is_hidden(name: str) -> bool:
    """Return whether an extended attribute is not accessible through the mount."""
    return name == MOUNT_XATTR or (name.startswith(SYSTEM_XATTRS) and name not in _ACLS)


def _sized(value: bytes, size: int) -> tuple[bytes, ...]:
    """Return the reply for a buffer of `size` bytes: the value, or its length if `size` is 0."""
    if not size:
        return (k.written(len(value)),)
    if len(value) > size:
        raise os_error(errno.ERANGE)
    return (value,)
