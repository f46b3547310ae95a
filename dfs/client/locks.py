"""Cluster-wide advisory file locks of one client, and the renewal of their lease.

The masters release the locks of an unresponsive client, so a client with locks renews its lease every `RENEW_S`. A
waiter polls with exponential backoff up to `PAUSE_MAX_S`. A poll is only a read on the masters; acquiring a lock is a
Raft log entry.
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, TypeVar

from dfs import paths
from dfs.client.attributes import AttributeCalls
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, DfsError, FileLocked, NoQuorum, NotFound
from dfs.ids import new_session_id
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock, FileStatus
from dfs.paths import AnyPath

RENEW_S: Final = 10.0
RETRY_S: Final = 1.0  # delay after a failed lease renewal
PAUSE_MIN_S: Final = 0.005  # initial polling interval for a contended lock
PAUSE_MAX_S: Final = 0.2
END_TIMEOUT_S: Final = 2.0  # for releasing locks on close; if that fails, they expire after a minute
T = TypeVar("T", bound=m.Message)

log = get_logger(__name__)


class LockHolder(Caller):
    """The advisory file locks of one client. Thread-safe. The first lock registers the client with the masters."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        super().__init__(masters, calls, timeout_s)
        self.id = bytes(new_session_id())  # replaced when the lease is lost
        self._lock = threading.Lock()
        self._held: set[tuple[int, bool, int]] = set()  # (inode, is_flock, owner) of locks that may be held
        self._deferred_unlocks: list[FileLock] = []  # deferred unlocks
        self._unlock_mutex = threading.Lock()  # held while a deferred unlock is in flight
        self._unlocking_owner: tuple[int, bool, int] | None = None  # the owner of that unlock
        self._is_registered = False  # the masters have registered this holder, and its lease is being renewed
        self._needs_fetch = False  # the held locks have not been fetched since `resume`
        self.note: Callable[[bytes], None] = lambda _holder: None  # called with each `id` before its first use
        self._renewer: threading.Thread | None = None
        self._is_closed = threading.Event()

    def may_have(self, inode: int, owner: int, *, is_flock: bool) -> bool:
        """Return whether `owner` may hold locks on the file."""
        return self._needs_fetch or (inode, is_flock, owner) in self._held

    def may_have_any(self, inode: int, is_flock: bool) -> bool:
        """Return whether any owner is known to hold such locks on the file."""
        with self._lock:
            return any(owner[:2] == (inode, is_flock) for owner in self._held)

    def resume(self, holder: bytes) -> None:
        """Take over the file locks of a dead process with the ID `holder`. The list of locks is fetched later."""
        with self._lock:
            self.id, self._needs_fetch = holder, True
            self._start_renewer()

    def _fetch_held(self) -> None:
        """Fetch the list of held locks from the masters if that has not been done since `resume`."""
        if not self._needs_fetch:
            return
        locks = self._ask(m.ListLocks(self.id), m.ListLocksReply).locks
        with self._lock:
            if self._needs_fetch:
                self._held |= {(lock.inode, lock.is_flock, lock.owner) for lock in locks}
                self._is_registered, self._needs_fetch = bool(locks), False

    def _start_renewer(self) -> None:
        """Start the thread that renews the locks' lease, unless it is running. The caller holds `_lock`."""
        if self._renewer is None:
            renewer = threading.Thread(target=self._renew, name="dfs-locks", daemon=True)
            renewer.start()  # may fail at the thread limit, so assign afterwards
            self._renewer = renewer

    def take(self, lock: FileLock) -> m.LockReply:
        """Try to lock a range without waiting. On a conflict, the reply's `blocker` is the conflicting lock."""
        reply = self.acquire([lock], lambda call, holder, is_new: m.LockFile(call, holder, lock, is_new), m.LockReply)
        if reply.blocker is not None and lock.is_flock:  # a failed flock conversion also drops the old lock
            with self._lock:
                self._held.discard((lock.inode, lock.is_flock, lock.owner))
        return reply

    def acquire(
        self, locks: Sequence[FileLock], build: Callable[[CallId, bytes, bool], m.Mutation], reply: type[T]
    ) -> T:
        """Send `build(call ID, holder ID, is_new)`, a request that may give this holder `locks`."""
        self._fetch_held()
        owners = {(lock.inode, lock.is_flock, lock.owner) for lock in locks}
        for owner in owners:
            self._flush_deferred_unlocks(owner)
        with self._lock:
            holder, is_new = self.id, not self._is_registered
            self._held |= owners  # before the request, because its outcome may be unknown
            if is_new:
                self.note(holder)
            self._start_renewer()
        try:
            answer = self._change(lambda call: build(call, holder, is_new), reply)
        except Conflict as error:
            self.lose(holder, error)
            return self.acquire(locks, build, reply)
        with self._lock:
            is_lost = holder != self.id  # another thread saw the lease expire, possibly before this request
            self._is_registered |= not is_lost
        if is_lost and getattr(answer, "blocker", None) is None:
            self._renew_lease(holder, is_last=True)
            return self.acquire(locks, build, reply)
        return answer

    def blocker(self, lock: FileLock) -> m.LockReply:
        """Query the lock that conflicts with `lock`, if any, like F_GETLK."""
        return self._ask(m.GetLock(self.id, lock), m.LockReply)

    def wait(self, lock: FileLock, wait_s: float) -> m.LockReply:
        """Lock a range, waiting up to `wait_s`. On timeout, the reply's `blocker` is the conflicting lock."""
        until_s, pause_s = time.monotonic() + wait_s, PAUSE_MIN_S
        reply = self.take(lock)
        while reply.blocker is not None and (left_s := until_s - time.monotonic()) > 0:
            time.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            reply = self.blocker(lock)
            if reply.blocker is None:
                reply = self.take(lock)
        return reply

    def release(self, lock: FileLock) -> None:
        """Unlock a range."""
        holder = self.id
        try:
            self._change(lambda call: m.UnlockFile(call, holder, lock), m.Done)
        except Conflict as error:
            self.lose(holder, error)
        if (lock.start, lock.end) == (0, LOCK_END):
            with self._lock:
                self._held.discard((lock.inode, lock.is_flock, lock.owner))

    def give_up(self, lock: FileLock) -> None:
        """Unlock a range; if that fails, retry in the background, because the caller will not."""
        try:
            self.release(lock)
        except DfsError as error:
            log.warning("not_unlocked", reason=error.message)
            self.owe(lock)

    def owe(self, lock: FileLock) -> None:
        """Queue an unlock request for the background thread that renews the lease to send."""
        with self._lock:
            self._deferred_unlocks.append(lock)
            self._start_renewer()

    def _flush_deferred_unlocks(self, owner: tuple[int, bool, int]) -> None:
        """Send an owner's deferred unlocks before it locks again; sent later, they could release the new lock."""
        while True:
            with self._lock:
                deferred = [lock for lock in self._deferred_unlocks if (lock.inode, lock.is_flock, lock.owner) == owner]
                is_unlocking = self._unlocking_owner == owner
                if not deferred and not is_unlocking:
                    return
                if not is_unlocking:
                    self._deferred_unlocks.remove(deferred[0])
            if is_unlocking:
                with self._unlock_mutex:  # wait for the in-flight unlock
                    continue
            try:
                self.release(deferred[0])
            except BaseException:
                self.owe(deferred[0])
                raise

    def _send_deferred_unlock(self) -> None:
        """Send one queued unlock request to the masters."""
        with self._unlock_mutex:
            with self._lock:
                if not self._deferred_unlocks:
                    return
                lock = self._deferred_unlocks.pop(0)
                self._unlocking_owner = lock.inode, lock.is_flock, lock.owner
            try:
                self.give_up(lock)
            finally:
                self._unlocking_owner = None

    def close(self) -> None:
        """Release all locks, waiting at most `END_TIMEOUT_S` for the masters."""
        self._is_closed.set()
        if self._is_registered and self._held:
            self._timeout_s = min(self._timeout_s, END_TIMEOUT_S)
            with suppress(DfsError):
                self._renew_lease(self.id, is_last=True)

    def _renew_lease(self, holder: bytes, *, is_last: bool = False) -> None:
        self._change(lambda call: m.KeepLocks(call, holder, is_last), m.Done)

    def lose(self, holder: bytes, error: DfsError) -> None:
        """Forget all locks and generate a new lock holder ID, after the masters expired this client's lease."""
        with self._lock:
            if self.id != holder:
                return
            if self._is_registered:
                log.error("locks_lost", count=len(self._held), reason=error.message)
            self.id, self._is_registered, self._needs_fetch = bytes(new_session_id()), False, False
            self._held.clear()
            self._deferred_unlocks.clear()

    def _renew(self) -> None:
        """Renew the lease and send deferred unlocks while this client has locks (thread entry point)."""
        pause_s = 0.0 if self._needs_fetch else RENEW_S
        while not self._is_closed.wait(pause_s):
            with self._lock:
                if not self._held and not self._deferred_unlocks and not self._needs_fetch:
                    self._is_registered, self._renewer = False, None
                    return
                holder = self.id
            pause_s = RENEW_S
            try:
                self._fetch_held()
                with self._lock:
                    holder, is_registered = self.id, self._is_registered
                if is_registered:  # otherwise the first lock is in flight, and a renewal would report it as lost
                    self._renew_lease(holder)
                for _ in range(len(self._deferred_unlocks)):
                    self._send_deferred_unlock()
            except Conflict as error:
                self.lose(holder, error)
            except DfsError as error:
                log.warning("locks_not_renewed", reason=error.message)
                pause_s = RETRY_S
            except Exception:  # keep renewing after an unexpected error
                log.exception("lock_renewal_crashed")


