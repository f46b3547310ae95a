"""The table of open files: their handles, and the content that all handles of a file share.

Each open file description has a handle (`OpenFile`). Each open file has one `Content`, which holds its dirty data and
counts its *users*: the handles, and operations such as a truncation by path. `acquire` adds a user and `release`
removes one. The last user commits the content. If that fails, the content stays in the table, and
dfs.mount.handlers.background_commits retries.

A content becomes *stale* if the revision under its changes no longer exists, as after a restore of the masters from a
backup. Its handles then fail, and it leaves the table, so that the next open gets a new one.

Each handle has a record in the handover state, from which the next daemon rebuilds the table. The requests themselves
are handled by the modules `opening`, `file_io` and `closing`. dfs.mount.handlers defines the other terms.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final

from dfs import errors
from dfs.client.read.open_file import DfsFile
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.freshness import NEVER, may_open_at
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.abandoned import AbandonedFiles
from dfs.mount.commit.appenders import Appenders
from dfs.mount.commit.calls.committer import Committer
from dfs.mount.commit.copies import Copies
from dfs.mount.commit.refusals import Refusals
from dfs.mount.commit.services import Pods, Services
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.data.page_cache import PageFollower
from dfs.mount.data.prefetch import Prefetcher
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_in_container
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.background_commits import BackgroundCommits
from dfs.mount.handlers.handler import Notify, os_error
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import HandleNote
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandoverState
from dfs.mount.layout import Layout
from dfs.mount.remote.client import MountClient, status_of
from dfs.mount.remote.drafts import Draft
from dfs.mount.remote.fencing import Protects, Scope
from dfs.mount.status import NO_REVISION, Revision, revision_of
from dfs.net.messages import KeyRights
from dfs.net.parts import FileStatus

COMMITTERS: Final = 4  # threads for background commits
SHUTDOWN_S: Final = 20.0  # after an unmount, the time within which the commits of open files may start


class OpenFiles:
    """Thread-safe."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        contents: dict[Node, Content],
        *,
        grants: MountGrants,
        metadata: ObjectMetadata,
        chunk_size: int,
        memory: Memory,
        notify: Notify,
        handover: HandoverState,
        has_close_to_open: bool,
        pods: Pods,
    ) -> None:
        """Other classes read `contents`, but only this one modifies it.

        `has_close_to_open`: every open asks the masters for the current revision.
        """
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._grants = grants
        self._metadata = metadata
        self._notify = notify
        self._handover = handover
        self._lock = threading.Lock()  # guards `_contents` and the user counts
        self._contents = contents
        self._files: dict[int, OpenFile] = {}  # by handle

        self.prefetcher = None if has_close_to_open else Prefetcher(client, nodes)
        self._background = ThreadPoolExecutor(COMMITTERS, "dfs-mount-commit")
        self._appenders = Appenders(client, chunk_size)
        self.abandoned = AbandonedFiles(handover, nodes)
        self.committer = Committer(client)
        self.copies = Copies(
            client=client,
            committer=self.committer,
            nodes=nodes,
            handover=handover,
            memory=memory,
            chunk_size=chunk_size,
        )
        self.refusals = Refusals(client, memory, self._retry)
        self._pages = PageFollower(nodes.freshness, notify)
        self._services = Services(
            client=client,
            committer=self.committer,
            nodes=nodes,
            handover=handover,
            memory=memory,
            appenders=self._appenders,
            abandoned=self.abandoned,
            copies=self.copies,
            background=self._background,
            chunk_size=chunk_size,
            on_stale=self._detach,
            on_new_attributes=lambda node: notify(k.invalidate_inode(node.id, with_pages=False)),
            on_new_content=self._pages.drop,
            on_cancelled=self._fail_rewriters,
            has_writers=self._has_writers,
            is_writer_running=self._is_writer_running,
            pods=pods,
            refusals=self.refusals,
        )
        self.background_commits = BackgroundCommits(
            self._services, statuses, grants, release=self.release, writers=self._writers
        )

    def restore(self, handles: Iterable[tuple[Node, Record, HandleNote]]) -> None:
        """Continue with the handles and the dirty data of the previous daemon."""
        recovered = self._handover.files()  # `_resume` removes those that it has used
        for node, record, note in handles:
            self._restore_handle(node, record, note, recovered)
        without_handle = []  # files that were being truncated by path, or closed
        for node_id, recovered_file in tuple(recovered.items()):
            if (closed := self._nodes.get(node_id)) is not None:
                content = self._resume(closed, recovered_file.state.status, recovered)
                without_handle.append(content)

        # Forget the recorded calls of the commits that no file will resume.
        running = {content.commit_key for content in self._contents.values()}
        calls = self._handover.calls
        calls.forget(key for key in calls.keys - running if key & COMMIT)
        for content in without_handle:
            content.user_count = 1
            self._nodes.hold(content.node)
            self.background_commits.release_later(content)

    def _restore_handle(
        self, node: Node, record: Record, note: HandleNote, recovered: dict[int, RecoveredFile]
    ) -> None:
        assert note.status is not None, "a directory handle"
        if note.is_stale:
            content = Content(self._services, node, note.status, NEVER)
            content.resume_stale()
        else:
            content = self._contents.get(node) or self._resume(node, note.status, recovered)
        content.resume_writers(note.writers)
        content.take_in(note.status)
        content.user_count += 1
        if note.flags & os.O_APPEND:
            content.is_appended = True
        if note.flags & os.O_ACCMODE != os.O_RDONLY:
            content.is_writable = True
            self._metadata.opened(content, note.status)  # the first of these statuses that has S3 metadata counts
            self._metadata.opened(content, content.status)
        file = OpenFile(content, note.flags, record.slot, Draft())
        file.has_written = file.is_writable  # it may have written under the previous daemon
        self._files[record.key] = file

    def _resume(self, node: Node, status: FileStatus, recovered: dict[int, RecoveredFile]) -> Content:
        """Add the content of a file to the table, with the dirty data that the previous daemon has left."""
        content = Content(self._services, node, status, NEVER)
        self._contents[node] = content
        node.is_open = True
        if (recovered_file := recovered.pop(node.id, None)) is not None:
            content.resume(recovered_file)
        return content

    # --- contents -------------------------------------------------------------------------------------------

    def acquire(
        self, node: Node, status: FileStatus | None = None, asked_s: float = NEVER, *, is_read: bool = False
    ) -> tuple[Content, FileStatus, Revision]:
        """Add a user to the content of a file; `release` removes it.

        Return the content, the current status, and its revision, or `NO_REVISION` if the file has uncommitted changes.
        A `status` that was valid at `asked_s` may save a request. `is_read`: the user will read, so the request also
        locates the data.

        Requests are made without the lock. The loop starts again if the file was opened, closed or committed meanwhile,
        or if its content turns out to be stale.
        """
        wants_reader = is_read
        while True:
            content = self._contents.get(node)
            reader = None
            if content is None and status is None:
                asked_s = time.monotonic()
                reader = self._open_reader(node) if wants_reader else None
                status = self._statuses.fetch(node) if reader is None else reader.status
            with self._lock:
                if self._contents.get(node) is not content:  # opened or closed concurrently
                    status = None
                    continue
                if content is None:
                    assert status is not None, "fetched above"
                    revision = revision_of(status)
                    if not may_open_at(asked_s, revision, node):  # the status predates a change by this mount
                        status = None
                        wants_reader = False
                        continue
                    content = Content(self._services, node, status, asked_s, reader)
                    self._contents[node] = content
                    content.user_count = 1
                    node.is_open = True
                    return content, status, revision
                content.user_count += 1
            # The file was open already.
            try:
                status, revision = self._revalidate(content, is_read=is_read)
                if not content.is_stale:
                    return content, status, revision
            except BaseException as error:
                has_become_stale = content.is_stale and isinstance(error, errors.Conflict)
                if not has_become_stale:
                    self.release(content)
                    raise
            self.release(content)
            content.await_commit()  # the thread that has made it stale holds the commit's lock until it is detached
            status = None

    def _revalidate(self, content: Content, *, is_read: bool) -> tuple[FileStatus, Revision]:
        """Fetch the status of an open file for a new user. Return it, and the result of `Content.update`."""
        asked_s = time.monotonic()
        status = content.refresh() if is_read else self._statuses.fetch(content.node)
        is_behind = revision_of(status) > revision_of(content.status)
        if (is_read or content.is_late) and is_behind and content.is_dirty:
            # Another client has committed, but the dirty data may keep the content at the older revision, which the new
            # user must not see. `is_late`: that data is left from a closed file whose commit has failed.
            self.stop_caching(content.node)
            if content.commit_quietly():
                status = content.refresh()
        return status, content.update(status, asked_s)

    def _open_reader(self, node: Node) -> DfsFile:
        asked_s = time.monotonic()
        reader = self._client.open_range(node.path, range(0))
        if reader.status.inode != node.inode:
            raise errors.Conflict(f"the snapshot of {node.name!r} has been replaced")
        self._nodes.cache(node, status_of(reader), asked_s)
        return reader

    def layout(self, node: Node) -> Layout | None:
        """Return the extents of a file that is about to be emptied, or None if one request cannot provide them."""
        asked_s = time.monotonic()
        layout = self._client.layout(node.path)
        if layout is not None:
            self._nodes.cache(node, layout.status, asked_s)
        return layout

    def release(self, content: Content) -> None:
        """Remove a user from a content. The last one commits it.

        If that fails, the commit is retried in the background for as long as the file exists. The data is not dropped,
        because the error of close(2) may have reached nobody, as at the exit of a process.
        """
        node = content.node
        # False once a commit has failed here, or after the unmount, when `close` has already tried one.
        may_commit = not self.background_commits.is_stopped
        while True:
            with self._lock:
                if content.user_count > 1:
                    content.user_count -= 1
                    return
                # `keep_for_retry` declines a mere truncation whose failure the program has been told of.
                needs_commit = content.is_dirty and (may_commit or content.keep_for_retry())
                if not needs_commit:
                    content.user_count = 0
                    if self._contents.get(node) is content:  # otherwise it is stale
                        node.is_open = False
                        node.is_uncached = False
                        del self._contents[node]
                    break
                if not may_commit:  # the retries take the place of this user
                    self._nodes.hold(node)
                    self.background_commits.retrying.add(content)
                    return
            may_commit = content.commit_quietly()  # other handles may be opened and closed meanwhile
        content.close()
        if self.prefetcher is not None:
            self.prefetcher.discard(node)

    def _detach(self, node: Node) -> None:
        """Leave a stale content to its handles, so that the next open starts from the restored file."""
        with self._lock:
            content = self._contents.get(node)
            if content is None or not content.is_stale:  # its last handle was closed meanwhile
                return
            for handle, file in tuple(self._files.items()):
                if file.content is content:
                    flags = os.O_RDWR if file.is_writable else os.O_RDONLY
                    self._replace_record(handle, file, HandleNote(node.id, flags, content.status, is_stale=True))
                    file.revision = NO_REVISION
            del self._contents[node]
            node.is_open = False
            node.is_uncached = False
            node.cached_revision = NO_REVISION
            node.kernel_revision = NO_REVISION
            node.committed_revision = NO_REVISION
        self._pages.drop(node)

    def may_change(self, node: Node) -> bool:
        """Return whether the access key may set the attributes of a file, and change its stored bytes."""
        return self._grants.has(node, KeyRights.WRITE)

    def require_permitted(self, content: Content, offset: int | None = None) -> None:
        """Refuse a change at `offset`, or an append, that the masters would deny. Its data would stay dirty."""
        if not self.may_change(content.node):
            is_append = offset is None or offset >= content.size
            self._grants.require(content.node, KeyRights.APPEND if is_append else KeyRights.WRITE)

    # --- handles --------------------------------------------------------------------------------------------

    def add_handle(self, opener: k.Header, content: Content, flags: int, draft: Draft, revision: Revision) -> int:
        """Add a handle for a content that the caller has acquired, and return it. See `OpenFile.revision`."""
        handle = self._handover.new_handle()
        note = HandleNote(content.node.id, flags, content.status, writers=content.writers.ids)
        slot = self._handover.save_handle(handle, opener.unique, note)
        file = OpenFile(content, flags, slot, draft, revision)
        file.opener_pid = opener.pid
        self._files[handle] = file
        return handle

    def remove_handle(self, handle: int) -> OpenFile | None:
        """Remove and return an open file, if it exists. The caller releases its content and drops its record."""
        with self._lock:  # `_detach` must not record the handle again
            file = self._files.pop(handle, None)
            if file is None:
                return None
            content = file.content
            # `described` keeps the file's S3 metadata while it is being written, so it ends with the last writer.
            if content.described and (content.user_count == 1 or not self._writers(content)):
                content.described = None
            return file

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

    def record_metadata(self, content: Content) -> None:
        """Save the pending S3 metadata of a file in the records of its writers, where the next daemon finds it."""
        with self._lock:
            writers = self._writers(content)
            if not writers:
                content.described = None
            for handle, file in writers.items():
                flags = os.O_RDWR
                if file.is_appending:
                    flags |= os.O_APPEND
                if file.is_direct:
                    flags |= os.O_DIRECT
                note = HandleNote(
                    node=content.node.id,
                    flags=flags,
                    status=content.described or content.status,
                    writers=content.writers.ids,
                    is_stale=content.is_stale,
                )
                self._replace_record(handle, file, note)

    def _fail_rewriters(self, node: Node, error: errors.DfsError) -> None:
        """Make a file's writable handles fail, because a full quota has cancelled its rewrite.

        The file keeps its old content, with which further writes at offsets would mix. Appending handles stay usable.
        """
        with self._lock:
            content = self._contents[node]
            for handle, file in self._writers(content).items():
                if not file.is_appending:
                    file.refusal = error.message
                    self._replace_record(handle, file, HandleNote(node.id, os.O_RDWR, content.status, is_stale=True))

    def _replace_record(self, handle: int, file: OpenFile, note: HandleNote) -> None:
        assert self._lock.locked()
        file.slot = self._handover.save_handle(handle, 0, note, file.slot)  # 0: its OPEN has been answered

    def _writers(self, content: Content) -> dict[int, OpenFile]:
        """Return the writable handles of a content. This visits all handles."""
        files = tuple(self._files.items())
        return {handle: file for handle, file in files if file.content is content and file.is_writable}

    def _has_writers(self, node: Node) -> bool:
        content = self._contents.get(node)
        return content is not None and bool(self._writers(content))

    def _is_writer_running(self, node: Node) -> bool:
        """Return whether the last writer of a file still has it open, or its container is still running."""
        content = self._contents.get(node)
        if content is None:
            return False
        handle, session = content.last_writer
        if not handle:  # this daemon has received no write
            return bool(self._writers(content))
        return handle in self._files or is_in_container(session)

    # --- the kernel's caches --------------------------------------------------------------------------------

    def begin_pages(self, content: Content, revision: Revision) -> bool:
        """Start using the page cache for a file, and prefill it with inline data. Return whether it has `revision`."""
        node = content.node
        with self._lock:  # a concurrent open could write, and the prefill would then overwrite that in the cache
            if node.has_pages:
                return False
            node.has_pages = True
            if revision == NO_REVISION or revision != revision_of(content.status):
                return False
            node.cached_revision = revision
            self.use_prefetched(content, may_wait=False)
            if (data := content.inline_data(revision)) is not None:
                with contextlib.suppress(OSError):  # the kernel is short of memory, and will send a READ
                    self._notify(k.store(node.id, data))
            return True

    def use_prefetched(self, content: Content, *, may_wait: bool) -> None:
        """With `nocto`, give a content the reader that was prefetched for it, if any."""
        if self.prefetcher is not None and not content.is_located:
            content.set_reader(self.prefetcher.reader(content.node, may_wait=may_wait))

    def _confirm_pages(self, handle: int) -> None:
        """Record that the kernel uses a handle, which proves that it has dropped the pages from before that open."""
        file = self._files.get(handle)
        if file is None or file.revision == NO_REVISION:
            return
        revision = file.revision
        file.revision = NO_REVISION
        if revision == revision_of(file.content.status):
            file.node.cached_revision = revision

    def stop_caching(self, node: Node) -> None:
        """Make the kernel fetch the attributes of an open file on each use.

        Invalidations cannot do that: one that arrives during a GETATTR makes the kernel discard the reply, and the read
        then stops at the old size.
        """
        was_cached = node.may_be_cached()
        node.is_uncached = True
        if was_cached:
            self._notify(k.invalidate_inode(node.id, with_pages=False))

    # --- locks ----------------------------------------------------------------------------------------------

    def before_lock(self, handle: int, node: Node) -> None:
        """Prepare for a lock, after which the program must see what other clients have written."""
        self._confirm_pages(handle)
        self.stop_caching(node)

    def has_failed_commits(self, scope: Scope) -> bool:
        """Return whether the file of a lock is dirty, or the last commit of a file that depends on it has failed.

        This method, `commit_inode` and `discard_dirty` implement `DirtyFiles` of dfs.mount.remote.fencing.
        """
        if any(commit.scope.overlaps(scope) for commit in tuple(self._services.failed)):
            return True
        content = self._content_of(scope.inode or 0)
        return content is not None and content.is_dirty

    def commit_inode(self, inode: int) -> None:
        """Try to commit a file."""
        if (content := self._content_of(inode)) is not None:
            content.commit_quietly()

    def _content_of(self, inode: int) -> Content | None:
        node = self._nodes.by_number(inode)
        return None if node is None else self._contents.get(node)

    def discard_dirty(self, lost: list[Scope], is_protected: Protects, error: errors.DfsError) -> None:
        """Discard the dirty data that may have been written under locks which the masters have given to another client.

        `DelegatingHolder._discard` calls this, not when the loss is noticed, but once the programs have released the
        lost locks: from `OrdinaryLocks.remove` at the last unlock of a file, or from `LockDelegate._start_over` when no
        lock is left under the revoked delegations. Until then, the masters reject the commits that depend on the locks.
        Afterwards they would accept such a commit, which could overwrite the next holder's data.

        The data of a locked file is always discarded. That of another file which depends on a lock (`is_protected`) is
        kept if the file was closed without an error, because no program could be told of the loss.
        """
        inodes = {scope.inode for scope in lost}
        still_open = {file.content for file in tuple(self._files.values())}
        for content in tuple(self._contents.values()):
            if content.node.inode in inodes:
                content.discard(error)
                continue
            is_reportable = content in still_open or content.is_failure_reported
            if is_reportable and any(is_protected(scope, content.scope) for scope in lost):
                content.discard(error)

    # --- committing all files -------------------------------------------------------------------------------

    def commit_due(self) -> None:
        """Revalidate the pages of open files, and start the background commits that are due."""
        now_s = time.monotonic()
        contents = tuple(self._contents.values())
        self._pages.follow(contents)
        self.background_commits.start_due(contents, now_s)

    def commit_all(self) -> None:
        """Commit all dirty data; raise the first error."""
        for content in tuple(self._contents.values()):
            if not self.background_commits.drop_if_deleted(content):
                content.commit()
        self._client.flush()
        self.copies.retry()

    def _retry(self, node: Node) -> None:
        """Retry the commit of a file that the cluster has refused for lack of room."""
        content = self._contents.get(node)
        if content is not None and not self.background_commits.drop_if_deleted(content):
            content.retry()

    def failed_paths(self) -> list[str]:
        """Return the cluster paths of the files whose last commit has failed."""
        failed = [content.node.shown_path for content in tuple(self._contents.values()) if content.has_failed]
        return sorted({*failed, *self.copies.unsent_paths(), *self._client.write_back.unsent_paths()})

    def close(self) -> None:
        """Commit the dirty data after the unmount, and keep what fails. No attempt starts after `SHUTDOWN_S`."""
        until_s = time.monotonic() + SHUTDOWN_S

        def commit(content: Content) -> None:
            if content.is_dirty and time.monotonic() < until_s:
                content.commit_quietly()

        wait([self._background.submit(commit, content) for content in tuple(self._contents.values())])
        self.background_commits.is_stopped = True
        for handle in tuple(self._files):
            if (file := self._files.pop(handle, None)) is not None:
                self.release(file.content)
        self._pages.close()
        self._background.shutdown()
        for content in tuple(self.background_commits.retrying):
            if content.is_dirty and time.monotonic() < until_s:
                self.background_commits.drop_if_deleted(content)
        if time.monotonic() < until_s:
            self.copies.retry_quietly()
        self._appenders.close_idle(idle_s=0.0)
