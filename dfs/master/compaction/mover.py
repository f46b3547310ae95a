"""Carry out one compaction job on the leader: place the new chunk, have the worker copy it, and commit it.

The copy must survive the promised losses that its sources survive. If those are coded, and their files ask for too few
replicas for that, the copy gets an erasure group of its own before any file is repointed to it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dfs.errors import DeadlineExceeded, DfsError, NotEnoughServers
from dfs.master.children import Child
from dfs.master.compaction.plan import Job
from dfs.master.files.chunk_locator import ChunkLocator, ServerTable, server_info
from dfs.master.healing.group_encoder import Allowance, GroupEncoder
from dfs.master.healing.orders import Healing
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, room_of, why_ineligible
from dfs.master.state.commands import FormGroups
from dfs.master.state.handlers.relocation import ChunkRange, RelocatedExtents, RelocateExtents, SurveyedHolder
from dfs.master.state.queries.groups import code_to_keep
from dfs.master.state.views import ChunkView, RegisteredServer
from dfs.net.copy_orders import CopyOrder, CopyResult
from dfs.net.messages import ErrorReply
from dfs.net.parts import LocatedChunk, NewChunk, NewExtent
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import Losses, promised_losses, replica_losses

COPY_TIMEOUT_S: Final = 240.0  # shorter than the time after which an uncommitted chunk is abandoned
TRIES_MAX: Final = 3  # replication chains for one job
LOCATED_PER_SLICE: Final = 256  # chunks located before yielding to the event loop


class Unreadable(Exception):
    """A job failed because no replica of the chunk `handle` could be read."""

    def __init__(self, handle: ChunkHandle, error: DfsError) -> None:
        super().__init__(error.message)
        self.handle, self.error = handle, error


class _Target(NamedTuple):
    """Where a copy goes. With a `code`, the first server is its home, and the last ones store the parity."""

    servers: Sequence[RegisteredServer]
    replica_count: int
    code: Code | None
    rights: Rights


class Mover:
    """Runs jobs. An interrupted job leaves at most an uncommitted chunk, which is collected like any other."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        locator: ChunkLocator,
        leadership: Leadership,
        key: ClusterKey,
        healing: Healing,
        encoder: GroupEncoder,
    ) -> None:
        self._state, self._view, self._locator, self._leadership, self._key = state, view, locator, leadership, key
        self._healing, self._encoder, self._clock = healing, encoder, leadership.clock

    def partly_lost(self) -> frozenset[ChunkHandle]:
        return self._healing.partly_lost

    def live_servers(self) -> frozenset[ServerId]:
        return frozenset(self._view.counted(self._state.parts.servers.all(), self._clock.monotonic()))

    def is_full(self) -> bool:
        """Whether lack of space keeps a new chunk of the default replication from getting all its replicas."""
        config, servers = self._leadership.config, self._writable(())
        roomy = sum(self._room(server) >= config.chunk_size for server in servers)
        return roomy < min(config.replication, len(servers))

    async def run(self, worker: Child, job: Job, is_outdated: Callable[[], bool]) -> tuple[int, list[SurveyedHolder]]:
        """Return the number of bytes copied and the holders that were changed; raise `Unreadable` or `DfsError`.

        The new chunk stays uncommitted if the job `is_outdated` once its data is copied.
        """
        failed: set[ServerId] = set()
        for tries_left in reversed(range(TRIES_MAX)):
            sources = tuple(source for source in job.sources if self._is_used(source.handle))
            if not sources or (self._awaits_regrouping(sources) and not job.is_salvage):
                break
            target = self._place(sources, failed, job)
            order = await self._order(sources, target, is_salvage=job.is_salvage)
            result = await self._copy(worker, order)
            if (chunk := result.chunk) is not None:
                copied = (ChunkRange(order.chunks[it.chunk].handle, it.offset, it.length) for it in result.ranges)
                command = RelocateExtents(chunk, target.code is None, tuple(copied) or sources, ())
                return chunk.length, await self._commit(command, target, job, is_outdated)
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

    async def _order(self, sources: Sequence[ChunkRange], target: _Target, *, is_salvage: bool) -> CopyOrder:
        handles = dict.fromkeys(source.handle for source in sources)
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
        chain = tuple(server_info(server, is_alive=True) for server in target.servers[: target.replica_count])
        handle = self._locator.new_handle()
        token = sign_token(self._key, handle, target.rights | Rights.BACKGROUND, expires_ms)
        return CopyOrder(ranges, tuple(chunks), table.infos(), handle, token, chain, is_salvage)

    def _views(self, sources: Sequence[ChunkRange]) -> dict[ChunkHandle, ChunkView]:
        views = {source.handle: self._state.parts.chunks.view(source.handle) for source in sources}
        return {handle: view for handle, view in views.items() if view is not None and view.replication}

    def _code(self, sources: Sequence[ChunkRange], job: Job) -> Code | None:
        """Return the code that a copy needs. A salvage cannot wait for servers, and settles for a replica on each."""
        views, live_count = self._views(sources), len(self.live_servers())
        if job.is_salvage and all(view.replication >= live_count for view in views.values()):
            return None
        return code_to_keep(self._state.parts, views)

    def _needed(self, sources: Sequence[ChunkRange], code: Code | None) -> Losses:
        """Return the losses that a copy of these ranges must survive: what they do now, up to their promise.

        A server that is down may return, so data that has several replicas is never reduced to one. Inline, coded and
        damaged chunks count as if they were on all servers.
        """
        parts, live, views = self._state.parts, self.live_servers(), self._views(sources)
        domain_count = parts.servers.layout.domain_count
        needed = promised_losses(1, code.parity_count if code else 0, domain_count)
        for view in views.values():
            servers = parts.servers if view.is_inline or view.group or not view.servers else view.servers
            survived = self._losses(live.intersection(servers)).at_least(Losses(min(1, len(servers) - 1), 0))
            needed = needed.at_least(survived.at_most(promised_losses(view.replication, 0, domain_count)))
        return needed

    def _losses(self, server_ids: Iterable[ServerId]) -> Losses:
        return replica_losses(self._state.parts.servers.layout.of(server_ids))

    def _place(self, sources: Sequence[ChunkRange], failed: set[ServerId], job: Job) -> _Target:
        """Choose the servers of a new chunk, for the current replication factor of its data.

        If too few servers have room, those of the old chunk are preferred, and may write into their disk reserve.
        """
        views, code = self._views(sources), self._code(sources, job)
        replication, needed = max(view.replication for view in views.values()), self._needed(sources, code)
        count = max(replication, code.parity_count + 1 if code else 0)
        replica_count = 1 if code and code.covers(replication) else replication
        if code is not None:
            failed = failed.union(filter(self._view.codec_error, self._state.parts.servers))
        with contextlib.suppress(NotEnoughServers):
            chain = self._locator.chain(count, failed)
            if self._losses(it.server_id for it in chain).covers(needed):
                return _Target(chain, replica_count, code, Rights.WRITE)
        servers, largest = self._writable(failed), max(views.values(), key=lambda view: view.length)
        layout = self._state.parts.servers.layout
        if not self._losses(it.server_id for it in servers).covers(needed):
            domains = f" in {needed.domains + 1} {layout.topology.domain_kind}s" if needed.domains else ""
            raise NotEnoughServers(
                f"compaction needs {needed.servers + 1} chunk servers{domains} with space for a copy of the data, but "
                f"{len(servers)} have it"
            )
        servers.sort(key=lambda server: (server.server_id not in largest.servers, -self._room(server)))
        servers.sort(key=lambda server: self._view.is_failing(server.server_id))
        if self._losses(it.server_id for it in servers[:count]).domains < needed.domains:
            first = layout[servers[0].server_id].domain
            servers[count - 1] = next(it for it in servers if layout[it.server_id].domain != first)
        return _Target(servers[:count], replica_count, code, Rights.WRITE | Rights.RESERVE)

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
        self, command: RelocateExtents, target: _Target, job: Job, is_outdated: Callable[[], bool]
    ) -> list[SurveyedHolder]:
        """Repoint the job's files as `command` says. If the copy is too weak by now, a later pass tries again."""
        changed: list[SurveyedHolder] = []
        holders = set(command.chunk.servers)
        if target.code is not None and not is_outdated():
            holders |= await self._encode(command.chunk, target.code, target)
        code = self._code(command.sources, job)
        if code is not None and code.parity_count > (target.code.parity_count if target.code else 0):
            return changed
        needed = self._needed(command.sources, code)
        if is_outdated() or not self._losses(holders & self.live_servers()).covers(needed):
            return changed
        for batch in job.batches:
            changed += await self._relocate(replace(command, is_new=command.is_new and not changed, holders=batch))
        return changed

    async def _encode(self, chunk: NewChunk, code: Code, target: _Target) -> set[ServerId]:
        """Commit a new chunk as the only data member of an erasure group, and return the homes."""
        homes = tuple([it.server_id for it in (target.servers[0], *target.servers[-code.parity_count :])])
        handles = [self._locator.new_handle() for _ in range(code.parity_count)]
        allowance = Allowance(chunk.length, homes if target.rights & Rights.RESERVE else ())
        data = {chunk.handle: ChunkView(chunk.length, chunk.crc, 1, chunk.servers, 0)}
        try:
            group, parity = await self._encoder.build(code, data, handles, homes, allowance)
            await self._leadership.propose_or_raise(FormGroups((group,), (chunk, *parity), ()))
        except DfsError:
            await self._encoder.abandon([chunk.handle, *handles])
            raise
        return set(homes)

    async def _relocate(self, command: RelocateExtents) -> list[SurveyedHolder]:
        reply = await self._leadership.propose_or_raise(command)
        assert isinstance(reply, RelocatedExtents), "unexpected reply to RelocateExtents"
        return [command.holders[index] for index in reply.changed]
