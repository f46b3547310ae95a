"""Orphan deletion never races with a commit of the same chunk, across leader changes and wrong clocks."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from dfs.errors import Conflict, InvalidArgument, NotEnoughServers
from dfs.master.housekeeping import OptionsTask
from dfs.master.raft_state import MasterState
from dfs.master.servers.chunk_report import ORPHANS_MAX
from dfs.master.servers.sessions import REPORT_EVERY_S
from dfs.master.state import parts as limits
from dfs.net.messages import Allocate, AllocateReply, CommitFile, Delete, EmptyTrash, MakeDirectory, Touch, Undelete
from dfs.net.parts import AllocatedChunk, NewChunk, NewExtent
from dfs.rules.ids import ChunkHandle, allocated_ms, new_chunk_handle
from tests.support.in_process.masters import FakeChunkServer, MasterTrio

pytestmark = pytest.mark.guarantee("Referenced chunks are never collected")


GRACE_S = 1000.0


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


async def started(**settings: Any) -> tuple[MasterTrio, FakeChunkServer]:
    """Return masters whose options are set, and one chunk server that has reported."""
    trio = await MasterTrio(**{"orphan_grace_s": GRACE_S, **settings}).start()
    server = FakeChunkServer(trio, 1)
    await server.join()
    await trio.leader.reports.compare_next()
    await update_options(trio)
    return trio, server


async def update_options(trio: MasterTrio) -> None:
    """Have the leader update the state's options and clock."""
    await OptionsTask(trio.config, trio.leader.state, trio.leader.leadership).run_once()


async def written(trio: MasterTrio, server: FakeChunkServer) -> ChunkHandle:
    """Allocate a chunk and write it."""
    reply = await trio.expect(AllocateReply, Allocate(1))
    handle = reply.chunks[0].handle
    server.put(handle, 1000, 7)
    await server.beat(added=[server.replicas[handle]])
    return handle


def commit_of(trio: MasterTrio, server: FakeChunkServer, handle: ChunkHandle) -> CommitFile:
    chunk = NewChunk(handle, 1000, 7, (server.server_id,))
    return CommitFile(trio.call(), "/f", (chunk,), (NewExtent(0, 0, 1000),), 1)


async def ordered_deletions(server: FakeChunkServer) -> set[ChunkHandle]:
    """Send a full report, and return the chunks whose deletion is ordered in the replies."""
    return {order.handle for reply in await server.report() for order in reply.orders}


def test_chunk_ordered_deleted_can_never_be_committed() -> None:
    async def test() -> None:
        trio, server = await started()
        handle = await written(trio, server)
        trio.clock.advance(GRACE_S + 1)
        await update_options(trio)
        assert await ordered_deletions(server) == {handle}
        error = await trio.refused(commit_of(trio, server, handle))
        assert isinstance(error, Conflict)
        assert "write the data again" in error.message
        await server.beat(removed=[handle])
        assert isinstance(await trio.refused(commit_of(trio, server, handle)), Conflict), "nor after it is gone"
        trio.check_invariants()

    run(test())


def test_committable_chunk_is_never_ordered_deleted() -> None:
    async def test() -> None:
        trio, server = await started()
        handle = await written(trio, server)
        server.put(handle, 1000, 7)
        trio.clock.advance(GRACE_S - 1)
        assert await ordered_deletions(server) == set()
        await trio.ask(commit_of(trio, server, handle))
        trio.clock.advance(2 * GRACE_S)
        await update_options(trio)
        assert await ordered_deletions(server) == set(), "a committed chunk is kept regardless of age"

    run(test())


def test_deposed_leader_does_not_delete_what_its_successor_may_have_committed() -> None:
    async def test() -> None:
        trio, server = await started()
        handle = await written(trio, server)
        old = trio.leader.state
        trio.clock.advance(10 * GRACE_S)  # no command was applied, so the state clock has not advanced
        assert allocated_ms(handle) >= old.parts.horizon_ms
        assert await ordered_deletions(server) == set()
        await trio.ask(commit_of(trio, server, new_chunk_handle(trio.clock.wall_ms())))
        assert await ordered_deletions(server) == {handle}, "a command has advanced the state clock"

    run(test())


def test_deposed_leader_may_allocate_because_the_real_leader_validates_the_commit() -> None:
    async def test() -> None:
        trio, server = await started()
        depose_unnoticed(trio)
        late, good = await allocate_at(trio, "m1"), await allocate_at(trio, "m1")
        assert late.handle != good.handle
        stranger = FakeChunkServer(trio, 9)
        refused = await trio.refused(commit_of(trio, stranger, late.handle))
        assert isinstance(refused, InvalidArgument), "a server that is not registered with the true leader"
        await trio.ask(commit_of(trio, server, good.handle))  # the data is where the commit says, so it is valid
        await trio.ask(Delete(trio.call(), "/f", skip_trash=True))
        trio.clock.advance(GRACE_S + 1)
        await update_options(trio)
        assert isinstance(await trio.refused(commit_of(trio, server, late.handle)), Conflict)
        assert isinstance(await trio.refused(Allocate(1), to="m1"), NotEnoughServers), "it receives no more heartbeats"

    run(test())


def depose_unnoticed(trio: MasterTrio) -> None:
    """Elect m2 while m1 is partitioned and still believes it is the leader."""
    trio.group._cut_off.add("m1")
    trio.group.leader = None
    trio.group.elect("m2")
    assert trio.logs["m1"].is_leader


