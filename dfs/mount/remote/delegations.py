"""The file locks of a mount: it grants those of a delegated file itself, and asks the masters for all others.

An *ordinary* lock costs a Raft entry to take and one to release. For a file that is locked repeatedly without
contention, the mount therefore acquires a *delegation*: the right to grant its `flock` locks, or its `fcntl` locks,
locally. When another client wants a lock, the mount returns the delegation, and the locks under it become ordinary.

A lock of either kind is *lost* if the masters give it to another client because this mount did not respond. `take` then
fails on that file until its processes have released all lost locks with `give_up`.

The other parts are in this package:

- `delegation_policy` decides which files are delegated.
- `lock_delegate` acquires and returns the delegations. `LockDelegate.locked` holds the mutex of a file's delegation for
  a block. `LockDelegate.usable` also confirms that locks may be granted under it, which an unlock does not need.
- `held_delegation` has the states of a delegation, and explains its `note`, the record of its locks.
- `ordinary_locks` records the locks that the masters have granted.
- `fencing` decides which mutations depend on a lock: those of its file, and those by its *session* (see setsid(2)).
- `lost_locks` keeps a process that has lost a lock from writing, and follows one loss from start to end.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from dfs import errors
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.delegation_policy import LockUsage
from dfs.mount.remote.fencing import DirtyFiles, Sessions, protects, session_of
from dfs.mount.remote.held_delegation import HeldDelegation
from dfs.mount.remote.lock_delegate import NOT_RELEASED, LockDelegate
from dfs.mount.remote.lost_locks import LockFence, discard_dependent_data
from dfs.mount.remote.ordinary_locks import OrdinaryLocks, file_lock_of, key_of, range_of
from dfs.net import messages as m
from dfs.net.lock_ranges import SNAPSHOT_INODES, Lock, LockKey, first_conflict, with_lock, without_range
from dfs.net.parts import LOCK_END, FileLock


class DelegatingHolder:
    """The locks of a mount, with the interface of the `LockHolder` that requests the ordinary ones. Thread-safe."""

    def __init__(
        self,
        client: MountClient,
        handover: HandoverState,
        files: DirtyFiles,
        may_write: Callable[[int], bool] = lambda _: True,
        fetch_grants: Callable[[], None] = lambda: None,
    ) -> None:
        """`may_write` says whether the access key can write an inode, and `fetch_grants` updates its answers."""
        self._may_write = may_write
        self._holder = client.lock_holder  # requests the ordinary locks, which `_ordinary` records
        self._usage = LockUsage()
        is_protected = partial(protects, may_write)
        discard = partial(discard_dependent_data, files, is_protected)
        self._ordinary = OrdinaryLocks(self._holder, handover, discard)
        self._delegate = LockDelegate(
            client, handover, files=files, ordinary=self._ordinary, usage=self._usage, discard=discard
        )
        self._delegations = self._delegate.delegations  # only `_delegate` adds and removes them
        fence = LockFence(self._holder, self._ordinary, self._delegate, is_protected, fetch_grants)
        client.delegations.fence = fence.token
        client.delegations.on_fenced = fence.on_fenced

    def start(self) -> None:
        self._delegate.start()

    def close(self) -> None:
        self._delegate.close()

    # --- queries --------------------------------------------------------------------------------------------

    @property
    def id(self) -> bytes:
        """The holder ID in replies that name a lock of this mount."""
        return self._holder.id

    def may_have(self, inode: int, owner: int, *, is_flock: bool) -> bool:
        """Return whether `owner` may hold locks on the file. Unlike in `has`, a request that is in doubt counts."""
        key = LockKey(inode, is_flock)
        held = self._delegations.get(key)
        if held is not None and any(granted.owner == owner for granted in held.note.locks):
            return True
        if self._ordinary.has(key, owner):  # unlike `_holder`, it remembers lost locks
            return True
        return self._holder.may_have(inode, owner, is_flock=is_flock)

    def has(self, lock: FileLock) -> bool:
        """Return whether the owner of a request was granted locks on the file."""
        key = key_of(lock)
        held = self._delegations.get(key)
        if held is not None and any(granted.owner == lock.owner for granted in held.note.locks):
            return True
        return self._ordinary.has(key, lock.owner)

    def owners_in_range(self, lock: FileLock) -> set[int]:
        return {granted.owner for granted in self.locks_in_range(lock)}

    def locks_in_range(self, lock: FileLock) -> list[Lock]:
        """Return the locks on this mount that overlap `lock`."""
        key = key_of(lock)
        wanted = range_of(lock)
        held = self._delegations.get(key)
        delegated = () if held is None else held.note.locks
        return [granted for granted in (*delegated, *self._ordinary.locks(key)) if granted.overlaps(wanted)]

    def is_lost(self, lock: FileLock) -> bool:
        """Return whether the locks on a file are known to be lost. After a rejected token, this asks the masters."""
        self._holder.verify()
        key = key_of(lock)
        return self._delegate.is_lost(key) or self._ordinary.is_lost(key)

    def blocker(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Query the lock that conflicts with `lock`, if any. With `waits`, the owner keeps its place in the queue."""
        key = key_of(lock)
        with self._delegate.usable(key) as held:
            if held is not None:
                return self._local_reply(key, first_conflict(held.note.locks, range_of(lock)))
        reply = self._holder.blocker(lock, waits=waits)
        self._note_remote_blocker(key, reply)
        return reply

    # --- locking --------------------------------------------------------------------------------------------

    def take(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Try to lock a range without blocking. Raise `Fenced` while a lock on the file is lost.

        After a conflict, the reply's `blocker` is the other lock. With `waits`, the owner then joins the lock's queue.
        """
        key = key_of(lock)
        wanted = range_of(lock)
        session = session_of(lock.pid)
        if self._ordinary.is_lost(key):
            raise errors.Fenced(NOT_RELEASED)
        if self._usage.is_worth_delegating(key) and self._can_delegate(key):
            self._delegate.acquire(key)
        with self._delegate.usable(key) as held:
            if held is not None:
                reply = self._take_delegated(held, key, wanted, session, waits=waits)
                if reply is not None:
                    return reply
                self._delegate.give_back(held)
        reply = self._take_ordinary(lock, session, waits=waits)
        self._note_remote_blocker(key, reply)
        return reply

    def _can_delegate(self, key: LockKey) -> bool:
        """Return whether a file is writable, is not in a snapshot, and has no ordinary locks of this mount."""
        if not self._may_write(key.inode) or key.inode >= SNAPSHOT_INODES:
            return False
        return not self._holder.may_have_any(key.inode, key.is_flock)

    def _take_delegated(
        self, held: HeldDelegation, key: LockKey, wanted: Lock, session: int, *, waits: bool
    ) -> m.LockReply | None:
        """Grant or refuse a lock locally. Return None if the request needs the masters."""
        locks = held.note.locks
        blocker = first_conflict(locks, wanted)
        if blocker is None:
            if not held.is_in_use:
                held.sessions = Sessions()  # forget the sessions of earlier locks
            held.sessions.add(session)
            locks = tuple(with_lock(locks, wanted))
        elif waits:  # only the leader has a queue for waiters
            self._usage.note_contention(key)
            return None
        elif key.is_flock:  # as in flock(2), a failed change between shared and exclusive drops the old lock
            locks = tuple(without_range(locks, wanted))
        if len(locks) >= m.DELEGATED_LOCKS_MAX:
            return None
        self._delegate.set_locks(held, locks)
        return self._local_reply(key, blocker)

    def _take_ordinary(self, lock: FileLock, session: int, *, waits: bool) -> m.LockReply:
        key = key_of(lock)
        id_before_request = self.id  # the request may replace the ID
        reply = self._holder.take(lock, waits=waits)
        is_granted = reply.blocker is None
        if self._ordinary.is_lost(key):  # this request has found that the lease has expired
            if is_granted:
                self._holder.give_up(lock)
            raise errors.Fenced(NOT_RELEASED)
        if is_granted:
            self._ordinary.add(key, [range_of(lock)], Sessions(session), id_before_request)
        elif key.is_flock:  # a failed change between shared and exclusive drops the old lock
            self._ordinary.remove(key, range_of(lock))
        return reply

    def _local_reply(self, key: LockKey, blocker: Lock | None) -> m.LockReply:
        if blocker is None:
            return m.LockReply()
        return m.LockReply(blocker=file_lock_of(key, blocker), holder=self.id)

    def _note_remote_blocker(self, key: LockKey, reply: m.LockReply) -> None:
        if reply.blocker is not None and reply.holder != self.id:
            self._usage.note_contention(key)

    def leave(self, lock: FileLock) -> None:
        """Try to leave the masters' queue for a lock."""
        self._holder.leave(lock)

    def following(self, on_turn: Callable[[FileLock], None]) -> AbstractContextManager[None]:
        """Call `on_turn` in another thread with each waiting request whose turn comes during the block."""
        return self._holder.turns.following(on_turn)

    # --- revalidating the file of a new lock ----------------------------------------------------------------

    def revalidation(self, lock: FileLock) -> Callable[[], None] | None:
        """Return a function to call after revalidating the file of a new lock, or None if that is not needed.

        To *revalidate* a file is to update the mount's caches of it, so that a new holder sees what the previous one
        wrote. Under a delegation, that is needed once each time the file goes from unlocked to locked.
        """
        held = self._delegations.get(key_of(lock))
        if held is None:
            return lambda: None  # needed for every ordinary lock, so there is nothing to record
        if held.is_revalidated:
            return None

        def mark_done() -> None:
            held.is_revalidated = True  # until the next lock on the unlocked file
            held.was_ever_revalidated = True  # until the delegation ends

        return mark_done

    def may_have_been_held_elsewhere(self, lock: FileLock) -> bool:
        """Return whether another client may have held a new lock since this mount last revalidated its file."""
        held = self._delegations.get(key_of(lock))
        return held is None or not held.was_ever_revalidated

    # --- unlocking ------------------------------------------------------------------------------------------

    def give_up(self, lock: FileLock) -> None:
        """Unlock a range. If the masters cannot be reached, they are told later."""
        key = key_of(lock)
        self._delegate.return_unrevoked()  # after a revocation, this may turn the lock into an ordinary one
        with self._delegate.locked(key) as held:
            if held is not None:
                self._delegate.unlock(held, lock)
        if held is not None:
            # Recovery may have been waiting for this unlock. It takes each delegation's mutex, so it follows the block.
            self._delegate.recover()
        elif not self._ordinary.is_lost(key) or self._masters_may_have(lock):  # a lost lock needs no request
            self._holder.give_up(lock)
            if lock.start == 0 and lock.end == LOCK_END:
                self._usage.count_unlock(key)
        self._ordinary.remove(key, range_of(lock))  # afterwards, because the request may find that the lock is lost

    def _masters_may_have(self, lock: FileLock) -> bool:
        """Return whether the masters may hold an ordinary lock on the file for the owner of a request."""
        return self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock)
