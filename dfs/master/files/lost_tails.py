"""Keeps the records in lost tails: record-append chunks that masters opened before they returned to an older state.

Chunk servers acknowledge records without the masters, so such a tail can hold records from after the loss. It stays as
it is while a newer copy of the metadata may refer to it, and `dfs admin delete-strays` turns it into a file.
"""

from __future__ import annotations

import itertools
from datetime import UTC, datetime

from dfs import errors
from dfs.ids import ChunkHandle, ServerId, allocated_ms, id_text
from dfs.log import get_logger
from dfs.master.files.tails import TailCoordinator
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ReopenTail
from dfs.master.state.parts import TIME_MAX_MS
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m

log = get_logger(__name__)


class LostTails:
    """Saves lost tails as files. It keeps no state, so any leader can repeat or continue the work."""

    def __init__(self, state: MasterState, leadership: Leadership, tails: TailCoordinator) -> None:
        self._state, self._leadership, self._tails = state, leadership, tails

    async def save(self, server_id: ServerId, handle: ChunkHandle, *, is_plan: bool) -> m.LostTail | None:
        """Save a lost tail that a server has. Return None if it holds no acknowledged record, and may be deleted."""
        path = self._free_path(handle)
        try:
            length, servers = await self._tails.fence_everywhere(path, handle, server_id)
            if length and not is_plan:
                await self._leadership.propose_or_raise(ReopenTail(path, handle, servers, length))
        except errors.DfsError as error:
            return m.LostTail(path, failure=error.message)
        if length and not is_plan:
            log.warning("lost_tail_saved", path=path, handle=handle, length=length, servers=len(servers))
            try:
                await self._tails.seal(path, handle)
            except errors.DfsError as error:  # `TailTask` tries again
                return m.LostTail(path, failure=f"the file exists, but may not be readable yet: {error.message}")
        return m.LostTail(path, length) if length else None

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
