"""Lock delegations at the masters: granting, recall, revocation, expiry and fencing."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.files import recalls
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireLocks, RevokeDelegations
from dfs.net import messages as m
from dfs.net.lock_ranges import LockKey
from dfs.net.parts import LOCK_END, FileLock
from tests.support.in_process.keys import User, World

DELEGATE, HOLDER, OTHER = b"d" * 16, b"h" * 16, b"o" * 16


class Delegated:
    """A file whose `fcntl` locks are delegated to `mount`."""

    def __init__(self, world: World, mount: User) -> None:
        self.world, self.mount, self.other = world, mount, world.admin
        self.inode = world.admin.put("/data/f").inode
        self.delegation = m.Delegation(self.inode, False, 1)
        mount.do(m.AcquireDelegation, DELEGATE, self.delegation, True)

    def lock(self, start: int = 0, end: int = LOCK_END, owner: int = 7) -> FileLock:
        return FileLock(self.inode, owner, False, True, start, end, 42)

    def fenced_call(self, path: str) -> m.Message:
        request: Any = self.mount.build(m.MakeDirectory, path)
        built: m.Message = replace(request, call=replace(request.call, fence=DELEGATE))
        return built

    def outcome(self, request: m.Message) -> str:
        return getattr(self.world.run(self.mount.request(request)), "code", "ok")

    def revoke(self) -> None:
        """Keep asking for the lock, one second at a time, until the leader revokes the delegation."""
        for _ in range(m.RECALL_TIMEOUT_MS // 1000):
            assert self.other.code(m.GetLock, OTHER, self.lock()) == "overloaded"
            self.world.trio.clock.advance(1.001)
        assert self.other.do(m.LockFile, OTHER, self.lock(), True) == m.LockReply()


@pytest.fixture(params=["secret", "key"])
def file(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Delegated]:
    monkeypatch.setattr(recalls, "WAIT_MAX_S", 0)
    with World() as world:
        yield Delegated(world, world.key("mount") if request.param == "key" else User(world, world.admin.caller))


@pytest.mark.parametrize("is_query", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_lock_request_waits_for_the_recall(
    file: Delegated, monkeypatch: pytest.MonkeyPatch, is_query: bool, is_held: bool
) -> None:
    monkeypatch.setattr(recalls, "WAIT_MAX_S", 10)
    held = (file.lock(5, 9),) if is_held else ()
    request = m.GetLock(OTHER, file.lock()) if is_query else file.other.build(m.LockFile, OTHER, file.lock(), True)

    async def respond() -> None:
        assert (await file.mount.request(m.FollowRecalls(DELEGATE, 10_000))).recalled == (file.delegation,)
        await file.mount.request(file.mount.build(m.ReturnDelegation, DELEGATE, file.delegation, held, HOLDER, True))

    async def both() -> Any:
        return (await asyncio.gather(respond(), file.other.request(request)))[1]

    assert file.world.run(both()).blocker == (held[0] if is_held else None)
    assert file.mount.do(m.ListLocks, HOLDER).locks == held
    assert file.outcome(file.fenced_call("/data/d")) == "ok", "the token outlives a returned delegation"


@pytest.mark.guarantee("A lost lock on a mount is fenced")
def test_unresponsive_delegate_is_revoked_and_fenced(file: Delegated) -> None:
    second = m.Delegation(file.inode, True, 2)
    file.mount.do(m.AcquireDelegation, DELEGATE, second)
    applied = file.fenced_call("/data/before")
    assert file.outcome(applied) == "ok"
    file.revoke()
    assert file.outcome(applied) == "ok", "a retry gets the original reply"
    flock = replace(file.lock(), is_flock=True)
    file.mount.do(m.ReturnDelegation, DELEGATE, second, (flock,), HOLDER, True)
    assert file.mount.do(m.ListLocks, HOLDER).locks == (flock,), "nobody has wanted the other delegation"
    assert file.outcome(file.fenced_call("/data/after")) == "fenced"
    assert file.other.code(m.Stat, "/data/after") == "not_found"
    assert file.mount.code(m.FollowRecalls, DELEGATE) == "fenced"
    assert file.mount.code(m.AcquireDelegation, DELEGATE, second) == "fenced"
    assert file.mount.code(m.ReturnDelegation, DELEGATE, file.delegation, (file.lock(),), HOLDER, True) == "fenced"


def test_a_stall_of_the_leader_does_not_revoke(file: Delegated) -> None:
    for _ in range(2):
        assert file.other.code(m.GetLock, OTHER, file.lock()) == "overloaded"
        file.world.trio.clock.advance(3600)
    assert file.mount.do(m.FollowRecalls, DELEGATE).recalled == (file.delegation,)


def test_delegation_expires_with_its_lease(file: Delegated) -> None:
    expire = ExpireLocks(m.HOLDER_LEASE_MS, m.HOLDER_LEASE_MS - 1, 100)
    for _ in range(2):
        file.world.state.apply(0, expire)
        file.mount.do(m.KeepLocks, DELEGATE)
    file.world.state.apply(0, replace(expire, passed_ms=m.HOLDER_LEASE_MS))
    assert file.outcome(file.fenced_call("/data/d")) == "fenced"
    assert file.other.do(m.GetLock, OTHER, file.lock()) == m.LockReply()


@pytest.mark.parametrize("is_wanted", [False, True])
def test_expired_delegation_is_lost_only_if_it_is_wanted(file: Delegated, is_wanted: bool) -> None:
    file.world.state.apply(0, ExpireLocks(m.RETENTION_MS, m.HOLDER_LEASE_MS, 100))
    if is_wanted:
        assert file.other.do(m.LockFile, OTHER, file.lock(), True) == m.LockReply(), "no recall is needed"
    assert file.outcome(file.fenced_call("/data/d")) == ("fenced" if is_wanted else "ok")


@pytest.mark.guarantee("A lost lock on a mount is fenced")
@pytest.mark.parametrize("lost", [b"", DELEGATE, HOLDER])
def test_both_ids_of_a_double_token_are_checked(file: Delegated, lost: bytes) -> None:
    file.mount.do(m.LockFile, HOLDER, replace(file.lock(), is_flock=True), True)
    if lost:
        file.mount.do(m.KeepLocks, lost, True)
    request: Any = file.mount.build(m.MakeDirectory, "/data/d")
    request = replace(request, call=replace(request.call, fence=DELEGATE + HOLDER))
    assert file.outcome(request) == ("fenced" if lost else "ok")


def test_delayed_commands_do_not_affect_a_later_delegation(file: Delegated) -> None:
    file.mount.do(m.ReturnDelegation, DELEGATE, file.delegation)
    file.mount.do(m.AcquireDelegation, DELEGATE, replace(file.delegation, number=2))
    file.mount.do(m.ReturnDelegation, DELEGATE, file.delegation, (file.lock(),), HOLDER, True)
    file.world.state.apply(0, RevokeDelegations(file.mount.caller.key_id + DELEGATE, file.delegation))
    assert [lock.owner for _, lock in file.world.state.parts.locks.locks()] == [2]


def test_locked_or_delegated_file_is_not_delegated(file: Delegated) -> None:
    assert file.other.code(m.AcquireDelegation, OTHER, file.delegation, True) == "file_locked"
    file.mount.do(m.ReturnDelegation, DELEGATE, file.delegation, (file.lock(3, 4),), HOLDER, True)
    assert file.other.code(m.AcquireDelegation, OTHER, file.delegation) == "file_locked"


def test_invalid_returns_change_nothing(file: Delegated) -> None:
    many = tuple(file.lock(2 * start, 2 * start + 1) for start in range(m.DELEGATED_LOCKS_MAX + 1))
    for locks in (file.lock(), file.lock(owner=8)), (replace(file.lock(), inode=1),), (file.lock(3, 3),), many:
        assert file.mount.code(m.ReturnDelegation, DELEGATE, file.delegation, locks, HOLDER, True) == "invalid_argument"
    assert file.mount.code(m.ReturnDelegation, DELEGATE, file.delegation, (file.lock(),), HOLDER) == "conflict"
    assert file.mount.code(m.UnlockFile, DELEGATE, file.lock(owner=1)) == "invalid_argument"
    assert file.world.state.parts.locks.delegation(LockKey(file.inode, False)) is not None


def test_another_key_cannot_use_or_recall_a_delegation(file: Delegated) -> None:
    neighbor, stranger = file.world.key("neighbor"), file.world.key("stranger", "/elsewhere")
    assert neighbor.code(m.ReturnDelegation, DELEGATE, file.delegation) == "fenced"
    assert neighbor.code(m.FollowRecalls, DELEGATE) == "fenced"
    assert stranger.code(m.GetLock, OTHER, file.lock()) == "access_denied"
    assert stranger.code(m.AcquireDelegation, OTHER, replace(file.delegation, is_flock=True), True) == "access_denied"
    assert file.mount.do(m.FollowRecalls, DELEGATE).recalled == ()


def test_delegation_survives_a_checkpoint_and_an_export(file: Delegated) -> None:
    key, state = LockKey(file.inode, False), file.world.state
    for pieces in state.dump(), import_pieces(export_lines(state.dump(), cluster="c", log_index=1)):
        loaded = MasterState()
        loaded.load(pieces)
        loaded.check_invariants()
        assert loaded.parts.locks.delegation(key) == state.parts.locks.delegation(key) is not None
