"""The table of the contents of open files, and the counting of their users.

Each open file has one `Content`, which holds its dirty data. Its *users* are the file's handles, and operations such as
a truncation by path. `acquire` adds a user, and creates the content for the first. `release` removes one, and the last
user commits the content. If that fails, dfs.mount.handlers.background_commits becomes a user and retries.

A content becomes *stale* if the revision under its changes no longer exists, as after a restore of the masters from a
backup. Its handles then fail, and `detach` takes it out of the table, so that the next open gets a new one.

The table and the user counts change only under the lock of dfs.mount.handlers.open_files, or before the first request.
The masters are asked without that lock, so `acquire` and `release` check the state again after each such call.
"""

import threading
import time
from enum import Enum, auto

from dfs import errors
from dfs.client.read.open_file import DfsFile
from dfs.mount.cache.freshness import NEVER, may_open_at
from dfs.mount.cache.nodes import Node
from dfs.mount.commit.services import Services
from dfs.mount.data.content import Content
from dfs.mount.data.prefetch import Prefetcher
from dfs.mount.handlers.background_commits import BackgroundCommits
from dfs.mount.handlers.kernel_caches import KernelCaches
from dfs.mount.handlers.open_handles import OpenHandles
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.handover.calls import COMMIT
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import HandleNote
from dfs.mount.remote.client import status_of
from dfs.mount.status import NO_REVISION, Revision, revision_of
from dfs.net.parts import FileStatus

type Acquired = tuple[Content, FileStatus, Revision]  # see `OpenContents.acquire`


class _Restart(Enum):
    """Why an attempt to add a user has failed, and must be repeated."""

    TABLE_CHANGED = auto()  # another thread has opened or closed the file, or its content has become stale
    STATUS_OUTDATED = auto()  # the status predates a change by this mount


class _Removal(Enum):
    """The result of an attempt to remove a user."""

    STILL_USED = auto()  # it is removed; other users remain, or the background commits have taken its place
    UNUSED = auto()  # it is removed, and was the last
    NEEDS_COMMIT = auto()  # it is not removed, because it is the last and the content is dirty


