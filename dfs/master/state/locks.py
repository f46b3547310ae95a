"""The cluster-wide table of advisory file locks.

Locks are keyed by inode, so they follow a renamed file, and unlocked files cost nothing. A *holder* is a client (a
mount or a library user) with a lease; its locks are released when the lease expires. An *owner* is a number that the
holder assigns to a process or an open file. As on a local Linux file system, whole-file locks (`flock`) and byte-range
locks (`fcntl`) do not conflict with each other.

Leases age only while a leader is serving: each `ExpireLocks` command carries the time that the leader measured. Neither
an outage of the masters nor a change of their clocks can therefore expire or extend a lease.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from dfs.errors import Conflict, LimitExceeded
from dfs.ids import id_text

LOCKS_MAX: Final = 100_000  # per cluster; about 250 bytes each
LOCKS_OF_FILE_MAX: Final = 5_000  # each lock command scans all locks of the file, which then takes about 1 ms
HOLDERS_MAX: Final = 100_000


class LockKey(NamedTuple):
    """The key of a lock list: an inode and a lock type, `flock` or `fcntl`."""

    inode: int
    is_flock: bool


class Lock(NamedTuple):
    """A lock on bytes [start, end) of a file. `pid` is informational: it helps users find the locking process."""

    start: int
    end: int
    holder: bytes
    owner: int
    is_exclusive: bool
    pid: int

    def is_of(self, other: Lock) -> bool:
        """Whether both locks have the same owner."""
        return self.owner == other.owner and self.holder == other.holder

    def overlaps(self, other: Lock) -> bool:
        return self.start < other.end and other.start < self.end


class Holder(msgspec.Struct, gc=False):
    """A client that holds locks. `renewed_ms` is its last lease renewal, by the table's lease clock."""

    renewed_ms: int
    keys: set[LockKey] = msgspec.field(default_factory=set)


