"""Seal a tail: fence it on its servers, have them publish it as a replica, and commit its length.

dfs.master.files.sealing.plan chooses that length. The caller decides when to seal.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from dfs import errors
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.files.sealing.calls import FENCE_TIMEOUT_S, PUBLISH_TIMEOUT_S, TailCalls
from dfs.master.files.sealing.plan import plan_seal
from dfs.master.files.sealing.reports import TailReports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import CommitTail
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.tree.tails import TailRecord
from dfs.net import messages as m
from dfs.paths import shown
from dfs.rules.ids import ChunkHandle, ServerId, allocated_ms
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

SEARCH_EVERY_S = 60.0  # interval between cluster-wide searches for an imported tail that its chain does not have

log = get_logger(__name__)


class TailSealer:
    """Seals or discards open tails. Concurrent callers share one seal of a tail."""

    def __init__(
        self,
        state: MasterState,
        leadership: Leadership,
        calls: TailCalls,
        clock: Clock,
        reports: TailReports,
        deletions: Deletions,
        pins: Pins,
    ) -> None:
        self._state, self._leadership, self._calls, self._clock = state, leadership, calls, clock
        self._reports, self._deletions, self._pins = reports, deletions, pins
        self._seals: dict[ChunkHandle, asyncio.Task[None]] = {}
        self._searched: dict[ChunkHandle, float] = {}  # time of the last search for an imported tail

    async def seal(self, tail: TailRecord) -> None:
        """Seal a record-append chunk; raise `NotEnoughServers` if none of its servers replies.

        Sealing continues if the caller is cancelled, so that a caller with a short timeout still makes progress.
        """
        task = self._seals.get(tail.handle)
        if task is None:
            task = self._seals[tail.handle] = asyncio.create_task(self._fence_and_publish(tail), name="seal")
            task.add_done_callback(lambda done: self._sealed(tail.handle, done))
        await asyncio.shield(task)

    def _sealed(self, handle: ChunkHandle, task: asyncio.Task[None]) -> None:
        del self._seals[handle]
        if not task.cancelled():
            task.exception()  # mark it as retrieved: all waiters may have been cancelled

    async def end(self, message: m.EndTail, asked_by: str) -> m.EndTailReply:
        """Seal the tail at a resolved path. If no server can seal it, discard it or raise `Conflict`, as requested."""
        size = stat_path(self._state.parts, message.path).size
        tail = self._state.parts.tails.at(message.path)
        if tail is None:
            return m.EndTailReply("none", 0, 0, ())
        self._searched.pop(tail.handle, None)
        reported = max(0, self._reports.last_change(tail.handle)[0])
        is_discarded = False
        try:
            await self.seal(tail)
        except errors.NotEnoughServers as error:
            if not message.gives_up:
                raise errors.Conflict(  # unlike NotEnoughServers, the client does not retry this
                    f"{error.message}. If no server has the data any more, run: dfs admin seal FILE --discard"
                ) from None
            if not message.is_forced or not await self._seal_copies(tail):
                is_discarded = await self._discard(tail, reported, asked_by, is_forced=message.is_forced)
        added = stat_path(self._state.parts, message.path).size - size
        names = tuple(server.name for server in map(self._state.parts.servers.get, tail.servers) if server)
        return m.EndTailReply("given_up" if is_discarded else "sealed", added, reported, names)

    async def _discard(self, tail: TailRecord, reported: int, asked_by: str, *, is_forced: bool) -> bool:
        """Discard an unsealed record-append chunk and its data; return False if it was sealed in the meantime.

        If every server of the replication chain confirms that it does not have the chunk, none can acknowledge a record
        for it, because only a master's `CreateTail` creates one. A server with a missing disk does not confirm this,
        nor does a server confirm it for another whose address it took over. If the chunk is open in imported metadata,
        it may have been sealed and moved to any server since the export, so all servers are asked.
        """
        others = self._outside(tail) if self._is_imported(tail) else []
        reasons = await asyncio.gather(
            *(self._calls.why_may_have_tail(tail, server_id) for server_id in (*tail.servers, *others))
        )
        unsure = [why for why in reasons if why]
        if unsure and not is_forced:
            raise errors.Conflict(
                f"records appended to {shown(tail.path)} may still be on these servers: {'; '.join(unsure)}. Repair "
                "or start them and the file is sealed automatically, or use --force to discard their records"
            )
        try:
            with self._pins.giving_up():
                await self._leadership.propose_or_raise(CommitTail(tail.path, tail.handle, 0, 0, (), (), ()))
        except errors.Conflict:
            return False
        log.error(
            "tail_given_up",
            path=tail.path,
            handle=tail.handle,
            reported_length=reported,
            asked_by=asked_by,
            unsure="; ".join(unsure) or None,
        )
        return True

    async def _seal_copies(self, tail: TailRecord) -> bool:
        """Seal a record-append chunk that survives only on clones of its servers' disks; return whether that worked.

        Records that were appended after the disks were cloned are not included.
        """
        try:
            with self._pins.giving_up():  # the copies may be empty
                await self._fence_and_publish(tail, takes_copies=True)
        except errors.NotEnoughServers:
            return False
        return True

    async def _fence_and_publish(self, tail: TailRecord, *, takes_copies: bool = False) -> None:
        token = self._calls.seal_token(tail.handle)
        reasons: list[str] = []
        fence = m.FenceTail(tail.handle, token)
        fenced = await self._calls.ask_all(tail.servers, fence, m.FenceTailReply, FENCE_TIMEOUT_S, reasons)
        fenced = fenced or await self._found_elsewhere(tail, fence)
        if fenced and not takes_copies and all(answer.is_copy for _, answer in fenced):
            await self._check_copies(tail, [server_id for server_id, _ in fenced])
        plan = plan_seal([answer for _, answer in fenced])
        if plan is None:
            raise self._unreachable(tail, reasons)
        servers = [fenced[index][0] for index in plan.servers]
        publish = m.PublishTail(tail.handle, token, plan.length)
        published = await self._calls.ask_all(servers, publish, m.PublishTailReply, PUBLISH_TIMEOUT_S, reasons)
        if not published:
            raise self._unreachable(tail, reasons)
        first = published[0][1]
        alike = [server_id for server_id, reply in published if reply.crc == first.crc]
        if len(alike) != len(published):
            log.error("tail_replicas_differ", path=tail.path, handle=tail.handle, length=plan.length)
        if plan.length > VOLUME_CHUNK_MAX:  # a smaller tail is copied, so it keeps its data, and is cheap to verify
            converted = (it for it, before in fenced if before.published_length < 0 and it in alike)
            self._deletions.record_converted(tail.handle, converted)
        crc, replica_servers = (first.crc, tuple(alike)) if plan.length else (0, ())
        commit = CommitTail(
            tail.path,
            tail.handle,
            plan.length,
            crc,
            replica_servers,
            first.appenders,
            first.closed,
            self._written_ms(tail, plan.length),
        )
        with contextlib.suppress(errors.Conflict):  # another leader sealed it first
            await self._leadership.propose_or_raise(commit)
        log.info("tail_sealed", path=tail.path, handle=tail.handle, length=plan.length, servers=len(alike))

    def _written_ms(self, tail: TailRecord, length: int) -> int:
        """Return when an unsealed chunk was first reported with its final length.

        Return 0 if it has grown since the last report.
        """
        reported, changed_s = self._reports.last_change(tail.handle)
        if reported != length or not length:
            return 0
        return self._leadership.now_ms() - round(1000 * (self._clock.monotonic() - changed_s))

    async def _check_copies(self, tail: TailRecord, copies: Sequence[ServerId]) -> None:
        """Raise `NotEnoughServers` if another server may have records that those with cloned disks (`copies`) lack."""
        others = [server_id for server_id in tail.servers if server_id not in copies]
        unsure = [
            why for why in await asyncio.gather(*(self._calls.why_may_have_tail(tail, one) for one in others)) if why
        ]
        if unsure:
            names = ", ".join(
                server.name for known in copies if (server := self._state.parts.servers.get(known)) is not None
            )
            raise errors.NotEnoughServers(
                f"cannot seal the records recently appended to {shown(tail.path)}: the disk of {names} was copied and "
                f"may lack the last records. Repair or start one of the other servers: {'; '.join(unsure)}",
                **{errors.UNSEALED_FILE: tail.path},
            )

    async def _found_elsewhere(self, tail: TailRecord, fence: m.FenceTail) -> list[tuple[ServerId, m.FenceTailReply]]:
        """Search other servers for sealed replicas of a chunk that was still open when the metadata was exported.

        The chunk may have been sealed and moved since the export.
        """
        now_s = self._clock.monotonic()
        if not self.may_search(tail, now_s):
            return []
        self._searched = {handle: at_s for handle, at_s in self._searched.items() if now_s - at_s < SEARCH_EVERY_S}
        self._searched[tail.handle] = now_s
        found = await self._calls.ask_all(self._outside(tail), fence, m.FenceTailReply, FENCE_TIMEOUT_S, None)
        return [(server_id, answer) for server_id, answer in found if answer.published_length >= 0]

    def may_search(self, tail: TailRecord, now_s: float) -> bool:
        """Return whether this unsealed chunk came from imported metadata and was not searched for recently."""
        searched_s = self._searched.get(tail.handle, now_s - SEARCH_EVERY_S)
        return self._is_imported(tail) and now_s - searched_s >= SEARCH_EVERY_S

    def _is_imported(self, tail: TailRecord) -> bool:
        return allocated_ms(tail.handle) < self._state.parts.incarnation_start_ms

    def _outside(self, tail: TailRecord) -> list[ServerId]:
        return [server.server_id for server in self._state.parts.servers.all() if server.server_id not in tail.servers]

    def _unreachable(self, tail: TailRecord, reasons: list[str]) -> errors.NotEnoughServers:
        return errors.NotEnoughServers(
            f"cannot seal the records recently appended to {shown(tail.path)} on any of its {len(tail.servers)} "
            f"servers; repair or start one of them, or see `dfs admin seal --help`: {'; '.join(reasons)}",
            **{errors.UNSEALED_FILE: tail.path},
        )
