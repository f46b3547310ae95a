"""Makes the kernel retry a system call that has used an outdated cache, and recognizes that retry.

The kernel uses a cached name (a *dentry*) until the daemon learns of another client's change and invalidates it. So a
request can arrive at a node that no longer has the path which the program gave. The daemon then *refuses* the request
with ESTALE. The kernel resolves the path again without its dentries, and retries once, in the same thread.

The retry must not be refused, so `RetryTable` has the last refusals of each thread. There are two kinds:

| | Stale file | Stale path |
| --- | --- | --- |
| Cause | The file has lost its name, or its cached size is too small. | A directory or symbolic link was replaced. |
| Request | An open or a truncation. | LOOKUP, READLINK, OPENDIR or a creation. |
| Refused by | The handler, with `refuse`. | `check_path` or `check_new_entry`. |
| The retry | All further requests of the thread, until `end_retry`. | A repetition of the refused request. |

**Example of a stale file.** Another client renames a new file over `f`. An OPEN of `f` arrives at the node of the old
file, and is refused. The thread then sends a LOOKUP, which skips the daemon's cache because `is_retry` is true, and an
OPEN of the new file, which calls `end_retry`.

**Example of a stale path.** `/m` is mounted, and another client renames `/m/d` to `/m/old` and creates a new `/m/d`,
the *replacement*. A LOOKUP of `d/x` still arrives at the node of the old directory, and would miss a name that exists.
It is refused, and the retry looks up `d` again and finds the replacement. The old node has these paths:

| Path | Value | Meaning |
| --- | --- | --- |
| `node.path` | its inode number | Addresses it in requests to the masters, wherever it is. |
| the *current path* | `/m/old` | Where the masters have it now. |
| `node.cached_path()` | `/m/d` | Where the kernel takes it to be. If the two differ, the path may be stale. |
| `_replacement_path(node)` | the root's inode number, then `/d` | Addresses whatever has the cached path now. |

The same lookup can come from a process whose working directory is the old one, and is then correct. The daemon cannot
tell, and refuses it too. Its retry arrives at the same node, and passes because it repeats the refused request.

The check of paths has three limits:

- The kernel does not retry the lookup that precedes mkdir, mknod, symlink and link. If the replacement has the name,
  these calls fail with ESTALE, even if the old directory is their working directory.
- Until its dentry is invalidated, a file that was replaced by a directory gives ENOTDIR, because the kernel sends no
  request. Until then, an open also gives ESTALE if it needs a retry of its own, as for a file that has moved.
- If the directory moves again during the system call, the retry is not recognized, and fails too.
"""

import time
from collections.abc import Callable
from typing import Final

from dfs import errors
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_kernel_thread
from dfs.mount.handlers.retry_table import PathRefusal, RetryTable
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net.parts import FileStatus

INVALIDATED_WITHIN_S: Final = 2.0  # how long after its invalidation was queued a dentry may still lead to a request


