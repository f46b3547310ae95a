"""Lock delegations: the mount grants the locks of a file itself while no other client wants them.

A file that is locked repeatedly without contention is delegated. A delegation is in one of these states:

- *Held*: locks are granted locally. The first lock on an unlocked file confirms the delegation with a linearizable
  read, so two clients are never granted conflicting locks, whatever their clocks do.
- *Returning*: it was recalled or is old, or the outcome of a call is unknown. No lock is granted until the masters
  have taken over the locks in `returned`. Unlocks that happen meanwhile are sent afterwards.
- *Lost*: the masters have revoked it. New locks on the file fail until its processes have released the lost ones. A
  revocation makes the delegate's ID invalid, so the mount returns its other delegations.

While a lock is held under a delegation, the mutations that depend on it (dfs.mount.remote.fencing) carry the delegate's
ID as a fencing token. After a revocation the masters reject those mutations. The mount keeps sending the token until
the lost locks are released, and then discards the dirty data that may have been written under them.
"""

import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from dfs import errors
from dfs.client.calls.locks import PAUSE_MIN_S, RENEWAL_WAIT_S
from dfs.mount.handover.formats import DelegationNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.fencing import (
    UNKNOWN,
    OrdinaryLocks,
    Protects,
    Scope,
    Sessions,
    current_change,
    key_of,
    protects,
    range_of,
    session_of,
)
from dfs.net import messages as m
from dfs.net.lock_ranges import SNAPSHOT_INODES, Lock, LockKey, first_conflict, with_lock, without_range
from dfs.net.parts import LOCK_END, FileLock
from dfs.rules.ids import ID_SIZE, new_session_id
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

UNLOCKS_MIN: Final = 3  # a file is delegated after this many unlocks, each within `KEEP_S` of the previous one
KEEP_S: Final = 2.0  # a delegation is returned this long after its last confirmation, even if a lock is still held
BACKOFF_S: Final = 10.0  # a file is not delegated for this long after another client has wanted its locks
DELEGATIONS_MAX: Final = 256  # per mount
FILES_TRACKED_MAX: Final = 1024  # files whose recent unlocks are counted
WAIT_MS: Final = 500  # how long the leader holds a poll for recalls
RENEW_S: Final = 10.0
RETRY_S: Final = 0.2  # after a failed call of the background thread
_NOT_RELEASED: Final = "a process on this mount has lost its lock, and has not released it yet"

log = get_logger(__name__)


class DirtyFiles(Protocol):
    """The open files of the mount."""

    def has_failed_commits(self, scope: Scope) -> bool:
        """Return whether the file of a lock is dirty, or the last commit of a file that depends on it has failed."""

    def commit_inode(self, inode: int) -> None:
        """Try to commit a file."""

    def discard_dirty(self, lost: list[Scope], is_protected: Protects, error: errors.DfsError) -> None:
        """Discard the dirty data that depends on lost locks."""


@dataclass(slots=True, eq=False)
class _Delegation:
    """`mutex` is held during calls to the masters, and guards `note`, which is also in the handover state."""

    note: DelegationNote
    slot: int | None = None
    mutex: threading.Lock = field(default_factory=threading.Lock)
    confirmed_s: float = field(default_factory=time.monotonic)
    is_revalidated: bool = False  # the file was revalidated after the last confirmation
    was_revalidated: bool = False  # at least once
    sessions: Sessions = field(default_factory=lambda: Sessions(UNKNOWN))  # of its locks since it was last idle
    is_revoked: bool = False  # the masters have refused to take it back

    @property
    def scope(self) -> Scope:
        return Scope(self.note.delegation.inode, self.sessions)

    @property
    def key(self) -> LockKey:
        return LockKey(self.note.delegation.inode, self.note.delegation.is_flock)

    @property
    def is_in_use(self) -> bool:
        return bool(self.note.locks) or self.note.has_dirty_data


