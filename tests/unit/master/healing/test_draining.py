"""Draining, maintenance, removal and balancing of chunk servers, and avoidance of slow ones."""

import pytest

from dfs.errors import Conflict, InvalidArgument, NotEnoughServers, NotFound, Overloaded, Retry
from dfs.net.messages import (
    Allocate,
    AllocateReply,
    BalanceServers,
    BalanceServersReply,
    DecommissionServer,
    DecommissionServerReply,
    Heartbeat,
    HeartbeatReply,
    Locate,
    LocateReply,
    Message,
    RemoveServer,
    RemoveServerReply,
    SetMaintenance,
    SetMaintenanceReply,
)
from dfs.net.parts import DiskReport
from dfs.rules.ids import ServerId
from tests.support.in_process.healing import Scene, run
from tests.support.in_process.masters import MIB, FakeChunkServer

# --- draining, maintenance, removal -----------------------------------------------------------------


@pytest.mark.guarantee("Decommissioning is safe")
def test_server_is_not_drained_while_other_holders_of_its_chunks_are_dead() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 20)
        held = sum("c1" in scene.holders(handle) for handle in handles)
        await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1"))
        await scene.pass_time(20)
        assert (await scene.status())[1]["c1"].mode == "drained"
        for away in ({"c2"}, {"c2", "c3"}, {"c2", "c3", "c4"}):
            scene.away = away
            await scene.pass_time(20)
            _, servers = await scene.status()
            assert (servers["c1"].mode, servers["c1"].left_count) == ("draining", held), f"without {away}"
        scene.away = set()
        await scene.pass_time(20)
        assert (await scene.status())[1]["c1"].mode == "drained"

    run(test())


@pytest.mark.parametrize("is_ready", [True, False])
def test_dead_server_is_drained_only_if_no_chunk_needs_it(is_ready: bool) -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 20)
        held = sum("c1" in scene.holders(handle) for handle in handles)
        if not is_ready:
            scene.away = {"c2", "c3"}
        await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1"))
        await scene.pass_time(20)
        scene.away |= {"c1"}
        await scene.pass_time(20)
        server = (await scene.status())[1]["c1"]
        assert (server.mode, server.left_count) == (("drained", 0) if is_ready else ("draining", held))

    run(test())


def test_drained_server_can_be_stopped_and_removed() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 20)
        await scene.pass_time(2)
        held = sum("c1" in scene.holders(handle) for handle in handles)
        plan = await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1", is_plan=True))
        assert (plan.mode, plan.left_count, plan.left_size, plan.servers_left) == ("", held, held * MIB, 3)
        reply = await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1"))
        assert reply.mode == "draining"
        allocated = await scene.trio.expect(AllocateReply, Allocate(5))
        assert "c1" not in {allocated.servers[place].name for chunk in allocated.chunks for place in chunk.chain}
        await scene.pass_time(8)
        _, servers = await scene.status()
        assert (servers["c1"].mode, servers["c1"].left_count) == ("drained", 0)
        assert all(len(scene.holders(handle) - {"c1"}) == 3 for handle in handles)
        scene.away = {"c1"}
        await scene.pass_time(20)
        removed = await scene.trio.expect(RemoveServerReply, RemoveServer("c1"))
        assert (removed.replica_count, removed.lost_count) == (held, 0)
        _, servers = await scene.status()
        assert "c1" not in servers
        assert all(len(scene.holders(handle)) == 3 for handle in handles)
        scene.trio.check_invariants()

    run(test())


def test_new_leader_reports_no_server_drained_before_liveness_is_known() -> None:
    async def test() -> None:
        scene = await Scene.begin(3, replication=2, dead_after_s=10.0, repair_after_s=1000.0)
        await scene.store("/f", 20)
        await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1"))
        await scene.pass_time(15)
        assert (await scene.status())[1]["c1"].mode == "drained"
        scene.away = {"c2"}
        await scene.pass_time(15)
        assert (await scene.status())[1]["c1"].mode == "draining"
        scene.trio.group.elect("m2")
        for _ in range(20):
            await scene.pass_time(1)
            assert (await scene.status())[1]["c1"].mode == "draining"

    run(test())


