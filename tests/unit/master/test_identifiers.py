"""Tests that no inode number, version or trash ID is issued twice after the masters lose changes."""

import random

import pytest

from dfs.errors import NoQuorum
from dfs.master.admin.export import export_lines, load_export
from dfs.master.cluster_clock import ALONE_AFTER_S
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel, decode_command
from dfs.master.state.queries.listings import list_trash, stat_path
from dfs.net import messages as m
from tests.support.in_process.healing import QUICK, run
from tests.support.in_process.masters import MasterTrio
from tests.support.in_process.reporting import ReportingScene

pytestmark = pytest.mark.guarantee("No identifier is issued twice")


DAY_S = 86400


async def restart(scene, *, entries=(), export=None, after_s=1.0):
    """Replace all masters with new processes that have this log or have imported this export."""
    trio = MasterTrio(**QUICK)
    trio.clock, trio.group.entries = scene.trio.clock, list(entries)
    trio.clock.advance(after_s)
    scene.trio = await trio.start()
    for master in trio.masters.values():
        master.rng.seed(random.Random(trio.clock.wall_ms()).random())
        if export is not None:
            master.state.load(load_export(export, "the export").dump())
    for server in scene.servers.values():
        server.trio = trio


async def issue(scene, path):
    """Return the identifiers of a new file and of its trash entry. No heartbeat precedes them."""
    trio = scene.trio
    await trio.ask(m.Touch(trio.call(), path))
    status = stat_path(trio.leader.state.parts, path)
    await trio.ask(m.Delete(trio.call(), path, False, False))
    return {
        ("id", status.inode),
        ("id", status.version),
        ("trash", list_trash(trio.leader.state.parts, 0, 9)[0][-1].trash_id),
    }


async def used_cluster():
    scene = await ReportingScene.start(3)
    await scene.store("/old")
    await scene.pass_time(2)
    return scene


def export_of(state):
    return list(export_lines(state.dump(), cluster="test", log_index=1))


@pytest.mark.parametrize("event", ["import", "rollback", "lost disks"])
def test_the_same_event_repeated_issues_new_identifiers(event):
    async def test():
        scene = await used_cluster()
        log = list(scene.trio.group.entries)
        copy = {"import": {"export": export_of(scene.trio.leader.state)}, "rollback": {"entries": log}}.get(event, {})
        seen = {("id", stat_path(scene.trio.leader.state.parts, "/old").inode), *await issue(scene, "/lost")}
        for _ in range(3):
            await restart(scene, **copy)
            await scene.trio.leader.upgrade.raise_level("a new cluster")
            issued = await issue(scene, "/new")
            assert not issued & seen
            assert all(number < 2**53 for _, number in issued)
            seen |= issued

    run(test())


def test_a_copy_from_the_future_gets_different_identifiers_at_each_import():
    async def test():
        scene = await used_cluster()
        state = scene.trio.leader.state
        state.parts.namespace.next_id = 2 * 1000 * scene.trio.clock.wall_ms()
        export, seen = export_of(state), await issue(scene, "/lost")
        for _ in range(3):
            await restart(scene, export=export)
            issued = await issue(scene, "/new")
            assert not issued & seen
            seen |= issued

    run(test())


def test_a_resumed_leader_skips_when_it_detects_the_rollback():
    async def test():
        scene = await used_cluster()
        image = list(scene.trio.leader.state.dump())
        lost = await issue(scene, "/lost")
        await scene.pass_time(2)
        for master in scene.trio.masters.values():
            master.state.load(image)
        scene.trio.leader.history._has_changed = False
        await scene.pass_time(2)
        assert (await scene.cluster()).rollback is not None
        assert not await issue(scene, "/new") & lost

    run(test())


def test_a_new_cluster_counts_from_the_start_and_empty_masters_stay_untouched():
    async def test():
        scene = await used_cluster()
        assert stat_path(scene.trio.leader.state.parts, "/old").inode == 2
        await restart(scene)
        await scene.trio.leader.upgrade.raise_level("a new cluster")
        await scene.pass_time(2)
        await scene.trio.refused(m.Delete(scene.trio.call(), "/old", False, False))
        copy = MasterState()
        copy.load(scene.trio.leader.state.dump())
        assert copy.parts.is_untouched
        assert copy.parts.namespace.next_id > 2**32

    run(test())


def test_an_import_below_level_4_skips_without_a_new_command():
    state = MasterState()
    state.apply(1000, RaiseLevel(3))
    call = MasterTrio().call
    state.apply(1000, m.Touch(call(), "/old"))
    first, second = (load_export(export_of(state), "the export") for _ in range(2))
    assert list(first.dump()) == list(second.dump())
    first.apply(2000, m.Touch(call(), "/new"))
    assert stat_path(first.parts, "/new").inode > 2**32


def test_the_import_of_an_old_export_is_not_a_rollback():
    async def test():
        scene = await used_cluster()
        export = export_of(scene.trio.leader.state)
        await scene.store("/new")
        await scene.pass_time(2)
        await restart(scene, export=export, after_s=2 * DAY_S)
        first = m.MakeDirectory(scene.trio.call(), "/first", False)
        assert isinstance(await scene.trio.refused(first), NoQuorum)
        scene.trio.clock.advance(ALONE_AFTER_S + 1)
        await scene.trio.ask(first)
        await scene.pass_time(5)
        assert (await scene.cluster()).rollback is None

    run(test())


@pytest.mark.parametrize(("level", "logged"), [(3, None), (4, (2, 0))])
def test_the_version_that_an_append_has_seen_is_logged_only_from_level_4_on(level, logged):
    """An older master stops at a log entry with a field that it does not know."""

    async def test():
        trio = await MasterTrio().start()
        await trio.leader.leadership.propose_or_raise(RaiseLevel(level))
        await trio.ask(m.AppendExtents(trio.call(), "/log", (), (), create=True, seen=(2, 0)))
        assert decode_command(trio.group.entries[-1])[1].seen == logged

    run(test())
