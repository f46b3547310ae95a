"""Invalidates all of the kernel's caches after a gap in the change feed, without delaying the feed.

The kernel has one notification for this, `FUSE_NOTIFY_INC_EPOCH`, but it discards dentries instead of expiring them.
That detaches the mounts below this one. So each node needs its own notifications.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import SENDERS_MAX, Notification
from dfs.net.parts import Kind
from dfs.runtime.log import get_logger

BLOCKED_S: Final = 0.1  # without progress for this long, the senders are waiting for directory locks

log = get_logger(__name__)


class Sweeper:
    """Sends the invalidations from one background thread, and from more while that one is blocked. Thread-safe."""

    def __init__(self, nodes: Nodes, notify: Callable[[Notification], None]) -> None:
        self._nodes, self._notify = nodes, notify
        self._lock = threading.Lock()
        self._since_s = math.inf  # the earliest reply that the pending work must invalidate
        # The pending work, in order. A lookup also refreshes attributes, so the last step matters only for files that
        # are reached without a name, as through an O_PATH descriptor.
        self._steps: tuple[tuple[dict[Node, None], Callable[[Node], Iterator[Notification]]], ...] = (
            ({}, _attributes),  # of directories and open files
            ({}, self._dentries),
            ({}, _attributes),  # of the other files
        )
        self._requests: list[tuple[float, float]] = []  # when each sweep is due, and its `since_s`
        self._is_running = False  # whether a thread supervises the work
        self._sender_count = 0
        self._sent_s = 0.0  # when a sender last made progress

    def sweep(self, since_s: float, delay_s: float = 0.0) -> None:
        """Invalidate all directories, and the files that are open or were in a reply at or after `since_s`."""
        with self._lock:
            self._requests.append((time.monotonic() + delay_s, since_s))
            if self._is_running:
                return
            self._is_running = True
        if not _start(self._supervise):
            self._supervise()

    @property
    def is_idle(self) -> bool:
        """Whether all sweeps that are due have been sent."""
        with self._lock:
            is_due = any(due_s <= time.monotonic() for due_s, _ in self._requests)
            return not (is_due or self._is_pending or self._sender_count)

    def _supervise(self) -> None:
        """Queue the sweeps that are due, and start a sender whenever none makes progress, until all work is taken."""
        while True:
            with self._lock:
                now_s = time.monotonic()
                if due := [since_s for due_s, since_s in self._requests if due_s <= now_s]:
                    self._requests = [request for request in self._requests if request[0] > now_s]
                    self._queue(min(due))
                if not self._is_pending and not self._requests:
                    self._is_running = False
                    return
                is_stalled = not self._sender_count or now_s - self._sent_s > BLOCKED_S
                needs_sender = self._is_pending and is_stalled and self._sender_count < SENDERS_MAX
                self._sender_count += needs_sender
            if needs_sender and not _start(self._send_all):
                self._send_all()
            time.sleep(BLOCKED_S)

    def _queue(self, since_s: float) -> None:
        """Add the work of one sweep. The caller holds the lock."""
        self._since_s = min(since_s, self._since_s) if self._sender_count or self._is_pending else since_s
        (in_use, _), (directories, _), (files, _) = self._steps
        for node in self._nodes.all():
            if node.kind is Kind.DIRECTORY:
                in_use[node] = directories[node] = None
            elif node.is_open:
                in_use[node] = None
            elif node.replied_s >= since_s:
                files[node] = None

    @property
    def _is_pending(self) -> bool:
        return any(pending for pending, _ in self._steps)

    def _send_all(self) -> None:
        while (notifications := self._next()) is not None:
            for notification in notifications:
                try:
                    self._notify(notification)
                except Exception:
                    log.exception("mount_notice_failed")
                self._sent_s = time.monotonic()

    def _next(self) -> Iterator[Notification] | None:
        """Take the next piece of work. If there is none, the calling sender must end."""
        with self._lock:
            for pending, step in self._steps:
                if pending:
                    return step(pending.popitem()[0])
            self._sender_count -= 1
            return None

    def _dentries(self, directory: Node) -> Iterator[Notification]:
        absent = self._nodes.take_absent(directory) if directory.absent else ()
        present = [name for name, node in directory.children.copy().items() if node.replied_s >= self._since_s]
        for name in (*absent, *present):
            yield k.invalidate_entry(directory.id, name)


def _attributes(node: Node) -> Iterator[Notification]:
    yield k.invalidate_inode(node.id, with_pages=node.kind is Kind.DIRECTORY)


def _start(work: Callable[[], None]) -> bool:
    """Run a function in a new thread; return False if none can be started."""
    try:
        threading.Thread(target=work, name="dfs-mount-sweep", daemon=True).start()
    except RuntimeError:
        return False
    return True
