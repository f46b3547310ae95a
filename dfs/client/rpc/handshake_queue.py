"""A limit on the concurrent handshakes of one client with one master.

Each thread with a request needs a connection of its own. If hundreds connect at once, their handshakes share the CPU
until all of them time out, and the retries then do the same.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from dfs.runtime.clock import Deadline
from dfs.system.waits import Event

HANDSHAKES_MAX: Final = 8


class _Waiter(NamedTuple):
    began_s: float
    timeout_s: float
    has_turn: Event


class HandshakeQueue:
    """Thread-safe."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._lock = threading.Lock()
        self._connecting: set[_Waiter] = set()
        self._waiters: list[_Waiter] = []  # in order of arrival
        self._succeeded_s = 0.0  # when the last turn ended without an error

    @contextmanager
    def turn(self, timeout_s: float, deadline: Deadline) -> Iterator[Deadline]:
        """Wait for a turn to connect, and yield the deadline for doing so; raise `DeadlineExceeded`.

        The wait and the handshake share the timeout, so a master that hangs is detected in time. The timeout restarts
        whenever another thread gets its connection, so a long queue does not make a master look unresponsive.
        """
        waiter, has_succeeded = _Waiter(time.monotonic(), timeout_s, Event()), False

        def limit() -> Deadline:
            return Deadline(min(deadline.due_s, self._expiry_s(waiter)))

        try:
            with self._lock:
                self._waiters.append(waiter)
                self._grant()
            while not waiter.has_turn.wait(limit().remaining_s()):
                limit().check(f"connecting to {self._address}")
            yield limit()
            self._succeeded_s, has_succeeded = time.monotonic(), True
        finally:
            with self._lock:
                self._connecting.discard(waiter)
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
                self._grant(is_after_failure=not has_succeeded)

    def _expiry_s(self, waiter: _Waiter) -> float:
        return max(waiter.began_s, self._succeeded_s) + waiter.timeout_s

    def _grant(self, *, is_after_failure: bool = False) -> None:
        """Give the free turns to waiters in order of arrival.

        After a failure, the waiter with the most time left goes first: the oldest would have too little to finish.
        """
        assert self._lock.locked()
        while self._waiters and len(self._connecting) < HANDSHAKES_MAX:
            waiter = max(self._waiters, key=self._expiry_s) if is_after_failure else self._waiters[0]
            self._connecting.add(waiter)
            self._waiters.remove(waiter)
            waiter.has_turn.set()
