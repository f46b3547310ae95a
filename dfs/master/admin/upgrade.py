"""Finish an upgrade: find nodes that run an older version, and raise the feature level (dfs.rules.feature_level).

Only an administrator finishes an upgrade; until then, every node can be rolled back to the previous release. New
clusters and those of still older releases get their level from dfs.master.conversion.

An upgrade is finished when every master has the new level on disk. A quorum is enough to raise the level, but an older
version could still start on the disk of a master that missed the change, and would then wait for the others forever.
"""

import asyncio
from collections.abc import Mapping

from dfs.errors import Overloaded
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.raft.replicated_log import ReplicatedLog
from dfs.rules.feature_level import LEVEL
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

MISSING_SHOWN_MAX = 100  # maximum number of nodes listed in one reply
RAISE_WAIT_S = 1.0  # for all masters to persist the new level; shorter than a client's request timeout
RAISE_POLL_S = 0.05  # polling interval during that wait

log = get_logger(__name__)


class UpgradeCoordinator:
    """Handles feature level requests on the leader."""

    def __init__(
        self, state: MasterState, view: ClusterView, leadership: Leadership, replicated: ReplicatedLog
    ) -> None:
        self._state, self._view, self._leadership, self._log = state, view, leadership, replicated

    def component(self) -> Component:
        return Component(handlers={m.FinishUpgrade: self.finish})

    def missing(self) -> list[str]:
        """Return the nodes that run an older version or have not contacted this leader."""
        servers = self._state.parts.servers.all()
        return [
            *self._masters_below(self._log.levels),
            *(f"chunk server {server.name}" for server in servers if self._is_missing(server)),
        ]

    def _masters_below(self, levels: Mapping[str, int]) -> list[str]:
        return [f"master {m.name}" for m in self._leadership.masters if levels.get(m.name, 0) < LEVEL]

    def _is_missing(self, server: RegisteredServer) -> bool:
        seen = self._view.get(server.server_id)
        if seen is not None and (seen.is_replaced or seen.level >= LEVEL):
            return False
        # A drained server may be off.
        return not server.is_leaving or bool(self._state.parts.chunks.replica_count_of(server.server_id))

    @request(m.FinishUpgrade, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def finish(self, message: m.FinishUpgrade, context: RequestContext) -> m.Message:
        """Raise the feature level if all nodes support it, and reply with the nodes that block the upgrade.

        Once the level is raised, the reply lists the masters that have not persisted it yet. The request is idempotent.
        """
        await self._wait_for_registrations(context.deadline)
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
        return m.FinishUpgradeReply(self._state.level, LEVEL, tuple(shown))

    async def raise_level(self, asked_by: str) -> None:
        """Raise the feature level to the newest that this version supports. No node can be rolled back afterwards."""
        if self._state.level < LEVEL:
            await self._leadership.propose_or_raise(RaiseLevel(LEVEL))
            log.info("level_raised", level=LEVEL, asked_by=asked_by)

    async def _wait_for_registrations(self, deadline: Deadline) -> None:
        """Give the chunk servers time to find a new leader, which otherwise cannot tell their versions."""
        until = deadline.no_later_than(RAISE_WAIT_S)
        while self._state.level < LEVEL:
            self._leadership.require()
            servers, now_s = (
                (it.server_id for it in self._state.parts.servers.all()),
                self._leadership.clock.monotonic(),
            )
            if all(map(self._view.get, self._view.offered(servers, now_s))) or not self._view.is_new_leader(now_s):
                return
            if until.has_passed:
                raise Overloaded("the new leader is waiting for the chunk servers to register; try again")
            await asyncio.sleep(RAISE_POLL_S)

    async def _wait_for_disks(self, deadline: Deadline) -> None:
        until = deadline.no_later_than(RAISE_WAIT_S)
        while self._masters_below(self._log.disk_levels) and not until.has_passed:
            await asyncio.sleep(RAISE_POLL_S)
            self._leadership.require()
