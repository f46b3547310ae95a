"""The leader heals the cluster from heartbeats: it copies, trims and spreads replicas, and stops when done."""

from unittest.mock import Mock

import pytest

from dfs.master.healing import monitor as monitor_module
from dfs.master.healing import repair as repair_module
from dfs.master.healing.tasks import REFILLED_MAX, CopyScheduler
from dfs.master.servers.delete_queue import RESEND_AFTER_S
from dfs.master.state.commands import ChangeReplicas
from dfs.net.messages import (
    Allocate,
    AllocateReply,
    CommitFile,
    DecommissionServer,
    DecommissionServerReply,
    Delete,
    Message,
    SetReplication,
    StatReply,
)
from dfs.net.parts import CopyFailure, NewChunk, NewExtent
from dfs.rules.ids import ChunkHandle, new_chunk_handle
from tests.support.in_process.healing import Scene, run
from tests.support.in_process.masters import MIB, FakeChunkServer

# --- repair ---------------------------------------------------------------------------------------


def test_dead_server_is_repaired_only_after_the_delay() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 20)
        await scene.pass_time(2)
        scene.away = {"c1"}
        await scene.pass_time(8)
        healing, _ = await scene.status()
        assert scene.fetched() == 0, "it may come back"
        assert healing.deferred_count == sum("c1" in scene.holders(handle) for handle in handles) > 0
        await scene.pass_time(10)
        assert all(len(scene.alive_holders(handle)) == 3 for handle in handles)
        healing, _ = await scene.status()
        assert (healing.waiting, healing.copied_count) == ((0, 0, 0), scene.fetched())
        assert healing.copied_size == scene.fetched() * MIB

    run(test())


@pytest.mark.guarantee("Lost replicas are re-created")
@pytest.mark.parametrize(
    "how",
    [
        "its disk failed",
        "it restarted without the disk",
        "new leader",
        "new leader, no other heartbeats yet",
        "the others restarted",
    ],
)
def test_a_replica_that_was_lost_before_its_file_was_committed_is_replaced(how: str) -> None:
    async def test() -> None:
        scene = await Scene.begin(4, dead_after_s=20.0)
        place = await scene.trio.expect(AllocateReply, Allocate(1))
        handle, chain = place.chunks[0].handle, tuple(place.servers[at].server_id for at in place.chunks[0].chain)
        writers = [server for server in scene.servers.values() if server.server_id in chain]
        for server in writers:
            await server.beat(added=[server.put(handle, MIB, 7)])
        await scene.pass_time(3)
        loser = writers[0]
        del loser.replicas[handle]
        if how == "it restarted without the disk":
            loser.incarnation = b"another"
        else:
            await loser.beat(removed=[handle])
        if how.startswith("new leader"):
            scene.trio.group.elect("m2")
        if how.endswith("no other heartbeats yet"):
            scene.away = {server.name for server in writers[1:]}
        await scene.pass_time(10)
        for server in writers[1:] if how == "the others restarted" else ():
            server.incarnation = b"another"
            await server.register()
        file = CommitFile(scene.trio.call(), "/f", (NewChunk(handle, MIB, 7, chain),), (NewExtent(0, 0, MIB),), 3)
        await scene.trio.ask(file)
        scene.away = set()
        await scene.pass_time(20)
        assert sum(handle in server.replicas for server in scene.servers.values()) == 3
        assert all(handle in scene.servers[name].replicas for name in scene.holders(handle))

    run(test())


@pytest.mark.guarantee("Lost replicas are re-created")
@pytest.mark.parametrize("lost_count", [0, 1])
def test_chunk_from_before_a_restore_keeps_its_intact_replicas_when_it_is_committed(lost_count: int) -> None:
    async def test() -> None:
        scene = await Scene.begin(3, dead_after_s=20.0)
        handle, servers = (
            new_chunk_handle(scene.trio.leader.state.parts.incarnation_start_ms - 1),
            list(scene.servers.values()),
        )
        await scene.store("/other", 3)  # with more strays than chunks, the masters would seem to lack their disks
        scene.trio.group.elect("m2")
        for server in servers[lost_count:]:
            server.put(handle, MIB, 7)
        for server in servers:
            await server.join()
        chunk = NewChunk(handle, MIB, 7, tuple(server.server_id for server in servers))
        await scene.trio.expect(StatReply, CommitFile(scene.trio.call(), "/f", (chunk,), (NewExtent(0, 0, MIB),), 3))
        for _ in range(20):
            await scene.pass_time(1)
            assert scene.holders(handle) >= {server.name for server in servers[lost_count:]}
        assert scene.fetched() == lost_count
        assert len(scene.trio.leader.reports.confirmed()) == 3

    run(test())


