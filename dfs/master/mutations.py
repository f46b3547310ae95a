"""Turns a client's mutation into the command for the log, and proposes it."""

from __future__ import annotations

from collections.abc import Awaitable

import msgspec

from dfs.feature_level import LEVEL, LEVEL_ATTRIBUTES, LEVEL_ID_SKIPS, LEVEL_INODES
from dfs.master.component import Component
from dfs.master.files.inline import InlineChunks
from dfs.master.files.lock_queues import LockQueues
from dfs.master.leadership import Leadership
from dfs.master.proposals import ProposalQueue
from dfs.master.raft_state import SINCE, MasterState
from dfs.master.state.tree.attributes import without_attributes, without_nanoseconds
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext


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
        if (
            isinstance(message, m.CommitFile | m.CommitMany | m.CommitTogether | m.ComposeFile)
            and not message.replication
        ):
            # Resolve the default here: the state machine must not depend on local configuration.
            message = msgspec.structs.replace(message, replication=self._config.replication)
        if self._state.level < LEVEL_ATTRIBUTES and type(message) not in SINCE:
            message = without_attributes(message)
        if self._state.level < LEVEL_INODES:
            message = without_nanoseconds(message)
        if self._state.level < LEVEL_ID_SKIPS and isinstance(message, m.AppendExtents):
            message = msgspec.structs.replace(message, seen=None)  # an older master stops at an unknown field
        if isinstance(message, m.LockFile):
            message = self._lock_queues.with_turn(message, context.caller)
        message = self._inline.with_handles(message)
        return self._proposals.wait(message, context.deadline, context.caller)
