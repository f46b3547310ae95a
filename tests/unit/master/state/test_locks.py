"""Does the replicated lock table do, on any sequence of commands, what a naive one does that knows each single byte?

Owns: locks as the state machine sees them, with dumps, exports and loads in between. Refuses to know: who waits.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import Conflict, InvalidArgument, LimitExceeded
from dfs.feature_level import LEVEL
from dfs.ids import SessionId
from dfs.master.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state import locks
from dfs.master.state.commands import ExpireLocks, RaiseLevel, encode_command
from dfs.master.state.locks import LockTable
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock

HOLDERS = tuple(bytes([number]) * 16 for number in (1, 2, 3))
SESSION = SessionId(b"s" * 16)
LAST = 6  # the byte that stands for all behind it
IDLE_MS = 60_000
Owner = tuple[bytes, int]


@dataclass
class NaiveLocks:
    """For each byte of each file: who has locked it, and whether for itself alone."""

    bytes_: dict[tuple[int, bool, int], dict[Owner, bool]] = field(default_factory=dict)
    silent_ms: dict[bytes, int] = field(default_factory=dict)

    def of(self, lock: FileLock) -> list[dict[Owner, bool]]:
        covered = range(lock.start, LAST + 1 if lock.end == LOCK_END else lock.end)
        return [self.bytes_.setdefault((lock.inode, lock.is_flock, place), {}) for place in covered]

    def is_free(self, holder: bytes, lock: FileLock) -> bool:
        return not any(
            owner != (holder, lock.owner) and (lock.is_exclusive or is_exclusive)
            for byte in self.of(lock)
            for owner, is_exclusive in byte.items()
        )

    def apply(self, command: m.Message) -> str:
        """Return "" or the code of the error that is expected; "blocked" for a lock that is refused."""
        match command:
            case m.LockFile(holder=holder, lock=lock, is_new=is_new):
                if holder not in self.silent_ms and not is_new:
                    return Conflict.code
                self.silent_ms[holder] = 0
                is_free = self.is_free(holder, lock)
                for byte in self.of(lock) if is_free or lock.is_flock else ():
                    byte.pop((holder, lock.owner), None)
                    if is_free:
                        byte[holder, lock.owner] = lock.is_exclusive
                return "" if is_free else "blocked"
            case m.UnlockFile(holder=holder, lock=lock):
                if holder not in self.silent_ms:
                    return Conflict.code
                self.silent_ms[holder] = 0
                for byte in self.of(lock):
                    byte.pop((holder, lock.owner), None)
            case m.KeepLocks(holder=holder, is_last=False):
                if holder not in self.silent_ms:
                    return Conflict.code
                self.silent_ms[holder] = 0
            case m.KeepLocks(holder=holder):
                self.forget(holder)
            case ExpireLocks(passed_ms=passed_ms):
                for holder in tuple(self.silent_ms):
                    self.silent_ms[holder] += passed_ms
                    if self.silent_ms[holder] >= IDLE_MS:
                        self.forget(holder)
        return ""

    def forget(self, holder: bytes) -> None:
        self.silent_ms.pop(holder, None)
        for byte in self.bytes_.values():
            for owner in [owner for owner in byte if owner[0] == holder]:
                del byte[owner]


class Master:
    """A state machine with its calls numbered."""

    def __init__(self) -> None:
        self.state, self.now_ms, self.sequence = MasterState(), 1_000, 0
        self.state.apply(self.now_ms, RaiseLevel(LEVEL))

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
    master, judge = Master(), NaiveLocks()
    for _ in range(count):
        holder, command = rng.choice(HOLDERS), None
        call = CallId(SESSION, master.sequence + 1, master.sequence + 1)
        match rng.choices(("lock", "unlock", "keep", "end", "time", "reload"), (12, 4, 2, 1, 2, 1))[0]:
            case "lock":
                command = m.LockFile(call, holder, _lock(rng), rng.random() < 0.8)
            case "unlock":
                command = m.UnlockFile(call, holder, _lock(rng))
            case "keep":
                command = m.KeepLocks(call, holder)
            case "end":
                command = m.KeepLocks(call, holder, True)
            case "time":
                command = ExpireLocks(IDLE_MS, rng.choice((5_000, 10_000, 50_000)), 1000)
        if command is None:
            master.reload()
            continue
        master.sequence += isinstance(command, m.Mutation)
        reply = master.apply(command)
        found = reply.code if isinstance(reply, m.ErrorReply) else ""
        found = "blocked" if isinstance(reply, m.LockReply) and reply.blocker is not None else found
        assert found == judge.apply(command), command
        for wanted in ASKED:
            is_free = master.state.get_lock(m.GetLock(HOLDERS[0], wanted)).blocker is None
            assert is_free == judge.is_free(HOLDERS[0], wanted), wanted


ASKED = [
    FileLock(inode, 1, is_flock, is_exclusive, start, LOCK_END if is_flock or start == LAST else start + 1)
    for inode, is_flock, is_exclusive in itertools.product((1, 2), (False, True), (False, True))
    for start in ((0,) if is_flock else range(LAST + 1))
]


@pytest.mark.parametrize("seed", range(6))
def test_any_history_locks_what_the_naive_table_locks(seed: int) -> None:
    _run(Random(seed), 200)


@settings(max_examples=30, deadline=None)
@given(st.randoms(use_true_random=False), st.integers(1, 20))
def test_short_histories_agree_too_and_shrink_when_not(rng: Random, count: int) -> None:
    _run(rng, count)


WRONG: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "a lock is lost that is beside what was unlocked": lambda patch: patch.setattr(
        LockTable,
        "_without",
        lambda table, place, given: (
            lock for lock in table._places.get(place, ()) if not (lock.is_of(given) and lock.overlaps(given))
        ),
    ),
    "a sign of life is not heard": lambda patch: patch.setattr(
        LockTable,
        "hear",
        lambda table, holder, *, is_new, old=LockTable.hear: (
            None if holder in table._holders else old(table, holder, is_new=is_new)
        ),
    ),
}


@pytest.mark.parametrize("what", WRONG)
def test_a_wrong_table_is_found(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    WRONG[what](monkeypatch)
    with pytest.raises(AssertionError):
        _run_some()


def _run_some() -> None:
    for seed in range(6):
        _run(Random(seed), 200)


def test_a_holder_that_renews_itself_keeps_its_locks_and_a_silent_one_loses_them() -> None:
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


def test_a_lock_that_cannot_be_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_unlocking_bytes_in_the_middle_makes_no_more_locks_than_a_file_may_have(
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


def test_a_lock_costs_no_copy_of_what_its_holder_has() -> None:
    table = LockTable()
    table.hear(HOLDERS[0], is_new=True)
    places = table._holders[HOLDERS[0]].places
    for inode in range(3):
        table.take(locks.Place(inode, True), locks.Lock(0, LOCK_END, HOLDERS[0], 1, True, 0))
    assert table._holders[HOLDERS[0]].places is places
    assert len(places) == 3
