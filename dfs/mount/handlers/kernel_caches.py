"""Records which pages and attributes the kernel has cached for a file that is being opened, used or locked.

The kernel keeps the pages of a file after its last close, and the reply to each open says whether they stay valid. Two
fields of the node decide that. `has_pages` is false only while the kernel is certain to have none. `cached_revision` is
the revision that all pages have, or `NO_REVISION` if that is unknown. An open (dfs.mount.handlers.opening) has three
cases:

1. The kernel has no pages, so all that it reads from now on have the current revision. `begin_pages` records that.
2. The pages have the current revision. The kernel keeps them, and nothing changes.
3. The pages are outdated, and the reply makes the kernel drop them. The daemon does not see when that happens, and a
   concurrent open must not keep them meanwhile. So `cached_revision` becomes `NO_REVISION`, and the new revision waits
   in `OpenFile.unconfirmed_revision`. The first request with the new handle proves that the old pages are gone, and
   calls `confirm_pages`.

dfs.mount.data.page_cache follows the changes of other clients while the file stays open.
"""

import contextlib
import threading

from dfs.mount.cache.nodes import Node
from dfs.mount.data.content import Content
from dfs.mount.data.page_cache import PageFollower
from dfs.mount.data.prefetch import Prefetcher
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.handler import Notify
from dfs.mount.handlers.open_file import OpenFile
from dfs.mount.status import NO_REVISION, Revision, revision_of


class KernelCaches:
    """Updates the fields of a node that describe the kernel's caches of an open file. Thread-safe."""

    def __init__(
        self, lock: threading.Lock, notify: Notify, follower: PageFollower, prefetcher: Prefetcher | None
    ) -> None:
        """`lock` is the one that each open takes in `OpenContents.acquire`. Only `nocto` has a `prefetcher`."""
        self._lock = lock
        self._notify = notify
        self._follower = follower
        self._prefetcher = prefetcher

    def begin_pages(self, content: Content, revision: Revision) -> bool:
        """Start the page cache of a file that has no pages. Return whether this call has started it at `revision`.

        It has not if a concurrent open was first, or if the content is dirty or at another revision. The data of a
        small file comes with its status, and is *prefilled* into the cache, which saves the kernel a READ.
        """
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
        """With `nocto`, give a content the reader that was prefetched for it, if any, for a prefill or a READ."""
        if self._prefetcher is not None and not content.is_located:
            content.offer_prefetched(self._prefetcher.reader(content.node, may_wait=may_wait))

    def confirm_pages(self, file: OpenFile) -> None:
        """Record that the kernel uses a handle, which proves that it has dropped the pages from before that open."""
        revision = file.unconfirmed_revision
        if revision == NO_REVISION:  # the open has kept the pages, or this is not the first use
            return
        file.unconfirmed_revision = NO_REVISION
        if revision == revision_of(file.content.status):  # otherwise the file has changed again since the open
            file.node.cached_revision = revision

    def stop_caching_attributes(self, node: Node) -> None:
        """Make the kernel fetch the attributes of an open file on each use, until its last user is gone.

        Invalidations cannot do that: one that arrives during a GETATTR makes the kernel discard the reply, and the read
        then stops at the old size.
        """
        was_cached = node.may_be_cached()
        node.is_uncached = True
        if was_cached:
            self._notify(k.invalidate_inode(node.id, with_pages=False))

    def drop_pages(self, node: Node) -> None:
        """Make the kernel drop the pages of a file. This happens in the background."""
        self._follower.drop(node)
