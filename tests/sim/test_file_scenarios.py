"""Files keep what clients wrote. Only the oracle compares contents, so each mutation shows that it detects a fault."""

import asyncio

import pytest

from dfs.errors import ConnectionFailed
from dfs.master.files.sealing.plan import plan_seal
from dfs.master.state.handlers.relocation import Relocation
from dfs.master.state.handlers.tail_commands import commit_tail
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.sim.cluster.scenarios import restore_newest, simulated
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()
detects = MUTATIONS.detects


@detects(*REGRESSIONS["a tail is sealed at half its length"])
@detects(commit_tail, "0, command.length)]", "0, command.length - 1)]")
@detects(commit_tail, "added, is_record_append", "added * 2, is_record_append")
@detects(commit_tail, "file.size, file.size, added", "0, file.size, added")
@simulated("abc")
async def test_seals_keep_each_record_once_and_whole(cluster):
    await cluster.put("/log", [50])
    for size in (100, 200):
        await cluster.clients.append("/log", size)
    assert (await cluster.ask(m.EndTail("/log"))).outcome == "sealed"


@detects(plan_seal, "min(fresh)", "min(fresh) - 1")
@simulated("abc")
async def test_an_unacknowledged_record_is_whole_or_absent(cluster):
    handle = await cluster.clients.append("/log", 100)
    cluster.server_of(cluster.parts.tails.of_handle(handle).servers[-1]).stop()
    with pytest.raises(ConnectionFailed):
        await cluster.clients.append("/log", 100)
    await cluster.ask(m.EndTail("/log"))


@detects(plan_seal, "min(fresh)", "min(fresh) - 200")
@simulated("abc")
async def test_a_record_that_is_acknowledged_after_the_seal_is_in_the_file(cluster):
    handle = await cluster.clients.append("/log", 100)
    last = cluster.server_of(cluster.parts.tails.of_handle(handle).servers[-1])
    last.hangs_until_s = last.cut_s = cluster.now + 20  # it misses the fence, and then stores the record
    append = asyncio.create_task(cluster.clients.append("/log", 200))
    await cluster.step()
    assert (await cluster.ask(m.EndTail("/log"))).outcome == "sealed"
    assert not append.done()
    assert await append == handle


@detects(Relocation.__init__, "source in sources", "source in reversed(sources)")
@simulated("abc")
async def test_compaction_keeps_the_bytes_in_order(cluster):
    await cluster.put("/file", [1000] * 20)
    await cluster.ask(m.Compact("/file", bytes(16), is_repack=False))
    await cluster.settle(lambda: not cluster.commands["RelocateExtents"])


@simulated("abc")
async def test_a_restore_returns_the_files_of_the_backup_with_the_later_records_of_its_tails(cluster):
    await cluster.put("/d/file", [MIB, 10])
    await cluster.change(m.CreateSnapshot, "/d", "before")
    await cluster.change(m.Delete, "/d/file")
    await cluster.clients.append("/log", 100)
    await cluster.ask(m.TakeBackup())
    await cluster.clients.append("/log", 200)
    await cluster.change(m.Rename, "/log", "/d/log")
    await restore_newest(cluster)
    await cluster.settle(cluster.parts.tails.all)
    await cluster.change(m.RestoreSnapshot, "/d", "before")
    assert (cluster.parts.find("/log").size, cluster.parts.find("/d/file").size) == (300, MIB + 10)


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_oracle_detects_the_fault(mutation):
    with mutation.mutation.installed(), pytest.raises(AssertionError, match=r"clients wrote|acknowledged records"):
        mutation.test()
