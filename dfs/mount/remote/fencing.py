"""Which changes depend on a lock, and the fencing of locks that are not delegated.

A lock can protect any file, and any process that its owner starts. The mount assumes that it protects the locked file,
and all changes by processes in the session (see setsid(2)) of the process that acquired it. Those changes carry the ID
under which the masters hold the lock as a fencing token, so the masters reject them once the lock is lost.

Fencing only the locked file would leave SQLite's journal unprotected, and fencing the whole mount would discard the
data of programs that hold no lock. A process outside the daemon's PID namespace belongs to every session. The library's
changes are not fenced, because it cannot tell which calls a lock protects. A lost lock is not reclaimed even if its
file is unchanged, because a lock file protects other files.

A lock on a file that the access key cannot write does not protect the files that it can. The end of one grant therefore
does not stop a session's work in the others.
"""

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.client.calls.locks import HolderListener, LockHolder, OwnerKey, owner_key
from dfs.mount.buffers.authors import Author, current_uid
from dfs.mount.handover.formats import HeldLocksNote
from dfs.mount.handover.state import HandoverState
from dfs.net.lock_ranges import Lock, LockKey, with_lock, without_range
from dfs.net.messages import ANY_SESSION
from dfs.net.parts import FileLock
from dfs.rules.ids import ID_SIZE

UNKNOWN: Final = ANY_SESSION  # the session of a process that the daemon cannot see; it matches every session
SESSIONS_MAX: Final = 64  # per file; further ones count as unknown
_NO_HOLDER: Final = bytes(ID_SIZE)  # a token that the masters never accept


def session_of(pid: int) -> int:
    """Return the session ID of a process or thread. It is 0 if the session leader is outside the PID namespace."""
    try:
        return os.getsid(pid) if pid else UNKNOWN
    except OSError:
        return UNKNOWN


def key_of(lock: FileLock) -> LockKey:
    return LockKey(lock.inode, lock.is_flock)


def range_of(lock: FileLock) -> Lock:
    return Lock(lock.start, lock.end, b"", lock.owner, lock.is_exclusive, lock.pid)


class Sessions:
    """A set of session IDs that only grows. Thread-safe."""

    __slots__ = ("_ids",)

    def __init__(self, *ids: int) -> None:
        self._ids = set(ids)

    @property
    def ids(self) -> tuple[int, ...]:
        return tuple(self._ids)

    def __contains__(self, session: int) -> bool:
        return session in self._ids

    def add(self, session: int) -> None:
        if session not in self._ids:
            self._ids.add(session if len(self._ids) < SESSIONS_MAX else UNKNOWN)

    def update(self, other: Sessions) -> None:
        for session in tuple(other._ids):
            self.add(session)

    def overlaps(self, other: Sessions) -> bool:
        return UNKNOWN in self._ids or UNKNOWN in other._ids or not self._ids.isdisjoint(other._ids)


class Scope(msgspec.Struct, frozen=True):
    """A file, if any, and the sessions that have locked or changed it."""

    inode: int | None
    sessions: Sessions
    author: Author | None = None  # of the file's uncommitted changes

    def overlaps(self, other: Scope) -> bool:
        return self.inode == other.inode or self.sessions.overlaps(other.sessions)


type Protects = Callable[[Scope, Scope], bool]  # whether a lock protects a change


def protects(may_write: Callable[[int], bool], lock: Scope, change: Scope) -> bool:
    """`may_write` says whether the access key can currently write an inode."""
    if not lock.overlaps(change):
        return False
    return lock.inode is None or may_write(lock.inode) or (change.inode is not None and not may_write(change.inode))


current_change: ContextVar[Scope | None] = ContextVar("current_change", default=None)


@contextmanager
def changing(scope: Scope | None) -> Iterator[None]:
    """Attribute this thread's mutations to `scope`. Mutations outside such a block, like lease renewals, change no
    user data and are never fenced."""
    token = current_change.set(scope)
    uid_token = current_uid.set(None if scope is None or scope.author is None else scope.author.uid)
    try:
        yield
    finally:
        current_uid.reset(uid_token)
        current_change.reset(token)


@dataclass(slots=True)
class _Locked:
    """The locks on one file. `number` and `slot` identify their record in the handover state."""

    holder: bytes
    scope: Scope
    number: int
    locks: tuple[Lock, ...] = ()
    slot: int | None = None


