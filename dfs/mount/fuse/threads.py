"""The request threads, of which one at a time reads from the kernel (the leader/followers pattern).

The reader handles each request itself. It gives up its role for the duration of the handler, and normally gets it back,
so a sequential program is served without thread switches. An idle thread takes over if a request arrives while the role
is vacant. A handler may therefore block in any way, without announcing it.

One user's requests get only a share of the threads, so that those which wait for an unavailable file delay nobody else.

Idle threads wait in the `Standby`. While it is *armed*, it wakes one of them at the next request or after a short time.

Invariants: the standby is armed exactly while the role is vacant, and a request is queued only while its user, or the
whole pool, is at the limit of threads.
"""

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import Final

from dfs.mount.fuse.standby import Standby
from dfs.runtime.log import get_logger

THREADS_MAX: Final = 256  # concurrent handlers; one more thread reads, and queues further requests
USER_THREADS_MAX: Final = 64  # concurrent handlers for one UID

log = get_logger(__name__)


class RequestThreads:
    """A pool that grows on demand. Each thread runs `serve`, which calls `wait_for_turn` before each read."""

    def __init__(self, device: int, serve: Callable[[], None]) -> None:
        self._serve = serve
        self._standby = Standby(device)
        self._lock = threading.RLock()
        self._reader: int | None = None  # the ID of the thread that has the reader's role; None while it is vacant
        self._thread_count = 0
        self._idle_count = 0
        self._running_by_uid: Counter[int] = Counter()  # the number of admitted requests
        self._running_count = 0
        self._backlogs: defaultdict[int, deque[Callable[[], None]]] = defaultdict(deque)  # the queued requests, by UID
        self._has_ended = False

    def start(self) -> None:
        """Start the first thread. The timer wakes it, not the device, because `serve` may have requests already."""
        with self._lock:
            self._standby.arm_timer()
            self._start_idle_thread()

    def end(self) -> None:
        """Make each thread exit once it is idle. Only the reader calls this, and then returns from `serve`.

        The reader keeps its role, so no other thread reads again. Each thread that exits wakes the next idle one.
        """
        with self._lock:
            self._has_ended = True

    def wait_for_turn(self) -> bool:
        """Block until this thread is the reader. Return False if it must exit instead."""
        if self._reader == threading.get_ident():
            return True
        with self._lock:
            if self.resume_reading():
                return True
            self._idle_count += 1
        return self._stand_by()

    def pause_reading(self, *, is_delayed: bool = False) -> None:
        """Give up the reader's role before code that may block.

        With `is_delayed`, an idle thread takes over after a short time, instead of when a request arrives.
        """
        with self._lock:
            if self._reader != threading.get_ident():
                return
            if not self._idle_count:
                try:
                    self._start_idle_thread()
                except RuntimeError as error:  # no thread reads until a request completes
                    log.warning("mount_has_no_more_threads", count=self._thread_count, reason=str(error))
            self._reader = None
            if is_delayed:
                self._standby.arm_timer()
            else:
                self._standby.arm_device()

    def resume_reading(self) -> bool:
        """Take the reader's role if it is vacant, and return whether it was.

        This thread must then not block until it reads or pauses again.
        """
        with self._lock:
            if self._reader is not None:
                return False
            self._reader = threading.get_ident()
            self._standby.disarm()
            return True

    def admit(self, uid: int) -> bool:
        """Return whether the limits allow another request of a user. If so, `finish` must follow it."""
        with self._lock:
            if self._running_count >= THREADS_MAX or self._running_by_uid[uid] >= USER_THREADS_MAX:
                return False
            self._running_by_uid[uid] += 1
            self._running_count += 1
            return True

    def submit(self, uid: int, work: Callable[[], None]) -> None:
        """Queue a request that was not admitted, or handle it now if another one has finished since."""
        with self._lock:
            if not self.admit(uid):
                self._backlogs[uid].append(work)
                return
        self.pause_reading()
        work()
        self.finish(uid)

    def finish(self, uid: int) -> None:
        """End an admitted request, and handle the queued ones that this permits."""
        while queued := self._finish_and_admit_next(uid):
            uid, work = queued
            self.pause_reading()
            work()

    def _finish_and_admit_next(self, finished_uid: int) -> tuple[int, Callable[[], None]] | None:
        """Return the UID and the work of the queued request that takes the place of a finished one, if any may."""
        with self._lock:
            self._running_by_uid[finished_uid] -= 1
            self._running_count -= 1
            for uid in self._backlogs:
                if self.admit(uid):
                    return uid, self._take_queued(uid)
            return None

    def _take_queued(self, uid: int) -> Callable[[], None]:
        """Remove and return the oldest queued request of a user."""
        assert self._lock.locked()
        backlog = self._backlogs.pop(uid)
        work = backlog.popleft()
        if backlog:
            self._backlogs[uid] = backlog  # now the last, so that the users take turns
        return work

    def _stand_by(self) -> bool:
        """Wait as an idle thread. Return True once this thread is the reader, or False after `end`."""
        while not self._has_ended:
            self._standby.wait()
            with self._lock:
                if self.resume_reading():
                    self._idle_count -= 1
                    return True
        return False

    def _start_idle_thread(self) -> None:
        assert self._lock.locked()
        threading.Thread(target=self._run, name="dfs-mount", daemon=True).start()
        self._thread_count += 1
        self._idle_count += 1

    def _run(self) -> None:
        if self._stand_by():
            self._serve()
        with self._lock:
            self._thread_count -= 1
            if self._thread_count:
                self._standby.arm_timer()  # wakes the next idle thread, which exits too
            else:
                self._standby.close()
