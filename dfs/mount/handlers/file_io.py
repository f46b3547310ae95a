"""Handlers for the data of open files: GETATTR, READ, WRITE, LSEEK, FALLOCATE and COPY_FILE_RANGE, and truncation.

A handler finds the file's `Content` by its handle, checks what the access key permits, and passes the operation on.
Written data stays in the content until it is committed, for example at a close (dfs.mount.handlers.closing). The
handlers also tell `node.kernel_size` how each reply changes the size that the kernel has cached.

A large write(2) with O_APPEND arrives as several requests, which a commit should not separate. `content.end_append`
records that a thread has gone on to another request, so its append is complete.

Each change carries a secret from the handle's `draft`, by which the masters keep the changes through one handle as one
version of the file (dfs.mount.remote.drafts). dfs.mount.handlers defines the other terms.
"""

import contextlib
import errno
import os
import time
from typing import Final

from dfs import errors
from dfs.mount.buffers.layers import NOTHING_NEW
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data import ordered_attributes, resizing, writing
from dfs.mount.data.content import Content
from dfs.mount.data.page_cache import note_direct_write
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.attribute_changes import AttributeChanges
from dfs.mount.handlers.closing import CloseRequests
from dfs.mount.handlers.handler import Handler, os_error
from dfs.mount.handlers.names import Names
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.handover.state import HandoverState
from dfs.mount.layout import Layout
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.drafts import drafting
from dfs.mount.remote.fencing import session_of
from dfs.mount.status import revision_of, with_mtime
from dfs.net.parts import FileStatus

READS_MAX: Final = 5  # attempts to read the end of a file that keeps growing
KEEP_SIZE: Final = 0x01  # flags of fallocate(2)
PUNCH_HOLE: Final = 0x02
ZERO_RANGE: Final = 0x10
_ALLOCATE_MODES: Final = (0, KEEP_SIZE, PUNCH_HOLE | KEEP_SIZE, ZERO_RANGE, ZERO_RANGE | KEEP_SIZE)