@pytest.mark.guarantee("Decommissioning is safe")
@pytest.mark.parametrize("has_new_leader", [False, True])
def test_no_server_is_drained_until_a_restarted_server_has_reported(has_new_leader: bool) -> None:
    async def test() -> None:
        scene = await Scene.begin(3, replication=2)
        handles = await scene.store("/f", 20)
        await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1"))
        await scene.pass_time(15)
        assert (await scene.status())[1]["c1"].mode == "drained"
        scene.servers["c2"].replicas.clear()  # its disk was replaced
        scene.servers["c2"].incarnation = b"another"
        if has_new_leader:
            scene.trio.group.elect("m2")
        others = scene.servers["c2"], scene.servers["c3"]
        for _ in range(20):
            await scene.pass_time(1)
            mode = (await scene.status())[1]["c1"].mode
            assert mode == "draining" or all(handle in server.replicas for handle in handles for server in others)
        assert mode == "drained"

    run(test())


@pytest.mark.parametrize(
    "message",
    [
        DecommissionServer("c4", is_plan=True),
        DecommissionServer("c4"),
        SetMaintenance("c4", 60.0),
        BalanceServers("plan"),
        BalanceServers("start"),
    ],
)
def test_admin_requests_to_a_new_leader_wait_for_heartbeats(message: Message) -> None:
    async def test() -> None:
        scene = await Scene.begin(5)
        await scene.store("/f", 5)
        scene.trio.group.elect("m2")
        early = await scene.trio.refused(message)
        assert isinstance(early, Overloaded)
        assert early.retry is Retry.SAME, "clients retry automatically"
        await scene.pass_time(2)
        await scene.trio.ask(message)

    run(test())


def test_a_cancelled_draining_leaves_everything_at_its_goal() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 10)
        await scene.pass_time(2)
        await scene.trio.ask(DecommissionServer("c1"))
        await scene.pass_time(8)
        reply = await scene.trio.expect(DecommissionServerReply, DecommissionServer("c1", is_cancel=True))
        assert reply.mode == ""
        await scene.pass_time(10)
        assert all(len(scene.holders(handle)) == 3 for handle in handles)

    run(test())


@pytest.mark.guarantee("Decommissioning is safe")
def test_draining_is_refused_when_too_few_servers_or_too_little_room_would_be_left() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        await scene.store("/f", 3)
        error = await scene.trio.refused(DecommissionServer("c1"))
        assert isinstance(error, Conflict), "retrying would not help"
        assert "only 2 of the other servers" in error.message
        assert "3 replicas" in error.message
        narrow = await Scene.begin(4)
        await narrow.store("/f", 20)
        for name in ("c2", "c3", "c4"):
            narrow.servers[name].free = MIB
        await narrow.pass_time(1)
        assert "bytes free" in (await narrow.trio.refused(DecommissionServer("c1"))).message
        assert isinstance(await narrow.trio.refused(DecommissionServer("c9")), NotFound)

    run(test())


def test_maintenance_suppresses_repair_until_it_ends_by_itself() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 10)
        await scene.pass_time(2)
        reply = await scene.trio.expect(SetMaintenanceReply, SetMaintenance("c1", 60.0))
        assert (reply.until_ms > 0, reply.single_count) == (True, 0)
        scene.away = {"c1"}
        await scene.pass_time(50)
        healing, servers = await scene.status()
        assert (scene.fetched(), servers["c1"].mode) == (0, "maintenance")
        assert healing.deferred_count > 0
        await scene.pass_time(25)
        assert all(len(scene.alive_holders(handle)) == 3 for handle in handles)
        assert isinstance(await scene.trio.refused(SetMaintenance("c1", 1e9)), InvalidArgument)

    run(test())


def test_server_in_maintenance_gets_no_copies_while_still_running() -> None:
    """Once it goes offline, the copies would count toward the goal but be unreadable."""

    async def test() -> None:
        scene = await Scene.begin(5)
        handles = await scene.store("/f", 10)
        await scene.pass_time(2)
        held = {handle: scene.holders(handle) for handle in handles}
        await scene.trio.expect(SetMaintenanceReply, SetMaintenance("c5", 3600.0))
        scene.away = {"c1"}
        await scene.pass_time(60)
        assert scene.fetched(["c5"]) == 0
        assert any("c1" in holders for holders in held.values())
        for handle in handles:
            assert len(scene.alive_holders(handle)) == 3
        assert isinstance(await scene.trio.refused(DecommissionServer("c4")), Conflict), "only two can accept chunks"
        await scene.trio.expect(SetMaintenanceReply, SetMaintenance("c5", 0.0))
        await scene.trio.expect(DecommissionServerReply, DecommissionServer("c4"))

    run(test())