def test_commit_before_a_late_report_to_a_new_leader_causes_no_second_report() -> None:
    async def test() -> None:
        scene = await Scene.begin(3, dead_after_s=20.0)
        handle, late = (await scene.trio.expect(AllocateReply, Allocate(1))).chunks[0].handle, scene.servers["c1"]
        for server in scene.servers.values():
            server.put(handle, MIB, 7)
        scene.trio.group.elect("m2")
        await late.register()
        chunk = NewChunk(handle, MIB, 7, tuple(server.server_id for server in scene.servers.values()))
        await scene.trio.expect(StatReply, CommitFile(scene.trio.call(), "/f", (chunk,), (NewExtent(0, 0, MIB),), 3))
        scene.away = {late.name}
        await scene.pass_time(4)
        await late.report()
        await scene.trio.leader.reports.compare_next()
        assert [(await late.beat()).must_report for _ in range(4)] == [False] * 4

    run(test())


def test_continuous_commits_keep_all_servers_confirmed() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        for number in range(30):
            place = await scene.trio.expect(AllocateReply, Allocate(1))
            handle, chain = place.chunks[0].handle, tuple(place.servers[at].server_id for at in place.chunks[0].chain)
            first, *others = scene.servers.values()
            await first.beat(added=[first.put(handle, MIB, 7)])  # the others report it after the commit
            chunk, extent = NewChunk(handle, MIB, 7, chain), NewExtent(0, 0, MIB)
            await scene.trio.ask(CommitFile(scene.trio.call(), f"/{number}", (chunk,), (extent,), 3))
            for server in others:
                await server.beat(added=[server.put(handle, MIB, 7)])
            await scene.pass_time(1)
            assert len(scene.trio.leader.reports.confirmed()) == 3
        assert scene.fetched() == 0

    run(test())


def test_lost_replica_is_detected_during_continuous_puts() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        (lost,) = await scene.store("/f")
        loser, *others = scene.servers.values()
        del loser.replicas[lost]
        loser.incarnation = b"another"
        await loser.join()
        reports = scene.trio.leader.reports
        await reports.compare_next()
        for number in range(10):
            place = await scene.trio.expect(AllocateReply, Allocate(1))
            handle, chain = place.chunks[0].handle, tuple(place.servers[at].server_id for at in place.chunks[0].chain)
            await others[0].beat(added=[others[0].put(handle, MIB, 7)])
            chunk, extent = NewChunk(handle, MIB, 7, chain), NewExtent(0, 0, MIB)
            await scene.trio.ask(CommitFile(scene.trio.call(), f"/{number}", (chunk,), (extent,), 3))
            for _ in range(3):
                await reports.recheck_unclaimed()  # as after each abandoned put
            scene.trio.clock.advance(1)
            for server in (loser, others[1]):  # these report it late
                await server.beat(added=[server.put(handle, MIB, 7)])
        assert loser.name not in scene.holders(lost)

    run(test())


def test_chunk_with_one_live_replica_is_copied_immediately() -> None:
    async def test() -> None:
        scene = await Scene.begin(5)
        handles = await scene.store("/f", 10)
        await scene.pass_time(2)
        alone = handles[0]
        scene.away = set(sorted(scene.holders(alone))[:2])
        await scene.pass_time(6)
        assert len(scene.alive_holders(alone)) >= 2
        orders = [order for server in scene.servers.values() for order in server.fetched]
        assert orders[0].is_urgent
        assert all(order.is_urgent for order in orders), "the others wait for repair_after"

    run(test())


def test_status_counts_the_chunks_that_one_more_failure_would_lose() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        await scene.store("/f", 7)
        await scene.store("/one", 2, replication=1)
        scene.away = {"c2", "c3"}
        await scene.pass_time(5)
        assert scene.trio.leader.cluster_status.current().space.single == 7, "the other chunks have a goal of 1"

    run(test())