class OrdinaryLocks(HolderListener):
    """The locks that the masters have granted to this mount. Thread-safe. They survive a restart of the daemon.

    The locks on a file are lost once `holder` has a new ID without them. They stay here, and keep fencing, until their
    processes release them.
    """

    def __init__(self, holder: LockHolder, handover: HandoverState, discard: Callable[[list[Scope]], None]) -> None:
        """`discard` drops the dirty data that may have been written under lost locks."""
        self._holder, self._handover, self._discard = holder, handover, discard
        self._lock = threading.Lock()
        self._files: dict[LockKey, _Locked] = {}
        self._id = holder.id
        # The owners that a later request will unlock. The lost lock of any other owner would fence forever.
        self._inherited: set[OwnerKey] = {(one.inode, one.is_flock, one.owner) for _, one in handover.lock_owners()}
        self._inherited.update(owner_key(lock) for _, lock in handover.deferred_unlocks())
        holder.listener = self
        if (resumed := handover.lock_holder()) is not None:
            self._resume(resumed)

    def _resume(self, holder: bytes) -> None:
        self._id = holder
        held: list[OwnerKey] = []
        for record, note in self._handover.held_locks():
            if not (locks := tuple(lock for lock in note.locks if (*note.key, lock.owner) in self._inherited)):
                self._handover.records.drop([record.slot])
                continue
            scope = Scope(note.key.inode, Sessions(*note.sessions))
            self._files[note.key] = _Locked(note.holder, scope, record.key, locks, record.slot)
            held += [(*note.key, lock.owner) for lock in locks if note.holder == holder]
        self._holder.resume(holder, held, self._handover.owed_unlocks())

    def has(self, key: LockKey, owner: int) -> bool:
        return any(lock.owner == owner for lock in self.locks(key))

    def locks(self, key: LockKey) -> tuple[Lock, ...]:
        return () if (found := self._files.get(key)) is None else found.locks

    def is_lost(self, key: LockKey) -> bool:
        with self._lock:
            return (found := self._files.get(key)) is not None and found.holder != self._id

    def token(self, change: Scope, is_protected: Protects) -> tuple[bytes, bool]:
        """Return the holder ID of the locks on which a change depends, or b"", and whether one of them is lost."""
        if not (self._files or self._inherited):
            return b"", False
        if self._inherited or any(is_protected(found.scope, change) for found in tuple(self._files.values())):
            self._holder.await_renewal()
        with self._lock:
            holders = {found.holder for found in self._files.values() if is_protected(found.scope, change)}
            lost = holders - {self._id}
        return min(lost or holders, default=b""), bool(lost)

    def add(self, key: LockKey, locks: Iterable[Lock], sessions: Sessions, asked_as: bytes) -> None:
        """Record new locks. `asked_as` is the ID that the holder had before it requested them."""
        with self._lock:
            for lock in locks:
                found = self._entry(key)
                if asked_as != self._id and not self._holder.may_have(key.inode, lock.owner, is_flock=key.is_flock):
                    found.holder = _NO_HOLDER  # it was lost right after the grant
                found.scope.sessions.update(sessions)
                self._set(key, found, with_lock(found.locks, lock))

    def remove(self, key: LockKey, lock: Lock) -> None:
        """Record an unlock. After the last one of a file whose locks are lost, discard the dependent dirty data."""
        with self._lock:
            if (found := self._files.get(key)) is None:
                return
            if (locks := without_range(found.locks, lock)) or found.holder == self._id:
                self._set(key, found, locks)
                return
            found.locks = ()
        self._discard([found.scope])  # while the token still stops background commits, also those of a successor
        with self._lock:
            if self._files.get(key) is found and not found.locks:
                self._set(key, found, ())

    def _entry(self, key: LockKey) -> _Locked:
        """The caller holds `_lock`."""
        if key not in self._files:
            self._files[key] = _Locked(self._id, Scope(key.inode, Sessions()), self._handover.records.next_sequence())
        return self._files[key]

    def _set(self, key: LockKey, found: _Locked, locks: Sequence[Lock]) -> None:
        """Replace the locks on a file. The caller holds `_lock`."""
        found.locks = tuple(locks)
        if locks:
            note = HeldLocksNote(key, found.holder, found.scope.sessions.ids, found.locks)
            found.slot = self._handover.save_held_locks(found.number, note, found.slot)
        else:
            self._handover.records.drop([] if found.slot is None else [found.slot])
            del self._files[key]

    # --- changes of the holder ------------------------------------------------------------------------------

    def on_use(self, holder: bytes) -> None:
        self._handover.save_lock_holder(holder)

    def on_owe(self, owed: Sequence[FileLock]) -> None:
        self._handover.save_owed_unlocks(owed)

    def on_replace(self, holder: bytes, kept: Sequence[FileLock]) -> None:
        with self._lock:
            for key in set(map(key_of, kept)):
                if (found := self._files.get(key)) is not None and found.holder == self._id:
                    found.holder = holder
                    self._set(key, found, found.locks)
            self._id = holder

    def on_resume(self, locks: Sequence[FileLock], owed: Sequence[FileLock]) -> None:
        """Add the locks that the previous daemon was granted, but has not recorded."""
        with self._lock:
            inherited, self._inherited = self._inherited, set()
            recorded = set(self._files)
            for lock in locks:
                if owner_key(lock) in inherited and (key := key_of(lock)) not in recorded:
                    found = self._entry(key)
                    found.scope.sessions.add(session_of(lock.pid))
                    self._set(key, found, with_lock(found.locks, range_of(lock)))
            for lock in owed:
                if (key := key_of(lock)) not in recorded and (adopted := self._files.get(key)) is not None:
                    self._set(key, adopted, without_range(adopted.locks, range_of(lock)))
