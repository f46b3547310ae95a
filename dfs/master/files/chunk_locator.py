"""Chunk lookup and allocation: replica locations for readers, replication chains for writers, and access tokens.

The caller is responsible for any read barrier that is needed before the state is read.
"""

import random
from collections.abc import Callable, Collection, Iterable, Sized
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from dfs.config import ClusterConfig
from dfs.errors import SERVERS_FULL, InvalidArgument, NotEnoughServers, Unsupported
from dfs.master.files.retained_extents import RetainedExtents
from dfs.master.files.sampling import ChainSampler, candidate_of, fast_enough
from dfs.master.healing.group_layout import GroupLocations
from dfs.master.healing.placement import REPLICAS_MIN_AUTOMATIC, Candidate, plan_chains, replicas_needed
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, ServerView, replaced_servers, room_of, why_ineligible
from dfs.master.state.content.extents import HOLE
from dfs.master.state.content.inline import MEMORY_MAX
from dfs.master.state.queries.files import content_below, contents_of
from dfs.master.state.queries.listings import limit_by_depth, stat_path
from dfs.master.state.reply_budget import ReplyBudget
from dfs.master.state.tree.nodes import Directory, Node
from dfs.master.state.tree.tails import TailRecord
from dfs.master.state.views import ChunkView, Extent, RegisteredServer
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.parts import saturated
from dfs.net.security.auth import TOKEN_CACHE_SIZE, ClusterKey, Rights, sign_token
from dfs.rules.checksum import crc_of_zeros
from dfs.rules.formatting import size_text
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle, new_nonzero_id, new_writers_handle
from dfs.rules.protection import promised_losses, replica_losses
from dfs.rules.small_data import INLINE_SIZE_MAX
from dfs.runtime.clock import Clock

LOCATE_MANY_EXTENTS_MAX = 4_000  # per LocateManyReply; takes the master about 20 ms
INLINE_OFFERED_MAX = MEMORY_MAX * 3 // 4  # above this memory use, clients are told not to send inline chunks
COMMIT_MARGIN = 0.9  # fraction of orphan_grace offered to writers; the rest covers clock skew, retries and rounding
KEEP_WITHIN_S = 300  # a put expires after this long without a keepalive; clients send five per period
SERVERS_NAMED_MAX = 12  # maximum number of servers listed in an error message
SLOW_PENALTY = 0.5  # ranks a slow server after responsive servers and before late ones
UNREACHABLE_PENALTY = 1.75  # ranks an unreachable server after late servers and before dead ones
READ_TOKEN_STEPS = 8  # steps per token lifetime; all READ tokens issued for a chunk within one step are identical
_ONE_CHUNK = m.Allocate(1, is_kept=True)
_READ_ORDER = (Liveness.ALIVE, Liveness.LATE, Liveness.DEAD)


