"""The leader's part of a sweep (dfs.master.state.versions.sweeps): propose its steps, one at a time."""

import asyncio
from typing import Final

from dfs.master.component import Component
from dfs.master.files.pacing import Pacer
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ContinueSweep, SweepAhead
from dfs.master.state.versions import sweeps
from dfs.master.tasks import run_and_log_errors

AHEAD_STEPS_MAX: Final = 4  # for waiting requests, between two turns; the limit keeps them from starving the sweep
BUSY_STEP_MAX: Final = 50  # entries per turn while clients are active, whose requests wait for a step or two


class SweepDriver:
    """Starts once a command leaves a sweep. A periodic run resumes after a failure.

    It does not pause, because some requests wait for the end. Other requests are served between its steps.
    """

    name = "version_sweeps"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership, pacer: Pacer) -> None:
        self._state, self._leadership, self._pacer = state, leadership, pacer
        self._turn = 0
        self._running: asyncio.Task[None] | None = None

    def component(self) -> Component:
        return Component(tasks=[self], on_applied=self._start)

    def _start(self, _command: object) -> None:
        if self._state.parts.sweeps and self._leadership.is_leader and (not self._running or self._running.done()):
            self._running = asyncio.create_task(run_and_log_errors(self), name=self.name)

    async def run_once(self) -> None:
        while self._state.parts.sweeps:
            self._turn += 1
            limit = BUSY_STEP_MAX if self._pacer.has_active_clients() else sweeps.STEP_MAX
            await self._leadership.propose_or_raise(ContinueSweep(self._turn, limit))
            for _ in range(AHEAD_STEPS_MAX):
                parts = self._state.parts
                if (wanted := parts.sweeps.take_wanted()) is None:
                    break
                await self._leadership.propose_or_raise(command := SweepAhead(*wanted, sweeps.STEP_MAX))
                parts.sweeps.want(parts.namespace, command.paths, is_shallow=command.is_shallow)  # if any is left
