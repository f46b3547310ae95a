"""Carry out one compaction job on the leader: place the new chunk, have the worker copy it, and commit it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from dfs.errors import DeadlineExceeded, DfsError, NotEnoughServers
from dfs.ids import ChunkHandle, ServerId
from dfs.master.children import Child
from dfs.master.compaction.plan import Job
from dfs.master.files.chunk_locator import ChunkLocator, ServerTable, server_info
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, room_of, why_ineligible
from dfs.master.state.handlers.relocation import ChunkRange, RelocatedExtents, RelocateExtents, SurveyedHolder
from dfs.master.state.views import ChunkView, RegisteredServer
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.messages import ErrorReply
from dfs.net.parts import LocatedChunk, NewChunk, NewExtent
from dfs.net.security.auth import ClusterKey, Rights, sign_token

COPY_TIMEOUT_S: Final = 240.0  # shorter than the time after which an uncommitted chunk is abandoned
REPLICAS_MIN: Final = 2  # of a new chunk, if the old one has that many on servers that are live or may return
TRIES_MAX: Final = 3  # replication chains for one job
LOCATED_PER_SLICE: Final = 256  # chunks located before yielding to the event loop


class Unreadable(Exception):
    """A job failed because no replica of the chunk `handle` could be read."""

    def __init__(self, handle: ChunkHandle, error: DfsError) -> None:
        super().__init__(error.message)
        self.handle, self.error = handle, error


class Mover:
    """Runs jobs. An interrupted job leaves at most an uncommitted chunk, which is collected like any other."""

    def __init__(
        self, state: MasterState, view: ClusterView, locator: ChunkLocator, leadership: Leadership, key: ClusterKey
    ) -> None:
        self._state, self._view, self._locator, self._leadership, self._key = state, view, locator, leadership, key
        self._clock = leadership.clock

    def live_servers(self) -> frozenset[ServerId]:
        server_ids = [server.server_id for server in self._state.parts.servers.all()]
        return frozenset(self._view.offered(server_ids, self._clock.monotonic()))

    def is_full(self) -> bool:
        """Whether lack of space keeps a new chunk of the default replication from getting all its replicas."""
        config, servers = self._leadership.config, self._writable(())
        roomy = sum(self._room(server) >= config.chunk_size for server in servers)
        return roomy < min(config.replication, len(servers))

    async def run(
        self, worker: Child, job: Job, is_outdated: Callable[[], bool], *, is_background: bool
    ) -> tuple[int, list[SurveyedHolder]]:
        """Return the number of bytes copied and the holders that were changed; raise `Unreadable` or `DfsError`.

        The new chunk stays uncommitted if the job `is_outdated` once its data is copied.
        """
        failed: set[ServerId] = set()
        for tries_left in reversed(range(TRIES_MAX)):
            sources = tuple(source for source in job.sources if self._is_used(source.handle))
            if not sources or self._awaits_regrouping(sources):
                break
            result = await self._copy(worker, await self._order(sources, failed))
            if result.chunk is not None:
                return result.chunk.length, await self._commit(result.chunk, sources, job, is_outdated, is_background)
            assert result.error is not None, "the worker returned neither a chunk nor an error"
            if result.unreadable is not None and result.unreadable in self._state.parts.chunks:
                raise Unreadable(result.unreadable, result.error.error())
            failed.update(server.server_id for server in result.failed)
            if not tries_left:
                raise result.error.error()
        return 0, []

    def _is_used(self, handle: ChunkHandle) -> bool:
        chunk = self._state.parts.chunks.view(handle)
        return chunk is not None and chunk.reference_count > 0

    def _awaits_regrouping(self, sources: Sequence[ChunkRange]) -> bool:
        """Copying a member frees nothing until its group is replaced, for which a full cluster needs the reserve."""
        chunks = self._state.parts.chunks
        if not any(chunks.group_of(source.handle) for source in sources) or not self.is_full():
            return False
        unused_size = sum([len(row.servers) * row.size for row in chunks.coded_sets() if not row.goal])
        return unused_size > chunks.groups.parity_size

    async def _order(self, sources: Sequence[ChunkRange], failed: set[ServerId]) -> CopyOrder:
        handles = dict.fromkeys(source.handle for source in sources)
        chain, rights = self._place(self._views(sources), failed)
        table = ServerTable(self._state, self._view, self._clock.monotonic())
        expires_ms = self._clock.wall_ms() + round(2000 * COPY_TIMEOUT_S)
        numbers: dict[ChunkHandle, int] = {}
        chunks: list[LocatedChunk] = []
        for handle in handles:
            numbers[handle] = len(chunks)
            chunks.append(self._locator.located_chunk(handle, table, expires_ms))
            if not len(chunks) % LOCATED_PER_SLICE:
                await asyncio.sleep(0)
        ranges = tuple(NewExtent(numbers[source.handle], source.offset, source.length) for source in sources)
        handle, servers = self._locator.new_handle(), tuple(server_info(server, is_alive=True) for server in chain)
        token = sign_token(self._key, handle, rights | Rights.BACKGROUND, expires_ms)
        return CopyOrder(ranges, tuple(chunks), table.infos(), handle, token, servers)

    def _views(self, sources: Sequence[ChunkRange]) -> list[ChunkView]:
        handles = dict.fromkeys(source.handle for source in sources)
        return list(filter(None, map(self._state.parts.chunks.view, handles)))

    def _replicas_needed(self, sources: Sequence[ChunkView]) -> int:
        """Return the minimum number of replicas for a copy of these chunks.

        That is as many as any of them has on live servers. A server that is down may return, so data that has several
        replicas is never reduced to one. The copy of an inline or a coded chunk gets all replicas of its files.
        """
        live, everywhere, needed = self.live_servers(), list(self._state.parts.servers), 1
        for view in sources:
            servers = everywhere if view.is_inline or view.group else view.servers
            count = max(len(live.intersection(servers)), min(REPLICAS_MIN, len(servers)))
            needed = max(needed, min(view.replication, count))
        return needed

    def _place(self, sources: Sequence[ChunkView], failed: set[ServerId]) -> tuple[Sequence[RegisteredServer], Rights]:
        """Choose the servers of a new chunk, for the current replication factor of its data.

        If too few servers have room, those of the old chunk are preferred, and may write into their disk reserve.
        """
        replication, needed = max(view.replication for view in sources), self._replicas_needed(sources)
        try:
            if len(chain := self._locator.chain(replication, failed)) >= needed:
                return chain, Rights.WRITE
        except NotEnoughServers:
            pass
        servers = self._writable(failed)
        if len(servers) < needed:
            raise NotEnoughServers(
                f"compaction needs {needed} chunk servers with space for a copy of the data, but {len(servers)} have it"
            )
        largest = max(sources, key=lambda view: view.length)
        servers.sort(key=lambda server: (server.server_id not in largest.servers, -self._room(server)))
        servers.sort(key=lambda server: self._view.is_unreachable(server.server_id))
        return servers[:replication], Rights.WRITE | Rights.RESERVE

    def _writable(self, failed: Collection[ServerId]) -> list[RegisteredServer]:
        """Return the servers that could store a chunk if they had the space."""
        now_s, wall_ms = self._clock.monotonic(), self._state.parts.clock_at(self._clock.wall_ms())
        servers = (server for server in self._state.parts.servers.all() if server.server_id not in failed)
        return [server for server in servers if not why_ineligible(server, self._view, now_s, wall_ms, 0)]

    def _room(self, server: RegisteredServer) -> int:
        seen = self._view.get(server.server_id)
        return 0 if seen is None else room_of(seen)

    async def _copy(self, worker: Child, order: CopyOrder) -> CopyResult:
        if released := next((chunk for chunk in order.chunks if not chunk.length), None):
            error = DeadlineExceeded("a chunk was released while it was being located")
            return CopyResult(error=ErrorReply.of(error), unreadable=released.handle)
        try:
            async with asyncio.timeout(COPY_TIMEOUT_S):
                await worker.send(msgspec.msgpack.encode(order))
                return msgspec.msgpack.decode(await worker.receive() or b"", type=CopyResult)
        except TimeoutError:
            raise DeadlineExceeded(f"compaction could not copy a chunk within {COPY_TIMEOUT_S:g} s") from None

    async def _commit(
        self,
        chunk: NewChunk,
        sources: tuple[ChunkRange, ...],
        job: Job,
        is_outdated: Callable[[], bool],
        is_background: bool,
    ) -> list[SurveyedHolder]:
        changed: list[SurveyedHolder] = []
        if len(self.live_servers().intersection(chunk.servers)) < self._replicas_needed(self._views(sources)):
            return changed  # the old chunks gained replicas, or the new one lost servers; a later pass tries again
        if is_outdated():
            return changed
        for holders in job.batches:
            changed += await self._relocate(RelocateExtents(chunk, not changed, sources, holders, is_background))
        return changed

    async def _relocate(self, command: RelocateExtents) -> list[SurveyedHolder]:
        reply = await self._leadership.propose_or_raise(command)
        assert isinstance(reply, RelocatedExtents), "unexpected reply to RelocateExtents"
        return [command.holders[index] for index in reply.changed]
