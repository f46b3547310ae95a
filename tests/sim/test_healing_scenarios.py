"""The leader repairs, trims, balances and drains replicas and erasure groups in a simulated cluster.

Each `detects` names a mutation of the leader, and the last test checks that the decorated test fails under it.
"""

import asyncio
from functools import partial

import pytest

from dfs.errors import Conflict
from dfs.master.admin.administration import ServerAdministration
from dfs.master.deletion.orders import Deletions
from dfs.master.healing import server_set
from dfs.master.healing.group_encoder import GroupEncoder
from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.group_repair import GroupRepairTask
from dfs.master.healing.reports import Reports
from dfs.master.healing.salvage import SalvageTask
from dfs.master.healing.status import server_mode
from dfs.master.healing.survey import assess, choose_surplus_replica
from dfs.master.healing.tasks import BalanceTask, RepairTask, ReplacedServersTask, SurplusTask
from dfs.master.servers.chunk_report import classify
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.disk import BLOCKS, WHOLE, Copy
from tests.support.sim.cluster.scenarios import convert, homes_of, put_cold, simulated
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()
detects = MUTATIONS.detects


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch):
    """Most mutations are detected only when `settle` times out, so that timeout determines the cost of this module."""
    monkeypatch.setattr("tests.support.sim.cluster.cluster.STEPS_MAX", 50)


async def put_chunks(cluster, count=12):
    """Write a file, and wait until the heartbeats have reported its chunks."""
    handles = await cluster.put("/file", [MIB] * count)
    await cluster.step(2)
    return handles


def misreplicated(cluster, handles, count=3):
    """Return the chunks that the running servers do not store exactly `count` times, as the chunk map says."""
    running = {it.server_id: it for it in cluster.servers if it.is_up}

    def is_replicated(handle):
        holders = {server_id for server_id, it in running.items() if handle in it.replicas}
        return len(holders) == count and holders == running.keys() & cluster.chunks.view(handle).servers

    return [it for it in handles if not is_replicated(it)]


async def healing_status(cluster):
    return (await cluster.ask(m.GetClusterStatus())).healing


# --- lost servers


@pytest.mark.guarantee("Lost replicas are re-created")
@detects(RepairTask.run_once, "await self._scheduler.order(Work.COPY)", "pass")
@detects(server_set._availability, "idle_s <= repair_after_s", "True")
@detects(SurplusTask.run_once, "await self._trim()", "pass")
@detects(SurplusTask.run_once, "await self._settle()", "pass")
@simulated("abcd")
async def test_dead_server_is_re_replicated_and_its_return_is_trimmed(cluster):
    handles = await put_chunks(cluster)
    dead, before = cluster.holders(handles[0])[0], cluster.write_count
    lost_count = len(dead.replicas)
    dead.stop()
    await cluster.settle(lambda: misreplicated(cluster, handles))
    dead.start()
    await cluster.settle(lambda: misreplicated(cluster, handles))
    assert cluster.write_count - before == lost_count


@pytest.mark.guarantee("Lost replicas are re-created")
@detects(assess, "0 if is_alone else awaited", "awaited")
@simulated("abcde", repair_after_s=40.0)
async def test_second_death_before_the_repair_loses_no_chunk(cluster):
    """A chunk that is down to one replica does not wait for `repair_after`."""
    handles = await put_chunks(cluster)
    first, second, _ = cluster.holders(handles[0])
    first.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    assert (await healing_status(cluster)).deferred_count == len(first.replicas)
    second.stop()
    await cluster.step(cluster.config.dead_after_s + 5)
    assert min(len(cluster.readable_copies(it)) for it in handles) >= 2
    await cluster.settle(lambda: misreplicated(cluster, handles))


@pytest.mark.guarantee("Lost replicas are re-created")
@detects(server_set.make_server_set, "if is_replaced:", "if False:")
@detects(ReplacedServersTask.run_once, "server.address in alive", "False")
@simulated("abc", repair_after_s=3600.0)
async def test_wiped_server_replaces_its_old_id_and_is_filled_at_once(cluster):
    handles, old = await put_chunks(cluster), cluster.servers[2]
    cluster.paused.add("replaced")  # the repair must not wait for the removal of the old ID
    old.destroy()
    new = cluster.add_server(old.rack, old.number)
    await cluster.settle(lambda: misreplicated(cluster, handles))
    cluster.paused.clear()
    await cluster.settle(lambda: old.server_id in cluster.parts.servers)
    assert cluster.parts.servers.get(new.server_id).name == old.name