def test_no_repair_eta_while_chunks_have_no_live_replica() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 7, replication=1)
        scene.away = {"c1", "c2", "c3"}
        await scene.pass_time(15)
        healing, _ = await scene.status()
        assert healing.waiting[0], "nothing of these can be copied"
        assert healing.eta_s < 0

    run(test())


def test_no_repair_eta_while_no_server_can_accept_a_copy() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 20)
        scene.away = {"c1"}
        await scene.pass_time(20)
        scene.away = {"c1", "c2", "c3"}
        await scene.pass_time(15)
        healing, _ = await scene.status()
        assert healing.rate, "some were copied lately"
        assert healing.blocked_count
        assert (healing.eta_s, healing.safe_eta_s) == (-1, -1)

    run(test())


@pytest.mark.guarantee("Needed replicas are never removed")
def test_surplus_from_a_returning_server_is_deleted_after_the_grace_period() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 12)
        await scene.pass_time(2)
        scene.away = {"c1"}
        await scene.pass_time(20)
        assert all(len(scene.alive_holders(handle)) == 3 for handle in handles)
        scene.away = set()
        await scene.pass_time(4)
        assert all(len(scene.holders(handle)) == 3 for handle in handles), "surplus is unlisted immediately"
        kept = sum(len(server.replicas) for server in scene.servers.values())
        assert kept > 36, "clients may still be reading unlisted replicas"
        await scene.pass_time(20)
        assert sum(len(server.replicas) for server in scene.servers.values()) == 36
        for handle in handles:
            assert all(handle in scene.servers[name].replicas for name in scene.holders(handle))

    run(test())


async def unlisted(scene: Scene) -> tuple[ChunkHandle, FakeChunkServer]:
    """Store a chunk with one surplus replica; return its handle and the server whose replica was unlisted."""
    (handle,) = await scene.store("/f")
    spare = next(server for name, server in scene.servers.items() if name not in scene.holders(handle))
    await spare.beat(added=[spare.put(handle, MIB, 7)])
    await scene.pass_time(3)
    assert len(scene.holders(handle)) == 3
    (name,) = {name for name, server in scene.servers.items() if handle in server.replicas} - scene.holders(handle)
    return handle, scene.servers[name]


@pytest.mark.guarantee("Needed replicas are never removed")
def test_an_unlisted_replica_is_listed_again_when_its_chunk_needs_it() -> None:
    async def test() -> None:
        scene = await Scene.begin(4, garbage_grace_s=1000.0)
        handle, server = await unlisted(scene)
        scene.away = {min(scene.holders(handle))}
        await scene.pass_time(14)
        assert server.name in scene.holders(handle)
        assert scene.fetched() == 0, "no byte had to move"

    run(test())


@pytest.mark.guarantee("Lost replicas are re-created")
def test_replica_with_a_sent_delete_order_is_copied_not_relisted() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handle, server = await unlisted(scene)
        scene.away = {server.name}
        for _ in range(12):  # it sends heartbeats but has not executed the order yet
            reply = await server.beat()
            if handle in [order.handle for order in reply.orders]:
                break
            await scene.pass_time(1)
        else:
            raise AssertionError("the surplus replica was never ordered deleted")
        lost = next(scene.servers[name] for name in sorted(scene.holders(handle)))
        scene.away |= {lost.name}
        for _ in range(16):
            await scene.pass_time(1)
            reply = await server.beat()
            assert server.name not in scene.holders(handle), "a replica about to be deleted must not count"
            if handle in [order.handle for order in reply.copies]:
                break
        else:
            raise AssertionError("no copy was ordered to the only server without a listed replica")
        await server.beat(added=[server.replicas[handle]])  # the copy order makes it keep the replica
        assert server.name in scene.holders(handle)

    run(test())


def test_delete_of_the_last_replica_is_cancelled_however_late_the_others_die() -> None:
    async def test() -> None:
        scene = await Scene.begin(4, dead_after_s=2 * RESEND_AFTER_S)
        handle, server = await unlisted(scene)
        scene.away = {server.name}
        while handle not in {order.handle for order in (await server.beat()).orders}:
            await scene.pass_time(1)
        scene.away = set(scene.servers)  # the others are gone; this one has not executed the order yet
        for _ in range(60):
            await scene.pass_time(1)
            copies = {order.handle for order in (await server.beat()).copies}
            assert server.name not in scene.holders(handle), "a replica about to be deleted must not count"
            if handle in copies:
                break  # this cancels the delete order
        else:
            pytest.fail("it was not told to keep it")

    run(test())


