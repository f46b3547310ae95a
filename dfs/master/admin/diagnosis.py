"""Diagnostic queries on the leader: paged listings of files with their chunks, and the load on the chunk servers.

Both run after a read barrier. Each page of a listing is a consistent snapshot and is small, so that the event loop can
serve other requests between pages.
"""

from collections.abc import Callable
from functools import cache

from dfs import paths
from dfs.errors import InvalidArgument
from dfs.master.component import Component
from dfs.master.files.chunk_locator import ServerTable
from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.reports import Reports
from dfs.master.healing.server_set import ServerSet
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.content.extents import HOLE
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import LIST, NODE_ONLY, on_path
from dfs.master.state.queries.files import walk_files
from dfs.master.state.tree.file_walk import FoundFile
from dfs.master.state.tree.tails import TailRecord
from dfs.master.state.views import Group
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import (
    HealingRules,
    ServerLoad,
    SurveyedChunk,
    SurveyedExtent,
    SurveyedFile,
    SurveyedGroup,
    SurveyedMember,
)
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.stamps import public_path
from dfs.rules.ids import ChunkHandle


class Diagnosis:
    """Handles the `SurveyFiles` and `GetReport` requests on the leader."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        leadership: Leadership,
        key: ClusterKey,
        monitor: ReplicationMonitor,
    ) -> None:
        self._monitor = monitor
        self._state, self._view, self._reports, self._key = state, view, reports, key
        self._leadership, self._config, self._clock = leadership, leadership.config, leadership.clock

    def component(self) -> Component:
        return Component(handlers={m.SurveyFiles: self.survey, m.GetReport: self.report})

    @request(
        m.SurveyFiles,
        paths={"path": follow()},
        rights=on_path(LIST, node_only_flag="with_tokens"),
        is_audited=False,
        is_counted=True,
    )
    async def survey(self, message: m.SurveyFiles, context: RequestContext) -> m.Message:
        """Return one page of files and their chunks."""
        if not 1 <= message.limit <= m.SURVEY_STEPS_MAX or message.extents_told < 0:
            raise InvalidArgument(
                f"page size must be between 1 and {m.SURVEY_STEPS_MAX} and the extent index must not be negative, "
                f"got {message.limit} and {message.extents_told}"
            )
        await self._leadership.barrier(context.deadline)
        message = authorize_caller(self._state.parts, message, context.caller)
        page = walk_files(self._state.parts, message.path, message.after, message.extents_told, message.limit)
        table = ServerTable(self._state, self._view, self._clock.monotonic())
        expires_ms = self._clock.wall_ms() + round(self._config.token_lifetime_s * 1000)

        def token(handle: ChunkHandle) -> bytes:
            return sign_token(self._key, handle, Rights.READ, expires_ms) if message.with_tokens else b""

        chunks = _ChunkTable(self._state, self._view, table, token, cache(self._monitor.server_set))
        root = paths.normalise(message.path)
        files = tuple(
            chunks.surveyed(found, self._tail_of(root, found) if message.with_tails else None) for found in page.files
        )
        return m.SurveyFilesReply(
            files, tuple(chunks.rows), table.infos(), page.directory_count, page.after, page.extents_told, page.has_more
        )

    def _tail_of(self, root: str, found: FoundFile) -> TailRecord | None:
        """Return a file's unsealed record-append chunk, if any, when this page reaches the end of its extent list."""
        if found.first_extent + len(found.extents) < found.extent_count:
            return None
        return self._state.parts.tails.at(paths.join(root, found.path) if found.path else root)

    @request(m.GetReport, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def report(self, _message: m.GetReport, context: RequestContext) -> m.Message:
        """Return each chunk server's last reported workload and the timing settings for healing."""
        await self._leadership.barrier(context.deadline)
        config, now_s = self._config, self._clock.monotonic()
        waiting = {server_id: len(queue) for server_id, queue in self._reports.delete_queues().items()}
        answered = {server_id: session.heartbeat_count for server_id, session in self._reports.sessions.items()}
        views = [(server.server_id, self._view.get(server.server_id)) for server in self._state.parts.servers.all()]
        loads = tuple(
            ServerLoad(
                server_id,
                seen.active_streams,
                seen.disk_wait_ms,
                len(seen.copying),
                waiting.get(server_id, 0),
                seen.scrub,
                answered.get(server_id, 0),
            )
            for server_id, seen in views
            if seen is not None and seen.has_heartbeat
        )
        rules = HealingRules(
            config.heartbeat_interval_s,
            config.dead_after_s,
            config.repair_after_s,
            config.garbage_grace_s,
            self._state.parts.trash_keep_ms / 1000,
        )
        return m.GetReportReply(self._clock.wall_ms(), max(0.0, now_s - self._view.began_s), rules, loads)


class _ChunkTable:
    """The list of chunks in one `SurveyFiles` reply. Each chunk appears once, and files refer to it by index."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        servers: ServerTable,
        token: Callable[[ChunkHandle], bytes],
        server_set: Callable[[], ServerSet],
    ) -> None:
        self._damaged, self._server_set = view.damaged, server_set
        self._state, self._servers, self._token = state, servers, token
        self._indexes: dict[ChunkHandle, int] = {}
        self.rows: list[SurveyedChunk] = []

    def index(self, handle: ChunkHandle) -> int:
        index = self._indexes.get(handle)
        if index is None:
            index = self._indexes[handle] = len(self.rows)
            self.rows.append(self._row(handle))
        return index

    def _row(self, handle: ChunkHandle) -> SurveyedChunk:
        chunk, token = self._state.parts.chunks.view(handle), self._token(handle)
        if chunk is None:  # violates a state invariant; report a chunk without replicas
            return SurveyedChunk(handle, 0, 0, 1, (), token)
        replicas = self._servers.indexes(chunk.servers)
        damaged = self._servers.indexes(self._damaged.extra_servers(handle, chunk))
        return SurveyedChunk(
            handle,
            chunk.length,
            chunk.crc,
            chunk.goal,
            replicas,
            token,
            is_inline=chunk.is_inline,
            damaged=damaged,
            group=None if chunk.group is None else self._group(handle, chunk.group),
        )

    def _group(self, handle: ChunkHandle, group: Group) -> SurveyedGroup:
        slots, index = self._state.parts.chunks.slots(group), group.members.index(handle)
        losses = GroupHealth(group.code, slots, self._server_set()).losses_of(index)
        members = (
            SurveyedMember(
                member, self._servers.indexes(dict.fromkeys((slot.home, *slot.servers))), self._token(member)
            )
            for member, slot in zip(group.members, slots, strict=True)
        )
        return SurveyedGroup(str(group.code), losses.servers, losses.domains, slots[index].replication, tuple(members))

    def _tail_index(self, tail: TailRecord, goal: int) -> int:
        replicas = self._servers.indexes(tail.servers)
        self.rows.append(SurveyedChunk(tail.handle, 0, 0, goal, replicas, is_open=True))
        return len(self.rows) - 1

    def surveyed(self, found: FoundFile, tail: TailRecord | None) -> SurveyedFile:
        file = found.file
        extents = tuple(
            SurveyedExtent(self.index(handle), offset, length)
            for handle, offset, length in found.extents
            if handle != HOLE  # a hole has no data to lose
        )
        if tail is not None:
            extents += (SurveyedExtent(self._tail_index(tail, file.replication), 0, 0),)
        return SurveyedFile(
            public_path(found.path),
            file.size,
            file.replication,
            file.version,
            found.extent_count,
            found.first_extent,
            extents,
        )