class LockTable:
    """All locks and the leases of their holders."""

    def __init__(self) -> None:
        self._locks: dict[LockKey, list[Lock]] = {}  # each list is sorted and non-empty
        self._holders: OrderedDict[bytes, Holder] = OrderedDict()  # least recently renewed first
        self._count = 0
        self._served_ms = 0  # the lease clock

    def __len__(self) -> int:
        return self._count

    @property
    def holder_count(self) -> int:
        return len(self._holders)

    # --- holders

    def renew_lease(self, holder: bytes, *, is_new: bool) -> None:
        """Renew a holder's lease, or start one if `is_new`. Raise `Conflict` if the lease has expired."""
        known = self._holders.get(holder)
        if known is not None:
            known.renewed_ms = self._served_ms
            self._holders.move_to_end(holder)
            return
        if not is_new:
            raise Conflict(
                f"the locks of client {id_text(holder)} are lost: its lease expired, and other clients may have "
                "acquired them"
            )
        if len(self._holders) >= HOLDERS_MAX:
            raise LimitExceeded(f"the limit of {HOLDERS_MAX} clients with locks is reached; close or share clients")
        self._holders[holder] = Holder(self._served_ms)

    def forget(self, *holders: bytes) -> None:
        gone = {holder: self._holders.pop(holder) for holder in holders if holder in self._holders}
        for key in {key for known in gone.values() for key in known.keys}:
            self._put(key, [lock for lock in self._locks[key] if lock.holder not in gone])

    def expire(self, idle_ms: int, passed_ms: int, limit: int) -> int:
        """Age leases, and release the locks of up to `limit` clients idle for `idle_ms`.

        Return the number of such clients.
        """
        self._served_ms += passed_ms
        expired: list[bytes] = []
        for holder, known in self._holders.items():
            if len(expired) == limit or self._served_ms - known.renewed_ms < idle_ms:
                break
            expired.append(holder)
        self.forget(*expired)
        return len(expired)

    def held_by(self, holder: bytes) -> Iterator[tuple[LockKey, Lock]]:
        """Yield the locks that a client holds, or nothing if the client is unknown."""
        known = self._holders.get(holder)
        for key in sorted(known.keys) if known is not None else ():
            yield from ((key, lock) for lock in self._locks[key] if lock.holder == holder)

    # --- locks

    def blocker(self, key: LockKey, wanted: Lock) -> Lock | None:
        """Return the first lock of another owner that conflicts with `wanted`, if any."""
        for lock in self._locks.get(key, ()):
            if lock.overlaps(wanted) and (lock.is_exclusive or wanted.is_exclusive) and not lock.is_of(wanted):
                return lock
        return None

    def require_room(self, key: LockKey) -> None:
        """Raise `LimitExceeded` if the cluster or the file has reached its limit of locks."""
        if self._count >= LOCKS_MAX:
            raise LimitExceeded(f"the cluster has reached its limit of {LOCKS_MAX} locks; close some locked files")
        if len(self._locks.get(key, ())) >= LOCKS_OF_FILE_MAX:
            raise LimitExceeded(f"the file has reached its limit of {LOCKS_OF_FILE_MAX} locks; lock larger ranges")

    def would_split(self, key: LockKey, given: Lock) -> bool:
        """Whether unlocking the range would split one lock into two."""
        locks = self._locks.get(key, ())
        return any(lock.start < given.start and given.end < lock.end and lock.is_of(given) for lock in locks)

    def take(self, key: LockKey, new: Lock) -> None:
        """Add a lock that has no conflict. It replaces the owner's locks in its range and merges with adjacent ones."""
        found, start, end = [], new.start, new.end
        for lock in self._without(key, new):
            is_alike = lock.is_of(new) and lock.is_exclusive == new.is_exclusive
            if is_alike and lock.end == new.start:
                start = lock.start
            elif is_alike and lock.start == new.end:
                end = lock.end
            else:
                found.append(lock)
        found.append(new._replace(start=start, end=end))
        found.sort()
        self._put(key, found)
        self._holders[new.holder].keys.add(key)

    def release(self, key: LockKey, given: Lock) -> None:
        """Unlock a range. The owner keeps any locked bytes outside it."""
        self._put(key, sorted(self._without(key, given)))
        if not any(lock.holder == given.holder for lock in self._locks.get(key, ())):
            self._holders[given.holder].keys.discard(key)

    def _without(self, key: LockKey, given: Lock) -> Iterator[Lock]:
        """Yield a file's locks of one type, with the byte range of `given` removed from the locks of the same owner."""
        for lock in self._locks.get(key, ()):
            if not lock.is_of(given) or not lock.overlaps(given):
                yield lock
                continue
            if lock.start < given.start:
                yield lock._replace(end=given.start)
            if given.end < lock.end:
                yield lock._replace(start=given.end)

    def _put(self, key: LockKey, locks: list[Lock]) -> None:
        self._count += len(locks) - len(self._locks.pop(key, ()))
        if locks:
            self._locks[key] = locks

    # --- dump and load

    def holders(self) -> Iterator[tuple[bytes, int]]:
        """Yield (client, time since its last lease renewal) for a checkpoint. `restore_holder` loads them."""
        yield from ((holder, self._served_ms - known.renewed_ms) for holder, known in self._holders.items())

    def restore_holder(self, holder: bytes, silent_ms: int) -> None:
        self._holders[holder] = Holder(self._served_ms - silent_ms)

    def locks(self) -> Iterator[tuple[LockKey, Lock]]:
        """Yield (key, lock) sorted by key, for a checkpoint. `restore` loads them."""
        for key in sorted(self._locks):
            yield from ((key, lock) for lock in self._locks[key])

    def restore(self, key: LockKey, lock: Lock) -> None:
        """Add a lock from a checkpoint. Its holder must exist, and the locks of each key must arrive sorted."""
        self._locks.setdefault(key, []).append(lock)
        self._holders[lock.holder].keys.add(key)
        self._count += 1

    def check_invariants(self) -> None:
        """Raise AssertionError if the table is inconsistent or two locks conflict."""
        keys: dict[bytes, set[LockKey]] = {holder: set() for holder in self._holders}
        for key, locks in self._locks.items():
            assert locks, f"{key} has an empty lock list"
            assert locks == sorted(locks), f"the locks of {key} are out of order"
            for number, lock in enumerate(locks):
                assert lock.start < lock.end, f"{lock} is empty"
                keys[lock.holder].add(key)
                for other in locks[:number]:
                    is_double = other.overlaps(lock) and (other.is_of(lock) or other.is_exclusive or lock.is_exclusive)
                    assert not is_double, f"{other} conflicts with {lock}"
        assert keys == {holder: known.keys for holder, known in self._holders.items()}, "the holder index is wrong"
        assert self._count == sum(map(len, self._locks.values())), f"the lock counter, {self._count}, is wrong"
        renewals = [known.renewed_ms for known in self._holders.values()]
        assert renewals == sorted(renewals), "holders are not ordered by last renewal"
