"""The cluster-wide table of advisory file locks.

Locks are keyed by inode, so they follow a renamed file, and unlocked files cost nothing. A *holder* is a client (a
mount or a library user) with a lease. An *owner* is a number that the
holder assigns to a process or an open file. As on a local Linux file system, whole-file locks (`flock`) and byte-range
locks (`fcntl`) do not conflict with each other.
The holder ID of a client with an access key is prefixed with the key's ID, so no other key can use it.

Below feature level 4, locks are released when their lease expires. From then on they stay, but block nobody: a request
that conflicts with one *evicts* it, and *fences* its holder. A fenced ID can never be renewed or pass as a fencing
token. Its remaining locks stay, as expired ones, until the client moves them to a new ID. A holder whose
access key loses a grant is fenced too, but keeps its other locks for the rest of its lease.

Leases age only while a leader is serving: each `ExpireLocks` command carries the time that the leader measured. Neither
an outage of the masters nor a change of their clocks can therefore expire or extend a lease.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import Final

import msgspec

from dfs.errors import Conflict, LimitExceeded
from dfs.master.state.clients.keys import KEY_SHARE, is_crowded
from dfs.master.state.levels import LEVEL_FIRST, LEVEL_KEY_LIMITS
from dfs.master.state.table import UNCHANGED, ExportField, ExtendedTable, Table, hex_field, require
from dfs.net.lock_ranges import Lock, LockKey, first_conflict, with_lock, without_range
from dfs.net.messages import HOLDER_LEASE_MS
from dfs.rules.ids import ID_SIZE, id_text

LOCKS_MAX: Final = 100_000  # per cluster; about 250 bytes each
LOCKS_OF_FILE_MAX: Final = 5_000  # each lock command scans all locks of the file, which then takes about 1 ms
HOLDERS_MAX: Final = 100_000
KEY_LOCKS_MAX: Final = LOCKS_MAX // KEY_SHARE
KEY_HOLDERS_MAX: Final = HOLDERS_MAX // KEY_SHARE
DELEGATED: Final = -1  # the PID of an entry that is a delegation (dfs.master.state.handlers.delegations)


class Holder(msgspec.Struct, gc=False):
    """A client that holds locks. `renewed_ms` is its last lease renewal, by the table's lease clock."""

    renewed_ms: int
    keys: set[LockKey] = msgspec.field(default_factory=set)
    is_fenced: bool = False
    keeps_lease: bool = False  # although it is fenced


