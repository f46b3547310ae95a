"""A limit on the concurrent handshakes of one client with one master.

Each thread with a request needs a connection of its own. If hundreds connect at once, their handshakes share the CPU
until all of them time out, and the retries then do the same.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from dfs.clock import Deadline

HANDSHAKES_MAX: Final = 8


class HandshakeQueue:
    """Thread-safe."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._slots = threading.Semaphore(HANDSHAKES_MAX)
        self._succeeded_s = 0.0  # when the last turn ended without an error

    @contextmanager
    def turn(self, timeout_s: float, deadline: Deadline) -> Iterator[Deadline]:
        """Wait for a turn to connect, and yield the deadline for doing so; raise `DeadlineExceeded`.

        The timeout of the wait restarts whenever another thread gets its connection, so a long queue does not make a
        master look unresponsive. The handshake then has a timeout of its own: with only the remainder, every handshake
        after a long wait would fail. A master that hangs thus delays a thread for at most twice the timeout.
        """
        began_s = time.monotonic()

        def limit(since_s: float) -> Deadline:
            return Deadline(min(deadline.at_s, max(since_s, self._succeeded_s) + timeout_s))

        while not self._slots.acquire(timeout=limit(began_s).remaining_s()):
            limit(began_s).check(f"connecting to {self._address}")
        try:
            yield limit(time.monotonic())
            self._succeeded_s = time.monotonic()
        finally:
            self._slots.release()
