"""Directed histories of the faults that deleted data. Each must fail when its fault is put back."""

import asyncio
import contextlib
from unittest.mock import patch

import pytest

from dfs.chunk.heartbeat import DeletionOrders
from dfs.errors import ChunkExists, Conflict, DfsError, Overloaded
from dfs.master.admin.administration import ServerAdministration
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.backup.copies import BackupCopies
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins, allocation_times
from dfs.master.files.sealing.missed_seals import MissedSeals
from dfs.master.files.sealing.stragglers import gather_without_stragglers
from dfs.master.healing.orders import Healing
from dfs.master.healing.reports import Reports
from dfs.master.healing.tasks import Removal, SurplusTask
from dfs.master.state.commands import ChangeReplicas, ReplicaChange, TrimReplicas
from dfs.net import messages as m
from dfs.rules.ids import id_text
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.disk import WHOLE
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import convert, homes_of, put_cold, simulated, unguarded, wait_until
from tests.support.sim.cluster.servers import SimServer
from tests.support.sim.source_mutations import Mutations

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Needed replicas are never removed")]
MUTATIONS = Mutations()
detects = MUTATIONS.detects


def detects_that(name):
    return detects(*REGRESSIONS[name])


async def backup(cluster):
    await cluster.step(0.1)
    return (await cluster.ask(m.TakeBackup())).status.newest


async def delete(cluster, path):
    await cluster.change(m.Delete, path, skip_trash=True)


def tail_holders(cluster, handle):
    return [server for server in cluster.servers if handle in server.disk.tails]


# --- tails


