"""What the chunk servers report about their tails: the lengths of open ones, and which belong to a lost state."""

import asyncio
from collections.abc import Iterable

import msgspec

from dfs.master.deletion.orders import Deletions
from dfs.master.files.sealing.calls import FENCE_TIMEOUT_S, TailCalls
from dfs.master.files.sealing.missed_seals import MissedSeals
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.parts import FileStatus, HeldTail
from dfs.paths import join
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

FENCES_PER_REPORT = 64  # each needs a connection; the rest wait for the server's next report
LOST_REPORT_S = 15.0  # how long a report of lost tails counts; a server without tails sends no report

log = get_logger(__name__)


class TailReports:
    """Handles TailReport, and fences the lost tails that it reveals. `LostTails` saves those."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        leadership: Leadership,
        calls: TailCalls,
        clock: Clock,
        deletions: Deletions,
        missed_seals: MissedSeals,
    ) -> None:
        self._state, self._view, self._leadership, self._calls = state, view, leadership, calls
        self._clock, self._deletions, self._missed_seals = clock, deletions, missed_seals
        self._seen: dict[ChunkHandle, tuple[int, float]] = {}  # length reported by the head, and when it changed
        self._fenced: dict[ServerId, set[ChunkHandle]] = {}  # the reported tails of a lost state that are fenced
        self._lost: dict[ServerId, tuple[float, set[ChunkHandle]]] = {}  # when it last reported which lost tails

    @request(m.TailReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def report(self, message: m.TailReport, deadline: Deadline) -> m.TailReportReply:
        """Record the lengths of a server's unsealed chunks, and reply with those that it may delete.

        These are the chunks that neither a file nor a repair can still need.
        """
        await self._leadership.barrier(deadline)
        held = message.tails[: m.TAIL_REPORT_MAX]
        now_s = self._clock.monotonic()
        for tail in held:
            known = self._state.parts.tails.of_handle(tail.handle)
            if known is not None and (message.server_id == known.servers[0] or tail.length < 0):
                before, _ = self._seen.get(tail.handle, (None, 0.0))
                is_restarted = before is not None and before < 0  # sticky: later reports from the head do not clear it
                if before != tail.length and not is_restarted:
                    self._seen[tail.handle] = (tail.length, now_s)
        self._lost[message.server_id] = (
            now_s,
            {tail.handle for tail in held if tail.length and self._is_lost(tail.handle)},
        )
        await self._fence_lost(message.server_id, [tail for tail in held if tail.length >= 0])
        await self._missed_seals.record(message.server_id, held, now_s)
        return await self._deletions.tail_drops(message.server_id, [tail.handle for tail in held])

    # --- open tails

    def last_change(self, handle: ChunkHandle) -> tuple[int, float]:
        """Return the reported length of an open tail, and when it changed; (0, now) if it was never reported.

        The length is negative if a server of the chain has restarted.
        """
        return self._seen.get(handle, (0, self._clock.monotonic()))

    def forget_sealed(self) -> None:
        """Drop the lengths of the tails that are no longer open."""
        self._seen = {handle: seen for handle, seen in self._seen.items() if self._state.parts.tails.of_handle(handle)}

    def with_tail_sizes(self, directory: str, entries: tuple[FileStatus, ...]) -> tuple[FileStatus, ...]:
        """Add the last reported length of unsealed chunks to listed file sizes.

        Unlike the size from `stat`, the result may lag by seconds.
        """
        reported = {
            name: self._seen.get(tail.handle, (0, 0.0))[0]
            for name, tail in self._state.parts.tails.names_below(directory)
        }
        if not any(length > 0 for length in reported.values()):
            return entries
        lengths = (max(0, reported.get(join(directory, entry.path), 0)) for entry in entries)
        return tuple(
            msgspec.structs.replace(entry, size=entry.size + length) if length else entry
            for entry, length in zip(entries, lengths, strict=True)
        )

    # --- lost tails

    async def _fence_lost(self, server_id: ServerId, tails: Iterable[HeldTail]) -> None:
        """Fence the open tails that a lost state has created. Their records would be in no file.

        A client learns of a tail only after `BeginTail`, so an unknown tail with records is not one that is being
        opened. That covers a rollback that was not detected.
        """
        lost = {it.handle for it in tails if self._is_lost(it.handle) or (it.length and self._is_unknown(it.handle))}
        fenced = self._fenced[server_id] = self._fenced.get(server_id, set()) & lost

        async def fence(handle: ChunkHandle) -> None:
            request = m.FenceTail(handle, self._calls.seal_token(handle))
            if await self._calls.ask_all((server_id,), request, m.FenceTailReply, FENCE_TIMEOUT_S, []):
                fenced.add(handle)
                log.warning("lost_tail_fenced", handle=handle, server_id=server_id)

        await asyncio.gather(*map(fence, sorted(lost - fenced)[:FENCES_PER_REPORT]))

    def _is_unknown(self, handle: ChunkHandle) -> bool:
        parts = self._state.parts
        return not (parts.tails.of_handle(handle) or handle in parts.chunks or parts.chunks.is_garbage(handle))

    def _is_lost(self, handle: ChunkHandle) -> bool:
        return allocated_ms(handle) < self._state.parts.incarnation_start_ms and self._is_unknown(handle)

    def lost_tails(self) -> dict[ChunkHandle, set[ServerId]]:
        """Return the reported lost tails that may hold records, each with the servers that have it."""
        since_s = self._clock.monotonic() - LOST_REPORT_S
        found: dict[ChunkHandle, set[ServerId]] = {}
        for server_id, (reported_s, handles) in self._lost.items():
            for handle in filter(self._is_lost, handles if reported_s >= since_s else ()):
                found.setdefault(handle, set()).add(server_id)
        return found

    def depends_on(self, server_id: ServerId) -> bool:
        """Return whether a draining server has a lost tail that no staying server has, or may yet report one."""
        if self._state.parts.writers.is_imported and self._clock.monotonic() - self._view.began_s < LOST_REPORT_S:
            return True
        staying = {server.server_id for server in self._state.parts.servers.all() if not server.is_leaving}
        return any(server_id in servers and not servers & staying for servers in self.lost_tails().values())
