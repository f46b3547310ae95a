"""Removing a chunk server never drops a last replica, even with concurrent changes."""

import asyncio

import pytest

from dfs.errors import Conflict
from dfs.master.state.commands import BeginTail, SetServerMode
from dfs.master.state.queries.listings import stat_path
from dfs.rules.ids import ServerId, new_chunk_handle
from tests.support.in_process.masters import MIB, FakeChunkServer, MasterTrio


async def start() -> tuple[MasterTrio, list[FakeChunkServer]]:
    trio = await MasterTrio().start()
    servers = [FakeChunkServer(trio, number) for number in (1, 2)]
    for server in servers:
        await server.join()
    return trio, servers


def removal_of_live_servers(trio):
    """Disable the check that the server is dead, so that a test reaches the other guards."""
    removal = trio.leader.administration.removal
    removal._require_dead = lambda _server_id: None
    return removal


def test_concurrent_removals_do_not_drop_both_replicas_of_a_chunk() -> None:
    async def test() -> None:
        trio, servers = await start()
        handles = await trio.store("/two", 3 * MIB, replication=2)
        state, removal = trio.leader.state, removal_of_live_servers(trio)
        removals = (removal.forget(server.server_id, is_forced=False) for server in servers)
        found = await asyncio.gather(*removals, return_exceptions=True)
        assert [item for item in found if not isinstance(item, Conflict)] == [(3, 0)], "one of them was refused"
        assert all((chunk := state.parts.chunks.view(handle)) and len(chunk.servers) == 1 for handle in handles)

    asyncio.run(test())


def test_a_replica_that_became_the_last_during_a_removal_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        trio, (one, two) = await start()
        handles = await trio.store("/two", 3 * MIB, replication=2)
        state, removal = trio.leader.state, removal_of_live_servers(trio)
        counted = await removal.sole_replica_count(one.server_id)
        await two.beat(removed=handles[:1])  # between the count and the first command
        monkeypatch.setattr(removal, "sole_replica_count", lambda _server_id: asyncio.sleep(0, counted))
        with pytest.raises(Conflict):
            await removal.forget(one.server_id, is_forced=False)
        assert [len(chunk.servers) for handle in handles if (chunk := state.parts.chunks.view(handle))] == [1, 1, 1]
        assert await removal.forget(one.server_id, is_forced=True) == (1, counted)

    asyncio.run(test())


async def begin_tail(trio: MasterTrio, servers: tuple[ServerId, ...]) -> None:
    handle = new_chunk_handle(trio.clock.wall_ms())
    await trio.leader.leadership.propose_or_raise(BeginTail("/log", 0, 0, handle, servers, MIB))


def test_tail_on_a_draining_server_is_due_for_sealing() -> None:
    async def test() -> None:
        trio, (one, two) = await start()
        await begin_tail(trio, (one.server_id, two.server_id))
        assert trio.leader.tails.due() == []
        await trio.leader.leadership.propose_or_raise(SetServerMode(two.server_id, True, 0))
        assert [reason for _, reason in trio.leader.tails.due()] == [
            "a server in its chain is dead, draining or in maintenance"
        ]

    asyncio.run(test())


def test_forced_removal_discards_only_tails_that_no_server_can_seal() -> None:
    async def test() -> None:
        trio, (one, two) = await start()
        await begin_tail(trio, (one.server_id, two.server_id))
        state, removal = trio.leader.state, removal_of_live_servers(trio)
        with pytest.raises(Conflict, match="1 open tail"):
            await removal.forget(one.server_id, is_forced=False)
        with pytest.raises(Conflict, match="1 open tail"):  # the other server is alive and can seal all records
            await removal.forget(one.server_id, is_forced=True)
        trio.clock.advance(trio.config.dead_after_s + 1)
        assert await removal.forget(one.server_id, is_forced=True) == (0, 0)
        (tail,) = state.parts.tails.all()
        assert tail.servers == (two.server_id,), "it holds all that was acknowledged, and may come back"
        with pytest.raises(Conflict):
            await removal.forget(two.server_id, is_forced=False)
        assert await removal.forget(two.server_id, is_forced=True) == (0, 1)
        assert state.parts.tails.all() == []
        assert (stat_path(state.parts, "/log").size, state.parts.servers.all()) == (0, ())
        trio.check_invariants()

    asyncio.run(test())
