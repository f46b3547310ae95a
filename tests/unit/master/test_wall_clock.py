"""Grace periods and limits still work after the masters accepted a wall-clock time far in the future."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from dfs.master.component import BackgroundTask
from dfs.master.files.chunk_locator import KEEP_WITHIN_S
from dfs.master.state.clients import sessions
from dfs.master.state.commands import RaiseLevel
from dfs.net.messages import Allocate, AllocateReply, Delete, MakeDirectory
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import new_session_id
from tests.support.in_process.masters import GENERAL_TASKS, FakeChunkServer, MasterTrio, tasks_of

pytestmark = pytest.mark.guarantee("One wrong clock is harmless")


AHEAD_S = 400 * 86400.0
STEP_S = 10.0


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


class Scene:
    """Masters whose state clock was pushed far ahead, and one chunk server."""

    def __init__(self, **settings: Any) -> None:
        self.trio = MasterTrio(**settings)
        self.server = FakeChunkServer(self.trio, 1)
        self.background_tasks: list[BackgroundTask] = []

    async def start(self) -> Scene:
        trio = await self.trio.start()
        await self.server.join()
        await trio.leader.leadership.propose_or_raise(RaiseLevel(LEVEL))
        trio.clock.advance(60)
        trio.clock.step_wall(AHEAD_S)
        await trio.ask(MakeDirectory(trio.call(), "/made-in-the-future"))
        trio.clock.step_wall(-AHEAD_S)
        await self.server.beat()
        master = trio.leader
        self.background_tasks = tasks_of(master, *GENERAL_TASKS, "writers")
        await self.tick()
        return self

    async def tick(self) -> None:
        self.trio.clock.advance(STEP_S)
        await self.server.work()
        for task in self.background_tasks:
            await task.run_once()

    async def until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Advance time, with heartbeats and background tasks, until `condition()` is true."""
        for _ in range(int(seconds / STEP_S)):
            await self.tick()
            if condition():
                return
        pytest.fail(f"condition not met after {seconds} s")


def test_space_is_reclaimed_after_the_clock_was_ahead() -> None:
    async def test() -> None:
        scene = await Scene(trash_keep_s=3600.0).start()
        for number, skip_trash in enumerate((True, False)):
            (handle,) = await scene.trio.store(f"/{number}", replication=1)
            scene.server.put(handle, 1000, 7)
            await scene.trio.ask(Delete(scene.trio.call(), f"/{number}", skip_trash=skip_trash))
        await scene.until(lambda: len(scene.server.replicas) == 1, 3 * 3600.0)
        await scene.until(lambda: not scene.server.replicas, 5 * 3600.0)

    run(test())


def test_interrupted_puts_expire_after_the_clock_was_ahead() -> None:
    async def test() -> None:
        scene = await Scene().start()
        place = await scene.trio.expect(AllocateReply, Allocate(1, 1, is_kept=True))
        await scene.server.beat(added=[scene.server.put(place.chunks[0].handle, 1000, 7)])
        await scene.until(lambda: not scene.server.replicas, 4 * KEEP_WITHIN_S)

    run(test())


def test_sessions_expire_after_the_clock_was_ahead(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        scene = await Scene().start()
        for number in range(2 * sessions.SESSIONS_MAX):
            for _ in range(round(2 * sessions.IDLE_KEPT_MS / 1000 / STEP_S)):
                await scene.tick()
            await scene.trio.ask(MakeDirectory(CallId(new_session_id(), 1, 1), f"/{number}"))
            assert len(scene.trio.leader.state.parts.sessions) <= sessions.SESSIONS_MAX

    monkeypatch.setattr(sessions.SessionTable.__init__, "__defaults__", (2,))
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 2)
    run(test())