class StaleRetries:
    """Decides which requests are refused, and which are retries. Thread-safe. `Conflict` becomes ESTALE."""

    def __init__(
        self, client: MountClient, nodes: Nodes, expire: Callable[[Node, str], None], handover: HandoverState
    ) -> None:
        """`expire` invalidates a dentry after the current request."""
        self._client = client
        self._nodes = nodes
        self._expire = expire
        self._table = RetryTable(handover)

    # --- stale files ----------------------------------------------------------------------------------------

    def refuse(self, caller: k.Header, node: Node) -> errors.Conflict:
        """Begin a retry. Return the error that makes the kernel repeat the system call with fresh lookups."""
        self._table.begin_file_retry(caller)
        self._nodes.drop_listings(node)
        return errors.Conflict(f"{node.name!r} was renamed, replaced or deleted by another client")

    def is_retry(self, caller: k.Header) -> bool:
        """Return whether a request belongs to the retry after `refuse`."""
        thread = self._table.threads.get(caller.pid)
        refusal = None if thread is None else thread.file_refusal
        return refusal is not None and refusal.is_retried_by(caller)

    def end_retry(self, caller: k.Header) -> bool:
        """Return whether a request belongs to the retry after `refuse`. If so, the retry ends with it."""
        thread = self._table.threads.get(caller.pid)
        if thread is None or thread.file_refusal is None:  # the usual case, which needs no lock
            return False
        return self._table.end_file_retry(caller)

    # --- stale paths ----------------------------------------------------------------------------------------

    def check_path(
        self,
        caller: k.Header,
        node: Node,
        asked_s: float,
        path: str | None = None,
        *,
        name: str = "",
        link: bytes = b"",
    ) -> None:
        """Raise `Conflict` if a request may have reached a node through a directory or link that was replaced.

        The request began at `asked_s`. It is a LOOKUP that has not found `name` in the node, a READLINK whose result
        is `link`, or an OPENDIR. `path` is the node's current path as learned since `asked_s`, or "" if the node is
        deleted. If it is None, the masters are asked.
        """
        if node.parent is None:  # the root, or a node that was reached by a file handle
            return
        if path is None:
            path = self._current_path(node)
        outdated = self._find_outdated_dentry(node, path, asked_s)
        if outdated is None:
            return
        replacement_path = _replacement_path(node)
        if not self._would_retry_help(caller, replacement_path, link):
            return
        refusal = PathRefusal(node=node.id, name=name, invalidated_s=outdated.dentry_invalidated_s, is_deferred=False)
        earlier = self._table.take_path_refusal(caller.pid)  # this removes it, because it has only one retry
        if earlier is not None and refusal.is_retry_of(earlier):
            return
        # During this check, another thread may have looked up the new name. That resets `dentry_invalidated_s`, so a
        # retry would not match above. It also corrects the cached path, so the caller's path no longer counts as stale.
        if path == node.cached_path():
            return

        if name and self._status(f"{replacement_path}/{name}") is None:
            # The replacement lacks the name too, so the lookup's result is correct. A creation that follows it would
            # go to the wrong directory, and `check_new_entry` refuses that.
            self._table.remember_path_refusal(caller.pid, refusal._replace(is_deferred=True))
            return
        cached = node.children.get(name)
        if cached is None:
            self._table.remember_path_refusal(caller.pid, refusal)
        else:
            # The kernel is revalidating a dentry. After an error it drops that, and sends the same lookup again. That
            # is not yet the retry of the system call and must be refused too, so this refusal is not remembered.
            self._nodes.drop_name(node, name, cached)
        raise self._refuse_path(node)

    def check_new_entry(self, caller: k.Header, directory: Node, name: str) -> None:
        """Raise `Conflict` if a request creates a name that the kernel has just looked up through a stale path."""
        thread = self._table.threads.get(caller.pid)
        refusal = None if thread is None else thread.path_refusal
        if refusal is None or not refusal.is_deferred:
            return
        if refusal.node == directory.id and refusal.name == name:
            self._table.remember_path_refusal(caller.pid, refusal._replace(is_deferred=False))
            raise self._refuse_path(directory)

    def _refuse_path(self, node: Node) -> errors.Conflict:
        self._nodes.drop_listings(node)  # the retry must not get the same entries from the daemon's cache
        return errors.Conflict(f"{node.shown_path!r} was replaced by another client")

    def _find_outdated_dentry(self, node: Node, path: str, asked_s: float) -> Node | None:
        """Return the node or ancestor whose outdated dentry may have led a request to `node`, which is now at `path`.

        `dentry_invalidated_s` is when the invalidation of a node's dentry was first queued, here or by the change feed.
        It is infinite before that, and again after each lookup that finds the node (`NodeTable.refer`).
        """
        if path == node.cached_path():
            return None
        if path and path == node.validated:  # an earlier request has been accepted at this path
            return None
        outdated = self._invalidate_lost_name(node)
        if outdated is not None and outdated.dentry_invalidated_s >= asked_s - INVALIDATED_WITHIN_S:
            return outdated
        # The kernel has no outdated dentry, or has long dropped it. So the caller has reached the node in another way,
        # for example as its working directory. That needs no further check until the node moves again.
        node.validated = path
        return None

    def _invalidate_lost_name(self, node: Node) -> Node | None:
        """Return the lowest of a node and its ancestors that has lost its cached name, and invalidate that name."""
        for ancestor in node.lineage():
            if ancestor.parent is None:
                break
            status = self._status(ancestor.parent.entry_path(ancestor.name))
            if status is None or status.inode != ancestor.inode:
                ancestor.dentry_invalidated_s = min(ancestor.dentry_invalidated_s, time.monotonic())
                self._expire(ancestor.parent, ancestor.name)
                return ancestor
        return None

    def _would_retry_help(self, caller: k.Header, replacement_path: str, link: bytes) -> bool:
        """Return whether something different has the cached path now, and the kernel would retry after a refusal."""
        replacement = self._status(replacement_path)
        if replacement is None:
            return False
        # A new link with the same target leads to the same place. Save the only retry: the open of the file at the end
        # of the path may need it, if that was replaced too.
        if link and replacement.link == link:
            return False
        # There is no second retry, and a kernel thread, such as the NFS server, makes none at all.
        return not (self.is_retry(caller) or is_kernel_thread(caller))

    def _current_path(self, node: Node) -> str:
        """Return the current path of a node, or "" if it was deleted."""
        status = self._status(node.path)
        return "" if status is None or not status.link_count else status.path

    def _status(self, path: str) -> FileStatus | None:
        try:
            return self._client.lookup(path)
        except GONE:
            return None


def _replacement_path(node: Node) -> str:
    """Return the request path that leads from the highest known ancestor of a node through its cached names."""
    top, *descendants = reversed(node.lineage())
    return "/".join([top.path, *(descendant.name for descendant in descendants)])
