"""Notices to the kernel that a name may stand for something else by now.

The kernel takes one only when the requests that are under way in the directory are answered, which may take as long as
a call to the masters does. So those of a directory wait for each other, and for none of another directory.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dfs.log import get_logger

SENDERS_MAX: Final = 8  # directories whose notices are under way; those of more wait
WAITING_MAX: Final = 10_000  # notices that wait; whoever has another one sends it and waits itself

Notification = list[bytes | bytearray | memoryview]
log = get_logger(__name__)


class Invalidator:
    """Thread-safe."""

    def __init__(self, notify: Callable[[Notification], None]) -> None:
        self._notify = notify
        self._lock = threading.Lock()
        self._waiting: dict[int, dict[bytes, Notification]] = {}  # by the directories that a thread works for
        self._count = 0
        self._is_closed = False
        self._senders = ThreadPoolExecutor(SENDERS_MAX, "dfs-mount-notices")

    def send(self, directory: int, notice: Notification) -> None:
        """Send a notice about a directory soon, and one that waits already only once."""
        with self._lock:
            if self._is_closed:
                return
            is_taken = self._count < WAITING_MAX and (directory in self._waiting or self._begin(directory))
            if is_taken:
                waiting = self._waiting.setdefault(directory, {})
                self._count -= len(waiting)
                waiting[b"".join(notice)] = notice
                self._count += len(waiting)
        if not is_taken:
            self._notify(notice)

    def _begin(self, directory: int) -> bool:
        """Let a thread work for a directory; return False when the machine gives none. The lock is held."""
        try:
            self._senders.submit(self._send_all, directory)
        except RuntimeError:
            return False
        return True

    def _send_all(self, directory: int) -> None:
        """The root of the work for one directory."""
        while True:
            with self._lock:
                waiting = self._waiting.get(directory)
                if not waiting:
                    self._waiting.pop(directory, None)
                    return
                notice = waiting.pop(next(iter(waiting)))
                self._count -= 1
            try:
                self._notify(notice)
            except Exception:
                log.exception("mount_notice_failed")

    def close(self) -> None:
        """Send no more than what waits: the folder is gone."""
        with self._lock:
            self._is_closed = True
        self._senders.shutdown(wait=False)
