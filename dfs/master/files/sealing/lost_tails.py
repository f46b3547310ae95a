"""Keeps the records in lost tails: record-append chunks that masters opened before they returned to an older state.

Chunk servers acknowledge records without the masters, so such a tail can hold records from after the loss. It stays as
it is while a newer copy of the metadata may refer to it, and `dfs admin delete-strays` turns it into a file.

Saving it automatically would make the restored state diverge from that copy. Until it is saved, its servers cannot all
finish draining.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

from dfs import errors
from dfs.master.files.sealing.calls import FENCE_TIMEOUT_S, TailCalls
from dfs.master.files.sealing.plan import plan_seal
from dfs.master.leadership import TASK_TIMEOUT_S, Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.commands import ReopenTail
from dfs.master.state.parts import TIME_MAX_MS
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.tree.tails import TailRecord
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms, id_text
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class LostTails:
    """Saves lost tails as files. It keeps no state, so any leader can repeat or continue the work."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        leadership: Leadership,
        calls: TailCalls,
        seal: Callable[[str, ChunkHandle], Awaitable[None]],
        propose_sealed: Callable[[m.Message, Deadline], Awaitable[m.Message]],
    ) -> None:
        self._state, self._seal, self._propose_sealed = state, seal, propose_sealed
        self._view, self._calls, self._clock = view, calls, leadership.clock

    async def save(self, server_id: ServerId, handle: ChunkHandle, *, is_plan: bool) -> m.LostTail | None:
        """Save a lost tail that a server has. Return None if it holds no acknowledged record, and may be deleted."""
        path = self._free_path(handle)
        try:
            length, servers = await self._fence_everywhere(path, handle, server_id)
            if length and not is_plan:
                reopen = ReopenTail(path, handle, servers, length)
                reply = await self._propose_sealed(reopen, Deadline.after(TASK_TIMEOUT_S))
                if isinstance(reply, m.ErrorReply):
                    raise reply.error()
        except errors.DfsError as error:
            return m.LostTail(path, failure=error.message)
        if length and not is_plan:
            log.warning("lost_tail_saved", path=path, handle=handle, length=length, servers=len(servers))
            try:
                await self._seal(path, handle)
            except errors.DfsError as error:  # `TailTask` tries again
                return m.LostTail(path, failure=f"the file exists, but may not be readable yet: {error.message}")
        return m.LostTail(path, length) if length else None

    async def _fence_everywhere(
        self, path: str, handle: ChunkHandle, holder: ServerId
    ) -> tuple[int, tuple[ServerId, ...]]:
        """Fence a lost tail, whose chain is unknown. Return the length at which to seal it, and the servers for that.

        A length of 0 means that server `holder` may delete it. Raise `NotEnoughServers` if the length is unknown.
        """
        servers = tuple(server.server_id for server in self._state.parts.servers.all())
        others = sorted(self._view.offered((it for it in servers if it != holder), self._clock.monotonic()))
        fence, reasons = m.FenceTail(handle, self._calls.seal_token(handle)), list[str]()
        own, rest = await asyncio.gather(
            self._calls.ask_all((holder,), fence, m.FenceTailReply, FENCE_TIMEOUT_S, reasons),
            self._calls.ask_all(others, fence, m.FenceTailReply, FENCE_TIMEOUT_S, None),
        )
        fenced = own + rest
        plan = plan_seal([answer for _, answer in fenced])
        if plan is None or not (plan.length or own):
            raise errors.NotEnoughServers(f"cannot read the tail: {'; '.join(reasons)}")
        if plan.length and all(answer.published_length < 0 for _, answer in fenced):
            # No appender waits for this seal, so it can wait for a server that may have a better copy.
            tail, silent = TailRecord(path, handle, servers, 0, 0), set(servers).difference(dict(fenced))
            asked = (self._calls.why_may_have_tail(tail, it, ignores_corrupt=True) for it in sorted(silent))
            if unsure := [why for why in await asyncio.gather(*asked) if why]:
                raise errors.NotEnoughServers(
                    f"other servers may have more of them; start, repair or remove these: {'; '.join(unsure)}"
                )
        return plan.length, tuple(fenced[index][0] for index in plan.servers)[: m.REPLICATION_MAX]

    def _free_path(self, handle: ChunkHandle) -> str:
        """Return an unused path, which says when the tail was opened."""
        opened_ms = min(max(0, allocated_ms(handle) - self._state.clock_offset_ms), TIME_MAX_MS)
        opened = datetime.fromtimestamp(opened_ms // 1000, UTC)
        path = f"{m.LOST_TAILS_DIRECTORY}/records-{opened:%Y%m%dT%H%M%SZ}-{id_text(handle)}"
        candidates = itertools.chain([path], (f"{path}.{number}" for number in itertools.count(1)))
        return next(itertools.filterfalse(self._exists, candidates))

    def _exists(self, path: str) -> bool:
        try:
            stat_path(self._state.parts, path)
        except errors.DfsError:  # `ReopenTail` reports any other problem with the path
            return False
        return True
