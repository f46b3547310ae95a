"""After a rollback, a restore or an import, the leader of a simulated cluster keeps what a newer state needs.

Each `detects` names a mutation of the leader, and the last test checks that the decorated test fails under it.
"""

import pytest

from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.pins import Pins
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.servers.chunk_report import classify
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.scenarios import homes_of, simulated, unguarded
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()
detects = MUTATIONS.detects


async def status(cluster):
    return await cluster.ask(m.GetClusterStatus())


def replica_counts(cluster, handles):
    return [len(cluster.holders(it)) for it in handles]


@pytest.mark.guarantee("A rollback of the masters deletes nothing")
@detects(RollbackGuard._is_lost, "return mark not in history", "return False")
@detects(RollbackGuard.accept, "await self._leadership.propose_or_raise(ClearRollback())", "pass")
@detects(classify, "return Verdict.FOREIGN", "return Verdict.ORPHAN")
@simulated("abc")
async def test_rollback_suspends_deletions_until_it_is_accepted(cluster):
    (old,) = await cluster.put("/old", [MIB])
    await cluster.step(3)
    snapshot = cluster.replication.image()
    cluster.elect()
    await cluster.step(3)
    (new,) = await cluster.put("/new", [MIB])
    await cluster.step(3)
    await cluster.recovery.roll_back(snapshot)
    await cluster.step(5)
    with unguarded():
        await cluster.change(m.Delete, "/old", skip_trash=True)
    await cluster.step(2 * cluster.config.garbage_grace_s)
    assert (await status(cluster)).rollback is not None
    assert replica_counts(cluster, [old, new]) == [3, 3]
    await cluster.ask(m.AcceptRollback())
    assert (await status(cluster)).rollback is None
    await cluster.settle(lambda: cluster.holders(old))
    cluster.elect()  # only a full report finds an orphan
    await cluster.step(10)
    assert replica_counts(cluster, [new]) == [3]


@pytest.mark.guarantee("A newer copy stays restorable")
@detects(NewerCopies.ask_masters, "if isinstance(reply, m.ListNewerCopiesReply):", "if False:")
@detects(Pins.is_earlier, "self._trust.current().is_replaceable", "False")
@simulated("abc")
async def test_restore_of_an_older_backup_can_be_undone(cluster):
    handles = await cluster.put("/old", [MIB])
    backup = (await cluster.ask(m.TakeBackup())).status.newest
    await cluster.step(2)
    handles += await cluster.put("/new", [MIB])
    await cluster.step(2)
    newer = cluster.replication.image()
    await cluster.recovery.restore(backup, keeps_old=True)
    await cluster.step(5)
    await cluster.change(m.Delete, "/old", skip_trash=True)
    await cluster.step(3)
    await cluster.ask(m.TakeBackup())  # the restored backup no longer pins /old
    await cluster.step(3 * cluster.config.garbage_grace_s)
    assert len((await status(cluster)).backup.newer_copies) == 1
    await cluster.recovery.import_export(newer)
    await cluster.step(5)
    assert replica_counts(cluster, handles) == [3, 3]
    assert [len(cluster.chunks.view(it).servers) for it in handles] == [3, 3]


@pytest.mark.guarantee("A newer copy stays restorable")
@detects(classify, "allocated_ms(replica.handle) < began_ms", "False")
@simulated("aabbcc")
async def test_import_from_before_erasure_coding_keeps_the_parity_for_the_backup(cluster):
    """Both copies of the metadata have the same files, but only the backup can decode the chunk of a lost server."""
    handles = await cluster.put("/cold/file", [MIB] * 4)
    export = await cluster.recovery.export()
    await cluster.change(m.SetErasure, "/cold", "4+2", 0)
    await cluster.settle(lambda: replica_counts(cluster, handles) != [1] * 4)
    group, backup = cluster.chunks.group_of(handles[0]), cluster.parts.backups.newest
    lost = homes_of(cluster, group)[0]
    lost.destroy()
    cluster.add_server(lost.rack, lost.number)
    await cluster.recovery.import_export(export)
    await cluster.settle(lambda: replica_counts(cluster, group.data) != [0, 3, 3, 3])
    await cluster.ask(m.AcceptRollback())
    await cluster.step(2 * cluster.config.orphan_grace_s)
    cluster.elect()  # only a full report finds an orphan
    await cluster.step(10)
    assert (await status(cluster)).stray_count == len(group.parity)
    await cluster.recovery.restore(backup)
    await cluster.settle(lambda: not cluster.holders(group.data[0]))


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_mutation_is_detected(mutation):
    mutation.check_detected()
