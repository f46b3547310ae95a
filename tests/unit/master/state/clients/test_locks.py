"""The replicated lock table, compared with a per-byte reference model across checkpoints and exports.

Waiting for a lock is implemented outside the state machine and is not tested here.
"""

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import Conflict, InvalidArgument, LimitExceeded
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.clients import locks
from dfs.master.state.clients.locks import LockTable
from dfs.master.state.commands import ExpireLocks, RaiseLevel, encode_command
from dfs.master.state.handlers.lock_commands import get_lock
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId

HOLDERS = tuple(bytes([number]) * 16 for number in (1, 2, 3))
SESSION = SessionId(b"s" * 16)
LAST = 6  # in the model, this byte represents itself and all later bytes
IDLE_MS = 150_000  # how long the locks of a silent holder are kept
Owner = tuple[bytes, int]


@dataclass
class NaiveLocks:
    """The reference model: for each byte of each file, its lock owners and whether each is exclusive."""

    bytes_: dict[tuple[int, bool, int], dict[Owner, bool]] = field(default_factory=dict)
    silent_ms: dict[bytes, int] = field(default_factory=dict)
    fenced: set[bytes] = field(default_factory=set)

    def is_valid(self, holder: bytes) -> bool:
        return holder in self.silent_ms and holder not in self.fenced

    def has_locks(self, holder: bytes) -> bool:
        return any(owner[0] == holder for byte in self.bytes_.values() for owner in byte)

    def of(self, lock: FileLock) -> list[dict[Owner, bool]]:
        covered = range(lock.start, LAST + 1 if lock.end == LOCK_END else lock.end)
        return [self.bytes_.setdefault((lock.inode, lock.is_flock, key), {}) for key in covered]

    def rivals(self, holder: bytes, lock: FileLock) -> set[bytes]:
        return {
            owner[0]
            for byte in self.of(lock)
            for owner, is_exclusive in byte.items()
            if owner != (holder, lock.owner) and (lock.is_exclusive or is_exclusive)
        }

    def is_free(self, holder: bytes, lock: FileLock) -> bool:
        return not any(
            self.is_valid(rival) and (rival == holder or self.silent_ms[rival] < m.HOLDER_LEASE_MS)
            for rival in self.rivals(holder, lock)
        )

    def evict(self, holder: bytes, lock: FileLock) -> None:
        for byte in self.of(FileLock(lock.inode, 0, lock.is_flock, True, 0, LOCK_END)):
            for owner in [owner for owner in byte if owner[0] == holder]:
                del byte[owner]
        self.fenced.add(holder)
        if not self.has_locks(holder):
            self.forget(holder)

    def apply(self, command: m.Message) -> str:
        """Return the expected outcome: "" for success, "blocked" for a lock conflict, or an error code."""
        match command:
            case m.LockFile(holder=holder, lock=lock, is_new=is_new):
                if holder in self.fenced or (holder not in self.silent_ms and not is_new):
                    return Conflict.code
                self.silent_ms[holder] = 0
                is_free = self.is_free(holder, lock) and command.behind is None
                for rival in self.rivals(holder, lock) if is_free else ():
                    self.evict(rival, lock)
                for byte in self.of(lock) if is_free or lock.is_flock else ():
                    byte.pop((holder, lock.owner), None)
                    if is_free:
                        byte[holder, lock.owner] = lock.is_exclusive
                return "" if is_free else "blocked"
            case m.UnlockFile(holder=holder, lock=lock):
                if not self.is_valid(holder):
                    return Conflict.code
                self.silent_ms[holder] = 0
                for byte in self.of(lock):
                    byte.pop((holder, lock.owner), None)
            case m.KeepLocks(holder=holder, successor=successor) if successor:
                return self.move(holder, successor)
            case m.KeepLocks(holder=holder, is_last=False):
                if not self.is_valid(holder):
                    return Conflict.code
                self.silent_ms[holder] = 0
            case m.KeepLocks(holder=holder):
                self.forget(holder)
            case ExpireLocks(passed_ms=passed_ms):
                for holder in tuple(self.silent_ms):
                    self.silent_ms[holder] += passed_ms
                    if self.silent_ms[holder] >= (IDLE_MS if self.has_locks(holder) else m.HOLDER_LEASE_MS):
                        self.forget(holder)
        return ""

    def move(self, holder: bytes, successor: bytes) -> str:
        if holder in self.silent_ms:
            if successor in self.silent_ms:
                return Conflict.code
            self.silent_ms[successor] = 0
            for byte in self.bytes_.values():
                byte.update({(successor, owner[1]): value for owner, value in byte.items() if owner[0] == holder})
            self.forget(holder)
        return ""

    def forget(self, holder: bytes) -> None:
        self.silent_ms.pop(holder, None)
        self.fenced.discard(holder)
        for byte in self.bytes_.values():
            for owner in [owner for owner in byte if owner[0] == holder]:
                del byte[owner]


