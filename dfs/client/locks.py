"""Locks on files that hold over all machines: those of one client, and their renewal.

The masters free the locks of clients that fall silent, so a client with locks says every `RENEW_S` that it lives. Who
waits for a lock asks again, after pauses that grow to `PAUSE_MAX_S`: asking costs the masters a read, only taking a
command.
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dfs import paths
from dfs.client.attributes import AttributeCalls
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, DfsError, FileLocked, NoQuorum, NotFound
from dfs.ids import new_session_id
from dfs.log import get_logger
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, FileLock, FileStatus
from dfs.paths import AnyPath

RENEW_S: Final = 10.0
RETRY_S: Final = 1.0  # after a sign of life that did not reach the masters
PAUSE_MIN_S: Final = 0.005  # between two questions for a lock that somebody has
PAUSE_MAX_S: Final = 0.2
END_TIMEOUT_S: Final = 2.0  # for the last word of a client that ends: without it, its locks are free a minute later

log = get_logger(__name__)


class LockHolder(Caller):
    """The locks of one client. Thread-safe. The masters hear of it with its first lock."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        super().__init__(masters, calls, timeout_s)
        self.id = bytes(new_session_id())  # another one after its locks were lost
        self._lock = threading.Lock()
        self._held: set[tuple[int, bool, int]] = set()  # inode, kind and owner of what may be locked
        self._owed: list[FileLock] = []  # to be unlocked
        self._paying = threading.Lock()  # held while one of them is,
        self._paid: tuple[int, bool, int] | None = None  # whose this is
        self._is_known = False  # the masters have answered, and are kept from forgetting it
        self._is_unsure = False  # what it holds was not asked for yet, see `resume`
        self.note: Callable[[bytes], None] = lambda _holder: None  # is told each `id` before it is used
        self._renewer: threading.Thread | None = None
        self._is_closed = threading.Event()

    def may_have(self, inode: int, owner: int, *, is_flock: bool) -> bool:
        """Return whether an owner may have locks on a file."""
        return self._is_unsure or (inode, is_flock, owner) in self._held

    def resume(self, holder: bytes) -> None:
        """Go on with the locks of another process that is gone, whose `id` this was: which, the masters tell later."""
        with self._lock:
            self.id, self._is_unsure = holder, True
            self._need_renewer()

    def _learn(self) -> None:
        """Ask what was locked before `resume`, if that is not known."""
        if not self._is_unsure:
            return
        locks = self._ask(m.ListLocks(self.id), m.ListLocksReply).locks
        with self._lock:
            if self._is_unsure:
                self._held |= {(lock.inode, lock.is_flock, lock.owner) for lock in locks}
                self._is_known, self._is_unsure = bool(locks), False

    def _need_renewer(self) -> None:
        """The lock is held."""
        if self._renewer is None:
            renewer = threading.Thread(target=self._renew, name="dfs-locks", daemon=True)
            renewer.start()  # the machine may give no more threads
            self._renewer = renewer

    def take(self, lock: FileLock) -> m.LockReply:
        """Lock a range, unless somebody keeps it from that: return who does."""
        self._learn()
        owner = lock.inode, lock.is_flock, lock.owner
        self._settle(owner)
        with self._lock:
            holder, is_new = self.id, not self._is_known
            self._held.add(owner)  # also while the outcome is not known
            if is_new:
                self.note(holder)
            self._need_renewer()
        try:
            reply = self._change(lambda call: m.LockFile(call, holder, lock, is_new), m.LockReply)
        except Conflict as error:
            self._lose(holder, error)
            return self.take(lock)
        with self._lock:
            is_lost = holder != self.id  # another thread heard so, maybe before this lock came
            self._is_known |= not is_lost
            if reply.blocker is not None and lock.is_flock:  # what it had is gone, too
                self._held.discard(owner)
        if is_lost and reply.blocker is None:
            self._keep(holder, is_last=True)
            return self.take(lock)
        return reply

    def blocker(self, lock: FileLock) -> m.LockReply:
        """Return who keeps a range from being locked."""
        return self._ask(m.GetLock(self.id, lock), m.LockReply)

    def wait(self, lock: FileLock, wait_s: float) -> m.LockReply:
        """Lock a range, for which others are waited for so long; return who has it then."""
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
            self._lose(holder, error)
        if (lock.start, lock.end) == (0, LOCK_END):
            with self._lock:
                self._held.discard((lock.inode, lock.is_flock, lock.owner))

    def give_up(self, lock: FileLock) -> None:
        """Unlock a range now, or when the masters answer again: nobody will ask for that a second time."""
        try:
            self.release(lock)
        except DfsError as error:
            log.warning("not_unlocked", reason=error.message)
            self.owe(lock)

    def owe(self, lock: FileLock) -> None:
        """Unlock a range when the masters answer again."""
        with self._lock:
            self._owed.append(lock)
            self._need_renewer()

    def _settle(self, owner: tuple[int, bool, int]) -> None:
        """Unlock what an owner has unlocked before, who locks anew: later, it might take that away from it."""
        while True:
            with self._lock:
                owed = [lock for lock in self._owed if (lock.inode, lock.is_flock, lock.owner) == owner]
                is_paid = self._paid == owner
                if not owed and not is_paid:
                    return
                if not is_paid:
                    self._owed.remove(owed[0])
            if is_paid:
                with self._paying:  # until that is unlocked
                    continue
            try:
                self.release(owed[0])
            except BaseException:
                self.owe(owed[0])
                raise

    def _pay(self) -> None:
        """Unlock one of the ranges that could not be unlocked before."""
        with self._paying:
            with self._lock:
                if not self._owed:
                    return
                lock = self._owed.pop(0)
                self._paid = lock.inode, lock.is_flock, lock.owner
            try:
                self.give_up(lock)
            finally:
                self._paid = None

    def close(self) -> None:
        """Unlock everything, if the masters answer soon."""
        self._is_closed.set()
        if self._is_known and self._held:
            self._timeout_s = min(self._timeout_s, END_TIMEOUT_S)
            with suppress(DfsError):
                self._keep(self.id, is_last=True)

    def _keep(self, holder: bytes, *, is_last: bool = False) -> None:
        self._change(lambda call: m.KeepLocks(call, holder, is_last), m.Done)

    def _lose(self, holder: bytes, error: DfsError) -> None:
        """Begin anew: the masters have given the locks of this client up."""
        with self._lock:
            if self.id != holder:
                return
            if self._is_known:
                log.error("locks_lost", count=len(self._held), reason=error.message)
            self.id, self._is_known, self._is_unsure = bytes(new_session_id()), False, False
            self._held.clear()
            self._owed.clear()

    def _renew(self) -> None:
        """The root of the thread that says now and then that this client lives, while it has locks."""
        pause_s = 0.0 if self._is_unsure else RENEW_S
        while not self._is_closed.wait(pause_s):
            with self._lock:
                if not self._held and not self._owed and not self._is_unsure:
                    self._is_known, self._renewer = False, None
                    return
                holder = self.id
            pause_s = RENEW_S
            try:
                self._learn()
                with self._lock:
                    holder, is_known = self.id, self._is_known
                if is_known:  # else the first lock is on its way, and would seem lost
                    self._keep(holder)
                for _ in range(len(self._owed)):
                    self._pay()
            except Conflict as error:
                self._lose(holder, error)
            except DfsError as error:
                log.warning("locks_not_renewed", reason=error.message)
                pause_s = RETRY_S
            except Exception:  # the root of a thread
                log.exception("lock_renewal_crashed")


