"""Handlers for the data of open files: read, write, truncate, fallocate, lseek and copy."""

import contextlib
import errno
import os
import time
from typing import Final

from dfs import errors
from dfs.mount.buffers.layers import NOTHING_NEW
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.data.page_cache import note_direct_write
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.names import Handler, Names, os_error
from dfs.mount.handlers.open_files import OpenFile, OpenFiles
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
        names: Names,
        files: OpenFiles,
        handover: HandoverState,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._names = names
        self._files = files
        self._handover = handover
        self.handlers: dict[type[k.Body], Handler] = {
            k.GetAttributes: self._get_attributes,
            k.Read: self._read,
            k.Write: self._write,
            k.Seek: self._seek,
            k.Allocate: self._allocate,
            k.CopyRange: self._copy,
        }

    def _refreshed(self, handle: int) -> OpenFile:
        """Return an open file, after fetching its current size."""
        file = self._files.by_handle(handle)
        file.content.catch_up(self._update(file.content))
        return file

    def _update(self, content: Content) -> FileStatus:
        """Fetch the current status of an open file, pass it to its content, and return it."""
        asked_s, status = time.monotonic(), self._names.status(content.node)
        content.update(status, asked_s)
        return status

    def _get_attributes(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Reply to GETATTR. On a read-only handle a read follows, so appended data is committed first: the kernel
        blocks appends while it reads the last page."""
        self._nodes.barriers.wait(header)
        file = self._files.find(body[1]) if body[0] & k.GET_HANDLE else None
        if file is not None and not file.is_writable and not file.is_direct:
            file.content.end_append(header.pid)
            file.content.commit_appends_quietly()
        return (self._names.attributes_reply(self._nodes[header.node]),)

    def _read(self, header: k.Header, body: k.Body) -> tuple[memoryview]:
        handle, offset, size = body[:3]
        file = self._files.by_handle(handle)
        file.content.end_append(header.pid)
        if not file.is_writable:
            self._files.use_prefetched(file.content, may_wait=True)
        if file.is_direct:
            return (file.content.read(offset, size, is_direct=True),)
        file.node.paged_s = time.monotonic()
        found, tries = file.content.read(offset, size), READS_MAX
        # The kernel pads a short read with zeros, which a program would see if the size has grown meanwhile.
        while len(found) < size and offset + len(found) < file.content.size and (tries := tries - 1):
            found = file.content.read(offset, size)
        if len(found) < size:
            file.node.kernel_size.may_shrink_to(offset + len(found))
        return (found,)

    def _write(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        handle, offset, data, write_flags, flags = body  # the current `flags`, which F_SETFL can change
        file, request = self._files.by_handle(handle), header.unique & ~k.RESENT
        if not write_flags & k.WRITE_FROM_CACHE:  # the descriptor may have been passed to another session
            file.content.add_writer(session := session_of(header.pid))
            file.content.last_writer = handle, session
        if write_flags & k.WRITE_KILL_SUIDGID:
            self._files.drop_privileges(header, file.node)
            if not file.content.is_current:  # another client may have set some
                file.content.clear_set_ids_at_commit()
        if file.is_direct and not write_flags & k.WRITE_FROM_CACHE:  # the kernel does this for buffered writes only
            file.content.drop_capability(self._names.xattrs)
        if not file.is_appending or not flags & os.O_APPEND or write_flags & k.WRITE_FROM_CACHE:
            if request == header.unique:  # else the previous daemon has checked, and may have the data
                self._files.require_permitted(file.content, offset)
            file.content.end_append(header.pid)
            is_mapped = bool(write_flags & k.WRITE_FROM_CACHE)
            file.content.write(offset, data, file.draft.for_write(time.monotonic()), is_mapped=is_mapped)
            if file.is_direct:
                note_direct_write(file.node)
        elif request == header.unique or request not in self._handover.appended:  # else the previous daemon has it
            self._files.require_permitted(file.content)
            file.content.append(data, request, header.pid)
        file.has_written = True
        if flags & os.O_DSYNC:  # the kernel sends no FSYNC after a direct write
            self._files.sync(file, header)
        file.node.kernel_size.written(offset, offset + len(data), header.pid)
        return (k.written(len(data)),)

    def _seek(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Find the next data or hole, for SEEK_DATA or SEEK_HOLE. A file without holes needs no request."""
        handle, offset, whence = body
        file = self._files.by_handle(handle)
        status = self._names.current(file.node)
        if file.content.dirty_status() is None and status.version != file.content.status.version:
            file.content.update(status)
        size, to_hole = max(status.size, file.content.size), whence == os.SEEK_HOLE
        if offset >= size:
            raise os_error(errno.ENXIO)
        found = size if to_hole else offset
        if status.hole_size:
            found = file.content.seek(offset, to_hole=to_hole)
        if found >= size and not to_hole:
            raise os_error(errno.ENXIO)
        return (k.position(min(found, size)),)

    def truncate(self, caller: k.Header, node: Node, size: int, handle: int | None, *, is_killing: bool) -> None:
        """Change the size of a file. Without a handle no close will follow, so the change is committed immediately.

        `is_killing`: clear the set-id bits first.
        """
        if handle is not None:
            file = self._files.by_handle(handle)
            content = file.content
            content.require_usable()
            if not size and not file.is_nonblocking:  # truncate(1) opens with O_NONBLOCK, and no data follows
                content.admit_rewrite()
            content.add_writer(session_of(caller.pid))
            layout = None if size else self._files.layout(content.node)
            status = self._update(content) if layout is None else layout.status
            if is_killing:
                if layout is not None:
                    content.update(layout.status)
                self._files.drop_privileges(caller, node)
            self._resize(caller, content, size, status, layout, draft=file.draft.for_truncation(time.monotonic()))
            return
        content, status, _ = self._files.acquire(node)
        try:
            self._names.require_named(caller, node, status)
            content.add_writer(session_of(caller.pid))
            if is_killing:
                self._files.drop_privileges(caller, node)
            is_behind = content.is_late and revision_of(status) > revision_of(content.status)
            layout = self._files.layout(node) if is_behind and not size else None  # it drops the failed changes
            self._resize(caller, content, size, status, layout, is_immediate=True)
        finally:
            self._files.release(content)

    def _resize(
        self,
        caller: k.Header,
        content: Content,
        size: int,
        status: FileStatus,
        layout: Layout | None,
        *,
        draft: bytes = b"",
        is_immediate: bool = False,
    ) -> None:
        if layout is None:
            content.merge_before_resize(size, status)
        self._files.require_permitted(content, size)
        if size != content.size or self._files.may_change(content.node):  # the masters would deny the new mtime alone
            is_resent = bool(caller.unique & k.RESENT)
            content.truncate(size, layout, draft=draft, is_immediate=is_immediate, is_resent=is_resent)
        elif is_immediate:
            content.commit()

    def _allocate(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Handle fallocate(2). Chunks are immutable, so space cannot be reserved; zeroed ranges become holes."""
        handle, offset, length, mode = body
        if mode not in _ALLOCATE_MODES:
            raise os_error(errno.EOPNOTSUPP)
        file = self._refreshed(handle)
        content = file.content
        content.settle()
        self._files.drop_privileges(header, file.node, unless_capable=True)
        is_zeroed = mode & (PUNCH_HOLE | ZERO_RANGE) and offset < content.size
        if is_zeroed:
            content.commit()
            if (zeroed := min(length, content.size - offset)) > 0:
                asked_s = time.monotonic()
                with drafting(file.draft.for_write(asked_s)):
                    status = self._files.committer.free_range(file.node.path, content.status, offset, zeroed)
                self._changed(content, status, asked_s)
        if not mode & KEEP_SIZE and offset + length > content.size:
            content.truncate(offset + length, draft=file.draft.for_write(time.monotonic()))
            file.node.kernel_size.written(offset, offset + length, header.pid)
        elif not is_zeroed and not mode & PUNCH_HOLE and self._files.may_change(file.node):
            content.set_attributes(with_mtime(NOTHING_NEW, time.time_ns()))
        return ()

    def _changed(self, content: Content, status: FileStatus, asked_s: float) -> None:
        self._nodes.cache_change(content.node, status, asked_s)
        content.update_after_change(status)

    def _check_replacement(self, source: Content, target: Content) -> None:
        """Make the kernel write a copy that the quota would refuse, so that the target is not emptied on its own."""
        growth = source.size - target.status.size
        if target.is_only_emptied and growth > 0 and not self._handover.calls.pending:
            try:
                self._files.refusals.check_growth(target.node, growth, target.status.replication)
            except errors.QuotaExceeded:
                raise os_error(errno.EOPNOTSUPP) from None

    def _copy(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Append a whole file to another one by sharing its chunks, as `cp` requests. For any other range, EOPNOTSUPP
        makes the kernel copy the bytes."""
        handle, offset, _, target_handle, target_offset, length, _ = body
        self._check_replacement(self._files.by_handle(handle).content, self._files.by_handle(target_handle).content)
        for one in handle, target_handle:
            self._files.by_handle(one).commit(header)
        source, target, asked_s = self._refreshed(handle), self._refreshed(target_handle), time.monotonic()
        target.has_written = True
        size, revision = source.content.size, revision_of(source.content.status)
        if not self._handover.calls.pending and (  # otherwise the previous daemon may have changed the target
            offset
            or not 0 < size <= min(length, k.COPY_SIZE_MAX)
            or target_offset != target.content.size
            or source.node is target.node
        ):
            raise os_error(errno.EOPNOTSUPP)
        self._files.drop_privileges(header, target.node, unless_capable=True)
        try:
            with drafting(target.draft.for_write(asked_s)):
                status = self._client.concat(target.node.path, [source.node.path], keep_sources=True)
        except errors.DfsError as error:
            if error.may_have_happened:  # it could still be applied, after the kernel's own copy
                raise
            raise os_error(errno.EOPNOTSUPP) from None  # for example, for a source in a snapshot
        if status.size != target_offset + size and revision_of(self._names.status(source.node)) == revision:
            # Concat is unconditional, and another client has moved the end of the target.
            with contextlib.suppress(errors.Conflict):
                self._files.committer.truncate_revision(target.node.path, status, max(0, status.size - size))
            raise os_error(errno.EOPNOTSUPP)
        self._changed(target.content, status, asked_s)
        if status.size <= target_offset:
            raise os_error(errno.EOPNOTSUPP)
        copied = min(status.size - target_offset, size)
        target.node.kernel_size.written(target_offset, target_offset + copied, header.pid)
        return (k.written(copied),)
