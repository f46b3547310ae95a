"""Data keeps or regains its promised protection, and the status says `healthy` only then."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dfs.admin.local.health import pending_healing
from dfs.errors import Conflict
from dfs.health.codes import Code, Effect
from dfs.health.diagnosis import diagnose
from dfs.health.fsck import classify_chunk
from dfs.health.observation import Observation
from dfs.health.survival import reported_layout
from dfs.master.compaction.compactor import SALVAGE_RETRY_S, Compactor
from dfs.master.erasure.plan import Job, PlannedGroup
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.state import file_extents
from dfs.master.state.commands import HoldFile
from dfs.net import messages as m
from dfs.rules.ids import id_text
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.disk import BLOCKS
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import convert, homes_of, put_cold, simulated, wait_until
from tests.support.sim.cluster.servers import SimServer
from tests.support.sim.source_mutations import Mutations

MUTATIONS = Mutations()
detects = MUTATIONS.detects
pytestmark = [pytest.mark.long, pytest.mark.guarantee("Healthy means protected")]


def codes(cluster, effect=Effect.DEGRADED):
    cluster.oracle.protection.check_verdict()
    findings = diagnose(Observation(cluster=cluster.master.cluster_status.current())).findings
    return {it.code for it in findings if it.effect is effect and it.topic != "quorum"}


def handles_of(cluster, path):
    return [extent.handle for _, extent in file_extents.extents_in(cluster.chunks, cluster.parts.find(path))]


def tolerances(cluster, handles):
    def running(handle):
        return [it for it in cluster.holders(handle) if it.is_up]

    return {tuple(cluster.oracle.protection.tolerance(cluster.chunks, it, running)) for it in handles}


def stored_count(cluster, group):
    return sum(it.is_up for handle in group.members for it in cluster.holders(handle))


@simulated("aabbcc")
async def test_lost_members_are_replicated_until_their_machine_is_replaced(cluster):
    group = await convert(cluster, "4+2", 4)
    lost = cluster.servers[4:]
    for server in lost:
        server.destroy()
    await cluster.step(cluster.config.repair_after_s - 1)
    assert stored_count(cluster, group) == 4, "a restart of the machine must not cause copies"
    await cluster.settle(lambda: tolerances(cluster, group.data) != {(2, 1)})
    await cluster.step(10)
    assert stored_count(cluster, group) == 10
    assert (codes(cluster), Code.GROUPS_REPLICATED in codes(cluster, Effect.NOTE)) == ({Code.SERVER_DEAD}, True)
    for server in lost:
        cluster.add_server(server.rack, server.number)
    await cluster.settle(lambda: stored_count(cluster, group) != 6 or codes(cluster))
    assert tolerances(cluster, group.data) == {(2, 1)}


@pytest.mark.parametrize("late_task", ["groups", "repair"])
def test_a_cluster_is_not_settled_before_its_groups_are_repaired(late_task):
    async def scenario(cluster):
        group, lost = await convert(cluster, "4+2", 4), cluster.servers[0]

        def is_settled():
            return pending_healing(cluster.master.cluster_status.current(), {lost.name}) is None

        cluster.paused.add(late_task)
        lost.destroy()
        for _ in range(round(cluster.config.dead_after_s) + 5):
            await cluster.step()
            assert not is_settled()
        cluster.paused.clear()
        await wait_until(cluster, is_settled)
        assert tolerances(cluster, group.data) == {(2, 1)}

    SimCluster("aabbcc").run(scenario)


@simulated("aabbcc")
async def test_extra_replicas_leave_the_last_free_space_to_users(cluster):
    group = await convert(cluster, "4+2", 4)
    for server in cluster.servers:
        server.capacity = server.used + 2 * MIB + MIB // 2
    cluster.servers[5].stop()
    await cluster.step(40)
    assert stored_count(cluster, group) == 5
    assert Code.GROUPS_DEGRADED in codes(cluster)


@simulated("aabbcc")
async def test_a_rack_with_three_members_is_degraded_until_one_has_a_replica_elsewhere(cluster):
    group = await convert(cluster, "4+2", 4)
    old, seen = cluster.servers[5], set()
    old.destroy()
    cluster.add_server("a")
    await cluster.step(5)
    await cluster.ask(m.RemoveServer(id_text(old.server_id)))
    await wait_until(cluster, lambda: seen.update(found := codes(cluster)) or not found)
    assert Code.GROUPS_MISPLACED in seen
    await cluster.step(30)
    assert (tolerances(cluster, group.data), stored_count(cluster, group)) == ({(2, 1)}, 7)
    cluster.add_server("c")
    await cluster.settle(lambda: stored_count(cluster, group) != 6)
    assert tolerances(cluster, group.data) == {(2, 1)}


@simulated("aabbcc")
async def test_compaction_keeps_the_code_of_a_file_with_one_replica(cluster):
    await convert(cluster, "4+2", 4)
    (old,) = handles_of(cluster, "/cold/0")
    await cluster.change(m.SetReplication, "/cold/0", 1)
    next(it for it in cluster.servers if it not in cluster.holders(old)).stop()  # so no full group can be formed
    await cluster.step(6)
    await cluster.change(m.Truncate, "/cold/0", MIB // 3)
    await wait_until(cluster, lambda: handles_of(cluster, "/cold/0") != [old])
    for _ in range(30):
        assert min(tolerances(cluster, handles_of(cluster, "/cold/0"))) >= (2, 1)
        await cluster.step()


@simulated("aabbcc", compaction=False)
async def test_one_bad_block_beside_two_lost_members_loses_only_that_stripe(cluster):
    group = await convert(cluster, "4+2", 4)
    homes, paths = homes_of(cluster, group), {handles_of(cluster, f"/cold/{it}")[0]: f"/cold/{it}" for it in range(4)}
    homes[0].corrupt(group.data[0], BLOCKS[1])
    for index in (1, 4):
        homes[index].lose(group.members[index])
    await cluster.settle(lambda: [it for it in group.data[:2] if len(handles_of(cluster, paths[it])) != 3])
    for handle in group.data[:2]:
        before, lost, after = handles_of(cluster, paths[handle])
        assert lost == handle
        assert min(tolerances(cluster, (before, after))) >= (2, 1)
        await cluster.change(m.Truncate, paths[handle], MIB // 3)
    await cluster.settle(lambda: codes(cluster) or cluster.chunks.groups.get(group.id))


@simulated("aabb")
async def test_blocks_are_saved_without_servers_for_a_group_and_despite_a_hold(cluster):
    group = await convert(cluster, "2+2", 2)
    paths, homes = ["/cold/0", "/cold/1"], homes_of(cluster, group)
    for path in paths:
        await cluster.change(m.SetReplication, path, 2)
        file, until_ms = cluster.parts.find(path), cluster.parts.clock_ms + 3_600_000
        await cluster.master.leadership.propose_or_raise(HoldFile(file.inode, file.version, until_ms))
    homes[0].corrupt(group.data[0], BLOCKS[1])
    homes[1].destroy()
    homes[2].destroy()
    await wait_until(cluster, lambda: all(len(handles_of(cluster, it)) == 3 for it in paths))
    assert all(len(cluster.holders(handles_of(cluster, it)[0])) == 2 for it in paths)


@simulated("aabbcc", garbage_grace_s=600.0)
async def test_conversion_does_not_fill_a_nearly_full_cluster(cluster):
    handles = [(await cluster.put(f"/cold/{number}", [MIB]))[0] for number in range(64)]
    for server in cluster.servers:
        server.capacity = server.used + 5 * MIB
    await cluster.step(3)
    await cluster.change(m.SetErasure, "/cold", "4+2", 0)

    def is_converted():
        assert min(it.capacity - it.used for it in cluster.servers) >= MIB - 1024  # parity is slightly longer
        return all(map(cluster.chunks.group_of, handles))

    await wait_until(cluster, is_converted)
    await cluster.step(20)
    status = await cluster.ask(m.GetClusterStatus())
    surplus_size = sum(it.surplus_size for it in status.servers)
    assert status.space.chunk_stored_size + surplus_size == sum(it.used for it in cluster.servers)
    assert all(it.surplus_size <= it.free for it in status.servers)


@simulated("aabbcc")
async def test_conversion_that_saves_nothing_stops_at_the_watermark(cluster):
    for number in range(48):
        await cluster.put(f"/cold/{number}", [MIB], 1)
    for server in cluster.servers:
        server.capacity = server.used + 4 * MIB
    await cluster.step(3)
    await cluster.change(m.SetErasure, "/cold", "4+2", 0)
    await cluster.step(60)
    assert len(cluster.chunks.groups)
    assert min(it.capacity - it.used for it in cluster.servers) >= MIB


@simulated("aab")
async def test_replicas_in_one_of_two_racks_are_degraded(cluster):
    cluster.servers[2].capacity = MIB // 2
    await cluster.step(2)
    await cluster.put("/f", [MIB], 2)
    assert codes(cluster) == {Code.CHUNKS_SINGLE_RACK}
    cluster.servers[2].capacity = 64 * MIB
    await cluster.settle(lambda: codes(cluster))


@simulated("abc")
async def test_a_short_chain_is_degraded_and_replaced_although_its_file_keeps_growing(cluster):
    cluster.servers[2].stop()
    await cluster.step(6)
    handle = await cluster.clients.append("/log", 100)
    cluster.servers[2].start()
    await cluster.step(3)
    assert codes(cluster) == {Code.TAILS_UNDER_REPLICATED}
    while cluster.parts.tails.of_handle(handle):
        assert cluster.now < 60
        cluster.spawn(cluster.clients.append("/log", 100))
        await cluster.step()
    await cluster.settle(lambda: codes(cluster))
    assert len(cluster.holders(handle)) == 3


@detects(*REGRESSIONS["the status ignores the racks of tails"])
@simulated("aaab")
async def test_a_chain_in_one_rack_is_degraded(cluster):
    cluster.servers[3].stop()
    await cluster.step(6)
    await cluster.clients.append("/log", 100)
    cluster.servers[3].start()
    await cluster.step(3)
    assert codes(cluster) == {Code.TAILS_UNDER_REPLICATED}


@simulated("abc")
async def test_a_server_that_restarts_without_a_replica_is_never_healthy(cluster):
    (handle,), server = await cluster.put("/f", [MIB]), cluster.servers[0]
    await cluster.step(2)
    server.stop()
    server.lose(handle)
    server.start()
    await wait_until(cluster, lambda: Code.REPLICAS_UNCHECKED in codes(cluster))
    await wait_until(cluster, lambda: not codes(cluster))
    assert handle in server.replicas


@simulated("abc")
async def test_a_single_copy_is_named_but_healthy(cluster):
    await cluster.put("/f", [MIB], 1)
    assert (codes(cluster), codes(cluster, Effect.NOTE)) == (set(), {Code.CHUNKS_WITHOUT_REDUNDANCY})


@simulated("abcde")
async def test_a_server_without_a_codec_is_reported_and_gets_no_member(cluster):
    broken, heartbeat = cluster.servers[0], SimServer._ask_leader

    def ask(server, request):
        if server is broken and isinstance(request, m.Heartbeat):
            request = replace(request, codec_error="no pyeclib")
        return heartbeat(server, request)

    with patch.object(SimServer, "_ask_leader", ask):
        await cluster.step(2)
        handles = await put_cold(cluster, "2+2", 8)
        await cluster.settle(lambda: not all(map(cluster.chunks.group_of, handles)))
        assert codes(cluster) == {Code.CODEC_UNUSABLE}
        assert all(broken not in homes_of(cluster, it) for it in cluster.chunks.groups)


@simulated("aabb")
async def test_a_salvage_without_servers_is_reported(cluster):
    group = await convert(cluster, "2+2", 2)
    for number in range(2):
        await cluster.change(m.SetReplication, f"/cold/{number}", 1)
    homes = homes_of(cluster, group)
    homes[0].corrupt(group.data[0], BLOCKS[1])
    homes[1].destroy()
    homes[2].destroy()
    await wait_until(cluster, lambda: "cannot be saved" in cluster.master.cluster_status.current().compaction.error)


@simulated("abc")
async def test_a_blocked_salvage_stays_reported_and_resumes_on_an_idle_cluster(cluster):
    def error():
        return cluster.master.cluster_status.current().compaction.error

    (handle,) = await cluster.put("/f", [MIB])
    await cluster.put("/other", [MIB])
    await cluster.step(5)
    await cluster.ask(m.SetMaintenance("c1", 3 * SALVAGE_RETRY_S))
    for server in cluster.servers:
        server.corrupt(handle, BLOCKS[1])
        server.verify(handle)
    with patch("dfs.master.compaction.compactor.log") as log:
        await wait_until(cluster, lambda: "cannot be saved" in error())
        assert (await cluster.ask(m.Compact("/", b"r" * 16, is_repack=True))).is_done
        assert "cannot be saved" in error()
        with patch.object(Compactor, "_pass", autospec=True, side_effect=Compactor._pass) as passes:
            await cluster.step(2 * SALVAGE_RETRY_S)
    assert 1 <= passes.call_count <= 3
    assert [call.args for call in log.warning.call_args_list] == [("salvage_blocked",)]
    await cluster.step(2 * SALVAGE_RETRY_S + 5)
    assert (len(handles_of(cluster, "/f")), error()) == (3, "")


@simulated("aabbcc")
async def test_a_chunk_that_is_deleted_during_its_regrouping_ends_the_job_cleanly(cluster):
    group = await convert(cluster, "4+2", 4)
    new = await cluster.put("/cold/new", [MIB])
    builder, views = cluster.master.erasure.builder, (b"?" * 16, *new, *group.data[:2])
    job = Job((PlannedGroup(group.code, views),), (group.id,))
    with pytest.raises(Conflict, match="was deleted"):
        builder._check_protection(job, [[it.server_id for it in cluster.servers]])


@simulated("ab", garbage_grace_s=600.0)
async def test_balancing_does_not_move_a_chunk_onto_its_surplus_replica(cluster):
    """That replica may be on a draining disk, which would evict it again."""
    handles = await cluster.put("/f", [MIB] * 8, 2)
    await cluster.change(m.SetReplication, "/f", 1)
    await wait_until(cluster, lambda: all(len(cluster.chunks.view(it).servers) == 1 for it in handles))
    trim_count, fullest = (
        cluster.commands["TrimReplicas"],
        cluster.server_of(cluster.chunks.view(handles[0]).servers[0]),
    )
    fullest.capacity = 2 * fullest.used
    await cluster.step(2)
    await cluster.ask(m.BalanceServers("start", 0.05))
    await cluster.step(20)
    assert cluster.commands["TrimReplicas"] == trim_count


@simulated("abc", dead_after_s=60.0)
async def test_the_replicas_of_a_wiped_server_do_not_count_for_a_new_leader(cluster):
    await cluster.put("/f", [MIB])
    cluster.paused.add("repair")
    cluster.servers[0].destroy()
    cluster.add_server("a", 1)
    cluster.elect()
    await cluster.step(5)
    assert codes(cluster) == {Code.CHUNKS_UNDER_REPLICATED}
    page, status = await cluster.ask(m.SurveyFiles("/", "", 0, 100)), cluster.master.cluster_status.current()
    verdict = classify_chunk(page.chunks[0], page.servers, {}, reported_layout(status))
    assert (verdict.good_count, verdict.is_healthy) == (2, False)


@simulated("aabbcc", dead_after_s=60.0)
async def test_a_new_leader_sends_no_decoder_to_a_wiped_server(cluster):
    group = await convert(cluster, "4+2", 4)
    cluster.paused.add("repair")
    wiped = homes_of(cluster, group)[0]
    wiped.destroy()
    cluster.add_server(wiped.rack, wiped.number)
    cluster.elect()
    await cluster.step(5)
    locations = GroupLocations(cluster.parts, cluster.master.view, cluster.master.clock.monotonic())
    assert not locations.member(group.data[0], cluster.chunks.view(group.data[0]), b"").fallbacks


@simulated("abc")
async def test_a_server_that_must_register_again_is_unchecked(cluster):
    await cluster.put("/f", [MIB])
    await cluster.step(3)
    assert not codes(cluster)
    del cluster.master.reports.sessions[cluster.servers[0].server_id]  # as after a restart during a trim
    assert codes(cluster) == {Code.REPLICAS_UNCHECKED}


@simulated("abcdef")
async def test_a_disk_drains_while_a_leaving_server_offers_the_same_chunk(cluster):
    (handle,) = await cluster.put("/f", [MIB])
    leaving, draining, _ = cluster.holders(handle)
    await cluster.ask(m.DecommissionServer(leaving.name))
    await cluster.settle(lambda: len(cluster.chunks.view(handle).servers) < 4)
    for server in cluster.servers:  # a trim that knows no source takes the new copy
        server.capacity = server.capacity if handle in server.replicas else 16 * MIB
    leaving.evicting = draining.evicting = (handle,)
    await cluster.step(6)
    assert draining.server_id not in cluster.chunks.view(handle).servers


@simulated("abc")
async def test_a_file_whose_path_in_a_snapshot_is_too_long_is_salvaged(cluster):
    path = (f"/{'x' * 200}" * 21)[:4090]
    (handle,) = await cluster.put("/f", [MIB])
    await cluster.change(m.MakeDirectory, path.rpartition("/")[0], True)
    await cluster.change(m.Rename, "/f", path)
    await cluster.change(m.CreateSnapshot, "/", "s")
    await cluster.change(m.Delete, path, skip_trash=True)
    await cluster.step(300)
    for server in cluster.servers:
        server.corrupt(handle, BLOCKS[1])
        server.verify(handle)
    await cluster.step(60)
    assert 0 < cluster.master.cluster_status.current().compaction.copied_size < MIB


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_fault_is_detected_when_it_is_put_back(mutation):
    mutation.check_detected()
