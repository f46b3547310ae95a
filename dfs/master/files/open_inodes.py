"""Keeps deleted files while a mount has them open."""

from dfs.errors import InvalidArgument, LimitExceeded
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.operations import identities
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import LIST, on_root
from dfs.master.state.queries.open_files import divide_pins, plan_pins
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.ids import ID_SIZE


class OpenInodes:
    """Handles `KeepOpen` on the leader."""

    def __init__(self, state: MasterState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership

    def component(self) -> Component:
        return Component(handlers={m.KeepOpen: self.keep})

    @request(
        m.KeepOpen, paths={}, rights=on_root(LIST, confine=identities.own_open_files), is_audited=False, is_counted=True
    )
    async def keep(self, message: m.KeepOpen, context: RequestContext) -> m.Message:
        """Handle a mount's list of open inodes.

        A command is logged only for inodes that have no name left, and to renew the mounts' lease.
        """
        if len(message.inodes) > m.OPEN_INODES_MAX:
            raise LimitExceeded(f"request names {len(message.inodes)} inodes, the limit is {m.OPEN_INODES_MAX}")
        if len(message.holder) not in (0, ID_SIZE):
            raise InvalidArgument(f"the ID of a mount must be {ID_SIZE} bytes, got {len(message.holder)}")
        await self._leadership.barrier(context.deadline)
        message = authorize_caller(self._state.parts, message, context.caller)
        if (command := plan_pins(self._state.parts, message.inodes, message.holder)) is not None:
            for part in divide_pins(self._state.parts, command):
                await self._leadership.propose_or_raise(part)
        return m.Done()