class ServerTable:
    """The list of chunk servers in one reply. Each server appears once, and chunks refer to it by index.

    `view` is the liveness information from heartbeats, which only the leader has. Without it, every server is presumed
    alive.
    """

    def __init__(self, state: MasterState, view: ClusterView | None, now_s: float) -> None:
        self._state, self._view, self._now_s = state, view, now_s
        self._indexes: dict[ServerId, int] = {}
        self._ranks: list[float] = []
        self._infos: list[parts.ServerInfo] = []

    def index(self, server_id: ServerId) -> int | None:
        index = self._indexes.get(server_id)
        if index is None and (server := self._state.parts.servers.get(server_id)) is not None:
            liveness = Liveness.ALIVE if self._view is None else self._view.replica_liveness(server, self._now_s)
            index = self._indexes[server_id] = len(self._infos)
            is_slow = self._view is not None and self._view.is_slow(server_id)
            rank = _READ_ORDER.index(liveness) + (SLOW_PENALTY if is_slow or server.is_leaving else 0)
            is_unreachable = self._view is not None and self._view.is_unreachable(server_id)
            self._ranks.append(max(rank, UNREACHABLE_PENALTY) if is_unreachable else rank)
            self._infos.append(
                server_info(server, is_alive=liveness is not Liveness.DEAD, is_slow=is_slow or is_unreachable)
            )
        return index

    def indexes(self, servers: Iterable[ServerId]) -> tuple[int, ...]:
        """Return the positions of `servers` in the reply's server list, skipping any that are not registered."""
        return tuple(index for server_id in servers if (index := self.index(server_id)) is not None)

    def in_read_order(self, servers: Collection[ServerId], rotation: int) -> tuple[int, ...]:
        """Return the indexes of `servers`, healthiest first. `rotation` spreads reads over equal servers."""
        found = self.indexes(servers)
        start = rotation % len(found) if found else 0
        return tuple(sorted(found[start:] + found[:start], key=self._ranks.__getitem__))

    def with_decoders(
        self, chunk: ChunkView, replicas: tuple[int, ...], rotation: int
    ) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return where to read a member of an erasure group, given its own replicas, and its further decoders.

        The decoders replace the replicas that the leader knows to be down.
        """
        locations = GroupLocations(self._state.parts, self._view, self._now_s)
        if found := self.in_read_order(locations.decoders(chunk), rotation):
            return tuple(dict.fromkeys(replicas + found)) if self._view is None else found, ()
        return replicas, self.in_read_order(locations.standby_decoders(chunk), rotation)

    def infos(self) -> tuple[parts.ServerInfo, ...]:
        return tuple(self._infos)


def server_info(server: RegisteredServer, *, is_alive: bool, is_slow: bool = False) -> parts.ServerInfo:
    return parts.ServerInfo(server.server_id, server.name, server.address, server.rack, is_alive, is_slow)


def _located_file(
    path: str, node: Node, extents: tuple[parts.NewExtent, ...], *, is_partial: bool
) -> parts.LocatedFile:
    attributes = node.attributes
    link_count = 1 if isinstance(node, Directory) else node.link_count
    permissions = attributes.mode, attributes.uid, attributes.gid
    rest = *permissions, node.mtime_us, attributes.link, node.inode, link_count, node.mtime_rest_ns
    if isinstance(node, Directory):
        return parts.LocatedFile(
            path, parts.Kind.DIRECTORY, saturated(node.size), node.mtime_ms, 0, 0, (), False, *rest
        )
    is_partial |= not attributes.is_regular  # a special file has no content to send
    return parts.LocatedFile(
        path,
        parts.Kind.FILE,
        node.size,
        node.mtime_ms,
        node.version,
        attributes.replication,
        extents,
        is_partial,
        *rest,
    )


def _require_support(is_supported: bool, path: str) -> None:
    """Refuse a client that would misread the holes or the inline data of a reply."""
    if not is_supported:
        raise Unsupported(f"{path!r} is sparse or has inline data, which this client cannot read; upgrade this client")


class Shortage(NamedTuple):
    """The full servers, of which `missing_count` must get room before a chunk can be stored."""

    full: list[ServerView]
    missing_count: int


class ChunkLocator:
    """Answers Locate and Allocate requests from the replicated state and the leader's view of the chunk servers."""

    def __init__(
        self,
        config: ClusterConfig,
        state: MasterState,
        view: ClusterView,
        key: ClusterKey,
        clock: Clock,
        rng: random.Random,
        masters: Callable[[], Sized],
    ) -> None:
        self._config, self._state, self._view, self._masters = config, state, view, masters
        self._key, self._clock, self._rng = key, clock, rng
        self._retained = RetainedExtents(state, clock)
        self._sampler = ChainSampler(config, state, view, clock, rng.random)
        self._rotation = 0
        self._number = new_nonzero_id()  # sequence number of the last chunk; the random start differs between masters
        self._read_token = lru_cache(TOKEN_CACHE_SIZE)(
            lambda handle, expires_ms: sign_token(key, handle, Rights.READ, expires_ms)
        )

    def _expiry_ms(self) -> int:
        return self._clock.wall_ms() + round(self._config.token_lifetime_s * 1000)

    # --- reading ------------------------------------------------------------------------------------

    def _read_expiry_ms(self) -> int:
        """Return the expiry time for READ tokens, rounded down to a fraction of the token lifetime.

        Rounding lets many readers of a chunk share one token, so it is signed once and each server verifies it once.
        """
        step_ms = round(self._config.token_lifetime_s * 1000) // READ_TOKEN_STEPS + 1
        return self._expiry_ms() // step_ms * step_ms

    def locate(self, message: m.Locate, *, has_heartbeats: bool = True) -> m.LocateReply:
        """Return one page of a file's extents with their replica locations and READ tokens.

        `has_heartbeats` is false on a follower, which receives no heartbeats and so presumes every server alive.
        """
        if message.first_extent < 0 or message.version < 0:
            raise InvalidArgument(
                f"extent index and version must not be negative, got {message.first_extent} and {message.version}"
            )
        found = self._retained.find(message)
        table = ServerTable(self._state, self._view if has_heartbeats else None, self._clock.monotonic())
        expires_ms = self._read_expiry_ms()
        extents: list[parts.LocatedExtent] = []
        inline_size, budget = 0, ReplyBudget()
        for extent in found.extents:
            if budget.is_spent:
                break
            handle = extent.handle
            if handle == HOLE:
                _require_support(message.knows_holes, message.path)
                length = extent.length
                extents.append(parts.LocatedExtent(HOLE, 0, length, length, crc_of_zeros(length), b"", ()))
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
                chunk.decoders,
            )
            extents.append(budget.spend(located))
            inline_size += len(chunk.content)
        _require_support(message.takes_inline or not inline_size, message.path)
        self._view.client_read_size += inline_size
        tail = self._state.parts.tails.at(message.path)
        tails = () if tail is None else (self.located_tail(tail, table, Rights.READ, expires_ms),)
        has_more = found.has_more or len(extents) < len(found.extents)
        return m.LocateReply(
            found.status, found.first_offset, tuple(extents), table.infos(), has_more, tails, found.first_extent
        )

    def located_tail(self, tail: TailRecord, table: ServerTable, rights: Rights, expires_ms: int) -> parts.LocatedTail:
        token = sign_token(self._key, tail.handle, rights, expires_ms)
        return parts.LocatedTail(
            tail.handle, stat_path(self._state.parts, tail.path).size, token, table.indexes(tail.servers)
        )

    def locate_many(self, message: m.LocateMany, *, has_heartbeats: bool = True) -> m.LocateManyReply:
        """Return one page of the files below a directory. A chunk shared by several files is listed once."""
        if not 1 <= message.limit <= m.LOCATE_FILES_MAX:
            raise InvalidArgument(f"limit must be between 1 and {m.LOCATE_FILES_MAX} files, got {message.limit}")
        found = content_below(self._state.parts, message.path, message.after)
        reply = self._located(found, message.limit, has_heartbeats=has_heartbeats)
        _require_support(message.takes_inline or not any(chunk.content for chunk in reply.chunks), message.path)
        return reply

    def locate_files(self, message: m.LocateFiles, *, has_heartbeats: bool = True) -> m.LocateManyReply:
        """Return the locations of the given files, in the same format as `locate_many`."""
        if not 1 <= len(message.paths) <= m.LOCATE_FILES_MAX:
            raise InvalidArgument(
                f"a request must name between 1 and {m.LOCATE_FILES_MAX} files, got {len(message.paths)}"
            )
        found = contents_of(self._state.parts, message.paths)
        return self._located(found, limit_by_depth(m.LOCATE_FILES_MAX, message.paths), has_heartbeats=has_heartbeats)

    def _located(
        self, found: Iterable[tuple[str, Node, tuple[Extent, ...] | None]], limit: int, *, has_heartbeats: bool
    ) -> m.LocateManyReply:
        table = ServerTable(self._state, self._view if has_heartbeats else None, self._clock.monotonic())
        expires_ms = self._read_expiry_ms()
        chunks: dict[ChunkHandle, tuple[int, parts.LocatedChunk]] = {}
        files: list[parts.LocatedFile] = []
        budget, extent_count, inline_size, has_more = ReplyBudget(), 0, 0, False
        for path, node, extents in found:
            if len(files) == limit or extent_count >= LOCATE_MANY_EXTENTS_MAX or budget.is_spent:
                has_more = True
                break
            ranges = []
            for extent in extents or ():
                if (known := chunks.get(extent.handle)) is None:
                    known = chunks[extent.handle] = len(chunks), self._located_chunk(extent.handle, table, expires_ms)
                    inline_size += len(budget.spend(known[1]).content)
                ranges.append(parts.NewExtent(known[0], extent.chunk_offset, extent.length))
            files.append(budget.spend(_located_file(path, node, tuple(ranges), is_partial=extents is None)))
            extent_count += len(ranges)
        self._view.client_read_size += inline_size
        return m.LocateManyReply(tuple(files), tuple(c for _, c in chunks.values()), table.infos(), has_more=has_more)

    def located_chunk(self, handle: ChunkHandle, table: ServerTable, expires_ms: int) -> parts.LocatedChunk:
        """Return the replicas and a READ token for the compactor. A chunk that does not exist has the length 0."""
        if handle not in self._state.parts.chunks:
            return parts.LocatedChunk(handle, 0, 0, b"", ())
        chunk = self._located_chunk(handle, table, expires_ms)
        if not chunk.token:
            return chunk
        return replace(chunk, token=sign_token(self._key, handle, Rights.READ | Rights.BACKGROUND, expires_ms))

    def _located_chunk(self, handle: ChunkHandle, table: ServerTable, expires_ms: int) -> parts.LocatedChunk:
        chunk = self._retained.chunk(handle)
        if chunk is not None and chunk.is_inline:
            return parts.LocatedChunk(handle, chunk.length, chunk.crc, b"", (), self._retained.inline_content(handle))
        token = self._read_token(handle, expires_ms)
        self._rotation += 1
        if chunk is None:  # violates a state invariant; the client reports that the data has no replica
            return parts.LocatedChunk(handle, 0, 0, token, ())
        replicas = table.in_read_order(chunk.servers, self._rotation)
        if damaged := self._view.damaged.extra_servers(handle, chunk):  # they still serve their good blocks
            replicas += table.indexes(damaged)
        if chunk.group is None:
            return parts.LocatedChunk(handle, chunk.length, chunk.crc, token, replicas)
        replicas, decoders = table.with_decoders(chunk, replicas, self._rotation)
        return parts.LocatedChunk(handle, chunk.length, chunk.crc, token, replicas, b"", decoders)

    # --- writing --------------------------------------------------------------------------------------

    def allocate(self, message: m.Allocate) -> m.AllocateReply:
        """Return new chunk handles with chains and WRITE tokens; raise `NotEnoughServers` or `InvalidArgument`."""
        replication = message.replication or self._config.replication
        if not 1 <= message.count <= m.ALLOCATE_COUNT_MAX:
            raise InvalidArgument(f"chunk count must be between 1 and {m.ALLOCATE_COUNT_MAX}, got {message.count}")
        if not 1 <= replication <= m.REPLICATION_MAX:
            raise InvalidArgument(f"replication must be between 1 and {m.REPLICATION_MAX}, got {replication}")
        if len(message.exclude) > m.EXCLUDE_MAX:
            raise InvalidArgument(f"{len(message.exclude)} servers are excluded; the limit is {m.EXCLUDE_MAX}")
        for seen in filter(None, map(self._view.get, message.exclude)):
            seen.exclusions.record(self._clock.monotonic(), self._clock.monotonic())
        size = self._config.chunk_size
        chains = self._chains(message.count, replication, message.exclude)
        table = ServerTable(self._state, self._view, self._clock.monotonic())
        expires_ms = self._expiry_ms()
        now_ms = self._state.parts.clock_at(self._clock.wall_ms())  # not before the horizon, even if the clock lags
        chunks = []
        for chain in chains:
            handle = self._new_handle(message, now_ms)
            token = sign_token(self._key, handle, Rights.WRITE, expires_ms)
            chunks.append(parts.AllocatedChunk(handle, token, table.indexes(chain)))
            for server_id in chain:
                self._view.promise(server_id, size)
        commit_within_s = int(self._config.orphan_grace_s * COMMIT_MARGIN)
        write_within_s = int(self._config.token_lifetime_s)
        keep_within_s = KEEP_WITHIN_S if self._uses_writer_id(message) else 0
        return m.AllocateReply(
            tuple(chunks),
            table.infos(),
            size,
            replication,
            commit_within_s,
            write_within_s,
            keep_within_s,
            INLINE_SIZE_MAX if self._accepts_inline(replication) else 0,
        )

    def _accepts_inline(self, replication: int) -> bool:
        """Return whether clients may send the data of small chunks to the masters, inside the commit request."""
        return self._state.parts.chunks.inline.memory_size < INLINE_OFFERED_MAX and self.is_inline_durable(replication)

    def is_inline_durable(self, replication: int) -> bool:
        """Return whether a quorum of masters is at least as large as the number of replicas that a write needs."""
        return len(self._masters()) // 2 + 1 >= self._needed(replication)

    def new_handle(self) -> ChunkHandle:
        """Return a handle for a chunk that is committed immediately."""
        return self._new_handle(_ONE_CHUNK, self._state.parts.clock_at(self._clock.wall_ms()))

    def chain(self, replication: int, exclude: Collection[ServerId] = ()) -> tuple[RegisteredServer, ...]:
        """Choose the servers on which to store a chunk; raise `NotEnoughServers`."""
        servers = (self._state.parts.servers.get(server_id) for server_id in self._chains(1, replication, exclude)[0])
        return tuple(server for server in servers if server is not None)

    def _chains(self, count: int, replication: int, exclude: Collection[ServerId]) -> list[tuple[ServerId, ...]]:
        if (chains := self._sampler.chains(count, replication, exclude)) is not None:
            return chains
        candidates, refused = self._candidates(frozenset(exclude))
        needed = replication if self._awaits_first_heartbeats() else self._needed(replication)
        if len(candidates) < needed:
            raise self._not_enough_servers(replication, needed, len(candidates), refused)
        preferred = self._preferred(candidates, replication, needed)
        return plan_chains(preferred, count, replication, self._config.chunk_size, self._rng.random)

    def _preferred(self, candidates: list[Candidate], replication: int, needed: int) -> list[Candidate]:
        """Return the candidates without those that limp, as far as the others can do without them."""
        view = self._view
        working = [it for it in candidates if not view.is_failing(it.server_id)]
        prompt = [it for it in working if not view.is_slow(it.server_id)]
        if len(prompt) == len(candidates):
            return candidates
        domain_count = len({it.domain for it in working})
        if replica_losses(prompt).covers(promised_losses(replication, 0, domain_count)):
            return fast_enough(working, view)
        kept = [it for it in working if not view.is_left_out(it.server_id)]
        # Speed is worth neither the last spare copy nor the second failure domain.
        if replica_losses(kept).covers(promised_losses(max(needed, REPLICAS_MIN_AUTOMATIC), 0, domain_count)):
            return kept
        return working if len(working) >= needed else candidates

    def would_avoid(self, chain: Collection[ServerId]) -> bool:
        """Return whether an open tail should move, because a new one would do without a suspect in its chain."""
        if not (suspects := self._view.verdict.suspects.intersection(chain)):
            return False
        candidates, needed = self._candidates(())[0], self._needed(len(chain))
        preferred = {it.server_id for it in self._preferred(candidates, len(chain), needed)}
        return len(preferred) >= needed and all(self._view.is_left_out(it) and it not in preferred for it in suspects)

    def _uses_writer_id(self, message: m.Allocate) -> bool:
        """Return whether new chunk handles embed a writer ID, which identifies the upload that they belong to.

        An upload that started without a writer ID continues without one.
        """
        if not message.is_kept:
            return False
        return not message.first or self._state.parts.writers.writer_of(message.first) is not None

    def _new_handle(self, message: m.Allocate, now_ms: int) -> ChunkHandle:
        if not self._uses_writer_id(message):
            return new_chunk_handle(now_ms)
        writer = self._state.parts.writers.writer_of(message.first) or new_nonzero_id()
        self._number += 1
        return new_writers_handle(now_ms, writer, self._state.parts.writers.incarnation, self._number)

    def _needed(self, replication: int) -> int:
        """Return the minimum number of servers that must store a new chunk, given the size of the cluster.

        Servers that are draining, or whose address another server has taken over, do not count toward that size.
        """
        if (eligible := self._sampler.index()).is_large:
            return replicas_needed(self._config.replicas_min, replication, len(eligible))
        servers = self._state.parts.servers.all()
        replaced = replaced_servers(servers, self._view)
        count = sum(not server.is_leaving and server.server_id not in replaced for server in servers)
        return replicas_needed(self._config.replicas_min, replication, count)

    def _awaits_first_heartbeats(self) -> bool:
        """Return whether a new leader is still waiting for the chunk servers' first heartbeats.

        During that time, it refuses to allocate a chunk on fewer servers than requested.
        """
        if not self._view.is_new_leader(self._clock.monotonic()):
            return False
        seen = (self._view.get(server.server_id) for server in self._state.parts.servers.all())
        return not all(server is not None and server.has_heartbeat for server in seen)

    def _candidates(self, exclude: Collection[ServerId]) -> tuple[list[Candidate], list[str]]:
        """Return the servers that can accept a chunk, and the reason why each other server cannot."""
        now_s, wall_ms = self._clock.monotonic(), self._state.parts.clock_at(self._clock.wall_ms())
        candidates, refused = [], []
        for server in self._state.parts.servers.all():
            seen = self._view.get(server.server_id)
            reason = why_ineligible(server, self._view, now_s, wall_ms, self._config.chunk_size)
            if not reason and server.server_id in exclude:
                reason = "was excluded by the client after a failure"
            if reason or seen is None:
                refused.append(f"{server.name} ({server.address}) {reason}")
                continue
            candidates.append(candidate_of(seen, self._state.parts.servers.layout[server.server_id]))
        return candidates, refused

    def _not_enough_servers(self, replication: int, needed: int, usable: int, refused: list[str]) -> NotEnoughServers:
        named = "; ".join(refused[:SERVERS_NAMED_MAX]) or "no chunk server has registered"
        more = f"; and {len(refused) - SERVERS_NAMED_MAX} more" if len(refused) > SERVERS_NAMED_MAX else ""
        is_full = usable + len(self._full_servers()) >= needed
        hints = self._trash_hint, self._unlinked_hint, self._versions_hint, self._snapshot_hint
        trash_hint = "".join(hint() for hint in hints) if is_full else ""
        return NotEnoughServers(
            f"{usable} of {usable + len(refused)} chunk servers can accept a chunk, but at least {needed} must "
            f"(replication {replication}): {named}{more}. Start or add chunk servers, or free "
            f"space{self._single_replica_hint(usable)}{trash_hint}{self._uncommitted_hint()}",
            **({SERVERS_FULL: "yes"} if is_full else {}),
        )

    def _full_servers(self) -> list[ServerView]:
        """Return the servers that could accept a chunk if space were freed. A failed disk is not a full one."""
        now_s, wall_ms = self._clock.monotonic(), self._state.parts.clock_at(self._clock.wall_ms())
        return [
            seen
            for server in self._state.parts.servers.all()
            if (seen := self._view.get(server.server_id)) is not None
            and not why_ineligible(server, self._view, now_s, wall_ms, size=0)
            and room_of(seen) < self._config.chunk_size
            and any(disk.state != "failed" for disk in seen.disks)
        ]

    def shortage(self, replication: int) -> Shortage | None:
        """Return what is missing if only free space can make a write possible, and not a late server's return."""
        now_s, servers = self._clock.monotonic(), self._state.parts.servers.all()
        late = (it.server_id for it in servers if self._view.liveness(it.server_id, now_s) is Liveness.LATE)
        usable = len(self._candidates(())[0]) + sum(
            seen is None or not seen.has_heartbeat or room_of(seen) >= self._config.chunk_size
            for seen in map(self._view.get, late)
        )
        full, missing_count = self._full_servers(), self._needed(replication) - usable
        is_short = 0 < missing_count <= len(full) and not self._awaits_first_heartbeats()
        return Shortage(full, missing_count) if is_short else None

    def logical_room(self, replication: int, freeing_size: int) -> float:
        """Return the most data that fits once `freeing_size` stored bytes are freed, or infinity if unknown."""
        free, now_s = freeing_size, self._clock.monotonic()
        for server in self._state.parts.servers.all():
            if (seen := self._view.get(server.server_id)) is not None and seen.has_heartbeat:
                free += seen.free
            elif self._view.liveness(server.server_id, now_s) is not Liveness.DEAD:
                return float("inf")
        return free / max(1, self._needed(replication))

    def _trash_hint(self) -> str:
        """Return a hint that deleted files still use space. Access keys see it too, so it names no file."""
        if size := self._state.parts.trash.size:
            held = f"The trash holds {size_text(size)}, which an administrator can free"
        elif self._state.parts.trash_keep_ms:
            held = "The trash holds no data, but deleted files use space until an administrator frees it"
        else:
            return ""
        return f". {held} with `dfs trash empty`"

    def _versions_hint(self) -> str:
        parts = self._state.parts
        if not (size := parts.versioned.usage("/", parts.namespace.root)[1]):
            return ""
        return (
            f". Old file versions take {size_text(size)} with replicas, which `dfs versions rm --skip-trash PATH` "
            "frees unless the trash has the same files"
        )

    def _unlinked_hint(self) -> str:
        if not (size := self._state.parts.unlinked.totals.size):
            return ""
        return f". Another {size_text(size)} of deleted files is released within a minute, unless a mount has them open"

    def _snapshot_hint(self) -> str:
        if not self._state.parts.snapshots.count:
            return ""
        return ". Data that a snapshot holds is freed only when the snapshot is removed too; see `dfs snapshot du`"

    def _uncommitted_hint(self) -> str:
        """Return a hint about the space held by uncommitted chunks, which can fill a cluster that has no files."""
        count, size = self._view.unclaimed.space(lambda handle: self._state.parts.chunks.view(handle) is not None)
        if not count:
            return ""
        return (
            f". {count} chunks ({size} bytes) are not committed to any file yet; chunks of interrupted puts are "
            f"deleted {KEEP_WITHIN_S // 60} minutes after the client's last keepalive"
        )

    def _single_replica_hint(self, usable: int) -> str:
        if not usable or self._config.replicas_min:
            return ""
        return "; remove a server that is permanently gone (dfs admin remove), or allow one replica (replicas_min = 1)"
