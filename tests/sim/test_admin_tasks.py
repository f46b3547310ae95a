"""Administrative work that outlasts its request continues, and a repeated request joins it."""

import asyncio
import os
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dfs.errors import IN_PROGRESS, Conflict, Overloaded
from dfs.net import messages as m
from dfs.rules.ids import id_text
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.scenarios import simulated

pytestmark = pytest.mark.long


async def follow(cluster, request):
    """Repeat a request with the short timeout of a client; return its reply and the progress that was reported."""
    texts, request = [], replace(request, run=request.run or os.urandom(16))
    while True:
        try:
            return await cluster.ask(request, 2), texts
        except Overloaded as error:
            texts.append(error.message if IN_PROGRESS in error.details else None)


def slow_checkpoints(cluster):
    """Return a list that grows with each checkpoint."""
    log, started = cluster.leader.log, []
    write = log.write_checkpoint

    async def write_slowly(timeout_s):
        started.append(cluster.now)
        written = await write(timeout_s)
        await asyncio.sleep(18)
        return written

    log.write_checkpoint = write_slowly
    cluster.paused.add("backup")
    return started


@simulated("abc")
async def test_a_slow_backup_is_taken_once_while_files_change(cluster):
    await cluster.put("/f", [MIB])
    started = slow_checkpoints(cluster)
    task = asyncio.ensure_future(follow(cluster, m.TakeBackup()))
    while not task.done():
        await cluster.change(m.MakeDirectory, f"/{cluster.now}")
        await cluster.step()
    reply, texts = task.result()
    assert (reply.status.newest, len(started)) == (cluster.parts.backups.newest, 1)
    assert set(texts) == {"the leader is writing a checkpoint of the metadata"}


@simulated("abc")
async def test_another_caller_joins_a_backup_only_if_it_has_all_changes(cluster):
    await cluster.put("/f", [MIB])
    started = slow_checkpoints(cluster)
    with pytest.raises(Overloaded):
        await cluster.ask(m.TakeBackup(b"interrupted"), 2)
    await follow(cluster, m.TakeBackup(b"repeated"))
    assert len(started) == 1
    with pytest.raises(Overloaded):
        await cluster.ask(m.TakeBackup(b"early"), 2)
    await cluster.change(m.MakeDirectory, "/later")
    reply, _ = await follow(cluster, m.TakeBackup(b"late"))
    cluster.oracle.image_of(reply.status.newest).parts.find("/later")


@simulated("abcd")
async def test_a_slow_removal_reports_its_progress_and_its_whole_result(cluster):
    await cluster.put("/f", [MIB] * 8, 4)
    cluster.servers[0].stop()
    await cluster.step(6)
    cluster.commit_s = 1.5
    reply, texts = await follow(cluster, m.RemoveServer("c1"))
    cluster.commit_s = 0.005
    assert "the leader is removing replicas from the chunk map: 0 of 8" in texts
    assert reply.replica_count == 8


@simulated("abc")
async def test_an_unfetched_result_does_not_answer_a_request_after_its_opposite(cluster):
    cluster.commit_s = 1.0
    with pytest.raises(Overloaded):
        await cluster.ask(m.SetMaintenance("c1", 600.0, b"interrupted"), 1)
    cluster.commit_s = 0.005
    await cluster.step(4)
    await follow(cluster, m.SetMaintenance(id_text(cluster.servers[0].server_id), 0.0))
    await follow(cluster, m.SetMaintenance("c1", 600.0))
    assert cluster.parts.servers.get(cluster.servers[0].server_id).maintenance_until_ms


@simulated("abc")
async def test_the_error_of_a_backup_ends_with_its_cause(cluster):
    await cluster.put("/f", [MIB])
    await cluster.ask(m.TakeBackup())
    for server in cluster.servers:
        server.hangs_until_s = cluster.now + 100
    with pytest.raises(Conflict):
        await follow(cluster, m.TakeBackup(b"run"))
    await cluster.settle(lambda: cluster.master.backups.status().error)


def slow_surveys(cluster):
    refresh = cluster.master.monitor.refresh

    async def refresh_slowly(*arguments):
        result = await refresh(*arguments)
        await asyncio.sleep(4)
        return result

    cluster.master.monitor.refresh = refresh_slowly


@simulated("abcde")
async def test_concurrent_requests_neither_restart_nor_undo_each_other(cluster):
    await cluster.put("/f", [MIB])
    slow_surveys(cluster)
    tasks = []
    for request in (m.DecommissionServer("c1"), m.DecommissionServer("c1", is_cancel=True), m.BalanceServers("plan")):
        tasks.append(asyncio.ensure_future(follow(cluster, request)))
        await asyncio.sleep(0.5)
    await cluster.step(20)
    assert all(task.result() for task in tasks)
    assert not cluster.parts.servers.get(cluster.servers[0].server_id).is_leaving


@simulated("abc")
async def test_a_task_whose_reply_was_lost_does_not_run_again(cluster):
    request = m.SetMaintenance("c1", 600.0, b"run")
    reply = await cluster.ask(request)
    await follow(cluster, m.SetMaintenance("c1", 0.0))
    await cluster.step(60)
    assert await cluster.ask(request) == reply
    assert not cluster.parts.servers.get(cluster.servers[0].server_id).maintenance_until_ms


async def runs_again(cluster, run):
    """Return whether a request with this ID starts a maintenance, which the caller has ended."""
    await cluster.ask(m.SetMaintenance("c1", 600.0, run))
    return bool(cluster.parts.servers.get(cluster.servers[0].server_id).maintenance_until_ms)


@simulated("abc")
async def test_the_oldest_result_is_dropped_at_each_limit(cluster):
    for limit, value in (("RESULTS_MAX", 2), ("RESULTS_SIZE_MAX", 2500), ("RESULT_KEPT_S", 5)):
        runs = [os.urandom(1000) for _ in range(3)]
        with patch(f"dfs.master.admin.tasks.{limit}", value):
            for run in runs:
                await cluster.ask(m.SetMaintenance("c1", 600.0, run))
                await cluster.step(2)
            await cluster.ask(m.SetMaintenance("c1", 0.0))
            assert [await runs_again(cluster, run) for run in reversed(runs)] == [False, False, True], limit
