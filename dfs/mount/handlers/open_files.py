"""The table of open files, and the handlers that open, commit and close them. `file_io` reads and writes them."""

import contextlib
import errno
import os
import stat
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import structs

from dfs import errors, paths
from dfs.client.read.open_file import DfsFile
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.freshness import NEVER, may_keep_pages, may_open_at
from dfs.mount.cache.kernel_size import RACE_S
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.abandoned import AbandonedFiles
from dfs.mount.commit.appenders import Appenders
from dfs.mount.commit.committer import Committer
from dfs.mount.commit.copies import Copies
from dfs.mount.commit.file_commit import send_attributes
from dfs.mount.commit.refusals import Refusals
from dfs.mount.commit.services import Pods, Services
from dfs.mount.data.content import Content
from dfs.mount.data.page_cache import PageFollower
from dfs.mount.data.prefetch import Prefetcher
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import (
    CAP_FSETID,
    SET_IDS,
    has_capability,
    is_in_container,
    is_kernel_thread,
    is_owner_or_root,
    without_privileges,
)
from dfs.mount.handlers.names import DEVICES, PERMISSIONS, TRACKED_VALID_S, Handler, Names, os_error
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import HandleNote
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandoverState
from dfs.mount.layout import Layout
from dfs.mount.remote.client import MountClient, status_of
from dfs.mount.remote.drafts import Draft
from dfs.mount.remote.fencing import Protects, Scope, session_of
from dfs.mount.status import GONE, NO_REVISION, GrowingStatus, Revision, revision_of
from dfs.net.messages import KeyRights
from dfs.net.parts import DEVICE_XATTR, PORTABLE_XATTR, FileStatus, NewAttributes

COMMITTERS: Final = 4  # threads for background commits
SHUTDOWN_S: Final = 20.0  # after an unmount, the time within which the commits of open files may start
Notify = Callable[[list[bytes | bytearray | memoryview]], None]


class OpenFile:
    """A file handle: one open file description, which several descriptors may share."""

    __slots__ = (
        "content",
        "draft",
        "has_written",
        "is_appending",
        "is_direct",
        "is_emptied",
        "is_flush_deferred",
        "is_nonblocking",
        "is_writable",
        "losses_reported",
        "node",
        "opener_pid",
        "refusal",
        "revision",
        "slot",
    )

    def __init__(self, content: Content, flags: int, slot: int, draft: Draft, revision: Revision = NO_REVISION) -> None:
        self.node = content.node
        self.content = content
        self.draft = draft
        self.opener_pid = 0  # 0 if an earlier daemon opened the file
        self.refusal = ""  # why a quota has cancelled its rewrite; all its calls then fail
        self.slot = slot  # of its record in the handover state
        self.revision = revision  # of the page cache once the kernel has processed the reply to OPEN; then NO_REVISION
        self.is_writable = flags & os.O_ACCMODE != os.O_RDONLY
        self.has_written = False
        self.is_appending = bool(flags & os.O_APPEND)
        self.is_direct = bool(flags & os.O_DIRECT)  # it bypasses the page cache
        self.is_nonblocking = bool(flags & os.O_NONBLOCK)
        self.is_emptied = bool(flags & os.O_TRUNC)  # until the first FLUSH
        self.is_flush_deferred = False  # the last FLUSH left a truncation uncommitted
        self.losses_reported = len(content.losses)

    def commit(self, caller: k.Header) -> None:
        """Commit all earlier writes. Raise the error of an append with an unknown outcome once per handle."""
        self.content.end_append(caller.pid)
        reported = self.losses_reported
        try:
            self.content.commit()
        finally:  # the commit's own error counts as the report
            self.losses_reported = len(self.content.losses)
        if self.losses_reported > reported:
            raise self.content.losses[-1].with_traceback(None)


def has_descriptor(pid: int, name: str) -> bool:
    """Return whether a process has a file of this name open. Return True if /proc does not tell."""
    try:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                if paths.from_local(descriptor.readlink().name) == name:
                    return True
    except OSError:
        return True
    return False


def _holds(pid: int, node: Node) -> bool:
    return any(has_descriptor(pid, name) for name in {node.name, *(name for _, name in node.aliases)})


