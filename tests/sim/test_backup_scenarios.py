"""Every file of the newest backup survives the loss of all masters, in a simulated cluster.

Each `detects` names a mutation of the leader, and the last test checks that the decorated test fails under it.
"""

import pytest

from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.deletion.pins import Pins
from dfs.master.healing.reports import Reports
from dfs.master.servers.chunk_report import classify
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import simulated, wait_for_leader
from tests.support.sim.source_mutations import Mutations

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Every file of the newest backup can be restored")]

MUTATIONS = Mutations()
detects = MUTATIONS.detects


async def take_backup(cluster):
    return (await cluster.ask(m.TakeBackup())).status


def unreadable(cluster, handles):
    """Return the chunks of which the chunk map lists no replica that exists."""
    views = {it: cluster.chunks.view(it) for it in handles}
    return [
        handle
        for handle, view in views.items()
        if view is None or not any(it.server_id in view.servers for it in cluster.holders(handle))
    ]


@detects(BackupCoordinator._reason, 'Reason("first backup", is_urgent=True)', "None")
@detects(BackupCoordinator._reason, 'Reason("backup_interval has passed", is_urgent=True)', "None")
@detects(BackupCoordinator._discard_surplus, "if backups:", "if False:")
@simulated("abc", backup_interval_s=3.0)
async def test_backups_are_automatic_and_replace_the_older_ones(cluster):
    await cluster.change(m.MakeDirectory, "/directory")
    await cluster.settle(lambda: not cluster.recovery.stored_backups())
    (first,) = cluster.recovery.stored_backups()
    await cluster.settle(lambda: first in cluster.recovery.stored_backups())
    assert cluster.parts.backups.newest in cluster.recovery.stored_backups()


@detects(Pins.covers, "pin.covers(handle, released_ms)", "False")
@detects(Pins.covers, "pin.covers(handle, released_ms)", "True")
@detects(classify, "allocated_ms(replica.handle) < began_ms", "False")
@simulated("abcd")
async def test_deleted_and_replaced_files_survive_the_loss_of_all_masters_and_a_server(cluster):
    """The pinned chunks are smaller than a backup, so the leader takes no early backup to free them."""
    handles = [(await cluster.put(path, [10]))[0] for path in ("/unchanged", "/deleted", "/replaced")]
    handles += [await cluster.clients.append(path, 10) for path in ("/open log", "/deleted log")]
    backup = await take_backup(cluster)
    await cluster.step()
    (short_lived,), (newer,) = await cluster.put("/short-lived", [MIB]), await cluster.put("/replaced", [MIB])
    await cluster.ask(m.EndTail("/deleted log"))
    for path in ("/deleted", "/deleted log", "/short-lived"):
        await cluster.change(m.Delete, path, skip_trash=True)
    await cluster.settle(lambda: cluster.holders(short_lived))
    assert cluster.parts.backups.newest == backup.newest

    next(it for it in cluster.servers if it.name in backup.servers).destroy()
    strays = cluster.holders(newer)
    await cluster.recovery.restore(backup.newest)
    await cluster.step(2 * cluster.config.dead_after_s)
    for path in ("/open log", "/deleted log"):
        await cluster.ask(m.EndTail(path))
    await cluster.step(2 * cluster.config.orphan_grace_s)
    assert not unreadable(cluster, handles)
    assert [cluster.chunks.view(it).length for it in handles] == [10] * 5
    assert cluster.holders(newer) == strays
    assert (await cluster.ask(m.GetClusterStatus())).stray_count == len(strays)
    assert (await take_backup(cluster)).servers == tuple(it.name for it in cluster.responsive())


@detects(Reports.report, "await self.correct(message.server_id, changes)", "pass")
@simulated("abcd")
async def test_restore_finds_replicas_that_moved_after_the_backup(cluster):
    handles = await cluster.put("/moved", [MIB] * 40, 1)
    backup = await take_backup(cluster)
    (drained,) = (it for it in cluster.servers if it.name not in backup.servers)
    moved = list(drained.replicas)
    assert moved
    await cluster.ask(m.DecommissionServer(drained.name))
    await cluster.settle(lambda: [it for it in moved if cluster.holders(it) == [drained]])
    await cluster.step(3)  # so that no heartbeat reports the copies to the restored masters
    drained.destroy()
    await cluster.recovery.restore(backup.newest)
    assert set(unreadable(cluster, handles)) == set(moved)
    await cluster.settle(lambda: unreadable(cluster, handles))


@detects(*REGRESSIONS["a pin omits its newest chunk"])
@simulated("abc")
async def test_a_backup_pins_the_last_chunk_that_was_written_before_it(cluster):
    (handle,) = await cluster.put("/file", [10])
    await take_backup(cluster)
    await cluster.change(m.Delete, "/file", skip_trash=True)
    await cluster.step(3 * cluster.config.garbage_grace_s)
    assert len(cluster.holders(handle)) == 3


@detects(*REGRESSIONS["the backup of another incarnation is obsolete"])
@simulated("abc")
async def test_a_new_backup_does_not_replace_that_of_a_lost_state(cluster):
    await cluster.put("/file", [10])
    lost = (await take_backup(cluster)).newest
    await cluster.recovery.start_empty()
    await wait_for_leader(cluster)
    await cluster.step(5)
    await cluster.ask(m.AcceptRollback())
    await cluster.put("/new", [10])
    await take_backup(cluster)
    await cluster.step(5)
    assert lost in cluster.recovery.stored_backups()


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_mutation_is_detected(mutation):
    mutation.check_detected()
