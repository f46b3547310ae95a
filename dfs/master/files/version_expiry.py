"""The leader's task that deletes the old file versions which their directories no longer keep."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Final

from dfs.errors import Conflict, Overloaded
from dfs.log import get_logger
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireVersions
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.expiry import ExpiryScan

STEP_MAX: Final = 200  # names and versions examined at a time; the paths of all fit in one command
STEPS_MAX: Final = 25  # per run, which then takes a few percent of the leader's time
REST_FACTOR: Final = 10  # after each round over all directories, the task skips this many runs per run that it took

log = get_logger(__name__)


class VersionExpiryTask:
    """Scans the versioned directories in turn. A new leader starts over."""

    name = "version_expiry"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership
        self._scans: list[ExpiryScan] = []
        self._rest = 0

    def component(self) -> Component:
        return Component(tasks=[self])

    async def run_once(self) -> None:
        if not self._scans and self._rest:
            self._rest -= 1
            return
        if not self._scans:
            self._scans = [ExpiryScan(root) for root in sorted(self._state.parts.versioned) if self._expires(root)]
        if not self._scans:
            return
        self._rest += REST_FACTOR
        for _ in range(STEPS_MAX):
            if self._scans and not self._state.parts.is_blocked and not await self._step(self._scans[-1]):
                self._scans.pop()
            await asyncio.sleep(0)

    def _expires(self, root: str) -> bool:
        parts = self._state.parts
        return not parts.versioned.get(root, True) and parts.keeper.settings(root).expires

    async def _step(self, scan: ExpiryScan) -> bool:
        """Examine the next versions of a directory, and return whether it may have more."""
        parts = self._state.parts
        directory = parts.keeper.node(scan.root)
        if not isinstance(directory, Directory) or not self._expires(scan.root):
            return False
        # The wall clock, because the calendar time stays in the future after a clock was wrong.
        seen = list(islice(scan.advance(directory, self._leadership.clock.wall_ms()), STEP_MAX))
        if expired := tuple(filter(None, seen)):
            command = ExpireVersions(scan.root, parts.keeper.settings(scan.root), expired)
            with suppress(Conflict, Overloaded):  # the next round decides again
                await self._leadership.propose_or_raise(command)
                log.info("versions_expired", directory=scan.root, count=len(expired))
        return len(seen) == STEP_MAX
