"""Tests that masters that went back in time delete nothing, and that ordinary events raise no alarm."""

from __future__ import annotations

import pytest

from dfs.errors import NoQuorum, NotLeader
from dfs.master.admin.export import export_lines, import_pieces, load_export
from dfs.master.deletion.rollback import EPOCH_MIN_S
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster import history
from dfs.net import messages as m
from tests.support.in_process.healing import QUICK, run
from tests.support.in_process.masters import MasterTrio
from tests.support.in_process.reporting import ReportingScene

pytestmark = pytest.mark.guarantee("A rollback of the masters deletes nothing")


async def restart_masters(scene: ReportingScene, entries: list[bytes]) -> None:
    """Replace all masters with ones whose disks hold this log."""
    trio = MasterTrio(**QUICK)
    trio.clock, trio.group.entries = scene.trio.clock, list(entries)
    scene.trio = await trio.start()
    for server in scene.servers.values():
        server.trio = trio


async def with_image(count: int = 3) -> tuple[ReportingScene, list[bytes]]:
    """Return a cluster, and an image of its masters from before /new was stored. The image knows of some garbage."""
    scene = await ReportingScene.start(count)
    await scene.store("/old", replication=count)
    await scene.pass_time(2)
    await scene.trio.ask(m.Delete(scene.trio.call(), "/old", False, True))
    image = list(scene.trio.group.entries)
    await scene.store("/new", 2)
    await scene.pass_time(2)
    return scene, image


def held(scene: ReportingScene) -> dict[str, set[bytes]]:
    return {name: set(server.replicas) for name, server in scene.servers.items()}


def test_nothing_is_deleted_until_the_rollback_is_accepted() -> None:
    async def test() -> None:
        scene, image = await with_image()
        before = held(scene)
        await restart_masters(scene, image)
        for leader in ("m2", "m3"):
            await scene.pass_time(15)
            scene.trio.group.elect(leader)
            scene.trio.clock.advance(2 * scene.trio.config.orphan_grace_s)
        await scene.pass_time(15)
        rollback = (await scene.cluster()).rollback
        assert rollback is not None
        assert held(scene) == before
        assert (await scene.trio.expect(m.AcceptRollbackReply, m.AcceptRollback())).rollback == rollback
        await scene.pass_time(15)
        assert (await scene.cluster()).rollback is None
        assert [len(handles) for handles in held(scene).values()] == [2, 2, 2], "the garbage goes, newer chunks stay"
        assert (await scene.trio.expect(m.AcceptRollbackReply, m.AcceptRollback())).rollback is None

    run(test())


def test_restoring_the_newer_state_ends_the_alarm() -> None:
    async def test() -> None:
        scene, image = await with_image()
        newer = list(scene.trio.group.entries)
        await restart_masters(scene, image)
        await scene.pass_time(5)
        await restart_masters(scene, newer)
        await scene.pass_time(5)
        status = await scene.cluster()
        assert (status.rollback, status.space.file_count, status.space.missing) == (None, 1, 0)

    run(test())


def test_servers_that_were_down_reveal_a_rollback_after_many_new_entries() -> None:
    async def test() -> None:
        scene, image = await with_image()
        before = held(scene)
        await restart_masters(scene, image)
        scene.away = set(scene.servers)
        for number in range(40):
            await scene.trio.ask(m.MakeDirectory(scene.trio.call(), f"/d{number}", False))
            await scene.pass_time(1)
        assert (await scene.cluster()).rollback is None
        scene.away.clear()
        await scene.pass_time(15)
        assert (await scene.cluster()).rollback is not None
        assert held(scene) == before

    run(test())


def test_new_leader_deletes_nothing_before_every_live_server_was_heard() -> None:
    async def test() -> None:
        scene, _ = await with_image()
        scene.trio.group.elect("m2")
        scene.away = {"c3"}
        await scene.pass_time(2)
        assert scene.trio.leader.trust.current().is_unknown
        await scene.pass_time(3)
        assert scene.trio.leader.trust.current().is_settled, "a dead server is not waited for"

    run(test())


def test_leader_begins_a_new_epoch_when_a_server_stops_responding() -> None:
    """A leader that is resumed from a VM snapshot would otherwise count past the mark of that server."""

    async def test() -> None:
        scene, _ = await with_image()
        scene.away = {"c3"}
        scene.trio.clock.advance(EPOCH_MIN_S)
        await scene.pass_time(3)
        assert scene.servers["c1"].mark.epoch != scene.servers["c3"].mark.epoch

    run(test())


def test_elections_restarts_and_a_deposed_leader_raise_no_alarm() -> None:
    async def test() -> None:
        scene, _ = await with_image()
        trio, server = scene.trio, scene.servers["c1"]
        deposed = trio.leader
        trio.group.cut_off("m1")
        trio.group.elect("m2")
        await scene.pass_time(4)
        assert server.mark not in deposed.state.parts.history
        with pytest.raises((NotLeader, NoQuorum)):
            await deposed.history.check(server.server_id, server.mark)
        assert deposed.history.rollback is None
        trio.group.heal("m1")
        trio.group.elect("m1")
        await scene.pass_time(4)
        await restart_masters(scene, trio.group.entries)
        await scene.pass_time(15)
        assert (await scene.cluster()).rollback is None
        assert len(server.replicas) == 2, "garbage is collected"
        count = len(scene.trio.group.entries)
        await scene.pass_time(5)
        assert len(scene.trio.group.entries) == count, "an idle cluster adds no marks"

    run(test())


def test_import_raises_no_alarm_and_keeps_newer_chunks() -> None:
    async def test() -> None:
        scene = await ReportingScene.start(3)
        await scene.store("/old")
        await scene.pass_time(2)
        lines = list(export_lines(scene.trio.leader.state.dump(), cluster="test", log_index=1))
        await scene.store("/new", 2)
        await scene.pass_time(2)
        before = held(scene)
        await restart_masters(scene, [])
        for master in scene.trio.masters.values():
            master.state.load(load_export(lines, "the export").dump())
        for _ in range(2):
            await scene.pass_time(10)
            scene.trio.clock.advance(2 * scene.trio.config.orphan_grace_s)
        assert (await scene.cluster()).rollback is None
        assert held(scene) == before

    run(test())


def test_history_and_rollback_survive_an_export() -> None:
    async def test() -> None:
        scene, image = await with_image()
        await restart_masters(scene, image)
        await scene.pass_time(3)
        state, copy = scene.trio.leader.state, MasterState()
        copy.load(import_pieces(export_lines(state.dump(), cluster="test", log_index=1)))
        assert copy.parts.history.rollback is not None
        assert copy.parts.history.last is not None
        assert list(copy.parts.history.rows()) == list(state.parts.history.rows())

    run(test())


def test_oldest_epochs_are_dropped_and_their_marks_prove_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "EPOCHS_MAX", 2)
    table = history.History()
    for epoch in (1, 2, 3):
        table.add(epoch, 1000 * epoch)
    assert (m.HistoryMark(1, 1, 1000) in table, table.floor_ms) == (False, 1000)
    assert m.HistoryMark(2, 1, 2000) in table
    assert m.HistoryMark(2, 2, 2500) not in table
