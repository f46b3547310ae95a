"""The life of the mount's lock delegations: acquiring, confirming and returning them, and recovering from their loss.

Under a *delegation*, the mount grants the locks of one file itself (dfs.mount.remote.delegations). When another client
wants a lock, the masters *recall* the delegation, and the mount *returns* it: the locks under it become ordinary locks,
which the masters manage. dfs.mount.remote.held_delegation describes the states of a delegation, and its `note`.

The mount holds all of its delegations under one random ID, that of the *delegate*. The first request for a delegation
*registers* the ID with the masters, and later requests fail if they do not know it. If the mount does not answer a
recall in time, the masters *revoke* that delegation, whose locks are then *lost*. They also *reject* the ID from then
on, so one revocation affects all delegations. For example, with locks on the files A and B, of which A is revoked:

Event                                          The ID      Delegation of A            Delegation of B
a request fails, which calls `note_rejection`  rejected    active                     active
`return_unrevoked` tries to return both        rejected    refused, so `is_revoked`   ended; its locks are ordinary
the process unlocks A (`unlock`)               rejected    revoked, without locks
`_replace_id` discards A's dirty data          a new one   ended

`recover` performs the second and the last step. The background thread and the lock requests call it until it succeeds.
dfs.mount.remote.lost_locks explains how the writes that depend on a lost lock fail in the meantime.

Each delegation is recorded in the handover state. The next daemon returns those that it finds there.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from typing import Final

from dfs import errors
from dfs.client.calls.locks import PAUSE_MIN_S, RENEWAL_WAIT_S
from dfs.mount.handover.formats import DelegationNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.delegation_policy import LockUsage, is_due_for_return
from dfs.mount.remote.fencing import UNKNOWN, DirtyFiles, Scope, Sessions
from dfs.mount.remote.held_delegation import HeldDelegation
from dfs.mount.remote.ordinary_locks import OrdinaryLocks, file_lock_of, range_of
from dfs.net import messages as m
from dfs.net.lock_ranges import Lock, LockKey, without_range
from dfs.net.parts import FileLock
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


class _Check(Enum):
    """The result of checking a delegation before its use."""

    USABLE = auto()
    RETURNED = auto()  # it could not be used, and has ended
    ID_REJECTED = auto()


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
        self._lock = threading.Lock()  # for changes of `delegations` and `_is_id_rejected`, and the thread's end
        self._id_mutex = threading.Lock()  # held while a delegation is acquired or the ID is replaced
        self.delegations: dict[LockKey, HeldDelegation] = {}
        self.id = bytes(new_session_id())
        self._is_id_new = True  # no call has tried to register the ID yet
        self._is_id_rejected = False  # true from `note_rejection` until `_replace_id`
        self._thread: threading.Thread | None = None
        self._has_ended = Event()
        for slot, note in handover.delegations():
            self._inherit(slot, note)

    def _inherit(self, slot: int, note: DelegationNote) -> None:
        """Take over a delegation of the previous daemon, in the returning state."""
        self.id = note.delegate
        self._is_id_new = False
        session_ids = note.sessions or (UNKNOWN,)  # earlier releases recorded none
        held = HeldDelegation(note, slot, sessions=Sessions(*session_ids))
        if not held.is_returning:
            held.begin_return()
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

        Raise `Fenced` if the ID is rejected and the file's delegation cannot end yet.
        """
        while True:
            with self.locked(key) as held:
                check = None if held is None else self._confirm_or_return(held)
                if held is None or check is _Check.USABLE:
                    yield held
                    return
            if check is _Check.ID_REJECTED:  # recovery takes the mutex of each delegation, so it runs outside the block
                has_recovered = self.recover()
                if not has_recovered and key in self.delegations:
                    raise errors.Fenced(NOT_RELEASED)

    def _confirm_or_return(self, held: HeldDelegation) -> _Check:
        if self._is_id_rejected:
            return _Check.ID_REJECTED
        try:
            if not self._confirm(held):
                self.give_back(held)
                return _Check.RETURNED
        except errors.Fenced:
            return _Check.ID_REJECTED
        # A request of another thread may have been rejected meanwhile.
        return _Check.ID_REJECTED if self._is_id_rejected else _Check.USABLE  # type: ignore[redundant-expr]

    def _confirm(self, held: HeldDelegation) -> bool:
        """Return whether a delegation can be used.

        The first lock on an unlocked file asks the leader, with a linearizable read. Two clients are therefore never
        granted conflicting locks, whatever their clocks do.
        """
        if held.is_returning:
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

    def unlock(self, held: HeldDelegation, lock: FileLock) -> None:
        """Unlock a range locally. If the delegation is being returned, also keep the unlock for the masters."""
        note = held.note
        is_returning = held.is_returning
        remaining = tuple(without_range(note.locks, range_of(lock)))
        if remaining == note.locks:  # the owner has no delegated lock in the range
            # It may have an ordinary one, granted while another thread requested the delegation. If that request had an
            # unknown outcome, the file has both the ordinary lock and a returning delegation.
            if is_returning and self._holder.may_have(lock.inode, lock.owner, is_flock=lock.is_flock):
                self._holder.owe(lock)  # sends the unlock in the background
            return
        if is_returning:
            note.unlocks += (lock,)
        # While data that was written under the lock may be uncommitted, its commits must keep the fencing token. If the
        # ID is rejected, the lock may be lost. Such data is then assumed to exist, so that `_replace_id` discards it.
        note.has_dirty_data = self._is_id_rejected or self._files.is_dirty_or_failed(held.scope)
        self.set_locks(held, remaining)
        if len(remaining) >= m.DELEGATED_LOCKS_MAX:  # the unlock has split a lock
            with suppress(errors.DfsError):  # the background thread continues a failed return
                self.give_back(held)

    def _save(self, held: HeldDelegation) -> None:
        assert held.mutex.locked()
        held.slot = self._handover.save_delegation(held.note, held.slot)

    # --- acquiring and returning ----------------------------------------------------------------------------

    def acquire(self, key: LockKey) -> None:
        """Try to acquire the delegation of a file. After an unknown outcome it is in the returning state.

        A delegation only saves time, so this does nothing while the ID is rejected or another thread has `_id_mutex`.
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
        # If the request that registers the ID had an unknown outcome, no other may use the ID until that delegation has
        # been returned. It looks like any other returning delegation, so all of them count.
        is_any_returning = any(held.is_returning for held in tuple(self.delegations.values()))
        if self._is_id_rejected or is_any_returning:
            return False
        return key not in self.delegations and len(self.delegations) < DELEGATIONS_MAX

    def _add_and_request(self, key: LockKey) -> None:
        """Record a new delegation in the returning state, and then ask the masters for it."""
        assert self._id_mutex.locked()
        delegation = m.Delegation(key.inode, key.is_flock, number=self._handover.records.next_sequence())
        note = DelegationNote(self.id, delegation, has_double_tokens=True)
        held = HeldDelegation(note)
        held.begin_return()
        with held.mutex:
            with self._lock:
                self._start_thread()
                self.delegations[key] = held
                self._usage.reset_unlocks(key)
            self._save(held)
            self._request(held)

    def _request(self, held: HeldDelegation) -> None:
        """Ask the masters for a delegation. After an unknown outcome, raise; the background thread then returns it."""
        is_new = self._is_id_new
        self._is_id_new = False
        try:
            self._calls.acquire(held.note.delegate, held.note.delegation, is_new=is_new)
        except errors.FileLocked, errors.LimitExceeded, errors.AccessDenied:
            self._usage.note_contention(held.key)
            self._drop(held)
        except errors.Fenced:  # the ID has expired since its last use; `return_unrevoked` will drop `held`
            pass
        else:
            held.activate()
            self._save(held)

    def give_back(self, held: HeldDelegation) -> None:
        """Return a delegation, and make its locks ordinary ones. After an error, a later call continues."""
        assert held.mutex.locked()
        note = held.note
        key = held.key
        if not held.is_returning:
            held.begin_return()
            self._save(held)
        if note.has_dirty_data:  # the next holder of the lock expects that data
            self._files.commit_inode(key.inode)
        assert note.returned is not None, "it is returning"
        locks = tuple(file_lock_of(key, lock) for lock in note.returned)
        id_before_request = self._holder.id  # the request may replace the ID
        self._calls.give_back(note.delegate, note.delegation, locks)
        self._make_ordinary(held, id_before_request)
        self._drop(held)

    def _make_ordinary(self, held: HeldDelegation, id_before_request: bytes) -> None:
        """Record the locks of a returned delegation as ordinary ones, and send the unlocks since the return began."""
        note = held.note
        key = held.key
        for unlock in note.unlocks:  # an earlier daemon may have recorded these locks as ordinary ones already
            self._ordinary.remove(key, range_of(unlock))
        self._ordinary.add(key, note.locks, held.sessions, id_before_request)
        for unlock in note.unlocks:
            self._holder.give_up(unlock)

    def _drop(self, held: HeldDelegation) -> None:
        self._handover.records.drop([] if held.slot is None else [held.slot])
        with self._lock:
            del self.delegations[held.key]

    # --- recovering from a revocation -----------------------------------------------------------------------

    def note_rejection(self, token: bytes) -> None:
        """Record that the masters have rejected a request that carried `token`, before its caller gets `Fenced`.

        The token is the delegate's ID, the ID of the ordinary locks, or both joined, for a mutation that depends on
        both kinds of lock. In that last case either may be the invalid one, and the next poll for recalls finds out.
        """
        with self._lock:
            if token == self.id:
                self._is_id_rejected = True

    def is_lost(self, key: LockKey) -> bool:
        """Return whether the delegation of a file is known to be revoked. If the ID is rejected, ask the masters."""
        self.return_unrevoked()
        held = self.delegations.get(key)
        return held is not None and held.is_revoked

    def recover(self) -> bool:
        """If the ID is rejected, try to end all delegations and replace it. Return whether the ID is valid now."""
        if not self._is_id_rejected:
            return True
        return self.return_unrevoked() and self._replace_id()

    def return_unrevoked(self) -> bool:
        """If the ID is rejected, end the delegations that are not revoked. Return False if a request has failed.

        The mount learns which ones are revoked only by trying: the masters refuse their return, and accept the others.
        """
        if not self._is_id_rejected:
            return True
        for key in tuple(self.delegations):
            with self.locked(key) as held:
                # Another thread may have completed the recovery meanwhile.
                if held is None or held.is_revoked or not self._is_id_rejected:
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

    def await_unrevoked(self) -> None:
        """Wait briefly until `return_unrevoked` has made the surviving locks ordinary, which gives them a valid ID.

        A commit waits instead of calling that method, because the lock order forbids it to take a `mutex`.
        """
        deadline = Deadline.after(RENEWAL_WAIT_S)
        while self._is_id_rejected and not deadline.has_passed:
            if not any(_is_worth_awaiting(held) for held in tuple(self.delegations.values())):
                return
            if self._has_ended.wait(PAUSE_MIN_S):
                return

    def _replace_id(self) -> bool:
        """Forget the revoked delegations and take a new ID. Return False if a process still holds a lost lock."""
        with self._id_mutex:
            if not self._is_id_rejected:
                return True
            revoked = tuple(self.delegations.values())  # `return_unrevoked` has ended all others
            for held in revoked:
                with held.mutex:  # a grant that began before the rejection has then finished
                    if held.note.locks:
                        return False
            if dirty_scopes := [held.scope for held in revoked if held.note.has_dirty_data]:
                self._discard(dirty_scopes)
            for held in revoked:
                self._forget_revoked(held)
            with self._lock:
                self.id = bytes(new_session_id())
                self._is_id_new = True
                self._is_id_rejected = False
        return True

    def _forget_revoked(self, held: HeldDelegation) -> None:
        with held.mutex:
            if self.delegations.get(held.key) is held:
                # A return with an unknown outcome may have succeeded, so queue its unlocks for the masters.
                for unlock in held.note.unlocks:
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
                if not self._is_id_rejected:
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
        with self._id_mutex:  # a running `acquire` may not have registered the ID yet
            delegate_id = self.id
            known = tuple(self.delegations.values())
        for held in known:
            if held.is_returning or is_due_for_return(held.confirmed_s):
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


def _is_worth_awaiting(held: HeldDelegation) -> bool:
    """Return whether a commit may wait for a delegation's return. With dirty data, the return itself needs a commit."""
    return not held.is_revoked and bool(held.note.locks) and not held.note.has_dirty_data


def _log_lost_locks(locks: tuple[Lock, ...]) -> None:
    if pids := sorted({lock.pid for lock in locks}):
        log.error("delegated_locks_lost", pids=pids, effect="their sessions cannot write until they unlock")