class LockCalls(AttributeCalls):
    """The locking methods of `DfsClient`."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        super().__init__(masters, calls, timeout_s)
        self._locks = LockHolder(masters, calls, timeout_s)
        self._lock_owners = itertools.count(1)

    @contextmanager
    def lock(self, path: AnyPath, *, shared: bool = False, timeout_s: float | None = None) -> Iterator[None]:
        """Hold a cluster-wide advisory lock on a file during a `with` block. A missing file is created.

        The lock is exclusive unless `shared` is set, and is the same lock that `flock` takes on a mount. Wait at most
        `timeout_s` (None: indefinitely), then raise `FileLocked`.

        Locks expire about a minute after their process dies or loses contact with the masters. If the lock expired
        during the block, leaving the block raises `Conflict`.
        """
        path = paths.normalise(path)
        self._require_attributes()
        until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        owner = next(self._lock_owners)
        while True:
            inode = self._lockable(path).inode
            lock = FileLock(inode, owner, True, not shared, 0, LOCK_END, os.getpid())
            try:
                reply = self._locks.wait(lock, until_s - time.monotonic())
                holder = self._locks.id
                if reply.blocker is None and self._lockable(path).inode == inode:
                    break
            except (ConnectionFailed, DeadlineExceeded, NoQuorum):  # an immediate unlock would time out too
                self._locks.owe(lock)
                raise
            except BaseException:
                self._locks.give_up(lock)
                raise
            if reply.blocker is not None:
                raise FileLocked(f"{path!r} is locked by another holder")
            self._locks.give_up(lock)  # the file was replaced while this client waited
        try:
            yield
        except BaseException:
            self._locks.give_up(lock)
            raise
        try:
            self._locks.release(lock)
        except BaseException:
            self._locks.owe(lock)
            raise
        if holder != self._locks.id:
            raise Conflict(f"the lock on {path!r} was lost while in use; another client may have acquired it")

    def _lockable(self, path: str) -> FileStatus:
        try:
            return self._status(path)
        except NotFound:
            return self.create_file(path, exclusive=False)
