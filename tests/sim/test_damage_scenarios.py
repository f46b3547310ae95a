"""The leader uses damaged replicas for reads and repair, and deletes one only when it is not needed."""

from unittest.mock import patch

import pytest

from dfs.chunk import heartbeat
from dfs.errors import ChunkCorrupt, Conflict
from dfs.net import messages as m
from dfs.rules.ids import new_chunk_handle
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.disk import BLOCKS, Copy
from tests.support.sim.cluster.scenarios import simulated
from tests.support.sim.cluster.servers import SimServer

pytestmark = pytest.mark.long


def failing_copies():
    """Make every copy order fail. The mock records the server and the order of each attempt."""
    return patch.object(SimServer, "_copy", autospec=True, side_effect=ChunkCorrupt("the copy failed"))


def damage(server, handle, block=BLOCKS[0]):
    server.corrupt(handle, block)
    server.verify(handle)


async def put_damaged(cluster, replication=3):
    """Write /f, and damage the same block in all replicas of its chunk, so that no repair can succeed."""
    (handle,) = await cluster.put("/f", [MIB], replication)
    for server in cluster.holders(handle):
        damage(server, handle)
    await cluster.step(3)
    return handle


async def healing_status(cluster):
    return (await cluster.ask(m.GetClusterStatus())).healing


@pytest.mark.guarantee("Damaged replicas are kept and used")
@simulated("abc")
async def test_damaged_replica_is_kept_until_the_chunk_is_repaired(cluster):
    (handle,) = await cluster.put("/f", [MIB])
    server = cluster.servers[0]
    with failing_copies():
        damage(server, handle)
        await cluster.step(20)
        healing = await healing_status(cluster)
        assert (set(server.disk.damaged), healing.damaged_count, healing.salvage_count) == ({handle}, 1, 0)
    await cluster.step(30)
    assert (len(cluster.chunks.view(handle).servers), server.disk.damaged) == (3, {})
    assert (await healing_status(cluster)).damaged_count == 0


@simulated("abc")
async def test_chunk_with_only_damaged_replicas_stays_readable_and_is_rebuilt_from_all(cluster):
    cluster.paused.add("compaction")  # it would save the data in a new chunk
    (handle,) = await cluster.put("/f", [MIB])
    with failing_copies() as copy:
        for server, block in zip(cluster.servers, BLOCKS, strict=True):
            damage(server, handle, block)
        await cluster.step(3)
        for _ in range(2):
            assert len((await cluster.ask(m.Locate("/f", 0, 0))).extents[0].replicas) == 3
            (chunk,) = (await cluster.ask(m.SurveyFiles("/f", "", 0, 10))).chunks
            assert (chunk.replicas, len(chunk.damaged)) == ((), 3)
            assert (await healing_status(cluster)).salvage_count == 1
            cluster.elect()
            await cluster.step(40)
    attempts = [call.args for call in copy.call_args_list]
    assert all(set(server.disk.damaged) == {handle} for server in cluster.servers)
    assert {server for server, _ in attempts} == set(cluster.servers), "the holders take turns"
    assert {len(order.sources) for _, order in attempts} == {3}
    await cluster.step(40)
    assert len(cluster.chunks.view(handle).servers) == 3
    assert not any(server.disk.damaged for server in cluster.servers)


@simulated("abcd")
async def test_server_with_the_last_blocks_of_a_chunk_is_not_drained(cluster):
    await put_damaged(cluster)
    name = next(server.name for server in cluster.servers if server.disk.damaged)
    await cluster.ask(m.DecommissionServer(name))
    await cluster.step(5)
    assert [it.mode for it in (await cluster.ask(m.GetClusterStatus())).servers if it.info.name == name] == ["draining"]


@simulated("a", backup_interval_s=0)
async def test_damaged_replica_of_a_deleted_file_goes_but_a_foreign_one_stays(cluster):
    (server,), foreign = cluster.servers, new_chunk_handle(1)
    server.disk.damaged[foreign] = [Copy(MIB, BLOCKS[0])]
    server.start()
    await cluster.step(3)
    handle = await put_damaged(cluster, 1)
    assert set(cluster.master.view.damaged.handles()) == {handle, foreign}
    await cluster.change(m.Delete, "/f", skip_trash=True)
    await cluster.step(cluster.config.garbage_grace_s)
    assert set(server.disk.damaged) == {handle, foreign}
    await cluster.step(4 * cluster.config.orphan_grace_s)
    assert set(server.disk.damaged) == {foreign}


@simulated("abc")
async def test_removal_of_a_server_with_the_last_blocks_of_a_chunk_needs_force(cluster):
    await put_damaged(cluster)
    cluster.servers[0].stop()
    await cluster.step(6)
    with pytest.raises(Conflict, match="force the removal"):
        await cluster.ask(m.RemoveServer("c1"))


@simulated("a")
async def test_backup_pins_the_damaged_replica_of_a_deleted_file(cluster):
    (server,), handle = cluster.servers, await put_damaged(cluster, 1)
    await cluster.ask(m.TakeBackup())
    await cluster.change(m.Delete, "/f", skip_trash=True)
    await cluster.step(4 * cluster.config.orphan_grace_s)
    assert set(server.disk.damaged) == {handle}
    await cluster.ask(m.TakeBackup())
    await cluster.step(3)
    assert not server.disk.damaged


@simulated("abc")
async def test_every_trim_verifies_a_remaining_replica(cluster):
    (handle,) = await cluster.put("/f", [MIB])
    with patch.object(heartbeat, "_is_kept", wraps=heartbeat._is_kept) as checks:
        await cluster.change(m.SetReplication, "/f", 2)
        await cluster.settle(lambda: len(cluster.holders(handle)) > 2)
    orders = [call.args[1] for call in checks.call_args_list]
    assert orders
    assert {order.keeper for order in orders} <= {server.address for server in cluster.holders(handle)}
