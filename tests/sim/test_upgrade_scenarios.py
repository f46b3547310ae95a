"""Converting old states, and finishing an upgrade, in a simulated cluster."""

import pytest

from dfs.errors import Overloaded, ReadOnly
from dfs.master.state.commands import RaiseLevel, SkipIdentifiers, decode_command
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.scenarios import (
    roll_back,
    rollback_status,
    simulated,
    stored_replicas,
    wait_for_leader,
    wait_until,
)

pytestmark = pytest.mark.long

INDEX_STEP = "dfs.master.state.old_formats.index_build.STEP_MAX"


def run_on_old_state(level, scenario):
    """Run `scenario(cluster, image)` from the moment at which all nodes start with a few files of an old level."""

    async def prepared(cluster):
        for number in range(4):
            await cluster.put(f"/{number}/file", [MIB])
        await cluster.step(3)
        image = await cluster.recovery.restart_at(level)
        cluster.paused.clear()
        await scenario(cluster, image)

    cluster = SimCluster("abc")
    cluster.limits[INDEX_STEP] = 1
    cluster.paused.add("backup")
    cluster.run(prepared)


async def converted(cluster):
    """Wait until the leader serves, and the chunk servers have found it."""
    await wait_until(cluster, lambda: cluster.leader and not cluster.master.conversion.is_pending)
    await cluster.step(2)


@simulated("abcdef", level=LEVEL_PREVIOUS)
async def test_upgraded_servers_are_ready_just_after_an_election(cluster):
    await cluster.put("/file", [MIB])
    cluster.level = LEVEL
    cluster.elect()
    await wait_for_leader(cluster)
    reply = await cluster.ask(m.FinishUpgrade(is_plan=True))
    assert not [name for name in reply.missing if name.startswith("chunk server")]


@pytest.mark.parametrize("level", [LEVEL_PREVIOUS, LEVEL])
def test_a_new_cluster_begins_at_the_level_that_its_masters_support(level):
    async def scenario(cluster):
        assert decode_command(cluster.replication.entries[0])[1] == RaiseLevel(level)
        assert cluster.parts.lineage.created_level == level
        assert not cluster.checkpoints

    SimCluster("abc", level=level).run(scenario)


@pytest.mark.parametrize("level", range(1, LEVEL_PREVIOUS))
def test_a_conversion_continues_after_the_leader_dies_at_every_step(level):
    async def scenario(cluster, _image):
        cluster.commit_s = 0.1
        entries = cluster.replication.entries
        while not (cluster.parts.level == LEVEL_PREVIOUS and cluster.parts.is_indexed):
            count = len(entries)
            await wait_until(cluster, lambda count=count: len(entries) > count)
            leader = cluster.leader
            leader.stop()
            leader.start()
        await converted(cluster)
        await cluster.put("/new", [MIB])
        assert cluster.parts.level == LEVEL_PREVIOUS, "only an administrator finishes the upgrade"
        assert (await cluster.ask(m.Stat("/3/file"))).status.size == MIB
        assert stat_path(cluster.parts, "/new").inode > 2**32, "the identifiers were skipped"

    run_on_old_state(level, scenario)


def test_a_long_conversion_needs_no_chunk_server_and_holds_requests_back():
    async def scenario(cluster, _image):
        for server in cluster.servers:
            server.stop()
        cluster.commit_s, count = 1.0, len(cluster.replication.entries)
        await wait_until(cluster, lambda: cluster.parts.level == LEVEL_PREVIOUS)
        for request in (m.Stat("/0/file"), m.GetClusterStatus()):
            with pytest.raises(Overloaded, match="converting data of format 1"):
                await cluster.leader.serve(request, 10)
        assert (await cluster.ask(m.GetMasterStatus())).master.role == "leader"
        await converted(cluster)
        assert cluster.leader.log.checkpoint_file() is not None
        assert isinstance(decode_command(cluster.replication.entries[count + 1])[1], SkipIdentifiers)
        assert cluster.master.view.is_new_leader(cluster.clock.monotonic()), "the servers get their time to report"

    run_on_old_state(1, scenario)


@pytest.mark.parametrize("level", [1, 3, 6])
def test_a_rollback_to_before_the_conversion_is_detected(level):
    async def scenario(cluster, image):
        await converted(cluster)
        await cluster.put("/later", [MIB])
        await cluster.step(5)
        replicas = stored_replicas(cluster)
        await roll_back(cluster, image)
        await cluster.step(60)
        assert await rollback_status(cluster) is not None
        with pytest.raises(ReadOnly, match="went back in time"):
            await cluster.change(m.MakeDirectory, "/refused")
        assert stored_replicas(cluster) == replicas

    run_on_old_state(level, scenario)


@pytest.mark.parametrize("level", [1, 3, 6])
def test_an_import_of_an_old_export_keeps_the_newer_copies(level):
    async def scenario(cluster, image):
        await converted(cluster)
        await cluster.put("/later", [MIB])
        await cluster.step(5)
        await cluster.ask(m.TakeBackup())
        replicas = stored_replicas(cluster)
        await cluster.recovery.import_export(image)
        await converted(cluster)
        await cluster.change(m.Delete, "/0/file", skip_trash=True)
        await cluster.step(60)
        assert cluster.parts.writers.is_imported
        assert cluster.parts.kept_copies.newer
        assert stored_replicas(cluster) == replicas

    run_on_old_state(level, scenario)
