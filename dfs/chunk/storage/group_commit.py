"""Group commit: callers that arrive during a commit wait, and the next commit covers all of them.

There is no dedicated thread: one waiting caller becomes the batch leader and commits for the others, so a single caller
has no overhead. Each waiter sleeps on its own lock and is woken once, when its items are committed or when it becomes
the leader. A condition variable would wake every waiter on each commit to contend for the lock and the GIL.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator

from dfs.errors import DfsError, InternalError

BATCH_ITEMS_MAX = 128  # submissions per commit; at four buffers each, they fit in one system call


class _Waiting[T]:
    """A thread that waits for a group commit of its `items`.

    Empty `items` denotes a pause: the thread takes its turn as the committing thread, but commits nothing.
    """

    __slots__ = ("error", "is_done", "items", "size", "wake")

    def __init__(self, items: tuple[T, ...], size: int) -> None:
        self.items = items
        self.size = size
        self.is_done = False
        self.error: DfsError | None = None
        self.wake: threading.Lock | None = None  # held until the waiter is done or leads; None if it never waited


class GroupCommit[T]:
    """Passes batches of items to `commit`, one batch at a time, in arrival order. Thread-safe.

    One of the waiting threads, the batch leader, commits for the others. A new batch leader is at the head of the
    queue. When there is none, the queue is empty.
    """

    def __init__(self, commit: Callable[[list[T]], None], *, batch_size_max: int) -> None:
        """If `commit` raises a `DfsError`, every item in the batch fails with that error."""
        self._commit = commit
        self._batch_size_max = batch_size_max
        self._lock = threading.Lock()
        self._queue: deque[_Waiting[T]] = deque()
        self._has_leader = False

    def submit(self, items: tuple[T, ...], size: int) -> None:
        """Commit `items` (`size` bytes in total) in a single batch and wait; raise the commit's error, if any."""
        waiting = _Waiting(items, size)
        self._wait(waiting)
        if not waiting.is_done:
            self._commit_batch()
        if waiting.error is not None:
            raise type(waiting.error)(waiting.error.message, **waiting.error.details)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Block all commits for the duration of a `with` block."""
        waiting: _Waiting[T] = _Waiting((), 0)
        self._wait(waiting)
        try:
            yield
        finally:
            with self._lock:
                self._queue.popleft()
            self._hand_off([], None)

    def _wait(self, waiting: _Waiting[T]) -> None:
        """Enqueue `waiting` and block until another thread has committed it, or this thread must run the commit."""
        with self._lock:
            self._queue.append(waiting)
            if not self._has_leader:
                self._has_leader = True
                return
            wake = waiting.wake = threading.Lock()
            wake.acquire()
        wake.acquire()

    def _commit_batch(self) -> None:
        """Commit this thread's items and those queued after them, then let the next waiting thread commit."""
        with self._lock:
            batch = self._take_batch()
        error: DfsError | None = InternalError("a commit ended without a result; this is a bug in dfs")
        try:
            self._commit([item for waiting in batch for item in waiting.items])
            error = None
        except DfsError as failure:
            error = failure
        finally:
            self._hand_off(batch, error)

    def _take_batch(self) -> list[_Waiting[T]]:
        batch = [self._queue.popleft()]
        size = batch[0].size
        while self._queue and len(batch) < BATCH_ITEMS_MAX:
            following = self._queue[0]
            if not following.items or size + following.size > self._batch_size_max:
                break
            batch.append(self._queue.popleft())
            size += following.size
        return batch

    def _hand_off(self, batch: list[_Waiting[T]], error: DfsError | None) -> None:
        """Wake the thread that commits next, to keep the disk busy, then the threads of the finished batch."""
        with self._lock:
            following = self._queue[0] if self._queue else None
            self._has_leader = following is not None
        if following is not None and following.wake is not None:
            following.wake.release()
        for waiting in batch:
            waiting.is_done, waiting.error = True, error
            if waiting.wake is not None:
                waiting.wake.release()
