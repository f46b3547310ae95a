"""The client's policies: splitting uploads into chunks, planning reads, backoff, and choosing servers.

This module does no I/O. Time and random numbers are passed as arguments.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from msgspec.structs import astuple

from dfs.errors import IDLE_CLOSED, Conflict, DfsError, Retry
from dfs.net.messages import LocateReply
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Deadline

MASTERS_MAX = 16  # master addresses a client keeps, both configured and learned from redirects
BACKOFF_FIRST_S = 0.05
BACKOFF_MAX_S = 0.25  # short, so that clients resume promptly after an election, which takes about a second
SERVER_BAD_S = 10.0  # a failed chunk server is tried last for this long; by then the master detects a dead one
BAD_GROWTH_MAX = 3  # that time grows to this multiple for a server that only this client cannot reach
SERVER_SLOW_S = 2.0  # a server that lost to a hedged read is deprioritized for this long
SERVERS_REMEMBERED_MAX = 1024
REPLICA_MISSING_S = 60.0  # a server that did not have a chunk is tried last for that chunk for this long
REPLICAS_REMEMBERED_MAX = 4096
MOVES_MAX = 50  # times that one read starts over, without progress, because compaction has moved its data
ATTEMPT_GROWTH_MAX = 8  # the timeout for an unresponsive master grows to this multiple of the first one


# --- sources into chunks ------------------------------------------------------------------------------


def split_source(size: int, chunk_size: int) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) of the chunks that cover `size` bytes; none for an empty source."""
    for offset in range(0, size, chunk_size):
        yield offset, min(chunk_size, size - offset)


# --- extents into reads -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadPlan:
    """A read of `length` bytes at `chunk_offset` in a chunk, which correspond to `file_offset` in the file.

    `block_offset` and `block_length` give the enclosing checksum blocks. Only a chunk's last block may be partial.
    """

    extent_index: int
    extent: LocatedExtent
    file_offset: int
    chunk_offset: int
    length: int
    block_offset: int
    block_length: int
    replicas: tuple[ServerInfo, ...] = ()

    @property
    def block_end(self) -> int:
        return self.block_offset + self.block_length

    def after(self, position: int) -> ReadPlan:
        """Return the remainder of this read from chunk offset `position`, which must be a block boundary."""
        start = max(position, self.chunk_offset)
        skipped = start - self.chunk_offset
        return replace(
            self,
            file_offset=self.file_offset + skipped,
            chunk_offset=start,
            length=self.length - skipped,
            block_offset=position,
            block_length=self.block_end - position,
        )

    def pieces(self, size: int) -> Iterator[ReadPlan]:
        """Split this read into reads of `size` bytes, a multiple of the block size."""
        for position in range(self.block_offset, self.block_end, size):
            rest = self.after(position)
            length = min(rest.length, position + size - rest.chunk_offset)
            yield replace(rest, length=length, block_length=min(size, rest.block_length))

    def wanted(self, position: int, size: int) -> tuple[int, int, int]:
        """Return which of the `size` bytes read at chunk offset `position` the caller actually requested.

        The result is (bytes to skip, length, file offset); the length may be 0.
        """
        start = max(position, self.chunk_offset)
        end = min(position + size, self.chunk_offset + self.length)
        return start - position, max(0, end - start), self.file_offset + start - self.chunk_offset


class ExtentMoved(Conflict):
    """Compaction has replaced the extent at `file_offset` with others that hold the same bytes. Locate them again."""

    @property
    def file_offset(self) -> int:
        return int(self.details["offset"])


# Fetches a chunk's current locations, or raises `ExtentMoved`.
Relocate = Callable[[ReadPlan, Deadline], tuple[LocatedExtent, tuple[ServerInfo, ...]]]


