"""Keeps the kernel's pages of open files in step with the cluster.

Two fields of a node describe its pages:

- `cached_revision` is the revision that the pages have, with this mount's writes on top.
- `pages_confirmed_s` is the time of the last request whose reply confirmed that revision. `dfs.mount.cache.freshness`
  judges whether that is recent enough.

An open or a lock confirms the pages or drops them. In between, `PageFollower` does so in the background, after each
event that concerns the file. A lock also confirms or updates the size that the kernel has cached.
"""

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from dfs import paths
from dfs.errors import DfsError
from dfs.mount.cache.freshness import NEVER, Freshness, may_keep_pages
from dfs.mount.cache.nodes import Node
from dfs.mount.data.content import Content
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.fuse.invalidation import Notification
from dfs.mount.status import GONE, NO_REVISION
from dfs.runtime.log import get_logger

FOLLOWERS: Final = 4  # threads that revalidate open files
# An invalidation makes the kernel discard the reply to a running GETATTR, and a read then stops at the old size. A
# program that has just opened or locked a file gets this much time to learn its size.
QUIET_S: Final = 0.5
READ_RACE_S: Final = 1.0  # a read into the page cache may still be running this long after its request

log = get_logger(__name__)


def refresh_pages(content: Content, notify: Callable[[Notification], None] | None, *, may_commit: bool = False) -> bool:
    """Revalidate a file, drop its pages if they are stale, and return whether they are current now.

    `notify` sends an invalidation to the kernel. That waits for running reads, so a thread that serves requests passes
    None, and stale pages then stay.

    If uncommitted changes keep reads at an old revision, the pages count as stale, and do so again at the next check.
    `may_commit` allows the commit of those changes.
    """
    node = content.node
    asked_s = time.monotonic()
    try:
        revision = content.revalidate()
        if revision == NO_REVISION and may_commit:
            content.commit()
    except GONE:  # no later revision will come, so the pages stay valid
        content.check_lost()  # unless a restore of the masters is why the file is gone
        node.pages_confirmed_s = asked_s
        return True
    # `is_dirty=False` demands exactly this revision, even of a dirty file. At worst, that drops valid pages.
    if not may_keep_pages(node.cached_revision, revision, is_dirty=False):
        if notify is None:
            return False
        notify(k.invalidate_inode(node.id, with_pages=True))
        node.cached_revision = revision
    node.pages_confirmed_s = asked_s
    return True


def refresh_size(content: Content, sizes: InodeSizes, notify: Callable[[Notification], None] | None) -> bool:
    """Update the kernel's size of a revalidated file if necessary. Return False if that requires `notify`.

    The GETATTR before a read is not enough, because the kernel discards its reply if a write overtakes it. An update
    waits for running requests, so a request thread passes no `notify`.

    FUSE has no notification that sets a size, so this takes up to three steps (dfs.mount.fuse.inode_sizes):

    1. Invalidate the attributes, which makes the kernel discard the replies in flight.
    2. Raise the kernel's size with `extend`, which cannot lower it.
    3. If it may still be wrong, make the kernel ask for it with `refetch`. That is slow, because it starts a process.
    """
    node = content.node
    bounds = node.kernel_size  # the range in which the kernel's size lies
    if bounds.is_exactly(content.size):
        return True
    if notify is None:
        return False
    old_size_max = bounds.high
    with bounds.replacing():  # the new range has only the sizes that the kernel is given from here on
        size = content.size
        bounds.include(size)
        notify(k.invalidate_inode(node.id, with_pages=False))
        if size:
            sizes.extend(node.id, size)
        # The kernel's size may be too large, or the reply to a SETATTR may still overwrite it. `content.size` is read
        # again, because the file may have shrunk meanwhile.
        was_setattr_pending = bounds.take_pending_setattr()
        if was_setattr_pending or max(old_size_max, size) > content.size:
            path = content.find_mounted_path()
            is_fetched = path is not None and sizes.refetch(paths.to_local(path), node.shown_inode(node.inode))
            if not is_fetched:
                bounds.forget()  # the kernel may have any size
    return True


def note_direct_write(node: Node) -> None:
    """Mark the pages of a file as stale after a write that bypassed them, if a read may have raced with it.

    Some kernels drop the written range only before they send the write, so a read can cache the old bytes again.
    """
    if time.monotonic() - node.last_page_read_s < READ_RACE_S:
        node.cached_revision = NO_REVISION
        node.pages_confirmed_s = NEVER


class PageFollower:
    """Drops the pages of open files that other clients have changed. Thread-safe."""

    def __init__(self, freshness: Freshness, notify: Callable[[Notification], None]) -> None:
        self._freshness = freshness
        self._notify = notify
        self._threads = ThreadPoolExecutor(FOLLOWERS, thread_name_prefix="dfs-mount-pages")
        self._pending: set[Content] = set()  # the files that are queued or being revalidated

    def follow(self, contents: Iterable[Content]) -> None:
        """Start revalidating the files whose pages may be stale."""
        for content in contents:
            if self._is_due(content.node) and content not in self._pending:
                self._pending.add(content)
                self._threads.submit(self._refresh, content)

    def drop(self, node: Node) -> None:
        """Drop the pages of a file in the background, because that waits for running reads."""
        with suppress(RuntimeError):  # after the unmount
            self._threads.submit(self._notify, k.invalidate_inode(node.id, with_pages=True))

    def _is_due(self, node: Node) -> bool:
        if not (node.is_open and node.has_pages):
            return False
        if self._freshness.is_content_current(node.pages_confirmed_s, node):
            return False
        return time.monotonic() - node.pages_confirmed_s >= QUIET_S

    def _refresh(self, content: Content) -> None:
        try:
            if self._is_due(content.node):
                refresh_pages(content, self._notify)
        except DfsError as error:  # the next `follow` tries again
            log.debug("mount_file_not_revalidated", path=content.node.shown_path, reason=error.message)
        except Exception:  # the executor would swallow it
            log.exception("mount_revalidation_crashed", path=content.node.shown_path)
        finally:
            self._pending.discard(content)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)
