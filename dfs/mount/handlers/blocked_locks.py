"""Waits for the locks of blocked SETLKW requests, and replies to those requests.

A blocked request does not occupy a request thread. One thread polls the masters for all of them, with a pause that
doubles, and runs only while there are any. A request is retried early when its turn in the masters' queue has come, or
when this mount releases a lock on its file.

The file of a new lock is *revalidated*, so that the process sees what the previous holder wrote. If the kernel's pages
or size of the file must be updated for that, the request comes here even though it has its lock. The update blocks on
running requests, and therefore must not happen in a request thread.

A signal cancels a request with EINTR. The thread then gives up its place in the queue, and the lock if an attempt may
have taken it.
"""

import errno
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Final

from dfs.client.calls.locks import PAUSE_MAX_S, PAUSE_MIN_S
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, NoQuorum, Overloaded
from dfs.mount.cache.nodes import Node
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.handlers.handler import Notify
from dfs.mount.handlers.lock_owners import Owner, owner_of
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.mount.remote.outages import OutageWaits
from dfs.net import messages as m
from dfs.net.parts import FileLock
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition

SIGNALS_KEPT: Final = 256  # INTERRUPT requests that overtook the request they refer to
_OUTAGES: Final = (ConnectionFailed, DeadlineExceeded, NoQuorum, Overloaded)  # a blocked request outlasts these
_SUCCESS: Final = 0  # in place of an errno

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class LockRequest:
    """A request for a lock. `unique` is its FUSE request ID.

    It has two stages. Until `is_taken`, it waits for the lock, and a signal cancels it at once. After that, only the
    revalidation of its file is left, and a signal ends it only if that fails in an outage.
    """

    unique: int
    node: Node
    lock: FileLock
    local_blocker: int | None = None  # the owner of the conflicting lock, if it is on this mount
    is_taken: bool = False
    is_uncertain: bool = False  # an attempt with an unknown outcome may have taken the lock
    is_signalled: bool = False  # its process has received a signal
    pause_s: float = PAUSE_MIN_S  # after the next attempt
    due_s: float = 0.0  # the time of the next attempt