class LockTable:
    """All locks and the leases of their holders."""

    def __init__(self) -> None:
        self.level = LEVEL_FIRST  # the state's feature level
        self._locks: dict[LockKey, list[Lock]] = {}  # each list is sorted and non-empty
        self._holders: OrderedDict[bytes, Holder] = OrderedDict()  # least recently renewed first
        self._count = 0
        self._served_ms = 0  # the lease clock
        self._key_holders: Counter[bytes] = Counter()  # by access key ID
        self._key_locks: Counter[bytes] = Counter()

    def __len__(self) -> int:
        return self._count

    @property
    def holder_count(self) -> int:
        return len(self._holders)

    # --- holders

    def has_holder(self, holder: bytes) -> bool:
        """Whether an ID is valid: it is registered, and none of its locks was lost."""
        return (known := self._holders.get(holder)) is not None and not known.is_fenced

    def is_expired(self, holder: bytes) -> bool:
        """Whether other clients may take the locks of a registered holder."""
        known = self._holders[holder]
        return (known.is_fenced and not known.keeps_lease) or self._served_ms - known.renewed_ms >= HOLDER_LEASE_MS

    def renew_lease(self, holder: bytes, *, is_new: bool) -> None:
        """Renew a holder's lease, or start one if `is_new`. Raise `Conflict` if it has lost a lock."""
        known = self._holders.get(holder)
        if known is not None and not known.is_fenced:
            known.renewed_ms = self._served_ms
            self._holders.move_to_end(holder)
            return
        if known is not None or not is_new:
            raise Conflict(
                f"the locks of client {id_text(holder[-ID_SIZE:])} are lost: its lease expired, and other clients "
                "may have acquired them"
            )
        if len(self._holders) >= HOLDERS_MAX:
            raise LimitExceeded(f"the limit of {HOLDERS_MAX} clients with locks is reached; close or share clients")
        own = self._key_holders[holder[:-ID_SIZE]]
        if own >= KEY_HOLDERS_MAX or self._must_leave_room(holder, own, len(self._holders), HOLDERS_MAX):
            raise LimitExceeded(f"this access key has {own} clients with locks, its limit; close some")
        self.restore_holder(holder, 0)

    def _must_leave_room(self, holder: bytes, own: int, used: int, capacity: int) -> bool:
        return len(holder) > ID_SIZE and self.level >= LEVEL_KEY_LIMITS and is_crowded(own, used, capacity)

    def forget(self, *holders: bytes) -> None:
        gone = {holder: self._holders.pop(holder) for holder in holders if holder in self._holders}
        for key in {key for known in gone.values() for key in known.keys}:
            self._put(key, [lock for lock in self._locks[key] if lock.holder not in gone])
        for holder in gone:
            _count_for_key(self._key_holders, holder, -1)

    def forget_all(self) -> None:
        """Release all locks, in an older copy of the state. Its holders have since taken and released others."""
        self.forget(*self._holders)

    def forget_key(self, key_id: bytes) -> None:
        """Release the locks of all clients of an access key."""
        if key_id in self._key_holders:
            self.forget(*(holder for holder in self._holders if holder[:-ID_SIZE] == key_id))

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

    def evict(self, key: LockKey, holder: bytes, *, keeps_lease: bool = False) -> None:
        """Remove a holder's locks on one file, and fence the holder."""
        known = self._holders[holder]
        self._put(key, [lock for lock in self._locks[key] if lock.holder != holder])
        known.keys.remove(key)
        known.keeps_lease, known.is_fenced = keeps_lease and not self.is_expired(holder), True
        if not known.keys:
            self.forget(holder)

    def transfer(self, holder: bytes, successor: bytes) -> None:
        """Move all locks of a holder, if any, to another ID of the same client, and forget the holder."""
        if (known := self._holders.get(holder)) is None:
            return
        if successor in self._holders:
            raise Conflict(f"the lock holder ID {id_text(successor[-ID_SIZE:])} is already in use")
        self.restore_holder(successor, 0)
        for key in known.keys:
            locks = self._locks[key]
            self._put(key, sorted(one._replace(holder=successor) if one.holder == holder else one for one in locks))
        self._holders[successor].keys, known.keys = known.keys, set()
        self.forget(holder)

    def trim_expired(self, limit: int) -> None:
        """Forget up to `limit` expired holders that have no locks, or whose room other clients may soon need."""
        expired = takewhile(lambda item: self._served_ms - item[1].renewed_ms >= HOLDER_LEASE_MS, self._holders.items())
        found = (holder for holder, known in expired if not known.keys or self._is_crowded(holder))
        for holder in list(islice(found, limit)):
            if not self._holders[holder].keys or self._is_crowded(holder):  # the older ones may have made room
                self.forget(holder)

    def _is_crowded(self, holder: bytes) -> bool:
        """Whether more than half of any limit is used that the locks of a holder count against."""
        key_id = holder[:-ID_SIZE]
        return (
            2 * self._count > LOCKS_MAX
            or 2 * len(self._holders) > HOLDERS_MAX
            or 2 * self._key_locks[key_id] > KEY_LOCKS_MAX
            or 2 * self._key_holders[key_id] > KEY_HOLDERS_MAX
            or any(2 * len(self._locks[key]) > LOCKS_OF_FILE_MAX for key in self._holders[holder].keys)
        )

    def held_by(self, holder: bytes) -> Iterator[tuple[LockKey, Lock]]:
        """Yield the locks that a client holds, or nothing if the client is unknown."""
        known = self._holders.get(holder)
        for key in sorted(known.keys) if known is not None else ():
            yield from ((key, lock) for lock in self._locks[key] if lock.holder == holder)

    # --- locks

    def blocker(self, key: LockKey, wanted: Lock) -> Lock | None:
        """Return the first lock of another owner that conflicts with `wanted`, if any."""
        return first_conflict(self._locks.get(key, ()), wanted)

    def conflicts(self, key: LockKey, wanted: Lock) -> Iterator[Lock]:
        """Yield all locks of other owners that conflict with `wanted`."""
        locks = iter(self._locks.get(key, ()))
        while (lock := first_conflict(locks, wanted)) is not None:
            yield lock

    def count_of(self, key: LockKey) -> int:
        return len(self._locks.get(key, ()))

    def is_locked(self, key: LockKey) -> bool:
        return key in self._locks

    def delegation(self, key: LockKey) -> Lock | None:
        """Return the entry of a file's delegation, if it has one. It is then the only entry."""
        locks = self._locks.get(key)
        return locks[0] if locks and locks[0].pid == DELEGATED else None

    def require_room(self, key: LockKey, holder: bytes) -> None:
        """Raise `LimitExceeded` if the holder's access key, the cluster or the file has reached its limit of locks."""
        own = self._key_locks[holder[:-ID_SIZE]]
        if own >= KEY_LOCKS_MAX or self._must_leave_room(holder, own, self._count, LOCKS_MAX):
            raise LimitExceeded(f"this access key has {own} locks, its limit; close some locked files")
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
        self._put(key, with_lock(self._locks.get(key, ()), new))
        self._holders[new.holder].keys.add(key)

    def release(self, key: LockKey, given: Lock) -> None:
        """Unlock a range. The owner keeps any locked bytes outside it."""
        self._put(key, without_range(self._locks.get(key, ()), given))
        if not any(lock.holder == given.holder for lock in self._locks.get(key, ())):
            self._holders[given.holder].keys.discard(key)

    def _put(self, key: LockKey, locks: list[Lock]) -> None:
        old = self._locks.pop(key, [])
        self._count += len(locks) - len(old)
        if self._key_holders:
            before, after = set(old), set(locks)
            for lock in before ^ after:
                _count_for_key(self._key_locks, lock.holder, 1 if lock in after else -1)
        if locks:
            self._locks[key] = locks

    # --- dump and load

    def holders(self) -> Iterator[tuple[bytes, int]]:
        """Yield (client, time since its last lease renewal) for a checkpoint. `restore_holder` loads them."""
        yield from ((holder, self._served_ms - known.renewed_ms) for holder, known in self._holders.items())

    def restore_holder(self, holder: bytes, silent_ms: int) -> None:
        self._holders[holder] = Holder(self._served_ms - silent_ms)
        _count_for_key(self._key_holders, holder, 1)

    def fenced(self) -> Iterator[FencedRow]:
        """Yield the fenced holders for a checkpoint. `restore_fenced` loads them."""
        return (FencedRow(holder, known.keeps_lease) for holder, known in self._holders.items() if known.is_fenced)

    def restore_fenced(self, row: FencedRow) -> None:
        known = self._holders[row.holder]
        known.is_fenced, known.keeps_lease = True, row.keeps_lease

    def locks(self) -> Iterator[tuple[LockKey, Lock]]:
        """Yield (key, lock) sorted by key, for a checkpoint. `restore` loads them."""
        for key in sorted(self._locks):
            yield from ((key, lock) for lock in self._locks[key])

    def restore(self, key: LockKey, lock: Lock) -> None:
        """Add a lock from a checkpoint. Its holder must exist, and the locks of each key must arrive sorted."""
        self._locks.setdefault(key, []).append(lock)
        self._holders[lock.holder].keys.add(key)
        self._count += 1
        _count_for_key(self._key_locks, lock.holder, 1)

    def check_invariants(self) -> None:
        """Raise AssertionError if the table is inconsistent or two locks conflict."""
        keys: dict[bytes, set[LockKey]] = {holder: set() for holder in self._holders}
        for key, locks in self._locks.items():
            assert locks, f"{key} has an empty lock list"
            assert locks == sorted(locks), f"the locks of {key} are out of order"
            for number, lock in enumerate(locks):
                assert lock.start < lock.end, f"{lock} is empty"
                assert lock.pid != DELEGATED or len(locks) == 1, f"{key} has a delegation and other entries"
                keys[lock.holder].add(key)
                for other in locks[:number]:
                    is_double = other.overlaps(lock) and (other.is_of(lock) or other.is_exclusive or lock.is_exclusive)
                    assert not is_double, f"{other} conflicts with {lock}"
        assert keys == {holder: known.keys for holder, known in self._holders.items()}, "the holder index is wrong"
        assert self._count == sum(map(len, self._locks.values())), f"the lock counter, {self._count}, is wrong"
        for counter, holders in (
            (self._key_holders, self._holders),
            (self._key_locks, (one.holder for _, one in self.locks())),
        ):
            counted = Counter(key_id for holder in holders if (key_id := holder[:-ID_SIZE]))
            assert dict(counter) == dict(counted), "the counts of an access key's locks are wrong"
        assert all(keys[row.holder] for row in self.fenced()), "a fenced holder has no locks"
        renewals = [known.renewed_ms for known in self._holders.values()]
        assert renewals == sorted(renewals), "holders are not ordered by last renewal"


