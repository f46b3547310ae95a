"""Tests that the leader uses damaged replicas for reads and repair, and deletes one only when it is not needed."""

from __future__ import annotations

from typing import Any

import pytest

from dfs.errors import Conflict
from dfs.ids import new_chunk_handle
from dfs.master.state.commands import FinishBackup, StageBackup
from dfs.net import messages as m
from tests.support.in_process.healing import run
from tests.support.in_process.reporting import ReportingScene


async def damaged_everywhere(count: int) -> tuple[ReportingScene, bytes]:
    scene = await ReportingScene.start(count)
    (handle,) = await scene.store("/f")
    for name in scene.holders(handle):
        scene.servers[name].damage(handle)
    for server in scene.servers.values():
        server.can_copy = False
    await scene.pass_time(3)
    return scene, handle


@pytest.mark.guarantee("Damaged replicas are kept and used")
def test_damaged_replica_is_kept_until_the_chunk_is_repaired() -> None:
    async def test() -> None:
        scene = await ReportingScene.start(3)
        (handle,) = await scene.store("/f")
        server = scene.servers["c1"]
        server.can_copy = False
        server.damage(handle)
        await scene.pass_time(20)
        healing = (await scene.cluster()).healing
        assert (server.damaged, healing.damaged_count, healing.salvage_count) == ({handle}, 1, 0)
        server.can_copy = True
        await scene.pass_time(30)
        assert (scene.holders(handle), server.damaged) == ({"c1", "c2", "c3"}, set())
        assert (await scene.cluster()).healing.damaged_count == 0

    run(test())


def test_chunk_with_only_damaged_replicas_stays_readable_and_is_rebuilt_from_all() -> None:
    async def test() -> None:
        scene, handle = await damaged_everywhere(3)
        for leader in ("m2", "m3"):
            located = await scene.trio.expect(m.LocateReply, m.Locate("/f", 0, 0))
            assert len(located.extents[0].replicas) == 3
            page = await scene.trio.expect(m.SurveyFilesReply, m.SurveyFiles("/f", "", 0, 10))
            assert (page.chunks[0].replicas, len(page.chunks[0].damaged)) == ((), 3)
            assert (await scene.cluster()).healing.salvage_count == 1
            scene.trio.group.elect(leader)
            await scene.pass_time(40)
        servers = scene.servers.values()
        assert all(server.damaged == {handle} for server in servers)
        assert all(server.ordered for server in servers), "the holders take turns"
        assert {len(order.sources) for server in servers for order in server.ordered} == {3}
        for server in servers:
            server.can_copy = True
        await scene.pass_time(40)
        assert len(scene.holders(handle)) == 3
        assert not any(server.damaged for server in servers)

    run(test())


def test_server_with_the_last_blocks_of_a_chunk_is_not_drained() -> None:
    async def test() -> None:
        scene, _ = await damaged_everywhere(4)
        name = next(name for name, server in scene.servers.items() if server.damaged)
        await scene.trio.ask(m.DecommissionServer(name))
        await scene.pass_time(5)
        assert (await scene.status())[1][name].mode == "draining"

    run(test())


def test_damaged_replica_of_a_deleted_file_goes_but_a_foreign_one_stays() -> None:
    async def test() -> None:
        scene = await ReportingScene.start(1, replication=1)
        (handle,) = await scene.store("/f")
        server, foreign = scene.servers["c1"], new_chunk_handle(1)
        server.can_copy = False
        server.damage(handle)
        server.damaged.add(foreign)
        await scene.pass_time(3)
        for change in (m.Delete(scene.trio.call(), "/f", False, True), m.MakeDirectory(scene.trio.call(), "/d", False)):
            assert server.damaged == {handle, foreign}
            await scene.trio.ask(change)
            scene.trio.clock.advance(2 * scene.trio.config.orphan_grace_s)
        await scene.pass_time(3)
        assert server.damaged == {foreign}

    run(test())


def test_removal_of_a_server_with_the_last_blocks_of_a_chunk_needs_force() -> None:
    async def test() -> None:
        scene, _ = await damaged_everywhere(3)
        scene.away = {"c1"}
        await scene.pass_time(5)
        assert isinstance(await scene.trio.refused(m.RemoveServer("c1")), Conflict)

    run(test())


def test_backup_pins_the_damaged_replica_of_a_deleted_file() -> None:
    async def test() -> None:
        scene = await ReportingScene.start(1, replication=1)
        (handle,) = await scene.store("/f")
        server, trio = scene.servers["c1"], scene.trio
        server.can_copy = False
        server.damage(handle)
        await scene.pass_time(3)
        state, propose = trio.leader.state, trio.leader.leadership.propose_or_raise
        await propose(StageBackup(m.BackupFile(state.clock_ms, state.parts.writers.incarnation, 1, 1), state.clock_ms))
        await trio.ask(m.Delete(trio.call(), "/f", False, True))
        trio.clock.advance(2 * trio.config.orphan_grace_s)
        await scene.pass_time(3)
        await trio.ask(m.MakeDirectory(trio.call(), "/d", False))
        await scene.pass_time(3)
        assert server.damaged == {handle}
        backup = m.BackupFile(state.clock_ms + 1, state.parts.writers.incarnation, 1, 1)
        for command in (StageBackup(backup, state.clock_ms), FinishBackup(backup, state.clock_ms)):
            await propose(command)
        await scene.pass_time(3)
        assert not server.damaged

    run(test())


def test_every_trim_verifies_a_remaining_replica() -> None:
    async def test() -> None:
        scene = await ReportingScene.start(3)
        await scene.store("/f")
        await scene.trio.ask(m.SetReplication(scene.trio.call(), "/f", 2, False))
        orders = []
        for server in scene.servers.values():

            async def beat(*arguments: Any, real: Any = server.beat) -> Any:
                orders.extend((reply := await real(*arguments)).orders)
                return reply

            server.beat = beat  # type: ignore[method-assign]
        await scene.pass_time(20)
        assert orders
        assert all(order.keeper for order in orders)

    run(test())
