"""Makes the kernel retry a system call that has used an outdated cache, and recognizes that retry.

The kernel uses a cached name (a *dentry*) until the daemon learns of another client's change and invalidates it. So a
request can arrive at a node that no longer has the path which the program gave. The daemon then *refuses* the request
with ESTALE. The kernel resolves the path again without its dentries, and retries once, in the same thread.

The retry must not be refused, so a table has the last refusals of each thread. They are also in the handover state, so
that a restarted daemon recognizes a retry. It gets the unanswered requests again, with `k.RESENT` in their IDs.

There are two kinds of refusal, which differ in how the retry is recognized.

**A stale file** (`refuse`). An open or a truncation has reached a file that was renamed, replaced or deleted, or whose
cached size is too small. All further requests of the thread belong to the retry, until a handler calls `end`.

**A stale path** (`check_path`). Just after another client has replaced the directory or symbolic link `d`, a lookup of
`d/x` arrives in the old directory, and would miss a name that exists. The masters tell where that directory is now. If
something else has its cached path, the request is refused. The same request can come from a process whose working
directory is the old one. Its retry arrives there again, and passes because it repeats the refused request.

The check of paths has these limits:

- The kernel does not retry the lookup that precedes mkdir, mknod, symlink and link. So a lookup is refused only if the
  replacement has the name, and otherwise the request that creates it is (`check_new_entry`). Those four calls can
  therefore fail with ESTALE in a working directory that has just been replaced by one with the same new name.
- Until its dentry is invalidated, a file that was replaced by a directory gives ENOTDIR, because the kernel sends no
  request. Until then, an open also gives ESTALE if it needs a retry of its own, as for a file that has moved.
- If the directory moves again during the system call, the retry is not recognized, and fails too.
"""

import itertools
import threading
import time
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
THREADS_MAX: Final = 1000  # whose last use of a stale path is remembered
_PENDING: Final = k.RESENT  # the `ended_by` of a retry that has not ended; no request has this ID
_BEFORE_RESTART: Final = -1.0  # the `unnamed_s` of an earlier daemon's refusal


@dataclass(slots=True)
class _FileRefusal:
    """A request that was refused because of a stale file."""

    request: int
    ended_by: int  # the last request of the retry, or `_PENDING`
    slot: int  # of its REFUSAL record
    since_s: float


class _PathUse(NamedTuple):
    """A request for a node, or for its entry `name`, through a dentry whose invalidation was queued at `unnamed_s`."""

    node: int
    name: str
    unnamed_s: float
    is_refused: bool  # False for a lookup that was let through, so that `check_new_entry` refuses the creation instead


@dataclass(slots=True)
class _Thread:
    """What is remembered about a calling thread. The refusal and the use are independent of each other."""

    file_refusal: _FileRefusal | None = None
    path_use: _PathUse | None = None
    path_slot: int | None = None  # of the STALE_PATH record, if `path_use` was refused
    path_serial: int = 0  # orders the uses of all threads, so that the oldest can be evicted