def test_cancellation_of_a_last_replica_delete_is_resent_after_an_outage() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handle, server = await unlisted(scene)
        scene.away = {server.name}
        while handle not in {order.handle for order in (await server.beat()).orders}:
            await scene.pass_time(1)
        scene.away = set(scene.servers)  # the others are permanently gone
        for _ in range(2):
            for _ in range(20):
                await scene.pass_time(1)
                if handle in {order.handle for order in (await server.beat()).copies}:
                    break
            else:
                pytest.fail("it was not told to keep it")
            await scene.pass_time(20)  # the reply is lost, and the server's network is down for a while
        scene.away.remove(server.name)
        await scene.pass_time(5)
        assert scene.holders(handle) >= {server.name}

    run(test())


def test_last_surplus_replica_on_a_draining_server_is_relisted() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handle, server = await unlisted(scene)
        scene.away = {server.name}
        while handle not in {order.handle for order in (await server.beat()).orders}:
            await scene.pass_time(1)  # until the delete order is sent; that reply is lost
        await scene.trio.expect(DecommissionServerReply, DecommissionServer(server.name))
        scene.away = scene.servers.keys() - {server.name}
        await scene.pass_time(30)
        assert server.name in scene.holders(handle)

    run(test())


def test_surplus_is_not_deleted_while_the_other_servers_are_unresponsive() -> None:
    async def test() -> None:
        scene = await Scene.begin(4, dead_after_s=100.0)
        handle, server = await unlisted(scene)
        scene.away = scene.holders(handle)  # their rack just lost power
        await scene.pass_time(20)
        assert handle in server.replicas
        scene.away = set()
        await scene.pass_time(20)
        assert handle not in server.replicas

    run(test())


def test_surplus_on_a_dead_server_is_not_rechecked(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handle, server = await unlisted(scene)
        scene.away = {server.name}
        await scene.pass_time(5)
        is_spare = Mock(wraps=scene.trio.leader.deletions.is_spare)
        monkeypatch.setattr(scene.trio.leader.deletions, "is_spare", is_spare)
        await scene.pass_time(10)
        assert not is_spare.called
        scene.away = set()
        await scene.pass_time(5)
        assert handle not in server.replicas

    run(test())


def test_replica_deleted_while_being_relisted_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        scene = await Scene.begin(4, garbage_grace_s=1000.0)
        handle, server = await unlisted(scene)
        propose_or_raise = scene.trio.leader.leadership.propose_or_raise

        async def propose_late(command: Message) -> Message:
            if isinstance(command, ChangeReplicas) and not scene.fetched() and handle in server.replicas:
                del server.replicas[handle]
                await server.beat(removed=[handle])
            return await propose_or_raise(command)

        monkeypatch.setattr(scene.trio.leader.leadership, "propose_or_raise", propose_late)
        scene.away = {min(scene.holders(handle))}
        await scene.pass_time(20)
        assert scene.fetched() == 1, "a copy was made instead"
        assert all(handle in scene.servers[name].replicas for name in scene.holders(handle))

    run(test())


def test_a_failed_copy_is_tried_elsewhere_after_a_pause() -> None:
    async def test() -> None:
        scene = await Scene.begin(5)
        (handle,) = await scene.store("/f")
        await scene.pass_time(2)
        master = scene.trio.leader
        scene.away = {min(scene.holders(handle))}
        for _ in range(14):
            await scene.pass_time(1)
            if len(master.healing.copies) == 1:
                break
        (order,) = master.healing.copies
        target = next(server for server in scene.servers.values() if server.server_id == order.plan.target)
        await target.beat(copy_failures=[CopyFailure(handle, "disk_full", "no room")])
        assert not len(master.healing.copies)
        assert master.healing.copies.is_backing_off(handle, scene.trio.clock.monotonic())
        await scene.pass_time(8)
        assert len(scene.alive_holders(handle)) == 3
        assert not target.fetched
        assert (await scene.status())[0].failed_count == 1

    run(test())


def test_unacknowledged_order_is_resent_and_then_reassigned() -> None:
    async def test() -> None:
        scene = await Scene.begin(5)
        (handle,) = await scene.store("/f")
        await scene.pass_time(2)
        deaf = next(server for name, server in scene.servers.items() if name not in scene.holders(handle))
        others = [name for name in scene.servers if name not in scene.holders(handle) and name != deaf.name]
        scene.away = {min(scene.holders(handle)), deaf.name, *others}
        master = scene.trio.leader
        received = 0
        for _ in range(40):
            received += len((await deaf.beat()).copies)
            await scene.pass_time(1)
        assert received >= 3
        scene.away = {min(scene.holders(handle)), deaf.name}
        await scene.pass_time(20)
        assert len(scene.holders(handle) - scene.away) == 3
        assert deaf.server_id not in {order.plan.target for order in master.healing.copies}

    run(test())


def test_order_is_not_lost_before_its_server_can_acknowledge_it() -> None:
    async def test() -> None:
        scene = await Scene.begin(5, heartbeat_interval_s=30.0, dead_after_s=60.0, repair_after_s=60.0)
        scene.interval_s = 30
        handles = await scene.store("/f", 10)
        scene.away = {"c1"}
        await scene.pass_time(600)
        assert all(len(scene.alive_holders(handle)) == 3 for handle in handles)
        healing, _ = await scene.status()
        assert (healing.failed_count, healing.copied_count) == (0, scene.fetched())

    run(test())


def test_setrep_is_carried_out_in_both_directions() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        (handle,) = await scene.store("/f")
        await scene.trio.ask(SetReplication(scene.trio.call(), "/f", 4))
        await scene.pass_time(5)
        assert len(scene.holders(handle)) == 4
        await scene.trio.ask(SetReplication(scene.trio.call(), "/f", 2))
        await scene.pass_time(5)
        assert len(scene.holders(handle)) == 2

    run(test())


@pytest.mark.guarantee("Lost replicas are re-created")
def test_new_leader_starts_no_repair_storm_before_first_heartbeats() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 20)
        await scene.pass_time(3)
        scene.trio.group.elect("m2")
        scene.away = {"c2", "c3", "c4"}
        await scene.pass_time(3)
        assert scene.fetched() == 0
        scene.away = set()
        await scene.pass_time(20)
        assert scene.fetched() == 0
        assert (await scene.status())[0].waiting == (0, 0, 0)

    run(test())


