"""Conversion reports what blocks it, and continues with what it can do."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from dfs.errors import ChunkCorrupt, Conflict, DiskFull
from dfs.master.admin.administration import ServerAdministration
from dfs.master.compaction.compactor import Compactor
from dfs.master.erasure.coordinator import FAILURES_MAX, ErasureCoordinator
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.scenarios import convert, put_cold, restart_masters, simulated
from tests.support.sim.cluster.servers import SimServer
from tests.support.sim.source_mutations import Mutations

pytestmark = pytest.mark.long

MUTATIONS = Mutations()
detects = MUTATIONS.detects


def failing(is_affected, error):
    """Make every chunk server fail the selected requests."""
    serve = SimServer.serve

    async def serve_or_fail(server, request, timeout_s):
        if is_affected(request):
            raise error
        return await serve(server, request, timeout_s)

    return patch.object(SimServer, "serve", serve_or_fail)


@detects(ErasureCoordinator._problem, "self._backups.trim_obstacle()", "''")
@simulated("abcd")
async def test_conversion_pauses_while_backups_fail(cluster):
    with failing(lambda request: isinstance(request, m.PublishBackup), DiskFull("no space for the backup")):
        handles = await put_cold(cluster)
        await cluster.step(10)
        handles += await cluster.put("/cold/later", [MIB, MIB])
        await cluster.step(10)
        assert len(cluster.chunks.groups) == 1
        assert "waits for a metadata backup" in cluster.master.erasure.status().problem
        assert all(len(cluster.holders(it)) >= 3 for it in handles)
    await cluster.settle(lambda: [it for it in handles if len(cluster.holders(it)) > 1])
    assert not cluster.master.erasure.status().problem


@detects(ServerAdministration._check_erasure_codes, "not self._config.backup_interval_s", "False")
@simulated("abcde")
async def test_a_drain_of_coded_data_is_refused_without_backups(cluster):
    await convert(cluster)
    cluster.paused.add("backup")  # it would delete the backups, which the oracle does not expect
    cluster.config = replace(cluster.config, backup_interval_s=0)
    await restart_masters(cluster)
    await cluster.step(4)
    with pytest.raises(Conflict, match="set backup_interval"):
        await cluster.ask(m.DecommissionServer("c1"))


@detects(ErasureCoordinator._run_jobs, "sorted(jobs, key=self._failed.__contains__)", "jobs")
@simulated("abcd")
async def test_jobs_that_keep_failing_do_not_starve_the_others(cluster):
    handles = await cluster.put("/cold/file", [MIB] * 2 * (FAILURES_MAX + 1))
    await cluster.change(m.SetErasure, "/cold", "2+2", 0)

    def is_affected(request):
        return isinstance(request, m.EncodeParity) and request.group.data[0].handle in handles[:-2]

    with failing(is_affected, ChunkCorrupt("a data member is damaged")):
        await cluster.step(10)
    assert [list(group.data) for group in cluster.chunks.groups] == [handles[-2:]]
    assert "a data member is damaged" in cluster.master.erasure.status().problem


@simulated("abcd")
async def test_a_plan_without_candidates_takes_no_compaction_survey(cluster):
    await convert(cluster)
    cluster.paused.add("erasure")
    with patch.object(Compactor, "chunks_to_rewrite", return_value=set()) as survey:
        assert not cluster.master.erasure.plan().jobs
        survey.assert_not_called()
        await cluster.put("/cold/later", [MIB, MIB])
        assert cluster.master.erasure.plan().jobs
        survey.assert_called_once()


@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_removal_of_a_guard_is_detected(mutation):
    mutation.check_detected()
