"""Masters that went back in time delete nothing, and ordinary events raise no alarm."""

from unittest.mock import patch

import pytest

from dfs.errors import NoQuorum
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.cluster_clock import ALONE_AFTER_S
from dfs.master.deletion.rollback import EPOCH_MIN_S
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import SetCalendar
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import (
    restart_masters,
    roll_back,
    rollback_status,
    simulated,
    step_wall_clock,
    stored_replicas,
    wait_for_leader,
    wait_until,
    wait_until_idle,
)
from tests.support.sim.source_mutations import Mutations

MUTATIONS = Mutations()
detects = MUTATIONS.detects
pytestmark = [pytest.mark.long, pytest.mark.guarantee("A rollback of the masters deletes nothing")]
without_backups = simulated("abc", backup_interval_s=0)  # a backup would pin the garbage, with or without a rollback

YEAR_S = 365 * 86_400


async def take_image(cluster):
    """Return an image of the masters from before /new was stored. The image knows of some garbage."""
    await cluster.put("/old", [MIB])
    await cluster.step(2)
    await cluster.change(m.Delete, "/old", skip_trash=True)
    image = cluster.replication.image()
    await cluster.put("/new", [MIB, MIB])
    await cluster.step(2.5)
    return image


async def outlast_orphan_grace(cluster):
    """Let uncommitted chunks become orphans, and have every server send a full report to a new leader."""
    await cluster.step(2 * cluster.config.orphan_grace_s)
    cluster.elect()
    await cluster.step(15)


@without_backups
async def test_nothing_is_deleted_until_the_rollback_is_accepted(cluster):
    image, before = await take_image(cluster), stored_replicas(cluster)
    assert list(map(len, before.values())) == [3, 3, 3]
    await roll_back(cluster, image)
    for _ in range(2):
        await outlast_orphan_grace(cluster)
    rollback = await rollback_status(cluster)
    assert rollback is not None
    assert stored_replicas(cluster) == before
    assert (await cluster.ask(m.AcceptRollback())).rollback == rollback
    await cluster.step(15)
    assert await rollback_status(cluster) is None
    assert [len(server.replicas) for server in cluster.servers] == [2, 2, 2], "the garbage goes, newer chunks stay"
    assert (await cluster.ask(m.AcceptRollback())).rollback is None


@without_backups
async def test_restoring_the_newer_state_ends_the_alarm(cluster):
    image, newer = await take_image(cluster), cluster.replication.image()
    await roll_back(cluster, image)
    await cluster.step(5)
    assert await rollback_status(cluster) is not None
    await roll_back(cluster, newer)
    await cluster.step(5)
    status = await cluster.ask(m.GetClusterStatus())
    assert (status.rollback, status.space.file_count, status.space.missing) == (None, 1, 0)


@without_backups
async def test_servers_that_were_down_reveal_a_rollback_after_many_new_entries(cluster):
    image, before = await take_image(cluster), stored_replicas(cluster)
    for server in cluster.servers:
        server.stop()
    await roll_back(cluster, image)
    assert (await cluster.ask(m.AcceptRollback())).was_unconfirmed
    for number in range(40):
        await cluster.change(m.MakeDirectory, f"/d{number}")
        await cluster.step()
    assert await rollback_status(cluster) is None
    for server in cluster.servers:
        server.start()
    await cluster.step(15)
    assert await rollback_status(cluster) is not None
    assert stored_replicas(cluster) == before


@detects(*REGRESSIONS["a new leader does not wait for every mark"])
@without_backups
async def test_new_leader_deletes_nothing_before_every_live_server_was_heard(cluster):
    await take_image(cluster)
    cluster.servers[2].stop()
    cluster.elect()
    await cluster.step(cluster.config.dead_after_s - 0.5)
    assert cluster.master.trust.current().is_unknown
    await cluster.step(2)
    assert cluster.master.trust.current().is_settled, "a dead server is not waited for"


@without_backups
async def test_leader_begins_a_new_epoch_when_a_server_stops_responding(cluster):
    """A leader that is resumed from a VM snapshot would otherwise count past the mark of that server."""
    running, _, stopped = cluster.servers
    await take_image(cluster)
    await cluster.step(EPOCH_MIN_S)
    stopped.stop()
    await cluster.step(6)
    assert running.disk.mark.epoch != stopped.disk.mark.epoch


