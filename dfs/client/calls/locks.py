"""Cluster-wide advisory file locks of one client, and the renewal of their lease.

Other clients can take the locks of an unresponsive client, so a client with locks renews its lease every `RENEW_S`. A
waiter polls with exponential backoff up to `PAUSE_MAX_S`, which keeps its place in the leader's queue. A poll is only a
read on the masters; acquiring a lock is a Raft log entry.
"""

import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import Final

from dfs import paths
from dfs.client.calls.attributes import AttributeCalls
from dfs.client.calls.lock_turns import LockTurns
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, DfsError, FileLocked, NoQuorum, NotFound
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock, FileStatus
from dfs.paths import AnyPath
from dfs.rules.ids import ID_SIZE, new_session_id
from dfs.runtime.clock import Deadline, boot_s
from dfs.runtime.log import get_logger
from dfs.system.waits import Condition, Event
lazy from dfs.net.lock_ranges import lock_inode

RENEW_S: Final = 10.0
RETRY_S: Final = 1.0  # delay after a failed lease renewal
PAUSE_MIN_S: Final = 0.005  # initial polling interval for a contended lock
PAUSE_MAX_S: Final = 0.2
END_TIMEOUT_S: Final = 2.0  # for releasing locks on close; if that fails, they expire after a minute
DOUBT_S: Final = m.HOLDER_LEASE_MS / 2000  # a lease that was last renewed this long ago may expire during a call
RENEWAL_WAIT_S: Final = 2.0  # how long calls wait for the renewal of such a lease
type OwnerKey = tuple[int, bool, int]  # inode, is_flock, owner

log = get_logger(__name__)


def owner_key(lock: FileLock) -> OwnerKey:
    return lock.inode, lock.is_flock, lock.owner


class HolderListener:
    """Receives the changes of a `LockHolder`, under its lock. A mount records them for its next daemon."""

    def on_use(self, holder: bytes) -> None:
        """Handle an ID that the masters are about to learn."""

    def on_replace(self, holder: bytes, kept: Sequence[FileLock]) -> None:
        """Handle a new ID. All locks except `kept` are lost."""

    def on_resume(self, locks: Sequence[FileLock], owed: Sequence[FileLock]) -> None:
        """Handle the locks that the masters list for a resumed ID. The unlocks in `owed` have not reached them."""

    def on_owe(self, owed: Sequence[FileLock]) -> None:
        """Handle a change of the unlocks that have not reached the masters."""


