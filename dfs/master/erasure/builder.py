"""Carry out one job: place its groups, have chunk servers compute and verify the parity, and commit the groups."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from typing import Final, TypeVar

from dfs.clock import Deadline
from dfs.errors import Conflict, DfsError, NotEnoughServers, ProtocolError
from dfs.ids import ChunkHandle, ServerId, id_text
from dfs.log import get_logger
from dfs.master.connections import Connections
from dfs.master.erasure.placement import Placement
from dfs.master.erasure.plan import Job, PlannedGroup
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.healing.group_health import can_leave
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.reports import Reports
from dfs.master.healing.server_set import ServerSet, ServerSnapshot
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, why_ineligible
from dfs.master.state.commands import FenceWriters, FormGroups, NewGroup, ReplicaChange
from dfs.master.state.queries.groups import replicas_to_leave
from dfs.master.state.views import ChunkView
from dfs.net import messages as m
from dfs.net.parts import CopyReplica, GroupLayout, GroupMember, NewChunk, ReplicaReport
from dfs.net.security.auth import Rights, sign_token

CALL_TIMEOUT_S: Final = 20.0  # of a request to a chunk server, plus the time to read its group
READ_RATE_MIN: Final = 5 * 1024 * 1024  # bytes per second

ResultT = TypeVar("ResultT")
log = get_logger(__name__)


class GroupBuilder:
    """Runs one job at a time. An interrupted job leaves only uncommitted parity and surplus replicas."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        monitor: ReplicationMonitor,
        locator: ChunkLocator,
        leadership: Leadership,
        connections: Connections,
        rng: random.Random,
    ) -> None:
        self._state, self._view, self._reports, self._monitor = state, view, reports, monitor
        self._locator, self._leadership, self._connections, self._rng = locator, leadership, connections, rng
        self._healing, self._clock = monitor.healing, monitor.clock
        self._addresses: dict[ServerId, str] = {}  # this and the following belong to the current job
        self._reserves: set[ServerId] = set()
        self._timeout_s = CALL_TIMEOUT_S

    def usable_servers(self, server_set: ServerSet) -> list[ServerSnapshot]:
        """Return the servers that can be homes, if they have the space."""
        parts, now_s = self._state.parts, self._clock.monotonic()
        now_ms = parts.clock_at(self._clock.wall_ms())
        able = (it.server_id for it in parts.servers.all() if not why_ineligible(it, self._view, now_s, now_ms, 0))
        return [it for it in server_set.members_of(able) if it.is_confirmed and it.is_reachable]

    async def run(self, job: Job) -> int | None:
        """Return the number of data bytes that were coded, or None if the job is outdated or must wait."""
        server_set = self._monitor.server_set()
        if (involved := self._involved(job, server_set)) is None:
            return None
        homes = self._place(job, involved, server_set)
        parity = [[self._locator.new_handle() for _ in range(group.code.parity_count)] for group in job.groups]
        self._healing.converting = set(involved)
        try:
            built = [await self._build(*one, involved) for one in zip(job.groups, parity, homes, strict=True)]
            groups, chunks = tuple([it for it, _ in built]), tuple([it for _, stored in built for it in stored])
            self._check_homes(home for group in groups for home in group.homes)
            self._check_departures(job)
            await self._leadership.propose_or_raise(FormGroups(groups, chunks, job.replaced))
        except DfsError:
            await self._abandon([handle for handles in parity for handle in handles])
            if self._involved(job, server_set) is None:
                return None
            raise
        finally:
            self._healing.converting = set()
        size = sum([involved[handle].length for group in job.groups for handle in group.data])
        log.info("groups_formed", count=len(groups), replaced=len(job.replaced), size=size)
        return size

    def _involved(self, job: Job, server_set: ServerSet) -> dict[ChunkHandle, ChunkView] | None:
        """Return the chunks of the new and the replaced groups, or None if the job cannot run now."""
        chunks, involved = self._state.parts.chunks, dict[ChunkHandle, ChunkView]()
        for old in filter(None, map(chunks.groups.get, job.replaced)):
            involved |= chunks.member_views(old)
        if self._healing.awaits_trim([handle for handle, it in involved.items() if not it.replication], server_set):
            return None
        for group in job.groups:
            for handle in group.data:
                chunk = chunks.view(handle)
                if chunk is None or not (chunk.replication and group.code.covers(chunk.replication)):
                    return None
                involved[handle] = chunk
        return None if any(handle in self._healing.copies for handle in involved) else involved

    def _place(
        self, job: Job, involved: Mapping[ChunkHandle, ChunkView], server_set: ServerSet
    ) -> list[tuple[ServerId, ...]]:
        servers, placed = self.usable_servers(server_set), []
        placement = Placement(servers, server_set.rack_sizes, involved.values(), self._rng.random)
        for group in job.groups:
            deleting = [self._healing.trims.servers_of(handle) for handle in group.data]
            if (homes := placement.homes(group.code, [involved[it] for it in group.data], deleting)) is None:
                raise NotEnoughServers(f"too few running chunk servers have room for a member of a {group.code} group")
            placed.append(homes)
        self._addresses = {server.server_id: server.address for server in self._state.parts.servers.all()}
        self._reserves = {server.server_id for server in servers if placement.may_use_reserve(server.server_id)}
        self._timeout_s = CALL_TIMEOUT_S + sum([chunk.length for chunk in involved.values()]) / READ_RATE_MIN
        return placed

    def _check_homes(self, homes: Iterable[ServerId]) -> None:
        """A new group that is degraded from the start could be weaker than the one that it replaces."""
        if not {it.server_id for it in self.usable_servers(self._monitor.server_set())}.issuperset(homes):
            raise Conflict("a chunk server failed or restarted while an erasure group was being formed")

    def _check_departures(self, job: Job) -> None:
        """The state machine counts the replicas of a leaving member, but does not know which of them are alive."""
        parts, server_set, now_s = self._state.parts, self._monitor.server_set(), self._clock.monotonic()
        regrouped = {handle for group in job.groups for handle in group.data}
        for old in filter(None, map(parts.chunks.groups.get, job.replaced)):
            for handle, chunk in parts.chunks.member_views(old).items():
                alive = [it for it in chunk.servers if self._view.liveness(it, now_s) is Liveness.ALIVE]
                if not (handle in regrouped or can_leave(alive, replicas_to_leave(parts, chunk), server_set)):
                    raise Conflict(f"chunk {id_text(handle)} has too few live replicas to leave its erasure group")

    async def _build(
        self,
        group: PlannedGroup,
        handles: Sequence[ChunkHandle],
        homes: tuple[ServerId, ...],
        chunks: Mapping[ChunkHandle, ChunkView],
    ) -> tuple[NewGroup, list[NewChunk]]:
        """Every step reads the members from their homes, because only those replicas will remain."""
        code, data_homes, parity_homes = group.code, homes[: len(group.data)], homes[len(group.data) :]
        data = await _all(self._bring(it, chunks[it], home) for it, home in zip(group.data, data_homes, strict=True))
        layout = GroupLayout(code.data_count, data, tuple(map(GroupMember, handles)))
        parity = await _all(self._encode(it, home, layout) for it, home in zip(handles, parity_homes, strict=True))
        verifier = self._rng.choice(data_homes)
        await self._ask(
            verifier, m.VerifyGroup(handles[0], parity[0].token, GroupLayout(code.data_count, data, parity))
        )
        stored = [
            NewChunk(it.handle, it.length, it.crc, (home,)) for it, home in zip(parity, parity_homes, strict=True)
        ]
        return NewGroup(str(code), (*group.data, *handles), homes, verifier), stored

    async def _bring(self, handle: ChunkHandle, chunk: ChunkView, home: ServerId) -> GroupMember:
        """Copy a data member to its home, unless it is there."""
        if home not in chunk.servers:
            locations = GroupLocations(self._state.parts, self._view, self._clock.monotonic())
            old = locations.member(handle, chunk, self._reports.read_token(handle))
            sources, group = old.sources + old.fallbacks, self._reports.layout_of(handle)
            order = CopyReplica(handle, chunk.length, chunk.crc, sources, old.token, group=group)
            self._reports.begin_fetch(home, handle)
            stored = await self._store(home, m.FetchReplica(handle, self._write_token(handle, home), order))
            await self._reports.correct(home, [ReplicaChange(handle, True, stored.length, stored.crc)])
        return self._member(ReplicaReport(handle, chunk.length, chunk.crc), home)

    async def _encode(self, handle: ChunkHandle, home: ServerId, layout: GroupLayout) -> GroupMember:
        stored = await self._store(home, m.EncodeParity(handle, self._write_token(handle, home), layout))
        return self._member(stored, home)

    def _member(self, replica: ReplicaReport, home: ServerId) -> GroupMember:
        token = self._reports.read_token(replica.handle)
        return GroupMember(replica.handle, replica.length, replica.crc, token, (self._addresses[home],))

    def _write_token(self, handle: ChunkHandle, home: ServerId) -> bytes:
        rights = Rights.WRITE | Rights.RESERVE if home in self._reserves else Rights.WRITE
        return sign_token(self._connections.key, handle, rights, self._clock.wall_ms() + round(2000 * self._timeout_s))

    async def _store(self, server_id: ServerId, request: m.FetchReplica | m.EncodeParity) -> ReplicaReport:
        reply = await self._ask(server_id, request)
        if not isinstance(reply, m.ReplicaStored) or reply.replica.handle != request.handle:
            raise ProtocolError(f"{self._addresses[server_id]} did not store chunk {id_text(request.handle)}")
        return reply.replica

    async def _ask(self, server_id: ServerId, request: m.Message) -> m.Message:
        self._leadership.require()
        return await self._connections.call(self._addresses[server_id], request, Deadline.after(self._timeout_s))

    async def _abandon(self, parity: Iterable[ChunkHandle]) -> None:
        """Have uncommitted parity deleted now. If the job's command is in the log, it is applied first."""
        if writers := tuple(filter(None, map(self._state.parts.writers.writer_of, parity))):
            await self._leadership.propose_or_raise(FenceWriters(writers))


async def _all(steps: Iterable[Awaitable[ResultT]]) -> tuple[ResultT, ...]:
    """Run steps concurrently, and raise the first error only after all of them have ended."""
    results = []
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return tuple(results)
