"""Makes the kernel resolve a path again if it has passed through a directory or symbolic link that was replaced.

The kernel uses a dentry until the change feed invalidates it. Just after another client has replaced `d`, a lookup of
`d/x` therefore arrives in the old directory, and would miss a name that exists. The masters tell where that directory
is now. If something else has its cached path, the request fails with ESTALE, and the kernel retries once without its
dentries.

The same request can come from a process whose working directory is the old one. Its retry arrives there again, and
passes. The kernel does not retry the lookup that precedes mkdir, mknod, symlink and link. So a lookup is refused only
if the replacement has the name, and otherwise the request that creates it is. Those four calls can therefore fail
with ESTALE in a working directory that has just been replaced by one with the same new name.

Two errors remain until the dentry is invalidated. A file that was replaced by a directory gives ENOTDIR, because the
kernel sends no request. An open gives ESTALE if it needs a retry of its own, as for a file that has moved.

Refusals are in the handover state, so that the next daemon recognizes a retry. It is not recognized, and fails too, if
the directory moves again during the system call.
"""

import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple

from dfs import errors, paths
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.cache.stale_retries import StaleRetries
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_kernel_thread
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net.parts import FileStatus

INVALIDATED_WITHIN_S: Final = 2.0  # how long after its invalidation was queued a dentry may still lead to a request
THREADS_MAX: Final = 1000  # whose last use of a stale path is remembered
_BEFORE_RESTART: Final = -1.0  # the `unnamed_s` of an earlier daemon's refusal


class _Use(NamedTuple):
    """A request for a node, or for its entry `name`, through a dentry whose invalidation was queued at `unnamed_s`."""

    node: int
    name: str
    unnamed_s: float
    is_refused: bool


class StalePaths:
    """Thread-safe. Each check raises `Conflict` if the kernel has to retry."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        expire: Callable[[Node, str], None],
        retries: StaleRetries,
        handover: HandoverState,
    ) -> None:
        """`expire` invalidates a dentry after the current request."""
        self._client, self._nodes, self._expire, self._retries = client, nodes, expire, retries
        self._handover, self._lock = handover, threading.RLock()
        self._uses: dict[int, _Use] = {}  # by thread
        self._slots: dict[int, int] = {}  # of the refusals, by thread
        for record, name in handover.stale_paths():
            self._uses[record.key] = _Use(record.extra, name, _BEFORE_RESTART, is_refused=True)
            self._slots[record.key] = record.slot

    def check(
        self,
        caller: k.Header,
        node: Node,
        asked_s: float,
        path: str | None = None,
        *,
        name: str = "",
        link: bytes = b"",
    ) -> None:
        """Check a request that began at `asked_s`, and uses a node or has not found `name` in it.

        `path` is where the masters had the node after that time, if the caller knows it. `link` is the target of a
        symbolic link. If the replacement has the same one, the kernel keeps its only retry for the rest of the path.
        """
        if node.parent is None:  # the root, or a node that was reached by a file handle
            return
        path = self._path_of(node) if path is None else path
        if path == node.cached_path() or (path and path == node.validated):
            return
        stale = self._stale_ancestor(node)
        if stale is None or stale.unnamed_s < asked_s - INVALIDATED_WITHIN_S:
            node.validated = path
            return
        way = node.lineage()[::-1]
        replacement = "/".join([way[0].path, *(one.name for one in way[1:])])
        found = self._status(replacement)
        if found is None or (link and found.link == link):
            return
        if self._retries.is_retry(caller) or is_kernel_thread(caller):
            return
        refusal = _Use(node.id, name, stale.unnamed_s, is_refused=True)
        if self._forget(caller.pid) in (refusal, refusal._replace(unnamed_s=_BEFORE_RESTART)):
            return
        if path == node.cached_path():  # another thread has just found it there, which has reset `unnamed_s`
            return
        if name and self._status(f"{replacement}/{name}") is None:
            self._remember(caller, refusal._replace(is_refused=False))
            return
        if (cached := node.children.get(name)) is None:
            self._remember(caller, refusal)
        else:  # the kernel is revalidating a dentry. After an error it drops that, and sends the same lookup again.
            self._nodes.drop_name(node, name, cached)
        raise self._refusal(node)

    def check_new_entry(self, caller: k.Header, directory: Node, name: str) -> None:
        """Check a request that creates an entry. The kernel has just looked up the name."""
        use = self._uses.get(caller.pid)
        if use is not None and not use.is_refused and (use.node, use.name) == (directory.id, name):
            self._remember(caller, use._replace(is_refused=True))
            raise self._refusal(directory)

    def _refusal(self, node: Node) -> errors.Conflict:
        self._nodes.drop_listings(node)  # the retry must not get the same entries from the daemon's cache
        return errors.Conflict(f"{node.shown_path!r} was replaced by another client")

    def _remember(self, caller: k.Header, use: _Use) -> None:
        with self._lock:
            self._forget(caller.pid)
            if len(self._uses) >= THREADS_MAX:
                self._forget(next(iter(self._uses)))
            self._uses[caller.pid] = use
            if use.is_refused:
                self._slots[caller.pid] = self._handover.save_stale_path(caller.pid, use.node, use.name)

    def _forget(self, thread: int) -> _Use | None:
        """Remove and return the last use of a thread."""
        with self._lock:
            if thread in self._slots:
                self._handover.records.drop([self._slots.pop(thread)])
            return self._uses.pop(thread, None)

    def _stale_ancestor(self, node: Node) -> Node | None:
        """Return the lowest of a node and its ancestors that has lost its cached name, and invalidate that name."""
        for one in node.lineage():
            if one.parent is None:
                break
            found = self._status(one.parent.entry_path(one.name))
            if found is None or found.inode != one.inode:
                one.unnamed_s = min(one.unnamed_s, time.monotonic())
                self._expire(one.parent, one.name)
                return one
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


def directory_in(error: errors.DfsError) -> str | None:
    """Return the current path of the directory in which a lookup has failed, if the error has it."""
    path = error.details.get(errors.RESOLVED_PATH)
    return None if path is None else paths.parent(path)
