"""Limits on the requests in progress, with bounded queues in which a request waits without a thread."""

import asyncio
import threading
from collections import Counter, deque
from collections.abc import Hashable


class Slots:
    """`count` slots for each name, and a queue of up to `queued_max` waiters, which are served in order.

    `try_acquire` is thread-safe. The other methods must be called in the event loop.
    """

    def __init__(self, count: int, queued_max: int) -> None:
        self._count, self._queued_max = count, queued_max
        self._lock = threading.Lock()
        self._used: Counter[Hashable] = Counter()
        self.queues: dict[Hashable, deque[asyncio.Future[None]]] = {}  # only those that are not empty

    def try_acquire(self, name: Hashable = None) -> bool:
        with self._lock:
            if self._used[name] >= self._count:
                return False
            self._used[name] += 1
            return True

    async def wait(self, until_s: float | None, name: Hashable = None) -> bool:
        """Acquire a slot by the event loop's time `until_s`. Return False after that time, or if the queue is full."""
        if self.try_acquire(name):
            return True
        if len(self.queues.get(name, ())) >= self._queued_max:
            return False
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[None] = loop.create_future()
        self.queues.setdefault(name, deque()).append(turn)
        try:
            await asyncio.wait([turn], timeout=None if until_s is None else max(0.0, until_s - loop.time()))
        except asyncio.CancelledError:
            if turn.done():
                self.release(name)
            raise
        finally:
            if not turn.done():
                self._dequeue(name, turn)
        return turn.done()

    def release(self, name: Hashable = None) -> None:
        """Pass a slot to the first waiter, or free it."""
        if name in self.queues:
            turn = self.queues[name][0]
            self._dequeue(name, turn)
            turn.set_result(None)
            return
        with self._lock:
            self._used[name] -= 1
            if not self._used[name]:
                del self._used[name]

    def _dequeue(self, name: Hashable, turn: asyncio.Future[None]) -> None:
        self.queues[name].remove(turn)
        if not self.queues[name]:
            del self.queues[name]
