"""The leader's part of a sweep (dfs.master.state.versions.sweeps): propose its steps, one at a time."""

from __future__ import annotations

import asyncio
import math

from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireTrash
from dfs.master.tasks import run_and_log_errors


class SweepDriver:
    """Starts once a command leaves a sweep, because requests wait for it. After a failure, `TrashTask` goes on."""

    name = "version_sweeps"
    interval_s = math.inf

    def __init__(self, state: MasterState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership
        self._running: asyncio.Task[None] | None = None

    def component(self) -> Component:
        return Component(on_applied=self._start)

    def _start(self, _command: object) -> None:
        if self._state.parts.sweeps and self._leadership.is_leader and (not self._running or self._running.done()):
            self._running = asyncio.create_task(run_and_log_errors(self), name=self.name)

    async def run_once(self) -> None:
        while self._state.parts.sweeps:
            await self._leadership.propose_or_raise(ExpireTrash(0))
