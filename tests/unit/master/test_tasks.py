"""The leader's background tasks: one run of each, and the loop that runs them."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any

import pytest

from dfs.errors import NoQuorum
from dfs.master.healing.server_tasks import LivenessTask, ReportsTask
from dfs.master.housekeeping import LocksTask, OptionsTask, SessionsTask, TrashTask
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.queries.space import space_status
from dfs.master.tasks import run_periodically
from dfs.net.messages import Delete, LockFile, MakeDirectory, Touch
from dfs.net.parts import LOCK_END, FileLock
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.masters import FakeChunkServer, MasterTrio

LOGGERS = ("dfs.master.tasks", "dfs.master.housekeeping", "dfs.master.healing.server_tasks")


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name in LOGGERS]


async def started(servers: int = 3, **settings: Any) -> tuple[MasterTrio, list[FakeChunkServer]]:
    trio = await MasterTrio(**settings).start()
    found = [FakeChunkServer(trio, number) for number in range(1, servers + 1)]
    for server in found:
        await server.join()
    return trio, found


def liveness(trio: MasterTrio) -> LivenessTask:
    return LivenessTask(trio.config, trio.leader.state, trio.leader.view, trio.clock)


def test_server_outage_and_return_are_logged_with_their_impact(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        trio, servers = await started(3)
        await trio.store("/f")
        task = liveness(trio)
        await task.run_once()
        for _ in range(12):
            trio.clock.advance(1)
            for server in servers[1:]:
                await server.beat()
            await task.run_once()
        dead = next(record for record in caplog.records if record.getMessage() == "server_dead")
        facts = dead.__dict__["dfs_fields"]
        assert facts["server"] == "c1"
        assert (facts["under_replicated"], facts["missing"]) == (1, 0)
        await servers[0].beat()
        await task.run_once()

    run(test())
    assert events(caplog) == ["server_late", "server_dead", "server_back"]


def test_paused_master_does_not_declare_servers_dead(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        trio, _ = await started(3)
        task = liveness(trio)
        await task.run_once()
        trio.clock.advance(60)
        await task.run_once()

    run(test())
    assert events(caplog) == ["master_stood_still"]


def test_time_as_follower_is_not_a_pause(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        trio, servers = await started(1)
        master = trio.masters["m2"]
        task = LivenessTask(trio.config, master.state, master.view, trio.clock)
        trio.clock.advance(1000)
        trio.group.elect("m2")
        await servers[0].join()
        trio.clock.advance(1)
        await task.run_once()

    run(test())
    assert events(caplog) == []


def test_the_options_follow_the_configuration_of_the_leader() -> None:
    async def test() -> None:
        trio = await MasterTrio(trash_keep_s=60.0, replication=2).start()
        task = OptionsTask(trio.config, trio.leader.state, trio.leader.leadership)
        before = len(trio.group.entries)
        await task.run_once()
        await task.run_once()
        assert len(trio.group.entries) == before + 1, "proposed once"
        state = trio.masters["m3"].state
        assert (state.parts.trash_keep_ms, state.parts.replication) == (60_000, 2)

    run(test())


def test_trash_is_released_when_it_expires() -> None:
    async def test() -> None:
        trio, _ = await started(3)
        await trio.store("/f")
        await trio.ask(Delete(trio.call(), "/f"))
        task = TrashTask(trio.leader.state, trio.leader.leadership, trio.clock)
        entries = len(trio.group.entries)
        trio.clock.advance(3 * 86400 - 1)
        await task.run_once()
        assert len(trio.group.entries) == entries, "nothing is proposed before"
        trio.clock.advance(2)
        await task.run_once()
        space = space_status(trio.leader.state.parts, None)
        assert (space.trash_count, space.chunk_count, space.garbage_count) == (0, 0, 1)
        trio.check_invariants()

    run(test())


def test_large_released_tree_is_freed_without_other_commands() -> None:
    async def test() -> None:
        trio, _ = await started(3)
        for number in range(3):
            await trio.ask(MakeDirectory(trio.call(), f"/d/{number}", parents=True))
            for name in range(10):
                await trio.ask(Touch(trio.call(), f"/d/{number}/{name}"))
        await trio.ask(Delete(trio.call(), "/d", recursive=True, skip_trash=True))
        await TrashTask(trio.leader.state, trio.leader.leadership, trio.clock).run_once()
        assert trio.leader.state.parts.next_trash_expiry_ms() is None
        trio.check_invariants()

    run(test())


def test_idle_sessions_are_dropped() -> None:
    async def test() -> None:
        trio = await MasterTrio(session_expiry_s=100.0).start()
        await trio.ask(MakeDirectory(trio.call(), "/a"))
        task = SessionsTask(trio.config, trio.leader.state, trio.leader.leadership)
        before = len(trio.group.entries)
        await task.run_once()
        assert len(trio.group.entries) == before
        trio.clock.advance(101)
        other = await MasterTrio().start()
        await trio.ask(MakeDirectory(other.call(), "/b"))  # another session moves the state clock
        await task.run_once()
        assert len(trio.group.entries) == before + 2
        assert not trio.leader.state.parts.has_idle_sessions(100_000)

    run(test())


@pytest.mark.guarantee("Locks are cluster-wide")
def test_locks_expire_only_by_time_in_which_the_masters_were_serving() -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        await trio.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        await trio.ask(LockFile(trio.call(), b"h" * 16, FileLock(1, 1, True, True, 0, LOCK_END), True))
        task, state = LocksTask(trio.leader.state, trio.leader.leadership), trio.leader.state
        trio.clock.step_wall(-1e6)
        await task.run_once()
        trio.clock.advance(86_400)
        await task.run_once()
        assert not state.parts.locks.is_expired(b"h" * 16), "clients could not renew while the masters were paused"
        for _ in range(5):
            trio.clock.advance(10)
            await task.run_once()
        assert state.parts.locks.is_expired(b"h" * 16)

    run(test())


def test_all_completed_reports_are_compared_in_one_run() -> None:
    async def test() -> None:
        trio, _ = await started(3)
        await ReportsTask(trio.leader.reports).run_once()
        assert not await trio.leader.reports.compare_next()

    run(test())


class _FlakyTask:
    """A task that raises an expected and then an unexpected error before it succeeds."""

    name = "flaky"
    interval_s = 0.0

    def __init__(self) -> None:
        self.taken = 0
        self.done = asyncio.Event()

    async def run_once(self) -> None:
        self.taken += 1
        if self.taken == 1:
            raise NoQuorum("no leader")
        if self.taken == 2:
            raise ValueError("a bug")
        self.done.set()


def test_failed_run_does_not_terminate_a_task(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def test() -> None:
        trio = await MasterTrio().start()
        task = _FlakyTask()
        runner = asyncio.create_task(run_periodically(task, trio.leader.runner.may_run))
        await asyncio.wait_for(task.done.wait(), 60)
        runner.cancel()
        await asyncio.gather(runner, return_exceptions=True)

    run(test())
    assert events(caplog) == ["duty_interrupted", "duty_crashed"]


def test_follower_does_not_run_tasks() -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        task = _FlakyTask()
        runner = asyncio.create_task(run_periodically(task, trio.masters["m2"].runner.may_run))
        for _ in range(20):
            await asyncio.sleep(0)
        assert task.taken == 0
        trio.group.elect("m2")
        await asyncio.wait_for(task.done.wait(), 60)
        runner.cancel()
        await asyncio.gather(runner, return_exceptions=True)

    run(test())


def test_every_task_has_a_name_and_an_interval() -> None:
    async def test() -> None:
        trio = await MasterTrio().start()
        for task in trio.leader.runner.tasks.values():
            assert task.interval_s > 0
            await task.run_once()

    run(test())
