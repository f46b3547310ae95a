"""Erasure groups keep their data as safe as promised, and converge, in directed scenarios."""

from unittest.mock import patch

import pytest

from dfs.health.checks.erasure import check_erasure
from dfs.health.codes import Code
from dfs.health.observation import Observation
from dfs.health.selections import CHAOS_AWAITS
from dfs.master.erasure.coordinator import ErasureCoordinator
from dfs.master.healing import server_tasks
from dfs.master.healing.group_health import GroupHealth
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.content.groups import GroupTable
from dfs.net import messages as m
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.scenarios import (
    convert,
    homes_of,
    put_cold,
    restore_newest,
    simulated,
    stored_replicas,
    wait_until,
    wait_until_idle,
)

pytestmark = pytest.mark.long


def weakest(cluster):
    return cluster.oracle.protection.weakest()


def replica_count(cluster):
    return sum(map(len, stored_replicas(cluster).values()))


@simulated("aabbcc", balance=True)
async def test_healthy_groups_cause_no_work(cluster):
    await convert(cluster, "4+2", 12)
    await wait_until_idle(cluster)
    with (
        patch.object(GroupHealth, "__init__") as assess,
        patch.object(ChunkMap, "members") as members,
        patch.object(GroupTable, "__iter__") as scan,
        patch.object(ErasureCoordinator, "plan") as plan,
        patch.object(cluster.oracle.protection, "check_status"),
    ):
        before = cluster.commands.total(), cluster.write_count
        await cluster.step(20)
        await cluster.ask(m.GetClusterStatus())
    assert [it.call_count for it in (assess, members, scan, plan)] == [0, 0, 0, 0]
    assert (cluster.commands.total(), cluster.write_count) == before


@pytest.mark.parametrize("command", ["FormGroups", "TrimReplicas", "MoveHomes"])
@pytest.mark.parametrize("delay", [0, 8])
def test_a_restore_survives_the_loss_of_a_server(command, delay):
    async def scenario(cluster):
        cluster.paused.add("erasure")
        handles = await put_cold(cluster)
        await cluster.ask(m.TakeBackup())
        cluster.paused.clear()
        await wait_until(cluster, lambda: cluster.chunks.groups)
        lost, moved, *_ = homes_of(cluster, cluster.chunks.group_of(handles[0]))
        moved.evicting = tuple(handles)
        await wait_until(cluster, lambda: cluster.commands[command])
        await cluster.step(delay)
        lost.destroy()
        await restore_newest(cluster)
        assert weakest(cluster) >= 0
        await cluster.settle(lambda: weakest(cluster) < 2 or any(len(cluster.holders(it)) != 1 for it in handles))

    SimCluster("abcde").run(scenario)


@simulated("aabbcc")
async def test_nothing_is_deleted_while_too_many_servers_are_down(cluster):
    await convert(cluster, "4+2", 8)
    before = stored_replicas(cluster)
    for server in cluster.servers[:3]:
        server.stop()
    await cluster.step(20)
    assert {row.server_losses for row in cluster.master.erasure.status().groups} == {-1}
    for server in cluster.servers[:3]:
        server.start()
    await cluster.step(10)
    assert stored_replicas(cluster) == before


@simulated("abcd")
async def test_a_new_leader_does_not_report_health_before_it_has_assessed_the_groups(cluster):
    def codes():
        seen = Observation(cluster=cluster.master.cluster_status.current())
        return {finding.code for finding in check_erasure(seen)}

    await put_cold(cluster)
    await wait_until(cluster, lambda: cluster.chunks.groups)
    assert not codes() & CHAOS_AWAITS, "the first group was formed by this leader"
    cluster.elect()
    assert codes() & CHAOS_AWAITS == {Code.GROUPS_UNASSESSED}
    await cluster.step(1.5)
    assert not codes() & CHAOS_AWAITS


@simulated("abcd")
async def test_the_log_counts_the_members_of_a_dead_server(cluster):
    await convert(cluster)
    cluster.servers[0].stop()
    with patch.object(server_tasks, "log") as log:
        await cluster.step(6)
    assert log.error.call_args.kwargs["erasure_members"] == 1