class Master:
    """A state machine and a client that numbers its calls."""

    def __init__(self, level: int = LEVEL) -> None:
        self.state, self.now_ms, self.sequence = MasterState(), 1_000, 0
        self.state.apply(self.now_ms, RaiseLevel(level))

    def call(self, kind: Callable[..., m.Message], *arguments: Any) -> m.Message:
        self.sequence += 1
        return self.apply(kind(CallId(SESSION, self.sequence, self.sequence), *arguments))

    def apply(self, command: m.Message) -> m.Message:
        reply = self.state.apply_encoded(encode_command(self.now_ms, command))
        assert self.state.fault is None
        self.state.check_invariants()
        return reply

    def is_locked(self, holder: bytes, lock: FileLock, *, is_new: bool = True) -> bool:
        reply = self.call(m.LockFile, holder, lock, is_new)
        assert isinstance(reply, m.LockReply), reply
        return reply.blocker is None

    def pass_time(self, passed_ms: int) -> None:
        assert self.apply(ExpireLocks(IDLE_MS, passed_ms, 1000)) == m.Done()

    def reload(self) -> None:
        pieces = list(self.state.dump())
        assert list(import_pieces(list(export_lines(pieces, cluster="c", log_index=1)))) == pieces
        self.state.load(pieces)
        assert list(self.state.dump()) == pieces


def _flock(inode: int, owner: int, is_exclusive: bool = True) -> FileLock:
    return FileLock(inode, owner, True, is_exclusive, 0, LOCK_END)


def _lock(rng: Random) -> FileLock:
    inode, owner, is_exclusive = rng.randint(1, 2), rng.randint(1, 2), rng.random() < 0.5
    if rng.random() < 0.3:
        return _flock(inode, owner, is_exclusive)
    start = rng.randint(0, LAST)
    end = start + rng.randint(1, 4)
    return FileLock(inode, owner, False, is_exclusive, start, LOCK_END if end > LAST else end)


def _run(rng: Random, count: int) -> None:
    master, model = Master(), NaiveLocks()
    for _ in range(count):
        holder, command = rng.choice(HOLDERS), None
        call = CallId(SESSION, master.sequence + 1, master.sequence + 1)
        match rng.choices(("lock", "unlock", "keep", "move", "end", "time", "reload"), (12, 4, 2, 1, 1, 4, 1))[0]:
            case "lock":
                behind = _lock(rng) if rng.random() < 0.1 else None
                command = m.LockFile(call, holder, _lock(rng), rng.random() < 0.8, behind=behind)
            case "move":
                command = m.KeepLocks(call, holder, successor=rng.choice(HOLDERS))
            case "unlock":
                command = m.UnlockFile(call, holder, _lock(rng))
            case "keep":
                command = m.KeepLocks(call, holder)
            case "end":
                command = m.KeepLocks(call, holder, True)
            case "time":
                command = ExpireLocks(IDLE_MS, rng.choice((5_000, 30_000, 60_000)), 1000)
        if command is None:
            master.reload()
            continue
        master.sequence += isinstance(command, m.Mutation)
        reply = master.apply(command)
        found = reply.code if isinstance(reply, m.ErrorReply) else ""
        found = "blocked" if isinstance(reply, m.LockReply) and reply.blocker is not None else found
        assert found == model.apply(command), command
        for wanted in ASKED:
            is_free = get_lock(master.state.parts, m.GetLock(HOLDERS[0], wanted)).blocker is None
            assert is_free == model.is_free(HOLDERS[0], wanted), wanted


ASKED = [
    FileLock(inode, 1, is_flock, is_exclusive, start, LOCK_END if is_flock or start == LAST else start + 1)
    for inode, is_flock, is_exclusive in itertools.product((1, 2), (False, True), (False, True))
    for start in ((0,) if is_flock else range(LAST + 1))
]


@pytest.mark.guarantee("Locks are cluster-wide")
@pytest.mark.parametrize("seed", range(6))
def test_random_histories_match_model(seed: int) -> None:
    _run(Random(seed), 200)