@detects(classify, "return Verdict.GARBAGE", "return Verdict.YOUNG")
@detects(Deletions.tail_drops, "tuple(drops)", "()")
@simulated("abcd")
async def test_returning_server_deletes_its_garbage_and_its_stale_tail(cluster):
    tail = await cluster.clients.append("/log", 500)
    handles = await put_chunks(cluster)
    victim = next(it for it in cluster.servers if tail in it.disk.tails and it.replicas)
    victim.stop()
    await cluster.change(m.Delete, "/file", skip_trash=True)
    await cluster.ask(m.EndTail("/log"))
    await cluster.settle(lambda: misreplicated(cluster, [tail]))
    victim.start()
    await cluster.settle(victim.disk.handles)
    assert not any(map(cluster.holders, handles))
    assert cluster.oracle.copies(tail) == [Copy(500)] * 3


# --- damaged replicas


@pytest.mark.guarantee("Damaged replicas are kept and used")
@detects(SalvageTask.run_once, "self._order(handle, chunk, holders, server_set)", "pass")
@detects(Deletions.damaged_orders, "if decision.deletes:", "if True:")
@detects(Deletions.damaged_orders, "if decision.deletes:", "if False:")
@simulated("ab")
async def test_damaged_replicas_are_kept_until_their_chunk_is_repaired(cluster):
    repairable, damaged = await cluster.put("/file", [MIB, MIB], 2)
    for server, block in zip(cluster.servers, BLOCKS, strict=False):
        server.corrupt(repairable, block)
        server.corrupt(damaged, BLOCKS[0])
        server.verify(repairable)
        server.verify(damaged)
    cluster.paused.add("repair")  # it would copy from a replica whose damage is not reported yet
    await cluster.step(2)
    cluster.paused.clear()
    await cluster.settle(lambda: cluster.oracle.copies(repairable) != [Copy(MIB)] * 2)
    await cluster.step(2)
    assert cluster.oracle.copies(damaged) == [Copy(MIB, WHOLE & ~BLOCKS[0])] * 2
    status = await healing_status(cluster)
    assert (status.damaged_count, status.salvage_count) == (1, 1)


@pytest.mark.guarantee("Damaged replicas are kept and used")
@detects(Deletions._keeper, "decision is not Decision.VERIFY_OTHER", "True")
@simulated("ab")
async def test_surplus_replica_is_kept_if_the_remaining_one_is_corrupt(cluster):
    cluster.paused.add("compaction")  # it would save the data in a new chunk
    (handle,) = await cluster.put("/file", [MIB], 2)
    for server, block in zip(cluster.servers, BLOCKS, strict=False):
        server.corrupt(handle, block)
    await cluster.change(m.SetReplication, "/file", 1)
    await cluster.settle(lambda: cluster.oracle.copies(handle) != [Copy(MIB)])


# --- balancing, draining and maintenance


@pytest.mark.guarantee("Disk usage is balanced")
@detects(BalanceTask.run_once, "(Work.SPREAD, Work.MOVE)", "(Work.SPREAD,)")
@detects(choose_surplus_replica, "return max(", "return min(")
@simulated("abcd")
async def test_new_server_is_balanced_until_usage_is_even(cluster):
    handles = await put_chunks(cluster, 30)
    new, before = cluster.add_server("e"), cluster.write_count
    await cluster.step(3)
    plan = await cluster.ask(m.BalanceServers("plan", 0.02))
    assert new.name in {move.target for move in plan.moves}
    await cluster.step(5)
    assert cluster.write_count == before
    await cluster.ask(m.BalanceServers("start", 0.02))

    def spread():
        return max(it.used for it in cluster.servers) - min(it.used for it in cluster.servers)

    await cluster.settle(lambda: spread() > 2 * MIB or misreplicated(cluster, handles))
    assert cluster.write_count - before < 2 * len(new.replicas), "chunks moved back and forth"