@dataclass(slots=True)
class _Usage:
    """The recent unlocks of a file that is not delegated."""

    unlocks: int = 0
    unlocked_s: float = -math.inf
    contended_s: float = -math.inf


def _file_lock(key: LockKey, lock: Lock) -> FileLock:
    return FileLock(key.inode, lock.owner, key.is_flock, lock.is_exclusive, lock.start, lock.end, lock.pid)


class DelegatingHolder:
    """The locks of a mount, with the interface of the `LockHolder` that serves files without a delegation.

    Thread-safe. The lock order is `_renewal`, a delegation's `mutex`, a file's commit lock, `_lock`.
    """

    def __init__(
        self,
        client: MountClient,
        handover: HandoverState,
        files: DirtyFiles,
        may_write: Callable[[int], bool] = lambda _: True,
        fetch_grants: Callable[[], None] = lambda: None,
    ) -> None:
        """`may_write` says whether the access key can write an inode, and `fetch_grants` updates its answers."""
        self._fetch_grants, self._protects = fetch_grants, partial(protects, may_write)
        self._calls, self._holder = client.delegations, client.lock_holder
        self._handover, self._files, self._may_write = handover, files, may_write
        self._lock = threading.Lock()
        self._renewal = threading.Lock()  # held while a delegation is acquired or the delegate's ID is replaced
        self._delegations: dict[LockKey, _Delegation] = {}
        self._ordinary = OrdinaryLocks(self._holder, handover, self._discard)
        self._usage: OrderedDict[LockKey, _Usage] = OrderedDict()
        self._delegate, self._is_new, self._is_lost = bytes(new_session_id()), True, False
        self._thread: threading.Thread | None = None
        self._has_ended = Event()
        for slot, note in handover.delegations():
            self._delegate, self._is_new = note.delegate, False
            note.returned = note.locks if note.returned is None else note.returned
            found = _Delegation(note, slot, sessions=Sessions(*note.sessions or (UNKNOWN,)))
            self._delegations[found.key] = found
        self._calls.fence, self._calls.on_fenced = self._fence, self._lose

    def start(self) -> None:
        """Start returning the delegations of the previous daemon."""
        if self._delegations:
            self._start_thread()

    def close(self) -> None:
        """Give up all delegations, and the locks under them."""
        self._has_ended.set()
        if self._delegations:
            with suppress(errors.DfsError):
                self._calls.end(self._delegate)

    # --- locks ----------------------------------------------------------------------------------------------

    @property
    def id(self) -> bytes:
        """The holder ID in replies that name a lock of this mount."""
        return self._holder.id

    def may_have(self, inode: int, owner: int, *, is_flock: bool) -> bool:
        """Return whether `owner` may hold locks on the file."""
        held = self._delegations.get(LockKey(inode, is_flock))
        if held is not None and any(lock.owner == owner for lock in held.note.locks):
            return True
        is_granted = self._ordinary.has(LockKey(inode, is_flock), owner)  # `_holder` forgets lost locks
        return is_granted or self._holder.may_have(inode, owner, is_flock=is_flock)

    def has(self, lock: FileLock) -> bool:
        """Return whether the owner of a request was granted locks on the file."""
        held = self._delegations.get(key_of(lock))
        is_delegated = held is not None and any(one.owner == lock.owner for one in held.note.locks)
        return is_delegated or self._ordinary.has(key_of(lock), lock.owner)

    def owners_in_range(self, lock: FileLock) -> set[int]:
        return {granted.owner for granted in self.locks_in_range(lock)}

    def locks_in_range(self, lock: FileLock) -> list[Lock]:
        """Return the locks on this mount that overlap `lock`."""
        key, wanted = key_of(lock), range_of(lock)
        held = self._delegations.get(key)
        delegated = () if held is None else held.note.locks
        return [granted for granted in (*delegated, *self._ordinary.locks(key)) if granted.overlaps(wanted)]

    def is_lost(self, lock: FileLock) -> bool:
        """Return whether the locks on a file are known to be lost."""
        self._holder.verify()
        self._salvage()
        held = self._delegations.get(key_of(lock))
        return (held is not None and held.is_revoked) or self._ordinary.is_lost(key_of(lock))

    def take(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Try to lock a range, like `LockHolder.take`. Raise `Fenced` while a lock on the file is lost."""
        key, wanted, session = key_of(lock), range_of(lock), session_of(lock.pid)
        if self._ordinary.is_lost(key):
            raise errors.Fenced(_NOT_RELEASED)
        if self._is_wanted(key):
            self._acquire(key)
        with self._valid(key) as held:
            if held is not None:
                blocker, locks = first_conflict(held.note.locks, wanted), held.note.locks
                if blocker is None:
                    held.sessions = held.sessions if held.is_in_use else Sessions()
                    held.sessions.add(session)
                    locks = tuple(with_lock(locks, wanted))
                elif key.is_flock:  # a failed conversion drops the old lock
                    locks = tuple(without_range(locks, wanted))
                if blocker is not None and waits:  # the leader orders all waiters
                    self._note_contention(key)
                elif len(locks) < m.DELEGATED_LOCKS_MAX:
                    self._set_locks(held, locks)
                    return self._reply(key, blocker)
                self._return(held)
        return self._noted(key, self._take_ordinary(lock, session, waits=waits))

    def _take_ordinary(self, lock: FileLock, session: int, *, waits: bool) -> m.LockReply:
        key, asked_as, reply = key_of(lock), self.id, self._holder.take(lock, waits=waits)
        if self._ordinary.is_lost(key):  # this request has found that the lease has expired
            if reply.blocker is None:
                self._holder.give_up(lock)
            raise errors.Fenced(_NOT_RELEASED)
        if reply.blocker is None:
            self._ordinary.add(key, [range_of(lock)], Sessions(session), asked_as)
        elif key.is_flock:  # a failed conversion drops the old lock
            self._ordinary.remove(key, range_of(lock))
        return reply

    def blocker(self, lock: FileLock, *, waits: bool = False) -> m.LockReply:
        """Query the lock that conflicts with `lock`, if any. `waits`: this is the poll of a waiter."""
        key = key_of(lock)
        with self._valid(key) as held:
            if held is not None:
                return self._reply(key, first_conflict(held.note.locks, range_of(lock)))
        return self._noted(key, self._holder.blocker(lock, waits=waits))

    def leave(self, lock: FileLock) -> None:
        """Try to leave the queue for a lock."""
        self._holder.leave(lock)

    def following(self, on_turn: Callable[[FileLock], None]) -> AbstractContextManager[None]:
        """Call `on_turn` in another thread with each waiting request whose turn comes during the block."""
        return self._holder.turns.following(on_turn)

    def give_up(self, lock: FileLock) -> None:
        """Unlock a range. If the masters cannot be reached, they are told later."""
        key = key_of(lock)
        self._salvage()
        with self._locked(key) as held:
            if held is not None:
                self._unlock(held, lock)
        if held is not None:
            self._recover()
        elif not self._ordinary.is_lost(key) or self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock):
            self._holder.give_up(lock)
            if (lock.start, lock.end) == (0, LOCK_END):
                self._count_unlock(key)
        self._ordinary.remove(key, range_of(lock))  # afterwards, because the request may find that the lock is lost

    def revalidation(self, lock: FileLock) -> Callable[[], None] | None:
        """Return a function to call once the file of a new lock has been revalidated, or None if that is not needed:
        it was revalidated, and has been locked under a delegation ever since."""
        held = self._delegations.get(key_of(lock))
        if held is None:
            return lambda: None

        def mark_done() -> None:
            held.is_revalidated = held.was_revalidated = True

        return None if held.is_revalidated else mark_done

    def may_follow_others(self, lock: FileLock) -> bool:
        """Return whether another client may have held a new lock since this mount last revalidated its file."""
        held = self._delegations.get(key_of(lock))
        return held is None or not held.was_revalidated

    def _reply(self, key: LockKey, blocker: Lock | None) -> m.LockReply:
        return m.LockReply() if blocker is None else m.LockReply(_file_lock(key, blocker), self.id)

    def _unlock(self, held: _Delegation, lock: FileLock) -> None:
        locks = tuple(without_range(held.note.locks, range_of(lock)))
        if locks == held.note.locks:
            if held.note.returned is not None and self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock):
                self._holder.owe(lock)  # an ordinary lock may have overtaken a request for the delegation
            return
        if held.note.returned is not None:
            held.note.unlocks += (lock,)
        held.note.has_dirty_data = self._is_lost or self._files.has_failed_commits(held.scope)
        self._set_locks(held, locks)
        if len(locks) >= m.DELEGATED_LOCKS_MAX:  # the unlock has split a lock
            with suppress(errors.DfsError):
                self._return(held)

    def _set_locks(self, held: _Delegation, locks: tuple[Lock, ...]) -> None:
        held.note.locks, held.note.sessions = locks, held.sessions.ids
        self._save(held)

    def _save(self, held: _Delegation) -> None:
        held.slot = self._handover.save_delegation(held.note, held.slot)

    @contextmanager
    def _locked(self, key: LockKey) -> Iterator[_Delegation | None]:
        """Yield the delegation of a file with its mutex held, or None."""
        while (held := self._delegations.get(key)) is not None:
            with held.mutex:
                if self._delegations.get(key) is held:
                    yield held
                    return
        yield None

    @contextmanager
    def _valid(self, key: LockKey) -> Iterator[_Delegation | None]:
        """Like `_locked`, but yield only a delegation under which locks can be granted."""
        while True:
            with self._locked(key) as held:
                is_valid = False
                with suppress(errors.Fenced):
                    if held is not None and not self._is_lost and not (is_valid := self._confirm(held)):
                        self._return(held)
                        continue
                if held is None or (is_valid and not self._is_lost):
                    yield held
                    return
            if not self._recover() and key in self._delegations:
                raise errors.Fenced(_NOT_RELEASED)

    def _confirm(self, held: _Delegation) -> bool:
        """Return whether a delegation can be used. Ask the leader unless a lock is already held under it."""
        if held.note.returned is not None:
            return False
        if not held.note.locks:
            if held.note.delegation in self._calls.recalls(held.note.delegate, 0):
                self._note_contention(held.key)
                return False
            held.confirmed_s, held.is_revalidated = time.monotonic(), False
        return True

    # --- choosing files -------------------------------------------------------------------------------------

    def _usage_of(self, key: LockKey) -> _Usage:
        """The caller holds `_lock`."""
        usage = self._usage.setdefault(key, _Usage())
        self._usage.move_to_end(key)
        if len(self._usage) > FILES_TRACKED_MAX:
            self._usage.popitem(last=False)
        return usage

    def _count_unlock(self, key: LockKey) -> None:
        with self._lock:
            usage, now_s = self._usage_of(key), time.monotonic()
            usage.unlocks = usage.unlocks + 1 if now_s - usage.unlocked_s < KEEP_S else 1
            usage.unlocked_s = now_s

    def _note_contention(self, key: LockKey) -> None:
        with self._lock:
            self._usage_of(key).contended_s = time.monotonic()

    def _noted(self, key: LockKey, reply: m.LockReply) -> m.LockReply:
        if reply.blocker is not None and reply.holder != self.id:
            self._note_contention(key)
        return reply

    def _is_wanted(self, key: LockKey) -> bool:
        usage, now_s = self._usage.get(key), time.monotonic()
        return (
            usage is not None
            and usage.unlocks >= UNLOCKS_MIN
            and now_s - usage.unlocked_s < KEEP_S
            and now_s - usage.contended_s >= BACKOFF_S
            and self._may_write(key.inode)
            and key.inode < SNAPSHOT_INODES
            and not self._holder.may_have_any(*key)
        )

    # --- acquiring and returning ----------------------------------------------------------------------------

    def _acquire(self, key: LockKey) -> None:
        """Try to acquire a delegation. After an unknown outcome it is in the returning state."""
        if not self._recover() or not self._renewal.acquire(blocking=False):
            return
        try:
            # A pending call may still register the ID, which must happen before the ID is used for anything else.
            is_pending = any(one.note.returned is not None for one in tuple(self._delegations.values()))
            if self._is_lost or is_pending or key in self._delegations or len(self._delegations) >= DELEGATIONS_MAX:
                return
            delegation = m.Delegation(*key, self._handover.records.next_sequence())
            held = _Delegation(DelegationNote(self._delegate, delegation, (), (), has_double_tokens=True))
            with held.mutex:
                with self._lock:
                    self._start_thread()
                    self._delegations[key], self._usage_of(key).unlocks = held, 0
                self._save(held)
                self._send_acquire(held)
        finally:
            self._renewal.release()

    def _send_acquire(self, held: _Delegation) -> None:
        is_new, self._is_new = self._is_new, False
        try:
            self._calls.acquire(held.note.delegate, held.note.delegation, is_new=is_new)
        except errors.FileLocked, errors.LimitExceeded, errors.AccessDenied:
            self._note_contention(held.key)
            self._drop(held)
        except errors.Fenced:  # the ID has expired since its last use
            pass
        else:
            held.note.returned = None
            self._save(held)

    def _return(self, held: _Delegation) -> None:
        """Hand the locks over to the masters. The caller holds the mutex. After an error, a later call continues."""
        note, key = held.note, held.key
        if note.returned is None:
            note.returned = note.locks
            self._save(held)
        if note.has_dirty_data:  # the next holder of the lock expects that data
            self._files.commit_inode(key.inode)
        locks = tuple(_file_lock(key, lock) for lock in note.returned)
        asked_as = self.id
        self._calls.give_back(note.delegate, note.delegation, locks)
        for lock in note.unlocks:  # an earlier daemon may have got further
            self._ordinary.remove(key, range_of(lock))
        self._ordinary.add(key, note.locks, held.sessions, asked_as)
        for lock in note.unlocks:
            self._holder.give_up(lock)
        self._drop(held)

    def _drop(self, held: _Delegation) -> None:
        self._handover.records.drop([] if held.slot is None else [held.slot])
        with self._lock:
            del self._delegations[held.key]

    # --- fencing --------------------------------------------------------------------------------------------

    def _fence(self) -> bytes:
        """Return the fencing token for this thread's mutation, or b"" if it depends on no lock."""
        if (change := current_change.get()) is None:
            return b""
        delegated = None
        for held in tuple(self._delegations.values()):
            if held.is_in_use and self._protects(held.scope, change):
                delegated = held.note
                break
        ordinary, is_lost = self._ordinary.token(change, self._protects)  # second, because a return moves locks there
        if delegated is None or is_lost:
            return ordinary
        return delegated.delegate + ordinary

    def _discard(self, lost: list[Scope]) -> None:
        error = errors.Fenced("the changes were discarded, because a lock on this mount was lost")
        self._files.discard_dirty(lost, self._protects, error)

    def _lose(self, token: bytes) -> None:
        """Record that the masters have rejected a token. If it has two IDs, the next poll tests the delegate's."""
        self._holder.suspect(token[-ID_SIZE:])
        with self._lock:
            self._is_lost |= token == self._delegate
        if current_change.get() is not None:
            with suppress(errors.DfsError):
                self._fetch_grants()
            self._await_salvage()

    def _await_salvage(self) -> None:
        """Wait briefly until the locks that are not lost have a valid token. A commit must not take a `mutex`."""
        deadline = Deadline.after(RENEWAL_WAIT_S)
        while self._is_lost and not deadline.has_passed:
            notes = (held.note for held in tuple(self._delegations.values()) if not held.is_revoked)
            if not any(note.locks and not note.has_dirty_data for note in notes) or self._has_ended.wait(PAUSE_MIN_S):
                return

    def _salvage(self) -> bool:
        """After a revocation, return the delegations that no other client has wanted. Return whether that is done."""
        for key in tuple(self._delegations) if self._is_lost else ():
            with self._locked(key) as held:
                if held is None or held.is_revoked or not self._is_lost:
                    continue
                if not held.is_in_use and not held.note.unlocks:
                    self._drop(held)
                    continue
                try:
                    self._return(held)
                except errors.Fenced:
                    held.is_revoked = True
                    if pids := sorted({lock.pid for lock in held.note.locks}):
                        effect = "their sessions cannot write until they unlock"
                        log.error("delegated_locks_lost", pids=pids, effect=effect)
                except errors.DfsError:
                    return False
        return True

    def _recover(self) -> bool:
        """After a revocation, start over if no lost lock is held any more. Return whether the mount is not fenced."""
        return not self._is_lost or (self._salvage() and self._start_over())

    def _start_over(self) -> bool:
        with self._renewal:
            if not self._is_lost:
                return True
            lost = tuple(self._delegations.values())
            for held in lost:
                with held.mutex:  # a grant that began before the loss has then finished
                    if held.note.locks:
                        return False
            if scopes := [held.scope for held in lost if held.note.has_dirty_data]:
                self._discard(scopes)
            for held in lost:
                with held.mutex:
                    if self._delegations.get(held.key) is held:
                        for lock in held.note.unlocks:  # a return with an unknown outcome may have succeeded
                            self._holder.owe(lock)
                        self._drop(held)
            with self._lock:
                self._delegate, self._is_new, self._is_lost = bytes(new_session_id()), True, False
        return True

    # --- the background thread ------------------------------------------------------------------------------

    def _start_thread(self) -> None:
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="dfs-mount-delegations", daemon=True)
            thread.start()  # can fail, so `_thread` is set afterwards
            self._thread = thread

    def _run(self) -> None:
        """Answer recalls, return old delegations and renew the lease, until no delegation is left."""
        renewed_s = time.monotonic()
        while not self._has_ended.is_set():
            with self._lock:
                if not self._delegations:
                    self._thread = None
                    return
            try:
                if self._is_lost:
                    self._has_ended.wait(0 if self._recover() else RETRY_S)
                else:
                    is_renewal_due = time.monotonic() - renewed_s >= RENEW_S
                    self._poll(is_renewal_due=is_renewal_due)
                    renewed_s = time.monotonic() if is_renewal_due else renewed_s
            except errors.DfsError as error:
                log.debug("delegations_not_polled", reason=error.message)
                self._has_ended.wait(RETRY_S)
            except Exception:  # without this thread, the delegations would be revoked
                log.exception("mount_delegations_crashed")
                self._has_ended.wait(RETRY_S)

    def _poll(self, *, is_renewal_due: bool) -> None:
        with self._renewal:  # wait for the call that registers the ID
            delegate, known = self._delegate, tuple(self._delegations.values())
        for held in known:
            if held.note.returned is not None or time.monotonic() - held.confirmed_s >= KEEP_S:
                with self._locked(held.key) as found:
                    if found is held:
                        self._return(held)
        if not any(self._delegations.get(held.key) is held for held in known):
            return
        if is_renewal_due:
            self._calls.renew(delegate)
        for recalled in self._calls.recalls(delegate, WAIT_MS):
            key = LockKey(recalled.inode, recalled.is_flock)
            self._note_contention(key)
            with self._locked(key) as found:
                if found is not None and found.note.delegation == recalled:
                    self._return(found)
                else:  # granted by a call whose outcome was unknown
                    self._calls.give_back(delegate, recalled, ())