def test_server_that_is_running_or_has_last_replicas_is_not_removed() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        await scene.store("/one", 4, replication=1)
        await scene.pass_time(2)
        holder = next(name for name, server in scene.servers.items() if server.replicas)
        held = len(scene.servers[holder].replicas)
        error = await scene.trio.refused(RemoveServer(holder))
        assert isinstance(error, Conflict)
        assert "sent a heartbeat 0 s ago" in error.message, "the message explains why a just stopped server is not dead"
        scene.away = {holder}
        await scene.pass_time(5)
        error = await scene.trio.refused(RemoveServer(holder))
        assert f"{held} chunks have their only registered replica" in error.message
        removed = await scene.trio.expect(RemoveServerReply, RemoveServer(holder, is_forced=True))
        assert (removed.replica_count, removed.lost_count) == (held, held)
        await scene.pass_time(1)
        scene.away = set()
        await scene.pass_time(4)
        assert (await scene.status())[0].waiting == (0, 0, 0), "it came back with what it held"

    run(test())


def test_new_leader_defers_removal_until_liveness_is_known() -> None:
    """Without heartbeats, "the server is running" would be a guess, and the client would not retry."""

    async def test() -> None:
        scene = await Scene.begin(3)
        scene.away = {"c1"}
        await scene.pass_time(5)
        scene.trio.leader.view.reset(scene.trio.clock.monotonic())
        error = await scene.trio.refused(RemoveServer("c1"))
        assert isinstance(error, Overloaded)
        assert error.retry is Retry.SAME
        await scene.pass_time(5)
        assert (await scene.trio.expect(RemoveServerReply, RemoveServer("c1"))).name == "c1"

    run(test())


def test_wiped_server_is_refilled_and_its_old_id_removed() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        handles = await scene.store("/f", 6)
        await scene.pass_time(2)
        old = scene.servers.pop("c1")
        new = FakeChunkServer(scene.trio, 9)
        new.name, new.address, new.rack = old.name, old.address, old.rack
        await new.join()
        scene.servers["c1"] = new
        await scene.pass_time(25)
        assert len(new.replicas) == len(handles)
        assert [server.name for server in scene.trio.leader.state.parts.servers.all()] == ["c2", "c3", "c1"]

    run(test())


# --- balance, slow servers ----------------------------------------------------------------------------


def test_a_new_server_is_filled_until_the_spread_is_within_the_threshold() -> None:
    async def test() -> None:
        scene = await Scene.begin(3, balance=True)
        for server in scene.servers.values():
            server.free = 60 * MIB
        handles = await scene.store("/f", 60)
        await scene.pass_time(2)
        fourth = await scene.join(4, free=120 * MIB)
        plan = await scene.trio.expect(BalanceServersReply, BalanceServers("plan", 0.1))
        assert {move.target for move in plan.moves} == {"c4"}
        assert fourth.fetched == []
        for _ in range(60):
            await scene.pass_time(1)
            for server in scene.servers.values():
                server.free = 120 * MIB - len(server.replicas) * MIB
        healing, servers = await scene.status()
        assert healing.balance.state == "even"
        assert healing.balance.spread <= 0.1
        assert servers["c4"].stored_size >= 30 * MIB
        assert all(len(scene.holders(handle)) == 3 for handle in handles)
        assert sum(len(server.fetched) for server in scene.servers.values()) < 60, "no chunk moved back and forth"

    run(test())


def test_balance_can_be_started_and_stopped() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        for server in scene.servers.values():
            server.free = 60 * MIB
        await scene.store("/f", 60)
        await scene.pass_time(2)
        fourth = await scene.join(4, free=120 * MIB)
        await scene.pass_time(5)
        assert not fourth.fetched, "it is off in this configuration"
        started = await scene.trio.expect(BalanceServersReply, BalanceServers("start", 0.05))
        assert started.status.state == "running"
        await scene.pass_time(3)
        assert fourth.fetched
        stopped = await scene.trio.expect(BalanceServersReply, BalanceServers("stop"))
        assert stopped.status.state == "stopped"
        await scene.pass_time(2)
        count = len(fourth.fetched)
        await scene.pass_time(5)
        assert len(fourth.fetched) == count
        assert isinstance(await scene.trio.refused(BalanceServers("dance")), InvalidArgument)

    run(test())