class BlockedLocks:
    """The blocked requests of a mount, and the thread that polls for them. Thread-safe."""

    def __init__(
        self,
        holder: DelegatingHolder,
        notify: Notify,
        waits: OutageWaits,
        *,
        take: Callable[[FileLock], m.LockReply],
        revalidate: Callable[[Node, FileLock], object],
        release: Callable[[FileLock], None],
    ) -> None:
        """`take` tries to take a lock, or else joins the queue for it."""
        self._holder = holder
        self._notify = notify
        self._waits = waits
        self._take = take
        self._revalidate = revalidate
        self._release = release
        self._changed = Condition()
        self._waiting: dict[int, LockRequest] = {}  # by request ID
        self._to_undo: list[LockRequest] = []  # ended requests that may still have a place in the queue, or the lock
        self._early_interrupts: deque[int] = deque(maxlen=SIGNALS_KEPT)  # request IDs that `add` has not seen
        self._thread: threading.Thread | None = None
        self._is_closed = False

    def close(self) -> None:
        """From now on, let a blocked request fail if the masters do not answer."""
        self._is_closed = True

    def add(self, request: LockRequest) -> None:
        """Take over a request, including its reply."""
        with self._changed:
            if self._thread is None:
                thread = threading.Thread(target=self._poll, name="dfs-mount-locks", daemon=True)
                thread.start()  # can fail, so `_thread` is set afterwards
                self._thread = thread
            self._changed.notify_all()
            self._waiting[request.unique] = request
            is_signalled = request.unique in self._early_interrupts
        if is_signalled:
            self.interrupt(request.unique)

    def interrupt(self, unique: int) -> None:
        """Cancel a blocked request because its process received a signal."""
        with self._changed:
            request = self._waiting.get(unique)
            if request is None:
                self._early_interrupts.append(unique)
                return
            request.is_signalled = True
            if request.is_taken:  # the polling thread replies
                return
            del self._waiting[unique]
            self._to_undo.append(request)
            self._changed.notify_all()
        self._notify(k.failure(unique, errno.EINTR))

    def await_cancelled(self, owner: Owner) -> None:
        """Wait until the cancelled requests of an owner are undone, which could otherwise release its next lock."""
        with self._changed:
            self._changed.wait_for(lambda: all(owner_of(request.lock) != owner for request in self._to_undo))

    def outlasts(self, error: DfsError) -> bool:
        """Return whether a blocked request goes on waiting after an error."""
        return isinstance(error, _OUTAGES) or self._waits.outlasts(error)

    def wake(self, inode: int) -> None:
        """Make the requests that are blocked on a file retry immediately."""
        with self._changed:
            for request in self._waiting.values():
                if request.lock.inode == inode:
                    request.due_s = 0.0
            self._changed.notify_all()

    def _on_turn(self, lock: FileLock) -> None:
        """Make a request retry immediately, because its turn has come."""
        with self._changed:
            for request in self._waiting.values():
                if request.lock == lock:
                    request.due_s = 0.0
            self._changed.notify_all()

    # --- the polling thread ---------------------------------------------------------------------------------

    def _poll(self) -> None:
        """Poll for the blocked requests until none is left."""
        with ExitStack() as stack:
            # Once a request has to wait for its lock, `_on_turn` is subscribed until this thread ends.
            is_following = False
            while (due := self._next_due()) is not None:
                if not is_following and not all(request.is_taken for request in due):
                    stack.enter_context(self._holder.following(self._on_turn))
                    is_following = True
                for request in due:
                    self._undo_ended_requests()
                    if request.unique not in self._waiting:  # it was cancelled meanwhile
                        continue
                    if (outcome := self._retry(request)) is not None:
                        self._answer(request, outcome)
                self._undo_ended_requests()

    def _next_due(self) -> list[LockRequest] | None:
        """Return the requests to retry now, or None if the thread is no longer needed.

        If there is nothing to do yet, sleep until there may be, and return an empty list.
        """
        with self._changed:
            if not self._waiting and not self._to_undo:
                self._thread = None
                return None
            now_s = time.monotonic()
            due = [request for request in self._waiting.values() if request.due_s <= now_s]
            if not due and not self._to_undo:
                next_s = min(request.due_s for request in self._waiting.values())
                self._changed.wait(next_s - now_s)
            for request in due:
                request.due_s = now_s + request.pause_s
                request.pause_s = min(2 * request.pause_s, PAUSE_MAX_S)
            return due

    def _undo_ended_requests(self) -> None:
        """Give up the queue places of cancelled and failed requests, and the locks that they may have taken."""
        while self._to_undo:
            request = self._to_undo[0]
            try:
                self._holder.leave(request.lock)
                # If the owner was granted other locks on the file, the unlock could release those too.
                if request.is_uncertain and not self._holder.has(request.lock):
                    self._release(request.lock)
            except Exception:  # without this thread, the other requests would get no reply
                log.exception("mount_lock_crashed")
            with self._changed:
                del self._to_undo[0]
                self._changed.notify_all()

    def _retry(self, request: LockRequest) -> int | None:
        """Retry a blocked request. Return `_SUCCESS`, an errno on failure, or None if it is still blocked."""
        try:
            return self._attempt(request)
        except (DfsError, OSError) as error:
            if not isinstance(error, DfsError) or not self.outlasts(error):
                return error_number(error)
            # This is an outage, so the request goes on waiting unless a signal or the unmount ends it.
            if error.may_have_happened:
                request.is_uncertain = True
            if request.is_signalled:
                return errno.EINTR
            return error_number(error) if self._is_closed else None
        except Exception:  # the blocked process needs a reply even after a bug
            log.exception("mount_lock_crashed")
            return errno.EIO

    def _attempt(self, request: LockRequest) -> int | None:
        """Take the lock if it is free, and revalidate the file. Return `_SUCCESS`, EDEADLK, or None if blocked."""
        if not request.is_taken:
            reply = self._holder.blocker(request.lock, waits=True)  # only a query, whereas `_take` costs a Raft entry
            if reply.blocker is None:
                reply = self._take(request.lock)
            request.local_blocker = self._local_blocker(reply)
            if reply.blocker is not None:
                if not request.lock.is_flock and self._is_deadlock(request):  # flock(2) detects no deadlocks
                    return errno.EDEADLK
                return None
            with self._changed:
                request.is_taken = True
        self._revalidate(request.node, request.lock)
        return _SUCCESS

    def _answer(self, request: LockRequest, outcome: int) -> None:
        """Reply to a request unless it was cancelled. Release a lock that its process will not learn of."""
        with self._changed:
            is_wanted = self._waiting.pop(request.unique, None) is not None
            if is_wanted and not request.is_taken:  # it has failed, and may still have its place in the queue
                self._to_undo.append(request)
        if request.is_taken and (outcome != _SUCCESS or not is_wanted):
            self._release(request.lock)
        if not is_wanted:
            return
        if outcome == _SUCCESS:
            self._notify(k.reply(request.unique))
        else:
            self._notify(k.failure(request.unique, outcome))

    def _local_blocker(self, reply: m.LockReply) -> int | None:
        """Return the owner of the conflicting lock if it is on this mount."""
        if reply.blocker is None or reply.holder != self._holder.id:
            return None
        return reply.blocker.owner

    def _is_deadlock(self, request: LockRequest) -> bool:
        """Return whether the chain of blocked owners on this mount leads back to a request."""
        with self._changed:
            by_owner = {other.lock.owner: other for other in self._waiting.values() if not other.lock.is_flock}
        chain: list[LockRequest] = []
        blocked: LockRequest | None = request
        while blocked is not None and blocked not in chain:
            chain.append(blocked)
            blocked = None if blocked.local_blocker is None else by_owner.get(blocked.local_blocker)
        if blocked is not request:
            return False
        # The blockers were observed at different times, so query them again. In a real deadlock, none has changed.
        return all(link.local_blocker == self._local_blocker(self._holder.blocker(link.lock)) for link in chain)
