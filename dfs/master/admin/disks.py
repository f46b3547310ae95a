"""Handlers for the administrative requests that the leader checks and passes on to a chunk server.

They drain one disk (dfs.chunk.drain) and delete stray replicas (dfs.chunk.strays). The leader keeps no state for them,
so a request can be repeated on any leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, TypeVar

from dfs import errors
from dfs.clock import Deadline
from dfs.feature_level import LEVEL_DISKS
from dfs.formatting import count_text, size_text
from dfs.ids import ChunkHandle, allocated_ms
from dfs.log import get_logger
from dfs.master.admin.administration import ServerAdministration
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.component import Component
from dfs.master.connections import call_once
from dfs.master.files.lost_tails import LostTails
from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.group_repair import count_undecodable, shapes_on
from dfs.master.healing.reports import Reports
from dfs.master.healing.servers import ClusterView, Liveness
from dfs.master.healing.survey import may_move
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import FenceStrays
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.queries.space import space_status
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.blocking.channel import expect
from dfs.net.security.auth import ClusterKey, Rights, sign_token

CALL_TIMEOUT_S: Final = 5.0  # for a chunk server to answer a question
DELETE_TIMEOUT_S: Final = 20.0  # for it to delete one page of strays; also the lifetime of the tokens
TAILS_PER_PAGE: Final = 16  # each needs a call to every server, and a seal
STATE_MISSING: Final = (
    "strays cannot be deleted: the masters started with an empty state beside existing data, so their disks may not be "
    "mounted; run `dfs admin recover` (see docs/admin/recovery.md)"
)
BACKUPS_UNKNOWN: Final = (
    "strays cannot be deleted: they may belong to a metadata backup on chunk servers that the leader has not asked "
    "yet. Start the stopped servers, or remove lost ones with `dfs admin remove`, and try again"
)
REPORTS_PENDING: Final = "the leader is waiting for the reports of the chunk servers; retry shortly"
_NOT_REACHED: Final = (errors.ConnectionFailed, errors.DeadlineExceeded, errors.AuthenticationFailed)

T = TypeVar("T", bound=m.Message)
log = get_logger(__name__)


class DiskAdministration:
    """Handles `DrainDisk` and `DeleteStrays` on the leader."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        leadership: Leadership,
        servers: ServerAdministration,
        key: ClusterKey,
        status: Callable[[], m.GetClusterStatusReply],
        backups: BackupCoordinator,
        lost_tails: LostTails,
    ) -> None:
        self._state, self._view, self._reports, self._leadership = state, view, reports, leadership
        self._servers, self._key, self._status, self._backups = servers, key, status, backups
        self._clock, self._lost_tails = leadership.clock, lost_tails

    def component(self) -> Component:
        return Component(handlers={m.DrainDisk: self.drain, m.DeleteStrays: self.delete_strays})

    # --- draining a disk ----------------------------------------------------------------------------------

    @request(m.DrainDisk, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def drain(self, message: m.DrainDisk, context: RequestContext) -> m.Message:
        await self._leadership.barrier(context.deadline)
        self._check_level("a disk cannot be drained")
        server = self._servers.find(message.name)
        if message.is_cancel and not message.is_plan:
            reply = await self._set_mode(server, message.path, is_draining=False)
            log.info("disk_draining_cancelled", server=server.name, disk=message.path, asked_by=context.peer)
            return reply
        reply = await self._set_mode(server, message.path, is_draining=None)
        if reply.disk.is_leaving:
            return reply
        if reply.disk.left_size > reply.room:
            await self._check_room_elsewhere(server, reply)
        if message.is_plan:
            return reply
        log.info("disk_draining_begins", server=server.name, disk=message.path, asked_by=context.peer)
        return await self._set_mode(server, message.path, is_draining=True)

    async def _set_mode(self, server: RegisteredServer, path: str, *, is_draining: bool | None) -> m.DrainDiskReply:
        try:
            return await self._call(server, m.SetDiskMode(self._token(), path, is_draining), m.DrainDiskReply)
        except _NOT_REACHED as error:
            raise errors.Conflict(
                f"chunk server {server.name} must be running to drain its disk: {error.message}", unreachable="yes"
            ) from None

    async def _check_room_elsewhere(self, server: RegisteredServer, reply: m.DrainDiskReply) -> None:
        """Raise `Conflict` if other servers cannot take what the server's own disks have no room for."""
        server_set = self._servers.known_servers()
        source = server_set[server.server_id]
        movable, targets = 0, set()
        for row in self._state.parts.chunks.sets_on(server.server_id):
            able = {it for it in server_set.eligible_servers if may_move(row.servers, source, it, server_set)}
            movable += row.size if able else 0
            targets |= able
        async for shape in shapes_on(self._state, server.server_id):
            health = GroupHealth(shape.code, shape.slots, server_set)
            member = health.movable_from(server.server_id)
            if member is not None and self._leadership.config.backup_interval_s and health.move_targets(member):
                movable += shape.sizes[member]
                targets.update(health.move_targets(member))
        elsewhere = min(movable, sum(target.free for target in targets))
        if reply.disk.left_size > reply.room + elsewhere:
            raise errors.Conflict(
                f"cannot drain disk {reply.disk.path} of chunk server {server.name}: it holds "
                f"{size_text(reply.disk.left_size)}, but the server's other disks can take {size_text(reply.room)}, "
                f"and servers that lack these chunks {size_text(elsewhere)}; add a disk or a server first"
            )

    # --- deleting strays ------------------------------------------------------------------------------------

    @request(m.DeleteStrays, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def delete_strays(self, message: m.DeleteStrays, context: RequestContext) -> m.Message:
        if not message.after:
            self._leadership.require()
            await self._backups.newer.find_excluded()
        await self._check_deletable(message, context.deadline)
        if not (message.after or message.is_plan or message.is_forced):
            await self._check_none_missing()
        server, began_ms = self._servers.find(message.name), self._state.parts.incarnation_start_ms
        if self._view.liveness(server.server_id, self._clock.monotonic()) is Liveness.DEAD:
            return m.DeleteStraysReply(began_ms, failure="it is not running")
        try:
            page = await self._call(server, m.ListStored(self._token(), message.after), m.ListStoredReply)
        except _NOT_REACHED as error:
            return m.DeleteStraysReply(began_ms, failure=error.message)
        if not message.is_plan and self._state.parts.horizon_ms < began_ms:
            # A client that outlived the restore could otherwise commit a chunk after its replicas were deleted.
            await self._leadership.propose_or_raise(FenceStrays())
        await self._check_deletable(message, context.deadline)
        found = [chunk for chunk in page.chunks if self._reports.is_stray(server.server_id, chunk.handle)]
        if found and self._state.parts.is_untouched:  # `stray_count` includes neither tails nor damaged replicas
            raise errors.Conflict(STATE_MISSING)
        if found and not self._backups.knows_all_backups():
            raise errors.Conflict(BACKUPS_UNKNOWN)
        after, tails = page.after, [it.handle for it in found if it.is_tail]
        if len(tails) > TAILS_PER_PAGE:
            del tails[TAILS_PER_PAGE:]
            after, found = tails[-1], [it for it in found if it.handle <= tails[-1]]
        saved = await self._save_tails(message, server, tails, context.deadline)
        found, lost_tails = [it for it in found if it.handle not in saved], tuple(saved.values())
        strays = [chunk for chunk in found if not self._is_pinned(server, chunk)]
        if strays and not message.is_plan:
            handles = tuple(it.handle for it in strays if allocated_ms(it.handle) < self._state.parts.horizon_ms)
            try:
                request = m.DeleteStored(self._token(), handles)
                kept = (await self._call(server, request, m.DeleteStoredReply, DELETE_TIMEOUT_S)).kept
            except _NOT_REACHED as error:
                return m.DeleteStraysReply(began_ms, failure=error.message, lost_tails=lost_tails)
            deleted = set(handles).difference(kept)
            strays = [chunk for chunk in strays if chunk.handle in deleted]
            log.warning("strays_deleted", server=server.name, count=len(strays), asked_by=context.peer)
        if not (message.is_plan or after):
            self._reports.recount_strays(server.server_id)
        size = sum(chunk.size for chunk in strays)
        return m.DeleteStraysReply(began_ms, len(strays), size, len(found) - len(strays), after, "", lost_tails)

    async def _save_tails(
        self, message: m.DeleteStrays, server: RegisteredServer, handles: list[ChunkHandle], deadline: Deadline
    ) -> dict[ChunkHandle, m.LostTail]:
        """Save the stray tails that hold records, and return those that must not be deleted."""
        if not handles:
            return {}
        saves = (self._lost_tails.save(server.server_id, handle, is_plan=message.is_plan) for handle in handles)
        results = await asyncio.gather(*saves)
        await self._check_deletable(message, deadline)  # the saves may have taken a while
        return {handle: result for handle, result in zip(handles, results, strict=True) if result is not None}

    def _is_pinned(self, server: RegisteredServer, chunk: m.StoredChunk) -> bool:
        if chunk.is_damaged:
            return self._reports.may_be_pinned(server.server_id, chunk.handle)
        return self._reports.is_lost_and_pinned(server.server_id, chunk.handle)

    async def _check_deletable(self, message: m.DeleteStrays, deadline: Deadline) -> None:
        """Raise unless the current state is the one to keep. On return, the local state is up to date."""
        await self._leadership.barrier(deadline)
        status = self._status()
        has_lost_state = status.backup.foreign is not None and not status.is_imported  # even if it has new files by now
        if status.is_state_missing or has_lost_state:
            raise errors.Conflict(STATE_MISSING)
        now_s = self._clock.monotonic()
        running = self._view.offered((server.server_id for server in self._state.parts.servers.all()), now_s)
        if status.rollback is None and not (self._view.may_delete() and all(map(self._reports.has_reported, running))):
            raise errors.Overloaded(REPORTS_PENDING)
        if why := self._backups.newer.objection():
            raise errors.Conflict(f"strays cannot be deleted: {why}")
        self._check_level("strays cannot be deleted")
        if not message.is_plan and message.began_ms != self._state.parts.incarnation_start_ms:
            raise errors.Conflict(
                "strays cannot be deleted: the masters' state was replaced after they were counted; run "
                "`dfs admin recover` to check that it is the right one, then run this command again"
            )

    async def _check_none_missing(self) -> None:
        """Raise while chunks may be missing, because the strays may be their parity or their compacted copies.

        The cluster status cannot decide this: its figures for erasure groups come from a survey that may be outdated.
        """
        servers = [it for it in self._servers.known_servers() if it.availability.is_live]
        if not all(it.is_verified for it in servers):
            raise errors.Overloaded(REPORTS_PENDING)
        live = {it.server_id for it in servers}
        if count := space_status(self._state.parts, live).missing + await count_undecodable(self._state, live):
            raise errors.Conflict(
                f"strays cannot be deleted: {count_text(count, 'chunk has', 'chunks have')} no live replica, and a"
                " later backup may recover that data from the strays. Start the stopped chunk servers, or see"
                " `dfs admin recover`; to give the data up, use --force"
            )

    # --- calls to a chunk server ------------------------------------------------------------------------------

    def _check_level(self, refusal: str) -> None:
        if self._state.level < LEVEL_DISKS:
            raise errors.Unsupported(f"{refusal} before the upgrade is finished; run `dfs admin finish-upgrade`")

    def _token(self) -> bytes:
        expires_ms = self._clock.wall_ms() + round(1000 * DELETE_TIMEOUT_S)
        return sign_token(self._key, m.DISKS_HANDLE, Rights.SEAL, expires_ms)

    async def _call(
        self, server: RegisteredServer, request: m.Message, reply: type[T], timeout_s: float = CALL_TIMEOUT_S
    ) -> T:
        return expect(await call_once(server.address, self._key, request, Deadline.after(timeout_s)), reply)
