"""Turns a client's mutation into the command for the log, and proposes it."""

from collections.abc import Awaitable

from dfs.errors import InvalidArgument
from dfs.master.component import Component
from dfs.master.files.inline import InlineChunks
from dfs.master.files.lock_queues import LockQueues
from dfs.master.leadership import Leadership
from dfs.master.proposals import ProposalQueue
from dfs.master.raft_state import MasterState
from dfs.master.state.access.consent import compliance_period
from dfs.master.state.operations.levels import in_logged_form
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.feature_level import LEVEL
from dfs.rules.formatting import rough_duration


class Mutations:
    """The handler of all mutations. Not thread-safe."""

    def __init__(
        self,
        state: MasterState,
        leadership: Leadership,
        proposals: ProposalQueue,
        lock_queues: LockQueues,
        inline: InlineChunks,
    ) -> None:
        self._state, self._leadership, self._config = state, leadership, leadership.config
        self._proposals, self._lock_queues, self._inline = proposals, lock_queues, inline
        self.reset()

    def component(self) -> Component:
        return Component(on_leadership=self.reset)

    def reset(self) -> None:
        self._knows_level = False  # whether this leader has applied all entries from earlier terms

    def handle(self, message: m.Mutation, context: RequestContext) -> Awaitable[m.Message]:
        if self._knows_level or self._state.level >= LEVEL:
            return self._propose(message, context)
        return self._propose_after_barrier(message, context)

    async def _propose_after_barrier(self, message: m.Mutation, context: RequestContext) -> m.Message:
        """Wait for a read barrier first, because a new leader may not have applied a feature level increase yet."""
        await self._leadership.barrier(context.deadline)
        self._knows_level = True
        return await self._propose(message, context)

    def _propose(self, message: m.Mutation, context: RequestContext) -> Awaitable[m.Message]:
        message = in_logged_form(message, self._state.level, self._config.replication)
        self._check_compliance(message)
        if isinstance(message, m.LockFile):
            message = self._lock_queues.with_turn(message, context.caller)
        message = self._inline.with_handles(message)
        return self._proposals.wait(message, context.deadline, context.caller)

    def _check_compliance(self, message: m.Mutation) -> None:
        """Refuse a retention that nobody could shorten, if it is longer than the configuration allows."""
        period = compliance_period(message, self._leadership.clock.wall_ms())
        if period is not None and period[1] > (limit_ms := round(self._config.compliance_max_s * 1000)):
            raise InvalidArgument(
                f"a retention in compliance mode can last at most {rough_duration(limit_ms)}; choose a shorter one, "
                "or have an administrator raise compliance_max in cluster.ini"
            )
