"""Makes the kernel retry a system call that has used an outdated cache, and recognizes that retry.

The kernel uses a cached name (a *dentry*) until the daemon learns of another client's change and invalidates it. So a
request can arrive at a node that no longer has the path which the program gave. The daemon then *refuses* the request
with ESTALE. The kernel resolves the path again without its dentries, and retries once, in the same thread.

The retry must not be refused, so a table has the last refusals of each thread. They are also in the handover state, so
that a restarted daemon recognizes a retry. It gets the unanswered requests again, with `k.RESENT` in their IDs.

There are two kinds of refusal, which differ in how the retry is recognized.

**A stale file** (`refuse`). An open or a truncation has reached a file that was renamed, replaced or deleted, or whose
cached size is too small. All further requests of the thread belong to the retry, until a handler calls `end_retry`.

**A stale path** (`check_path`). The request has passed through a directory or symbolic link that was replaced. Suppose
that `/m` is mounted, and another client renames `/m/d` to `/m/old` and creates a new `/m/d`, the *replacement*. A
lookup of `d/x` still arrives at the node of the old directory, and would miss a name that exists. That node has:

| Path | Value | Meaning |
| --- | --- | --- |
| `node.path` | its inode number | Addresses it in requests to the masters, wherever it is. |
| the *current path* | `/m/old` | Where the masters have it now. |
| `node.cached_path()` | `/m/d` | Where the kernel takes it to be. If the two differ, the path may be stale. |
| `_replacement_path(node)` | the root's inode number, then `/d` | Addresses whatever has the cached path now. |

The same lookup can come from a process whose working directory is the old one, and is then correct. The daemon cannot
tell, and refuses it too. Its retry arrives at the same node, and passes because it repeats the refused request.

The kernel does not retry the lookup that precedes mkdir, mknod, symlink and link. So a lookup has two cases:

- The replacement lacks the name too. The lookup passes, and `check_new_entry` refuses a creation that follows it.
- The replacement has the name. The lookup is refused, so those four calls fail with ESTALE, even if the old directory
  is their working directory.

The check of paths has two more limits:

- Until its dentry is invalidated, a file that was replaced by a directory gives ENOTDIR, because the kernel sends no
  request. Until then, an open also gives ESTALE if it needs a retry of its own, as for a file that has moved.
- If the directory moves again during the system call, the retry is not recognized, and fails too.
"""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from dfs import errors
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_kernel_thread
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net.parts import FileStatus

RETRY_WITHIN_S: Final = 10.0  # how long the kernel may take to retry for a stale file
INVALIDATED_WITHIN_S: Final = 2.0  # how long after its invalidation was queued a dentry may still lead to a request
THREADS_MAX: Final = 1000  # threads whose last use of a stale path is remembered
_NOT_ENDED: Final = k.RESENT  # how a REFUSAL record stores an `ended_by` of None; no request has this ID


@dataclass(slots=True)
class _FileRefusal:
    """A request that was refused because of a stale file. The request IDs are stored without `k.RESENT`."""

    request: int
    ended_by: int | None  # the last request of the retry, once that has ended
    slot: int  # of its REFUSAL record
    since_s: float

    def is_retried_by(self, caller: k.Header) -> bool:
        """Return whether a request of the refused thread belongs to the retry."""
        if time.monotonic() - self.since_s > RETRY_WITHIN_S:
            return False
        if self.ended_by is None:
            # If the refused request is resent, the previous daemon died before the kernel got the ESTALE.
            return caller.unique != self.request | k.RESENT
        return caller.unique == self.ended_by | k.RESENT  # the retry has ended, unless its last request is resent


class _PathUse(NamedTuple):
    """A request for a node, or for its entry `name`, through a stale path."""

    node: int
    name: str
    # When the invalidation of the outdated dentry was queued. This tells one move of a directory from the next. It is
    # None for a refusal by an earlier daemon, which does not record it.
    invalidated_s: float | None
    is_refused: bool  # False for a lookup that was let through, so that `check_new_entry` refuses the creation instead

    def is_retry_of(self, earlier: _PathUse) -> bool:
        """Return whether this repeats an earlier request that was refused."""
        is_same_request = self.node == earlier.node and self.name == earlier.name
        return earlier.is_refused and is_same_request and earlier.invalidated_s in (self.invalidated_s, None)


@dataclass(slots=True)
class _Thread:
    """What is remembered about a calling thread. The refusal and the use are independent of each other."""

    file_refusal: _FileRefusal | None = None
    path_use: _PathUse | None = None
    path_slot: int | None = None  # of the STALE_PATH record, if `path_use` was refused


