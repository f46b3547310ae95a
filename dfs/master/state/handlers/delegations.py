"""Command handlers for lock delegations, and the fencing check of all mutations.

A delegation is an entry of the lock table: an exclusive lock on the whole file with the PID `DELEGATED`, whose holder
is the delegate and whose owner is the delegation's number. It therefore shares the leases, limits and checkpoints of
locks. A delegate's ID is a valid fencing token until the table forgets or fences that holder.
"""

from dfs.errors import Fenced, FileLocked, InvalidArgument
from dfs.master.state.clients.locks import DELEGATED
from dfs.master.state.commands import RevokeDelegations
from dfs.master.state.handlers.lock_commands import checked
from dfs.master.state.levels import LEVEL_LOCK_RETENTION
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import leader_command, mutation
from dfs.master.state.operations.rights import ANY, APPEND, READ, on_root
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.net.lock_ranges import Lock, LockKey, first_conflict, with_lock
from dfs.net.parts import LOCK_END, FileLock
from dfs.rules.ids import ID_SIZE


def require_token(parts: StateParts, key_id: bytes, token: bytes) -> None:
    """Raise `Fenced` unless a fencing token is valid. From feature level 4 on, it may consist of two IDs."""
    is_double = len(token) == 2 * ID_SIZE and parts.level >= LEVEL_LOCK_RETENTION
    for holder in (token[:ID_SIZE], token[ID_SIZE:]) if is_double else (token,):
        require_delegate(parts, key_id + holder)


def require_delegate(parts: StateParts, delegate: bytes) -> None:
    """Raise `Fenced` unless the delegations of `delegate` are valid."""
    if not parts.locks.has_holder(delegate):
        raise Fenced("this mount did not respond in time and lost its lock delegations, so the request was rejected")


@mutation(
    m.AcquireDelegation,
    paths={},
    rights=on_root(READ | APPEND, confine=identities.own_new_delegation),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def acquire(parts: StateParts, command: m.AcquireDelegation) -> m.Done:
    """A delegate grants shared and exclusive locks, so a key needs the rights for both."""
    key, entry = _entry(parts, command.delegate, command.delegation)
    if not command.is_new:
        require_delegate(parts, command.delegate)
    parts.locks.require_room(key, command.delegate)
    parts.locks.renew_lease(command.delegate, is_new=command.is_new)
    if parts.locks.is_locked(key):
        raise FileLocked(f"inode {key.inode} is locked, so its locks cannot be delegated")
    parts.locks.take(key, entry)
    return m.Done()


@mutation(
    m.ReturnDelegation,
    paths={},
    rights=on_root(ANY, confine=identities.own_returned_delegation),
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    batch="at most DELEGATED_LOCKS_MAX locks of one file",
    is_user_change=False,
)
def give_back(parts: StateParts, command: m.ReturnDelegation) -> m.Done:
    key, entry = _entry(parts, command.delegate, command.delegation)
    locks = _returned_locks(parts, command, key)
    is_held = parts.locks.delegation(key) == entry
    if not is_held:  # a fenced delegate can return the delegations that it has not lost
        require_delegate(parts, command.delegate)
    if is_held and len(locks) > 1:  # a single lock takes the place of the delegation
        parts.locks.require_room(key, command.holder)
    if locks:
        parts.locks.renew_lease(command.holder, is_new=command.is_new)
    if parts.locks.has_holder(command.delegate):
        parts.locks.renew_lease(command.delegate, is_new=False)
        if is_held:
            parts.locks.release(key, entry)
    else:
        parts.locks.evict(key, command.delegate)
    for lock in locks if is_held else ():
        parts.locks.take(key, lock)
    return m.Done()


@leader_command(RevokeDelegations, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def revoke(parts: StateParts, command: RevokeDelegations) -> m.Done:
    key = LockKey(command.delegation.inode, command.delegation.is_flock)
    found = parts.locks.delegation(key)
    if found is not None and (found.holder, found.owner) == (command.delegate, command.delegation.number):
        if parts.level >= LEVEL_LOCK_RETENTION:
            parts.locks.evict(key, command.delegate)
        else:
            parts.locks.forget(command.delegate)
    return m.Done()


def _entry(parts: StateParts, delegate: bytes, delegation: m.Delegation) -> tuple[LockKey, Lock]:
    """Validate a delegation and convert it to the lock table's form."""
    whole = FileLock(delegation.inode, delegation.number, delegation.is_flock, True, 0, LOCK_END)
    key, lock = checked(parts, delegate, whole)
    return key, lock._replace(pid=DELEGATED)


def _returned_locks(parts: StateParts, command: m.ReturnDelegation, key: LockKey) -> list[Lock]:
    if len(command.locks) > m.DELEGATED_LOCKS_MAX:
        raise InvalidArgument(f"request has {len(command.locks)} locks, the limit is {m.DELEGATED_LOCKS_MAX}")
    found: list[Lock] = []
    for one in command.locks:
        own_key, lock = checked(parts, command.holder, one)
        if own_key != key or first_conflict(found, lock) is not None:
            raise InvalidArgument("returned locks must belong to the delegation and must not conflict with each other")
        found = with_lock(found, lock)
    return found
