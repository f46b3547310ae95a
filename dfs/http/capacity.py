"""The slots and threads of a worker, and those that one request holds.

A request takes a slot of the worker and one of its share. If its response has to wait for the client, it exchanges both
for a place among the slow responses. From then on it reads its content in separate threads, so it delays no request.
"""

import asyncio
from collections.abc import Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dfs.http.limits import Limits
from dfs.http.messages import ShareFull
from dfs.http.slots import Slots

PATIENCE_S: Final = 0.5  # for the client to accept one piece, before its response gives up the slots
BUSY_PATIENCE_S: Final = 0.1  # the same while other requests wait for them


class Capacity:
    def __init__(self, limits: Limits) -> None:
        self.slots = Slots(limits.requests, limits.queued)
        self.shares = Slots(limits.share_requests, limits.share_queued)
        self.threads = ThreadPoolExecutor(limits.requests, "dfs-http")
        self.slow_downloads = Slots(limits.share_slow_downloads, 0)
        self.slow_buffers = Slots(limits.slow_buffers, 0)
        self.slow_reads = Slots(limits.share_slow_reads, limits.connections)
        self.slow_threads = ThreadPoolExecutor(limits.slow_reads, "dfs-http-slow")

    def close(self) -> None:
        self.threads.shutdown(wait=False)
        self.slow_threads.shutdown(wait=False)


class Holding:
    """What one request holds. `claim` and `patience_s` are thread-safe; the rest must be called in the event loop."""

    def __init__(self, capacity: Capacity) -> None:
        self._capacity = capacity
        self.has_slot = False
        self.share: Hashable | None = None
        self._place: tuple[Slots, Hashable] | None = None  # among the slow responses, in place of the slots

    def claim(self, share: Hashable) -> None:
        if self.share is None:
            if not self._capacity.shares.try_acquire(share):
                raise ShareFull(share)
            self.share = share

    def patience_s(self) -> float:
        is_busy = self._capacity.slots.queues or self.share in self._capacity.shares.queues
        return BUSY_PATIENCE_S if is_busy else PATIENCE_S

    def give_way(self, *, is_buffer_small: bool) -> None:
        """Give up the slots, unless the limit on such slow responses is reached."""
        capacity = self._capacity
        places, name = (capacity.slow_downloads, self.share) if is_buffer_small else (capacity.slow_buffers, None)
        if self.has_slot and places.try_acquire(name):
            self.release()
            self._place = places, name

    def release(self) -> None:
        if self._place is not None:
            self._place[0].release(self._place[1])
            return
        if self.has_slot:
            self.has_slot = False
            self._capacity.slots.release()
        if self.share is not None:
            self._capacity.shares.release(self.share)

    def start[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run a blocking step of the response in a thread."""
        if self.has_slot:
            return asyncio.get_running_loop().run_in_executor(self._capacity.threads, work)
        return asyncio.ensure_future(self._run_without_slot(work))

    async def _run_without_slot[T](self, work: Callable[[], T]) -> T:
        reads = self._capacity.slow_reads
        await reads.wait(None, self.share)  # its queue has room for every connection, and each read has a timeout
        try:
            return await asyncio.get_running_loop().run_in_executor(self._capacity.slow_threads, work)
        finally:
            reads.release(self.share)
