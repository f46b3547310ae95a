"""Assembles the parts that manage open files, and has the operations that span several parts or all files.

Each open file description has a *handle* (`OpenFile`). All handles of a file share one `Content`, which holds its dirty
data. The handlers in `opening`, `file_io` and `closing` reach the parts through these attributes of `OpenFiles`:

| Attribute | Module | Job |
| --- | --- | --- |
| `contents` | `open_contents` | Creates the content of a file for its first user, and closes it after the last. |
| `handles` | `open_handles` | Adds and removes handles, and records them for the next daemon. |
| `caches` | `kernel_caches` | Records which revision the kernel's pages of a file have. |
| `background_commits` | `background_commits` | Commits old dirty data, and retries for closed files. |
| `locked_files` | `locked_files` | Discards the dirty data that was written under a lost lock. |

The first three share one lock, and each says what it does under it. Their tables are read without the lock, so a loop
over one takes a copy first.

`OpenFiles` itself creates the `Services` that all commits share (dfs.mount.commit), finds and checks the file of a
request, and commits all files, as at the unmount. dfs.mount.handlers defines the other terms.
"""

import errno
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Final

from dfs import errors
from dfs.mount.buffers.memory import Memory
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
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.background_commits import BackgroundCommits
from dfs.mount.handlers.handler import Notify, os_error
from dfs.mount.handlers.kernel_caches import KernelCaches
from dfs.mount.handlers.locked_files import LockedFiles
from dfs.mount.handlers.open_contents import OpenContents
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.handlers.open_handles import OpenHandles
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.handover.formats import HandleNote
from dfs.mount.handover.records import Record
from dfs.mount.handover.state import HandoverState
from dfs.mount.layout import Layout
from dfs.mount.remote.client import MountClient
from dfs.mount.status import NO_REVISION
from dfs.net.messages import KeyRights

COMMITTERS: Final = 4  # threads for background commits
SHUTDOWN_S: Final = 20.0  # after an unmount, the time within which the commits of open files may start


class OpenFiles:
    """The open regular files of a mount. Thread-safe."""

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
        """`contents` is an empty table, which the parts fill and other handlers read.

        `has_close_to_open`: every open asks the masters for the current revision. It is false with `nocto`.
        """
        self._client = client
        self._nodes = nodes
        self._grants = grants
        self._handover = handover
        self._lock = threading.Lock()
        self._contents = contents
        self._files: dict[int, OpenFile] = {}  # by handle

        self.prefetcher = None if has_close_to_open else Prefetcher(client, nodes)
        self._pages = PageFollower(nodes.freshness, notify)
        self.handles = OpenHandles(self._files, contents, self._lock, metadata=metadata, handover=handover)
        self.caches = KernelCaches(self._lock, notify, self._pages, self.prefetcher)

        # What the commits of all files share
        self._background = ThreadPoolExecutor(COMMITTERS, "dfs-mount-commit")
        self._appenders = Appenders(client, chunk_size)
        self.abandoned = AbandonedFiles(handover, nodes)
        self.committer = Committer(client)
        self.copies = Copies(client, self.committer, nodes, handover, memory, chunk_size)
        self.refusals = Refusals(client, memory, self._retry_refused)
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
            on_stale=lambda node: self.contents.detach(node),  # noqa: PLW0108 - `contents` is created below
            on_new_attributes=lambda node: notify(k.invalidate_inode(node.id, with_pages=False)),
            on_new_content=self._pages.drop,
            on_cancelled=self.handles.fail_rewriters,
            has_writers=self.handles.has_writers,
            is_writer_running=self.handles.is_writer_running,
            pods=pods,
            refusals=self.refusals,
        )

        # The parts that commit
        self.locked_files = LockedFiles(self._files, contents, self._services)
        self.background_commits = BackgroundCommits(
            self._services,
            statuses,
            grants,
            release=lambda content: self.contents.release(content),  # noqa: PLW0108 - as for `on_stale`
            writers=self.handles.writers,
        )
        self.contents: OpenContents = OpenContents(
            contents,
            self._lock,
            self._services,
            statuses=statuses,
            handles=self.handles,
            caches=self.caches,
            background_commits=self.background_commits,
            prefetcher=self.prefetcher,
        )

    def restore(self, handles: Iterable[tuple[Node, Record, HandleNote]]) -> None:
        """Continue with the handles and the dirty data of the previous daemon."""
        recovered = self._handover.files()
        for node, record, note in handles:
            content = self.contents.restore_user(node, note, recovered)
            self.handles.restore(record, note, content)
        self.contents.finish_restore(recovered)

    # --- the file of a request ------------------------------------------------------------------------------

    def find(self, handle: int) -> OpenFile | None:
        """Return an open file, or None if the handle is not one of a regular file."""
        return self._files.get(handle)

    def by_handle(self, handle: int) -> OpenFile:
        """Return the open file of a request, and record that the kernel uses the handle.

        Raise EBADF if there is none, and `QuotaExceeded` if a full quota has cancelled the rewrite through it.
        """
        file = self._files.get(handle)
        if file is None:
            raise os_error(errno.EBADF)
        if file.refusal:
            raise errors.QuotaExceeded(file.refusal)
        if file.unconfirmed_revision != NO_REVISION:  # the first use after an open that has dropped the pages
            self.caches.confirm_pages(file)
        return file

    def before_lock(self, handle: int, node: Node) -> None:
        """Prepare for a lock request, after which the program must see what other clients have written."""
        if (file := self._files.get(handle)) is not None:
            self.caches.confirm_pages(file)
        self.caches.stop_caching_attributes(node)

    def may_change(self, node: Node) -> bool:
        """Return whether the access key may set the attributes of a file, and change its stored bytes."""
        return self._grants.has(node, KeyRights.WRITE)

    def require_permitted(self, content: Content, offset: int | None = None) -> None:
        """Refuse a change at `offset`, or an append, that the masters would deny. Its data would stay dirty."""
        if not self.may_change(content.node):
            is_append = offset is None or offset >= content.size
            self._grants.require(content.node, KeyRights.APPEND if is_append else KeyRights.WRITE)

    def fetch_layout(self, node: Node) -> Layout | None:
        """Return the extents of a file that is about to be emptied, or None if one request cannot provide them."""
        asked_s = time.monotonic()
        layout = self._client.layout(node.path)
        if layout is not None:
            self._nodes.cache(node, layout.status, asked_s)
        return layout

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

    def _retry_refused(self, node: Node) -> None:
        """Retry the commit of a file that the cluster has refused for lack of room."""
        content = self._contents.get(node)
        if content is not None and not self.background_commits.drop_if_deleted(content):
            content.commit_for_other()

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

        # Close the remaining handles. A file that is still dirty is not committed again, but moves to `retrying`.
        self.background_commits.is_stopped = True
        for handle in tuple(self._files):
            if (file := self.handles.remove_after_unmount(handle)) is not None:
                self.contents.release(file.content)
        self._pages.close()
        self._background.shutdown()

        # Reduce what stays unsent: drop the data of deleted files, and retry the copies (dfs.mount.commit.copies).
        for content in tuple(self.background_commits.retrying):
            if content.is_dirty and time.monotonic() < until_s:
                self.background_commits.drop_if_deleted(content)
        if time.monotonic() < until_s:
            self.copies.retry_quietly()
        self._appenders.close_idle(idle_s=0.0)