@dataclass(slots=True)
class Located:
    """An extent with its file offset and replica locations. `extent` and `replicas` are updated by a new lookup."""

    index: int
    offset: int
    extent: LocatedExtent
    replicas: tuple[ServerInfo, ...]
    first: ServerInfo | None = None  # preferred replica, cached until `first_until_s` while all servers are healthy
    first_until_s: float = 0.0
    first_piece: int = -1  # the part of the chunk for which `first` was chosen by load

    @property
    def end(self) -> int:
        return self.offset + self.extent.length

    def plan(self, start: int, length: int) -> ReadPlan:
        """Return a `ReadPlan` for exactly `length` bytes at chunk offset `start`, not aligned to checksum blocks."""
        place = self.offset + start - self.extent.chunk_offset
        return ReadPlan(self.index, self.extent, place, start, length, start, length, self.replicas)

    def plan_blocks(self, start: int, length: int) -> ReadPlan:
        """Return a `ReadPlan` for whole checksum blocks, of which only the bytes in this extent are wanted."""
        first = max(start, self.extent.chunk_offset)
        end = min(start + length, self.extent.chunk_offset + self.extent.length)
        return replace(self.plan(first, end - first), block_offset=start, block_length=length)

    def caching(self, relocate: Relocate) -> Relocate:
        """Wrap `relocate`, which looks up a chunk's replicas again, so that this object caches the result."""

        def relocated(plan: ReadPlan, deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
            self.extent, self.replicas = relocate(plan, deadline)
            self.first_until_s = 0.0
            return self.extent, self.replicas

        return relocated


def located_in(page: LocateReply) -> list[Located]:
    """Return the extents of a reply with their file offsets and replicas."""
    found, offset = [], page.first_offset
    for index, extent in enumerate(page.extents, max(0, page.first_extent)):
        found.append(Located(index, offset, extent, sources_of(page.servers, extent)))
        offset += extent.length
    return found


def plan_reads(
    page: LocateReply, first_index: int, *, start: int, end: int, piece_size: int, splits_holes: bool = True
) -> Iterator[ReadPlan]:
    """Yield the reads for the part of file range [`start`, `end`) that a page of extents covers.

    `first_index` is the number of the page's first extent. Each read is within one extent and covers at most
    `piece_size` bytes, a multiple of the block size. Without `splits_holes`, a hole of any size is one read.
    """
    offset = page.first_offset
    for index, extent in enumerate(page.extents, first_index):
        low, high = max(start, offset), min(end, offset + extent.length)
        position, last = extent.chunk_offset + low - offset, extent.chunk_offset + high - offset
        while position < last:
            block_offset = position - position % BLOCK_SIZE
            stop = min(last, block_offset + piece_size) if splits_holes or any(extent.handle) else last
            block_end = min(stop + -stop % BLOCK_SIZE, extent.chunk_length)
            yield ReadPlan(
                index,
                extent,
                file_offset=offset + position - extent.chunk_offset,
                chunk_offset=position,
                length=stop - position,
                block_offset=block_offset,
                block_length=block_end - block_offset,
                replicas=sources_of(page.servers, extent),
            )
            position = stop
        offset += extent.length


def pick(servers: Sequence[ServerInfo], indexes: Iterable[int]) -> tuple[ServerInfo, ...]:
    """Return the servers at the given indexes of a master's reply, skipping indexes that are out of range."""
    return tuple(servers[place] for place in indexes if 0 <= place < len(servers))


class Decoder(ServerInfo, frozen=True, array_like=True, gc=False):
    """A server that has no replica of a chunk, but computes its bytes from the erasure group on request."""


def sources_of(servers: Sequence[ServerInfo], extent: LocatedExtent) -> tuple[ServerInfo, ...]:
    """Return the servers of a master's reply that can supply a chunk: its replicas, then its decoders."""
    replicas = pick(servers, extent.replicas)
    if not extent.decoders:
        return replicas
    return (*replicas, *(Decoder(*astuple(server)) for server in pick(servers, extent.decoders)))


def clip_range(size: int, offset: int, length: int | None) -> tuple[int, int]:
    """Return the range [start, end) of `length` bytes (None: all) at `offset`, clamped to `size`."""
    start = min(offset, size)
    return start, size if length is None else min(size, start + length)


# --- retries --------------------------------------------------------------------------------------------


def backoff_s(attempt: int, jitter: float) -> float:
    """Return the delay before retry number `attempt` (from 1), with jitter from `jitter` in [0, 1)."""
    longest = min(BACKOFF_MAX_S, BACKOFF_FIRST_S * (1 << min(attempt - 1, 30)))
    return longest * (0.5 + jitter / 2)


def attempt_timeout_s(first_s: float, timeouts: int) -> float:
    """Return the timeout for a master that has already timed out `timeouts` times in this call.

    It starts short, so that a paused master does not use up the deadline, and grows so that a slow one can reply.
    """
    return first_s * min(1 << min(timeouts, 30), ATTEMPT_GROWTH_MAX)


class MasterRound:
    """The order in which a client tries the masters in one retry round: each at most once, the presumed leader first.

    Unresponsive masters are skipped unless all are unresponsive. A leader hint moves a master to the front unless it
    was already tried in this round, so redirect loops terminate.
    """

    def __init__(self, known: Sequence[str], leader: str | None, unresponsive: Collection[str]) -> None:
        responsive = [address for address in known if address not in unresponsive]
        self._unresponsive = unresponsive if responsive else ()
        self._waiting = sorted(responsive or known, key=lambda address: address != leader)
        self._asked: set[str] = set()

    def next(self) -> str | None:
        """Return the next master to try, or None at the end of the round."""
        if not self._waiting:
            return None
        address = self._waiting.pop(0)
        self._asked.add(address)
        return address

    def hint(self, address: str) -> None:
        """Try `address` next, because it was reported to be the leader."""
        if address in self._asked or address in self._unresponsive or len(self._asked) >= MASTERS_MAX:
            return
        if address in self._waiting:
            self._waiting.remove(address)
        self._waiting.insert(0, address)


# --- chunk servers ----------------------------------------------------------------------------------------


def patience_s(usual_s: float, timeout_s: float) -> float:
    """Return the timeout for one chunk server: at most half the caller's timeout, so that another can be tried."""
    return min(usual_s, timeout_s / 2)


def servers_to_exclude(error: DfsError, chain: Sequence[ServerInfo]) -> tuple[ServerInfo, ...]:
    """Return the servers to exclude when a failed write is retried.

    These are the servers that the error names, or else the head of the chain. An expired token and an evicted
    connection exclude none.
    """
    if error.retry is Retry.REFRESH or IDLE_CLOSED in error.details:
        return ()
    named = error.details.get("failed", "").split(",")
    return tuple(server for server in chain if server.address in named) or tuple(chain[:1])


class MissingReplicas:
    """Tracks the servers that did not have a chunk. Needs no lock, because each update is one dict operation."""

    def __init__(self) -> None:
        self._until_s: dict[tuple[ChunkHandle, ServerId], float] = {}

    def add(self, handle: ChunkHandle, server: ServerInfo, now_s: float) -> None:
        if len(self._until_s) >= REPLICAS_REMEMBERED_MAX:
            self._until_s = {}
        self._until_s[handle, server.server_id] = now_s + REPLICA_MISSING_S

    def discard(self, handle: ChunkHandle, server: ServerInfo) -> None:
        self._until_s.pop((handle, server.server_id), None)

    def among(self, handle: ChunkHandle, servers: Sequence[ServerInfo], now_s: float) -> list[ServerInfo]:
        """Return those of `servers` that recently did not have the chunk."""
        until_s = self._until_s
        return [it for it in servers if until_s.get((handle, it.server_id), 0.0) > now_s] if until_s else []


class ServerHealth:
    """Tracks recently failed and slow chunk servers. Needs no lock, because each update is one dict operation."""

    def __init__(self, bad_s: float = SERVER_BAD_S) -> None:
        self._bad_s = bad_s
        self._bad_until_s: dict[ServerId, float] = {}
        self._periods_s: dict[ServerId, float] = {}  # that ended at those times
        self._slow_until_s: dict[ServerId, float] = {}

    def failed(self, server: ServerInfo, now_s: float) -> None:
        """Record a failure. If the server fails again at its next chance, it is avoided for twice as long."""
        if len(self._bad_until_s) >= SERVERS_REMEMBERED_MAX:
            self._periods_s = {}
            self._bad_until_s = {key: until for key, until in self._bad_until_s.copy().items() if until > now_s}
        if len(self._bad_until_s) < SERVERS_REMEMBERED_MAX:
            since_s, period_s = now_s - self._bad_until_s.get(server.server_id, -math.inf), self._bad_s
            if since_s < 2 * self._bad_s:
                period_s = self._periods_s.get(server.server_id, period_s) * (2 if since_s >= 0 else 1)
            period_s = self._periods_s[server.server_id] = min(period_s, BAD_GROWTH_MAX * self._bad_s)
            self._bad_until_s[server.server_id] = now_s + period_s

    def worked(self, server: ServerInfo) -> None:
        self._bad_until_s.pop(server.server_id, None)

    def bad(self, now_s: float) -> set[ServerId]:
        """Return the recently failed servers, which new chunks should avoid."""
        return {key for key, until in self._bad_until_s.copy().items() if until > now_s}

    def has_recent_failures(self, now_s: float) -> bool:
        """Return whether any server recently failed or was slow, so that a cached replica order may be out of date."""
        if not (self._bad_until_s or self._slow_until_s):
            return False
        expiries = [*self._bad_until_s.copy().values(), *self._slow_until_s.copy().values()]
        return max(expiries, default=0.0) > now_s

    def slowed(self, server: ServerInfo, now_s: float) -> None:
        """Record that a server was slow, which deprioritizes it for `SERVER_SLOW_S`."""
        if server.server_id in self._slow_until_s or len(self._slow_until_s) < SERVERS_REMEMBERED_MAX:
            self._slow_until_s[server.server_id] = now_s + SERVER_SLOW_S

    def is_good(self, server: ServerInfo, now_s: float) -> bool:
        """Return whether a server is alive, and has neither failed nor been slow recently."""
        until_s = max(self._bad_until_s.get(server.server_id, 0.0), self._slow_until_s.get(server.server_id, 0.0))
        return server.is_alive and not server.is_slow and until_s <= now_s

    def order(
        self,
        servers: Sequence[ServerInfo],
        now_s: float,
        turn: int,
        distance: Callable[[ServerInfo], int] = lambda _server: 0,
    ) -> list[ServerInfo]:
        """Return `servers` in order of preference for a read.

        Healthy servers come first, sorted by `distance`, with ties rotated by `turn` to spread the load. Slow servers
        follow, then recently failed ones, then those that the master considers dead.
        """
        good: dict[int, list[ServerInfo]] = {}
        rest: tuple[list[ServerInfo], list[ServerInfo], list[ServerInfo]] = ([], [], [])
        bad = self.bad(now_s) if self._bad_until_s else ()
        for server in servers:
            if not server.is_alive:
                rest[2].append(server)
            elif server.server_id in bad:
                rest[1].append(server)
            elif self._slow_until_s.get(server.server_id, 0.0) > now_s or (server.is_slow and distance(server)):
                rest[0].append(server)
            else:
                good.setdefault(distance(server), []).append(server)
        ordered: list[ServerInfo] = []
        for _, group in sorted(good.items()) if len(good) > 1 else good.items():
            shift = turn % len(group)
            ordered += [*group[shift:], *group[:shift]]
        return [*ordered, *rest[0], *rest[1], *rest[2]]
