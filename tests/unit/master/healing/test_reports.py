"""Chunk server messages to the leader: registration, heartbeats, full reports, and races between them."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from dfs.config import DATA_DIRS_MAX
from dfs.errors import InvalidArgument, NotLeader, OutcomeUnknown
from dfs.master.healing import reports
from dfs.master.healing.server_tasks import GarbageTask
from dfs.master.housekeeping import OptionsTask
from dfs.master.servers import chunk_report
from dfs.master.servers.delete_queue import RESEND_AFTER_S
from dfs.master.state.commands import ForgetServer
from dfs.master.state.queries.space import space_status
from dfs.net import messages
from dfs.net.messages import (
    ORDERS_MAX,
    CommitFile,
    Delete,
    Heartbeat,
    HeartbeatReply,
    Message,
    RegisterServer,
    RegisterServerReply,
)
from dfs.net.parts import DeleteReplica, DiskReport, NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from tests.support.in_process.masters import MIB, FakeChunkServer, MasterTrio


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


async def started(servers: int = 3, **settings: Any) -> tuple[MasterTrio, list[FakeChunkServer]]:
    trio = await MasterTrio(**settings).start()
    found = [FakeChunkServer(trio, number) for number in range(1, servers + 1)]
    for server in found:
        await server.join()
        await settle(trio, server)
    return trio, found


async def settle(trio: MasterTrio, server: FakeChunkServer, beats: int = 2) -> None:
    """Have the leader compare the last report, and send the heartbeats that it then waits for."""
    await trio.leader.reports.compare_next()
    for _ in range(beats):
        await server.beat()


async def stored(trio: MasterTrio, servers: list[FakeChunkServer], path: str, size: int = 1000) -> list[ChunkHandle]:
    """Store a file and add its replicas to the fake servers."""
    handles = await trio.store(path, size)
    for handle in handles:
        chunk = trio.leader.state.parts.chunks.view(handle)
        assert chunk is not None
        for server in servers:
            if server.server_id in chunk.servers:
                server.put(handle, chunk.length, chunk.crc)
    return handles


def settled(trio: MasterTrio, *, must_report: bool = False) -> HeartbeatReply:
    """Return a heartbeat reply without orders."""
    facts = {"clock_ms": trio.clock.wall_ms(), "level": LEVEL}
    return HeartbeatReply(False, must_report, copy_rate_max=trio.config.repair_rate, **facts)


def holders(trio: MasterTrio, handle: ChunkHandle) -> set[str]:
    chunk = trio.leader.state.parts.chunks.view(handle)
    assert chunk is not None
    return {f"c{server_id[0]}" for server_id in chunk.servers}


# --- registration ---------------------------------------------------------------------------------


def test_a_server_is_put_into_the_registry_once_and_again_only_when_it_changed() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        entries = len(trio.group.entries)
        await server.register()
        assert len(trio.group.entries) == entries
        server.rack = "elsewhere"
        await server.register()
        assert len(trio.group.entries) == entries + 1
        known = trio.masters["m3"].state.parts.servers.get(server.server_id)
        assert known is not None
        assert (known.name, known.address, known.rack) == ("c1", "10.0.1.1:7500", "elsewhere")

    run(test())


def test_a_heartbeat_of_an_unknown_server_asks_it_to_register() -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        server = FakeChunkServer(trio, 1)
        assert await server.beat() == HeartbeatReply(
            True, must_report=False, clock_ms=trio.clock.wall_ms(), level=LEVEL
        )
        await server.register()
        assert await server.beat() == settled(trio, must_report=True)
        await server.report()
        assert await server.beat() == settled(trio)

    run(test())


def test_server_that_returns_during_its_removal_registers_again() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        await trio.leader.leadership.propose_or_raise(ForgetServer(server.server_id))
        assert (await server.beat()).must_register
        await server.join()
        assert trio.leader.state.parts.servers.get(server.server_id) is not None

    run(test())


def test_a_new_leader_asks_for_registration_and_a_report() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        trio.group.elect("m2")
        assert (await server.beat()).must_register
        await server.register()
        assert (await server.beat()).must_report
        error = await trio.refused(
            RegisterServer(server.server_id, "c1", server.address, "r", b"1", 1, level=LEVEL), to="m1"
        )
        assert isinstance(error, NotLeader)
        assert error.details["leader"] == "10.0.0.2:7400"

    run(test())


def test_restart_at_the_same_address_is_accepted_immediately_and_reports() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        server.incarnation = b"second"
        assert (await server.beat()).must_register
        reply = await trio.ask(RegisterServer(server.server_id, "c1", server.address, "r1", b"second", 5, level=LEVEL))
        assert reply == RegisterServerReply("test")
        assert (await server.beat()).must_report

    run(test())


def test_copied_data_directory_is_rejected_while_the_original_is_alive() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        duplicate = FakeChunkServer(trio, 1)
        duplicate.incarnation, duplicate.address = b"twin", "10.0.9.9:7500"
        trio.clock.advance(1.5)
        with pytest.raises(InvalidArgument, match=r"live server at 10\.0\.1\.1:7500.*copied"):
            await duplicate.register()
        known = trio.leader.state.parts.servers.get(server.server_id)
        assert known is not None
        assert known.address == server.address, "the registry still sends clients to the first one"
        assert not (await server.beat()).must_register, "the first one is left alone"
        trio.clock.advance(2.5)
        duplicate.incarnation = b"restarted"
        await duplicate.register()
        assert (await server.beat()).must_register
        with pytest.raises(InvalidArgument, match="copied"):
            await server.register()

    run(test())


def test_copy_that_reaches_a_new_leader_first_does_not_displace_the_original() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        duplicate = FakeChunkServer(trio, 1)
        duplicate.incarnation, duplicate.address = b"twin", "10.0.9.9:7500"
        trio.group.elect("m2")
        refusal, nothing = await asyncio.gather(duplicate.register(), server.register(), return_exceptions=True)
        assert isinstance(refusal, InvalidArgument)
        assert "copied" in refusal.message
        assert nothing is None
        known = trio.leader.state.parts.servers.get(server.server_id)
        assert known is not None
        assert known.address == server.address, "clients are sent there"

    run(test())


@pytest.mark.parametrize(
    "nonsense",
    [
        RegisterServer(ServerId(b"short"), "c1", "h:1", "r", b"1", 1, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "c1", "h:1", "r", b"", 1, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "c1", "h:1", "r", b"1", 0, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "", "h:1", "r", b"1", 1, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "c1\n", "h:1", "r", b"1", 1, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "c1", "h:1", "r" * 65, b"1", 1, level=LEVEL),
        RegisterServer(ServerId(b"x" * 16), "c1", "nowhere", "r", b"1", 1, level=LEVEL),
    ],
)
def test_invalid_registration_is_rejected(nonsense: RegisterServer) -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        assert isinstance(await trio.refused(nonsense), InvalidArgument)
        assert trio.leader.state.parts.servers.all() == ()

    run(test())


# --- heartbeats -----------------------------------------------------------------------------------


def test_heartbeat_adds_and_removes_replicas_in_the_chunk_map() -> None:
    async def test() -> None:
        trio, servers = await started(4)
        (handle,) = await stored(trio, servers, "/f")
        (other,) = [server for server in servers if server.name not in holders(trio, handle)]
        await other.beat(added=[other.put(handle, 1000, 7)])
        assert holders(trio, handle) == {"c1", "c2", "c3", "c4"}
        await other.beat(removed=[handle])
        assert other.name not in holders(trio, handle)
        trio.check_invariants()

    run(test())


def test_a_replica_of_a_put_in_progress_is_left_alone() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        entries = len(trio.group.entries)
        reply = await server.beat(added=[server.put(ChunkHandle(b"n" * 16), 5, 5)])
        assert reply.orders == ()
        assert len(trio.group.entries) == entries

    run(test())


def test_mismatched_replica_is_unlisted_and_deleted() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        reply = await servers[0].beat(added=[servers[0].put(handle, 999, 7)])
        (order,) = reply.orders
        assert (order.handle, order.keeper in (servers[1].address, servers[2].address)) == (handle, True)
        assert holders(trio, handle) == {"c2", "c3"}

    run(test())


def test_mismatched_replica_is_kept_while_no_live_server_has_a_valid_one() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        trio.group.elect("m2")  # it has no heartbeats from the others, which may be gone
        first, second, _ = servers
        await first.register()
        assert [reply.orders for reply in await first.report()] == [()], "it matches the chunk map"
        first.put(handle, 999, 7)
        assert [reply.orders for reply in await first.report()] == [()]
        assert (await first.beat()).orders == ()
        await second.join()
        assert (await first.beat()).orders == (), "the report of the second is not in the chunk map yet"
        trio.clock.advance(RESEND_AFTER_S)
        await settle(trio, second)
        assert [(order.handle, order.keeper) for order in (await first.beat()).orders] == [(handle, second.address)]

    run(test())


def test_mismatched_replica_does_not_count_as_its_own_valid_replacement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        trio.group.elect("m2")  # it has no heartbeats from the others yet
        first = servers[0]
        await first.register()
        first.put(handle, 999, 7)

        async def fail(_command: Message) -> Message:
            raise OutcomeUnknown("a follower is slow")

        with monkeypatch.context() as patch:
            patch.setattr(trio.leader.leadership, "propose_or_raise", fail)
            (page,) = first.pages()
            assert isinstance(await trio.refused(page), OutcomeUnknown)
        assert holders(trio, handle) == {"c1", "c2", "c3"}, "it is not unlisted yet"
        assert (await first.beat()).orders == ()

    run(test())


def test_valid_replica_is_not_deleted_by_an_old_order_for_a_bad_one() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        assert (await servers[0].beat(added=[servers[0].put(handle, 999, 7)])).orders[0].handle == handle
        # The server deleted that replica and fetched a valid one; the heartbeat reports only the final state.
        trio.clock.advance(RESEND_AFTER_S + 1)
        reply = await servers[0].beat(added=[servers[0].put(handle, 1000, 7)])
        assert reply.orders == ()
        assert holders(trio, handle) == {"c1", "c2", "c3"}

    run(test())


def test_a_heartbeat_that_fails_half_way_can_be_sent_again() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        trio.logs["m1"].lose_next_command = True
        with pytest.raises(OutcomeUnknown):
            await servers[0].beat(removed=[handle])
        assert holders(trio, handle) == {"c1", "c2", "c3"}
        await servers[0].beat(removed=[handle])
        assert holders(trio, handle) == {"c2", "c3"}

    run(test())


def test_too_many_changes_or_malformed_handles_are_refused() -> None:
    async def test() -> None:
        trio, (server,) = await started(1)
        with pytest.raises(InvalidArgument, match="16 bytes"):
            await server.beat(removed=[ChunkHandle(b"short")])
        many = tuple(ChunkHandle(number.to_bytes(16, "big")) for number in range(5001))
        with pytest.raises(InvalidArgument, match="at most 5000"):
            await server.beat(removed=many)
        disks = (DiskReport("/d", 1, 1, 0, "ok"),) * (DATA_DIRS_MAX + 1)
        with pytest.raises(InvalidArgument, match="data directories"):
            await trio.ask(Heartbeat(server.server_id, server.incarnation, 1, 1, 0, 0, disks))
        assert isinstance(
            await trio.refused(Heartbeat(server.server_id, server.incarnation, 1, 1, 0, 0, ()), to="m2"), NotLeader
        )

    run(test())


# --- garbage --------------------------------------------------------------------------------------


async def released(trio: MasterTrio, path: str) -> None:
    await trio.ask(Delete(trio.call(), path, skip_trash=True))


def garbage_task(trio: MasterTrio) -> GarbageTask:
    master = trio.leader
    return GarbageTask(trio.config, master.state, master.view, master.reports, master.pins, trio.clock)


async def rest(trio: MasterTrio, servers: list[FakeChunkServer], seconds: int) -> None:
    """Let time pass with heartbeats."""
    for _ in range(seconds):
        trio.clock.advance(1)
        for server in servers:
            await server.beat()


def test_garbage_deletion_is_ordered_after_the_grace_period_until_confirmed() -> None:
    async def test() -> None:
        trio, servers = await started(3, garbage_grace_s=5.0)
        (handle,) = await stored(trio, servers, "/f")
        await released(trio, "/f")
        task = garbage_task(trio)
        await task.run_once()
        assert (await servers[0].beat()).orders == (), "clients may still be reading"
        await rest(trio, servers, 6)
        await task.run_once()
        assert (await servers[0].beat()).orders == (DeleteReplica(handle),)
        assert (await servers[0].beat()).orders == (), "the order was already sent"
        trio.clock.advance(RESEND_AFTER_S)
        assert (await servers[0].beat()).orders == (DeleteReplica(handle),), "resent because it was not confirmed"
        for server in servers:
            await server.beat(removed=[handle])
        assert space_status(trio.leader.state.parts, None).garbage_count == 0
        trio.clock.advance(RESEND_AFTER_S)
        assert (await servers[0].beat()).orders == ()
        trio.check_invariants()

    run(test())


def test_reported_garbage_keeps_its_grace_after_a_leader_change() -> None:
    async def test() -> None:
        trio, servers = await started(3, garbage_grace_s=5.0)
        (handle,) = await stored(trio, servers, "/f")
        await released(trio, "/f")
        trio.group.elect("m2")
        await servers[0].register()
        assert [reply.orders for reply in await servers[0].report()] == [()]
        assert (await servers[0].beat()).orders == ()
        await rest(trio, servers[:1], 5)
        trio.clock.advance(RESEND_AFTER_S)
        assert (await servers[0].beat()).orders == (DeleteReplica(handle),)

    run(test())


def test_unlisted_replica_that_outlives_its_garbage_record_is_still_counted() -> None:
    async def test() -> None:
        trio, servers = await started(4, garbage_grace_s=5.0)
        (handle,) = await stored(trio, servers, "/f")
        listed = trio.leader.state.parts.chunks.view(handle).servers
        (unlisted,) = (server for server in servers if server.server_id not in listed)
        await released(trio, "/f")
        await trio.leader.reports.recheck_unclaimed()
        unlisted.put(handle, MIB, 7)  # a copy that ends after the deletion
        await unlisted.report()
        for server in servers:
            await server.beat(removed=[] if server is unlisted else [handle])
        await rest(trio, servers, 6)
        assert trio.leader.reports.unclaimed.stored_size(handle) == MIB

    run(test())


# --- full reports -----------------------------------------------------------------------------------


def test_a_report_lists_what_the_map_did_not_know() -> None:
    async def test() -> None:
        trio, servers = await started(4)
        handles = await stored(trio, servers, "/f", 3 * MIB)
        for handle in handles:
            for server in servers:
                server.put(handle, MIB, 7)
        for server in servers:
            await server.report(page_size=2)
            await settle(trio, server)
        assert all(holders(trio, handle) == {"c1", "c2", "c3", "c4"} for handle in handles)
        trio.check_invariants()

    run(test())


def test_report_deletes_stale_and_orphaned_replicas_but_not_recent_ones() -> None:
    async def test() -> None:
        trio, servers = await started(3, orphan_grace_s=100.0)
        (handle,) = await stored(trio, servers, "/f")
        server = servers[0]
        orphan = new_chunk_handle(trio.clock.wall_ms())
        trio.clock.advance(50)
        young = new_chunk_handle(trio.clock.wall_ms())
        trio.clock.advance(51)
        await servers[1].beat()
        await OptionsTask(trio.config, trio.leader.state, trio.leader.leadership).run_once()
        server.put(handle, 1000, 8)
        server.put(orphan, 1, 1)
        server.put(young, 1, 1)
        await server.register()
        (reply,) = await server.report()
        assert {order.handle for order in reply.orders} == {handle, orphan}
        assert holders(trio, handle) == {"c2", "c3"}

    run(test())


def test_a_reply_carries_a_bounded_number_of_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_report, "ORPHANS_MAX", 2 * ORDERS_MAX)

    async def test() -> None:
        trio, (server,) = await started(1, orphan_grace_s=100.0)
        for _ in range(ORDERS_MAX + 1):
            server.put(new_chunk_handle(trio.clock.wall_ms()), 1, 1)
        trio.clock.advance(101)
        await OptionsTask(trio.config, trio.leader.state, trio.leader.leadership).run_once()
        await server.register()
        (reply,) = await server.report()
        assert len(reply.orders) == ORDERS_MAX
        assert len((await server.beat()).orders) == 1

    run(test())


async def commit(trio: MasterTrio, server: FakeChunkServer, handle: ChunkHandle) -> None:
    """Commit a chunk of 1000 bytes that `server` holds."""
    chunk = NewChunk(handle, 1000, 7, (server.server_id,))
    await trio.ask(CommitFile(trio.call(), f"/{handle.hex()}", (chunk,), (NewExtent(0, 0, 1000),), 1))


def test_a_lost_replica_is_unlisted_two_heartbeats_after_the_comparison() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        handles = await stored(trio, servers, "/f", 4 * MIB)
        server = servers[0]
        lost = handles[:2]
        for handle in lost:
            del server.replicas[handle]
        await server.report(page_size=1)
        await server.beat()
        assert all("c1" in holders(trio, handle) for handle in lost), "not compared yet"
        assert await trio.leader.reports.compare_next()
        assert not await trio.leader.reports.compare_next()
        await server.beat()
        assert all("c1" in holders(trio, handle) for handle in lost), "this one may be older than the comparison"
        await server.beat()
        assert all(holders(trio, handle) == {"c2", "c3"} for handle in lost)
        assert all("c1" in holders(trio, handle) for handle in handles[2:])
        assert (await server.beat()) == settled(trio)

    run(test())


@pytest.mark.parametrize("when", ["before the pages", "between the pages", "after the pages", "after the comparison"])
def test_chunk_written_and_committed_during_a_report_is_not_marked_missing(when: str) -> None:
    async def test() -> None:
        trio, servers = await started(3)
        await stored(trio, servers, "/old", 3 * MIB)
        server, handle = servers[0], ChunkHandle(b"n" * 16)
        pages = server.pages(page_size=2)  # the disks are read here, before the chunk is published

        async def publish(*, is_heard: bool) -> None:
            replica = server.put(handle, 1000, 7)
            await commit(trio, server, handle)
            if is_heard:
                await server.beat(added=[replica])

        if when == "before the pages":
            await publish(is_heard=True)
        for page in pages:
            if when == "between the pages" and page.is_last:
                await publish(is_heard=True)
            await trio.ask(page)
        if when == "after the pages":
            await publish(is_heard=False)
        await trio.leader.reports.compare_next()
        if when == "after the comparison":
            await publish(is_heard=False)
        await server.beat()  # may have been assembled before the comparison ended
        await server.beat(added=[server.replicas[handle]])
        for _ in range(3):
            await server.beat()
            assert holders(trio, handle) == {"c1"}

    run(test())


def test_replica_deleted_during_a_report_is_not_relisted_by_it() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        (handle,) = await stored(trio, servers, "/f")
        pages = servers[0].pages()
        await servers[0].beat(removed=[handle])
        for page in pages:
            await trio.ask(page)
        assert holders(trio, handle) == {"c2", "c3"}

    run(test())


def test_replica_deleted_while_its_addition_is_in_flight_is_not_listed() -> None:
    async def test() -> None:
        trio, servers = await started(4)
        (handle,) = await stored(trio, servers, "/f")
        (fourth,) = (server for server in servers if server.name not in holders(trio, handle))
        before = holders(trio, handle)
        trio.logs["m1"].hold()
        listing = asyncio.create_task(fourth.beat(added=[fourth.put(handle, 1000, 7)]))
        await asyncio.sleep(0)
        await asyncio.wait_for(fourth.beat(removed=[handle]), 60)  # a previous leader's order, executed late
        trio.logs["m1"].release()
        await listing
        assert holders(trio, handle) == before

    run(test())


def test_many_lost_replicas_are_settled_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "HEARTBEAT_CHANGES_MAX", 3)

    async def test() -> None:
        trio, servers = await started(1)
        server = servers[0]
        handles = await stored(trio, servers, "/f", 8 * MIB)
        server.replicas.clear()
        await server.report()
        await settle(trio, server, beats=2)
        left = [sum("c1" in holders(trio, handle) for handle in handles)]
        trio.logs["m1"].lose_next_command = True
        with pytest.raises(OutcomeUnknown):
            await server.beat()
        for _ in range(2):
            await server.beat()
            left.append(sum("c1" in holders(trio, handle) for handle in handles))
        assert left == [5, 2, 0]
        assert space_status(trio.leader.state.parts, None).missing == 8
        trio.check_invariants()

    run(test())


def test_a_report_that_begins_during_a_comparison_replaces_the_older_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "SLICE_S", 0.0)
    monkeypatch.setattr(reports, "SLICE_STEPS", 1)

    async def test() -> None:
        trio, servers = await started(1)
        server = servers[0]
        handles = await stored(trio, servers, "/f", 8 * MIB)
        held = dict(server.replicas)
        server.replicas.clear()
        await server.report()
        comparison = asyncio.create_task(trio.leader.reports.compare_next())
        for _ in range(3):
            await asyncio.sleep(0)
        assert not comparison.done(), "it yields to the event loop"
        server.replicas.update(held)
        await server.report(page_size=3)
        await comparison
        await settle(trio, server, beats=4)
        assert all(holders(trio, handle) == {"c1"} for handle in handles)

    run(test())


def test_pages_out_of_order_end_the_report_and_another_is_asked_for() -> None:
    async def test() -> None:
        trio, servers = await started(3)
        await stored(trio, servers, "/f", 3 * MIB)
        server = servers[0]
        pages = server.pages(page_size=1)
        await trio.ask(pages[0])
        assert isinstance(await trio.refused(pages[2]), InvalidArgument)
        assert (await server.beat()).must_report
        assert isinstance(await trio.refused(pages[1]), InvalidArgument)
        await server.report()
        assert not (await server.beat()).must_report

    run(test())


def test_a_page_is_answered_again_when_its_reply_was_lost() -> None:
    async def test() -> None:
        trio, servers = await started(4)
        (handle,) = await stored(trio, servers, "/f")
        server = next(server for server in servers if server.name not in holders(trio, handle))
        server.put(handle, 1000, 7)
        (page,) = server.pages()
        trio.logs["m1"].lose_next_command = True
        assert isinstance(await trio.refused(page), OutcomeUnknown)
        await trio.ask(page)
        assert len(holders(trio, handle)) == 4

    run(test())


def test_a_report_that_stalls_is_asked_for_again() -> None:
    async def test() -> None:
        trio, servers = await started(1)
        server = servers[0]
        await stored(trio, servers, "/f", 3 * MIB)
        server.incarnation = b"next"
        await server.register()
        await trio.ask(server.pages(page_size=1)[0])
        assert not (await server.beat()).must_report, "a report is in progress"
        trio.clock.advance(31)
        assert (await server.beat()).must_report

    run(test())


def test_reports_from_unregistered_servers_are_rejected() -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        server = FakeChunkServer(trio, 1)
        error = await trio.refused(server.pages()[0])
        assert isinstance(error, InvalidArgument)
        assert "not registered" in error.message
        await server.register()
        server.incarnation = b"other"
        assert isinstance(await trio.refused(server.pages()[0]), InvalidArgument)

    run(test())


def test_a_restart_in_the_middle_of_a_report_begins_a_new_one() -> None:
    async def test() -> None:
        trio, servers = await started(1)
        server = servers[0]
        handles = await stored(trio, servers, "/f", 3 * MIB)
        pages = server.pages(page_size=1)
        await trio.ask(pages[0])
        server.incarnation = b"again"
        await server.register()
        assert (await server.beat()).must_report
        assert isinstance(await trio.refused(pages[1]), InvalidArgument)
        await server.report()
        await settle(trio, server)
        assert all(holders(trio, handle) == {"c1"} for handle in handles)

    run(test())