@pytest.mark.guarantee("Disk usage is balanced")
def test_balance_waits_while_chunks_need_repair() -> None:
    async def test() -> None:
        scene = await Scene.begin(4, repair_rate=5, balance_rate=7)
        for server in scene.servers.values():
            server.free = 60 * MIB
        await scene.store("/f", 40)
        await scene.pass_time(2)
        await scene.join(5, free=500 * MIB)
        scene.away = {"c1"}
        await scene.pass_time(11)
        await scene.trio.ask(BalanceServers("start", 0.01))
        master = scene.trio.leader
        await master.runner.tasks["repair"].run_once()
        orders = list(master.healing.copies)
        assert orders
        assert {order.plan.work.name for order in orders} == {"COPY"}
        rates = {(await server.work()).copy_rate_max for name, server in scene.servers.items() if name != "c1"}
        assert rates == {5}

    run(test())


@pytest.mark.parametrize(("unset", "rate"), [(frozenset(), 5), (frozenset({"repair_rate"}), 10)], ids=["set", "unset"])
def test_default_repair_rate_applies_to_each_working_disk(unset: frozenset[str], rate: int) -> None:
    async def test() -> None:
        scene = await Scene.begin(1, repair_rate=5, unset_rates=unset)
        server, states = scene.servers["c1"], ((1, "ok"), (2, "ok"), (2, "ok"), (3, "failed"), (4, "draining"))
        disks = tuple(DiskReport("/data", MIB, MIB, 0, state, device=device) for device, state in states)
        heartbeat = Heartbeat(server.server_id, server.incarnation, MIB, MIB, 0, 0, disks)
        assert (await scene.trio.expect(HeartbeatReply, heartbeat)).copy_rate_max == rate

    run(test())


def test_a_slow_server_gets_no_new_chunks_and_is_read_last() -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        await scene.store("/f", 8)
        scene.servers["c2"].disk_wait_ms = 4000
        for server in scene.servers.values():
            server.disk_wait_ms = server.disk_wait_ms or 10
        await scene.pass_time(12)
        _, servers = await scene.status()
        assert {name: server.state for name, server in servers.items() if server.state != "alive"} == {"c2": "slow"}
        allocated = await scene.trio.expect(AllocateReply, Allocate(20))
        assert "c2" not in {allocated.servers[place].name for chunk in allocated.chunks for place in chunk.chain}
        located = await scene.trio.expect(LocateReply, Locate("/f"))
        for extent in located.extents:
            names = [located.servers[place].name for place in extent.replicas]
            assert "c2" not in names[:-1]
        scene.servers["c2"].disk_wait_ms = 10
        await scene.pass_time(40)
        assert (await scene.status())[1]["c2"].state == "alive"

    run(test())


@pytest.mark.parametrize("state", ["full", "failed"])
def test_full_or_failed_disks_get_no_copies(state: str) -> None:
    async def test() -> None:
        scene = await Scene.begin(4)
        handles = await scene.store("/f", 6)
        await scene.pass_time(2)
        for name in scene.holders(handles[0]):
            scene.servers[name].disk_state = state
        scene.away = {min(scene.holders(handles[0]))}
        spare = next(name for name in scene.servers if name not in scene.holders(handles[0]))
        scene.servers[spare].disk_state = state
        await scene.pass_time(20)
        healing, _ = await scene.status()
        assert scene.fetched() == 0
        assert healing.blocked_count > 0
        assert "accepts no chunks" in healing.blocked_reason
        error = await scene.trio.refused(Allocate(1))
        assert isinstance(error, NotEnoughServers)
        assert "free space" in error.message

    run(test())


def test_servers_with_duplicate_names_can_be_addressed_by_id() -> None:
    async def test() -> None:
        scene = await Scene.begin(3)
        other = FakeChunkServer(scene.trio, 7)
        other.name = "c1"
        await other.join()
        error = await scene.trio.refused(SetMaintenance("c1", 5.0))
        assert isinstance(error, InvalidArgument)
        assert "specify one by its ID" in error.message
        reply = await scene.trio.expect(SetMaintenanceReply, SetMaintenance(ServerId(bytes([7]) * 16).hex(), 5.0))
        assert reply.name == "c1"

    run(test())
