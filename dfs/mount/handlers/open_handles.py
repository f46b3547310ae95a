"""The table of the handles of regular files, and their records in the handover state.

OPEN and CREATE add a handle (`OpenFile`), and RELEASE removes it. Each handle has a record, a `HandleNote`, from which
the next daemon restores it. The record is written at the open, and is replaced in two cases:

- The handle becomes unusable, because its content is stale or a full quota has cancelled its rewrite. Both are recorded
  as `is_stale`. The next daemon gives such a handle a stale content of its own, so that its requests still fail.
- A program sets S3 metadata on a file that is still being written (dfs.mount.data.object_metadata).

A record is replaced, and a handle removed, only under the lock of dfs.mount.handlers.open_files. Otherwise a handle
that has just been closed could get a new record, which nothing would drop. Adding and reading need no lock.
"""

import os
import threading
from collections.abc import Mapping
from typing import Final

from dfs import errors
from dfs.mount.cache.nodes import Node
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_in_container
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.handover.formats import HandleNote
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.drafts import Draft
from dfs.mount.status import NO_REVISION, Revision

_ANSWERED: Final = 0  # in a record, in place of the ID of an OPEN that has had its reply


class OpenHandles:
    """Adds and removes handles, keeps their records, and finds the writers of a file. Thread-safe."""

    def __init__(
        self,
        files: dict[int, OpenFile],
        contents: Mapping[Node, Content],
        lock: threading.Lock,
        *,
        metadata: ObjectMetadata,
        handover: HandoverState,
    ) -> None:
        """`files` is the table, by handle. Other classes read it, but only this one modifies it."""
        self._files = files
        self._contents = contents
        self._lock = lock
        self._metadata = metadata
        self._handover = handover

    # --- adding and removing --------------------------------------------------------------------------------

    def add(self, opener: k.Header, content: Content, flags: int, draft: Draft, revision: Revision) -> int:
        """Add and return a handle for an acquired content. `revision` becomes its `unconfirmed_revision`."""
        handle = self._handover.new_handle()
        note = HandleNote(content.node.id, flags, content.status, writers=content.writers.ids)
        slot = self._handover.save_handle(handle, opener.unique, note)
        file = OpenFile(content, flags, slot, draft, revision)
        file.opener_pid = opener.pid
        self._files[handle] = file
        return handle

    def restore(self, record: Record, note: HandleNote, content: Content) -> None:
        """Add a handle of the previous daemon, and record in its content how it was opened."""
        assert note.status is not None, "a directory handle"
        if note.flags & os.O_APPEND:
            content.is_appended = True
        if note.flags & os.O_ACCMODE != os.O_RDONLY:
            content.is_writable = True
            # `opened` keeps the first S3 metadata that it gets. The recorded status comes first, because a later commit
            # may have removed the metadata from the content's status.
            for status in (note.status, content.status):
                self._metadata.opened(content, status)
        file = OpenFile(content, note.flags, record.slot, Draft())
        file.has_written = file.is_writable  # it may have written under the previous daemon
        self._files[record.key] = file

    def remove(self, handle: int) -> OpenFile | None:
        """Remove and return an open file, if it exists. The caller releases its content and drops its record."""
        with self._lock:
            file = self._files.pop(handle, None)
            if file is None:
                return None
            content = file.content
            # The file's S3 metadata is remembered only while it is being written, so forget it with the last writer.
            if content.status_with_metadata and (content.user_count == 1 or not self.writers(content)):
                content.status_with_metadata = None
            return file

    def remove_after_unmount(self, handle: int) -> OpenFile | None:
        """Remove and return an open file whose RELEASE may never come. This takes no lock, and keeps its record."""
        return self._files.pop(handle, None)

    # --- writers --------------------------------------------------------------------------------------------

    def writers(self, content: Content) -> dict[int, OpenFile]:
        """Return the writable handles of a content. This visits all handles."""
        files = tuple(self._files.items())
        return {handle: file for handle, file in files if file.content is content and file.is_writable}

    def has_writers(self, node: Node) -> bool:
        """Return whether a file has a writable handle."""
        content = self._contents.get(node)
        return content is not None and bool(self.writers(content))

    def is_writer_running(self, node: Node) -> bool:
        """Return whether the last writer of a file still has it open, or its container is still running."""
        content = self._contents.get(node)
        if content is None:
            return False
        handle, session = content.last_writer
        if not handle:  # this daemon has received no write
            return bool(self.writers(content))
        return handle in self._files or is_in_container(session)

    # --- replacing records ----------------------------------------------------------------------------------

    def record_metadata(self, content: Content) -> None:
        """Save the pending S3 metadata of a file in the records of its writers, where the next daemon finds it."""
        with self._lock:
            writers = self.writers(content)
            if not writers:
                content.status_with_metadata = None
            for handle, file in writers.items():
                note = HandleNote(
                    node=content.node.id,
                    flags=_writer_flags(file),
                    status=content.status_with_metadata or content.status,
                    writers=content.writers.ids,
                    is_stale=content.is_stale,
                )
                self._replace_record(handle, file, note)

    def fail_rewriters(self, node: Node, error: errors.DfsError) -> None:
        """Make a file's writable handles fail, because a full quota has cancelled its rewrite.

        The file keeps its old content, with which further writes at offsets would mix. Appending handles stay usable.
        """
        with self._lock:
            for handle, file in self.writers(self._contents[node]).items():
                if not file.is_appending:
                    file.refusal = error.message
                    self._record_unusable(handle, file)

    def mark_stale(self, content: Content) -> None:
        """Record that all handles of a stale content are unusable."""
        assert self._lock.locked()
        for handle, file in tuple(self._files.items()):
            if file.content is content:
                self._record_unusable(handle, file)
                file.unconfirmed_revision = NO_REVISION  # a lost revision must not be confirmed

    def _record_unusable(self, handle: int, file: OpenFile) -> None:
        flags = os.O_RDWR if file.is_writable else os.O_RDONLY  # the other flags do not matter if requests fail
        self._replace_record(handle, file, HandleNote(file.node.id, flags, file.content.status, is_stale=True))

    def _replace_record(self, handle: int, file: OpenFile, note: HandleNote) -> None:
        assert self._lock.locked()
        file.slot = self._handover.save_handle(handle, _ANSWERED, note, file.slot)


def _writer_flags(file: OpenFile) -> int:
    """Return flags of open(2) from which a writable handle can be restored. `OpenFile` lacks the original ones."""
    flags = os.O_RDWR
    if file.is_appending:
        flags |= os.O_APPEND
    if file.is_direct:
        flags |= os.O_DIRECT
    return flags
