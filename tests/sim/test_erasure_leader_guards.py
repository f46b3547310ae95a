"""The leader's guards for erasure groups, which use what the state machine does not know: liveness and the disks.

Each `detects` names a guard, and the last test checks that the decorated test fails without that guard.
"""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from dfs.errors import Conflict, Overloaded
from dfs.master.admin.administration import ServerAdministration
from dfs.master.admin.strays import StrayAdministration
from dfs.master.compaction.mover import Mover
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.rule import is_redundant
from dfs.master.erasure.builder import GroupBuilder
from dfs.master.healing.group_encoder import GroupEncoder
from dfs.master.healing.group_health import GroupHealth, can_leave, why_indispensable
from dfs.master.healing.group_repair import GroupRepairTask
from dfs.master.healing.reports import Reports
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.healing.tasks import Removal, SurplusTask
from dfs.master.state import commands as c
from dfs.master.state import file_extents
from dfs.master.state.content.groups import Slot
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.net import messages as m
from dfs.net.copy_orders import CopyOrder
from dfs.rules.erasure import Code
from dfs.rules.ids import ServerId
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.disk import WHOLE
from tests.support.sim.cluster.scenarios import convert, homes_of, put_cold, restore_newest, simulated, wait_until
from tests.support.sim.cluster.servers import CAPACITY
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()
detects = MUTATIONS.detects

# --- choosing the replicas to trim


def surplus(goal=1, domains="abcde", **changes):
    """Assess a 2+1 group at home on p, q and r, whose first member is also on s and t. Keywords change a server."""
    servers = [
        ServerSnapshot(ServerId(name.encode()), name, domain, Availability.PRESENT, is_confirmed=True)
        for name, domain in zip("pqrst", domains, strict=True)
    ]
    server_set = ServerSet([replace(it, **changes.get(it.name, {})) for it in servers])
    slots = [Slot(b"p", (b"p", b"s", b"t"), 2, goal), Slot(b"q", (b"q",), 2, 1), Slot(b"r", (b"r",), 0, 1)]
    return b"".join(sorted(server for _, server in GroupHealth(Code(2, 1), slots, server_set).surplus())).decode()


@detects(GroupHealth.surplus, "self.is_placed", "True")
@detects(GroupHealth.surplus, "it.is_confirmed and it.is_reachable", "it.is_reachable")
@detects(GroupHealth.surplus, " and it.is_reachable", "")
def test_nothing_is_surplus_until_every_home_is_reliable():
    for availability in set(Availability) - {Availability.PRESENT}:
        assert not surplus(r={"availability": availability})
    assert not surplus(r={"is_confirmed": False})
    assert not surplus(r={"is_reachable": False})
    assert not surplus(domains="abbde")


@detects(GroupHealth.surplus, "it.server_id != slot.home", "True")
@detects(GroupHealth.surplus, "slot.home and it.is_confirmed", "slot.home")
@detects(GroupHealth.surplus, "not it.is_staying", "False")
@detects(GroupHealth.surplus, ">= slot.goal - 1", ">= 0")
@detects(GroupHealth.surplus, "others[slot.goal - 1 :]", "others")
def test_a_member_keeps_its_goal_on_confirmed_staying_servers():
    leaving = {"availability": Availability.LEAVING, "is_staying": False}
    assert surplus() == "st"
    assert surplus(2, s=leaving) == "s"
    assert not surplus(2, s=leaving, t=leaving)
    assert not surplus(2, s={"is_confirmed": False})


@detects(GroupHealth.surplus, "it.domain == self._server_set[slot.home].domain", "False")
def test_a_member_that_is_leaving_keeps_a_second_domain():
    assert surplus(2, domains="abcad") == "s"
    assert surplus(2, domains="abcda") == "t"


# --- deleting trimmed replicas


async def unlist(cluster):
    """Return a group whose surplus replicas have left the chunk map but are still on the disks."""
    handles = await put_cold(cluster)
    await wait_until(cluster, lambda: all(len(cluster.chunks.view(it).servers) == 1 for it in handles))
    return cluster.chunks.group_of(handles[0])


async def check_replicas_stay(cluster, group):
    await cluster.step(10)
    assert [len(cluster.holders(handle)) >= 3 for handle in group.data] == [True, True]


