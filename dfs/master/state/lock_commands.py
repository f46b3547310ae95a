"""Command and query handlers for file locks.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

from __future__ import annotations

from dfs.errors import InvalidArgument, Overloaded
from dfs.ids import ID_SIZE
from dfs.master.state.commands import ExpireLocks
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.lock_ranges import Lock, LockKey
from dfs.net.parts import LOCK_END, FileLock

OWNER_MAX = (1 << 64) - 1


def lock_file(parts: StateParts, command: m.LockFile) -> m.LockReply:
    """Acquire a lock, or return the conflicting one.

    As on Linux, a blocked `flock` conversion releases the old lock. Otherwise two owners that both upgrade a shared
    lock would deadlock.
    """
    key, wanted = checked(parts, command.holder, command.lock)
    require_undelegated(parts, key)
    parts.locks.require_room(key, command.holder)
    parts.locks.renew_lease(command.holder, is_new=command.is_new)
    blocker = parts.locks.blocker(key, wanted)
    if blocker is None:
        parts.locks.take(key, wanted)
    elif key.is_flock:
        parts.locks.release(key, wanted)
    return _reply(key, blocker)


def unlock_file(parts: StateParts, command: m.UnlockFile) -> m.Done:
    key, given = checked(parts, command.holder, command.lock)
    if (delegation := parts.locks.delegation(key)) is not None and delegation.holder == command.holder:
        raise InvalidArgument("a delegation cannot be unlocked; it must be returned")
    if parts.locks.would_split(key, given):
        parts.locks.require_room(key, command.holder)
    parts.locks.renew_lease(command.holder, is_new=False)
    parts.locks.release(key, given)
    return m.Done()


def keep_locks(parts: StateParts, command: m.KeepLocks) -> m.Done:
    if command.is_last:
        parts.locks.forget(command.holder)
    else:
        parts.locks.renew_lease(command.holder, is_new=False)
    return m.Done()


def expire_locks(parts: StateParts, command: ExpireLocks) -> m.Done:
    if command.passed_ms < 0:
        raise InvalidArgument(f"elapsed time must not be negative, got {command.passed_ms} ms")
    parts.locks.expire(command.idle_ms, command.passed_ms, command.limit)
    if parts.is_indexed:
        parts.unlinked.clock_ms += command.passed_ms
    return m.Done()


def get_lock(parts: StateParts, query: m.GetLock) -> m.LockReply:
    key, wanted = checked(parts, query.holder, query.lock)
    require_undelegated(parts, key)
    return _reply(key, parts.locks.blocker(key, wanted))


def require_undelegated(parts: StateParts, key: LockKey) -> None:
    """Raise `Overloaded` if a mount manages these locks. The client retries, and the leader recalls the delegation."""
    if parts.locks.delegation(key) is not None:
        raise Overloaded(f"the locks of inode {key.inode} are being recalled from a mount; try again")


def checked(parts: StateParts, holder: bytes, lock: FileLock) -> tuple[LockKey, Lock]:
    """Validate a requested lock and convert it to the lock table's form; raise `InvalidArgument`."""
    if len(holder) != ID_SIZE and parts.keys.get(holder[:-ID_SIZE]) is None:
        raise InvalidArgument(f"lock holder ID must be {ID_SIZE} bytes, got {len(holder)}")
    if not 0 <= lock.start < lock.end <= LOCK_END or min(lock.inode, lock.owner, lock.pid) < 0:
        raise InvalidArgument(f"invalid lock on bytes [{lock.start}, {lock.end}) of inode {lock.inode}")
    if max(lock.inode, lock.owner, lock.pid) > OWNER_MAX:
        raise InvalidArgument("the inode, owner and PID of a lock must fit in 64 bits")
    key = LockKey(lock.inode, lock.is_flock)
    return key, Lock(lock.start, lock.end, holder, lock.owner, lock.is_exclusive, lock.pid)


def list_locks(parts: StateParts, query: m.ListLocks) -> m.ListLocksReply:
    return m.ListLocksReply(tuple(_to_file_lock(key, lock) for key, lock in parts.locks.held_by(query.holder)))


def _reply(key: LockKey, lock: Lock | None) -> m.LockReply:
    return m.LockReply() if lock is None else m.LockReply(_to_file_lock(key, lock), lock.holder)


def _to_file_lock(key: LockKey, lock: Lock) -> FileLock:
    return FileLock(key.inode, lock.owner, key.is_flock, lock.is_exclusive, lock.start, lock.end, lock.pid)
