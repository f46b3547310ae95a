"""Inline chunks: small chunks that arrive inside a commit and stay in the replicated state until they are moved out.

A move to chunk servers can be interrupted at any point without losing data: the command that drops the bytes from the
state is proposed only after every server of the chain has the chunk on disk and the chunk map lists those replicas.
Whatever an interrupted move has stored is an ordinary replica; its server reports it, and the next move reuses it.

A chunk keeps its handle when it moves. Packing inline chunks into shared ones would change the extents of their files,
and so conflict with concurrent changes to them.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched, islice
from typing import Final

from msgspec.structs import replace

from dfs.errors import DfsError, NotEnoughServers, ProtocolError
from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.healing.reports import Reports
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.commands import InlineMove, MoveInline, ReplicaChange
from dfs.master.state.content.inline import MEMORY_MAX
from dfs.master.state.operations.declarations import new_chunks_of, with_new_chunks
from dfs.master.state.views import RegisteredServer
from dfs.net import messages as m
from dfs.net.aio.channel import AioChannel
from dfs.net.messages import STORE_MANY_SIZE_MAX
from dfs.net.parts import NewChunk, ReplicaReport
from dfs.net.security.auth import Rights, joint_handle, sign_token
from dfs.rules.checksum import crc32c
from dfs.rules.grouping import grouped
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

KEPT_MAX: Final = MEMORY_MAX // 2  # the newest chunks stay inline up to this many bytes of memory
MOVE_BATCH: Final = 1000  # chunks per move; each move is recorded by one command
TOKEN_MS: Final = 60_000
STORE_TIMEOUT_S: Final = 15.0  # for one server to store all chunks of a move

log = get_logger(__name__)


class InlineChunks:
    """Accepts inline chunks and moves them to chunk servers, on the leader. Not thread-safe."""

    def __init__(
        self,
        state: MasterState,
        locator: ChunkLocator,
        leadership: Leadership,
        connections: Connections,
        clock: Clock,
        reports: Reports,
        view: ClusterView,
    ) -> None:
        self._state, self._locator, self._leadership, self._reports = state, locator, leadership, reports
        self._connections, self._clock, self._view = connections, clock, view
        self._lock = asyncio.Lock()  # concurrent moves of one chunk would conflict
        self._may_have_weak = True  # see `weak_chunks`

    def component(self) -> Component:
        return Component(tasks=[InlineTask(self, self._state)], on_applied=self._record)

    def _record(self, command: m.Message | None) -> None:
        self._may_have_weak |= command is None or (type(command) is m.WriteBack and bool(command.chunks))

    def weak_chunks(self) -> list[ChunkHandle]:
        """Return some inline chunks that need more copies than a quorum of masters has.

        A mount sends such chunks if the chunk servers cannot take its deferred changes.
        """
        if not self._may_have_weak or self._locator.is_inline_durable(m.REPLICATION_MAX):
            return []
        goals = self._by_goal(handle for handle, _ in self._state.parts.chunks.inline.items())
        weak = [one for goal, handles in goals.items() if not self._locator.is_inline_durable(goal) for one in handles]
        self._may_have_weak = bool(weak)
        return weak[:MOVE_BATCH]

    # --- accepting inline chunks ----------------------------------------------------------------------

    def with_handles(self, command: m.Mutation) -> m.Mutation:
        """Return a client's command with handles assigned to its inline chunks (those whose data is in the command).

        Data with a wrong checksum is stripped. The state machine then rejects the chunk, since it has neither data nor
        replicas.
        """
        chunks = new_chunks_of(command)
        if not any(chunk.content for chunk in chunks):
            return command
        return with_new_chunks(command, (self._with_handle(chunk) if chunk.content else chunk for chunk in chunks))

    def _with_handle(self, chunk: NewChunk) -> NewChunk:
        if crc32c(chunk.content) != chunk.crc:
            return replace(chunk, content=b"")
        self._view.client_written_size += len(chunk.content)
        return replace(chunk, handle=self._locator.new_handle())

    # --- moving to chunk servers ----------------------------------------------------------------------

    async def move(self, handles: Iterable[ChunkHandle]) -> int:
        """Move inline chunks to chunk servers, and return how many were moved.

        A chunk that any server could not store stays inline, and later batches avoid that server. Raise
        `NotEnoughServers`, or the errors of `Leadership.propose`.
        """
        failed: set[ServerId] = set()
        count = 0
        async with self._lock:
            for batch in batched(handles, MOVE_BATCH):
                for goal, group in self._by_goal(batch).items():
                    count += await self._move_group(goal, group, failed)
        return count

    def _by_goal(self, handles: Iterable[ChunkHandle]) -> dict[int, list[ChunkHandle]]:
        groups: dict[int, list[ChunkHandle]] = defaultdict(list)
        for handle in handles:
            chunk = self._state.parts.chunks.view(handle)
            if chunk is not None and chunk.is_inline:
                groups[chunk.goal].append(handle)
        return groups

    async def _move_group(self, goal: int, handles: Sequence[ChunkHandle], failed: set[ServerId]) -> int:
        """Write inline chunks to `goal` chunk servers, record the replicas, and only then drop the masters' copy.

        A replica that is lost in between is removed from the chunk map as usual. The state machine checks the map when
        it applies the command, and keeps the data of any chunk that is no longer on all of these servers.
        """
        chain = self._locator.chain(goal, failed)
        servers = tuple(server.server_id for server in chain)
        stored = await asyncio.gather(*(self._store(server, handles, failed) for server in chain))
        changes = (
            [
                ReplicaChange(one.handle, True, one.length, one.crc)
                for one in some
                if not self._is_on(one.handle, (server,))
            ]
            for server, some in zip(servers, stored, strict=True)
        )
        await asyncio.gather(*map(self._reports.correct, servers, changes, strict=False))
        on_all = set(handles).intersection(*({chunk.handle for chunk in some} for some in stored))
        moves = tuple(
            InlineMove(handle, servers) for handle in handles if handle in on_all and self._is_on(handle, servers)
        )
        if moves:
            await self._leadership.propose_or_raise(MoveInline(moves))
        count = sum(handle not in self._state.parts.chunks.inline for handle in handles)
        log.info("inline_chunks_moved", count=count, of=len(handles), servers=[server.name for server in chain])
        return count

    def _is_on(self, handle: ChunkHandle, servers: Iterable[ServerId]) -> bool:
        """Return whether the chunk map lists all of `servers` for the chunk."""
        chunk = self._state.parts.chunks.view(handle)
        return chunk is not None and all(server in chunk.servers for server in servers)

    async def _store(
        self, server: RegisteredServer, handles: Sequence[ChunkHandle], failed: set[ServerId]
    ) -> list[ReplicaReport]:
        """Store on one server the chunks that it lacks, and return all of `handles` that it now has on disk.

        The chunk map is trusted only if the server has sent this leader a full report.
        """
        is_confirmed = self._reports.sessions.is_confirmed(server.server_id)
        stored: list[ReplicaReport] = []
        missing: list[ChunkHandle] = []
        for handle in handles:
            chunk = self._state.parts.chunks.view(handle)
            if is_confirmed and chunk is not None and server.server_id in chunk.servers:
                stored.append(ReplicaReport(handle, chunk.length, chunk.crc))
            else:
                missing.append(handle)
        if not missing:
            return stored
        try:
            deadline = Deadline.after(STORE_TIMEOUT_S)
            async with self._connections.open(server.address, deadline) as channel:
                for chunks, content in self._messages(missing):
                    stored += await self._store_some(channel, server, chunks, content, deadline)
        except DfsError as error:
            failed.add(server.server_id)
            log.warning("inline_chunks_not_stored", server=server.name, code=error.code, reason=error.message)
        return stored

    def _messages(self, handles: Iterable[ChunkHandle]) -> Iterator[tuple[list[ReplicaReport], bytes]]:
        """Yield the chunks and payload of each `StoreMany` message, reading the state lazily."""
        for group in grouped(self._contents(handles), lambda pair: len(pair[1]), STORE_MANY_SIZE_MAX):
            yield [chunk for chunk, _ in group], b"".join(content for _, content in group)

    def _contents(self, handles: Iterable[ChunkHandle]) -> Iterator[tuple[ReplicaReport, bytes]]:
        for handle in handles:
            chunk, content = self._state.parts.chunks.view(handle), self._state.parts.chunks.inline.get(handle)
            if chunk is not None and content:  # or else it was deleted or moved in the meantime
                yield ReplicaReport(handle, chunk.length, chunk.crc), content

    async def _store_some(
        self,
        channel: AioChannel,
        server: RegisteredServer,
        chunks: Sequence[ReplicaReport],
        content: bytes,
        deadline: Deadline,
    ) -> list[ReplicaReport]:
        """Send one `StoreMany` message, and return the chunks that the server now has on disk."""
        subject = joint_handle(chunk.handle for chunk in chunks)
        token = sign_token(self._connections.key, subject, Rights.WRITE, self._clock.wall_ms() + TOKEN_MS)
        reply = await channel.call(m.StoreMany(tuple(chunks), token), deadline, payload=content)
        if not isinstance(reply, m.StoreManyReply) or reply.server_id != server.server_id:
            raise ProtocolError(f"the chunk server at {server.address} is not {server.name}")
        here = set(reply.handles)
        return [chunk for chunk in chunks if chunk.handle in here]


class InlineTask:
    """Moves inline chunks to chunk servers: the weak ones, and the oldest while all use more than `KEPT_MAX` bytes."""

    name = "inline"
    interval_s = 1.0

    def __init__(self, chunks: InlineChunks, state: MasterState) -> None:
        self._chunks, self._state = chunks, state

    async def run_once(self) -> None:
        if weak := self._chunks.weak_chunks():
            with suppress(NotEnoughServers):  # `dfs status` reports that
                await self._chunks.move(weak)
        while self._state.parts.chunks.inline.memory_size > KEPT_MAX:
            oldest = [handle for handle, _ in islice(self._state.parts.chunks.inline.items(), MOVE_BATCH)]
            if not await self._chunks.move(oldest):
                return  # the next run tries other servers
