"""The record of the locks that the masters have granted to this mount, as opposed to those under a delegation.

The mount's `LockHolder` requests these locks under its *holder ID*. If its lease expires and another client takes one
of them, that lock is *lost* and the ID becomes invalid. The holder then forgets the lost locks, and moves the others to
a new ID. The processes still rely on the lost locks, so this record keeps each lock until its process releases it.

Each file is recorded with an ID, and all of its locks are lost if that is not the current one. For example:

Event                                             Current ID   File A     File B
both files are locked (`add`)                     X            X          X
another client has taken A's lock (`on_replace`)  Y            X: lost    Y
the process unlocks A (`remove`)                  Y            forgotten  Y

A mutation that depends on a lock carries the file's ID as its *fencing token*, so the masters reject it while the lock
is lost (dfs.mount.remote.lost_locks). `remove` discards the dirty data of such mutations before it forgets the file.

The record is also in the handover state, so that the next daemon continues the fencing.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dfs.client.calls.locks import HolderListener, LockHolder, OwnerKey, owner_key
from dfs.mount.handover.formats import HeldLocksNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.fencing import Protects, Scope, Sessions, session_of
from dfs.net.lock_ranges import Lock, LockKey, with_lock, without_range
from dfs.net.parts import FileLock
from dfs.rules.ids import ID_SIZE

_NO_HOLDER: Final = bytes(ID_SIZE)  # a token that the masters never accept


def key_of(lock: FileLock) -> LockKey:
    return LockKey(lock.inode, lock.is_flock)


def range_of(lock: FileLock) -> Lock:
    """Return a requested lock as an entry of its file's lock list. The mount's own lists name no holder."""
    return Lock(lock.start, lock.end, holder=b"", owner=lock.owner, is_exclusive=lock.is_exclusive, pid=lock.pid)


def file_lock_of(key: LockKey, lock: Lock) -> FileLock:
    """Reverse `key_of` and `range_of`."""
    return FileLock(
        inode=key.inode,
        owner=lock.owner,
        is_flock=key.is_flock,
        is_exclusive=lock.is_exclusive,
        start=lock.start,
        end=lock.end,
        pid=lock.pid,
    )


@dataclass(slots=True)
class _LockedFile:
    """The locks on one file. `record_key` and `slot` identify their record in the handover state."""

    holder_id: bytes  # the locks are lost if this is not the holder's current ID
    scope: Scope
    record_key: int
    locks: tuple[Lock, ...] = ()
    slot: int | None = None


class OrdinaryLocks(HolderListener):
    """The granted locks, by file. Thread-safe."""

    def __init__(self, holder: LockHolder, handover: HandoverState, discard: Callable[[list[Scope]], None]) -> None:
        """`discard` drops the dirty data that may have been written under lost locks."""
        self._holder = holder
        self._handover = handover
        self._discard = discard
        self._lock = threading.Lock()
        self._files: dict[LockKey, _LockedFile] = {}
        self._holder_id = holder.id
        # The previous daemon's lock owners for which an unlock will still come. Only their locks are taken over: a lost
        # lock that nobody releases would block writes forever. `on_resume` empties the set; until then `_files` may be
        # incomplete.
        self._inherited_owners = {(note.inode, note.is_flock, note.owner) for _, note in handover.lock_owners()}
        self._inherited_owners.update(owner_key(lock) for _, lock in handover.deferred_unlocks())
        holder.listener = self
        if (previous_id := handover.lock_holder()) is not None:
            self._resume(previous_id)

    def has(self, key: LockKey, owner: int) -> bool:
        return any(lock.owner == owner for lock in self.locks(key))

    def locks(self, key: LockKey) -> tuple[Lock, ...]:
        file = self._files.get(key)
        return () if file is None else file.locks

    def is_lost(self, key: LockKey) -> bool:
        with self._lock:
            file = self._files.get(key)
            return file is not None and file.holder_id != self._holder_id

    def token(self, change: Scope, is_protected: Protects) -> tuple[bytes, bool]:
        """Return the fencing token for a change, and whether a lock on which it depends is lost.

        `is_protected(lock, change)` says whether the change depends on a lock. The token is b"" if it depends on none.
        If the lease may have expired, as after a suspend or a restart, this waits briefly for its renewal.
        """
        if not self._files and not self._inherited_owners:
            return b"", False
        if self._inherited_owners or any(is_protected(file.scope, change) for file in tuple(self._files.values())):
            self._holder.await_renewal()
        with self._lock:
            holder_ids = {file.holder_id for file in self._files.values() if is_protected(file.scope, change)}
            lost_ids = holder_ids - {self._holder_id}
        if lost_ids:
            return min(lost_ids), True  # any of them gets the mutation rejected
        return min(holder_ids, default=b""), False  # the set has at most the current ID

    def add(self, key: LockKey, locks: Iterable[Lock], sessions: Sessions, id_before_request: bytes) -> None:
        """Record new locks. `id_before_request` is the holder ID at the time when they were requested."""
        with self._lock:
            for lock in locks:
                file = self._get_or_add(key)
                # The lock may be lost already. `on_replace` has then run since the request, and the holder has
                # forgotten the lock.
                has_new_id = id_before_request != self._holder_id
                if has_new_id and not self._holder.may_have(key.inode, lock.owner, is_flock=key.is_flock):
                    file.holder_id = _NO_HOLDER  # marks the file's locks as lost
                file.scope.sessions.update(sessions)
                self._set_locks(key, file, with_lock(file.locks, lock))

    def remove(self, key: LockKey, lock: Lock) -> None:
        """Record an unlock. After the last one of a file whose locks are lost, discard the dependent dirty data."""
        with self._lock:
            file = self._files.get(key)
            if file is None:
                return
            remaining = without_range(file.locks, lock)
            is_lost = file.holder_id != self._holder_id
            if remaining or not is_lost:
                self._set_locks(key, file, remaining)
                return
            file.locks = ()
        # The last lost lock is released. The entry and its handover record stay until the data is discarded, so that a
        # background commit, even one of the next daemon, still gets the invalid token and cannot store that data.
        self._discard([file.scope])
        with self._lock:
            if self._files.get(key) is file and not file.locks:
                self._set_locks(key, file, ())

    def _get_or_add(self, key: LockKey) -> _LockedFile:
        assert self._lock.locked()
        if key not in self._files:
            scope = Scope(key.inode, Sessions())
            self._files[key] = _LockedFile(self._holder_id, scope, record_key=self._handover.records.next_sequence())
        return self._files[key]

    def _set_locks(self, key: LockKey, file: _LockedFile, locks: Sequence[Lock]) -> None:
        """Replace the locks on a file, also in the handover state. A file without locks is forgotten."""
        assert self._lock.locked()
        file.locks = tuple(locks)
        if locks:
            note = HeldLocksNote(key=key, holder=file.holder_id, sessions=file.scope.sessions.ids, locks=file.locks)
            file.slot = self._handover.save_held_locks(file.record_key, note, file.slot)
        else:
            self._handover.records.drop([] if file.slot is None else [file.slot])
            del self._files[key]

    # --- events of the holder; see `HolderListener` ---------------------------------------------------------

    def on_use(self, holder: bytes) -> None:
        """Save an ID before the masters learn it."""
        self._handover.save_lock_holder(holder)

    def on_owe(self, owed: Sequence[FileLock]) -> None:
        """Save the unlocks that have not reached the masters, whenever that list changes."""
        self._handover.save_owed_unlocks(owed)

    def on_replace(self, holder: bytes, kept: Sequence[FileLock]) -> None:
        """Move the files with `kept` locks to the new ID. The others keep their old ID, which makes them lost."""
        with self._lock:
            for key in set(map(key_of, kept)):
                file = self._files.get(key)
                if file is not None and file.holder_id == self._holder_id:
                    file.holder_id = holder
                    self._set_locks(key, file, file.locks)
            self._holder_id = holder

    # --- taking over from the previous daemon ---------------------------------------------------------------

    def _resume(self, holder_id: bytes) -> None:
        """Take over the holder ID of the previous daemon, and the locks that it has recorded.

        The holder's first renewal then fetches the list of locks from the masters, and calls `on_resume` with it.
        """
        self._holder_id = holder_id
        valid_owners: list[OwnerKey] = []
        for record, note in self._handover.held_locks():
            inode, is_flock = note.key
            locks = tuple(lock for lock in note.locks if (inode, is_flock, lock.owner) in self._inherited_owners)
            if not locks:
                self._handover.records.drop([record.slot])
                continue
            scope = Scope(inode, Sessions(*note.sessions))
            self._files[note.key] = _LockedFile(
                holder_id=note.holder, scope=scope, record_key=record.key, locks=locks, slot=record.slot
            )
            if note.holder == holder_id:
                valid_owners += [(inode, is_flock, lock.owner) for lock in locks]
        self._holder.resume(holder_id, valid_owners, self._handover.owed_unlocks())

    def on_resume(self, locks: Sequence[FileLock], owed: Sequence[FileLock]) -> None:
        """Add the locks that the previous daemon was granted, but had not recorded when it ended.

        `locks` are all that the masters list. `owed` are the unlocks that have not reached them, and are subtracted.
        """
        with self._lock:
            inherited = self._inherited_owners
            self._inherited_owners = set()
            recorded = set(self._files)
            for lock in locks:
                key = key_of(lock)
                if owner_key(lock) in inherited and key not in recorded:
                    file = self._get_or_add(key)
                    file.scope.sessions.add(session_of(lock.pid))
                    self._set_locks(key, file, with_lock(file.locks, range_of(lock)))
            for unlock in owed:
                key = key_of(unlock)
                if key not in recorded and key in self._files:
                    file = self._files[key]
                    self._set_locks(key, file, without_range(file.locks, range_of(unlock)))