@pytest.mark.guarantee("A leader change moves no data")
def test_new_leader_with_a_dead_server_neither_trims_nor_copies() -> None:
    """The leader presumes the dead server alive and knows nothing about its disk, so it must not balance it."""

    async def test() -> None:
        scene = await Scene.begin(5, balance=True, dead_after_s=10.0)
        handles = await scene.store("/f", 30)
        await scene.pass_time(3)
        scene.away = {"c1"}
        await scene.pass_time(30)
        before = [scene.alive_holders(handle) for handle in handles]
        copied = scene.fetched()
        assert copied > 0, "the death was repaired"
        scene.trio.group.elect("m2")
        await scene.pass_time(30)
        assert scene.fetched() == copied
        assert [scene.alive_holders(handle) for handle in handles] == before

    run(test())


def test_repair_goes_on_after_a_change_of_leader() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 30)
        await scene.pass_time(2)
        scene.away = {"c1"}
        await scene.pass_time(12)
        scene.trio.group.elect("m3")
        await scene.pass_time(30)
        assert all(len(scene.alive_holders(handle)) == 3 for handle in handles)

    run(test())


def test_chunks_in_one_rack_are_spread_when_another_rack_comes() -> None:
    async def test() -> None:
        scene = await Scene.begin(3, racks="aaa")
        handles = await scene.store("/f", 5)
        await scene.pass_time(2)
        await scene.join(4, rack="b")
        await scene.pass_time(12)
        for handle in handles:
            assert len(scene.holders(handle)) == 3
            assert "c4" in scene.holders(handle)
        assert (await scene.status())[0].misplaced_count == 0

    run(test())


def test_a_deleted_chunk_is_no_longer_repaired() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 5)
        await scene.pass_time(2)
        scene.away = {"c1", "c2"}
        await scene.pass_time(1)
        await scene.trio.ask(Delete(scene.trio.call(), "/f", skip_trash=True))
        await scene.pass_time(20)
        assert scene.fetched() == 0
        assert not len(scene.trio.leader.healing.copies)

    run(test())


