"""Stores the S3 metadata that programs set as an extended attribute (dfs.client.object_metadata.portable).

The attribute lets tools such as tar and rsync copy the metadata of an object together with its data. Its *value* has
the headers and tags, and the size, ETag, name and mtime of the file that it was read from. Programs also copy it to
unrelated files, so a value is always stored in three steps:

1. `_verify` reads the file, and keeps the ETag and the checksum only if its bytes yield them.
2. `portable.applies_to` decides whether the file is the original: it has the same bytes, or it is an edited version,
   with the same name and another mtime.
3. `_send` stores the value as the file's S3 metadata if it applies, and otherwise as *inactive*: the attribute shows
   it, but the S3 gateway does not.

The masters remove the value at each change of the content, and a rename can change the result of step 2. The steps are
therefore repeated for programs that do not set the attribute last:

| Program | Its order | Repeated by |
| --- | --- | --- |
| tar | Creates an empty file, sets the attribute, writes | `closed`: `_store_early_value` |
| `rsync --inplace` | Rewrites a file, and expects the attribute to remain | `closed`: `_restore_after_rewrite` |
| rsync, editors | Write a temporary file, set the attribute, rename | `before_rename` |
"""

import errno
import os
import stat
from contextlib import suppress

from dfs import paths
from dfs.client.object_metadata import portable
from dfs.client.object_metadata.record import Metadata
from dfs.errors import AlreadyExists, Conflict, DfsError, NoAttribute, NotFound
from dfs.mount.cache.freshness import NEVER
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.file_commit import send_attributes
from dfs.mount.data.content import Content
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE, GrowingStatus, revision_of, with_mtime
from dfs.net.attributes import XATTR_CREATE, XATTR_REPLACE
from dfs.net.parts import PORTABLE_XATTR, FileStatus, NewAttributes


