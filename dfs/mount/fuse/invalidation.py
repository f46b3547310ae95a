"""Sends dentry and attribute invalidations to the kernel from background threads.

A dentry invalidation blocks until the requests that hold the directory's lock are answered, which can take as long as a
call to the masters. Each directory therefore has its own queue, and no request handler sends one itself.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

SENDERS_MAX: Final = 8  # queues that are served concurrently
WAITING_MAX: Final = 10_000  # queued notifications; beyond this, the change feed waits

Notification = list[bytes | bytearray | memoryview]  # the buffers of one message to the kernel
log = get_logger(__name__)


class Invalidator:
    """Per-directory queues of notifications. Thread-safe."""

    def __init__(self, notify: Callable[[Notification], None]) -> None:
        self._notify = notify
        self._lock = threading.Lock()
        # By the node ID of a directory. A queue exists exactly while a sender thread is assigned to it. Each queue is a
        # dictionary in order of arrival, so that duplicates collapse: the key of a notification is its bytes, and that
        # of an event (see `marks`) is the event itself.
        self._queues: dict[int, dict[bytes | Event, Notification | Event]] = {}
        self._item_count = 0  # in all queues
        self._is_closed = False
        self._senders = ThreadPoolExecutor(max_workers=SENDERS_MAX, thread_name_prefix="dfs-mount-notices")

    def send(self, directory: int, notification: Notification) -> None:
        """Queue a notification, unless an identical one is already waiting for this directory.

        If no thread can be started, the notification is sent from this one.
        """
        with self._lock:
            if self._is_closed:
                return
            has_sender = directory in self._queues or self._start_sender(directory)
            if has_sender:
                queue = self._queues.setdefault(directory, {})
                key = b"".join(notification)
                if key not in queue:
                    self._item_count += 1
                queue[key] = notification
        if not has_sender:
            self._notify(notification)

    def marks(self) -> dict[int, Event]:
        """Append a *mark* to each queue: an event that its sender sets on reaching it. Return them by directory."""
        with self._lock:
            marks = {directory: Event() for directory in self._queues}
            for directory, mark in marks.items():
                self._queues[directory][mark] = mark
            self._item_count += len(marks)
        return marks

    def wait(self, deadline: Deadline) -> None:
        """Wait until the notifications that are queued now have been sent, or until the deadline."""
        for mark in self.marks().values():
            mark.wait(deadline.remaining_s())

    def wait_for_room(self) -> None:
        """If the queues are full, wait until their present contents have been sent.

        A request that holds the kernel's lock of a directory would deadlock here.
        """
        if self._item_count >= WAITING_MAX:
            for mark in self.marks().values():
                mark.wait()

    def _start_sender(self, directory: int) -> bool:
        """Start the sender of a directory; return False if no thread can be started."""
        assert self._lock.locked()  # the sender must not look for its queue before that exists
        try:
            self._senders.submit(self._drain_queue, directory)
        except RuntimeError:
            return False
        return True

    def _drain_queue(self, directory: int) -> None:
        while True:
            with self._lock:
                queue = self._queues.get(directory)
                if not queue:
                    self._queues.pop(directory, None)
                    return
                oldest_key = next(iter(queue))
                item = queue.pop(oldest_key)
                self._item_count -= 1
            if isinstance(item, Event):
                item.set()
                continue
            try:
                self._notify(item)
            except Exception:
                log.exception("mount_notice_failed")

    def close(self) -> None:
        """Accept no more notifications. Queued ones are still sent."""
        with self._lock:
            self._is_closed = True
        self._senders.shutdown(wait=False)
