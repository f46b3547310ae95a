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


class _ScheduledSweep(NamedTuple):
    due_s: float
    since_s: float  # its cutoff


class Sweeper:
    """Sends the invalidations from one background thread, and from more while that one is blocked. Thread-safe."""

    def __init__(self, nodes: Nodes, notify: Callable[[Notification], None]) -> None:
        self._nodes = nodes
        self._notify = notify
        self._lock = threading.Lock()
        # The pending invalidations are three sets of nodes (the keys of these dictionaries), the most urgent first.
        # A sender takes from a set only if those above it are empty.
        self._urgent_attributes: dict[Node, None] = {}  # directories and open files
        self._pending_dentries: dict[Node, None] = {}  # by their directory
        # Closed files. The lookup after an expired dentry refreshes their attributes too, so this matters only for a
        # file that is reached without a name, as through an O_PATH descriptor.
        self._other_attributes: dict[Node, None] = {}
        # The cutoff for dentries, which are selected only when they are sent. Sweeps that overlap share the sets, so
        # this is the earliest of their cutoffs.
        self._since_s = math.inf
        self._scheduled: list[_ScheduledSweep] = []
        self._is_running = False  # whether a thread supervises the work
        self._sender_count = 0
        self._last_sent_s = 0.0

    def sweep(self, since_s: float, delay_s: float = 0.0) -> None:
        """Start a sweep with the cutoff `since_s` after `delay_s`. This blocks only if no thread can be started."""
        with self._lock:
            self._scheduled.append(_ScheduledSweep(due_s=time.monotonic() + delay_s, since_s=since_s))
            if self._is_running:
                return
            self._is_running = True
        if not _try_in_thread(self._supervise):
            self._supervise()

    @property
    def is_idle(self) -> bool:
        """Whether all sweeps that are due have been sent."""
        with self._lock:
            is_due = any(sweep.due_s <= time.monotonic() for sweep in self._scheduled)
            return not (is_due or self._has_pending_work or self._sender_count)

    def _supervise(self) -> None:
        """Queue the sweeps that are due, and start a sender whenever none makes progress, until all work is taken."""
        while True:
            with self._lock:
                now_s = time.monotonic()
                self._queue_due_sweeps(now_s)
                if not self._has_pending_work and not self._scheduled:
                    self._is_running = False
                    return
                is_stalled = not self._sender_count or now_s - self._last_sent_s > BLOCKED_S
                needs_sender = self._has_pending_work and is_stalled and self._sender_count < SENDERS_MAX
                if needs_sender:
                    self._sender_count += 1
            if needs_sender and not _try_in_thread(self._send_all):
                self._send_all()
            time.sleep(BLOCKED_S)

    def _queue_due_sweeps(self, now_s: float) -> None:
        assert self._lock.locked()
        due = [sweep for sweep in self._scheduled if sweep.due_s <= now_s]
        if not due:
            return
        self._scheduled = [sweep for sweep in self._scheduled if sweep.due_s > now_s]
        since_s = min(sweep.since_s for sweep in due)
        has_earlier_work = self._sender_count > 0 or self._has_pending_work
        self._since_s = min(since_s, self._since_s) if has_earlier_work else since_s
        for node in self._nodes.all():
            if node.kind is Kind.DIRECTORY:
                self._urgent_attributes[node] = None
                self._pending_dentries[node] = None
            elif node.is_open:
                self._urgent_attributes[node] = None
            elif node.replied_s >= since_s:
                self._other_attributes[node] = None

    @property
    def _has_pending_work(self) -> bool:
        return bool(self._urgent_attributes or self._pending_dentries or self._other_attributes)

    def _send_all(self) -> None:
        while (notifications := self._take_work()) is not None:
            for notification in notifications:
                try:
                    self._notify(notification)
                except Exception:
                    log.exception("mount_notice_failed")
                self._last_sent_s = time.monotonic()

    def _take_work(self) -> Iterator[Notification] | None:
        """Take the notifications of one node. Without work, return None and count the calling sender as ended.

        The result is a generator, so its code runs outside the lock.
        """
        with self._lock:
            if self._urgent_attributes:
                node, _ = self._urgent_attributes.popitem()
                return _attribute_invalidations(node)
            if self._pending_dentries:
                node, _ = self._pending_dentries.popitem()
                return self._dentry_invalidations(node)
            if self._other_attributes:
                node, _ = self._other_attributes.popitem()
                return _attribute_invalidations(node)
            self._sender_count -= 1
            return None

    def _dentry_invalidations(self, directory: Node) -> Iterator[Notification]:
        """Yield the invalidations of a directory's negative dentries, and of the others from the cutoff on."""
        absent = self._nodes.take_absent(directory) if directory.absent else ()
        present = [name for name, node in directory.children.copy().items() if node.replied_s >= self._since_s]
        for name in (*absent, *present):
            yield k.invalidate_entry(directory.id, name)


def _attribute_invalidations(node: Node) -> Iterator[Notification]:
    """Yield the invalidation of the attributes of a node, and of the listing of a directory."""
    yield k.invalidate_inode(node.id, with_pages=node.kind is Kind.DIRECTORY)


def _try_in_thread(work: Callable[[], None]) -> bool:
    """Run a function in a new thread; return False if none can be started."""
    try:
        threading.Thread(target=work, name="dfs-mount-sweep", daemon=True).start()
    except RuntimeError:
        return False
    return True
