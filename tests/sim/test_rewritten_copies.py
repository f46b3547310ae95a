"""A copy of the metadata is newer if it knows chunks that have replaced older ones, even if its files are the same."""

import pytest

from dfs.admin.recovery.copies import CopyKind, MetadataCopy, contains, newest_copies
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.scenarios import put_cold, restart_masters, restore_newest, simulated

pytestmark = pytest.mark.long


async def check_newer_after(cluster, command):
    before = summarize(cluster.parts)
    await cluster.settle(lambda: not cluster.commands[command])
    await restart_masters(cluster)
    after = summarize(cluster.parts)
    assert contains(after, before)
    assert not contains(before, after)


@simulated("abcd")
async def test_a_copy_with_parity_is_newer(cluster):
    await put_cold(cluster)
    await check_newer_after(cluster, "FormGroups")


@simulated("abcd")
async def test_a_compacted_copy_is_newer(cluster):
    cluster.paused.add("erasure")
    for number in range(64):
        await cluster.put(f"/cold/{number}", [MIB // 16])
    await cluster.change(m.SetErasure, "/cold", "2+2", 0)
    await check_newer_after(cluster, "RelocateExtents")


@simulated("abcd")
async def test_one_change_by_a_user_outweighs_any_number_of_rewrites(cluster):
    cluster.paused.add("erasure")
    await put_cold(cluster, count=8)
    await cluster.ask(m.TakeBackup())
    await cluster.step()
    await cluster.change(m.MakeDirectory, "/lost")
    changed = MetadataCopy(CopyKind.DIRECTORY, summarize(cluster.parts))
    await restore_newest(cluster)
    cluster.paused.clear()
    await cluster.settle(lambda: cluster.commands["FormGroups"] < 2)
    await restart_masters(cluster)
    rewritten = MetadataCopy(CopyKind.RUNNING, summarize(cluster.parts))
    assert newest_copies([rewritten, changed]) == [changed, rewritten]