class FileIo:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        files: OpenFiles,
        *,
        names: Names,
        changes: AttributeChanges,
        closing: CloseRequests,
        handover: HandoverState,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._files = files
        self._names = names
        self._changes = changes
        self._closing = closing
        self._handover = handover
        self.handlers: dict[type[k.Body], Handler] = {
            k.GetAttributes: self._get_attributes,
            k.Read: self._read,
            k.Write: self._write,
            k.Seek: self._seek,
            k.Allocate: self._allocate,
            k.CopyRange: self._copy,
        }

    def _file_with_current_size(self, handle: int) -> OpenFile:
        file = self._files.by_handle(handle)
        status = self._fetch_and_update(file.content)
        file.content.commit_if_behind(status)  # dirty data may have kept `update` from adopting a later revision
        return file

    def _fetch_and_update(self, content: Content) -> FileStatus:
        asked_s = time.monotonic()
        status = self._statuses.fetch(content.node)
        content.update(status, asked_s)
        return status

    def _record_change(self, content: Content, status: FileStatus, asked_s: float) -> None:
        """Take in the result of a change that was sent directly to the masters."""
        self._nodes.cache_change(content.node, status, asked_s)
        content.update_after_change(status)

    # --- reading --------------------------------------------------------------------------------------------

    def _get_attributes(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Reply to GETATTR.

        On a read-only handle, it precedes a read, which can return appended data only after its commit. That commit is
        made now and not in READ, because the kernel blocks appends while it reads the last page.
        """
        flags, handle = body
        self._nodes.barriers.wait(header)  # for a directory whose dentries are being invalidated
        file = self._files.find(handle) if flags & k.GET_HANDLE else None
        if file is not None and not file.is_writable and not file.is_direct:
            file.content.end_append(header.pid)
            file.content.commit_appends_quietly()
        return (self._statuses.attributes_reply(self._nodes[header.node]),)

    def _read(self, header: k.Header, body: k.Body) -> tuple[memoryview]:
        handle, offset, size = body
        file = self._files.by_handle(handle)
        content = file.content
        content.end_append(header.pid)
        if not file.is_writable:
            self._files.caches.use_prefetched(content, may_wait=True)
        if file.is_direct:
            return (content.read(offset, size, is_direct=True),)
        file.node.last_page_read_s = time.monotonic()  # for `note_direct_write`
        data = content.read(offset, size)
        attempts = 1
        # The kernel pads a short read with zeros, which a program would see if the size has grown meanwhile.
        while len(data) < size and offset + len(data) < content.size and attempts < READS_MAX:
            data = content.read(offset, size)
            attempts += 1
        if len(data) < size:
            file.node.kernel_size.may_shrink_to(offset + len(data))
        return (data,)

    def _seek(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Find the next data or hole, for SEEK_DATA or SEEK_HOLE. A file without holes needs no request."""
        handle, offset, whence = body
        file = self._files.by_handle(handle)
        content = file.content
        status = self._statuses.effective(file.node)
        if content.dirty_status() is None and status.version != content.status.version:
            content.update(status)
        size = max(status.size, content.size)
        if offset >= size:
            raise os_error(errno.ENXIO)
        to_hole = whence == os.SEEK_HOLE
        if status.hole_size:
            position = content.seek(offset, to_hole=to_hole)
        elif to_hole:
            position = size  # the end of a file counts as a hole
        else:
            position = offset
        if position >= size and not to_hole:
            raise os_error(errno.ENXIO)
        return (k.position(min(position, size)),)

    # --- writing --------------------------------------------------------------------------------------------

    def _write(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Add data to the content of a file, at an offset or as an append."""
        handle, offset, data, write_flags, flags = body  # the current `flags`, which F_SETFL can change
        file = self._files.by_handle(handle)
        content = file.content
        request = header.unique & ~k.RESENT
        is_resent = request != header.unique
        is_mapped = bool(write_flags & k.WRITE_FROM_CACHE)  # the kernel is writing back a page of a mapping

        # Record the writer's session (see setsid(2)), which need not be the opener's. It decides on which locks the
        # commit depends. From `last_writer`, a commit that has failed learns whether the writer is still running.
        if not is_mapped:
            session = session_of(header.pid)
            content.add_writer(session)
            content.last_writer = (handle, session)

        # A write removes the file's privileges: its set-id bits and its capabilities.
        if write_flags & k.WRITE_KILL_SUIDGID:
            self._changes.drop_privileges(header, file.node)
            if not content.is_current:  # the cached mode may lack set-id bits that another client has set
                ordered_attributes.clear_set_ids_at_commit(content)
        if file.is_direct and not is_mapped:  # the kernel removes file capabilities only for buffered writes
            ordered_attributes.drop_capability(content, self._statuses.xattrs)

        is_append = file.is_appending and flags & os.O_APPEND and not is_mapped
        if is_append:
            is_duplicate = is_resent and request in self._handover.appended  # the previous daemon has appended it
            if not is_duplicate:
                self._files.require_permitted(content)  # the commit chooses the offset, so the kernel's is not checked
                writing.append(content, data, request, header.pid)
        else:
            if not is_resent:  # otherwise the previous daemon has checked, and may have the data
                self._files.require_permitted(content, offset)
            content.end_append(header.pid)
            secret = file.draft.for_write(time.monotonic())
            writing.write(content, offset, data, secret, is_mapped=is_mapped)
            if file.is_direct:
                note_direct_write(file.node)

        file.has_written = True
        if flags & os.O_DSYNC:  # the kernel sends no FSYNC after a direct write
            self._closing.sync(file, header)
        file.node.kernel_size.written(offset, offset + len(data), header.pid)
        return (k.written(len(data)),)

    # --- changing the size ----------------------------------------------------------------------------------

    def truncate_handle(self, caller: k.Header, node: Node, handle: int, size: int, *, clears_set_ids: bool) -> None:
        """Change the size of an open file, as ftruncate(2) does."""
        file = self._files.by_handle(handle)
        content = file.content
        content.require_usable()
        # A program usually empties a file to rewrite it, so fail now if the new data would be refused. The exception is
        # truncate(1), which writes nothing, and is recognized by its O_NONBLOCK.
        if size == 0 and not file.is_nonblocking:
            writing.admit_rewrite(content)
        content.add_writer(session_of(caller.pid))
        # The reply with the layout includes the status, so one request is enough in either case.
        layout = self._files.fetch_layout(content.node) if size == 0 else None
        status = self._fetch_and_update(content) if layout is None else layout.status
        if clears_set_ids:
            if layout is not None:  # `drop_privileges` takes the mode from the content, which has not seen this status
                content.update(layout.status)
            self._changes.drop_privileges(caller, node)
        secret = file.draft.for_truncation(time.monotonic())
        self._resize(caller, content, size, status=status, layout=layout, secret=secret)

    def truncate_path(self, caller: k.Header, node: Node, size: int, *, clears_set_ids: bool) -> None:
        """Change the size of a file, as truncate(2) does. No close will follow, so this commits immediately."""
        content, status, _ = self._files.contents.acquire(node)
        try:
            self._names.require_named(caller, node, status)
            content.add_writer(session_of(caller.pid))
            if clears_set_ids:
                self._changes.drop_privileges(caller, node)
            # *Late* changes are those of a closed file whose commit has failed. If another client has committed since,
            # `_resize` would try to commit them first. With a layout, a truncation to size 0 drops them instead.
            is_behind = content.is_late and revision_of(status) > revision_of(content.status)
            layout = None
            if is_behind and size == 0:
                layout = self._files.fetch_layout(node)
            self._resize(caller, content, size, status=status, layout=layout, is_immediate=True)
        finally:
            self._files.contents.release(content)

    def _resize(
        self,
        caller: k.Header,
        content: Content,
        size: int,
        *,
        status: FileStatus,
        layout: Layout | None,
        secret: bytes = b"",
        is_immediate: bool = False,
    ) -> None:
        """Truncate or extend a content. `status` was just fetched, and `secret` is from the handle's draft, if any.

        - With `layout`, the current extents of a file that is being emptied, the earlier changes are dropped. The
          truncation can wait for the commit of the data that follows, unless `is_immediate`.
        - Without it, they remain, and may first have to be merged with another client's revision in `status`.
        """
        if layout is None:
            resizing.merge_before_resize(content, size, status)
        self._files.require_permitted(content, size)
        # With the same size only the mtime changes. That is skipped if the key may only append: it would be denied.
        if size != content.size or self._files.may_change(content.node):
            is_resent = bool(caller.unique & k.RESENT)
            resizing.truncate(content, size, layout, draft=secret, is_immediate=is_immediate, is_resent=is_resent)
        elif is_immediate:
            content.commit()

    def _allocate(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Handle fallocate(2). Chunks are immutable, so space cannot be reserved; zeroed ranges become holes."""
        handle, offset, length, mode = body
        if mode not in _ALLOCATE_MODES:
            raise os_error(errno.EOPNOTSUPP)
        file = self._file_with_current_size(handle)
        content = file.content
        content.settle()  # resolves the changes of an earlier failed commit, which can change the size
        self._changes.drop_privileges(header, file.node, unless_capable=True)
        is_zeroing = mode & (PUNCH_HOLE | ZERO_RANGE) and offset < content.size
        if is_zeroing:
            self._punch_hole(file, offset, length)
        end = offset + length
        if not mode & KEEP_SIZE and end > content.size:
            resizing.truncate(content, end, draft=file.draft.for_write(time.monotonic()))
            file.node.kernel_size.written(offset, end, header.pid)
        elif not is_zeroing and not mode & PUNCH_HOLE and self._files.may_change(file.node):
            # A reservation that leaves the size as it is changes only the mtime.
            ordered_attributes.set_attributes(content, with_mtime(NOTHING_NEW, time.time_ns()))
        return ()

    def _punch_hole(self, file: OpenFile, offset: int, length: int) -> None:
        """Commit a file, and turn the part of a range that lies within it into a hole."""
        content = file.content
        content.commit()
        length = min(length, content.size - offset)
        if length <= 0:
            return
        asked_s = time.monotonic()
        with drafting(file.draft.for_write(asked_s)):
            status = self._files.committer.free_range(file.node.path, content.status, offset, length)
        self._record_change(content, status, asked_s)

    # --- copying --------------------------------------------------------------------------------------------

    def _copy(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Append a whole file to another one by sharing its chunks, as `cp` requests.

        For any other range, and after most failures, EOPNOTSUPP makes the kernel copy the bytes.
        """
        source_handle, source_offset, _target_node, target_handle, target_offset, length, _flags = body
        # Each step calls `by_handle` again, which raises if a full quota has meanwhile ended the use of that handle.
        self._check_room(self._files.by_handle(source_handle).content, self._files.by_handle(target_handle).content)
        self._files.by_handle(source_handle).commit(header)
        self._files.by_handle(target_handle).commit(header)
        source = self._file_with_current_size(source_handle)
        target = self._file_with_current_size(target_handle)
        asked_s = time.monotonic()
        target.has_written = True
        size = source.content.size
        source_revision = revision_of(source.content.status)
        # Check the range, unless the previous daemon has done so and begun the copy, which may have grown the target.
        if not self._handover.calls.pending:
            is_whole_file = source_offset == 0 and 0 < size <= min(length, k.COPY_SIZE_MAX)
            if not is_whole_file or target_offset != target.content.size or source.node is target.node:
                raise os_error(errno.EOPNOTSUPP)

        self._changes.drop_privileges(header, target.node, unless_capable=True)
        status = self._concat(source, target, asked_s)
        # The data is appended now. An unexpected size means that another client has just changed one of the files. If
        # that was the source, the target has its new data, and the reply counts at most the expected bytes.
        has_expected_size = status.size == target_offset + size
        if not has_expected_size and revision_of(self._statuses.fetch(source.node)) == source_revision:
            # The source is unchanged, so another client has resized the target, and the data was appended at the wrong
            # offset. Cut it off again, unless the target has changed once more.
            with contextlib.suppress(errors.Conflict):
                self._files.committer.truncate_revision(target.node.path, status, max(0, status.size - size))
            raise os_error(errno.EOPNOTSUPP)
        self._record_change(target.content, status, asked_s)
        if status.size <= target_offset:  # nothing was added, but a reply of 0 bytes would mean the end of the source
            raise os_error(errno.EOPNOTSUPP)
        copied = min(status.size - target_offset, size)
        target.node.kernel_size.written(target_offset, target_offset + copied, header.pid)
        return (k.written(copied),)

    def _check_room(self, source: Content, target: Content) -> None:
        """Raise EOPNOTSUPP if the target was just emptied, as by `cp`, and a quota would refuse the copy.

        `_copy` would commit the truncation and then fail, which loses the old content. The kernel falls back to writes,
        which are committed together with the truncation, so a refusal leaves the target as it was.
        """
        growth = source.size - target.status.size
        if target.is_only_emptied and growth > 0 and not self._handover.calls.pending:
            try:
                self._files.refusals.check_growth(target.node, growth, target.status.replication)
            except errors.QuotaExceeded:
                raise os_error(errno.EOPNOTSUPP) from None

    def _concat(self, source: OpenFile, target: OpenFile, asked_s: float) -> FileStatus:
        """Ask the masters to append the extents of one file to another, and return the target's new status."""
        try:
            with drafting(target.draft.for_write(asked_s)):
                return self._client.concat(target.node.path, [source.node.path], keep_sources=True)
        except errors.DfsError as error:
            if error.may_have_happened:  # it could still be applied, after the kernel's own copy
                raise
            raise os_error(errno.EOPNOTSUPP) from None  # for example, for a source in a snapshot
