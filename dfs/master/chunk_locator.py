"""Tell clients where to read and where to write: locations, chains, and the tokens that open them.

The caller makes sure that the state may be read.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from functools import lru_cache

from dfs.checksum import crc_of_zeros
from dfs.clock import Clock
from dfs.config import ClusterConfig
from dfs.errors import InvalidArgument, NotEnoughServers, Unsupported
from dfs.feature_level import LEVEL_INLINE, LEVEL_WRITERS
from dfs.ids import ChunkHandle, ServerId, new_chunk_handle, new_mark, new_writers_handle
from dfs.master.healing.placement import Candidate, plan_chains, replicas_needed
from dfs.master.healing.servers import ClusterView, Liveness, replaced_ones, why_no_chunk
from dfs.master.raft_state import MasterState
from dfs.master.state.extents import HOLE
from dfs.master.state.inline import MEMORY_MAX
from dfs.master.state.nodes import Directory, Node
from dfs.master.state.tails import TailRecord
from dfs.master.state.views import Extent, RegisteredServer
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.auth import TOKENS_REMEMBERED, ClusterKey, Rights, sign_token

LOCATE_MANY_EXTENTS_MAX = 4_000  # in one LocateManyReply: about 20 ms of a master's time
CONTENT_TOLD_MAX = 512 * 1024  # bytes of inline chunks after which a reply ends; the rest comes with the next
INLINE_SIZE_MAX = 4096  # bytes of a chunk that clients may send with their commit
INLINE_OFFERED_MAX = MEMORY_MAX * 3 // 4  # bytes of memory that inline chunks take when no more are asked for
COMMIT_MARGIN = 0.9  # of the orphan grace: the rest covers clocks, resends and the age a server rounds down
KEEP_WITHIN_S = 300  # that a writer may be silent before its put is given up; clients speak five times as often
SERVERS_NAMED_MAX = 12  # in an error message
SLOW_PENALTY = 0.5  # behind those that are prompt, before those that are late
READ_TOKEN_STEPS = 8  # in the life of a READ token; those of a chunk that are given out within one are the same
_ONE_CHUNK = m.Allocate(1, is_kept=True)
_READ_ORDER = (Liveness.ALIVE, Liveness.LATE, Liveness.DEAD)


class ServerTable:
    """The `servers` of one reply: each is written once and referred to by index.

    Without a `view` (only the leader has one) every server is presumed alive.
    """

    def __init__(self, state: MasterState, view: ClusterView | None, now_s: float) -> None:
        self._state, self._view, self._now_s = state, view, now_s
        self._indexes: dict[ServerId, int] = {}
        self._ranks: list[float] = []
        self._infos: list[parts.ServerInfo] = []

    def index(self, server_id: ServerId) -> int | None:
        index = self._indexes.get(server_id)
        if index is None and (server := self._state.server(server_id)) is not None:
            liveness = Liveness.ALIVE if self._view is None else self._view.liveness(server_id, self._now_s)
            index = self._indexes[server_id] = len(self._infos)
            is_slow = self._view is not None and self._view.is_slow(server_id)
            self._ranks.append(_READ_ORDER.index(liveness) + (SLOW_PENALTY if is_slow or server.is_leaving else 0))
            self._infos.append(server_info(server, is_alive=liveness is not Liveness.DEAD))
        return index

    def indexes(self, servers: Iterable[ServerId]) -> tuple[int, ...]:
        """Return the indexes of those that are registered."""
        return tuple(index for server_id in servers if (index := self.index(server_id)) is not None)

    def in_read_order(self, servers: Collection[ServerId], turn: int) -> tuple[int, ...]:
        """Return the indexes of `servers`: alive and prompt ones first, beginning with another one each turn."""
        found = self.indexes(servers)
        start = turn % len(found) if found else 0
        return tuple(sorted(found[start:] + found[:start], key=self._ranks.__getitem__))

    def infos(self) -> tuple[parts.ServerInfo, ...]:
        return tuple(self._infos)


def server_info(server: RegisteredServer, *, is_alive: bool) -> parts.ServerInfo:
    return parts.ServerInfo(server.server_id, server.name, server.address, server.rack, is_alive)


def _located_file(
    path: str, node: Node, extents: tuple[parts.NewExtent, ...], *, is_partial: bool
) -> parts.LocatedFile:
    its = node.attributes
    rest = its.mode, its.uid, its.gid, node.mtime_us, its.link
    if isinstance(node, Directory):
        return parts.LocatedFile(path, parts.Kind.DIRECTORY, node.size, node.mtime_ms, 0, 0, (), False, *rest)
    is_partial |= not its.is_regular  # older clients fetch what a link names
    return parts.LocatedFile(
        path, parts.Kind.FILE, node.size, node.mtime_ms, node.version, its.replication, extents, is_partial, *rest
    )


def _located_hole(message: m.Locate, length: int) -> parts.LocatedExtent:
    if not message.knows_holes:
        raise Unsupported(f"{message.path!r} has holes, which this client does not know; read it by a newer one")
    return parts.LocatedExtent(HOLE, 0, length, length, crc_of_zeros(length), b"", ())


class ChunkLocator:
    """Answers Locate and Allocate from the state and the leader's soft view."""

    def __init__(
        self,
        config: ClusterConfig,
        state: MasterState,
        view: ClusterView,
        key: ClusterKey,
        clock: Clock,
        rng: random.Random,
    ) -> None:
        self._config, self._state, self._view = config, state, view
        self._key, self._clock, self._rng = key, clock, rng
        self._turn = 0
        self._number = new_mark()  # of the last chunk: two masters do not count alike
        self._read_token = lru_cache(TOKENS_REMEMBERED)(
            lambda handle, expires_ms: sign_token(key, handle, Rights.READ, expires_ms)
        )

    def _expiry_ms(self) -> int:
        return self._clock.wall_ms() + round(self._config.token_lifetime_s * 1000)

    # --- reading ------------------------------------------------------------------------------------

    def _read_expiry_ms(self) -> int:
        """Return the end of a READ token, which stays the same for a while: so a token is made once for many readers of
        a chunk, and proved once by its servers."""
        step_ms = round(self._config.token_lifetime_s * 1000) // READ_TOKEN_STEPS + 1
        return self._expiry_ms() // step_ms * step_ms

    def locate(self, message: m.Locate, *, hears_servers: bool = True) -> m.LocateReply:
        """Return a window of a file's extents with replicas and READ tokens.

        `hears_servers` false: this master does not lead, so it gets no heartbeats and knows nobody for dead.
        """
        if message.first_extent < 0 or message.version < 0:
            raise InvalidArgument(
                f"extent {message.first_extent} of version {message.version} cannot be: both count up"
            )
        found = self._state.extents(message.path, message.first_extent, m.LOCATE_EXTENTS_MAX, message.version)
        table = ServerTable(self._state, self._view if hears_servers else None, self._clock.monotonic())
        expires_ms = self._read_expiry_ms()
        extents: list[parts.LocatedExtent] = []
        told = 0
        for extent in found.extents:
            if told >= CONTENT_TOLD_MAX:
                break
            handle = extent.handle
            if handle == HOLE:
                extents.append(_located_hole(message, extent.length))
                continue
            chunk = self._located_chunk(handle, table, expires_ms)
            located = parts.LocatedExtent(
                handle,
                extent.chunk_offset,
                extent.length,
                chunk.length,
                chunk.crc,
                chunk.token,
                chunk.replicas,
                chunk.content,
            )
            extents.append(located)
            told += len(chunk.content)
        tail = self._state.tails.at(message.path)
        tails = () if tail is None else (self.located_tail(tail, table, Rights.READ, expires_ms),)
        has_more = found.has_more or len(extents) < len(found.extents)
        return m.LocateReply(found.status, found.first_offset, tuple(extents), table.infos(), has_more, tails)

    def located_tail(self, tail: TailRecord, table: ServerTable, rights: Rights, expires_ms: int) -> parts.LocatedTail:
        token = sign_token(self._key, tail.handle, rights, expires_ms)
        return parts.LocatedTail(tail.handle, self._state.stat(tail.path).size, token, table.indexes(tail.servers))

    def locate_many(self, message: m.LocateMany, *, hears_servers: bool = True) -> m.LocateManyReply:
        """Return a page of what is below a directory; each chunk that its files share is told once."""
        if not 1 <= message.limit <= m.LOCATE_FILES_MAX:
            raise InvalidArgument(f"{message.limit} files were asked for; 1 to {m.LOCATE_FILES_MAX} go in one call")
        found = self._state.content_below(message.path, message.after)
        return self._located(found, message.limit, hears_servers=hears_servers)

    def locate_files(self, message: m.LocateFiles, *, hears_servers: bool = True) -> m.LocateManyReply:
        """Return the same of files that are named."""
        if not 1 <= len(message.paths) <= m.LOCATE_FILES_MAX:
            raise InvalidArgument(f"{len(message.paths)} files were named; 1 to {m.LOCATE_FILES_MAX} go in one call")
        found = self._state.contents(message.paths)
        return self._located(found, m.LOCATE_FILES_MAX, hears_servers=hears_servers)

    def _located(
        self, found: Iterable[tuple[str, Node, tuple[Extent, ...] | None]], limit: int, *, hears_servers: bool
    ) -> m.LocateManyReply:
        table = ServerTable(self._state, self._view if hears_servers else None, self._clock.monotonic())
        expires_ms = self._read_expiry_ms()
        chunks: dict[ChunkHandle, tuple[int, parts.LocatedChunk]] = {}
        files: list[parts.LocatedFile] = []
        extent_count, told, has_more = 0, 0, False
        for path, node, extents in found:
            if len(files) == limit or extent_count >= LOCATE_MANY_EXTENTS_MAX or told >= CONTENT_TOLD_MAX:
                has_more = True
                break
            ranges = []
            for extent in extents or ():
                if (known := chunks.get(extent.handle)) is None:
                    known = chunks[extent.handle] = len(chunks), self._located_chunk(extent.handle, table, expires_ms)
                    told += len(known[1].content)
                ranges.append(parts.NewExtent(known[0], extent.chunk_offset, extent.length))
            files.append(_located_file(path, node, tuple(ranges), is_partial=extents is None))
            extent_count += len(ranges)
        return m.LocateManyReply(tuple(files), tuple(c for _, c in chunks.values()), table.infos(), has_more=has_more)

    def _located_chunk(self, handle: ChunkHandle, table: ServerTable, expires_ms: int) -> parts.LocatedChunk:
        chunk = self._state.chunk(handle)
        if chunk is not None and chunk.is_inline:
            return parts.LocatedChunk(handle, chunk.length, chunk.crc, b"", (), self._state.inline.get(handle))
        token = self._read_token(handle, expires_ms)
        self._turn += 1
        if chunk is None:  # the invariants of the state forbid it; the client says that the bytes have no replica
            return parts.LocatedChunk(handle, 0, 0, token, ())
        return parts.LocatedChunk(
            handle, chunk.length, chunk.crc, token, table.in_read_order(chunk.servers, self._turn)
        )

    # --- writing --------------------------------------------------------------------------------------

    def allocate(self, message: m.Allocate) -> m.AllocateReply:
        """Return fresh handles with chains and WRITE tokens; raise `NotEnoughServers` or `InvalidArgument`."""
        replication = message.replication or self._config.replication
        if not 1 <= message.count <= m.ALLOCATE_COUNT_MAX:
            raise InvalidArgument(f"{message.count} chunks were asked for; 1 to {m.ALLOCATE_COUNT_MAX} go in one call")
        if not 1 <= replication <= m.REPLICATION_MAX:
            raise InvalidArgument(f"a replication of {replication} is not between 1 and {m.REPLICATION_MAX}")
        if len(message.exclude) > m.EXCLUDE_MAX:
            raise InvalidArgument(f"{len(message.exclude)} servers are excluded; the limit is {m.EXCLUDE_MAX}")
        size = self._config.chunk_size
        chains = self._chains(message.count, replication, message.exclude)
        table = ServerTable(self._state, self._view, self._clock.monotonic())
        expires_ms = self._expiry_ms()
        now_ms = max(self._clock.wall_ms(), self._state.clock_ms)  # never before the horizon, also if the clock is late
        chunks = []
        for chain in chains:
            handle = self._new_handle(message, now_ms)
            token = sign_token(self._key, handle, Rights.WRITE, expires_ms)
            chunks.append(parts.AllocatedChunk(handle, token, table.indexes(chain)))
            for server_id in chain:
                self._view.promise(server_id, size)
        commit_within_s = int(self._config.orphan_grace_s * COMMIT_MARGIN)
        write_within_s = int(self._config.token_lifetime_s)
        keep_within_s = KEEP_WITHIN_S if self._names_writers(message) else 0
        return m.AllocateReply(
            tuple(chunks),
            table.infos(),
            size,
            replication,
            commit_within_s,
            write_within_s,
            keep_within_s,
            INLINE_SIZE_MAX if self._takes_inline(replication) else 0,
        )

    def _takes_inline(self, replication: int) -> bool:
        """Whether small chunks may come with their commits: there is room, and so they are on as many disks at least as
        chunk servers would have to put them."""
        if self._state.level < LEVEL_INLINE or self._state.inline.memory_size >= INLINE_OFFERED_MAX:
            return False
        return len(self._config.masters) // 2 + 1 >= self._needed(replication)

    def new_handle(self) -> ChunkHandle:
        """Return the handle of a chunk that is committed at once."""
        return self._new_handle(_ONE_CHUNK, max(self._clock.wall_ms(), self._state.clock_ms))

    def chain(self, replication: int, exclude: Collection[ServerId] = ()) -> tuple[RegisteredServer, ...]:
        """Return where to store chunks now; raise `NotEnoughServers`."""
        servers = (self._state.server(server_id) for server_id in self._chains(1, replication, exclude)[0])
        return tuple(server for server in servers if server is not None)

    def _chains(self, count: int, replication: int, exclude: Collection[ServerId]) -> list[tuple[ServerId, ...]]:
        candidates, refused = self._candidates(frozenset(exclude), replication)
        needed = replication if self._is_gathering() else self._needed(replication)
        if len(candidates) < needed:
            raise self._shortage(replication, needed, len(candidates), refused)
        return plan_chains(candidates, count, replication, self._config.chunk_size, self._rng.random)

    def _names_writers(self, message: m.Allocate) -> bool:
        """Whether the new chunks say whose they are; those of a put that began without that go on without."""
        if not message.is_kept or self._state.level < LEVEL_WRITERS:
            return False
        return not message.first or self._state.writer_of(message.first) is not None

    def _new_handle(self, message: m.Allocate, now_ms: int) -> ChunkHandle:
        if not self._names_writers(message):
            return new_chunk_handle(now_ms)
        writer = self._state.writer_of(message.first) or new_mark()
        self._number += 1
        return new_writers_handle(now_ms, writer, self._state.life, self._number)

    def _needed(self, replication: int) -> int:
        """Return how many servers a chain must have. One that is drained, or was replaced, is no reason to wait."""
        servers = self._state.servers()
        replaced = replaced_ones(servers, self._view)
        count = sum(not server.is_leaving and server.server_id not in replaced for server in servers)
        return replicas_needed(self._config.replicas_min, replication, count)

    def _is_gathering(self) -> bool:
        """Whether a new leader still waits for the first heartbeats: short chains would then be nobody's wish."""
        if not self._view.is_young(self._clock.monotonic()):
            return False
        seen = (self._view.get(server.server_id) for server in self._state.servers())
        return not all(server is not None and server.has_heartbeat for server in seen)

    def _candidates(self, exclude: Collection[ServerId], needed: int) -> tuple[list[Candidate], list[str]]:
        """Return who can take a chunk now, and for each other server why not; slow ones only if they are needed."""
        now_s, wall_ms = self._clock.monotonic(), max(self._clock.wall_ms(), self._state.clock_ms)
        candidates, refused = [], []
        for server in self._state.servers():
            seen = self._view.get(server.server_id)
            reason = why_no_chunk(server, self._view, now_s, wall_ms, self._config.chunk_size)
            if not reason and server.server_id in exclude:
                reason = "just failed this client"
            if reason or seen is None:
                refused.append(f"{server.name} ({server.address}) {reason}")
                continue
            load = seen.active_streams + seen.promised_count
            candidates.append(Candidate(server.server_id, server.rack, seen.free, seen.promised_size, load))
        prompt = [candidate for candidate in candidates if not self._view.is_slow(candidate.server_id)]
        return (prompt if len(prompt) >= needed else candidates), refused

    def _shortage(self, replication: int, needed: int, usable: int, refused: list[str]) -> NotEnoughServers:
        named = "; ".join(refused[:SERVERS_NAMED_MAX]) or "no chunk server ever registered"
        more = f"; and {len(refused) - SERVERS_NAMED_MAX} more" if len(refused) > SERVERS_NAMED_MAX else ""
        return NotEnoughServers(
            f"{usable} of {usable + len(refused)} chunk servers can take a chunk; {replication} are wanted and at least"
            f" {needed} needed: {named}{more}. Start or add chunk servers, or free space{self._way_out(usable)}"
            f"{self._unended()}"
        )

    def _unended(self) -> str:
        """Return how much of the space comes back by itself: a cluster without files would seem to be full for ever."""
        count, size = self._view.unclaimed.space(lambda handle: self._state.chunk(handle) is not None)
        if not count:
            return ""
        return (
            f". {count} chunks with {size} bytes are in no file yet; those of puts that will never end are deleted "
            f"{KEEP_WITHIN_S // 60} minutes after their clients were last heard"
        )

    def _way_out(self, usable: int) -> str:
        if not usable or self._config.replicas_min:
            return ""
        return "; remove one that is gone for good (dfs admin remove), or allow a single copy (replicas_min = 1)"