@detects(FactFinder._membership, "are_homes_reliable and ", "")
@detects(FactFinder._is_reliable, "liveness is Liveness.ALIVE", "True")
@simulated("abcd")
async def test_no_deletion_while_a_home_is_down(cluster):
    group = await unlist(cluster)
    homes_of(cluster, group)[-1].stop()
    await check_replicas_stay(cluster, group)


@detects(is_redundant, " and it.trust.is_settled", "")
@simulated("abcd")
async def test_no_deletion_once_a_newer_copy_of_the_metadata_is_found(cluster):
    group = await unlist(cluster)
    await cluster.master.leadership.propose_or_raise(c.KeepNewerCopies((m.NewerCopy("an export", 1 << 50),)))
    await check_replicas_stay(cluster, group)


@detects(FactFinder._is_reliable, "self._sessions.is_confirmed(server_id)", "True")
@simulated("abcd")
async def test_no_deletion_until_a_restarted_home_has_reported(cluster):
    group = await unlist(cluster)
    home = homes_of(cluster, group)[-1]
    home.lose(group.parity[-1])
    home.sends_reports = False
    home.start()
    await check_replicas_stay(cluster, group)


@detects(FactFinder._membership, "is_protecting(parts, chunk.group)", "True")
@simulated("abcd")
async def test_no_deletion_after_the_backup_was_dropped(cluster):
    group = await unlist(cluster)
    cluster.paused.add("backup")
    await cluster.master.leadership.propose_or_raise(c.DropBackup())
    await check_replicas_stay(cluster, group)


@detects(is_redundant, ">= it.goal", ">= 1")
@simulated("abcd")
async def test_no_deletion_after_the_replication_was_raised(cluster):
    group = await unlist(cluster)
    cluster.paused.add("groups")
    await cluster.change(m.SetReplication, "/cold", 4, recursive=True)
    await check_replicas_stay(cluster, group)


@detects(Deletions.replica_orders, ", *self._keeper(server_id, handle, decisions[handle])", "")
@simulated("abcd")
async def test_no_deletion_unless_the_home_can_read_its_replica(cluster):
    group = await unlist(cluster)
    home = homes_of(cluster, group)[0]
    others = [server for server in cluster.holders(group.data[0]) if server is not home]
    home.corrupt(group.data[0], WHOLE)
    await cluster.step(10)
    assert all(group.data[0] in server.replicas for server in others)
    assert cluster.events["replica quarantined"]


@detects(SurplusTask._keep, "chunk.group or ", "")
@simulated("abcd")
async def test_a_deletion_that_was_sent_is_undone_if_the_group_loses_a_member(cluster):
    group = await unlist(cluster)
    queues = cluster.master.reports.delete_queues().values()
    cluster.reply_loss_rate = 1  # the replies that carry the orders are lost
    await wait_until(cluster, lambda: all(sum(queue.was_sent(it) for queue in queues) >= 2 for it in group.data))
    await cluster.step(0.1)
    cluster.reply_loss_rate = 0
    cluster.paused.add("groups")
    homes_of(cluster, group)[-1].lose(group.parity[-1])
    await cluster.step(7)
    assert [len(cluster.chunks.view(handle).servers) for handle in group.data] == [3, 3]


@detects(GroupRepairTask._trim, "not self._monitor.trust.current().is_settled", "False")
@simulated("abcd")
async def test_no_trim_while_a_newer_copy_of_the_metadata_exists(cluster):
    handles = await put_cold(cluster)
    await wait_until(cluster, lambda: cluster.chunks.groups)
    await cluster.master.leadership.propose_or_raise(c.KeepNewerCopies((m.NewerCopy("an export", 1 << 50),)))
    await cluster.step(15)
    assert not cluster.commands["TrimReplicas"]
    await check_replicas_stay(cluster, cluster.chunks.group_of(handles[0]))


def rejoin(cluster, master):
    """Start a master with an empty data directory, which ends the leader's search for newer copies."""
    master.install(cluster.replication)
    master.start()


@detects(TrustAssessor.current, "newer.is_searching", "False")
@simulated("abcd")
async def test_no_trim_while_an_absent_master_may_have_a_newer_copy(cluster):
    cluster.paused.add("groups")
    handles = await put_cold(cluster)
    await cluster.settle(lambda: not cluster.chunks.groups)
    await cluster.ask(m.TakeBackup())
    await restore_newest(cluster, absent=cluster.masters[0])
    cluster.paused.clear()
    await cluster.step(30)
    await check_replicas_stay(cluster, cluster.chunks.group_of(handles[0]))
    rejoin(cluster, cluster.masters[0])
    await cluster.settle(lambda: [it for it in handles if len(cluster.holders(it)) > 1])