class LockCalls(AttributeCalls):
    """The part of `DfsClient` that locks files."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float) -> None:
        super().__init__(masters, calls, timeout_s)
        self._locks = LockHolder(masters, calls, timeout_s)
        self._lock_owners = itertools.count(1)

    @contextmanager
    def lock(self, path: AnyPath, *, shared: bool = False, timeout_s: float | None = None) -> Iterator[None]:
        """Lock a file for a `with` block: on all machines only one program at a time gets in. A missing file is made.

        Several can have a `shared` lock together. Wait for at most `timeout_s`, None for ever, then raise `FileLocked`.
        In a mounted folder `flock` takes the same lock. When a program is killed, its locks are free a minute later;
        likewise when the masters do not hear from it, and then the block ends with `Conflict`.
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
            except (ConnectionFailed, DeadlineExceeded, NoQuorum):  # to unlock it now would take as long
                self._locks.owe(lock)
                raise
            except BaseException:
                self._locks.give_up(lock)
                raise
            if reply.blocker is not None:
                raise FileLocked(f"{path!r} is locked by somebody else")
            self._locks.give_up(lock)  # another file has come to the path meanwhile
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
            raise Conflict(f"the lock of {path!r} was lost meanwhile, and others may have had it")

    def _lockable(self, path: str) -> FileStatus:
        try:
            return self._status(path)
        except NotFound:
            return self.create_file(path, exclusive=False)
