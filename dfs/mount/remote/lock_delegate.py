"""The life of the mount's lock delegations: acquiring, confirming and returning them, and recovering from their loss.

Under a *delegation*, the mount grants the locks of one file itself (dfs.mount.remote.delegations). It holds all of its
delegations under one ID, that of the *delegate*. When another client wants a lock, the masters *recall* the delegation,
and the mount *returns* it: the locks under it become ordinary locks, which the masters manage. If the mount does not
answer in time, the masters *revoke* the delegation, which also makes the delegate's ID invalid for good.

A delegation is in one of these states:

- *Held* (`note.returned` is None): locks are granted locally. The first lock on an unlocked file confirms the
  delegation with a linearizable read, so two clients are never granted conflicting locks, whatever their clocks do.
- *Returning* (`note.returned` is set): it was recalled or is old, or the outcome of a call is unknown. No lock is
  granted until the masters have taken over the locks in `returned`. Unlocks that happen meanwhile are sent afterwards.
- *Lost* (`is_revoked`): new locks on the file fail until its processes have released the lost ones.

All delegations share the ID, so one revocation affects them all. The mount recovers in three steps:

1. The masters reject the ID in some request, and `note_rejection` sets `is_lost`.
2. `salvage` returns each delegation. The masters still take back those that they have not revoked, whose locks thus
   survive. The others get `is_revoked`.
3. Once the processes have released all lost locks, `_start_over` discards the dirty data that may have been written
   under them, and takes a new ID.

Each delegation is recorded in the handover state. The next daemon returns those that it finds there.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from dfs import errors
from dfs.client.calls.locks import PAUSE_MIN_S, RENEWAL_WAIT_S
from dfs.mount.handover.formats import DelegationNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.delegation_policy import LockUsage, is_due_for_return
from dfs.mount.remote.fencing import UNKNOWN, DirtyFiles, Scope, Sessions
from dfs.mount.remote.ordinary_locks import OrdinaryLocks, file_lock_of, range_of
from dfs.net import messages as m
from dfs.net.lock_ranges import Lock, LockKey
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

DELEGATIONS_MAX: Final = 256  # per mount
WAIT_MS: Final = 500  # how long the leader holds a poll for recalls
RENEW_S: Final = 10.0  # between two renewals of the delegate's lease
RETRY_S: Final = 0.2  # after a failed call of the background thread
NOT_RELEASED: Final = "a process on this mount has lost its lock, and has not released it yet"

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class HeldDelegation:
    """One delegation. `note` has its locks. `mutex` guards `note`, and is held during calls to the masters."""

    note: DelegationNote
    slot: int | None = None  # of `note` in the handover state
    mutex: threading.Lock = field(default_factory=threading.Lock)
    confirmed_s: float = field(default_factory=time.monotonic)
    # `DelegatingHolder.revalidation` sets these two when the mount's caches of the file have been updated.
    is_revalidated: bool = False  # since the last confirmation
    was_revalidated: bool = False  # at any time under this delegation
    # The sessions of the processes that have locked since `is_in_use` was last false. Their changes are fenced.
    sessions: Sessions = field(default_factory=lambda: Sessions(UNKNOWN))
    is_revoked: bool = False  # the masters have refused to take it back

    @property
    def scope(self) -> Scope:
        return Scope(self.note.delegation.inode, self.sessions)

    @property
    def key(self) -> LockKey:
        return LockKey(self.note.delegation.inode, self.note.delegation.is_flock)

    @property
    def is_in_use(self) -> bool:
        """Whether it has locks, or data that was written under one may be uncommitted."""
        return bool(self.note.locks) or self.note.has_dirty_data


class LockDelegate:
    """The delegate's ID and its delegations. A background thread runs while there are any.

    Thread-safe. The lock order is `_id_mutex`, a delegation's `mutex`, a file's commit lock, `_lock`.
    """

    def __init__(
        self,
        client: MountClient,
        handover: HandoverState,
        *,
        files: DirtyFiles,
        ordinary: OrdinaryLocks,
        usage: LockUsage,
        discard: Callable[[list[Scope]], None],
    ) -> None:
        """`discard` drops the dirty data that may have been written under lost locks."""
        self._calls = client.delegations
        self._holder = client.lock_holder
        self._handover = handover
        self._files = files
        self._ordinary = ordinary
        self._usage = usage
        self._discard = discard
        self._lock = threading.Lock()  # for changes of `delegations` and `is_lost`, and for the end of the thread
        self._id_mutex = threading.Lock()  # held while a delegation is acquired or the ID is replaced
        self.delegations: dict[LockKey, HeldDelegation] = {}
        self.id = bytes(new_session_id())
        self._is_new = True  # no call has tried to register the ID yet
        self.is_lost = False  # the masters have rejected the ID
        self._thread: threading.Thread | None = None
        self._has_ended = Event()
        for slot, note in handover.delegations():
            self._inherit(slot, note)

    def _inherit(self, slot: int, note: DelegationNote) -> None:
        """Take over a delegation of the previous daemon, in the returning state."""
        self.id = note.delegate
        self._is_new = False
        if note.returned is None:
            note.returned = note.locks
        session_ids = note.sessions or (UNKNOWN,)
        held = HeldDelegation(note, slot, sessions=Sessions(*session_ids))
        self.delegations[held.key] = held

    def start(self) -> None:
        """Start returning the delegations of the previous daemon."""
        if self.delegations:
            self._start_thread()

    def close(self) -> None:
        """Give up all delegations, and the locks under them."""
        self._has_ended.set()
        if self.delegations:
            with suppress(errors.DfsError):
                self._calls.end(self.id)

    # --- using a delegation ---------------------------------------------------------------------------------

    @contextmanager
    def locked(self, key: LockKey) -> Iterator[HeldDelegation | None]:
        """Yield the delegation of a file with its mutex held, or None if the file has none."""
        while (held := self.delegations.get(key)) is not None:
            with held.mutex:
                if self.delegations.get(key) is held:  # it may have ended during the wait for the mutex
                    yield held
                    return
        yield None  # only if the loop has not yielded

    @contextmanager
    def usable(self, key: LockKey) -> Iterator[HeldDelegation | None]:
        """Like `locked`, but yield only a delegation under which locks can be granted. Any other is ended first.

        Raise `Fenced` if the delegation is lost and cannot end yet.
        """
        while True:
            with self.locked(key) as held:
                is_confirmed = False
                if held is not None and not self.is_lost:
                    with suppress(errors.Fenced):  # the rejected call has set `is_lost`, which is handled below
                        is_confirmed = self._confirm(held)
                        if not is_confirmed:
                            self.give_back(held)
                            continue
                if held is None or (is_confirmed and not self.is_lost):
                    yield held
                    return
            # The ID is lost. Recovery takes the mutex of each delegation, so it runs outside the block.
            has_recovered = self.recover()
            if not has_recovered and key in self.delegations:
                raise errors.Fenced(NOT_RELEASED)

    def _confirm(self, held: HeldDelegation) -> bool:
        """Return whether a delegation can be used. Ask the leader unless a lock is already held under it."""
        if held.note.returned is not None:
            return False
        if held.note.locks:
            return True
        if held.note.delegation in self._calls.recalls(held.note.delegate, wait_ms=0):
            self._usage.note_contention(held.key)
            return False
        held.confirmed_s = time.monotonic()
        held.is_revalidated = False
        return True

    def set_locks(self, held: HeldDelegation, locks: tuple[Lock, ...]) -> None:
        """Replace the locks under a delegation, also in the handover state."""
        held.note.locks = locks
        held.note.sessions = held.sessions.ids
        self._save(held)

    def _save(self, held: HeldDelegation) -> None:
        assert held.mutex.locked()
        held.slot = self._handover.save_delegation(held.note, held.slot)

    # --- acquiring and returning ----------------------------------------------------------------------------

    def acquire(self, key: LockKey) -> None:
        """Try to acquire the delegation of a file. After an unknown outcome it is in the returning state.

        A delegation only saves time, so this does nothing while the ID is lost or another thread holds `_id_mutex`.
        """
        if not self.recover():
            return
        if not self._id_mutex.acquire(blocking=False):
            return
        try:
            if self._can_acquire(key):
                self._add_and_request(key)
        finally:
            self._id_mutex.release()

    def _can_acquire(self, key: LockKey) -> bool:
        # A pending call may still register the ID, which must happen before the ID is used for anything else.
        is_call_pending = any(held.note.returned is not None for held in tuple(self.delegations.values()))
        if self.is_lost or is_call_pending:
            return False
        return key not in self.delegations and len(self.delegations) < DELEGATIONS_MAX

    def _add_and_request(self, key: LockKey) -> None:
        """Record a delegation as returning, so that it is returned unless the masters are known to have granted it."""
        assert self._id_mutex.locked()
        delegation = m.Delegation(key.inode, key.is_flock, number=self._handover.records.next_sequence())
        note = DelegationNote(self.id, delegation, locks=(), returned=(), has_double_tokens=True)
        held = HeldDelegation(note)
        with held.mutex:
            with self._lock:
                self._start_thread()
                self.delegations[key] = held
                self._usage.reset_unlocks(key)
            self._save(held)
            self._request(held)

    def _request(self, held: HeldDelegation) -> None:
        is_new = self._is_new
        self._is_new = False
        try:
            self._calls.acquire(held.note.delegate, held.note.delegation, is_new=is_new)
        except errors.FileLocked, errors.LimitExceeded, errors.AccessDenied:
            self._usage.note_contention(held.key)
            self._drop(held)
        except errors.Fenced:  # the ID has expired since its last use; `is_lost` is set, and `salvage` drops `held`
            pass
        else:
            held.note.returned = None
            self._save(held)

    def give_back(self, held: HeldDelegation) -> None:
        """Return a delegation, and make its locks ordinary ones. After an error, a later call continues."""
        assert held.mutex.locked()
        note = held.note
        key = held.key
        if note.returned is None:
            note.returned = note.locks
            self._save(held)
        if note.has_dirty_data:  # the next holder of the lock expects that data
            self._files.commit_inode(key.inode)
        locks = tuple(file_lock_of(key, lock) for lock in note.returned)
        asked_as = self._holder.id
        self._calls.give_back(note.delegate, note.delegation, locks)
        # The masters now have the locks from the start of the return. Record the current ones, and send the unlocks.
        for unlock in note.unlocks:  # an earlier daemon may have recorded these locks as ordinary ones already
            self._ordinary.remove(key, range_of(unlock))
        self._ordinary.add(key, note.locks, held.sessions, asked_as)
        for unlock in note.unlocks:
            self._holder.give_up(unlock)
        self._drop(held)

    def _drop(self, held: HeldDelegation) -> None:
        self._handover.records.drop([] if held.slot is None else [held.slot])
        with self._lock:
            del self.delegations[held.key]

    # --- recovering from a revocation -----------------------------------------------------------------------

    def note_rejection(self, token: bytes) -> None:
        """Record that the masters have rejected a fencing token.

        Only a token that is exactly the delegate's ID shows that the ID is lost. If the token also has the ID of the
        ordinary locks, the next poll for recalls finds out.
        """
        with self._lock:
            if token == self.id:
                self.is_lost = True

    def recover(self) -> bool:
        """After a revocation, start over if no lost lock is held any more. Return whether the ID is valid."""
        if not self.is_lost:
            return True
        return self.salvage() and self._start_over()

    def salvage(self) -> bool:
        """After a revocation, return the delegations that no other client has wanted. Return whether that is done."""
        if not self.is_lost:
            return True
        for key in tuple(self.delegations):
            with self.locked(key) as held:
                if held is None or held.is_revoked or not self.is_lost:
                    continue
                if not held.is_in_use and not held.note.unlocks:  # there is nothing to save
                    self._drop(held)
                    continue
                try:
                    self.give_back(held)
                except errors.Fenced:
                    held.is_revoked = True
                    _log_lost_locks(held.note.locks)
                except errors.DfsError:  # the background thread tries again
                    return False
        return True

    def await_salvage(self) -> None:
        """Wait briefly until the locks that are not lost have a valid token.

        A commit calls this instead of `salvage`, because the lock order forbids it to take a `mutex`. It does not wait
        for a delegation with dirty data, whose return itself begins with a commit.
        """
        deadline = Deadline.after(RENEWAL_WAIT_S)
        while self.is_lost and not deadline.has_passed:
            notes = (held.note for held in tuple(self.delegations.values()) if not held.is_revoked)
            if not any(note.locks and not note.has_dirty_data for note in notes):
                return
            if self._has_ended.wait(PAUSE_MIN_S):
                return

    def _start_over(self) -> bool:
        """Forget the lost delegations and take a new ID. Return False if a process still holds a lost lock."""
        with self._id_mutex:
            if not self.is_lost:
                return True
            lost = tuple(self.delegations.values())
            for held in lost:
                with held.mutex:  # a grant that began before the loss has then finished
                    if held.note.locks:
                        return False
            if dirty_scopes := [held.scope for held in lost if held.note.has_dirty_data]:
                self._discard(dirty_scopes)
            for held in lost:
                self._forget_lost(held)
            with self._lock:
                self.id = bytes(new_session_id())
                self._is_new = True
                self.is_lost = False
        return True

    def _forget_lost(self, held: HeldDelegation) -> None:
        with held.mutex:
            if self.delegations.get(held.key) is held:
                for unlock in held.note.unlocks:  # a return with an unknown outcome may have succeeded
                    self._holder.owe(unlock)
                self._drop(held)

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
                if not self.delegations:
                    self._thread = None
                    return
            try:
                if not self.is_lost:
                    is_renewal_due = time.monotonic() - renewed_s >= RENEW_S
                    self._poll(is_renewal_due=is_renewal_due)
                    if is_renewal_due:
                        renewed_s = time.monotonic()
                elif not self.recover():
                    self._has_ended.wait(RETRY_S)
            except errors.DfsError as error:
                log.debug("delegations_not_polled", reason=error.message)
                self._has_ended.wait(RETRY_S)
            except Exception:  # without this thread, the delegations would be revoked
                log.exception("mount_delegations_crashed")
                self._has_ended.wait(RETRY_S)

    def _poll(self, *, is_renewal_due: bool) -> None:
        """Return the delegations that are due. If any remain, wait up to `WAIT_MS` for recalls and answer them."""
        with self._id_mutex:  # wait for the call that registers the ID
            delegate_id = self.id
            known = tuple(self.delegations.values())
        for held in known:
            if held.note.returned is not None or is_due_for_return(held.confirmed_s):
                with self.locked(held.key) as current:
                    if current is held:
                        self.give_back(held)
        if not any(self.delegations.get(held.key) is held for held in known):
            return
        if is_renewal_due:
            self._calls.renew(delegate_id)
        for recalled in self._calls.recalls(delegate_id, WAIT_MS):
            self._answer_recall(delegate_id, recalled)

    def _answer_recall(self, delegate_id: bytes, recalled: m.Delegation) -> None:
        key = LockKey(recalled.inode, recalled.is_flock)
        self._usage.note_contention(key)
        with self.locked(key) as held:
            if held is not None and held.note.delegation == recalled:
                self.give_back(held)
            else:  # granted by a call whose outcome was unknown
                self._calls.give_back(delegate_id, recalled, locks=())


def _log_lost_locks(locks: tuple[Lock, ...]) -> None:
    if pids := sorted({lock.pid for lock in locks}):
        log.error("delegated_locks_lost", pids=pids, effect="their sessions cannot write until they unlock")