async def seal_without_one_server(cluster):
    """Return a sealed chunk, and the stopped server that still has it as a tail."""
    handle = await cluster.clients.append("/log", MIB // 2)
    absent = tail_holders(cluster, handle)[-1]
    absent.stop()
    await cluster.ask(m.EndTail("/log"))
    return handle, absent


@simulated("abc", dead_after_s=60.0)
async def test_a_tail_stays_while_the_servers_of_the_sealed_chunk_are_silent(cluster):
    handle, absent = await seal_without_one_server(cluster)
    for server in cluster.holders(handle):
        server.destroy()
    absent.start()
    await cluster.settle(lambda: absent.server_id not in cluster.chunks.view(handle).servers)


@detects_that("a tail is dropped without a verification")
@simulated("abcd")
async def test_a_tail_stays_if_the_sealed_replicas_are_corrupt(cluster):
    cluster.paused.add("compaction")  # it would save the data in a new chunk
    handle, absent = await seal_without_one_server(cluster)
    await cluster.settle(lambda: len(cluster.chunks.view(handle).servers) < 3)
    await cluster.step(10)
    for server in cluster.holders(handle):
        server.corrupt(handle, WHOLE)
    absent.start()
    await cluster.settle(lambda: [it for it in cluster.oracle.copies(handle) if it.intact != WHOLE])
    assert len(cluster.holders(handle)) == 3


@detects_that("a draining server counts as reliable")
@simulated("abcd")
async def test_a_tail_is_not_dropped_in_favour_of_a_replica_on_a_draining_server(cluster):
    handle, absent = await seal_without_one_server(cluster)
    await cluster.settle(lambda: len(cluster.chunks.view(handle).servers) < 3)
    cluster.add_server("e")
    await cluster.step(2)
    with patch.object(SimServer, "_run_copy"):  # the drain makes no progress
        await cluster.ask(m.DecommissionServer(cluster.holders(handle)[0].name))
        absent.start()
        await cluster.step(15)
    assert absent.disk.copies(handle)


@detects(Reports.correct, "session.recent.was_removed(handle)", "False")
@simulated("abc")
async def test_a_converted_tail_that_is_lost_at_once_is_not_registered(cluster):
    async def lose_replica(request):
        if isinstance(request, m.PublishTail) and handle in absent.replicas:
            absent.lose(handle)
            await cluster.step(2.5)

    handle, absent = await seal_without_one_server(cluster)
    cluster.paused.add("repair")
    cluster.after_request = lose_replica
    absent.start()
    await cluster.step(12)
    assert (absent.disk.copies(handle), len(cluster.chunks.view(handle).servers)) == ([], 2)


@detects(Reports.correct, "any(map(session.recent.was_added, gone))", "False")
@simulated("abc")
async def test_a_replica_that_is_stored_again_during_its_removal_is_registered(cluster):
    (handle,) = await cluster.put("/file", [MIB])
    await cluster.step(5)
    cluster.paused.add("repair")
    server_id, chunk, reports = cluster.servers[0].server_id, cluster.chunks.view(handle), cluster.master.reports
    recent, propose = reports.sessions[server_id].recent, cluster.master.leadership.propose_or_raise

    async def propose_during_heartbeat(command):
        if isinstance(command, ChangeReplicas):
            recent.record([handle], cluster.master.clock.monotonic(), is_held=not command.changes[0].is_added)
        return await propose(command)

    with patch.object(cluster.master.leadership, "propose_or_raise", propose_during_heartbeat):
        await reports.correct(server_id, [ReplicaChange(handle, True, chunk.length, chunk.crc)])
    await cluster.step(5)
    assert server_id in cluster.chunks.view(handle).servers


@detects(gather_without_stragglers, "WAIT_MIN_S,", "60,")
@simulated("abc")
async def test_a_seal_leaves_out_a_server_whose_disk_hangs_after_the_fence(cluster):
    async def hang(request):
        server.hangs_until_s = cluster.now + 20

    handle, server = await cluster.clients.append("/log", MIB // 2), cluster.servers[0]
    cluster.after_request = hang
    sealing = cluster.spawn(cluster.ask(m.EndTail("/log")))
    await cluster.step(7)
    assert cluster.chunks.view(handle) is not None
    assert server.server_id not in cluster.chunks.view(handle).servers
    assert sorted((await sealing).servers) == ["c1", "c2", "c3"], "the reply names the chain"


@detects(Reports.record_change, "server_id not in command.servers", "False")
@simulated("abc")
async def test_a_replica_is_registered_if_the_seal_did_not_get_its_reply(cluster):
    async def serve_without_reply(request, timeout_s):
        reply = await serve(request, timeout_s)
        if isinstance(request, m.PublishTail):
            await cluster.step(10)
        return reply

    handle, server = await cluster.clients.append("/log", MIB // 2), cluster.servers[0]
    serve, server.serve = server.serve, serve_without_reply
    cluster.paused.update(("repair", "tails"))
    await cluster.ask(m.EndTail("/log"))
    await cluster.settle(lambda: server.server_id not in cluster.chunks.view(handle).servers)


@detects(MissedSeals.recover, "ended_s + pause_s", "ended_s + 60")
@simulated("abc")
async def test_a_failed_conversion_of_a_tail_is_soon_repeated(cluster):
    handle, absent = await seal_without_one_server(cluster)
    cluster.paused.add("repair")
    with patch.object(absent, "_publish_tail", side_effect=ChunkExists("a copy is in progress")) as publish:
        absent.start()
        await cluster.settle(lambda: not publish.called)
    await cluster.step(5)
    assert handle in absent.replicas


@simulated("abc")
async def test_a_small_tail_replaces_the_replica_that_was_lost_just_after_the_seal(cluster):
    await cluster.change(m.CommitFile, "/log", (), (), 1)
    handle = await cluster.clients.append("/log", 100)
    await cluster.ask(m.EndTail("/log"))
    (server,) = cluster.holders(handle)
    server.lose(handle)
    server.start()
    await cluster.step(10)
    assert cluster.chunks.view(handle).servers == (server.server_id,)


@detects_that("lost tails are deleted with their records")
@simulated("abc")
async def test_delete_strays_saves_the_records_of_a_lost_tail(cluster):
    await cluster.put("/file", [MIB])
    older = await backup(cluster)
    handle = await cluster.clients.append("/log", 100)
    await cluster.recovery.restore(older)
    await cluster.step(8)
    await cluster.recovery.delete_strays(cluster.servers, is_forced=False)
    assert getattr(cluster.chunks.view(handle), "length", None) == 100


# --- pins


async def remove_and_return(cluster, servers, path):
    """Remove servers by force, delete the file whose data they had, and start them after the orphan grace period."""
    await cluster.recovery.export()
    for server in servers:
        server.stop()
    await cluster.step(6)
    for server in servers * 2:
        with contextlib.suppress(DfsError):
            await cluster.ask(m.RemoveServer(id_text(server.server_id), is_forced=True))
    await delete(cluster, path)
    await cluster.step(30)
    for server in servers:
        server.start()
    await cluster.step(15)


@detects_that("a pinned replica that returns is deleted")
@simulated("abcde", export_keep_s=600.0)
async def test_a_replica_of_an_export_stays_when_its_removed_server_returns(cluster):
    (handle,) = await cluster.put("/file", [MIB], 2)
    await remove_and_return(cluster, cluster.holders(handle), "/file")
    assert len(cluster.holders(handle)) == 2


@detects(BackupCoordinator.depends_on, "session is not None", "False")
@simulated("abcdef", export_keep_s=80.0)
async def test_a_server_is_not_drained_while_it_has_a_lost_chunk_of_an_export(cluster):
    (handle,) = await cluster.put("/file", [MIB], 1)
    (server,) = cluster.holders(handle)
    await remove_and_return(cluster, [server], "/file")
    await cluster.ask(m.DecommissionServer(server.name))
    await cluster.step(10)
    assert (await cluster.ask(m.DecommissionServer(server.name))).mode == "draining"
    await cluster.step(30)
    assert (await cluster.ask(m.DecommissionServer(server.name))).mode == "drained"


@detects_that("a pinned tail that returns is deleted")
@simulated("abcde", export_keep_s=600.0)
async def test_a_tail_of_an_export_stays_when_its_removed_server_returns(cluster):
    handle = await cluster.clients.append("/log", 100)
    await remove_and_return(cluster, tail_holders(cluster, handle), "/log")
    assert len(tail_holders(cluster, handle)) == 3


@detects(
    FactFinder._is_pinned,
    "return self._pins.covers(handle, garbage",
    "return form is not Form.TAIL and self._pins.covers(handle, garbage",
)
@simulated("abc", export_keep_s=600.0)
async def test_the_tail_of_a_deleted_file_stays_for_an_export(cluster):
    handle, absent = await seal_without_one_server(cluster)
    await cluster.recovery.export()
    await delete(cluster, "/log")
    for server in cluster.holders(handle):
        server.corrupt(handle, WHOLE)
    absent.start()
    await cluster.step(15)
    assert handle in absent.disk.tails


# --- newer copies of the metadata


async def restore_older(cluster, **how):
    """Restore a backup that lacks one file, and return the chunk of the file that both states have."""
    (shared,) = await cluster.put("/shared", [MIB])
    older = await backup(cluster)
    await cluster.step()
    await cluster.put("/newer", [MIB])
    await cluster.recovery.restore(older, **how)
    await cluster.step(8)
    return shared


async def check_kept_until_given_up(cluster, shared):
    await delete(cluster, "/shared")
    await backup(cluster)
    await cluster.step(15)
    assert len(cluster.holders(shared)) == 3


@detects_that("a newer copy pins nothing")
@simulated("abc")
async def test_the_chunks_of_a_newer_copy_stay_until_it_is_given_up(cluster):
    shared = await restore_older(cluster, keeps_old=True)
    await check_kept_until_given_up(cluster, shared)
    await cluster.ask(m.AcceptRollback())
    await cluster.settle(lambda: cluster.holders(shared))


@detects_that("the state of a returning master is ignored")
@simulated("abc")
async def test_the_state_of_a_master_that_returns_is_kept(cluster):
    shared = await restore_older(cluster, absent=cluster.masters[0])
    cluster.masters[0].start()
    await check_kept_until_given_up(cluster, shared)
    assert "m1 returned" in cluster.parts.kept_copies.newer[0].description


@simulated("abcd")
async def test_a_drain_waits_while_an_absent_master_may_refer_to_strays(cluster):
    await cluster.put("/old", [MIB])
    await cluster.ask(m.TakeBackup())
    (handle,) = await cluster.put("/newer", [MIB], 1)
    (holder,) = cluster.holders(handle)
    await cluster.recovery.restore(cluster.parts.backups.newest, absent=cluster.masters[0])
    await cluster.step(5)
    await cluster.ask(m.DecommissionServer(holder.name))
    await cluster.step(120)
    assert (await cluster.ask(m.DecommissionServer(holder.name, is_plan=True))).mode == "draining"


@detects_that("a search ends before a returning master is compared")
@simulated("abc")
async def test_the_search_goes_on_if_a_master_answers_before_it_has_met_the_others(cluster):
    absent = cluster.masters[0]
    shared = await restore_older(cluster, absent=absent)
    for _ in range(5):
        absent.start()
        await cluster.step(0.25)
    absent.stop()
    await check_kept_until_given_up(cluster, shared)


@detects(Reports._is_stale, "return ", "return False and ")
@detects(FactFinder._is_pinned, "return self._pins.is_earlier(handle)", "return False")
@simulated("abc")
async def test_a_replica_that_a_newer_copy_sealed_at_another_length_stays(cluster):
    handle = await cluster.clients.append("/log", 100)
    older = await backup(cluster)
    await cluster.step()
    await cluster.put("/newer", [MIB])
    *sealing, absent = map(cluster.server_of, cluster.parts.tails.of_handle(handle).servers)
    absent.stop()
    with contextlib.suppress(DfsError):
        await cluster.clients.append("/log", 1)  # reaches the first two servers only
    await cluster.ask(m.EndTail("/log"))
    for server in sealing:
        server.stop()
    absent.start()
    await cluster.recovery.restore(older, keeps_old=True)
    await cluster.settle(lambda: handle not in cluster.chunks)
    for server in sealing:
        server.start()
    await cluster.step(30)
    assert sorted(server.replicas[handle].length for server in cluster.servers) == [100, 101, 101]
    assert not cluster.master.healing.repairs.count, "a replica of another length completes no repair"
    await cluster.ask(m.AcceptRollback())
    await cluster.settle(lambda: [it for it in cluster.servers if it.disk.copies(handle) != absent.disk.copies(handle)])


@detects(Deletions.may_convert, " or facts.is_pinned", "")
@simulated("abc")
async def test_a_tail_is_not_cut_while_a_newer_copy_may_need_its_length(cluster):
    handle = await cluster.clients.append("/log", 100)
    older = await backup(cluster)
    await cluster.step()
    await cluster.put("/newer", [MIB])
    first, second, third = map(cluster.server_of, cluster.parts.tails.of_handle(handle).servers)
    third.stop()
    with contextlib.suppress(DfsError):
        await cluster.clients.append("/log", 1)  # reaches the first two servers only
    second.stop()
    await cluster.ask(m.EndTail("/log"))
    first.destroy()
    third.start()
    await cluster.recovery.restore(older, keeps_old=True)
    await cluster.settle(lambda: handle not in cluster.chunks)
    third.stop()
    second.start()
    await cluster.step(20)
    assert second.disk.tails[handle].length == 101
    await cluster.ask(m.AcceptRollback())
    await cluster.settle(lambda: second.server_id not in cluster.chunks.view(handle).servers)


@detects_that("groups are trimmed while a newer copy may exist")
@simulated("abcd")
async def test_replicas_are_not_replaced_by_parity_that_a_newer_copy_lacks(cluster):
    cluster.paused.add("groups")
    handles = await put_cold(cluster)
    snapshot = cluster.replication.image()
    await cluster.settle(lambda: not cluster.chunks.groups)
    older = await backup(cluster)
    await cluster.recovery.roll_back(snapshot)
    cluster.paused = {"erasure"}
    await cluster.step(3)
    with unguarded():
        await cluster.put("/newer", [MIB])
    await cluster.recovery.restore(older, keeps_old=True)
    await cluster.step(40)
    assert all(len(cluster.holders(handle)) >= 3 for handle in handles)


# --- strays


@detects_that("strays are deleted before the backups are listed")
@simulated("abcde")
async def test_strays_stay_while_the_servers_with_a_backup_do_not_list_it(cluster):
    await cluster.put("/file", [MIB] * 2, 4)
    lost = await backup(cluster)
    holders = [server for server in cluster.servers if lost in server.disk.backups]
    await cluster.recovery.start_empty()
    await cluster.step(5)
    with unguarded():
        await cluster.put("/new", [MIB // 8] * 20, 1)
    for server in holders:
        server.stop()
    cluster.elect()
    await cluster.step(8)
    with pytest.raises(Conflict, match="has not asked yet"):
        await cluster.recovery.delete_strays(cluster.servers, is_forced=True)


@detects_that("strays are deleted while chunks are missing")
@detects_that("a server is trusted before its losses are committed")
@simulated("abc")
async def test_strays_stay_once_a_restarted_server_has_lost_a_chunk(cluster):
    (single,) = await cluster.put("/single", [MIB], 1)
    await restore_older(cluster)
    await cluster.step(5)
    (server,) = cluster.holders(single)
    server.stop()
    server.lose(single)
    server.start()
    await cluster.step(0.5)
    request = m.DeleteStrays(server.name, began_ms=cluster.parts.incarnation_start_ms)
    cluster.commit_s, cluster.oracle.missing = 0.4, {single}
    requests = []
    for _ in range(60):
        requests.append(cluster.spawn(cluster.ask(request)))
        await cluster.step(0.1)
    await cluster.settle(lambda: [it for it in requests if not it.done()])
    assert not cluster.events["stray deleted"]


# --- backups


async def take_backups(cluster, count):
    taken = []
    for number in range(count):
        await cluster.put(f"/{cluster.now}.{number}", [MIB])
        taken.append(await backup(cluster))
    return taken


@detects_that("an older backup on dead servers is discarded")
@simulated("abcdef")
async def test_an_older_backup_stays_while_its_servers_are_dead(cluster):
    (older,) = await take_backups(cluster, 1)
    holders = [server for server in cluster.servers if older in server.disk.backups]
    for server in holders:
        server.stop()
    cluster.elect()
    await cluster.step(15)
    for server in holders:
        server.start()
    await cluster.step(15)
    assert older in cluster.recovery.stored_backups()


@detects(BackupCopies.write, "0.0, reply.backups)", "0.0)")
@simulated("abc")
async def test_an_older_backup_stays_if_a_new_leader_takes_one_before_its_inventory(cluster):
    (older,) = await take_backups(cluster, 1)
    cluster.paused.add("backup")
    cluster.elect()
    await cluster.step(4)
    await take_backups(cluster, 1)
    assert older in cluster.recovery.stored_backups()


@detects(BackupCopies.publish, "(backup, *listing.backups)", "listing.backups")
@simulated("abc")
async def test_a_backup_stays_if_the_outcome_of_its_last_command_was_unknown(cluster):
    await cluster.put("/file", [MIB])
    cluster.paused.add("backup")
    cluster.unanswered = {"FinishBackup"}
    with contextlib.suppress(DfsError):
        await backup(cluster)
    first = cluster.parts.backups.newest
    cluster.unanswered = set()
    await take_backups(cluster, 1)
    assert first in cluster.recovery.stored_backups()


# --- surplus replicas


@detects(SurplusTask.unlist, "is not sessions[server_id]", "is NotImplemented")
@simulated("abc")
async def test_a_replica_that_was_lost_during_its_trim_is_not_listed_again(cluster):
    (handle,) = await cluster.put("/file", [MIB], 2)
    await cluster.step(3)
    propose = cluster.master.leadership.propose_or_raise

    async def restart_during_trim(command):
        reply = await propose(command)
        if isinstance(command, TrimReplicas):
            (server,) = [it for it in cluster.servers if it.server_id == command.server_id]
            server.stop()
            server.lose(handle)
            server.start()
            await asyncio.sleep(3)
        return reply

    with patch.object(cluster.master.leadership, "propose_or_raise", restart_during_trim):
        await cluster.change(m.SetReplication, "/file", 1)
        await cluster.settle(lambda: not cluster.commands["TrimReplicas"])
        await cluster.step(3.5)
    assert not len(cluster.master.healing.trims)


@detects(SurplusTask.unlist, "self._reports.request_report(server_id)", "pass")
@simulated("abc")
async def test_a_trimmed_replica_is_found_again_if_the_outcome_of_the_trim_was_unknown(cluster):
    (handle,) = await cluster.put("/file", [MIB], 2)
    await cluster.step(3)
    cluster.unanswered = {"TrimReplicas"}
    await cluster.change(m.SetReplication, "/file", 1)
    await cluster.settle(lambda: not cluster.commands["TrimReplicas"])
    cluster.unanswered = set()
    await cluster.step(15)
    assert len(cluster.holders(handle)) == 1


@detects(Healing.move_targets, " if server.server_id not in deleting", "")
@simulated("abc")
async def test_a_chunk_leaves_the_draining_disks_of_two_servers(cluster):
    (handle,) = await cluster.put("/file", [MIB], 2)
    first, (spare,) = cluster.holders(handle)[0], [it for it in cluster.servers if handle not in it.replicas]
    first.evicting = (handle,)
    await cluster.settle(lambda: handle not in spare.replicas)
    spare.evicting = (handle,)
    await cluster.settle(lambda: first.evicting or spare.evicting)


@detects(Healing.move_targets, " if server.server_id not in deleting", "")
@simulated("abcde")
async def test_a_member_of_a_group_leaves_the_draining_disks_of_two_servers(cluster):
    group = await convert(cluster)
    handle, homes = group.members[0], homes_of(cluster, group)
    first, (spare,) = homes[0], [it for it in cluster.servers if it not in homes]
    first.evicting = (handle,)
    await wait_until(cluster, lambda: handle in spare.replicas)
    spare.evicting = (handle,)
    await cluster.settle(lambda: first.evicting or spare.evicting)


@detects(FactFinder.is_held, "self._pins.is_held(garbage.since_ms)", "False")
@detects(Reports._apply_changes, "session.held_losses = held", "pass")
@simulated("abc", garbage_grace_s=2.0)
async def test_an_unregistered_replica_stays_if_the_others_are_lost_during_a_backup(cluster):
    (handle,) = await cluster.put("/file", [MIB], 2)
    holders, (spare,) = cluster.holders(handle), [it for it in cluster.servers if handle not in it.replicas]
    spare.hangs_until_s = cluster.now + 4  # delays the backup
    taking = cluster.spawn(backup(cluster))
    await cluster.step(0.5)
    await delete(cluster, "/file")
    for server in holders:
        server.lose(handle)
    await taking
    cluster.paused.add("backup")
    spare.store(handle, MIB)  # like a surplus replica, which the garbage record does not list
    await cluster.step(cluster.config.orphan_grace_s)
    cluster.elect()
    await cluster.step(10)
    assert handle in spare.replicas
    assert not cluster.chunks.is_garbage(handle), "the record still names servers that have lost the chunk"


@detects(Removal._wait_for_holds, "while self._pins.has_holds", "while False")
@simulated("abcd", garbage_grace_s=2.0)
async def test_a_removal_during_a_backup_records_the_chunks_that_it_gives_up(cluster):
    (handle,) = await cluster.put("/file", [MIB], 1)
    (holder,) = cluster.holders(handle)
    holder.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    for server in cluster.servers:
        server.hangs_until_s = cluster.now + 3  # delays the backup
    taking = cluster.spawn(backup(cluster))
    await cluster.step(0.5)
    await delete(cluster, "/file")
    await cluster.ask(m.RemoveServer(holder.name, is_forced=True))
    await taking
    assert cluster.parts.kept_copies.may_be_lost(handle)


@detects(Removal._require_dead, "not self._is_dead(server)", "False")
@simulated("abcd")
async def test_a_server_that_returns_while_its_removal_waits_for_a_backup_stays(cluster):
    await cluster.put("/file", [MIB])
    server = cluster.servers[0]
    server.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    with cluster.master.pins.hold():
        removal = cluster.spawn(cluster.master.administration.removal.forget(server.server_id, is_forced=True))
        server.start()
        await cluster.step(2)
    with pytest.raises(Conflict, match="started again"):
        await removal


@detects(Removal.forget, "self._require_dead(server_id)", "pass")
@simulated("abcd")
async def test_a_server_that_returns_while_its_removal_waits_for_another_stays(cluster):
    await cluster.put("/file", [MIB])
    first, second = cluster.servers[:2]
    first.stop()
    second.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    with cluster.master.pins.hold():
        forget = cluster.master.administration.removal.forget
        removals = [cluster.spawn(forget(server.server_id, is_forced=True)) for server in (first, second)]
        second.start()
        await cluster.step(5)
    await removals[0]
    with pytest.raises(Conflict, match="started again"):
        await removals[1]


@detects(ServerAdministration.remove, "self._reports.sessions.pop(server.server_id, None)", "pass")
@simulated("abc")
async def test_a_server_that_returns_during_its_removal_reports_its_replicas_again(cluster):
    (handle,) = await cluster.put("/file", [MIB])
    server, removal = cluster.servers[0], cluster.master.administration.removal
    server.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    cluster.paused.add("repair")

    async def forget(server_id, *, is_forced):
        server.start()
        await cluster.step(5)
        await removal._drop_replicas(server_id, is_forced=is_forced)
        raise Conflict("it started again")

    with patch.object(removal, "forget", forget), pytest.raises(Conflict):
        await cluster.ask(m.RemoveServer(server.name))
    await cluster.step(5)
    assert server.server_id in cluster.chunks.view(handle).servers


async def strand_tail(cluster):
    """Return an open tail whose servers are all dead."""
    handle = await cluster.clients.append("/log", MIB // 2)
    for server in tail_holders(cluster, handle):
        server.stop()
    await cluster.step(cluster.config.dead_after_s + 2)
    return handle


@detects(Pins.giving_up.__wrapped__, "if self.has_holds", "if False")
@simulated("abcdef")
async def test_a_backup_records_a_tail_that_is_discarded_while_it_is_written(cluster):
    handle = await strand_tail(cluster)
    for server in cluster.servers:
        server.hangs_until_s = cluster.now + 8  # delays the backup
    taking = cluster.spawn(backup(cluster))
    await cluster.step(0.5)
    discard = m.EndTail("/log", gives_up=True, is_forced=True)
    while cluster.parts.tails.all():
        with contextlib.suppress(Overloaded):  # a client retries
            await cluster.ask(discard)
        await cluster.step(1)
    assert cluster.parts.kept_copies.may_be_lost(handle)
    await taking


@detects(Pins.giving_up.__wrapped__, "+= self.has_holds", "+= 0")
@simulated("abcdef")
async def test_a_backup_that_begins_during_a_discard_is_refused(cluster):
    await strand_tail(cluster)
    for server in cluster.servers:
        server.hangs_until_s = cluster.now + 2
    with cluster.master.pins.giving_up():
        taking = cluster.spawn(cluster.master.backups._store())
        await cluster.step(0.5)
    with pytest.raises(DfsError, match="lost or discarded"):
        await taking


@detects(Pins.record_change, "if self._holds_ms and", "if False and")
@simulated("abc")
async def test_a_backup_is_repeated_if_a_chunk_is_deleted_and_lost_within_one_commit(cluster):
    (handle,) = await cluster.put("/file", [MIB], 1)
    (holder,), write_checkpoint = cluster.holders(handle), cluster.master.backups._log.write_checkpoint

    async def write_slowly(timeout_s):
        checkpoint = await write_checkpoint(timeout_s)
        if handle in cluster.chunks:
            await delete(cluster, "/file")
            await cluster.master.reports.correct(holder.server_id, [ReplicaChange(handle, False)])
        return checkpoint

    with patch.object(cluster.master.backups._log, "write_checkpoint", write_slowly), contextlib.suppress(DfsError):
        await backup(cluster)
    newest = cluster.parts.backups.newest or await backup(cluster)
    assert handle not in cluster.checkpoints[newest.size, newest.crc].parts.chunks


@detects(allocation_times, "*map(allocated_ms, kept.lost)", "0")
@simulated("abc")
async def test_a_backup_pins_a_chunk_that_is_lost_and_deleted_while_its_checkpoint_is_written(cluster):
    (handle,) = await cluster.put("/file", [MIB], 1)
    (holder,), write_checkpoint = cluster.holders(handle), cluster.master.backups._log.write_checkpoint

    async def write_slowly(timeout_s):
        checkpoint = await write_checkpoint(timeout_s)
        holder.lose(handle)
        await cluster.step(2)
        await delete(cluster, "/file")
        return checkpoint

    with patch.object(cluster.master.backups._log, "write_checkpoint", write_slowly):
        await backup(cluster)
    assert cluster.parts.backups.pin.covers(handle, cluster.parts.clock_ms)


@detects(Reports.record_change, " or allocated_ms(chunk.handle) <= self._registered_ms", "")
@simulated("abc")
async def test_a_loss_during_a_restart_is_found_if_its_chunk_is_committed_just_afterwards(cluster):
    await cluster.step(5)
    writer, server = cluster.spawn(cluster.clients.put("/file", [MIB], 3, 0.3)), cluster.servers[0]
    await wait_until(cluster, lambda: server.replicas)
    (handle,) = server.replicas
    server.stop()
    server.lose(handle)
    server.start()
    await cluster.step(0.25)
    await cluster.master.reports.compare_next()
    await writer
    await cluster.settle(lambda: len(cluster.holders(handle)) < 3)


@detects(Reports.record_change, "if isinstance(command, CommitTail) else", "if False else")
@simulated("abc")
async def test_a_loss_during_a_restart_is_found_if_its_tail_is_sealed_just_afterwards(cluster):
    await cluster.step(5)
    handle, server = await cluster.clients.append("/log", MIB // 2), cluster.servers[0]

    async def restart_without_disk(request):
        if isinstance(request, m.PublishTail):
            await cluster.step(0.01)
            if handle in server.replicas:
                server.stop()
                server.lose(handle)
                server.start()
            await cluster.step(0.25)  # a server registers within 0.2 s
            await cluster.master.reports.compare_next()

    cluster.after_request = restart_without_disk
    await cluster.ask(m.EndTail("/log"))
    assert len(cluster.chunks.view(handle).servers) == 3
    await cluster.settle(lambda: len(cluster.holders(handle)) < 3)


@detects(Reports.record_change, " or allocated_ms(chunk.handle) <= self._registered_ms", "")
@simulated("abc")
async def test_a_loss_is_found_if_its_chunk_is_committed_after_a_restore(cluster):
    await cluster.put("/file", [MIB])
    older = await backup(cluster)
    writer = cluster.spawn(cluster.clients.put("/slow", [MIB], 3, 15))
    await cluster.step(2)
    handle = next(it for it in cluster.servers[0].replicas if it not in cluster.chunks)
    cluster.servers[0].lose(handle)
    await cluster.step(2)
    await cluster.recovery.restore(older)
    await writer
    assert handle in cluster.chunks
    await cluster.settle(lambda: len(cluster.holders(handle)) < 3)


# --- the deletion queue of a chunk server


async def trim_with_hanging_keeper(cluster):
    """Return a chunk, the server that has begun to delete it, and the server that has yet to verify its replica."""
    (handle,) = await cluster.put("/file", [MIB], 2)
    await cluster.change(m.SetReplication, "/file", 1)
    await wait_until(cluster, lambda: len(cluster.chunks.view(handle).servers) == 1)
    keeper = cluster.server_of(cluster.chunks.view(handle).servers[0])
    (surplus,) = set(cluster.holders(handle)) - {keeper}
    keeper.hangs_until_s = cluster.now + 100
    await wait_until(cluster, lambda: handle in surplus.doomed)
    await cluster.step(0.1)
    return handle, surplus, keeper


@detects(DeletionOrders._checked_batch, "is_safe() and", "(is_safe() or True) and")
@simulated("ab")
async def test_a_replica_stays_while_its_keeper_does_not_answer(cluster):
    handle, surplus, _ = await trim_with_hanging_keeper(cluster)
    await cluster.step(15)
    assert handle in surplus.replicas


@detects(DeletionOrders._checked_batch, " and handle in self._checked", "")
@simulated("ab")
async def test_a_new_leader_cancels_a_deletion_that_waits_for_its_keeper(cluster):
    _, _, keeper = await trim_with_hanging_keeper(cluster)
    await cluster.change(m.SetReplication, "/file", 2)
    cluster.elect()
    await cluster.step(4)
    keeper.hangs_until_s = 0
    await cluster.step(3)
    assert not cluster.events["replica deleted"]


@pytest.mark.full
@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_fault_is_detected_when_it_is_put_back(mutation):
    mutation.check_detected()