class OpenContents:
    """Creates the content of a file for its first user, and closes it after the last. Thread-safe."""

    def __init__(
        self,
        contents: dict[Node, Content],
        lock: threading.Lock,
        services: Services,
        *,
        statuses: Statuses,
        handles: OpenHandles,
        caches: KernelCaches,
        background_commits: BackgroundCommits,
        prefetcher: Prefetcher | None,
    ) -> None:
        """`contents` is the table. Other classes read it, but only this one modifies it."""
        self._contents = contents
        self._lock = lock
        self._services = services
        self._client = services.client
        self._nodes = services.nodes
        self._statuses = statuses
        self._handles = handles
        self._caches = caches
        self._background_commits = background_commits
        self._prefetcher = prefetcher

    # --- adding a user --------------------------------------------------------------------------------------

    def acquire(
        self, node: Node, status: FileStatus | None = None, asked_s: float = NEVER, *, will_read: bool = False
    ) -> Acquired:
        """Add a user to the content of a file; `release` removes it.

        Return the content, the current status, and its revision, or `NO_REVISION` if the file has uncommitted changes.
        A `status` that was valid at `asked_s` may save a request. With `will_read`, the request also locates the data.
        """
        wants_reader = will_read
        while True:
            content = self._contents.get(node)
            if content is None:
                result = self._add_first_user(node, status, asked_s, wants_reader=wants_reader)
            else:
                result = self._add_further_user(content, will_read=will_read)
            if not isinstance(result, _Restart):
                return result
            status = None  # the next attempt asks the masters
            if result is _Restart.STATUS_OUTDATED:
                # After a restore from a backup, every status looks outdated until `Statuses.fetch` has accepted the
                # older revision. `_open_reader` does not do that, so this loop would never end with it.
                wants_reader = False

    def _add_first_user(
        self, node: Node, status: FileStatus | None, asked_s: float, *, wants_reader: bool
    ) -> Acquired | _Restart:
        """Create the content of a file that is not open. Fetch its status unless one is given."""
        reader = None
        if status is None:
            asked_s = time.monotonic()
            reader = self._open_reader(node) if wants_reader else None
            status = self._statuses.fetch(node) if reader is None else reader.status
        revision = revision_of(status)
        with self._lock:
            if node in self._contents:
                return _Restart.TABLE_CHANGED
            if not may_open_at(asked_s, revision, node):
                return _Restart.STATUS_OUTDATED
            content = Content(self._services, node, status, asked_s, reader)
            self._contents[node] = content
            content.user_count = 1
            node.is_open = True
            return content, status, revision

    def _open_reader(self, node: Node) -> DfsFile:
        """Fetch the status of a file together with the location of its data."""
        asked_s = time.monotonic()
        reader = self._client.open_range(node.path, range(0))
        if reader.status.inode != node.inode:  # possible only in a snapshot, where nodes are addressed by name
            raise errors.Conflict(f"the snapshot of {node.name!r} has been replaced")
        self._nodes.cache(node, status_of(reader), asked_s)
        return reader

    def _add_further_user(self, content: Content, *, will_read: bool) -> Acquired | _Restart:
        """Add a user to the content of an open file, and bring the content up to date."""
        with self._lock:
            if self._contents.get(content.node) is not content:
                return _Restart.TABLE_CHANGED
            content.user_count += 1
        try:
            status, revision = self._revalidate(content, will_read=will_read)
            if not content.is_stale:
                return content, status, revision
        except BaseException as error:
            has_become_stale = content.is_stale and isinstance(error, errors.Conflict)
            if not has_become_stale:
                self.release(content)
                raise

        # The content is stale. The thread that has found that out holds the commit's lock until it has called `detach`.
        self.release(content)
        content.await_commit()
        return _Restart.TABLE_CHANGED

    def _revalidate(self, content: Content, *, will_read: bool) -> tuple[FileStatus, Revision]:
        """Fetch the status of an open file for a new user. Return it, and the revision as `acquire` does."""
        asked_s = time.monotonic()
        status = content.locate_current() if will_read else self._statuses.fetch(content.node)
        is_behind = revision_of(status) > revision_of(content.status)
        if (will_read or content.is_late) and is_behind and content.is_dirty:
            # Another client has committed, but the dirty data may keep the content at the older revision, which the new
            # user must not see. `is_late`: that data is left from a closed file whose commit has failed.
            self._caches.stop_caching_attributes(content.node)
            if content.commit_quietly():
                status = content.locate_current()
        return status, content.update(status, asked_s)

    # --- removing a user ------------------------------------------------------------------------------------

    def release(self, content: Content) -> None:
        """Remove a user from a content. The last one commits it.

        If that fails, the commit is retried in the background for as long as the file exists. The data is not dropped,
        because the error of close(2) may have reached nobody, as at the exit of a process.
        """
        is_unmounted = self._background_commits.is_stopped  # then `OpenFiles.close` has already tried to commit
        removal = self._remove_user(content, may_commit=not is_unmounted)
        while removal is _Removal.NEEDS_COMMIT:  # during the commit, another handle may be opened, write and be closed
            has_failed = not content.commit_quietly()
            removal = self._remove_user(content, may_commit=not has_failed)
        if removal is _Removal.UNUSED:
            content.close()
            if self._prefetcher is not None:
                self._prefetcher.discard(content.node)

    def _remove_user(self, content: Content, *, may_commit: bool) -> _Removal:
        """Try to remove a user. Without `may_commit`, the last user leaves dirty data to the background commits."""
        with self._lock:
            if content.user_count > 1:
                content.user_count -= 1
                return _Removal.STILL_USED
            if content.is_dirty:
                if may_commit:
                    return _Removal.NEEDS_COMMIT
                # This call also records that the file is closed. It keeps the changes, unless they are only a
                # truncation whose failure was reported to the program.
                if content.keep_for_retry():
                    self._background_commits.retry_later(content)
                    return _Removal.STILL_USED
            content.user_count = 0
            node = content.node
            if self._contents.get(node) is content:  # otherwise it is stale, and already detached
                node.is_open = False
                node.is_uncached = False
                del self._contents[node]
            return _Removal.UNUSED

    def detach(self, node: Node) -> None:
        """Leave a stale content to its handles, so that the next open starts from the restored file."""
        with self._lock:
            content = self._contents.get(node)
            if content is None or not content.is_stale:  # its last handle was closed meanwhile
                return
            self._handles.mark_stale(content)
            del self._contents[node]
            node.is_open = False
            node.is_uncached = False
            # The revisions that the node remembers may be among the lost ones.
            node.cached_revision = NO_REVISION
            node.kernel_revision = NO_REVISION
            node.committed_revision = NO_REVISION
        self._caches.drop_pages(node)

    # --- continuing from the previous daemon ----------------------------------------------------------------

    def restore_user(self, node: Node, note: HandleNote, recovered: dict[int, RecoveredFile]) -> Content:
        """Return the content for a handle of the previous daemon, and count that handle as a user.

        `recovered` has the dirty data that the previous daemon has left, by node ID. An entry is removed when used.
        """
        assert note.status is not None, "a directory handle"
        if note.is_stale:  # as after `detach`, the content is not in the table
            content = Content(self._services, node, note.status, NEVER)
            content.resume_stale()
        else:
            content = self._contents.get(node) or self._resume(node, note.status, recovered)
        content.resume_writers(note.writers)
        content.update_unchecked(note.status)  # this handle may have been opened at a later revision than the others
        content.user_count += 1
        return content

    def finish_restore(self, recovered: dict[int, RecoveredFile]) -> None:
        """Start committing the dirty data that no handle has claimed: of closed files, and of truncations by path."""
        without_handle = []
        for node_id, recovered_file in tuple(recovered.items()):
            if (node := self._nodes.get(node_id)) is not None:
                content = self._resume(node, recovered_file.state.status, recovered)
                without_handle.append(content)

        # Before any commit starts, forget the recorded calls of the commits that no file will resume.
        running = {content.commit_key for content in self._contents.values()}
        calls = self._services.handover.calls
        calls.forget(key for key in calls.keys - running if key & COMMIT)

        for content in without_handle:  # `release_later` removes this user and this reference, and so commits
            content.user_count = 1
            self._nodes.hold(content.node)
            self._background_commits.release_later(content)

    def _resume(self, node: Node, status: FileStatus, recovered: dict[int, RecoveredFile]) -> Content:
        """Add the content of a file to the table, with the dirty data that the previous daemon has left."""
        content = Content(self._services, node, status, NEVER)
        self._contents[node] = content
        node.is_open = True
        if (recovered_file := recovered.pop(node.id, None)) is not None:
            content.resume(recovered_file)
        return content
