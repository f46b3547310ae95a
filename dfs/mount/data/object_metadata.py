"""Stores the S3 metadata that programs set as an extended attribute (dfs.client.object_metadata.portable).

The attribute lets tools such as tar and rsync copy the metadata of an object together with its data. A value describes
one content, and programs also copy it to other files, so it takes two separate tests:

- It is *verified*: its ETag and checksum are kept only if the file's bytes yield them.
- It *applies* if the file is a copy of the original content, or an edited version. An edited version has the original's
  name and another mtime (`portable.applies_to`).

A value that applies becomes the file's metadata: as a `replacement` of whatever the file has, as an `addition` to a
file that has none, or as a `renewal`, an addition that also makes the attribute read exactly as before a rewrite. Any
other value is stored as `inactive`: the attribute shows it, but the S3 gateway does not.

The masters remove S3 metadata at each change of the content, but programs need not set it last:

- tar sets it on an empty file, and then writes. The masters store the value as `pending`, or as inactive if it does not
  apply yet. The first commit removes either, so the value is also part of the status in the handover records of the
  file's handles. It is judged and stored again when the written file is closed.
- `rsync --inplace` rewrites a file and expects an attribute that was already right to remain. A file that is
  completely rewritten with the same bytes therefore gets its metadata back when it is closed.
- rsync and editors set it on a temporary file. A value that is inactive there is judged again when the file is renamed.

For the first two cases, `Content.metadata_status` keeps the status that had the metadata while the file is being
written.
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
        was_described = content is not None and content.metadata_status is not None
        is_removed_by_commit = was_described and PORTABLE_XATTR not in dict(stored.xattrs)
        is_s3_metadata = is_removed_by_commit or portable.is_converted(stored, encoded)
        if not is_s3_metadata:
            return False
        if encoded is None:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        value = portable.decode(encoded)
        # With pending calls, a crashed daemon has already checked the flags, and may have made the change.
        if flags and not self._calls.pending:
            exists = PORTABLE_XATTR in portable.exported(stored)
            if flags & XATTR_CREATE and exists:
                raise AlreadyExists(f"extended attribute {PORTABLE_XATTR!r} already exists")
            if flags & XATTR_REPLACE and not (exists or is_removed_by_commit):
                raise NoAttribute(f"extended attribute {PORTABLE_XATTR!r} does not exist")

        status = self._seal_tail(node, content)
        verified = self._verify(node, status, value)
        if not portable.applies_to(value, verified, node.name, status.mtime_us):
            new = portable.inactive(value, verified, status.mtime_us)
        elif stat.S_ISREG(status.mode) and not status.size:
            new = portable.pending(value)
        else:
            new = portable.replacement(value, verified)
        status = self._send(node, content, new, status.version)
        if content is not None:
            content.metadata_status = None  # so that `opened` remembers the new value instead
            self.opened(content, status)
        return True

    def opened(self, content: Content, status: FileStatus) -> None:
        """Remember the metadata of a file that is opened for writing, unless an earlier writer has done so."""
        if not status.xattrs or content.metadata_status is not None:
            return
        if portable.has_metadata(status) or _pending_value(status):
            content.metadata_status = status
            content.written_size = 0

    def closed(self, content: Content) -> None:
        """Give a committed file the metadata that was pending, or that a rewrite with the same bytes has removed."""
        before = content.metadata_status
        status = content.status
        if before is None or not content.size:
            return
        pending = _pending_value(before)
        if pending is not None:
            is_finished = self._store_pending(content, status, pending)
        else:
            is_finished = self._restore_after_rewrite(content, status, before)
        if is_finished:
            content.metadata_status = None

    def _store_pending(self, content: Content, status: FileStatus, value: portable.Portable) -> bool:
        """Store a value that was set before the data was written. Return False if the next close must try again."""
        node = content.node
        with suppress(*GONE):  # other errors are reported, because the program has asked for this value
            if content.is_appended:
                status = self._seal_tail(node, content)
            if _has_any_metadata(status):  # nothing has removed it so far, but a later write may
                return False
            verified = self._verify(node, status, value)
            if portable.applies_to(value, verified, node.name, status.mtime_us):
                new = portable.addition(value, verified)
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
            elif verified.md5:  # the bytes are the same
                self._send(node, content, portable.renewal(before, verified), status.version)
        return True

    def before_rename(self, node: Node, content: Content | None, target: str) -> None:
        """Activate the inactive value of a file if it applies at the path `target`."""
        status = self._client.lookup(node.path)
        value = portable.inactive_value(status)
        if value is None:
            return
        verified = self._verify(node, status, value)
        applies = portable.applies_to(value, verified, paths.basename(target), status.mtime_us)
        if not applies:
            with suppress(NotFound):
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


def _has_any_metadata(status: FileStatus) -> bool:
    """Return whether a file has S3 metadata, active or not."""
    return bool(portable.has_metadata(status) or portable.inactive_value(status))


def _pending_value(status: FileStatus) -> portable.Portable | None:
    """Return the value that was set on an empty file, and that is judged again when the file has been written."""
    if portable.PENDING in dict(status.xattrs):
        return portable.of_status(status)
    return None if status.size else portable.inactive_value(status)
