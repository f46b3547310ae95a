"""The leader's part of a sweep (dfs.master.state.versions.sweeps): propose its steps, one at a time."""

import asyncio
from typing import Final

from dfs.master.component import Component
from dfs.master.files.pacing import Pacer
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ContinueSweep
from dfs.master.state.tree.nodes import count_nodes
from dfs.master.state.versions import sweeps
from dfs.master.tasks import run_and_log_errors

# Pauses make a sweep about five times as long. Without them, the move of a tree of this size takes about as long as
# the default timeout of the requests that wait for it.
HURRIED_ENTRIES_MAX: Final = 50_000


class SweepDriver:
    """Starts once a command leaves a sweep, because requests wait for it. A periodic run resumes after a failure."""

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
        while queue := self._state.parts.sweeps:
            self._turn += 1
            turn, namespace = self._turn, self._state.parts.namespace
            is_hurried = count_nodes(queue[queue.index_for(namespace, turn)].tree(namespace)) <= HURRIED_ENTRIES_MAX
            async with self._pacer.step(sweeps.STEP_MAX, is_hurried=is_hurried) as limit:
                await self._leadership.propose_or_raise(ContinueSweep(turn, limit))