class LockHolder(Caller):
    """The advisory file locks of one client. Thread-safe. The first lock registers the client with the masters."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        super().__init__(masters, calls, timeout_s)
        self.id = bytes(new_session_id())  # replaced when a lock is lost
        self.listener = HolderListener()
        self.turns = LockTurns(lambda wait_ms: self._ask(m.FollowTurns(self.id, wait_ms), m.FollowTurnsReply).ready)
        self._lock = Condition()
        self._held: set[OwnerKey] = set()  # the owners that may hold locks
        self._owed: list[FileLock] = []  # unlocks that have not reached the masters
        self._unlock_mutex = threading.Lock()  # held while those are sent
        self._replace_mutex = threading.Lock()  # held while `id` is replaced
        self._is_registered = False  # the masters have registered this holder, and its lease is being renewed
        self._needs_fetch = False  # the held locks have not been fetched since `resume`
        self._is_suspect = False  # the masters may have rejected `id`
        self._renewed_s = boot_s()  # when the last successful renewal was sent
        self._awaited_s: float | None = None  # since when calls have waited for a renewal
        self._renewer: threading.Thread | None = None
        self._is_due = Event()  # wakes the renewer
        self._is_closed = False

    def may_have(self, inode: int, owner: int, *, is_flock: bool) -> bool:
        """Return whether `owner` may hold locks on the file."""
        return self._needs_fetch or (inode, is_flock, owner) in self._held

    def may_have_any(self, inode: int, is_flock: bool) -> bool:
        """Return whether any owner is known to hold such locks on the file."""
        with self._lock:
            return any(owner[:2] == (inode, is_flock) for owner in self._held)

    def resume(self, holder: bytes, held: Iterable[OwnerKey] = (), owed: Iterable[FileLock] = ()) -> None:
        """Take over the file locks of a dead process with the ID `holder`, and the unlocks that it has not sent.
        `held` has owners that are known to hold locks; the complete list is fetched later."""
        with self._lock:
            self.id, self._needs_fetch, self._is_suspect = holder, True, True
            self._is_registered = True  # registering the ID again would make the token of a lost lock valid
            self._held.update(held)
            self._owed += owed
            self._is_due.set()
            self._start_renewer()

    def _fetch_held(self) -> None:
        """Fetch the list of held locks from the masters if that has not been done since `resume`."""
        if not self._needs_fetch:
            return
        locks = self._ask(m.ListLocks(self.id), m.ListLocksReply).locks
        with self._lock:
            if self._needs_fetch:
                self._held.update(map(owner_key, locks))
                self.listener.on_resume(locks, self._owed)
                self._needs_fetch = False

    def _start_renewer(self) -> None:
        """Start the thread that renews the locks' lease, unless it is running."""
        assert self._lock.locked()
        if self._renewer is None:
            renewer = threading.Thread(target=self._renew, name="dfs-locks", daemon=True)
            renewer.start()  # may fail at the thread limit, so assign afterwards
            self._renewer = renewer

    # --- locking ----------------------------------------------------------------------------------------------

    def take(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Try to lock a range without blocking. On a conflict, the reply's `blocker` is the conflicting lock or an
        earlier request. With `waits`, the owner then joins the queue, and must poll with `blocker` or call `leave`."""
        reply = self.acquire(
            [lock], lambda call, holder, is_new: m.LockFile(call, holder, lock, is_new, waits), m.LockReply
        )
        if reply.blocker is not None and lock.is_flock:  # a failed flock conversion also drops the old lock
            with self._lock:
                self._held.discard(owner_key(lock))
        return reply

    def acquire[T: m.Message](
        self, locks: Sequence[FileLock], build: Callable[[CallId, bytes, bool], m.Mutation], reply: type[T]
    ) -> T:
        """Send `build(call ID, holder ID, is_new)`, a request that may give this holder `locks`."""
        self._fetch_held()
        owners = set(map(owner_key, locks))
        self._send_owed(owners)  # sent later, they could release the new lock
        with self._lock:
            holder, is_new, sent_s = self.id, not self._is_registered, boot_s()
            self._held |= owners  # before the request, because its outcome may be unknown
            if is_new:
                self.listener.on_use(holder)
            self._start_renewer()
        try:
            answer = self._change(lambda call: build(call, holder, is_new), reply)
        except Conflict as error:
            self.lose(holder, error)
            return self.acquire(locks, build, reply)
        with self._lock:
            is_lost = holder != self.id  # another thread saw the lease expire, possibly before this request
            if not is_lost:
                self._is_registered, self._renewed_s = True, sent_s
        if is_lost and getattr(answer, "blocker", None) is None:
            self._renew_lease(holder, is_last=True)
            return self.acquire(locks, build, reply)
        return answer

    def blocker(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Query the lock that conflicts with `lock`, if any, like F_GETLK. `waits`: this is the poll of a waiter."""
        return self._ask(m.GetLock(self.id, lock, waits or None), m.LockReply)

    def leave(self, lock: FileLock) -> None:
        """Try to leave the queue for a lock. Otherwise the leader notices that the polls have stopped."""
        with suppress(DfsError):
            deadline = Deadline.after(min(self._timeout_s, END_TIMEOUT_S))
            self._masters.call(m.GetLock(self.id, lock, waits=False), m.LockReply, deadline)

    def wait(self, lock: FileLock, wait_s: float) -> m.LockReply:
        """Lock a range, waiting up to `wait_s`. On timeout, the reply's `blocker` is the conflicting lock."""
        until_s, pause_s, is_turn = time.monotonic() + wait_s, PAUSE_MIN_S, Event()
        reply = self.take(lock, waits=wait_s > 0)
        if reply.blocker is None or wait_s <= 0:
            return reply
        with self.turns.following(lambda ready: is_turn.set() if ready == lock else None):
            while (left_s := until_s - time.monotonic()) > 0:
                is_turn.wait(min(pause_s, left_s))
                is_turn.clear()
                pause_s = min(2 * pause_s, PAUSE_MAX_S)
                reply = self.blocker(lock, waits=True)
                if reply.blocker is None:
                    reply = self.take(lock, waits=True)
                    if reply.blocker is None:
                        return reply
        self.leave(lock)
        return reply

    # --- unlocking --------------------------------------------------------------------------------------------

    def release(self, lock: FileLock) -> bool:
        """Unlock a range. Return False if the owner had no locks on the file, as after their loss."""
        self._fetch_held()
        with self._lock:
            holder, owner = self.id, owner_key(lock)
            was_held = owner in self._held
        try:
            self._change(lambda call: m.UnlockFile(call, holder, lock), m.Done)
        except Conflict as error:
            self.lose(holder, error)
            return self.release(lock) if owner in self._held else False
        if (lock.start, lock.end) == (0, LOCK_END):
            with self._lock:
                self._held.discard(owner)
        return was_held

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
            self._set_owed([*self._owed, lock])
            self._start_renewer()

    def _set_owed(self, owed: list[FileLock]) -> None:
        assert self._lock.locked()
        self._owed = owed
        self.listener.on_owe(owed)

    def _send_owed(self, owners: set[OwnerKey] | None = None) -> None:
        """Send the queued unlocks of some owners, or of all. Each stays in the queue until the masters have replied."""

        def first() -> FileLock | None:
            return next((lock for lock in self._owed if owners is None or owner_key(lock) in owners), None)

        while first() is not None:
            with self._unlock_mutex:
                if (lock := first()) is not None:
                    self.release(lock)
                    with self._lock:
                        self._set_owed([one for one in self._owed if one is not lock])

    def close(self) -> None:
        """Release all locks, waiting at most `END_TIMEOUT_S` for the masters."""
        self._is_closed = True
        self._is_due.set()
        if self._is_registered and self._held:
            self._timeout_s = min(self._timeout_s, END_TIMEOUT_S)
            with suppress(DfsError):
                self._renew_lease(self.id, is_last=True)

    # --- the lease --------------------------------------------------------------------------------------------

    def _renew_lease(self, holder: bytes, *, is_last: bool = False) -> None:
        self._change(lambda call: m.KeepLocks(call, holder, is_last), m.Done)

    def suspect(self, holder: bytes) -> None:
        """Record that the masters have rejected a fencing token with this ID, and find out why in the background."""
        with self._lock:
            if holder == self.id:
                self._is_suspect = True
                self._is_due.set()
                self._start_renewer()

    def verify(self) -> None:
        """Try to find out now which locks are lost, if the ID is suspect."""
        if self._is_suspect:
            with suppress(DfsError):
                self._confirm()

    def await_renewal(self) -> None:
        """Wait briefly for a renewal if a lock may be lost, as after a suspend. The other locks then have a new ID."""
        with self._lock:
            if self._is_in_doubt():
                if self._awaited_s is None:
                    self._awaited_s = time.monotonic()
                    self._is_due.set()
                left_s = self._awaited_s + RENEWAL_WAIT_S - time.monotonic()
                self._lock.wait_for(lambda: not self._is_in_doubt(), left_s)

    def _is_in_doubt(self) -> bool:
        return self._is_suspect or (self._is_registered and boot_s() - self._renewed_s > DOUBT_S)

    def _confirm(self) -> None:
        """Renew the lease, or replace the ID if a lock is lost."""
        self._fetch_held()
        with self._lock:
            holder, sent_s = self.id, boot_s()
            if not self._is_registered and not self._is_suspect:
                return  # the first lock is in flight, and a renewal would report it as lost
        try:
            self._renew_lease(holder)
        except Conflict as error:
            self.lose(holder, error)
        with self._lock:
            if holder == self.id:
                self._set_renewed(sent_s)

    def _set_renewed(self, sent_s: float) -> None:
        assert self._lock.locked()
        self._renewed_s, self._awaited_s, self._is_suspect = sent_s, None, False
        self._lock.notify_all()

    def lose(self, holder: bytes, error: DfsError) -> None:
        """Continue under a new ID, with the locks that no other client has taken, after the masters rejected `holder`.

        The new ID is derived from the old one, so a call with an unknown outcome can be repeated, even by a successor.
        """
        with self._replace_mutex:
            if self.id != holder:
                return
            successor, sent_s = blake2b(holder, digest_size=ID_SIZE).digest(), boot_s()
            with suppress(Conflict):  # the masters have forgotten the holder, so all locks are lost
                self._change(lambda call: m.KeepLocks(call, holder, successor=successor), m.Done)
            kept = self._ask(m.ListLocks(successor), m.ListLocksReply).locks
            with self._lock:
                owners = set(map(owner_key, kept))
                if self._is_registered and (lost := self._held - owners):
                    log.error("locks_lost", count=len(lost), reason=error.message)
                self.id, self._held, self._is_registered, self._needs_fetch = successor, owners, bool(kept), False
                self.listener.on_replace(successor, kept)
                self.listener.on_use(successor)  # last, so that a successor repeats an unfinished replacement
                self._set_owed([lock for lock in self._owed if owner_key(lock) in owners])
                self._set_renewed(sent_s)
                if kept:
                    self._start_renewer()

    def _renew(self) -> None:
        """Renew the lease and send queued unlocks while this client has locks (thread entry point)."""
        pause_s = RENEW_S
        while True:
            self._is_due.wait(pause_s)
            self._is_due.clear()
            if self._is_closed:
                return
            with self._lock:
                if not self._held and not self._owed and not self._is_suspect:
                    self._is_registered, self._renewer = False, None
                    self._lock.notify_all()
                    return
            pause_s = RENEW_S
            try:
                self._confirm()
                self._send_owed()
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

        Waiters are served in the order of their arrival. Another client can take the lock about a minute after its
        process dies or loses contact with the masters. Leaving the block then raises `Conflict`.
        """
        path = paths.normalise(path)
        until_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        owner = next(self._lock_owners)
        while True:
            inode = self._lockable(path).inode
            lock = FileLock(lock_inode(path, inode), owner, True, not shared, 0, LOCK_END, os.getpid())
            try:
                reply = self._locks.wait(lock, until_s - time.monotonic())
                if reply.blocker is None and self._lockable(path).inode == inode:
                    break
            except ConnectionFailed, DeadlineExceeded, NoQuorum:  # an immediate unlock would time out too
                self._locks.owe(lock)
                raise
            except BaseException:
                self._locks.give_up(lock)
                self._locks.leave(lock)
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
            was_held = self._locks.release(lock)
        except BaseException:
            self._locks.owe(lock)
            raise
        if not was_held:
            raise Conflict(f"the lock on {path!r} was lost while in use; another client may have acquired it")

    def _lockable(self, path: str) -> FileStatus:
        try:
            return self._status(path)
        except NotFound:
            return self.create_file(path, exclusive=False)