@pytest.mark.guarantee("Decommissioning is safe")
@detects(server_mode, "server.server_id not in survey.left", "True")
@detects(ServerAdministration.remove, "if not self._is_dead(server, now_s):", "if False:")
@detects(ServerAdministration._check_enough_servers, "*goals, ", "")
@simulated("abcde")
async def test_drained_server_is_safe_to_power_off(cluster):
    handles = await put_chunks(cluster)
    server = cluster.holders(handles[0])[0]
    with pytest.raises(Conflict, match="drain it"):
        await cluster.ask(m.RemoveServer(server.name))
    while (await cluster.ask(m.DecommissionServer(server.name))).mode != "drained":
        assert cluster.now < 60
        await cluster.step(0.1)
    server.destroy()
    assert not misreplicated(cluster, handles)
    await cluster.step(cluster.config.dead_after_s + 1)
    await cluster.ask(m.RemoveServer(server.name))
    await cluster.change(m.SetReplication, "/file", 4)
    with pytest.raises(Conflict, match="chunks need 4 replicas, but only 3"):
        await cluster.ask(m.DecommissionServer(cluster.holders(handles[0])[0].name))


@pytest.mark.guarantee("Decommissioning is safe")
@detects(server_set._availability, "wall_ms < server.maintenance_until_ms", "False")
@detects(assess, "short - excused - (", "short - (")
@simulated("abcd")
async def test_restart_in_maintenance_mode_copies_nothing(cluster):
    handles = await put_chunks(cluster)
    server, before = cluster.holders(handles[0])[0], cluster.write_count
    await cluster.ask(m.SetMaintenance(server.name, 600.0))
    server.stop()
    await cluster.step(2 * cluster.config.repair_after_s)
    status = await healing_status(cluster)
    assert (status.deferred_count, sum(status.waiting)) == (len(server.replicas), 0)
    server.start()
    await cluster.step(3)
    await cluster.ask(m.SetMaintenance(server.name, 0.0))
    await cluster.step(3)
    assert cluster.write_count == before
    assert not misreplicated(cluster, handles)


# --- erasure groups


def unconverted(cluster, handles):
    """Return the chunks that are in no group, and the members that do not have exactly one replica."""
    if outside := [it for it in handles if cluster.chunks.group_of(it) is None]:
        return outside
    return misreplicated(cluster, cluster.chunks.group_of(handles[0]).members, 1)


async def put_on_three_servers(cluster):
    """Write the four data chunks of a 4+2 group, of which one must then be fetched by a fourth server."""
    for server in cluster.servers[::2]:
        await cluster.ask(m.SetMaintenance(server.name, 600.0))
    handles = await cluster.put("/cold/file", [MIB] * 4)
    for server in cluster.servers[::2]:
        await cluster.ask(m.SetMaintenance(server.name, 0.0))
    await cluster.change(m.SetErasure, "/cold", "4+2", 0)
    return handles


async def reach(cluster, step):
    """Return right after the leader has received the reply to a request, or committed a command, of this name."""
    answered = set()

    async def record(request):
        answered.add(type(request).__name__)
        await asyncio.sleep(0.02)

    cluster.after_request = record
    while not (step in answered or cluster.commands[step]):
        assert cluster.now < 60, f"the conversion does not reach {step}"
        await cluster.step(0.004)


async def kill_during_a_conversion(step, role, cluster):
    handles = await put_on_three_servers(cluster)
    await reach(cluster, step)
    targets = [it for it in cluster.servers[::2] if it.replicas]
    victim = {"leader": cluster.leader, "source": cluster.servers[1], "target": targets[-1]}[role]
    victim.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    assert cluster.oracle.protection.weakest() >= 2
    victim.start()
    await cluster.settle(lambda: unconverted(cluster, handles))
    assert cluster.oracle.protection.weakest() == 2


