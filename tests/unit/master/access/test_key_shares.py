"""Many access keys at their limits still leave room for another key and for the administrator."""

import asyncio
from itertools import count, takewhile
from typing import Any

import pytest

from dfs.master import proposals
from dfs.master.access import control as access_control
from dfs.master.access import limits as key_limits
from dfs.master.files import writers
from dfs.master.state.access import authorization
from dfs.master.state.clients import keys, locks
from dfs.master.state.clients.sessions import SessionTable
from dfs.master.state.commands import BeginTail, CommitTail, as_caller
from dfs.master.state.tree import tails as tail_table
from dfs.net import messages as m
from dfs.net.parts import AppenderState, CallId, FileLock
from tests.support.in_process.keys import User, World

CAPACITY = 100
SHARE = CAPACITY // keys.KEY_SHARE


@pytest.fixture
def world():
    with World() as made:
        yield made


@pytest.fixture
def users(world: World) -> list[User]:
    """More keys than it takes to fill a table with full shares."""
    return [world.key(f"k{number}", f"/k{number}") for number in range(keys.KEY_SHARE + 2)]


def fill(users: list[User], take) -> None:
    """Let each key in turn call `take(user, number)` until it is refused, and check what they got."""
    numbers = count()
    taken = [len(list(takewhile("ok".__eq__, (take(user, number) for number in numbers)))) for user in users]
    assert taken[:5] == [SHARE] * 5, "a table that is half empty gives every key its full share"
    assert min(taken) > 0
    assert sum(taken) <= CAPACITY - SHARE


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_keys_never_take_the_last_share() -> None:
    used = 0
    for _ in range(10_000):
        used += next(own for own in count() if own == 1000 or keys.is_crowded(own, used + own, 10_000))
    assert used == 9000


def test_sessions(world: World, users: list[User]) -> None:
    world.state.parts.sessions._sessions_max = CAPACITY
    fill(users, lambda user, number: User(world, user.caller, number.to_bytes(16)).code(m.KeepLocks, bytes(16), True))


def test_sessions_of_feature_level_3_are_admitted_as_before() -> None:
    table = SessionTable(CAPACITY)
    table.level = 3
    for number in range(CAPACITY - SHARE):
        assert table.begin(CallId(number.to_bytes(16), 1, 1), 0, (number // SHARE).to_bytes(16)) is None


def test_long_running_puts(users: list[User], monkeypatch) -> None:
    monkeypatch.setattr(key_limits, "KEY_PUTS_MAX", SHARE)
    for module in (key_limits, writers):
        monkeypatch.setattr(module, "WRITERS_MAX", CAPACITY)

    def keep(user: User, _: int) -> str:
        (chunk,) = user.do(m.Allocate, 1, is_kept=True).chunks
        return user.code(m.KeepWrites, chunk.handle, chunk.receipt)

    fill(users, keep)


def test_appenders(world: World, users: list[User], monkeypatch) -> None:
    monkeypatch.setattr(key_limits, "KEY_APPENDERS_MAX", SHARE)
    for module in (key_limits, tail_table):
        monkeypatch.setattr(module, "APPENDERS_MAX", CAPACITY)
    state, servers = world.state, (world.server.server_id,)

    def append(user: User, number: int) -> str:
        path, handle = f"{user.do(m.GetKey).key.root}/{number}", user.do(m.Allocate, 1).chunks[0].handle
        state.apply(state.clock_ms, as_caller(user.caller, BeginTail(path, 0, 0, handle, servers, 10)))
        code = user.code(m.OpenTail, path)
        appenders = (AppenderState(number.to_bytes(16), 1, ()),) if code == "ok" else ()
        state.apply(state.clock_ms, CommitTail(path, handle, 1, 0, servers, appenders, ()))
        return code

    fill(users, append)


def test_files_open_for_append(world: World, users: list[User], monkeypatch) -> None:
    monkeypatch.setattr(authorization, "KEY_TAILS_MAX", SHARE)
    for module in (authorization, tail_table):
        monkeypatch.setattr(module, "OPEN_TAILS_MAX", CAPACITY)

    def begin(user: User, number: int) -> str:
        path, handle = f"{user.do(m.GetKey).key.root}/{number}", user.do(m.Allocate, 1).chunks[0].handle
        command = as_caller(user.caller, BeginTail(path, 0, 0, handle, (world.server.server_id,), 10))
        return getattr(world.state.apply(world.state.clock_ms, command), "code", "ok")

    fill(users, begin)


@pytest.mark.parametrize("table", ["LOCKS", "HOLDERS"])
def test_locks_and_their_holders(users: list[User], monkeypatch, table: str) -> None:
    monkeypatch.setattr(locks, f"{table}_MAX", CAPACITY)
    monkeypatch.setattr(locks, f"KEY_{table}_MAX", SHARE)
    inodes = {user: user.put(f"{user.do(m.GetKey).key.root}/f").inode for user in users}

    def lock(user: User, number: int) -> str:
        return user.code(
            m.LockFile, number.to_bytes(16), FileLock(inodes[user], 1, False, True, 2 * number, 2 * number + 1), True
        )

    fill(users, lock)


@pytest.mark.parametrize("limit", ["count", "size"])
def test_pending_changes(world: World, users: list[User], monkeypatch, limit: str) -> None:
    requests = [(user, user.build(m.KeepLocks, bytes(16), True)) for user in users for _ in range(SHARE + 1)]
    if limit == "count":
        monkeypatch.setattr(access_control, "KEY_REQUESTS_MAX", SHARE)
        monkeypatch.setattr(access_control, "PENDING_COMMANDS_MAX", CAPACITY)
    else:
        size = len(as_caller(users[0].caller, requests[0][1]).entry)
        monkeypatch.setattr(proposals, "KEY_PENDING_SIZE_MAX", SHARE * size)
        monkeypatch.setattr(proposals, "PENDING_SIZE_MAX", CAPACITY * size)

    async def burst() -> list[Any]:
        return await asyncio.gather(*(user.request(request) for user, request in requests))

    for _ in range(2):  # the answered requests no longer count
        codes = [getattr(reply, "code", "") == "overloaded" for reply in world.run(burst())]
        admitted = [codes[start : start + SHARE + 1].count(False) for start in range(0, len(codes), SHARE + 1)]
        assert admitted[:5] == [SHARE] * 5
        assert min(admitted) > 0
        assert sum(admitted) <= CAPACITY - SHARE