class StaleRetries:
    """Decides which requests are refused, and which are retries. Thread-safe. `Conflict` becomes ESTALE."""

    def __init__(
        self, client: MountClient, nodes: Nodes, expire: Callable[[Node, str], None], handover: HandoverState
    ) -> None:
        """`expire` invalidates a dentry after the current request."""
        self._client = client
        self._nodes = nodes
        self._expire = expire
        self._table = _ThreadTable(handover)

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
        use = _PathUse(node=node.id, name=name, invalidated_s=outdated.dentry_invalidated_s, is_refused=True)
        if self._accept_as_retry(caller, use, node, path):
            return

        is_absent_in_both = name and self._status(f"{replacement_path}/{name}") is None
        if is_absent_in_both:
            self._table.remember_path_use(caller.pid, use._replace(is_refused=False))  # for `check_new_entry`
            return
        cached = node.children.get(name)
        if cached is None:
            self._table.remember_path_use(caller.pid, use)
        else:
            # The kernel is revalidating a dentry. After an error it drops that, and sends the same lookup again. That
            # is not yet the retry of the system call and must be refused too, so this refusal is not remembered.
            self._nodes.drop_name(node, name, cached)
        raise self._refuse_path(node)

    def check_new_entry(self, caller: k.Header, directory: Node, name: str) -> None:
        """Raise `Conflict` if a request creates a name that the kernel has just looked up through a stale path."""
        thread = self._table.threads.get(caller.pid)
        use = None if thread is None else thread.path_use
        if use is None or use.is_refused:
            return
        if use.node == directory.id and use.name == name:
            self._table.remember_path_use(caller.pid, use._replace(is_refused=True))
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

    def _accept_as_retry(self, caller: k.Header, use: _PathUse, node: Node, path: str) -> bool:
        """Return whether `use` may be the retry of the thread's last use. Forget that use, which has only one retry."""
        last_use = self._table.take_path_use(caller.pid)
        if last_use is not None and use.is_retry_of(last_use):
            return True
        # During this check, another thread may have looked up the new name. That resets `dentry_invalidated_s`, so a
        # retry would not match above. It also corrects the cached path, so the caller's path no longer counts as stale.
        return path == node.cached_path()

    def _current_path(self, node: Node) -> str:
        """Return the current path of a node, or "" if it was deleted."""
        status = self._status(node.path)
        return "" if status is None or not status.link_count else status.path

    def _status(self, path: str) -> FileStatus | None:
        try:
            return self._client.lookup(path)
        except GONE:
            return None


class _ThreadTable:
    """The last refusals of each thread, and their records in the handover state. Thread-safe.

    A file refusal expires after `RETRY_WITHIN_S`. A path use is evicted when `THREADS_MAX` threads have a later one.
    """

    def __init__(self, handover: HandoverState) -> None:
        self._handover = handover
        self._lock = threading.Lock()  # for changes; a thread's own entry is read without it
        self.threads: dict[int, _Thread] = {}  # by thread ID; only this class modifies it
        self._eviction_order: OrderedDict[int, None] = OrderedDict()  # the IDs with a `path_use`, oldest use first
        for record, request in handover.refusals():
            ended_by = None if record.extra == _NOT_ENDED else record.extra
            refusal = _FileRefusal(request=request, ended_by=ended_by, slot=record.slot, since_s=time.monotonic())
            self.threads[record.key] = _Thread(file_refusal=refusal)
        for record, name in handover.stale_paths():
            thread = self.threads.setdefault(record.key, _Thread())
            thread.path_use = _PathUse(node=record.extra, name=name, invalidated_s=None, is_refused=True)
            thread.path_slot = record.slot
            self._eviction_order[record.key] = None

    def begin_file_retry(self, caller: k.Header) -> None:
        """Make a request the file refusal of its thread."""
        now_s = time.monotonic()
        request = caller.unique & ~k.RESENT
        with self._lock:
            slot = self._handover.save_refusal(caller.pid, request, _NOT_ENDED)
            self._forget_file_refusals(caller.pid, now_s)
            thread = self.threads.setdefault(caller.pid, _Thread())
            thread.file_refusal = _FileRefusal(request=request, ended_by=None, slot=slot, since_s=now_s)

    def end_file_retry(self, caller: k.Header) -> bool:
        """End the retry of a thread's file refusal if a request belongs to it. Return whether it does."""
        with self._lock:
            thread = self.threads.get(caller.pid)
            refusal = None if thread is None else thread.file_refusal
            if refusal is None or not refusal.is_retried_by(caller):
                return False
            refusal.ended_by = caller.unique & ~k.RESENT
            self._handover.records.set_extra(refusal.slot, refusal.ended_by)
            return True

    def _forget_file_refusals(self, thread_id: int, now_s: float) -> None:
        """Remove the refusal of one thread, and the expired ones of all others."""
        assert self._lock.locked()
        for other_id, thread in tuple(self.threads.items()):
            refusal = thread.file_refusal
            if refusal is None:
                continue
            if other_id == thread_id or now_s - refusal.since_s > RETRY_WITHIN_S:
                thread.file_refusal = None
                if thread.path_use is None:
                    del self.threads[other_id]
                self._handover.records.drop([refusal.slot])

    def remember_path_use(self, thread_id: int, use: _PathUse) -> None:
        """Replace the last use of a thread, in constant time."""
        with self._lock:
            self._forget_path_use(thread_id)
            if len(self._eviction_order) >= THREADS_MAX:
                oldest_id = next(iter(self._eviction_order))
                self._forget_path_use(oldest_id)
            thread = self.threads.setdefault(thread_id, _Thread())
            thread.path_use = use
            self._eviction_order[thread_id] = None
            if use.is_refused:
                thread.path_slot = self._handover.save_stale_path(thread_id, use.node, use.name)

    def take_path_use(self, thread_id: int) -> _PathUse | None:
        """Remove and return the last use of a thread."""
        with self._lock:
            return self._forget_path_use(thread_id)

    def _forget_path_use(self, thread_id: int) -> _PathUse | None:
        assert self._lock.locked()
        thread = self.threads.get(thread_id)
        if thread is None:
            return None
        if thread.path_slot is not None:
            self._handover.records.drop([thread.path_slot])
            thread.path_slot = None
        use = thread.path_use
        thread.path_use = None
        self._eviction_order.pop(thread_id, None)
        if thread.file_refusal is None:
            del self.threads[thread_id]
        return use


def _replacement_path(node: Node) -> str:
    """Return the request path that leads from the highest known ancestor of a node through its cached names."""
    top, *descendants = reversed(node.lineage())
    return "/".join([top.path, *(descendant.name for descendant in descendants)])