@simulated("abcd")
async def test_the_survivor_of_a_lost_group_is_protected_again(cluster):
    group = await convert(cluster)
    for handle, home in list(zip(group.members, homes_of(cluster, group), strict=True))[1:]:
        home.lose(handle)
    await cluster.settle(lambda: len(cluster.holders(group.data[0])) < 3)
    await cluster.change(m.Delete, "/cold/1", skip_trash=True)
    await cluster.settle(lambda: cluster.chunks.groups.get(group.id) or replica_count(cluster) > 3)
    assert weakest(cluster) == 2


@simulated("aabbcc")
async def test_deletion_frees_a_full_cluster(cluster):
    await convert(cluster, "4+2", 8)
    cluster.recovery.was_space_short = True
    for server in cluster.servers:
        server.capacity = server.used
    for number in (0, 4):
        await cluster.change(m.Delete, f"/cold/{number}", skip_trash=True)
    await cluster.settle(lambda: replica_count(cluster) > 10)
    await cluster.change(m.Delete, "/cold", recursive=True, skip_trash=True)
    await cluster.settle(lambda: replica_count(cluster) or len(cluster.chunks.groups))


@simulated("abcd")
async def test_files_that_are_deleted_during_the_trim_leave_nothing(cluster):
    await put_cold(cluster)
    await wait_until(cluster, lambda: cluster.chunks.groups)
    await cluster.change(m.Delete, "/cold/0", skip_trash=True)
    await wait_until(cluster, lambda: cluster.commands["TrimReplicas"])
    await cluster.change(m.Delete, "/cold/1", skip_trash=True)
    await cluster.settle(lambda: replica_count(cluster))


@simulated("aabbcc")
async def test_a_drain_and_an_eviction_copy_each_member_once(cluster):
    await convert(cluster, "4+2", 8)
    drained, evicted, before = cluster.servers[0], cluster.servers[2], cluster.write_count
    cluster.add_server("a")
    cluster.add_server("b")
    await cluster.step(3)
    await cluster.ask(m.DecommissionServer(drained.name))
    evicted.evicting = tuple(evicted.replicas)
    await cluster.settle(lambda: drained.used or evicted.used)
    assert cluster.write_count - before == 4
    assert (await cluster.ask(m.DecommissionServer(drained.name))).mode == "drained"


@simulated("abcdef", garbage_grace_s=30.0)
async def test_balancing_fills_new_servers(cluster):
    """Each server has its own rack, because `plan_balance` ignores racks when it pairs sources with targets.

    The grace period outlasts the moves, because a move undoes the unconfirmed deletions in its group.
    """
    await convert(cluster, "4+2", 24)
    before, new = cluster.write_count, list(map(cluster.add_server, "ghi"))
    await cluster.step(3)
    await cluster.ask(m.BalanceServers("start", 0.01))
    await cluster.step(60)
    assert all(abs(len(server.replicas) - 4) <= 1 for server in cluster.servers)
    assert cluster.write_count - before <= 1.5 * sum(len(server.replicas) for server in new)


@simulated("abc")
async def test_a_file_that_is_moved_out_of_the_policy_regains_its_replicas(cluster):
    group = await convert(cluster, "2+1", replication=2)
    await cluster.change(m.Rename, "/cold/0", "/hot")
    await cluster.settle(lambda: cluster.chunks.group_of(group.data[0]))
    assert len(cluster.holders(group.data[0])) == 2


@simulated("abc")
async def test_a_member_can_return_to_a_server_that_has_just_deleted_it(cluster):
    cluster.paused |= {"repair", "erasure"}
    handles = await put_cold(cluster, "2+1")
    await cluster.change(m.SetReplication, "/cold", 2, recursive=True)
    for server in cluster.servers[1:]:
        for handle in handles:
            server.lose(handle)
    await cluster.step()
    await cluster.master.erasure.run_once()
    assert cluster.chunks.groups