async def allocate_at(trio: MasterTrio, name: str) -> AllocatedChunk:
    return (await trio.expect(AllocateReply, Allocate(1), to=name)).chunks[0]


def test_longer_grace_period_does_not_revive_orphans() -> None:
    async def test() -> None:
        trio, server = await started()
        handle = await written(trio, server)
        trio.clock.advance(GRACE_S + 1)
        await update_options(trio)
        before = trio.leader.state.parts.horizon_ms
        assert await ordered_deletions(server) == {handle}
        longer = MasterTrio(orphan_grace_s=100 * GRACE_S)
        await OptionsTask(longer.config, trio.leader.state, trio.leader.leadership).run_once()
        assert trio.leader.state.parts.orphan_grace_ms == 100_000 * GRACE_S
        assert trio.leader.state.parts.horizon_ms == before
        assert isinstance(await trio.refused(commit_of(trio, server, handle)), Conflict)

    run(test())


def test_leader_with_a_lagging_clock_allocates_committable_chunks() -> None:
    async def test() -> None:
        trio, server = await started()
        trio.clock.step_wall(-100 * GRACE_S)
        handle = await written(trio, server)
        await trio.ask(commit_of(trio, server, handle))
        assert await ordered_deletions(server) == set()

    run(test())


@pytest.mark.guarantee("Lost master state is detected")
def test_masters_that_lost_their_state_delete_nothing_of_the_old_one(caplog: pytest.LogCaptureFixture) -> None:
    async def test() -> None:
        old, server = await started()
        handle = await written(old, server)
        await old.ask(commit_of(old, server, handle))
        trio = MasterTrio(orphan_grace_s=GRACE_S)  # the same cluster, restarted with empty data directories
        trio.clock.advance(10 * GRACE_S)
        await trio.start()
        server.trio = trio
        await server.join()
        trio.clock.advance(10 * GRACE_S)
        await update_options(trio)
        assert await ordered_deletions(server) == set()
        assert any("foreign_replicas_kept" in record.getMessage() for record in caplog.records)
        for _ in range(2):
            await server.report()
            assert trio.leader.cluster_status.current().stray_count == 1, "a repeated report counts once"

    run(test())


@pytest.mark.guarantee("Lost master state is detected")
def test_state_created_with_a_lagging_clock_keeps_replicas_of_the_old_state() -> None:
    """A machine without an RTC battery starts with an empty disk and a time far in the past, which NTP corrects."""

    async def test() -> None:
        trio = MasterTrio(orphan_grace_s=GRACE_S)
        true_ms = trio.clock.wall_ms()
        trio.clock.step_wall(-1000 * GRACE_S)
        await trio.start()
        server = FakeChunkServer(trio, 1)
        for age_s in range(2 * ORPHANS_MAX):
            server.put(new_chunk_handle(round(true_ms - 5_000 * GRACE_S) - age_s), 1000, 7)
        await server.join()
        trio.clock.advance(1000 * GRACE_S)
        await update_options(trio)
        assert (
            trio.leader.state.parts.incarnation_start_ms
            < true_ms - 6_000 * GRACE_S
            < trio.leader.state.parts.horizon_ms
        )
        await server.beat()
        await trio.store("/new")
        assert await ordered_deletions(server) == set()
        assert not (await server.beat()).orders
        assert trio.leader.cluster_status.current().stray_count == 2 * ORPHANS_MAX

    run(test())


def test_orphans_are_collected_without_any_restart() -> None:
    async def test() -> None:
        trio, server = await started()
        handle = await written(trio, server)
        assert not (await server.beat()).must_report
        trio.clock.advance(REPORT_EVERY_S + 1)
        await update_options(trio)
        assert (await server.beat()).must_report, "full reports are requested periodically"
        assert await ordered_deletions(server) == {handle}
        await trio.leader.reports.compare_next()
        assert not (await server.beat()).must_report

    run(test())


def test_creation_time_and_horizon_survive_a_checkpoint() -> None:
    async def test() -> None:
        trio, _ = await started()
        trio.clock.advance(5 * GRACE_S)
        await update_options(trio)
        state, loaded = trio.leader.state, MasterState()
        loaded.load(list(state.dump()))
        assert 0 < state.parts.incarnation_start_ms < state.parts.horizon_ms
        assert (loaded.parts.incarnation_start_ms, loaded.parts.horizon_ms) == (
            state.parts.incarnation_start_ms,
            state.parts.horizon_ms,
        )
        assert loaded.parts.orphan_grace_ms == state.parts.orphan_grace_ms == GRACE_S * 1000

    run(test())


def test_the_trash_counts_against_the_limit_of_files(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        trio, _ = await started()
        monkeypatch.setattr(limits, "NODES_MAX", 3)
        await trio.ask(MakeDirectory(trio.call(), "/d"))
        for name in "ab":
            await trio.ask(Touch(trio.call(), f"/d/{name}"))
        await trio.ask(Delete(trio.call(), "/d", recursive=True))
        assert "trash" in (await trio.refused(Touch(trio.call(), "/c"))).message
        await trio.ask(Undelete(trio.call(), "/d"))
        await trio.ask(Delete(trio.call(), "/d", recursive=True))
        await trio.ask(EmptyTrash(trio.call()))
        await trio.ask(Touch(trio.call(), "/c"))
        trio.check_invariants()

    run(test())
