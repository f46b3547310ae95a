"""Run the parts of a transfer on a thread pool, with ordered results, cancellation and progress reporting."""

import itertools
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from dfs.client.rpc.connections import ForkGuard
from dfs.errors import Overloaded
from dfs.net.blocking.channel import Channel
from dfs.runtime.clock import Deadline
from dfs.system.signals import result_of

ABANDON_WAIT_S = 5.0  # for the threads of an abandoned transfer, which exit as soon as they see the cancellation


class CancelledTransfer(Exception):
    """Raised in a worker thread when another one failed or the transfer was abandoned. Internal to dfs.client."""


class Cancellation:
    """The cancellation flag of one transfer. Setting it also interrupts workers that are blocked on a server."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # reentrant: the garbage collector may call `cancel` inside `watched`
        self._is_cancelled = False
        self._owner = ForkGuard()
        self._channels: set[Channel] = set()

    @property
    def is_cancelled(self) -> bool:
        return self._is_cancelled

    def check(self) -> None:
        """Raise `CancelledTransfer` if the transfer was cancelled."""
        if self._is_cancelled:
            raise CancelledTransfer

    @contextmanager
    def watched(self, *channels: Channel) -> Iterator[None]:
        """Let `cancel` interrupt waits on `channels` during the block."""
        with self._lock:
            self.check()
            self._channels.update(channels)
        try:
            yield
        finally:
            with self._lock:
                self._channels.difference_update(channels)

    def cancel(self) -> None:
        """Cancel the transfer.

        Do nothing in a forked child: finalizing an inherited generator must not shut down the parent's connections.
        """
        if not self._owner.is_here:
            return
        with self._lock:
            self._is_cancelled = True
            for channel in self._channels:
                channel.interrupt()


class Meter:
    """Reports the progress of several threads to one callback, without counting retried bytes twice."""

    def __init__(self, progress: Callable[[int], None] | None) -> None:
        self._progress = progress
        self._lock = threading.Lock()
        self._total = 0

    def advance(self, size: int) -> None:
        if self._progress is not None and size:
            with self._lock:
                self._total += size
                self._progress(size)

    def restart(self) -> None:
        """Reset the progress to zero by reporting a negative count."""
        self.advance(-self._total)

    def part(self) -> Callable[[int], None]:
        """Return a progress callback for one part of the transfer, such as a chunk.

        The callback takes the number of bytes done in that part. Bytes that a retry repeats are not counted again.
        """
        reached = 0

        def at(position: int) -> None:
            nonlocal reached
            if position > reached:
                self.advance(position - reached)
                reached = position

        return at


def begin(thread: threading.Thread) -> threading.Thread:
    """Start a thread and return it; raise `Overloaded` if the thread limit is reached."""
    try:
        thread.start()
    except RuntimeError as error:
        raise _no_thread(error) from None
    return thread


def _no_thread(error: RuntimeError) -> Overloaded:
    return Overloaded(f"cannot start more threads ({error}); raise the user's process limit (ulimit -u)")


def in_order[T, R](
    work: Callable[[T], R], items: Iterable[T], cancellation: Cancellation, *, workers: int, window: int
) -> Generator[R]:
    """Yield `work(item)` for each item in order, using up to `workers` threads and at most `window` items ahead.

    A single item runs on the calling thread. If one item fails, the others are cancelled and joined before the error
    propagates, so no worker writes afterwards. If the caller closes the generator, the join waits at most
    `ABANDON_WAIT_S`.
    """
    iterator = iter(items)
    head = deque(itertools.islice(iterator, 2))
    is_single = len(head) < 2
    all_items = _drained(head, iterator)
    if is_single or workers == 1:
        for item in all_items:
            yield work(item)
        return
    executor = ThreadPoolExecutor(workers, "dfs-transfer")
    is_abandoned = False
    waiting: deque[Future[R]] = deque()
    try:
        for item in all_items:
            try:
                waiting.append(executor.submit(work, item))
            except RuntimeError as error:
                if "shutdown" not in str(error):
                    raise _no_thread(error) from None
                while waiting:  # the main thread has ended, and executors take no more work
                    yield result_of(waiting.popleft())
                yield work(item)
            if len(waiting) >= window:
                yield result_of(waiting.popleft())
        while waiting:
            yield result_of(waiting.popleft())
    except BaseException as error:
        is_abandoned = isinstance(error, GeneratorExit)
        cancellation.cancel()
        raise
    finally:
        executor.shutdown(wait=not is_abandoned, cancel_futures=True)
        if is_abandoned:
            _join_with_timeout(list(executor._threads))  # includes threads that have not begun to run


def _join_with_timeout(threads: list[threading.Thread]) -> None:
    """Join cancelled threads, with a timeout.

    The garbage collector may run this on one of those threads, or while holding a lock that they need.
    """
    deadline = Deadline.after(ABANDON_WAIT_S)
    for thread in threads:
        if thread is not threading.current_thread():
            thread.join(deadline.remaining_s())


def _drained[T](head: deque[T], rest: Iterator[T]) -> Iterator[T]:
    """Yield all items without retaining references, because an item may hold a whole chunk in memory."""
    while head:
        yield head.popleft()
    yield from rest
