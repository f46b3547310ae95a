"""An instrumented lock for testing races without sleeps."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

TIMEOUT_S = 60.0


class RacedLock:
    """Replaces the lock `owner.attribute`, and detects when a competing thread blocks on it.

    Call `race` at the critical point of the code under test. If that code holds the lock, the competitor blocks. If it
    does not, the competitor runs to completion, which produces the bad interleaving deterministically.
    """

    def __init__(self, owner: object, attribute: str) -> None:
        self._lock = getattr(owner, attribute)
        self._blocked_or_done = threading.Event()
        self._competitor: Future[object] | None = None
        setattr(owner, attribute, self)

    def __enter__(self) -> None:
        if not self._lock.acquire(blocking=False):
            self._blocked_or_done.set()
            self._lock.acquire()

    def __exit__(self, *_error: object) -> None:
        self._lock.release()

    def locked(self) -> bool:
        return self._lock.locked()

    def race(self, work: Callable[[], object]) -> None:
        """Run `work` in another thread, and wait until it blocks on the lock or finishes."""
        pool = ThreadPoolExecutor(1)
        self._competitor = pool.submit(work)
        self._competitor.add_done_callback(lambda _: self._blocked_or_done.set())
        pool.shutdown(wait=False)
        assert self._blocked_or_done.wait(TIMEOUT_S), "the competing thread neither blocked nor finished"

    def join(self) -> None:
        """Wait for the competing thread, and raise its exception, if any."""
        assert self._competitor is not None, "the code under test never reached the race"
        self._competitor.result(TIMEOUT_S)