def test_heartbeat_reply_refills_copy_orders_and_detects_completion(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repair_module, "COPIES_WAITING_MAX", 4)  # per server

    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 60)
        await scene.pass_time(2)
        scene.away = {"c1"}
        for _ in range(30):
            await scene.pass_time(1)
            if scene.fetched():
                break
        monitor = scene.trio.leader.monitor
        survey = monitor.survey
        assert survey is not None
        assert sum(survey.waiting) > 3 * 4, "there is more work than one run can order"
        for _ in range(40):  # no background task runs from here on
            for name in ("c2", "c3", "c4"):
                await scene.servers[name].work()
        assert monitor.survey is not None
        assert (sum(monitor.survey.waiting), len(scene.trio.leader.healing.copies)) == (0, 0)

    run(test())


def test_last_replica_is_relisted_if_its_delete_order_was_lost() -> None:
    async def test() -> None:
        scene = await Scene.begin(3, replication=2)
        (handle,) = await scene.store("/f")
        scene.away = {min(scene.holders(handle))}
        await scene.pass_time(20)
        scene.away = set()
        await scene.pass_time(4)
        (spare,) = scene.servers.keys() - scene.holders(handle)
        assert handle in scene.servers[spare].replicas, "it waits for its deletion"
        scene.away = {spare}
        for _ in range(20):
            await scene.pass_time(1)
            if handle in {order.handle for order in (await scene.servers[spare].beat()).orders}:
                break  # the reply is lost
        else:
            pytest.fail("its deletion was never ordered")
        scene.away = scene.holders(handle)
        await scene.pass_time(30)
        assert spare in scene.holders(handle)

    run(test())


@pytest.mark.parametrize("is_silent", [False, True])
def test_surplus_with_a_lost_delete_order_is_kept_as_others_fail_one_by_one(
    is_silent: bool,
) -> None:
    async def test() -> None:
        scene = await Scene.begin(4, replication=2)
        (handle,) = await scene.store("/f")
        scene.away = {min(scene.holders(handle))}
        await scene.pass_time(20)
        scene.away = set()
        await scene.pass_time(4)
        spare = next(s for s in scene.servers.values() if handle in s.replicas and s.name not in scene.holders(handle))
        spare.free = 0
        scene.away = {spare.name}
        while handle not in {order.handle for order in (await spare.beat()).orders}:
            await scene.pass_time(1)  # until the delete order is sent; that reply is lost
        first, second = scene.holders(handle)
        scene.away = {first, *scene.servers.keys() - {first, second, spare.name}}
        scene.away |= {spare.name} if is_silent else set()  # its network is down for a while
        await scene.pass_time(8)  # too short for repair to the only server that could accept a copy
        scene.away = scene.away - {spare.name} | {second}
        await scene.pass_time(30)
        assert scene.holders(handle) >= {spare.name}

    run(test())


@pytest.mark.parametrize(("files", "replication"), [(1, 3), (13, 2)])
def test_a_small_chunk_is_copied_though_there_is_no_room_for_many_large_ones(
    monkeypatch: pytest.MonkeyPatch, files: int, replication: int
) -> None:
    monkeypatch.setattr(monitor_module, "LOW_WATER", 5)
    monkeypatch.setitem(CopyScheduler.order.__kwdefaults__, "seen_max", REFILLED_MAX)

    async def test() -> None:
        scene = await Scene.begin(4)
        large = [handle for number in range(files) for handle in await scene.store(f"/{number}", 60, replication)]
        for server in scene.servers.values():
            server.free = MIB // 2
        scene.away = {"c4"}
        await scene.pass_time(20)
        assert sum(len(scene.alive_holders(handle)) < replication for handle in large) > len(large) // 3
        small = ChunkHandle(large[0][:-1] + bytes([large[0][-1] ^ 1]))  # same allocation time
        chain = tuple(scene.servers[name].server_id for name in ("c1", "c2"))
        for name in ("c1", "c2"):
            await scene.servers[name].beat(added=[scene.servers[name].put(small, 1000, 7)])
        file = CommitFile(scene.trio.call(), "/small", (NewChunk(small, 1000, 7, chain),), (NewExtent(0, 0, 1000),), 3)
        await scene.trio.ask(file)
        await scene.pass_time(10)
        assert scene.holders(small) == {"c1", "c2", "c3"}

    run(test())
