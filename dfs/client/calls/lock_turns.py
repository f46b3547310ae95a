"""Tells the waiters of one client when their turn for a lock has come, which saves them the delay of the next poll."""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from dfs.errors import DfsError
from dfs.net.parts import FileLock

WAIT_MS: Final = 400  # how long the leader holds a request; after 0.5 s a client starts to look for another leader
RETRY_S: Final = 0.2


class LockTurns:
    """Thread-safe. One thread follows the leader while the client has waiters."""

    def __init__(self, follow: Callable[[int], Sequence[FileLock]]) -> None:
        """`follow` waits for at most the given milliseconds, and returns the requests whose turn has come."""
        self._follow = follow
        self._lock = threading.Lock()
        self._listeners: list[Callable[[FileLock], None]] = []
        self._is_running = False

    @contextmanager
    def following(self, on_turn: Callable[[FileLock], None]) -> Iterator[None]:
        """Call `on_turn` in another thread with each request whose turn comes during the block."""
        with self._lock:
            self._listeners.append(on_turn)
            if not self._is_running:
                with suppress(RuntimeError):  # at the thread limit, the waiters only poll
                    threading.Thread(target=self._run, name="dfs-lock-turns", daemon=True).start()
                    self._is_running = True
        try:
            yield
        finally:
            with self._lock:
                self._listeners.remove(on_turn)

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._listeners:
                    self._is_running = False
                    return
            try:
                for ready in self._follow(WAIT_MS):
                    for on_turn in tuple(self._listeners):
                        on_turn(ready)
            except DfsError:  # the waiters' own polls report it
                time.sleep(RETRY_S)
