"""Command and query handlers for file locks.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.
"""

from dfs.errors import InvalidArgument, Overloaded
from dfs.master.state.commands import ExpireLocks
from dfs.master.state.levels import LEVEL_LOCK_QUEUES, LEVEL_LOCK_RETENTION
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import leader_command, mutation
from dfs.master.state.operations.rights import ANY, Rights, needs_to_lock, on_root
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.lock_ranges import Lock, LockKey
from dfs.net.parts import LOCK_END, FileLock
from dfs.rules.ids import ID_SIZE

OWNER_MAX = (1 << 64) - 1


@mutation(
    m.LockFile,
    paths={},
    rights=Rights(needs_to_lock, confine=identities.own_new_lock),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def lock_file(parts: StateParts, command: m.LockFile) -> m.LockReply:
    """Acquire a lock, or return the conflicting one.

    As on Linux, a blocked `flock` conversion releases the old lock. Otherwise two owners that both upgrade a shared
    lock would deadlock.
    """
    key, wanted = checked(parts, command.holder, command.lock)
    require_undelegated(parts, key, command.holder)
    parts.locks.require_room(key, command.holder)
    parts.locks.renew_lease(command.holder, is_new=command.is_new)
    reply = _reply(key, live_blocker(parts, key, wanted))
    if reply.blocker is None and parts.level >= LEVEL_LOCK_QUEUES:
        reply = m.LockReply(command.behind)
    if reply.blocker is None:
        while (expired := parts.locks.blocker(key, wanted)) is not None:
            parts.locks.evict(key, expired.holder)
        parts.locks.take(key, wanted)
    elif key.is_flock:
        parts.locks.release(key, wanted)
    return reply


def live_blocker(parts: StateParts, key: LockKey, wanted: Lock) -> Lock | None:
    """Return the first conflicting lock that a request cannot evict. A request renews the lease of its own holder."""
    for lock in parts.locks.conflicts(key, wanted):
        if not _is_evictable(parts, lock) or (lock.holder == wanted.holder and parts.locks.has_holder(lock.holder)):
            return lock
    return None


def _is_evictable(parts: StateParts, lock: Lock) -> bool:
    return parts.level >= LEVEL_LOCK_RETENTION and parts.locks.is_expired(lock.holder)


@mutation(
    m.UnlockFile,
    paths={},
    rights=on_root(ANY, confine=identities.own_lock),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def unlock_file(parts: StateParts, command: m.UnlockFile) -> m.Done:
    key, given = checked(parts, command.holder, command.lock)
    if (delegation := parts.locks.delegation(key)) is not None and delegation.holder == command.holder:
        raise InvalidArgument("a delegation cannot be unlocked; it must be returned")
    if parts.locks.would_split(key, given):
        parts.locks.require_room(key, command.holder)
    parts.locks.renew_lease(command.holder, is_new=False)
    parts.locks.release(key, given)
    return m.Done()


@mutation(
    m.KeepLocks,
    paths={},
    rights=on_root(ANY, confine=identities.own_holder),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def keep_locks(parts: StateParts, command: m.KeepLocks) -> m.Done:
    if command.is_last:
        parts.locks.forget(command.holder)
    elif command.successor and parts.level >= LEVEL_LOCK_RETENTION:
        if len(command.successor) != ID_SIZE:
            raise InvalidArgument(f"lock holder ID must be {ID_SIZE} bytes, got {len(command.successor)}")
        parts.locks.transfer(command.holder, command.holder[:-ID_SIZE] + command.successor)
    else:
        parts.locks.renew_lease(command.holder, is_new=False)
    return m.Done()


@leader_command(ExpireLocks, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def expire_locks(parts: StateParts, command: ExpireLocks) -> m.Done:
    if command.passed_ms < 0:
        raise InvalidArgument(f"elapsed time must not be negative, got {command.passed_ms} ms")
    parts.locks.expire(command.idle_ms, command.passed_ms, command.limit)
    if parts.is_indexed:
        parts.unlinked.clock_ms += command.passed_ms
    if parts.level >= LEVEL_LOCK_RETENTION:
        parts.locks.trim_expired(command.limit)
        parts.delegates.expire(command.passed_ms, parts.now_us)
        parts.unlinked.retained.expire(parts.unlinked.clock_ms - m.RETENTION_MS, command.limit)
    return m.Done()


def get_lock(parts: StateParts, query: m.GetLock) -> m.LockReply:
    key, wanted = checked(parts, query.holder, query.lock)
    require_undelegated(parts, key, query.holder)
    return _reply(key, live_blocker(parts, key, wanted))


def live_delegation(parts: StateParts, key: LockKey) -> Lock | None:
    """Return the entry of a file's delegation, unless it has none or a request can evict it."""
    entry = parts.locks.delegation(key)
    return None if entry is None or _is_evictable(parts, entry) else entry


def require_undelegated(parts: StateParts, key: LockKey, holder: bytes = b"") -> None:
    """Raise `Overloaded` if a mount manages these locks. The client retries, and the leader recalls the delegation."""
    entry = parts.locks.delegation(key)
    if entry is not None and (entry.holder == holder or not _is_evictable(parts, entry)):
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
    return m.ListLocksReply(tuple(to_file_lock(key, lock) for key, lock in parts.locks.held_by(query.holder)))


def _reply(key: LockKey, lock: Lock | None) -> m.LockReply:
    return m.LockReply() if lock is None else m.LockReply(to_file_lock(key, lock), lock.holder)


def to_file_lock(key: LockKey, lock: Lock) -> FileLock:
    return FileLock(key.inode, lock.owner, key.is_flock, lock.is_exclusive, lock.start, lock.end, lock.pid)
