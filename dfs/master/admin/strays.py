"""Handle `DeleteStrays`: supply an administrator's consent to dfs.master.deletion, one page of one server at a time.

The leader keeps no state for it, so the request can be repeated on any leader.

The leader refuses while the state is in any doubt, and while the servers' metadata backups are unknown, because a
backup may refer to the strays. It then fences the strays against late commits, saves the stray tails that hold records,
checks for doubts again, and orders the deletion. A stray without a garbage record, such as one that is only in the
quarantine, may have to wait for the next backup.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dfs import errors
from dfs.master.admin.administration import ServerAdministration
from dfs.master.admin.disk_calls import DELETE_TIMEOUT_S, NOT_REACHED, DiskCalls
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.component import Component
from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.facts import FactFinder
from dfs.master.deletion.newer_copies import NewerCopies
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.trust import Doubt, Trust
from dfs.master.files.sealing.lost_tails import LostTails
from dfs.master.healing.group_repair import count_undecodable
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state.commands import FenceStrays
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.queries.space import space_status
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.rules.formatting import count_text
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

TAILS_PER_PAGE: Final = 16  # each needs a call to every server, and a seal
STATE_MISSING: Final = (
    "the masters started with an empty state beside existing data, so their disks may not be mounted; run "
    "`dfs admin recover` (see `dfs help recovery`)"
)
BACKUPS_UNKNOWN: Final = (
    "they may belong to a metadata backup on chunk servers that the leader has not asked yet. Start the stopped "
    "servers, or remove lost ones with `dfs admin remove`, and try again"
)
REPORTS_PENDING: Final = "the leader is waiting for the reports of the chunk servers; retry shortly"

log = get_logger(__name__)


class StrayAdministration:
    """Handles `DeleteStrays` on the leader."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        leadership: Leadership,
        *,
        servers: ServerAdministration,
        calls: DiskCalls,
        status: Callable[[], m.GetClusterStatusReply],
        backups: BackupCoordinator,
        lost_tails: LostTails,
        newer: NewerCopies,
        trust: TrustAssessor,
        facts: FactFinder,
        deletions: Deletions,
    ) -> None:
        self._state, self._view, self._reports, self._leadership = state, view, reports, leadership
        self._servers, self._calls, self._status, self._backups = servers, calls, status, backups
        self._newer, self._trust, self._facts, self._deletions = newer, trust, facts, deletions
        self._clock, self._lost_tails = leadership.clock, lost_tails

    def component(self) -> Component:
        return Component(handlers={m.DeleteStrays: self.delete})

    @request(m.DeleteStrays, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def delete(self, message: m.DeleteStrays, context: RequestContext) -> m.Message:
        calls, deadline = self._calls, context.deadline
        if not message.after:
            self._leadership.require()
            await self._newer.find_excluded()
        trust = await self._assess(message, deadline, has_strays=False)
        if not (message.after or message.is_plan or message.is_forced):
            _require(await self._with_missing_chunks(trust))
        server, began_ms = self._servers.find(message.name), self._state.parts.incarnation_start_ms
        if self._view.liveness(server.server_id, self._clock.monotonic()) is Liveness.DEAD:
            return m.DeleteStraysReply(began_ms, failure="it is not running")
        try:
            page = await calls.call(server, m.ListStored(calls.token(), message.after), m.ListStoredReply)
        except NOT_REACHED as error:
            return m.DeleteStraysReply(began_ms, failure=error.message)
        if not message.is_plan and self._state.parts.horizon_ms < began_ms:
            # A client that outlived the restore could otherwise commit a chunk after its replicas were deleted.
            await self._leadership.propose_or_raise(FenceStrays())
        found = [chunk for chunk in page.chunks if self._facts.is_stray(server.server_id, chunk.handle)]
        trust = await self._assess(message, deadline, has_strays=bool(found))
        after, tails = page.after, [it.handle for it in found if it.is_tail]
        if len(tails) > TAILS_PER_PAGE:
            del tails[TAILS_PER_PAGE:]
            after, found = tails[-1], [it for it in found if it.handle <= tails[-1]]
        saved = await self._save_tails(message, server, tails)
        if tails:  # the saves may have taken a while
            trust = await self._assess(message, deadline, has_strays=True)
        found, lost_tails = [it for it in found if it.handle not in saved], tuple(saved.values())
        empty_tails = set(tails).difference(saved)
        strays = self._deletions.deletable_strays(server.server_id, found, trust, empty_tails)
        if strays and not message.is_plan:
            order = self._deletions.stray_order(server.server_id, strays, trust, empty_tails, calls.token())
            try:
                kept = (await calls.call(server, order, m.DeleteStoredReply, DELETE_TIMEOUT_S)).kept
            except NOT_REACHED as error:
                return m.DeleteStraysReply(began_ms, failure=error.message, lost_tails=lost_tails)
            deleted = set(order.handles).difference(kept)
            strays = [chunk for chunk in strays if chunk.handle in deleted]
            log.warning("strays_deleted", server=server.name, count=len(strays), asked_by=context.peer)
        if not (message.is_plan or after):
            self._reports.recount_strays(server.server_id)
        size = sum(chunk.size for chunk in strays)
        return m.DeleteStraysReply(began_ms, len(strays), size, len(found) - len(strays), after, "", lost_tails)

    async def _save_tails(
        self, message: m.DeleteStrays, server: RegisteredServer, handles: list[ChunkHandle]
    ) -> dict[ChunkHandle, m.LostTail]:
        """Save the stray tails that hold records, and return all except those that were found to hold none."""
        saves = (self._lost_tails.save(server.server_id, handle, is_plan=message.is_plan) for handle in handles)
        results = await asyncio.gather(*saves)
        return {handle: result for handle, result in zip(handles, results, strict=True) if result is not None}

    async def _assess(self, message: m.DeleteStrays, deadline: Deadline, *, has_strays: bool) -> Trust:
        """Return the trust, with the doubts that concern only strays; raise if there is any doubt.

        On return, the local state is up to date.
        """
        await self._leadership.barrier(deadline)
        parts, status, trust = self._state.parts, self._status(), self._trust.current()
        has_lost_state = status.backup.foreign is not None and not status.is_imported  # even if it has new files by now
        # `is_state_missing` counts neither tails nor damaged replicas.
        if status.is_state_missing or has_lost_state or (has_strays and parts.is_untouched):
            trust = trust.doubting(Doubt.STATE_MISSING, STATE_MISSING)
        if not all(map(self._reports.sessions.is_verified, self._view.offered(parts.servers, self._clock.monotonic()))):
            trust = trust.doubting(Doubt.REPORTS_PENDING, REPORTS_PENDING)
        if has_strays and not self._backups.knows_all_backups():
            trust = trust.doubting(Doubt.BACKUPS_UNLISTED, BACKUPS_UNKNOWN)
        _require(trust)
        if not message.is_plan and message.began_ms != parts.incarnation_start_ms:
            raise errors.Conflict(
                "strays cannot be deleted: the masters' state was replaced after they were counted; run "
                "`dfs admin recover` to check that it is the right one, then run this command again"
            )
        return trust

    async def _with_missing_chunks(self, trust: Trust) -> Trust:
        """Add a doubt while chunks are missing, because the strays may be their parity or their compacted copies.

        The cluster status cannot decide this: its figures for erasure groups come from a survey that may be outdated.
        """
        live = {it.server_id for it in self._servers.known_servers() if it.availability.is_live}
        if count := space_status(self._state.parts, live).missing + await count_undecodable(self._state, live):
            return trust.doubting(
                Doubt.CHUNKS_MISSING,
                f"{count_text(count, 'chunk has', 'chunks have')} no live replica, and a later backup may recover that"
                " data from the strays. Start the stopped chunk servers, or see `dfs admin recover`; to give the data"
                " up, use --force",
            )
        return trust


def _require(trust: Trust) -> None:
    """Raise if there is any doubt. The client retries by itself while the leader only waits for chunk servers."""
    if trust.first_doubt in (Doubt.REPORTS_PENDING, Doubt.MARKS_UNCHECKED):
        raise errors.Overloaded(REPORTS_PENDING)
    if trust.doubts:
        raise errors.Conflict(f"strays cannot be deleted: {trust.reason}")