@simulated("abcd")
async def test_no_rewrite_while_an_absent_master_may_have_a_newer_copy(cluster):
    cluster.paused |= {"compaction", "erasure"}
    for number in range(64):
        await cluster.put(f"/cold/small{number}", [MIB // 16])
    await put_cold(cluster)
    await cluster.ask(m.TakeBackup())
    await restore_newest(cluster, absent=cluster.masters[0])
    cluster.paused.clear()
    await cluster.step(30)
    assert (cluster.commands["FormGroups"], cluster.commands["RelocateExtents"]) == (0, 0)
    assert "newer copy" in cluster.master.erasure.status().problem
    rejoin(cluster, cluster.masters[0])
    await cluster.settle(lambda: not (cluster.commands["FormGroups"] and cluster.commands["RelocateExtents"]))


@detects(GroupRepairTask.run_once, "group.released_ms <= released_by_ms", "True")
@simulated("abcd")
async def test_the_group_of_deleted_files_stays_for_the_grace_period(cluster):
    await convert(cluster)
    await cluster.change(m.Delete, "/cold", recursive=True, skip_trash=True)
    await cluster.step(3)
    assert cluster.chunks.groups


# --- conversion


@detects(GroupEncoder.build, "await self._ask(", "slice(")
@simulated("abcd")
async def test_wrong_parity_forms_no_group_and_is_deleted(cluster):
    cluster.wrong_parity_rate = 1
    await put_cold(cluster)
    await wait_until(cluster, lambda: cluster.oracle.wrong_parity)
    cluster.paused.add("erasure")
    await cluster.step(6)
    assert not cluster.chunks.groups
    assert not any(map(cluster.holders, cluster.oracle.wrong_parity))


@detects(GroupBuilder.run, "self._check_homes(", "list(")
@simulated("abcd")
async def test_no_group_is_formed_if_a_home_died_during_the_job(cluster):
    async def stop_home(request):
        if isinstance(request, m.VerifyGroup):
            cluster.servers[0].stop()
            await asyncio.sleep(5)

    cluster.after_request = stop_home
    await put_cold(cluster)
    await cluster.settle(lambda: cluster.servers[0].is_up or cluster.running["erasure"])
    assert not cluster.chunks.groups


@detects(GroupBuilder.run, "self._check_departures(job)", "pass")
@detects(can_leave, "return not needed or", "return True or")
@simulated("abcd")
async def test_no_group_is_dissolved_if_a_replica_died_since_the_plan(cluster):
    group = await convert(cluster)

    async def stop_holder(request):
        is_expanded = all(len(cluster.chunks.view(it).servers) == 3 for it in group.data)
        if request == "plan" and is_expanded and cluster.master.erasure.plan().jobs:
            cluster.paused.add("groups")  # a pending repair would postpone the job
            cluster.holders(group.data[0])[0].stop()
            await asyncio.sleep(5)

    cluster.paused.add("compaction")  # it makes plans too
    cluster.after_request = stop_holder
    await cluster.change(m.UnsetErasure, "/cold")
    await cluster.settle(lambda: all(server.is_up for server in cluster.servers) or cluster.running["erasure"])
    assert cluster.chunks.groups


@detects(GroupBuilder._check_departures, "is Liveness.ALIVE", "is not Liveness.DEAD")
@simulated("abcd", dead_after_s=60.0)
async def test_no_group_is_dissolved_while_a_replica_is_silent(cluster):
    group = await convert(cluster)

    async def stop_holder(request):
        is_expanded = all(len(cluster.chunks.view(it).servers) == 3 for it in group.data)
        if request == "plan" and is_expanded and cluster.master.erasure.plan().jobs:
            cluster.holders(group.data[0])[0].stop()
            cluster.after_request = unchanged
            await asyncio.sleep(5)

    cluster.paused.add("compaction")  # it makes plans too
    unchanged, cluster.after_request = cluster.after_request, stop_holder
    await cluster.change(m.UnsetErasure, "/cold")
    await wait_until(cluster, lambda: not all(server.is_up for server in cluster.servers))
    await cluster.step(15)
    assert cluster.chunks.groups


@detects(can_leave, "len(server_set.domain_sizes)", "1")
@simulated("aabbcc")
async def test_no_member_leaves_with_all_its_replicas_in_one_domain(cluster):
    group = await convert(cluster, "2+1", replication=2)
    rack = homes_of(cluster, group)[0].rack
    full = [server for server in cluster.servers if server.rack != rack]
    for server in full:
        server.capacity = server.used or 1
    await cluster.step(2)
    await cluster.change(m.UnsetErasure, "/cold")
    await cluster.step(15)
    for server in full:
        server.capacity = 64 * MIB
    await cluster.settle(lambda: len(cluster.chunks.groups))


# --- compaction


@detects(Mover._place, "view.replication", "view.goal")
@simulated("abcd")
async def test_the_copy_of_a_member_gets_the_replicas_of_its_file(cluster):
    await convert(cluster)
    chains = []
    cluster.after_request = lambda it: asyncio.sleep(0, isinstance(it, CopyOrder) and chains.append(it.chain))
    await cluster.change(m.Truncate, "/cold/0", MIB // 3)
    await wait_until(cluster, lambda: chains)
    assert list(map(len, chains)) == [3]


@detects(Mover._needed, "view.replication", "view.goal")
@detects(Mover._needed, " or view.group", "")
@simulated("abcd")
async def test_the_copy_of_a_member_gets_all_replicas_on_a_full_cluster(cluster):
    await convert(cluster)
    for server in cluster.servers[1:]:
        server.capacity = server.used
    await cluster.step(2)
    await cluster.change(m.Truncate, "/cold/0", MIB // 3)
    await cluster.settle(lambda: not cluster.commands["RelocateExtents"])


@detects(Mover._commit, "holders & self.live_servers()", "holders")
@simulated("abcde")
async def test_compaction_does_not_commit_a_copy_whose_server_has_died(cluster):
    stopped = []

    async def stop_new_holder(request):
        if hasattr(request, "ranges") and not stopped:
            stopped.append(next(it for it in cluster.holders(request.handle) if handle not in it.replicas))
            stopped[0].stop()
            await cluster.step(cluster.config.dead_after_s + 2)

    (handle,) = await cluster.put("/file", [MIB], 2)
    cluster.after_request = stop_new_holder
    await cluster.change(m.Truncate, "/file", MIB // 6)
    await cluster.settle(lambda: not cluster.commands["RelocateExtents"])
    assert stopped


async def compact_while_a_holder_returns(cluster, delay_s):
    """Restart a dead holder between the copy and its commit, and return the replica count of the committed copy."""
    holder, copies = cluster.servers[0], []

    async def restart_holder(request):
        if isinstance(request, CopyOrder):
            copies.append(request.handle)
            if not holder.is_up:
                holder.delay_s = delay_s
                holder.start()
                await asyncio.sleep(2)

    await cluster.put("/file", [MIB])
    holder.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    cluster.after_request = restart_holder
    await cluster.change(m.Truncate, "/file", MIB // 6)
    await wait_until(cluster, lambda: cluster.commands["RelocateExtents"])
    return len(cluster.holders(copies[-1]))


@detects(Mover._commit, ".covers(needed)", ".covers(Losses(1, 1))")
@simulated("abc")
async def test_compaction_counts_a_holder_that_registers_during_the_copy(cluster):
    await compact_while_a_holder_returns(cluster, delay_s=0)  # the oracle rejects a copy with two replicas


@simulated("abc")
async def test_compaction_does_not_count_a_holder_that_has_yet_to_register(cluster):
    assert await compact_while_a_holder_returns(cluster, delay_s=1) == 2  # only its first heartbeat has arrived


# The leader cannot withdraw a proposal. The oracle must not blame it for what it learns later, and repair must follow.

SLOW_COMMIT_S = 1.5


def is_proposed(cluster, kind):
    entries = filter(None, (entry for entry, _ in cluster.leader.log.pending))
    return any(isinstance(c.decode_command(it)[1], kind) for it in entries)


async def compact_slowly(cluster, after_copy):
    """Start to compact /file, and return when the commit is proposed. `after_copy` gets the servers of the copy."""

    async def slow_down(request):
        if isinstance(request, CopyOrder):
            cluster.commit_s = SLOW_COMMIT_S
            await after_copy(cluster.holders(request.handle))

    cluster.paused.add("repair")
    cluster.after_request = slow_down
    await cluster.change(m.Truncate, "/file", MIB // 6)
    await wait_until(cluster, lambda: is_proposed(cluster, RelocateExtents))


async def check_repair_of_the_copy(cluster):
    """Check that the commit leaves /file on the live servers of one rack, and that repair spreads it again."""

    def racks():
        ((_, extent),) = file_extents.extents_in(cluster.chunks, cluster.parts.find("/file"))
        return {it.rack for it in cluster.holders(extent.handle) if it.is_up}

    await wait_until(cluster, lambda: cluster.commands["RelocateExtents"])
    assert len(racks()) == 1
    cluster.commit_s = 0.005
    cluster.paused.clear()
    for server in cluster.servers:
        server.capacity = CAPACITY
    await cluster.settle(lambda: len(racks()) < 2)


async def put_and_stop_a_rack(cluster):
    """Return the stopped holder of /file, which is in rack a."""
    (handle,) = await cluster.put("/file", [MIB], 2)
    cluster.paused.add("repair")
    (holder,) = (it for it in cluster.holders(handle) if it.rack == "a")
    holder.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    return holder


async def put_and_fill_its_servers(cluster):
    """Make the copy of /file go to other servers."""
    (handle,) = await cluster.put("/file", [MIB], 2)
    for server in cluster.holders(handle):
        server.capacity = server.used
    await cluster.step(2)


@simulated("abb")
async def test_a_rack_that_returns_while_a_compaction_commits_gets_a_replica(cluster):
    holder = await put_and_stop_a_rack(cluster)
    await compact_slowly(cluster, lambda _: asyncio.sleep(0))
    holder.start()
    await check_repair_of_the_copy(cluster)


@simulated("abb")
async def test_a_rack_that_is_registering_when_a_compaction_is_proposed_gets_a_replica(cluster):
    async def restart_with_another_label(_servers):
        holder.rack = "c"  # so the registration waits for a commit
        holder.start()
        await asyncio.sleep(SLOW_COMMIT_S / 2)

    holder = await put_and_stop_a_rack(cluster)
    await compact_slowly(cluster, restart_with_another_label)
    await check_repair_of_the_copy(cluster)


@simulated("aabb")
async def test_a_copy_whose_server_changes_its_rack_just_before_the_commit_is_spread_again(cluster):
    async def relabel(servers):
        moved, other = servers
        moved.rack = other.rack
        moved.start()
        await wait_until(cluster, lambda: is_proposed(cluster, c.PutServer))

    await put_and_fill_its_servers(cluster)
    await compact_slowly(cluster, relabel)
    await check_repair_of_the_copy(cluster)


@simulated("aabb")
async def test_a_copy_whose_server_is_declared_dead_during_the_commit_is_repaired(cluster):
    async def stop_new_holder(servers):
        server = servers[0]
        server.stop()
        await asyncio.sleep(server.heard_s + cluster.config.dead_after_s - SLOW_COMMIT_S / 2 - cluster.now)

    await put_and_fill_its_servers(cluster)
    await compact_slowly(cluster, stop_new_holder)
    await check_repair_of_the_copy(cluster)


@detects(Mover._commit, ".covers(needed)", ".covers(Losses(1, 0))")
@simulated("abb")
async def test_compaction_counts_a_rack_that_returns_before_the_proposal(cluster):
    async def restart_holder(_servers):
        if not holder.is_up:
            holder.start()
            await asyncio.sleep(2)

    holder = await put_and_stop_a_rack(cluster)
    await compact_slowly(cluster, restart_holder)
    await wait_until(cluster, lambda: cluster.commands["RelocateExtents"])  # the oracle rejects a copy in one rack


# --- deleting strays


async def delete_strays(cluster):
    """The last server is stopped, so an accepted request returns without calling it."""
    await cluster.ask(m.DeleteStrays(cluster.servers[-1].name, began_ms=cluster.parts.incarnation_start_ms))


@detects(StrayAdministration._with_missing_chunks, "await count_undecodable(self._state, live)", "0")
@simulated("abcd")
async def test_strays_stay_while_coded_chunks_are_missing_before_any_survey_shows_it(cluster):
    await convert(cluster)
    cluster.paused.add("groups")
    for server in cluster.servers[2:]:
        server.stop()
    await cluster.step(10)
    await delete_strays(cluster)
    cluster.servers[1].stop()
    for _ in range(2):  # with an outdated survey, then with none
        await cluster.step(10)
        with pytest.raises(Conflict, match="no live replica"):
            await delete_strays(cluster)
        cluster.elect()


@detects(StrayAdministration._assess, "self._reports.sessions.is_verified", "bool")
@simulated("abcd")
async def test_strays_stay_until_the_reports_are_in_the_chunk_map(cluster):
    await cluster.put("/file", [MIB])
    cluster.servers[-1].stop()
    cluster.paused.add("reports")
    cluster.elect()
    await cluster.step(10)
    with pytest.raises(Overloaded, match="reports"):
        await delete_strays(cluster)
    cluster.paused.clear()
    await cluster.step(3)
    await delete_strays(cluster)


@simulated("abcd")
async def test_a_server_is_not_trusted_while_the_removal_of_its_lost_replicas_is_being_committed(cluster):
    (handle,) = await cluster.put("/file", [MIB])
    await cluster.step(3)
    server, reports, seen = cluster.holders(handle)[0], cluster.master.reports, []
    server.stop()
    server.lose(handle)
    server.start()

    async def correct(server_id, changes):
        if any(not change.is_added for change in changes):
            seen.append((server_id in reports.unverified(), reports.sessions.is_confirmed(server_id)))
        await Reports.correct(reports, server_id, changes)

    with patch.object(reports, "correct", correct):
        await cluster.step(5)
    assert seen == [(True, False)]
    assert reports.sessions.is_confirmed(server.server_id)


# --- draining and removing servers


@detects(ServerAdministration.decommission, "self._check_erasure_codes(server, server_set)", "pass")
@detects(ServerAdministration._check_erasure_codes, "parts.erasure_policies.values()", "()")
@detects(why_indispensable, "len(others) < width", "False")
@simulated("aaaa")
async def test_a_drain_must_leave_enough_servers_for_a_policy(cluster):
    await put_cold(cluster)
    with pytest.raises(Conflict, match="needs 4 servers"):
        await cluster.ask(m.DecommissionServer("c1"))


@detects(ServerAdministration._check_erasure_codes, "parts.chunks.groups.shapes()", "()")
@detects(why_indispensable, "if domain_limit(", "if False and domain_limit(")
@simulated("aaabb")
async def test_a_drain_must_leave_enough_domains_for_a_group(cluster):
    await convert(cluster)
    await cluster.change(m.UnsetErasure, "/cold")
    with pytest.raises(Conflict, match="loss of a failure domain"):
        await cluster.ask(m.DecommissionServer("c5"))
    await cluster.ask(m.DecommissionServer("c1"))


async def stop_parity_homes(cluster):
    """Remove a parity home of a 2+2 group. Return the group, its other parity home, stopped, and a data home."""
    group = await convert(cluster)
    _, data, parity, removed = homes_of(cluster, group)
    for server in (parity, removed):
        server.stop()
    await cluster.step(6)
    await cluster.ask(m.RemoveServer(removed.name))
    return group, parity, data


@detects(Removal.sole_replica_count, " + coded", "")
@detects(Removal.sole_replica_count, "server_id, live)", "server_id, parts.servers)")
@simulated("abcd")
async def test_a_server_that_decoding_needs_is_not_removed(cluster):
    _, parity, data = await stop_parity_homes(cluster)
    data.stop()
    await cluster.step(5)
    for server in (data, parity):
        with pytest.raises(Conflict, match="need it for decoding"):
            await cluster.ask(m.RemoveServer(server.name))


@simulated("abcd")
async def test_no_server_of_an_unreadable_group_is_removed(cluster):
    """Either parity home is useless alone, but the data can be decoded when both return."""
    homes = homes_of(cluster, await convert(cluster))
    for server in homes:
        server.stop()
    await cluster.step(6)
    for server in homes:
        with pytest.raises(Conflict, match="need it for decoding"):
            await cluster.ask(m.RemoveServer(server.name))


@detects(Removal._is_needed, "return bool(", "return False and bool(")
@simulated("abcd")
async def test_a_removal_fails_if_the_server_becomes_needed_meanwhile(cluster):
    group, parity, data = await stop_parity_homes(cluster)
    removal = cluster.master.administration.removal

    async def count_then_lose(server_id):
        count = await Removal.sole_replica_count(removal, server_id)
        data.lose(group.data[1])
        await wait_until(cluster, lambda: not cluster.chunks.view(group.data[1]).servers)
        return count

    with (
        patch.object(removal, "sole_replica_count", count_then_lose),
        pytest.raises(Conflict, match="registered replicas"),
    ):
        await cluster.ask(m.RemoveServer(parity.name))


@pytest.mark.full
@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_removal_of_a_guard_is_detected(mutation):
    mutation.check_detected()
