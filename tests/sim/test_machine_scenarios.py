"""The servers of a machine fail together whatever their labels say, and a slow start is not a failure."""

from unittest.mock import patch

import pytest

from dfs.health.codes import Code, Effect
from dfs.health.diagnosis import diagnose
from dfs.health.observation import Observation
from dfs.master.healing import server_set
from dfs.master.servers.starts import Starts
from dfs.master.state.old_formats.racks import layout_by_labels
from dfs.net import messages as m
from dfs.net.parts import StartProgress
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import convert, simulated, wait_for_leader
from tests.support.sim.source_mutations import Mutations

MUTATIONS = Mutations()
detects = MUTATIONS.detects
pytestmark = [pytest.mark.long, pytest.mark.guarantee("Healthy means protected")]


def codes(cluster):
    cluster.oracle.protection.check_verdict()
    findings = diagnose(Observation(cluster=cluster.master.cluster_status.current())).findings
    return {it.code for it in findings if it.effect is Effect.DEGRADED and it.topic != "quorum"}


def machines_of(cluster, handle):
    return {it.computer for it in cluster.holders(handle) if it.is_up}


async def put_many(cluster, replication, count=20):
    await cluster.change(m.MakeDirectory, "/files")
    await cluster.step(3)
    return [(await cluster.put(f"/files/{n}", [MIB], replication))[0] for n in range(count)]


@pytest.mark.parametrize("racks", ["------", "aaaaaa", "ababab", "abcdef", "a-b-c-", "aaaabb"])
def test_replicas_go_to_different_machines(racks):
    async def scenario(cluster):
        handles = await put_many(cluster, 3)
        assert all(len(machines_of(cluster, it)) == 3 for it in handles)
        assert not codes(cluster)
        assert cluster.events["promise of a machine checked"]

    SimCluster(racks, machines="xxyyzz").run(scenario)


@detects(*REGRESSIONS["a shared kernel is ignored"])
@simulated("abcd", machines="xXyY")
async def test_servers_with_different_addresses_share_a_machine_if_they_share_a_kernel(cluster):
    handles = await put_many(cluster, 2)
    assert all(machines_of(cluster, it) == {"x", "y"} for it in handles)


@simulated("------", machines="xxyyzz")
async def test_an_upgrade_moves_only_the_chunks_that_are_on_one_machine(cluster):
    with patch("dfs.master.state.cluster.server_registry.layout_of", layout_by_labels):
        cluster.paused.update(("repair", "balance"))
        for master in cluster.masters:
            master.master.state.parts.servers._layout = None
        handles = await put_many(cluster, 2, 40)
        await cluster.step(3)
    at_risk = [it for it in handles if len(machines_of(cluster, it)) == 1]
    for master in cluster.masters:
        master.master.state.parts.servers._layout = None
    assert (bool(at_risk), codes(cluster)) == (True, {Code.CHUNKS_SINGLE_RACK})
    write_count = cluster.write_count
    cluster.paused.clear()
    await cluster.settle(lambda: codes(cluster) or any(len(cluster.holders(it)) != 2 for it in handles))
    assert all(len(machines_of(cluster, it)) == 2 for it in handles)
    assert cluster.write_count - write_count == len(at_risk)


@simulated("aabbcc", machines="xxyyzz")
async def test_a_server_without_a_label_does_not_become_a_rack(cluster):
    group = await convert(cluster, "4+2", 4)
    cluster.servers[5].destroy()
    cluster.add_server("-", place="x")
    await cluster.step(cluster.config.repair_after_s + 20)
    await cluster.ask(m.RemoveServer("c6"))
    await cluster.settle(lambda: codes(cluster))
    assert sum(machines_of(cluster, it) <= {"x"} for it in group.members) == 2


@simulated("aabb", machines="xxxx")
async def test_one_machine_is_healthy_and_promises_no_machine(cluster):
    handles = await put_many(cluster, 2)
    assert all({it.rack for it in cluster.holders(handle)} == {"a", "b"} for handle in handles)
    assert (codes(cluster), cluster.master.cluster_status.current().protection.machine_losses) == (set(), 0)


async def is_confirmed_without(cluster, machine, *stopped):
    await put_many(cluster, 3, 2)
    await cluster.step(3)
    for server in stopped:
        server.stop()
    await cluster.cut_power(machine)
    await wait_for_leader(cluster)
    await cluster.step(20)
    return not cluster.master.cluster_status.current().is_unconfirmed


@detects(*REGRESSIONS["a start waits for most servers"])
@simulated("-----", machines="xxXyz")
async def test_after_a_power_cut_the_cluster_starts_without_the_machine_that_has_most_servers(cluster):
    assert await is_confirmed_without(cluster, "x")
    await cluster.put("/new", [MIB], 2)


@simulated("-----", machines="xxyzw")
async def test_after_a_power_cut_the_cluster_waits_for_most_servers_if_two_machines_are_down(cluster):
    assert not await is_confirmed_without(cluster, "x", cluster.servers[-1])


async def restart_slowly(cluster, **how):
    """Return the chunks of the first server, which takes several times `repair_after` to start."""
    await put_many(cluster, 3, 8)
    server, handles = cluster.servers[0], list(cluster.servers[0].replicas)
    server.stop()
    cluster.spawn(server.start_slowly(60, **how))
    await cluster.step(40)
    return handles


@detects(server_set.make_server_set, "view.starts.stalled_s(server.address, now_s)", "1e9")
@simulated("abcd")
async def test_a_long_start_is_shown_and_postpones_only_repairs_that_are_not_urgent(cluster):
    handles = await restart_slowly(cluster)
    assert all(len(machines_of(cluster, it)) == 2 for it in handles)
    assert codes(cluster) == {Code.SERVER_STARTING, Code.CHUNKS_UNDER_REPLICATED}
    (start,) = (it.start for it in cluster.master.cluster_status.current().servers if it.start)
    assert 0.5 < start.fraction < 0.7
    cluster.holders(handles[0])[1].lose(handles[0])
    await cluster.step(8)
    assert len(machines_of(cluster, handles[0])) >= 2
    await cluster.settle(lambda: codes(cluster))


@simulated("abcd")
async def test_a_start_that_hangs_does_not_postpone_repair(cluster):
    handles = await restart_slowly(cluster, advances=False)
    assert all(len(machines_of(cluster, it)) == 3 for it in handles)


def test_a_server_that_crashes_while_it_loads_does_not_postpone_repair():
    starts = Starts()
    for now_s in range(100):
        starts.record("a:1", StartProgress(now_s % 10, now_s % 10 / 20), now_s)
    assert starts.stalled_s("a:1", 100) == 91


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_fault_is_detected_when_it_is_put_back(mutation):
    mutation.check_detected()