@pytest.mark.guarantee("Conversion keeps the tolerated server losses")
@pytest.mark.parametrize("role", ["leader", "source", "target"])
@pytest.mark.parametrize("step", ["FetchReplica", "EncodeParity", "VerifyGroup", "FormGroups", "TrimReplicas"])
def test_kill_during_a_conversion_loses_nothing(step, role):
    simulated("aabbcc")(partial(kill_during_a_conversion, step, role))()


for _step, _role, *_mutation in (
    ("TrimReplicas", "leader", Reports._additions, "verdict is Verdict.LIST and not session", "False and not session"),
    ("VerifyGroup", "target", GroupRepairTask._heal, "self._trim(group, health, changes)", "pass"),
    ("FetchReplica", "source", GroupEncoder._bring, "if home not in chunk.servers:", "if False:"),
):
    detects(*_mutation)(partial(test_kill_during_a_conversion_loses_nothing, _step, _role))


@detects(classify, "return Verdict.GIVEN_UP", "return Verdict.YOUNG")
@simulated("abcd")
async def test_uncommitted_parity_of_a_killed_leader_is_collected(cluster):
    handles = await put_cold(cluster)
    await reach(cluster, "VerifyGroup")
    cluster.leader.stop()
    parity = list(cluster.oracle.encoded)
    assert [len(cluster.holders(it)) for it in parity] == [1, 1]
    await cluster.settle(lambda: any(map(cluster.holders, parity)) or unconverted(cluster, handles))


@pytest.mark.guarantee("An unreadable group is kept")
@detects(GroupHealth.__init__, "self.is_used = ", "self.is_used = self.losses.servers != UNREADABLE and ")
@simulated("aabbcc")
async def test_unreadable_group_is_reported_and_kept(cluster):
    group = await convert(cluster, "4+2", 4)
    stopped, before = homes_of(cluster, group)[:3], cluster.events["replica deleted"]
    for server in stopped:
        server.stop()
    await cluster.step(3 * cluster.config.repair_after_s)
    status = await cluster.ask(m.GetClusterStatus())
    assert [it.server_losses for it in status.erasure.groups] == [-1]
    assert (status.space.missing, status.healing.deferred_count) == (3, 0)
    assert cluster.events["replica deleted"] == before
    for server in stopped:
        server.start()
    await cluster.settle(lambda: unconverted(cluster, group.data))
    assert cluster.chunks.group_of(group.data[0]).members == group.members
    assert not cluster.events["member decoded"]


@pytest.mark.guarantee("Lost members are rebuilt")
@detects(Reports._copy_orders, "self.layout_of(plan.handle)", "None")
@detects(GroupRepairTask._heal, "self._order(group, health, copy, load)", "False")
@simulated("aabbcc")
async def test_data_and_parity_of_wiped_servers_are_rebuilt(cluster):
    group = await convert(cluster, "4+2", 4)
    data, *_, parity = homes_of(cluster, group)
    for server in (data, parity):
        server.destroy()
        cluster.add_server(server.rack, server.number)
    await cluster.settle(lambda: misreplicated(cluster, group.members, 1))
    assert cluster.oracle.protection.weakest() == 2


# --- partial failures


@simulated("abc")
async def test_the_leader_learns_of_slow_and_hanging_disks_from_heartbeats(cluster):
    def waits_ms():
        return [cluster.master.view.get(it.server_id).disk_wait_ms for it in cluster.servers]

    cluster.servers[0].slow_until_s = cluster.servers[1].hangs_until_s = cluster.now + 10
    await cluster.step(8)
    assert waits_ms() == [500, pytest.approx(8000, abs=1500), 1]
    await cluster.step(4)
    assert waits_ms() == [1, 1, 1]


@simulated("abc")
async def test_a_replica_is_repaired_once_its_server_can_reach_a_source(cluster):
    (handle,), (target, *sources) = await cluster.put("/file", [MIB]), cluster.servers
    for source in sources:
        cluster.links.drop_replies(source, target, cluster.now + 20)
    target.lose(handle)
    await cluster.step(19)
    assert cluster.holders(handle) == sources
    await cluster.settle(lambda: handle not in target.replicas)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_mutation_is_detected(mutation):
    mutation.check_detected()