@settings(max_examples=30, deadline=None)
@given(st.randoms(use_true_random=False), st.integers(1, 20))
def test_hypothesis_histories_match_model(rng: Random, count: int) -> None:
    _run(rng, count)


WRONG: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "unlock drops the whole lock": lambda patch: patch.setattr(
        locks,
        "without_range",
        lambda held, given: [lock for lock in held if not (lock.is_of(given) and lock.overlaps(given))],
    ),
    "renewal is ignored": lambda patch: patch.setattr(
        LockTable,
        "renew_lease",
        lambda table, holder, *, is_new, old=LockTable.renew_lease: (
            None if holder in table._holders else old(table, holder, is_new=is_new)
        ),
    ),
}


@pytest.mark.parametrize("what", WRONG)
def test_model_detects_faulty_lock_table(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    WRONG[what](monkeypatch)
    with pytest.raises(AssertionError):
        _run_some()


def _run_some() -> None:
    for seed in range(6):
        _run(Random(seed), 200)


def test_renewed_lease_keeps_locks_and_expired_lease_loses_them() -> None:
    master, lock = Master(), _flock(5, 1)
    assert master.is_locked(HOLDERS[0], lock)
    for _ in range(20):
        master.pass_time(10_000)
        assert master.call(m.KeepLocks, HOLDERS[0]) == m.Done()
        assert not master.is_locked(HOLDERS[1], lock)
    for _ in range(6):
        master.pass_time(10_000)
    assert master.is_locked(HOLDERS[1], lock)
    lost = master.call(m.KeepLocks, HOLDERS[0])
    assert isinstance(lost, m.ErrorReply)
    assert lost.code == Conflict.code


def test_expired_lock_blocks_until_it_is_released_at_level_3() -> None:
    master = Master(3)
    assert master.is_locked(HOLDERS[0], _flock(5, 1))
    master.pass_time(m.HOLDER_LEASE_MS)
    assert not master.is_locked(HOLDERS[1], _flock(5, 1))


def test_expired_locks_make_room_in_a_crowded_table(monkeypatch: pytest.MonkeyPatch) -> None:
    master = Master()
    monkeypatch.setattr(locks, "LOCKS_MAX", 4)
    for inode, holder in enumerate(HOLDERS):
        assert master.is_locked(holder, _flock(inode, 1))
    master.pass_time(m.HOLDER_LEASE_MS)
    assert [holder for holder, _ in master.state.parts.locks.holders()] == list(HOLDERS[1:])


def test_invalid_or_excess_lock_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    master = Master()
    for start, end in ((5, 5), (-1, 5), (0, LOCK_END + 1)):
        reply = master.call(m.LockFile, HOLDERS[0], FileLock(1, 1, False, True, start, end), True)
        assert isinstance(reply, m.ErrorReply)
        assert reply.code == InvalidArgument.code
    monkeypatch.setattr(locks, "LOCKS_MAX", 1)
    assert master.is_locked(HOLDERS[0], _flock(1, 1))
    reply = master.call(m.LockFile, HOLDERS[0], _flock(2, 1))
    assert isinstance(reply, m.ErrorReply)
    assert reply.code == LimitExceeded.code


def test_unlock_that_splits_a_lock_respects_per_file_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    master = Master()
    monkeypatch.setattr(locks, "LOCKS_OF_FILE_MAX", 2)
    whole = FileLock(1, 1, False, True, 0, LOCK_END)
    assert master.is_locked(HOLDERS[0], whole)
    assert master.call(m.UnlockFile, HOLDERS[0], FileLock(1, 1, False, True, 5, 6)) == m.Done()
    reply = master.call(m.UnlockFile, HOLDERS[0], FileLock(1, 1, False, True, 8, 9))
    assert isinstance(reply, m.ErrorReply)
    assert reply.code == LimitExceeded.code
    assert master.call(m.UnlockFile, HOLDERS[0], whole) == m.Done()


def test_locking_does_not_copy_holder_index() -> None:
    table = LockTable()
    table.renew_lease(HOLDERS[0], is_new=True)
    keys = table._holders[HOLDERS[0]].keys
    for inode in range(3):
        table.take(locks.LockKey(inode, True), locks.Lock(0, LOCK_END, HOLDERS[0], 1, True, 0))
    assert table._holders[HOLDERS[0]].keys is keys
    assert len(keys) == 3
