"""Have chunk servers compute and verify the parity of a new erasure group, for conversion and for compaction."""

import asyncio
import random
from collections.abc import Awaitable, Container, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from dfs.errors import Conflict, ProtocolError
from dfs.master.connections import Connections
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.commands import FenceWriters, NewGroup, ReplicaChange
from dfs.master.state.views import ChunkView
from dfs.net import messages as m
from dfs.net.parts import CopyReplica, GroupLayout, GroupMember, NewChunk, ReplicaReport
from dfs.net.security.auth import Rights, sign_token
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import Deadline

CALL_TIMEOUT_S: Final = 20.0  # of a request to a chunk server, plus the time to read its group
READ_RATE_MIN: Final = 5 * 1024 * 1024  # bytes per second


class Allowance(NamedTuple):
    """The bytes that a job may have to read, and the servers on which it may use the disk reserve."""

    size: int
    reserves: Container[ServerId]

    @property
    def timeout_s(self) -> float:
        return CALL_TIMEOUT_S + self.size / READ_RATE_MIN


class GroupEncoder:
    """The caller commits the result, or calls `abandon`."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        leadership: Leadership,
        connections: Connections,
        rng: random.Random,
    ) -> None:
        self._state, self._view, self._reports, self._clock = state, view, reports, leadership.clock
        self._leadership, self._connections, self._rng = leadership, connections, rng

    async def build(
        self,
        code: Code,
        chunks: Mapping[ChunkHandle, ChunkView],
        handles: Sequence[ChunkHandle],
        homes: tuple[ServerId, ...],
        allowance: Allowance,
    ) -> tuple[NewGroup, list[NewChunk]]:
        """Return the group of the data `chunks`, and its parity, which is stored as `handles`.

        Every step reads the members from their homes, because only those replicas will remain.
        """
        data_homes, parity_homes = homes[: len(chunks)], homes[len(chunks) :]
        placed = zip(chunks.items(), data_homes, strict=True)
        data = await _all(self._bring(handle, chunk, home, allowance) for (handle, chunk), home in placed)
        layout = GroupLayout(code.data_count, data, tuple(map(GroupMember, handles)))
        pairs = zip(handles, parity_homes, strict=True)
        parity = await _all(self._encode(handle, home, layout, allowance) for handle, home in pairs)
        verifier, whole = self._rng.choice(data_homes), GroupLayout(code.data_count, data, parity)
        await self._ask(verifier, m.VerifyGroup(handles[0], parity[0].token, whole), allowance)
        stored = [
            NewChunk(it.handle, it.length, it.crc, (home,)) for it, home in zip(parity, parity_homes, strict=True)
        ]
        return NewGroup(str(code), (*chunks, *handles), homes, verifier), stored

    async def abandon(self, parity: Iterable[ChunkHandle]) -> None:
        """Have uncommitted parity deleted now. If the job's command is in the log, it is applied first."""
        if writers := tuple(filter(None, map(self._state.parts.writers.writer_of, parity))):
            await self._leadership.propose_or_raise(FenceWriters(writers))

    async def _bring(self, handle: ChunkHandle, chunk: ChunkView, home: ServerId, allowance: Allowance) -> GroupMember:
        """Copy a data member to its home, unless it is there."""
        if home not in chunk.servers:
            locations = GroupLocations(self._state.parts, self._view, self._clock.monotonic())
            old = locations.member(handle, chunk, self._reports.read_token(handle))
            sources, group = old.sources + old.fallbacks, self._reports.layout_of(handle)
            order = CopyReplica(handle, chunk.length, chunk.crc, sources, old.token, group=group)
            self._reports.begin_fetch(home, handle)
            request = m.FetchReplica(handle, self._write_token(handle, home, allowance), order)
            stored = await self._store(home, request, allowance)
            await self._reports.correct(home, [ReplicaChange(handle, True, stored.length, stored.crc)])
        return self._member(ReplicaReport(handle, chunk.length, chunk.crc), home)

    async def _encode(
        self, handle: ChunkHandle, home: ServerId, layout: GroupLayout, allowance: Allowance
    ) -> GroupMember:
        request = m.EncodeParity(handle, self._write_token(handle, home, allowance), layout)
        return self._member(await self._store(home, request, allowance), home)

    def _member(self, replica: ReplicaReport, home: ServerId) -> GroupMember:
        token = self._reports.read_token(replica.handle)
        return GroupMember(replica.handle, replica.length, replica.crc, token, (self._address(home),))

    def _address(self, server_id: ServerId) -> str:
        if (server := self._state.parts.servers.get(server_id)) is None:
            raise Conflict("a chunk server was removed while an erasure group was being formed")
        return server.address

    def _write_token(self, handle: ChunkHandle, home: ServerId, allowance: Allowance) -> bytes:
        rights = Rights.WRITE | Rights.RESERVE if home in allowance.reserves else Rights.WRITE
        expires_ms = self._clock.wall_ms() + round(2000 * allowance.timeout_s)
        return sign_token(self._connections.key, handle, rights, expires_ms)

    async def _store(
        self, server_id: ServerId, request: m.FetchReplica | m.EncodeParity, allowance: Allowance
    ) -> ReplicaReport:
        reply = await self._ask(server_id, request, allowance)
        if not isinstance(reply, m.ReplicaStored) or reply.replica.handle != request.handle:
            raise ProtocolError(f"{self._address(server_id)} did not store chunk {id_text(request.handle)}")
        self._view.promise(server_id, reply.replica.length)
        return reply.replica

    async def _ask(self, server_id: ServerId, request: m.Message, allowance: Allowance) -> m.Message:
        self._leadership.require()
        return await self._connections.call(self._address(server_id), request, Deadline.after(allowance.timeout_s))


async def _all[ResultT](steps: Iterable[Awaitable[ResultT]]) -> tuple[ResultT, ...]:
    """Run steps concurrently, and raise the first error only after all of them have ended."""
    results = []
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return tuple(results)