@without_backups
async def test_elections_restarts_and_a_deposed_leader_raise_no_alarm(cluster):
    await take_image(cluster)
    deposed, log, server = cluster.master, cluster.leader.log, cluster.servers[0]
    log.is_partitioned = True
    with patch.object(log, "check_leadership"):  # it does not notice that it has lost the quorum
        cluster.replication.update()
    await wait_for_leader(cluster)
    server.start()  # so that it looks for the leader again
    await wait_until(cluster, lambda: server.disk.mark not in deposed.state.parts.history)
    log.soon(1, log.check_leadership)
    with pytest.raises(NoQuorum):
        await deposed.history.check(server.server_id, server.disk.mark)
    assert deposed.history.rollback is None
    log.is_partitioned = False
    cluster.replication.elect(log)
    await cluster.step(4)
    await restart_masters(cluster)
    await cluster.step(15)
    assert await rollback_status(cluster) is None
    assert len(server.replicas) == 2, "garbage is collected"
    await wait_until_idle(cluster)
    count = cluster.commands.total()
    await cluster.step(5)
    assert cluster.commands.total() == count, "an idle cluster adds no marks"


@without_backups
async def test_import_raises_no_alarm_and_keeps_newer_chunks(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(2)
    export = await cluster.recovery.export()
    await cluster.put("/new", [MIB, MIB])
    await cluster.step(2.5)
    before = stored_replicas(cluster)
    await cluster.recovery.import_export(export)
    for _ in range(2):
        await outlast_orphan_grace(cluster)
    assert await rollback_status(cluster) is None
    assert stored_replicas(cluster) == before


@without_backups
async def test_history_and_rollback_survive_an_export(cluster):
    await roll_back(cluster, await take_image(cluster))
    await cluster.step(3)
    copy = MasterState()
    copy.load(import_pieces(export_lines(cluster.master.state.dump(), cluster="test", log_index=1)))
    assert copy.parts.history.rollback is not None
    assert copy.parts.history.last is not None
    assert list(copy.parts.history.rows()) == list(cluster.parts.history.rows())


# --- `dfs admin reset-time`


async def put_in_the_future(cluster):
    """Step the clocks a year ahead and back, so that the chunk servers hold history marks from the future."""
    await cluster.put("/old", [MIB])
    await cluster.step(ALONE_AFTER_S + 1)
    step_wall_clock(cluster, YEAR_S)
    await wait_until(cluster, lambda: cluster.master.clock.wall_ms() == cluster.clock.wall_ms())
    await cluster.put("/future", [MIB])
    await cluster.step(2.5)
    step_wall_clock(cluster, -YEAR_S)
    await wait_until(cluster, lambda: cluster.master.clock.wall_ms() == cluster.clock.wall_ms())


async def reset_time(cluster):
    await cluster.master.leadership.propose_or_raise(SetCalendar(cluster.clock.wall_ms()))
    assert cluster.master.state.clock_offset_ms
    await cluster.step(2.5)


@without_backups
async def test_only_a_real_rollback_is_detected_after_a_reset(cluster):
    await put_in_the_future(cluster)
    await reset_time(cluster)
    image = cluster.replication.image()
    await cluster.put("/new", [MIB])
    await cluster.step(2.5)
    await restart_masters(cluster)
    await cluster.step(5)
    assert await rollback_status(cluster) is None
    await roll_back(cluster, image)
    await cluster.step(5)
    assert await rollback_status(cluster) is not None


@pytest.mark.parametrize("has_offset", [True, False])
def test_import_keeps_the_chunks_of_the_lost_state(*, has_offset):
    """An export without the offset starts before the marks of the lost state, which looks like a rollback."""

    async def scenario(cluster):
        await put_in_the_future(cluster)
        export = cluster.replication.image()
        await reset_time(cluster)
        if has_offset:
            export = cluster.replication.image()
        await cluster.step(30)
        await cluster.put("/new", [MIB])
        await cluster.step(2.5)
        before = stored_replicas(cluster)
        await cluster.recovery.import_export(export)
        for _ in range(2):
            await outlast_orphan_grace(cluster)
        assert (await rollback_status(cluster) is None) == has_offset
        assert stored_replicas(cluster) == before

    without_backups(scenario)()


@without_backups
async def test_resumed_masters_that_reconnect_do_not_count_up_to_the_lost_mark(cluster):
    await cluster.put("/old", [MIB])
    await wait_until_idle(cluster)
    image = cluster.replication.image()
    await cluster.change(m.MakeDirectory, "/lost")
    await cluster.step(30)
    for server in cluster.servers:
        server.cut_s = cluster.now + 1.5
    for node in cluster.masters:
        node.master.state.load(image.pieces)
    cluster.master.history._has_changed = False  # as in the memory image
    cluster.replication.start_count += 1
    await cluster.step(10)
    assert await rollback_status(cluster) is not None


@without_backups
async def test_the_first_change_after_a_restart_is_covered_by_a_mark(cluster):
    await cluster.put("/old", [MIB])
    await cluster.step(3)
    image = cluster.replication.image()
    cluster.paused.add("history")  # its next run may be a whole interval away
    await restart_masters(cluster)
    await cluster.change(m.MakeDirectory, "/lost")
    await cluster.step(0.2)
    assert any(server.disk.mark not in image.parts.history for server in cluster.servers)
    cluster.paused.clear()


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_fault_is_detected_when_it_is_put_back(mutation):
    mutation.check_detected()
