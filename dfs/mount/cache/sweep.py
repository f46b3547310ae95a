"""Invalidates all of the kernel's caches after the change feed has lost changes (a *gap*), without delaying the feed.

The kernel has one notification for this, `FUSE_NOTIFY_INC_EPOCH`, but it discards dentries instead of expiring them.
That detaches the mounts below this one. So each node needs its own notifications, and a *sweep* sends them.

A sweep has a cutoff time, `since_s`. It skips the closed files and the existing names that the kernel last got in a
reply before then (`Node.replied_s`): the caller knows that those have expired, or were invalidated already.

A supervising thread queues the nodes of each sweep when it is due, and starts the sender threads. A notification can
block on the lock of a directory, so the supervisor adds a sender whenever the others are stalled.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import SENDERS_MAX, Notification
from dfs.net.parts import Kind
from dfs.runtime.log import get_logger

BLOCKED_S: Final = 0.1  # without progress for this long, the senders are waiting for directory locks

log = get_logger(__name__)


class _Request(NamedTuple):
    """A sweep that has not been queued yet."""

    due_s: float
    since_s: float  # its cutoff


class Sweeper:
    """Sends the invalidations from one background thread, and from more while that one is blocked. Thread-safe."""

    def __init__(self, nodes: Nodes, notify: Callable[[Notification], None]) -> None:
        self._nodes = nodes
        self._notify = notify
        self._lock = threading.Lock()
        # The pending work is three sets of nodes (the keys of these dictionaries), the most urgent first. A sender
        # takes from a set only if those above it are empty.
        self._in_use: dict[Node, None] = {}  # directories and open files, whose attributes are to be invalidated
        self._directories: dict[Node, None] = {}  # directories, whose dentries are to be invalidated
        # Closed files, whose attributes are to be invalidated. The lookup after an expired dentry refreshes them too,
        # so this matters only for a file that is reached without a name, as through an O_PATH descriptor.
        self._other_files: dict[Node, None] = {}
        # The cutoff for the dentries of `_directories`, which are selected only when they are sent. Sweeps that overlap
        # share the sets, so this is the earliest of their cutoffs.
        self._since_s = math.inf
        self._requests: list[_Request] = []
        self._is_running = False  # whether a thread supervises the work
        self._sender_count = 0
        self._sent_s = 0.0  # when a sender last made progress

    def sweep(self, since_s: float, delay_s: float = 0.0) -> None:
        """Start a sweep with the cutoff `since_s` after `delay_s`. This blocks only if no thread can be started."""
        with self._lock:
            self._requests.append(_Request(due_s=time.monotonic() + delay_s, since_s=since_s))
            if self._is_running:
                return
            self._is_running = True
        if not _try_in_thread(self._supervise):
            self._supervise()

    @property
    def is_idle(self) -> bool:
        """Whether all sweeps that are due have been sent."""
        with self._lock:
            is_due = any(request.due_s <= time.monotonic() for request in self._requests)
            return not (is_due or self._is_pending or self._sender_count)

    def _supervise(self) -> None:
        """Queue the sweeps that are due, and start a sender whenever none makes progress, until all work is taken."""
        while True:
            with self._lock:
                now_s = time.monotonic()
                self._queue_due(now_s)
                if not self._is_pending and not self._requests:
                    self._is_running = False
                    return
                is_stalled = not self._sender_count or now_s - self._sent_s > BLOCKED_S
                needs_sender = self._is_pending and is_stalled and self._sender_count < SENDERS_MAX
                if needs_sender:
                    self._sender_count += 1
            if needs_sender and not _try_in_thread(self._send_all):
                self._send_all()
            time.sleep(BLOCKED_S)

    def _queue_due(self, now_s: float) -> None:
        """Add the nodes of the sweeps that are due to the pending work."""
        assert self._lock.locked()
        due = [request for request in self._requests if request.due_s <= now_s]
        if not due:
            return
        self._requests = [request for request in self._requests if request.due_s > now_s]
        since_s = min(request.since_s for request in due)
        has_earlier_work = self._sender_count > 0 or self._is_pending
        self._since_s = min(since_s, self._since_s) if has_earlier_work else since_s
        for node in self._nodes.all():
            if node.kind is Kind.DIRECTORY:
                self._in_use[node] = None
                self._directories[node] = None
            elif node.is_open:
                self._in_use[node] = None
            elif node.replied_s >= since_s:
                self._other_files[node] = None

    @property
    def _is_pending(self) -> bool:
        return bool(self._in_use or self._directories or self._other_files)

    def _send_all(self) -> None:
        """Send pending work until there is none."""
        while (notifications := self._take_work()) is not None:
            for notification in notifications:
                try:
                    self._notify(notification)
                except Exception:
                    log.exception("mount_notice_failed")
                self._sent_s = time.monotonic()

    def _take_work(self) -> Iterator[Notification] | None:
        """Take the notifications of one node. Without work, return None and count the calling sender as ended.

        The result is a generator, so its code runs outside the lock.
        """
        with self._lock:
            if self._in_use:
                node, _ = self._in_use.popitem()
                return _attributes(node)
            if self._directories:
                node, _ = self._directories.popitem()
                return self._dentries(node)
            if self._other_files:
                node, _ = self._other_files.popitem()
                return _attributes(node)
            self._sender_count -= 1
            return None

    def _dentries(self, directory: Node) -> Iterator[Notification]:
        """Yield the invalidations of a directory's negative dentries, and of the others from the cutoff on."""
        absent = self._nodes.take_absent(directory) if directory.absent else ()
        present = [name for name, node in directory.children.copy().items() if node.replied_s >= self._since_s]
        for name in (*absent, *present):
            yield k.invalidate_entry(directory.id, name)


def _attributes(node: Node) -> Iterator[Notification]:
    """Yield the invalidation of the attributes of a node, and of the listing of a directory."""
    yield k.invalidate_inode(node.id, with_pages=node.kind is Kind.DIRECTORY)


def _try_in_thread(work: Callable[[], None]) -> bool:
    """Run a function in a new thread; return False if none can be started."""
    try:
        threading.Thread(target=work, name="dfs-mount-sweep", daemon=True).start()
    except RuntimeError:
        return False
    return True