class StaleRetries:
    """The last refusals of each thread. Thread-safe. A refusal is a `Conflict`, which becomes ESTALE."""

    def __init__(
        self, client: MountClient, nodes: Nodes, expire: Callable[[Node, str], None], handover: HandoverState
    ) -> None:
        """`expire` invalidates a dentry after the current request."""
        self._client = client
        self._nodes = nodes
        self._expire = expire
        self._handover = handover
        self._lock = threading.Lock()  # for changes of the table; a thread's own entry is read without it
        self._threads: dict[int, _Thread] = {}  # by thread ID
        self._serials = itertools.count()
        for record, request in handover.refusals():
            refusal = _FileRefusal(request=request, ended_by=record.extra, slot=record.slot, since_s=time.monotonic())
            self._threads[record.key] = _Thread(file_refusal=refusal)
        for record, name in handover.stale_paths():
            thread = self._threads.setdefault(record.key, _Thread())
            thread.path_use = _PathUse(node=record.extra, name=name, unnamed_s=_BEFORE_RESTART, is_refused=True)
            thread.path_slot = record.slot
            thread.path_serial = next(self._serials)

    # --- stale files ----------------------------------------------------------------------------------------

    def refuse(self, caller: k.Header, node: Node) -> errors.Conflict:
        """Begin a retry. Return the error that makes the kernel repeat the system call with fresh lookups."""
        now_s = time.monotonic()
        request = caller.unique & ~k.RESENT
        with self._lock:
            slot = self._handover.save_refusal(caller.pid, request, _PENDING)
            self._forget_file_refusals(caller.pid, now_s)
            thread = self._threads.setdefault(caller.pid, _Thread())
            thread.file_refusal = _FileRefusal(request=request, ended_by=_PENDING, slot=slot, since_s=now_s)
        self._nodes.drop_listings(node)
        return errors.Conflict(f"{node.name!r} was renamed, replaced or deleted by another client")

    def is_retry(self, caller: k.Header) -> bool:
        """Return whether a request belongs to the retry after `refuse`."""
        thread = self._threads.get(caller.pid)
        refusal = None if thread is None else thread.file_refusal
        if refusal is None or time.monotonic() - refusal.since_s > RETRY_WITHIN_S:
            return False
        if refusal.ended_by == _PENDING:
            # If the refused request is resent, the previous daemon died before the kernel got the ESTALE.
            return caller.unique != refusal.request | k.RESENT
        return caller.unique == refusal.ended_by | k.RESENT  # the retry has ended, unless its last request is resent

    def end(self, caller: k.Header) -> bool:
        """Return whether a request belongs to the retry after `refuse`. If so, the retry ends with it."""
        thread = self._threads.get(caller.pid)
        if thread is None or thread.file_refusal is None:
            return False
        with self._lock:
            if not self.is_retry(caller):
                return False
            refusal = self._threads[caller.pid].file_refusal
            assert refusal is not None, "a retry follows a refusal"
            refusal.ended_by = caller.unique & ~k.RESENT
            self._handover.records.set_extra(refusal.slot, refusal.ended_by)
            return True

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

        The request began at `asked_s`. It uses the node itself, or has not found `name` in it. `path` is where the
        masters had the node after that time, if the caller knows it. `link` is the target of a symbolic link.
        """
        if node.parent is None:  # the root, or a node that was reached by a file handle
            return
        if path is None:
            path = self._path_of(node)
        if path == node.cached_path() or (path and path == node.validated):
            return

        # The node has moved or is deleted. If the kernel has long dropped the outdated dentry, the caller has reached
        # the node in another way, for example as its working directory.
        stale = self._stale_ancestor(node)
        if stale is None or stale.unnamed_s < asked_s - INVALIDATED_WITHIN_S:
            node.validated = path
            return

        # A retry helps only if something different has the old path now, and the kernel will retry.
        replacement_path = _path_by_cached_names(node)
        replacement = self._status(replacement_path)
        if replacement is None:
            return
        if link and replacement.link == link:  # the same target; the rest of the path may need the only retry
            return
        if self.is_retry(caller) or is_kernel_thread(caller):
            return

        refusal = _PathUse(node=node.id, name=name, unnamed_s=stale.unnamed_s, is_refused=True)
        with self._lock:
            last_use = self._forget_path_use(caller.pid)
        if last_use in (refusal, refusal._replace(unnamed_s=_BEFORE_RESTART)):  # this is the retry
            return
        if path == node.cached_path():  # another thread has just found it there, which has reset `unnamed_s`
            return
        if name and self._status(f"{replacement_path}/{name}") is None:  # the name is absent in both directories
            self._remember_path_use(caller.pid, refusal._replace(is_refused=False))  # for `check_new_entry`
            return
        cached = node.children.get(name)
        if cached is None:
            self._remember_path_use(caller.pid, refusal)
        else:
            # The kernel is revalidating a dentry. After an error it drops that, and sends the same lookup again. That
            # is not yet the retry of the system call and must be refused too, so this refusal is not remembered.
            self._nodes.drop_name(node, name, cached)
        raise self._refuse_path(node)

    def check_new_entry(self, caller: k.Header, directory: Node, name: str) -> None:
        """Raise `Conflict` if a request creates a name that the kernel has just looked up through a stale path."""
        thread = self._threads.get(caller.pid)
        use = None if thread is None else thread.path_use
        if use is None or use.is_refused:
            return
        if use.node == directory.id and use.name == name:
            self._remember_path_use(caller.pid, use._replace(is_refused=True))
            raise self._refuse_path(directory)

    def _refuse_path(self, node: Node) -> errors.Conflict:
        self._nodes.drop_listings(node)  # the retry must not get the same entries from the daemon's cache
        return errors.Conflict(f"{node.shown_path!r} was replaced by another client")

    def _stale_ancestor(self, node: Node) -> Node | None:
        """Return the lowest of a node and its ancestors that has lost its cached name, and invalidate that name."""
        for ancestor in node.lineage():
            if ancestor.parent is None:
                break
            status = self._status(ancestor.parent.entry_path(ancestor.name))
            if status is None or status.inode != ancestor.inode:
                ancestor.unnamed_s = min(ancestor.unnamed_s, time.monotonic())
                self._expire(ancestor.parent, ancestor.name)
                return ancestor
        return None

    def _path_of(self, node: Node) -> str:
        """Return the current path of a node, or "" if it was deleted."""
        status = self._status(node.path)
        return "" if status is None or not status.link_count else status.path

    def _status(self, path: str) -> FileStatus | None:
        try:
            return self._client.lookup(path)
        except GONE:
            return None

    # --- the table ------------------------------------------------------------------------------------------

    def _forget_file_refusals(self, thread_id: int, now_s: float) -> None:
        """Remove the refusal of one thread, and the expired ones of all others."""
        assert self._lock.locked()
        for other_id, thread in tuple(self._threads.items()):
            refusal = thread.file_refusal
            if refusal is None:
                continue
            if other_id == thread_id or now_s - refusal.since_s > RETRY_WITHIN_S:
                thread.file_refusal = None
                if thread.path_use is None:
                    del self._threads[other_id]
                self._handover.records.drop([refusal.slot])

    def _remember_path_use(self, thread_id: int, use: _PathUse) -> None:
        """Replace the last use of a thread. Evict the oldest use if `THREADS_MAX` threads have one."""
        with self._lock:
            self._forget_path_use(thread_id)
            users = [other_id for other_id, other in self._threads.items() if other.path_use is not None]
            if len(users) >= THREADS_MAX:
                oldest = min(users, key=lambda other_id: self._threads[other_id].path_serial)
                self._forget_path_use(oldest)
            thread = self._threads.setdefault(thread_id, _Thread())
            thread.path_use = use
            thread.path_serial = next(self._serials)
            if use.is_refused:
                thread.path_slot = self._handover.save_stale_path(thread_id, use.node, use.name)

    def _forget_path_use(self, thread_id: int) -> _PathUse | None:
        """Remove and return the last use of a thread."""
        assert self._lock.locked()
        thread = self._threads.get(thread_id)
        if thread is None:
            return None
        if thread.path_slot is not None:
            self._handover.records.drop([thread.path_slot])
            thread.path_slot = None
        use = thread.path_use
        thread.path_use = None
        if thread.file_refusal is None:
            del self._threads[thread_id]
        return use


def _path_by_cached_names(node: Node) -> str:
    """Return the request path that leads from the highest known ancestor of a node through its cached names."""
    top, *descendants = reversed(node.lineage())
    return "/".join([top.path, *(descendant.name for descendant in descendants)])
