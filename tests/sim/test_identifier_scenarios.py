"""No inode number, version or trash ID is issued twice after the masters lose changes."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from dfs.errors import NoQuorum, NotFound
from dfs.master import cluster_clock
from dfs.master.state.queries.listings import list_trash, stat_path
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.scenarios import (
    rollback_status,
    simulated,
    step_wall_clock,
    unguarded,
    wait_for_leader,
    wait_until,
)

pytestmark = [pytest.mark.long, pytest.mark.guarantee("No identifier is issued twice")]

DAY_S = 86_400


async def use(cluster):
    """Store /old, and return an image of the masters once the servers hold a history mark."""
    await cluster.put("/old", [MIB])
    await cluster.step(2.5)
    return cluster.replication.image()


async def issue(cluster, path):
    """Return the identifiers of a new file and of its trash entry."""
    await cluster.change(m.Touch, path)
    status = stat_path(cluster.parts, path)
    await cluster.change(m.Delete, path)
    return {("id", status.inode), ("id", status.version), ("trash", list_trash(cluster.parts, 0, 9)[0][-1].trash_id)}


async def issue_after(cluster, recovery):
    """Replace the masters' state, and return new identifiers. No heartbeat precedes them."""
    for server in cluster.servers:
        server.stop()
    await recovery
    await wait_until(cluster, lambda: cluster.leader and cluster.master.clock.is_trusted)
    await cluster.ask(m.AcceptRollback())
    return await issue(cluster, "/new")


@pytest.mark.parametrize("event", ["import", "rollback", "lost disks"])
def test_the_same_event_repeated_issues_new_identifiers(event):
    async def scenario(cluster):
        image, recovery = await use(cluster), cluster.recovery
        recover = {
            "import": lambda: recovery.import_export(image),
            "rollback": lambda: recovery.roll_back(image),
            "lost disks": recovery.start_empty,
        }[event]
        seen = {("id", stat_path(cluster.parts, "/old").inode), *await issue(cluster, "/lost")}
        for _ in range(3):
            issued = await issue_after(cluster, recover())
            assert not issued & seen
            assert all(number < 2**53 for _, number in issued)
            seen |= issued

    SimCluster("abc").run(scenario)


@simulated("abc")
async def test_a_copy_from_the_future_gets_different_identifiers_at_each_import(cluster):
    image = await use(cluster)
    state = image.load()
    state.parts.namespace.next_id = 2 * 1000 * cluster.clock.wall_ms()
    export = replace(image, pieces=list(state.dump()))
    seen = await issue_after(cluster, cluster.recovery.roll_back(export))
    for _ in range(3):
        issued = await issue_after(cluster, cluster.recovery.import_export(export))
        assert not issued & seen
        seen |= issued


@simulated("abc")
async def test_a_resumed_leader_skips_when_it_detects_the_rollback(cluster):
    image, lost = await use(cluster), await issue(cluster, "/lost")
    await cluster.step(2.5)
    cluster.paused.add("history")  # a new mark would hide the loss of the last one
    for node in cluster.masters:
        node.master.state.load(image.pieces)
    await cluster.step(2)
    assert await rollback_status(cluster) is not None
    with unguarded():
        assert not await issue(cluster, "/new") & lost


@simulated("abc")
async def test_a_new_cluster_counts_from_the_start_and_empty_masters_stay_untouched(cluster):
    await use(cluster)
    assert stat_path(cluster.parts, "/old").inode == 2
    await cluster.recovery.start_empty()
    await cluster.step(5)
    with unguarded(), pytest.raises(NotFound):
        await cluster.change(m.Delete, "/old")
    parts = cluster.replication.image().parts
    assert parts.is_untouched
    assert parts.namespace.next_id > 2**32


@simulated("abc")
async def test_the_import_of_an_old_export_is_not_a_rollback(cluster):
    export = await use(cluster)
    await cluster.put("/new", [MIB])
    await cluster.step(2.5)
    with patch.object(cluster_clock, "poll_clock"):  # the masters sample no other clock
        step_wall_clock(cluster, 2 * DAY_S)
        await cluster.recovery.import_export(export)
        await wait_for_leader(cluster)
        with pytest.raises(NoQuorum, match="comparing its clock"):
            await cluster.change(m.MakeDirectory, "/first")
        await cluster.step(cluster_clock.ALONE_AFTER_S + 1)
        await cluster.change(m.MakeDirectory, "/first")
    await cluster.step(5)
    assert await rollback_status(cluster) is None
