"""Keep background compaction away from the files that clients of earlier releases locate (see `HoldTable`)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from dfs.errors import DfsError
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.connections import Connections
from dfs.master.leader_calls import call_leader
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import HoldFile
from dfs.master.state.queries.files import regular_file
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.feature_level import LEVEL_COMPACTION
from dfs.rules.ids import ID_SIZE
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

HOLD_MS: Final = 7 * 86_400_000  # the minimum time for which a file is held after a `Locate`
RENEW_MS: Final = 86_400_000  # a hold is committed for this much longer, so that most requests need no log entry
TRIES_MAX: Final = 2  # holds per request; more would only chase a concurrent writer
FORWARDED_MAX: Final = 64  # concurrent requests from a follower to the leader
FORWARD_TIMEOUT_S: Final = 5.0

log = get_logger(__name__)


class ReleasedReaders:
    """Serves `Locate` by extent index, which only clients from before feature level 3 use at that level."""

    def __init__(self, state: MasterState, leadership: Leadership, connections: Connections) -> None:
        self._state, self._leadership, self._connections = state, leadership, connections
        self._forwarded: dict[str, asyncio.Task[None]] = {}

    def component(self) -> Component:
        return Component(interceptors=[Interceptor((m.Locate,), self._is_sender_of, self._serve)])

    def _is_sender_of(self, message: m.Locate) -> bool:
        return message.offset < 0 and self._state.level >= LEVEL_COMPACTION

    def _serve(self, message: m.Locate, context: RequestContext, read: Handler) -> Awaitable[m.Message]:
        if context.caller.key_id:  # a client of an earlier release has no access key
            return read(message, context)
        return self._locate(lambda: read(message, context), context.deadline)

    async def _locate(self, read: Callable[[], Awaitable[m.Message]], deadline: Deadline) -> m.Message:
        """Return the reply of `read` once its file is held. A stale read does not wait, because it needs no leader."""
        reply = await read()
        for _ in range(TRIES_MAX):
            if not isinstance(reply, m.LocateReply) or (command := self._missing_hold(reply.status.path)) is None:
                break
            if not self._leadership.is_leader:
                self._forward(reply.status.path)
                break
            try:
                await self._leadership.propose(command, deadline.no_later_than(deadline.remaining_s() / 2))
            except DfsError as error:  # the read itself has succeeded
                log.info("file_not_held", path=reply.status.path, reason=error.message)
                break
            reply = await read()  # a relocation may have preceded the hold in the log
        return reply

    def _missing_hold(self, path: str) -> HoldFile | None:
        try:
            file = regular_file(self._state.parts, path)
        except DfsError:
            return None
        if len(file.extents) in (0, ID_SIZE) and self._state.parts.tails.at(path) is None:
            return None  # compaction has no reason to move a whole chunk
        until_ms = self._state.parts.clock_at(self._leadership.clock.wall_ms()) + HOLD_MS
        if self._state.parts.holds.until_ms(file.inode, file.version) >= until_ms:
            return None
        return HoldFile(file.inode, file.version, until_ms + RENEW_MS)

    def _forward(self, path: str) -> None:
        async def forward() -> None:
            request = m.Locate(path, takes_inline=True, knows_holes=True)
            try:
                with contextlib.suppress(DfsError):
                    await call_leader(self._leadership, self._connections, request, Deadline.after(FORWARD_TIMEOUT_S))
            finally:
                del self._forwarded[path]

        if path not in self._forwarded and len(self._forwarded) < FORWARDED_MAX:
            self._forwarded[path] = asyncio.create_task(forward())