def _count_for_key(counter: Counter[bytes], holder: bytes, change: int) -> None:
    """Add `change` to the count of the holder's access key, if it has one."""
    if key_id := holder[:-ID_SIZE]:
        counter[key_id] += change
        if not counter[key_id]:
            del counter[key_id]


# --- checkpoint rows


class HolderRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock holder, and the time since it last renewed its lease."""

    holder: bytes
    silent_ms: int


class HolderRows(msgspec.Struct, frozen=True, array_like=True, tag=18):
    rows: list[HolderRow]  # least recently renewed first; absent before LEVEL_LOCKS


class LockRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A `flock` or `fcntl` lock on a byte range."""

    inode: int
    is_flock: bool
    start: int
    end: int
    holder: bytes
    owner: int
    is_exclusive: bool
    pid: int


class LockRows(msgspec.Struct, frozen=True, array_like=True, tag=19):
    rows: list[LockRow]  # sorted by inode, lock type and range


class FencedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A lock holder that has lost some of its locks."""

    holder: bytes
    keeps_lease: bool = False


class FencedRows(msgspec.Struct, frozen=True, array_like=True, tag=120):
    rows: list[FencedRow]  # absent before LEVEL_LOCK_RETENTION


def _restore_holder(locks: LockTable, row: HolderRow) -> None:
    require(len(row.holder) in (ID_SIZE, 2 * ID_SIZE), "invalid lock holder ID")
    locks.restore_holder(row.holder, row.silent_ms)


def _lock_rows(locks: LockTable) -> Iterator[tuple[int, LockRow]]:
    for key, lock in locks.locks():
        span = lock.start, lock.end, lock.holder, lock.owner
        yield 64, LockRow(key.inode, key.is_flock, *span, lock.is_exclusive, lock.pid)


def _restore_lock(locks: LockTable, row: LockRow) -> None:
    lock = Lock(row.start, row.end, row.holder, row.owner, row.is_exclusive, row.pid)
    locks.restore(LockKey(row.inode, row.is_flock), lock)


def _restore_fenced(locks: LockTable, row: FencedRow) -> None:
    require(locks.has_holder(row.holder), "a fenced lock holder is unknown")
    locks.restore_fenced(row)


HOLDERS: Final = Table[LockTable, HolderRow](
    piece=HolderRows,
    export_name="holder",
    export_fields={"holder": hex_field("holder")},
    rows=lambda locks: ((32, HolderRow(*holder)) for holder in locks.holders()),
    restore=_restore_holder,
    check_invariants=LockTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=lambda locks, _: locks.forget_all(),
    on_directory_rename=UNCHANGED,
)

LOCKS: Final = Table[LockTable, LockRow](
    piece=LockRows,
    export_name="lock",
    export_fields={"holder": hex_field("holder")},
    rows=_lock_rows,
    restore=_restore_lock,
    check_invariants=LockTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=lambda locks, _: locks.forget_all(),
    on_directory_rename=UNCHANGED,
)

FENCED_HOLDERS: Final[Table[LockTable, FencedRow]] = ExtendedTable[LockTable, FencedRow](
    piece=FencedRows,
    export_name="fenced",
    export_fields={"holder": hex_field("holder"), "keeps_lease": ExportField("keeps_lease", is_omitted_if_empty=True)},
    rows=lambda locks: ((40, FENCED_HOLDERS.stored(row)) for row in locks.fenced()),
    restore=_restore_fenced,
    check_invariants=LockTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
    added_count=1,
)
