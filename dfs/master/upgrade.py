"""The end of an upgrade: who still runs an older program, and the raise of the common level (dfs.feature_level).

Nothing ends an upgrade but an administrator: until then every node can go back to the release before. A cluster that
never had a file has nothing to go back to, so it begins at the newest level as soon as all its masters are there.

An upgrade is finished when every master has the raise on its disk. A majority is enough to raise the level, but on the
disk of a master that slept meanwhile an older program would start, and then wait for the others in vain.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from dfs.clock import Deadline
from dfs.config import ClusterConfig
from dfs.feature_level import LEVEL, LEVEL_FIRST
from dfs.ids import new_mark
from dfs.log import get_logger
from dfs.master.healing.servers import ClusterView
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BeginLife, RaiseLevel
from dfs.master.state.views import RegisteredServer
from dfs.net.aio_server import RequestContext
from dfs.net.messages import FinishUpgrade, FinishUpgradeReply, Message
from dfs.raft.replicated_log import ReplicatedLog

MISSING_SHOWN_MAX = 100  # nodes named in one reply
RAISE_WAIT_S = 1.0  # for the raise to be on the disks of all masters; less than a client waits for an answer
RAISE_LOOK_S = 0.05  # between two looks

log = get_logger(__name__)


class UpgradeCoordinator:
    """The leader's answers about levels."""

    def __init__(
        self,
        config: ClusterConfig,
        state: MasterState,
        view: ClusterView,
        leadership: Leadership,
        replicated: ReplicatedLog,
    ) -> None:
        self._config, self._state, self._view = config, state, view
        self._leadership, self._log = leadership, replicated

    def missing(self) -> list[str]:
        """Return the nodes that run an older program, or were not heard by this leader."""
        servers = self._state.servers()
        return [
            *self._masters_below(self._log.levels),
            *(f"chunk server {server.name}" for server in servers if self._is_missing(server)),
        ]

    def _masters_below(self, levels: Mapping[str, int]) -> list[str]:
        return [f"master {m.name}" for m in self._config.masters if levels.get(m.name, LEVEL_FIRST) < LEVEL]

    def _is_missing(self, server: RegisteredServer) -> bool:
        seen = self._view.get(server.server_id)
        if seen is not None and (seen.is_replaced or seen.level >= LEVEL):
            return False
        return not server.is_leaving or bool(self._state.chunks.sets_on(server.server_id))  # a drained one may be gone

    async def finish(self, message: FinishUpgrade, context: RequestContext) -> Message:
        """Raise the level unless a node is missing; once it is raised, those masters are that lack it on their disks.

        Asked again, it goes on where it was.
        """
        await self._leadership.barrier(context.deadline)
        missing = [] if self._state.level >= LEVEL else self.missing()
        if not missing and not message.is_plan:
            await self.raise_level(context.peer)
            await self._wait_for_disks(context.deadline)
        if self._state.level >= LEVEL:
            missing = self._masters_below(self._log.disk_levels)
        shown = missing[:MISSING_SHOWN_MAX]
        if len(missing) > len(shown):
            shown.append(f"{len(missing) - len(shown)} more")
        return FinishUpgradeReply(self._state.level, LEVEL, tuple(shown))

    async def catch_up(self) -> None:
        """Wait until the state holds all that was there before this master led, which it may still have to apply."""
        await self._leadership.barrier(Deadline.after(RAISE_WAIT_S))

    async def raise_level(self, asked_by: str) -> None:
        """Let the cluster use all that this program knows; no node can go back from then on."""
        if self._state.level < LEVEL:
            await self._leadership.propose_or_raise(RaiseLevel(LEVEL))
            log.info("level_raised", level=LEVEL, asked_by=asked_by)
        if not self._state.life:
            await self._leadership.propose_or_raise(BeginLife(new_mark()))

    async def _wait_for_disks(self, deadline: Deadline) -> None:
        until = deadline.no_later_than(RAISE_WAIT_S)
        while self._masters_below(self._log.disk_levels) and not until.has_passed:
            await asyncio.sleep(RAISE_LOOK_S)
            self._leadership.require()


class FoundingDuty:
    """Let a cluster that never had a file begin at the newest level."""

    name = "founding"

    def __init__(self, upgrade: UpgradeCoordinator, state: MasterState) -> None:
        self._upgrade, self._state = upgrade, state

    @property
    def interval_s(self) -> float:
        """The first file should find it done; a cluster that has files is never new again."""
        return 0.2 if self._state.is_untouched and self._state.level < LEVEL else 60.0

    async def run_once(self) -> None:
        if self._is_new():
            await self._upgrade.catch_up()
            if self._is_new():
                await self._upgrade.raise_level("a new cluster")

    def _is_new(self) -> bool:
        return self._state.level < LEVEL and self._state.is_untouched and not self._upgrade.missing()