class OpenFiles:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        names: Names,
        contents: dict[Node, Content],
        *,
        chunk_size: int,
        memory: Memory,
        notify: Notify,
        handover: HandoverState,
        is_async: bool,
        has_direct_writes: bool,
        has_close_to_open: bool,
        pods: Pods,
    ) -> None:
        """`contents` is the table of open files, which only this class modifies. `notify` sends a notification to the
        kernel. `is_async`: fsync of a directory commits all. `has_direct_writes`: the kernel invalidates cached pages
        on a direct write. `has_close_to_open`: every open asks the masters for the current revision."""
        self._client = client
        self.stored_time_ns = client.stored_time_ns
        self._nodes = nodes
        self._names = names
        self._contents = contents
        self._notify = notify
        self._handover = handover
        self._is_async = is_async
        self._grants = names.grants
        self._prefetcher = None if has_close_to_open else Prefetcher(client, nodes)
        self._has_direct_writes = has_direct_writes
        self._background = ThreadPoolExecutor(COMMITTERS, "dfs-mount-commit")
        self._appenders = Appenders(client, chunk_size)
        self.abandoned = AbandonedFiles(handover, nodes)
        self.committer = Committer(client)
        self.copies = Copies(client, self.committer, nodes, handover, memory, chunk_size)
        self.refusals = Refusals(client, memory, self._retry)
        self._pages = PageFollower(nodes.freshness, notify)
        self._services = Services(
            client,
            self.committer,
            nodes,
            handover,
            memory,
            self._appenders,
            self.abandoned,
            self.copies,
            self._background,
            chunk_size,
            self._detach,
            on_new_attributes=lambda node: notify(k.invalidate_inode(node.id, with_pages=False)),
            on_new_content=self._pages.drop,
            on_cancelled=self._fail_rewriters,
            has_writers=lambda node: (content := contents.get(node)) is not None and bool(self._writers(content)),
            pods=pods,
            refusals=self.refusals,
            is_writer_running=self._is_writer_running,
        )
        self._metadata = names.metadata
        self._lock = threading.Lock()  # guards `_contents` and the user counts
        self._files: dict[int, OpenFile] = {}
        self._retrying: set[Content] = set()  # closed files that are still dirty; each counts as one user
        self._is_closed = False
        self._queued: set[object] = set()  # the subjects of the background tasks that have not ended
        self.handlers: dict[type[k.Body], Handler] = {
            k.Create: self._create,
            k.CreateTemporary: self._create_temporary,
            k.MakeNode: self._make_node,
            k.Open: self._open,
            k.Flush: self._flush,
            k.Fsync: self._fsync,
            k.FsyncDirectory: self._fsync_directory,
            k.Release: self._release,
        }

    def restore(self, handles: Iterable[tuple[Node, Record, HandleNote]]) -> None:
        """Continue with the handles and the dirty data of the previous daemon."""
        recovered = self._handover.files()
        for node, record, note in handles:
            assert note.status is not None, "a directory handle"
            if note.is_stale:
                content = Content(self._services, node, note.status, NEVER)
                content.resume_stale()
            else:
                content = self._contents.get(node) or self._resume(node, note.status, recovered)
            content.resume_writers(note.writers)
            content.take_in(note.status)
            content.user_count += 1
            content.is_writable |= note.flags & os.O_ACCMODE != os.O_RDONLY
            content.is_appended |= bool(note.flags & os.O_APPEND)
            if note.flags & os.O_ACCMODE != os.O_RDONLY:
                self._metadata.opened(content, note.status)
                self._metadata.opened(content, content.status)
            file = self._files[record.key] = OpenFile(content, note.flags, record.slot, Draft())
            file.has_written = file.is_writable  # it may have
        closing = [  # files that were being truncated by path, or closed
            self._resume(closed, found.state.status, recovered)
            for node_id, found in tuple(recovered.items())
            if (closed := self._nodes.get(node_id)) is not None
        ]
        running = {content.commit_key for content in self._contents.values()}
        self._handover.calls.forget(key for key in self._handover.calls.keys - running if key & COMMIT)
        for content in closing:
            content.user_count = 1
            self._nodes.hold(content.node)
            self._background.submit(self._put_held, content)

    def _resume(self, node: Node, status: FileStatus, recovered: dict[int, RecoveredFile]) -> Content:
        content = self._contents[node] = Content(self._services, node, status, NEVER)
        node.is_open = True
        if (found := recovered.pop(node.id, None)) is not None:
            content.resume(found)
        return content

    # --- opening --------------------------------------------------------------------------------------------

    def _create(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name, flags = self._names.with_attributes(header), body[0], body[1]
        self._names.retries.end(header)
        try:
            entry, node, status = self._create_entry(header, parent, name, *body[2:])
        except errors.AlreadyExists:
            parent.listing = None  # another client has created the file since the lookup
            if flags & os.O_EXCL:
                raise
            return self._open_existing(header, parent, name, flags)
        return entry, self._open_created(header, node, flags, status)

    def _open_existing(self, header: k.Header, parent: Node, name: str, flags: int) -> tuple[bytes, ...]:
        """Open the file that CREATE has found, or let the kernel retry if it has to check permissions first."""
        found, asked_s = self._names.find(parent, name, is_fresh=True)
        if found is None or not stat.S_ISREG(found.mode):
            raise self._names.retry(header, parent)
        if not is_owner_or_root(header, self._grants.owners.shown(found)[0]):
            raise self._names.retry(header, parent)
        if self._client.write_back.has_unreported_rejection(found.inode):  # OPEN reports it
            raise self._names.retry(header, parent)
        entry = self._names.entry(parent, name, found, asked_s)
        node = self._nodes[k.node_of(entry)]
        try:
            return entry, self._new_handle(header, node, flags, is_checked=False)
        except BaseException:
            self._nodes.forget(node.id, 1)
            raise

    def _create_temporary(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (flags, mode, umask) = self._names.with_attributes(header), body
        new, asked_s = self._names.new_attributes(header, parent, mode, umask), time.monotonic()
        status = self._client.create_unnamed(parent.path, new)
        entry, node = self._names.created(parent, "", status, asked_s)
        return entry, self._open_created(header, node, flags, status)

    def _make_node(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, mode, device, umask) = self._names.with_attributes(header), body
        number = f"{os.major(device)}:{os.minor(device)}" if stat.S_IFMT(mode) in DEVICES and device else ""
        return (self._create_entry(header, parent, name, mode, umask, number)[0],)

    def _create_entry(
        self, header: k.Header, parent: Node, name: str, mode: int, umask: int, device: str = ""
    ) -> tuple[bytes, Node, FileStatus]:
        """Create a file; return the entry reply, the node and the status."""
        self._names.check_new_name(header, parent, name)
        if not header.unique & k.RESENT:  # else the file may exist
            self.refusals.check_new_file(parent)
        new, asked_s = self._names.new_attributes(header, parent, mode, umask), time.monotonic()
        if device:  # only stored: the mount is nodev
            new = structs.replace(new, xattrs=(*new.xattrs, (DEVICE_XATTR, device.encode())))
        try:
            status = self._client.create_entry(parent.entry_path(name), new)
        except errors.QuotaExceeded as error:
            self.refusals.record_error(error)
            raise
        return *self._names.created(parent, name, status, asked_s), status

    def _open_created(self, header: k.Header, node: Node, flags: int, status: FileStatus) -> bytes:
        node.created_s, node.cached_revision = time.monotonic(), revision_of(status)
        return self._new_handle(header, node, flags, created=status, is_checked=False)

    def _open(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        node = self._nodes[header.node]
        try:
            return (self._new_handle(header, node, body[0], open_flags=body[1]),)
        except GONE:  # the kernel looks the name up again, and creates the file for O_CREAT
            raise self._names.retry(header, node) from None

    def _new_handle(
        self,
        header: k.Header,
        node: Node,
        flags: int,
        *,
        created: FileStatus | None = None,
        open_flags: int = 0,
        is_checked: bool = True,
    ) -> bytes:
        """Open a file and return the reply. `is_checked`: verify the name, which came from the kernel's cache."""
        is_write_only, is_read_only = flags & os.O_ACCMODE == os.O_WRONLY, flags & os.O_ACCMODE == os.O_RDONLY
        if node.is_in_snapshot and not is_read_only:
            raise os_error(errno.EROFS)  # otherwise only close would fail
        if not is_read_only and created is None:
            self._grants.require(node, KeyRights.APPEND)
        known, layout, asked_s = created, None, time.monotonic()
        if is_created_empty := created is not None and flags & os.O_TRUNC:
            flags &= ~os.O_TRUNC
        if is_checked and is_read_only and not flags & os.O_TRUNC and (known := self._unchanged(header, node)):
            is_checked = False
        if flags & os.O_TRUNC and not is_read_only:  # with O_RDONLY no data follows, so the truncation is not delayed
            layout = self.layout(node)
            known = None if layout is None else layout.status
        content, status, revision = self.acquire(node, known, asked_s, is_read=not is_write_only and layout is None)
        draft = Draft(is_creator=bool(flags & os.O_TRUNC) or not status.size)
        try:
            if is_checked:
                if not (is_write_only or flags & os.O_TRUNC):
                    self._require_size(header, node, revision[1], asked_s)
                self._names.require_named(header, node, status)
            if flags & os.O_TRUNC and not is_read_only:
                content.admit_rewrite()
            content.is_writable |= not is_read_only
            if not is_read_only:
                self._metadata.opened(content, content.status)
            if not is_read_only or flags & os.O_TRUNC:
                content.add_writer(session_of(header.pid))
            content.is_appended |= bool(flags & os.O_APPEND)
            if node.kernel_revision == NO_REVISION or revision not in (NO_REVISION, node.kernel_revision):
                self._stop_caching(node)  # the kernel must fetch the size before it reads
            content.may_have_capability = created is None
            content.is_created = created is not None and not is_read_only
            if open_flags & k.OPEN_KILL_SUIDGID:
                self.drop_privileges(header, node)
            if flags & os.O_TRUNC:
                self.require_permitted(content, 0)
                secret, is_resent = draft.for_truncation(asked_s), bool(header.unique & k.RESENT)
                content.truncate(0, layout, draft=secret, is_immediate=is_read_only, is_resent=is_resent)
                node.kernel_size.emptied()
            elif is_created_empty:
                content.record_empty()
        except BaseException:
            self.release(content)
            raise
        # Through the page cache, the reader of a log would get zeros if the size grows while the last page is being
        # read, and an appender would wait for that page.
        is_log_reader = is_read_only and content.is_growing
        is_direct = self._has_direct_writes and bool(is_write_only or flags & os.O_APPEND or is_log_reader)
        flags |= os.O_DIRECT if is_direct else 0
        is_cached = may_keep_pages(node.cached_revision, revision_of(status), is_dirty=revision == NO_REVISION)
        is_cached |= not node.has_pages and not is_write_only and self._begin_pages(content, revision)
        node.has_pages |= is_write_only and not is_direct
        if not is_cached:
            node.cached_revision = NO_REVISION  # until the kernel has processed the reply and dropped its pages
        node.pages_s = asked_s
        handle = self._handover.new_handle()
        note = HandleNote(node.id, flags, content.status, writers=content.writers.ids)
        slot = self._handover.save_handle(handle, header.unique, note)
        file = self._files[handle] = OpenFile(content, flags, slot, draft, NO_REVISION if is_cached else revision)
        file.opener_pid = header.pid
        return k.opened(handle, (k.OPEN_DIRECT_IO if is_direct else 0) | (k.OPEN_KEEP_CACHE if is_cached else 0))

    def _require_size(self, header: k.Header, node: Node, size: int, asked_s: float) -> None:
        """Make the kernel look a file up again and retry the open, if the size that it has cached may be too small."""
        was_cached = node.may_be_cached()
        if node.parent is None or node.kernel_size.admit(  # a file handle has no name to look up
            size,
            asked_s,
            is_disturbed=not self._nodes.freshness.is_undisturbed(asked_s - RACE_S, node),
            is_retry=self._names.retries.is_retry(header),
            has_thread_id=header.pid != 0,
        ):
            return
        if was_cached:
            self._notify(k.invalidate_inode(node.id, with_pages=False))
        if not is_kernel_thread(header):  # the NFS server does not retry
            raise self._names.retry(header, node)

    def _unchanged(self, header: k.Header, node: Node) -> FileStatus | None:
        """With `nocto`, return a file's cached status if the page cache has that revision, or a prefetched one."""
        if self._prefetcher is None or self._names.retries.is_retry(header):
            return None
        cached = self._nodes.cached(node)
        if cached is not None and time.monotonic() - cached[1] <= TRACKED_VALID_S:
            status = cached[0]  # an empty file may have become a log, which the change feed does not report
            if status.size and revision_of(status) == node.cached_revision and not isinstance(status, GrowingStatus):
                return status
        return self._prefetcher.status(node)

    def use_prefetched(self, content: Content, *, may_wait: bool) -> None:
        """With `nocto`, give a content the reader that was prefetched for it, if any."""
        if self._prefetcher is not None and not content.is_located:
            content.set_reader(self._prefetcher.reader(content.node, may_wait=may_wait))

    def layout(self, node: Node) -> Layout | None:
        """Return the extents of a file that is about to be emptied, or None if one request cannot provide them."""
        asked_s, layout = time.monotonic(), self._client.layout(node.path)
        if layout is not None:
            self._nodes.cache(node, layout.status, asked_s)
        return layout

    def before_lock(self, handle: int, node: Node) -> None:
        """Prepare for a lock, after which the program must see what other clients have written."""
        self._confirm_pages(handle)
        self._stop_caching(node)

    def _stop_caching(self, node: Node) -> None:
        """Make the kernel fetch the attributes of an open file on each use.

        Invalidations cannot do that: one that arrives during a GETATTR makes the kernel discard the reply, and the read
        then stops at the old size.
        """
        was_cached, node.is_uncached = node.may_be_cached(), True
        if was_cached:
            self._notify(k.invalidate_inode(node.id, with_pages=False))

    def _begin_pages(self, content: Content, revision: Revision) -> bool:
        """Start using the page cache for a file, and prefill it with inline data. Return whether it has `revision`."""
        node = content.node
        with self._lock:  # a concurrent open could write, and the prefill would then overwrite that in the cache
            is_first, node.has_pages = not node.has_pages, True
            if not is_first or revision == NO_REVISION or revision != revision_of(content.status):
                return False
            node.cached_revision = revision
            self.use_prefetched(content, may_wait=False)
            if (data := content.inline_data(revision)) is not None:
                with contextlib.suppress(OSError):  # the kernel is short of memory, and will send a READ
                    self._notify(k.store(node.id, data))
            return True

    def acquire(
        self, node: Node, status: FileStatus | None = None, asked_s: float = NEVER, *, is_read: bool = False
    ) -> tuple[Content, FileStatus, Revision]:
        """Add a user to the content of a file; `release` removes it. A `status` that was valid at `asked_s` may save a
        request. Also return the current status, and the revision as `Content.update` returns it."""
        is_located = is_read
        while True:
            content, reader = self._contents.get(node), None
            if content is None and status is None:
                asked_s, reader = time.monotonic(), self._open_reader(node) if is_located else None
                status = self._names.status(node) if reader is None else reader.status
            with self._lock:
                if self._contents.get(node) is not content:  # opened or closed concurrently
                    status = None
                    continue
                if content is None:
                    assert status is not None, "fetched above"
                    if not may_open_at(asked_s, revision_of(status), node):
                        status, is_located = None, False
                        continue
                    content = self._contents[node] = Content(self._services, node, status, asked_s, reader)
                    content.user_count, node.is_open = 1, True
                    return content, status, revision_of(status)
                content.user_count += 1
            try:
                asked_s, status = time.monotonic(), content.refresh() if is_read else self._names.status(node)
                is_behind = revision_of(status) > revision_of(content.status)
                if (is_read or content.is_late) and is_behind and content.is_dirty:
                    # The dirty data pins an outdated base revision, which would break close-to-open consistency.
                    self._stop_caching(node)
                    status = content.refresh() if content.commit_quietly() else status
                revision = content.update(status, asked_s)
                if not content.is_stale:
                    return content, status, revision
            except BaseException as error:
                if not (content.is_stale and isinstance(error, errors.Conflict)):
                    self.release(content)
                    raise
            self.release(content)
            content.await_commit()  # the thread that has made it stale holds that lock until it is detached
            status = None

    def _detach(self, node: Node) -> None:
        """Leave a stale content to its handles, so that the next open starts from the restored file."""
        with self._lock:
            content = self._contents.get(node)
            if content is None or not content.is_stale:  # its last handle was closed meanwhile
                return
            for handle, file in tuple(self._files.items()):
                if file.content is content:
                    note = HandleNote(node.id, os.O_RDWR if file.is_writable else 0, content.status, is_stale=True)
                    file.slot, file.revision = self._handover.save_handle(handle, 0, note, file.slot), NO_REVISION
            del self._contents[node]
            node.is_open = node.is_uncached = False
            node.cached_revision = node.kernel_revision = node.committed_revision = NO_REVISION
        self._pages.drop(node)

    def _fail_rewriters(self, node: Node, error: errors.DfsError) -> None:
        """End the handles that write at offsets, because their next writes would mix with the old content."""
        with self._lock:
            content = self._contents[node]
            for handle, file in self._writers(content).items():
                if not file.is_appending:
                    file.refusal = error.message
                    note = HandleNote(node.id, os.O_RDWR, content.status, is_stale=True)
                    file.slot = self._handover.save_handle(handle, 0, note, file.slot)

    def _open_reader(self, node: Node) -> DfsFile:
        asked_s, reader = time.monotonic(), self._client.open_range(node.path, range(0))
        if reader.status.inode != node.inode:
            raise errors.Conflict(f"the snapshot of {node.name!r} has been replaced")
        self._nodes.cache(node, status_of(reader), asked_s)
        return reader

    # --- closing --------------------------------------------------------------------------------------------

    def release(self, content: Content) -> None:
        """Remove a user from a content. The last one commits it. If that fails, `commit_due` retries for as long as the
        file exists: an error of `close` may have reached nobody, as at the exit of a process."""
        node, may_commit = content.node, not self._is_closed  # `close` has already tried
        while True:
            with self._lock:
                if content.user_count > 1:
                    content.user_count -= 1
                    return
                if not content.is_dirty or not (may_commit or content.keep_for_retry()):
                    content.user_count = 0
                    if self._contents.get(node) is content:  # otherwise it is stale
                        node.is_open = node.is_uncached = False
                        del self._contents[node]
                    break
                if not may_commit:
                    self._nodes.hold(node)
                    self._retrying.add(content)
                    return
            may_commit = content.commit_quietly()  # other handles may be opened and closed meanwhile
        content.close()
        if self._prefetcher is not None:
            self._prefetcher.discard(node)

    def _release(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        with self._lock:  # `_detach` must not record the handle again
            file = self._files.pop(body[0], None)
            if file and file.content.described and (file.content.user_count == 1 or not self._writers(file.content)):
                file.content.described = None
        if file is not None:
            self._nodes.hold(file.node)  # a FORGET can overtake the commit, and a lookup must still find this node
            try:
                if file.is_flush_deferred and file.content.user_count > 1:  # the other descriptor was another handle's
                    file.content.commit_quietly()
                self.release(file.content)
                if file.is_writable:
                    file.content.record_close()
                self._handover.records.drop([file.slot])
            finally:
                self._nodes.forget(file.node.id, 1)
        return ()

    def _writers(self, content: Content) -> dict[int, OpenFile]:
        """Return the writable handles of a content. This visits all handles."""
        return {key: file for key, file in tuple(self._files.items()) if file.content is content and file.is_writable}

    def _is_writer_running(self, node: Node) -> bool:
        """Return whether the last writer of a file still has it open, or its container is still running."""
        if (content := self._contents.get(node)) is None:
            return False
        handle, session = content.last_writer
        return (handle in self._files or is_in_container(session)) if handle else bool(self._writers(content))

    def _flush(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        """Commit at close. `echo x > f` closes a descriptor before it writes, so its truncation waits for the data."""
        file = self.by_handle(body[0])
        if not file.is_writable:  # a reader neither waits for other handles' writes nor gets their errors
            return ()
        is_first, file.is_emptied = file.is_emptied, False
        is_only_emptied = is_first and not file.content.has_dirty_data and not file.content.is_stale
        holders = {header.pid} if is_only_emptied else set()
        if self._awaits_data(file.content):  # then the close of an inherited descriptor must not commit either
            holders = {header.pid, file.opener_pid}
        file.is_flush_deferred = any(_holds(pid, file.node) for pid in holders)
        if file.is_flush_deferred:  # RELEASE commits
            file.content.end_append(header.pid)
        else:
            file.commit(header)
        if self.may_change(file.node):
            self._metadata.closed(file.content)
        if file.content.user_count == 1:
            file.content.show_stored_ctime()
        return ()

    def _fsync(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        self.sync(self.by_handle(body[0]), header)
        return ()

    def sync(self, file: OpenFile, caller: k.Header) -> None:
        """Make a file durable, and with it all earlier deferred changes."""
        file.commit(caller)
        file.draft.record_sync()
        self._client.flush()
        if not file.has_written:  # a writer would take the error for that of its own data
            self.abandoned.report([file.node.inode], caller.unique & ~k.RESENT)

    def _fsync_directory(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        """With close=async, make all changes durable. Otherwise those of the namespace already are."""
        for content in tuple(self._contents.values()) if self._is_async else ():
            try:
                if not self._drop_if_deleted(content):
                    content.commit()
            except errors.DfsError as error:  # a refusal in another directory does not concern the caller
                is_refused = isinstance(error, errors.QuotaExceeded | errors.AccessDenied) or self._is_denied(content)
                if not is_refused or self._nodes[header.node] in content.node.lineage():
                    raise
        self._client.flush()
        if self._is_async:
            inodes = self.abandoned.inodes_below(self._nodes[header.node].shown_path)
            self.abandoned.report(inodes, header.unique & ~k.RESENT)
        return ()

    def commit_all(self) -> None:
        """Commit all dirty data; raise the first error."""
        for content in tuple(self._contents.values()):
            if not self._drop_if_deleted(content):
                content.commit()
        self._client.flush()
        self.copies.retry()

    def failed_paths(self) -> list[str]:
        """Return the cluster paths of the files whose last commit has failed."""
        failed = (content.node.shown_path for content in tuple(self._contents.values()) if content.has_failed)
        return sorted({*failed, *self.copies.unsent_paths(), *self._client.write_back.unsent_paths()})

    # --- locks ----------------------------------------------------------------------------------------------

    def has_failed_commits(self, scope: Scope) -> bool:
        """Return whether the file of a lock is dirty, or the last commit of a file that depends on it has failed."""
        has_failed = any(commit.scope.overlaps(scope) for commit in tuple(self._services.failed))
        return has_failed or any(content.is_dirty for content in self._contents_of(scope.inode or 0))

    def commit_inode(self, inode: int) -> None:
        """Try to commit a file."""
        for content in self._contents_of(inode):
            content.commit_quietly()

    def _contents_of(self, inode: int) -> list[Content]:
        node = self._nodes.by_number(inode)
        content = None if node is None else self._contents.get(node)
        return [] if content is None else [content]

    def discard_dirty(self, lost: list[Scope], is_protected: Protects, error: errors.DfsError) -> None:
        """Discard the dirty data of files with lost locks, and of the other files that depend on those locks unless
        they were closed without an error."""
        inodes = {scope.inode for scope in lost}
        still_open = {file.content for file in tuple(self._files.values())}
        for content in tuple(self._contents.values()):
            is_reportable = content in still_open or content.is_failure_reported
            if content.node.inode in inodes or (is_reportable and any(is_protected(it, content.scope) for it in lost)):
                content.discard(error)

    # --- handles --------------------------------------------------------------------------------------------

    def find(self, handle: int) -> OpenFile | None:
        """Return an open file, or None if the handle is not one of a regular file."""
        return self._files.get(handle)

    def by_handle(self, handle: int) -> OpenFile:
        """Return the open file of a request; raise EBADF if there is none."""
        file = self._files.get(handle)
        if file is None:
            raise os_error(errno.EBADF)
        if file.refusal:
            raise errors.QuotaExceeded(file.refusal)
        if file.revision != NO_REVISION:
            self._confirm_pages(handle)
        return file

    def _confirm_pages(self, handle: int) -> None:
        """Record that the kernel uses a handle, which proves that it has dropped the pages from before that open."""
        file = self._files.get(handle)
        if file is not None and file.revision != NO_REVISION:
            revision, file.revision = file.revision, NO_REVISION
            if revision == revision_of(file.content.status):
                file.node.cached_revision = revision

    def may_change(self, node: Node) -> bool:
        """Return whether the access key may set the attributes of a file, and change its stored bytes."""
        return self._grants.has(node, KeyRights.WRITE)

    def require_permitted(self, content: Content, offset: int | None = None) -> None:
        """Refuse a change at `offset`, or an append, that the masters would deny. Its data would stay dirty."""
        if not self.may_change(content.node):
            is_append = offset is None or offset >= content.size
            self._grants.require(content.node, KeyRights.APPEND if is_append else KeyRights.WRITE)

    # --- attributes -----------------------------------------------------------------------------------------

    def set_attributes(self, node: Node, new: NewAttributes) -> None:
        """Change the attributes of any node, in order with its other changes."""
        if (content := self._contents.get(node)) is None:
            send_attributes(self._client, self._nodes, node, new)
        elif not self.may_change(node) or self._grants.owners.gives_away(new):
            # Sent with data, a change that the key may not make would fail the commit, or be ignored.
            content.commit()
            content.update(send_attributes(self._client, self._nodes, node, new), is_own=True)
        else:
            content.set_attributes(new)

    def set_object_metadata(self, node: Node, value: bytes | None, flags: int = 0) -> None:
        """Set the portable S3 metadata of a node, or remove it if `value` is None."""
        # The masters would refuse a value only after the file has been read.
        if node.is_in_snapshot:
            raise os_error(errno.EROFS)
        if value is not None:
            self._grants.require(node, KeyRights.WRITE)
        content = self._contents.get(node)
        if not self._metadata.set(node, content, value, flags):
            self.set_attributes(node, NewAttributes(xattrs=((PORTABLE_XATTR, value),), xattr_flags=flags))
        if content is None:
            return
        with self._lock:  # a successor takes a pending value from the records of the handles
            if not (files := self._writers(content)):
                content.described = None
            for handle, file in files.items():
                mode = os.O_RDWR | (os.O_APPEND if file.is_appending else 0) | (os.O_DIRECT if file.is_direct else 0)
                status, writers = content.described or content.status, content.writers.ids
                note = HandleNote(node.id, mode, status, writers=writers, is_stale=content.is_stale)
                file.slot = self._handover.save_handle(handle, 0, note, file.slot)

    def drop_privileges(self, caller: k.Header, node: Node, *, unless_capable: bool = False) -> None:
        """Clear the set-id bits of a file before `caller` changes its data.

        `unless_capable`: the kernel has not checked for CAP_FSETID, which preserves them.
        """
        content = self._contents.get(node)
        status = self._names.status(node) if content is None else content.dirty_status() or content.status
        if not status.mode & SET_IDS or (unless_capable and has_capability(caller, CAP_FSETID)):
            return
        if content is not None and without_privileges(caller, status) != status.mode:
            status = self._names.fetched(node)  # the other bits of a cached mode would undo another client's chmod
        if (mode := without_privileges(caller, status)) != status.mode:
            with self._handover.calls.unrecorded():
                self.set_attributes(node, NewAttributes(mode=mode & PERMISSIONS))
            self._notify(k.invalidate_inode(node.id, with_pages=False))

    # --- background work ------------------------------------------------------------------------------------

    def commit_due(self) -> None:
        """Start background commits of old dirty data, revalidate stale open files, and close idle appenders."""
        now_s, contents = time.monotonic(), tuple(self._contents.values())
        self._pages.follow(contents)
        tasks: dict[object, Callable[[], object]] = {self._appenders: self._appenders.close_idle}
        due = [content for content in contents if content.is_due(now_s) and not self._awaits_data(content)]
        tasks |= {content: partial(self._commit_late, content) for content in due}
        if self.copies.is_due(now_s):
            tasks[self.copies] = self.copies.retry_quietly
        for content in tuple(self._retrying):
            if not content.is_dirty:
                self._retrying.remove(content)
                self._background.submit(self._put_held, content)
        for key, task in tasks.items():
            if key not in self._queued:
                self._queued.add(key)
                self._background.submit(self._run, key, task)

    def _awaits_data(self, content: Content) -> bool:
        """Return whether a truncation must wait for its data, because the cluster may refuse that."""
        return content.is_only_emptied and self.refusals.may_lack_room(content.node) and bool(self._writers(content))

    def _retry(self, node: Node) -> None:
        if (content := self._contents.get(node)) is not None and not self._drop_if_deleted(content):
            content.retry()

    def _commit_late(self, content: Content) -> None:
        if not self._drop_if_deleted(content):
            content.commit_quietly()

    def _drop_if_deleted(self, content: Content) -> bool:
        """Discard the data of a closed file that could not be committed, once the file has lost its last name."""
        if content not in self._retrying or content.user_count > 1:
            return False
        try:
            is_deleted = not self._names.status(content.node).link_count
        except GONE:
            try:
                content.check_lost()  # the user has not deleted such a file, so its data is saved
                self._grants.refresh()
            except errors.DfsError:
                return False
            is_deleted = not (content.is_stale or self._is_denied(content))
        except errors.DfsError:
            return False
        if is_deleted := is_deleted and content.user_count == 1:
            content.discard(errors.Conflict("the file was deleted before its changes could be committed"))
            self.abandoned.forget(content.node.inode)
        return is_deleted

    def _is_denied(self, content: Content) -> bool:
        """Return whether the key has lost its rights to a file. Without any, the masters report it as deleted."""
        return not self._grants.has(content.node, KeyRights.APPEND)

    def _put_held(self, content: Content) -> None:
        self.release(content)
        self._nodes.forget(content.node.id, 1)

    def _run(self, key: object, task: Callable[[], object]) -> None:
        try:
            if not self._is_closed:
                task()
        finally:  # only now, so that a file whose commit hangs takes one thread
            self._queued.discard(key)

    def close(self) -> None:
        """Commit the dirty data after the unmount, and keep what fails. No attempt starts after `SHUTDOWN_S`."""
        until_s = time.monotonic() + SHUTDOWN_S

        def commit(content: Content) -> None:
            if content.is_dirty and time.monotonic() < until_s:
                content.commit_quietly()

        wait([self._background.submit(commit, content) for content in tuple(self._contents.values())])
        self._is_closed = True
        for handle in tuple(self._files):
            if (file := self._files.pop(handle, None)) is not None:
                self.release(file.content)
        self._pages.close()
        self._background.shutdown()
        for content in tuple(self._retrying):
            if content.is_dirty and time.monotonic() < until_s:
                self._drop_if_deleted(content)
        if time.monotonic() < until_s:
            self.copies.retry_quietly()
        self._appenders.close_idle(0.0)