class ObjectMetadata:
    """Keeps the S3 metadata of a mount's files. Thread-safe. An argument `content` is None unless the file is open."""

    def __init__(self, client: MountClient, nodes: Nodes, calls: CallJournal) -> None:
        self._client = client
        self._nodes = nodes
        self._calls = calls

    def set(self, node: Node, content: Content | None, encoded: bytes | None, flags: int) -> bool:
        """Set the attribute as setxattr(2) does, or remove it if `encoded` is None.

        The removal of an object's metadata fails with EPERM, because tools remove attributes that they do not know.
        Return False, and change nothing, if the attribute is an ordinary one here, which the caller stores as it is.
        That is so if neither the new value nor the file's present one is S3 metadata.
        """
        if content is not None:
            content.commit()
        stored = self._client.core.entry(node.path, with_xattrs=True)
        # A writer may have seen the attribute, although a commit of its data has removed it since.
        is_remembered = content is not None and content.status_with_metadata is not None
        is_removed_by_commit = is_remembered and PORTABLE_XATTR not in dict(stored.xattrs)
        is_s3_metadata = is_removed_by_commit or portable.is_converted(stored, encoded)
        if not is_s3_metadata:
            return False
        if encoded is None:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        value = portable.decode(encoded)
        if flags and not self._calls.pending:  # else a crashed daemon has checked them, and may have made the change
            _check_flags(flags, stored, is_removed_by_commit=is_removed_by_commit)

        status = self._seal_tail(node, content)
        verified = self._verify(node, status, value)
        if not portable.applies_to(value, verified, node.name, status.mtime_us):
            new = portable.inactive(value, verified, status.mtime_us)
        elif stat.S_ISREG(status.mode) and not status.size:
            new = portable.pending(value)  # also keeps the size and the digests of the data that may follow
        else:
            new = portable.replacement(value, verified)  # of any metadata that the file has
        status = self._send(node, content, new, status.version)
        if content is not None:
            content.status_with_metadata = None  # so that `opened` remembers the new value instead
            self.opened(content, status)
        return True

    # --- keeping the value while the file is written --------------------------------------------------------

    def opened(self, content: Content, status: FileStatus) -> None:
        """Remember the metadata of a file that is opened for writing, unless an earlier writer has done so.

        The first commit removes it from the masters, so `closed` needs this copy. The handover records of the file's
        writers hold the same status for the next daemon.
        """
        if not status.xattrs or content.status_with_metadata is not None:
            return
        if portable.has_metadata(status) or _early_value(status):
            content.status_with_metadata = status
            content.written_size = 0

    def closed(self, content: Content) -> None:
        """Store the metadata that `opened` has remembered again, after the commit of the file's data."""
        before = content.status_with_metadata
        status = content.status
        if before is None or not content.size:
            return
        early_value = _early_value(before)
        if early_value is not None:
            is_finished = self._store_early_value(content, status, early_value)
        else:
            is_finished = self._restore_after_rewrite(content, status, before)
        if is_finished:
            content.status_with_metadata = None

    def _store_early_value(self, content: Content, status: FileStatus, value: portable.Portable) -> bool:
        """Store a value that was set before the data was written. Return False if the next close must try again."""
        node = content.node
        with suppress(*GONE):  # other errors are reported, because the program has asked for this value
            if content.is_appended:
                status = self._seal_tail(node, content)
            if _has_any_metadata(status):  # nothing has removed it so far, but a later write may
                return False
            verified = self._verify(node, status, value)
            if portable.applies_to(value, verified, node.name, status.mtime_us):
                new = portable.addition(value, verified)  # the file has no metadata to replace
            else:
                new = portable.inactive(value, verified, status.mtime_us)
            self._send(node, content, new, status.version)
            if status.size < value.size:  # this may be the close of a duplicate descriptor, and more data may follow
                return False
        return True

    def _restore_after_rewrite(self, content: Content, status: FileStatus, before: FileStatus) -> bool:
        """Give a completely rewritten file the metadata of `before`. Return False if the next close must try again."""
        node = content.node
        value = portable.of_status(before)
        with suppress(DfsError):  # no program has asked for this, so a failure is not reported
            if _has_any_metadata(status):  # nothing has removed it so far, but a later write may
                return False
            is_rewritten = status.size == before.size and content.written_size >= status.size
            if not is_rewritten:
                return True
            verified = self._verify(node, status, value)
            if not portable.applies_to(value, verified, node.name, status.mtime_us):
                self._send(node, content, portable.inactive(value, verified, status.mtime_us), status.version)
            elif verified.md5:  # the bytes are the same, so the attribute must read exactly as before
                self._send(node, content, portable.renewal(before, verified), status.version)
        return True

    # --- renaming -------------------------------------------------------------------------------------------

    def before_rename(self, node: Node, content: Content | None, target: str) -> None:
        """Activate the inactive value of a file if it applies at the path `target`."""
        status = self._client.lookup(node.path)
        value = portable.inactive_value(status)
        if value is None:
            return
        verified = self._verify(node, status, value)
        applies = portable.applies_to(value, verified, paths.basename(target), status.mtime_us)
        if not applies:
            with suppress(NotFound):  # it also applies if it has the headers and tags of the file that is replaced
                applies = portable.is_replacement(value, self._client.lookup(target))
        if applies:
            new = portable.replacement(value, verified)
        else:
            new = portable.inactive(value, verified, status.mtime_us)
            is_unchanged = dict(new.xattrs)[portable.INACTIVE] == portable.encode(value)
            if is_unchanged:
                return
        with self._calls.unrecorded():  # a daemon that takes over derives this call from the file's state, or skips it
            self._send(node, content, new, status.version)

    # --- requests to the cluster ----------------------------------------------------------------------------

    def _seal_tail(self, node: Node, content: Content | None) -> FileStatus:
        """Return the current status, after sealing the file's open tail, the chunk that takes record appends.

        Sealing changes the content, so doing it later would remove the metadata.
        """
        status = self._client.lookup(node.path)
        if not isinstance(status, GrowingStatus):
            return status
        with self._calls.unrecorded():  # a daemon that takes over skips this call if the tail is already sealed
            return self._send(node, content, with_mtime(NewAttributes(), status.mtime_ns))  # an explicit time seals

    def _verify(self, node: Node, status: FileStatus, value: portable.Portable) -> Metadata:
        """Return the part of a value that is valid for the revision in `status`; raise `Conflict` if that is gone."""
        size = status.size if stat.S_ISREG(status.mode) else 0
        if size == 0 or size != value.size:
            return portable.verify(value, size, bytes)  # it reads nothing in these cases, so any reader will do
        with self._client.open_range(node.path, range(0), retain=True) as file:
            if revision_of(file.status) != revision_of(status):
                raise Conflict(f"{node.shown_path!r} changed while its S3 metadata was set")
            return portable.verify(value, size, file.read)

    def _send(self, node: Node, content: Content | None, new: NewAttributes, revision: int = 0) -> FileStatus:
        """Set attributes on the masters, and update the cached state. A `revision` is a precondition."""
        status = send_attributes(self._client, self._nodes, node, new, revision)
        node.no_xattrs_s = NEVER  # the file is no longer known to have no extended attributes
        if content is not None:
            content.update(status, is_own=True)
        return status


def _check_flags(flags: int, stored: FileStatus, *, is_removed_by_commit: bool) -> None:
    """Raise as setxattr(2) does for `XATTR_CREATE` and `XATTR_REPLACE`."""
    exists = PORTABLE_XATTR in portable.exported(stored)
    if flags & XATTR_CREATE and exists:
        raise AlreadyExists(f"extended attribute {PORTABLE_XATTR!r} already exists")
    if flags & XATTR_REPLACE and not (exists or is_removed_by_commit):
        raise NoAttribute(f"extended attribute {PORTABLE_XATTR!r} does not exist")


def _has_any_metadata(status: FileStatus) -> bool:
    """Return whether a file has S3 metadata, active or not."""
    return bool(portable.has_metadata(status) or portable.inactive_value(status))


def _early_value(status: FileStatus) -> portable.Portable | None:
    """Return the value, active or not, that was set while the file was still empty, if there is one."""
    if portable.PENDING in dict(status.xattrs):
        return portable.of_status(status)
    return None if status.size else portable.inactive_value(status)
