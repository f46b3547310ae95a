"""Read a chunk from the nearest healthy replica, with failover and hedged reads.

For a member of an erasure group, the servers that can decode it take the place of further replicas.

A read has no overall deadline; it fails only when it stops making progress.

Hedging follows Dean and Barroso, The Tail at Scale (CACM 2013): wait for a high quantile of recent latencies, then send
the request to a second replica. A budget keeps hedging from doubling the load on a cluster that is slow overall.

Small reads have a fast path, `ReplicaReader.read_range`, that makes the same checks in less code. When the CPU caches
are cold, fetching instructions takes longer than executing them.
"""

import math
import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final
from weakref import WeakSet

from dfs import errors
from dfs.client.parallel import Cancellation
from dfs.client.plan import Decoder, Located, MissingReplicas, ReadPlan, Relocate, ServerHealth, backoff_s, patience_s
from dfs.client.read.balance import LARGE_SIZE, Balancer, Split
from dfs.client.read.local_replicas import LocalReplica, LocalReplicas
from dfs.client.read.requests import Asked, ChunkRead, RangeReading, Slice, check_range, inline_content
from dfs.client.rpc.connections import CONNECT_TIMEOUT_S, ChannelPool, ForkGuard, KeyRefused, stalled, too_slow
from dfs.errors import DfsError, Retry
from dfs.net.blocking.channel import Channel, expect, first_readable
from dfs.net.messages import ReadChunk, ReadRanges, ReadRangesReply, VerifyReplica, VerifyReplicaReply
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.sockets import OWN_ADDRESS_AGE_S, is_own_address
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.clock import Deadline, StallTimeout, random_fraction
from dfs.runtime.log import get_logger

READ_STALL_S = 5.0  # fail over after this long without data; doubles after each round in which all replicas fail
READ_STALL_GROWTH_MAX = 8
FIRST_AGE_S: Final = 1.0  # how long the preferred replica of an extent is cached
READ_TIME_S = 600.0  # how long a server waits for this client to receive more of a reply
AHEAD_TIME_S = 30.0  # the same for readahead; a reader that resumes later sends a new request
VERIFY_TIMEOUT_S = 5.0  # for a server to verify a suspect replica; it continues after the client stops waiting
RELOCATE_TIMEOUT_S = 1.0  # for a lookup before a read, which can also proceed with the known locations
DAMAGED_S: Final = 10.0  # after a read of corrupt data has timed out, others in that chunk try each replica only once
DECODER_DISTANCE: Final = 3
QUANTILE: Final = 0.95  # of recent first-byte latencies
SAMPLES_MAX: Final = 200  # latencies kept for each size class
SAMPLES_MIN: Final = 20  # samples needed before the quantile is used
RECOMPUTE_EVERY: Final = 16  # the quantile is recomputed after this many samples
HEDGE_DELAY_MIN_S: Final = 0.02  # minimum hedge delay; shorter delays are scheduling noise
HEDGE_DELAY_MAX_S: Final = 0.5  # initial and maximum hedge delay
HEDGE_DELAY_FACTOR: Final = 2.0  # hedge delay as a multiple of the quantile
SHARE_MAX: Final = 0.05  # long-run ratio of hedged requests to reads
BURST_MAX: Final = 4.0  # hedged requests allowed in a burst
SIZE_CLASSES: Final = (64 * 1024, 1024 * 1024)  # upper bounds in bytes; larger reads form a third class
_MASTERS: Final = "the masters"  # among the reasons why a read has failed

log = get_logger(__name__)


@dataclass(slots=True)
class ReadCounts:
    """Counters of chunk reads.

    `local` reads were served entirely from a replica file on this machine, and `remote` reads over the network.
    `hedged` counts requests sent to a second replica, and `hedges_won` those that replied first.
    """

    local: int = 0
    remote: int = 0
    hedged: int = 0
    hedges_won: int = 0


class ReplicaReader:
    """Reads chunks from replicas. Thread-safe; all reads of a client share it and its record of server health."""

    def __init__(
        self,
        pool: ChannelPool,
        health: ServerHealth,
        local: LocalReplicas,
        timeout_s: float,
        *,
        rack: str = "",
        is_hedged: bool = True,
    ) -> None:
        """Create a reader. `rack` is the client's rack ("" if unknown); `is_hedged` enables hedged reads."""
        self.link = pool.link
        self._pool = pool
        self.health = health
        self._missing = MissingReplicas()
        self._damaged_until_s: dict[ChunkHandle, float] = {}
        self._local = local
        self._timeout_s = timeout_s
        self._rack = rack
        self._hedging = Hedging() if is_hedged else None
        self._balancer = Balancer()
        self._distances: dict[str, int] = {}  # cache by address
        self._distances_until_s = 0.0
        self._lock = threading.Lock()
        self._owner = ForkGuard()
        self.counts = ReadCounts()
        self.ahead: WeakSet[object] = WeakSet()  # active `ReadAhead` objects, which share a memory budget

    def read(self, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
        """Complete the chunk read `reading` from any replica, verifying checksums.

        If all replicas fail, fetch current locations and tokens with `relocate` and retry, until there has been no
        progress for the timeout.
        """
        self._owner.check()
        reading.timeout, began_s = self.timeout, time.monotonic()
        try:
            self._read(reading, relocate, path)
        finally:
            if reading.asked is not None:
                reading.asked.channel.close()
        if self.link.slow_until_s and reading.server is not None:
            self.link.record_finished(reading.plan.length, time.monotonic() - began_s)

    def timeout(self, server: ServerInfo, stall_s: float, *, may_leave: bool, wait_s: float = 0.0) -> StallTimeout:
        """Return the timeout for receiving one buffer from a server, which may first take `wait_s`.

        With `may_leave`, the timeout also raises if the buffer is late, unless the link is the cause.
        """
        at_s = time.monotonic() + wait_s + stall_s
        return StallTimeout(
            at_s, stall_s, partial(self._on_slow, server, at_s if may_leave else math.inf), self.link.excuse
        )

    def _on_slow(self, server: ServerInfo, leave_at_s: float, size: int, seconds: float) -> None:
        address = server.address
        self.link.record_slow(address, size, seconds)
        if self.link.may_blame(address):
            self.stalled(server)
            if time.monotonic() > leave_at_s:
                raise too_slow(address, size, seconds)

    def _read(self, reading: ChunkRead, relocate: Relocate, path: str) -> None:
        if reading.extent.content:
            reading.read_inline()
            return
        if reading.is_hole:
            reading.read_zeros()
            return
        reading.deadline = Deadline.after(self._timeout_s)
        if reading.asked is None and self._have_all_failed(reading.extent, reading.replicas, time.monotonic()):
            self._relocate_first(reading, relocate)
        rounds = 0
        while True:
            reading.check_covered()
            reading.stall_s = self.stall_s(rounds)
            before = reading.left
            is_retryable = self._read_round(reading)
            if not reading.left:
                return
            if reading.verified and reading.left < before:
                continue  # a replica that failed at an earlier corrupt block may have the next one
            is_corrupt, handle = isinstance(reading.last_error, errors.ChunkCorrupt), reading.extent.handle
            if not is_retryable or (is_corrupt and time.monotonic() < self._damaged_until_s.get(handle, 0.0)):
                raise _unreadable(reading, path, self.health)
            rounds += 1
            time.sleep(min(backoff_s(rounds, random_fraction()), reading.deadline.remaining_s()))
            reading.cancellation.check()
            if reading.deadline.has_passed:  # before or during the backoff
                if is_corrupt:
                    self._record_damaged(handle)
                raise _unreadable(reading, path, self.health)
            try:
                reading.extent, reading.replicas = relocate(reading.plan, reading.deadline)
            except (errors.ConnectionFailed, errors.NoQuorum, errors.DeadlineExceeded) as error:
                reading.reasons.setdefault(_MASTERS, error.message)
                raise _unreadable(reading, path, self.health) from None

    def _record_damaged(self, handle: ChunkHandle) -> None:
        """Spare the other files in a chunk the wait for a repair that has just failed to come."""
        now_s = time.monotonic()
        with self._lock:
            recent = {known: until_s for known, until_s in self._damaged_until_s.items() if until_s > now_s}
            self._damaged_until_s = recent | {handle: now_s + DAMAGED_S}

    def _have_all_failed(self, extent: LocatedExtent, servers: Sequence[ServerInfo], now_s: float) -> bool:
        """Return whether each known server with a replica has recently failed or did not have the chunk."""
        missing = self._missing.among(extent.handle, servers, now_s)
        if not (missing or self.health.has_recent_failures(now_s)):
            return False
        bad = self.health.bad(now_s)
        return all(server.server_id in bad or server in missing or type(server) is Decoder for server in servers)

    def _relocate_first(self, reading: ChunkRead, relocate: Relocate) -> None:
        """Locate a chunk again before reading it, so that not every piece of a stream waits for its only server."""
        before, deadline = reading.replicas, Deadline.after(patience_s(RELOCATE_TIMEOUT_S, self._timeout_s))
        with suppress(DfsError):  # the lookup is repeated if the known servers fail again
            reading.extent, reading.replicas = relocate(reading.plan, deadline)
        now_s = time.monotonic()
        unlisted = self.health.bad(now_s) - {server.server_id for server in reading.replicas}
        for server in before:
            if server.server_id in unlisted:  # the leader confirms the failure, so keep avoiding the server
                self.health.failed(server, now_s)

    def stall_s(self, rounds: int = 0) -> float:
        """Return how long a replica may send nothing before it is abandoned, after all have failed `rounds` times."""
        return patience_s(READ_STALL_S * min(2**rounds, READ_STALL_GROWTH_MAX), self._timeout_s)

    def read_range(self, located: Located, offset: int, view: memoryview, *, relocate: Relocate, path: str) -> None:
        """Fill `view` with the chunk's bytes at `offset`, with the same guarantees as `read`.

        This is the fast path for small reads: one read of the preferred replica, from the local page cache or over an
        idle connection. If that fails or is late, `read` takes over, with any outstanding request.
        """
        self._owner.check()
        extent, now_s, asked = located.extent, time.monotonic(), None
        if extent.content:
            view[:] = inline_content(extent)[offset : offset + len(view)]
            return
        if not any(extent.handle):  # a hole
            view[:] = bytes(len(view))
            return
        if is_large := len(view) >= LARGE_SIZE:
            server = self._preferred_by_load(located, offset, now_s)
        elif now_s >= located.first_until_s or self.health.has_recent_failures(now_s):
            server = located.first = self._preferred(located, now_s)
            located.first_until_s = now_s + FIRST_AGE_S
        else:
            server = located.first
        hedging, channel = self._hedging, None
        replica = None if server is None or self._distances.get(server.address) else self._local.find(server, extent)
        if replica is not None and _read_cached(replica, offset, view):
            self.count(local=1)
            return
        if server is not None and replica is None:
            channel = self._pool.take_idle(server.address, bulk=True)
        if server is not None and channel is not None:
            wait_s = self.patience_s(len(view))
            error = None
            try:
                if is_large:
                    self._balancer.count(server, 1)
                request = ReadRanges(extent.handle, extent.token, (offset,), (len(view),), type(server) is Decoder)
                deadline = self.timeout(server, self.stall_s(), may_leave=len(located.replicas) > 1, wait_s=wait_s)
                reply = channel.ask(request, ReadRangesReply, deadline, wait_s=wait_s, payload=view)
                if reply is not None:
                    if hedging is not None:  # for a small read, the total latency approximates the first-byte latency
                        hedging.answered(len(view), time.monotonic() - now_s)
                    check_range(extent, server.address, offset, view, reply)
                    self._pool.give(server.address, channel, bulk=True)
                    self.count(remote=1)
                    if is_large:
                        self._record_speed(server, len(view), now_s)
                    return
            except DfsError as failure:
                error = failure
            except BaseException:
                channel.close()
                raise
            finally:
                if is_large:
                    self._balancer.count(server, -1)
            asked = Asked(server, channel, now_s, error)
            located.first_until_s = 0.0
        reading = RangeReading(located.plan(offset, len(view)), Cancellation(), (Slice(offset, view),), asked)
        self.read(reading, relocate=located.caching(relocate), path=path)

    def ask(self, located: Located, start: int, length: int) -> Asked | None:
        """Send a read request to an extent's preferred replica, without waiting for the reply.

        Return None if the caller should use `read`: the data is stored on the masters, is a hole or is in the local
        page cache, or the request could not be sent.
        """
        self._owner.check()
        extent, now_s = located.extent, time.monotonic()
        server = self._preferred_by_load(located, start, now_s)
        if extent.content or not any(extent.handle) or server is None or self._is_cached_locally(server, extent, start):
            return None
        try:
            connect = Deadline(now_s + patience_s(CONNECT_TIMEOUT_S, self._timeout_s))
            channel = self._pool.take(server.address, connect, bulk=True)
            try:
                request = ReadChunk(extent.handle, extent.token, start, length, must_decode=type(server) is Decoder)
                channel.send(request, Deadline(now_s + AHEAD_TIME_S))
            except BaseException:
                channel.close()
                raise
        except DfsError as error:
            if error.retry is not Retry.SAME:
                self.health.failed(server, time.monotonic())
            return None
        return Asked(server, channel, now_s)

    def answered(self, asked: Asked, size: int) -> None:
        """Return the connection of a completed request for `size` bytes to the pool, and count one remote read."""
        self._pool.give(asked.server.address, asked.channel, bulk=True)
        self.count(remote=1)
        self._record_speed(asked.server, size, asked.at_s)

    def _record_speed(self, server: ServerInfo, size: int, began_s: float) -> None:
        self._balancer.record(server, size, began_s, time.monotonic(), self._pool.connect_s)

    @property
    def efficient_size(self) -> int:
        """The size of the shortest request that keeps the link and a hard disk busy."""
        return self._balancer.efficient_size

    def split(self, source: Located | ReadPlan, length: int, most: Split) -> Split:
        """Return how to read `length` bytes that begin in the extent of `source`, so that its replicas share them."""
        now_s = time.monotonic()
        nearest = self._nearest(source.extent, self._order(source.extent, source.replicas, now_s, 0), now_s)
        return self._balancer.split(length, len(nearest), most)

    def stalled(self, server: ServerInfo) -> None:
        """Record that a server stalled during a reply, which deprioritizes it temporarily."""
        self.health.slowed(server, time.monotonic())

    def patience_s(self, size: int) -> float:
        """Return how long to wait for the first byte of a reply before it counts as late."""
        return HEDGE_DELAY_MAX_S if self._hedging is None else self._hedging.patience_s(size)

    def _is_cached_locally(self, server: ServerInfo, extent: LocatedExtent, start: int) -> bool:
        """Return whether the block at `start` is in the local page cache, which suggests that later ones are too."""
        replica = None if self._distance(server) else self._local.find(server, extent)
        try:
            return replica is not None and replica.read(
                start, memoryview(bytearray(min(BLOCK_SIZE, extent.chunk_length - start)))
            )
        except errors.ChunkCorrupt:
            return True  # `read` will hit the same error and report it

    def local_replica(self, extent: LocatedExtent, replicas: Sequence[ServerInfo]) -> LocalReplica | None:
        """Return an open local replica from a server that has not failed recently, or None."""
        self._owner.check()
        bad = self.health.bad(time.monotonic())
        for server in replicas:
            if server.server_id not in bad and not self._pool.proxy and is_own_address(server.address):
                replica = self._local.find(server, extent)
                if replica is not None:
                    return replica
        return None

    def report_corrupt(self, extent: LocatedExtent, replica: LocalReplica) -> None:
        """Drop a local replica that failed verification, and ask its server to verify it."""
        self._local.drop(replica.server, extent)
        self._report_replica(replica.server, extent)

    def _read_round(self, reading: ChunkRead) -> bool:
        """Try each replica until the read completes; return whether a later retry may succeed.

        A replica that lost to a hedged request that then failed is tried once more at the end.
        """
        is_retryable = not reading.replicas
        now_s = time.monotonic()
        order = self._order(reading.extent, reading.replicas, now_s, reading.plan.extent_index)
        if (asked := reading.asked) is not None:
            order.sort(key=lambda server: server is not asked.server)
        elif reading.plan.length >= LARGE_SIZE and (nearest := self._nearest(reading.extent, order, now_s)):
            order.insert(0, order.pop(order.index(self._balancer.choose(nearest, now_s))))
        for number, server in enumerate(order):
            reading.cancellation.check()
            reading.server, before = server, reading.left
            try:
                self._read_from(server, order[number + 1 :], reading)
            except errors.LocalFileError, KeyRefused:
                raise
            except DfsError as error:
                reading.cancellation.check()
                failure = self._record_failure(reading, error)
                is_retryable = is_retryable or failure.retry is not Retry.NEVER
                if reading.left < before:
                    reading.deadline = Deadline.after(self._timeout_s)
                elif reading.deadline.has_passed:
                    break
                if reading.server is not server and order.count(server) == 1:
                    order.append(server)
            else:
                self.health.worked(reading.server)
                self._missing.discard(reading.extent.handle, reading.server)
                return True
        return is_retryable

    def _preferred_by_load(self, located: Located, offset: int, now_s: float) -> ServerInfo | None:
        """Like `_preferred`, for a large request. Those in one piece of the chunk go to the same server."""
        piece, server = offset // self._balancer.piece_size_min, located.first
        if piece != located.first_piece or now_s >= located.first_until_s or self.health.has_recent_failures(now_s):
            server = self._preferred(located, now_s, is_large=True)
            located.first, located.first_piece, located.first_until_s = server, piece, now_s + FIRST_AGE_S
        return server

    def _preferred(self, located: Located, now_s: float, *, is_large: bool = False) -> ServerInfo | None:
        """Return the server for a fast-path request, or None if the chunk should be located again."""
        if not located.replicas or self._have_all_failed(located.extent, located.replicas, now_s):
            return None
        order = self._order(located.extent, located.replicas, now_s, located.index)
        nearest = self._nearest(located.extent, order, now_s) if is_large else ()
        return self._balancer.choose(nearest, now_s) if nearest else order[0]

    def _nearest(self, extent: LocatedExtent, order: Sequence[ServerInfo], now_s: float) -> list[ServerInfo]:
        """Return the first servers of `order` that are equally good, apart from their load.

        They are none if the first is on this machine: it has no link to fill, and changing servers costs CPU time.
        """
        if not order or not (distance := self._distance(order[0])):
            return []
        missing = self._missing.among(extent.handle, order, now_s)
        good = [server for server in order if self.health.is_good(server, now_s) and server not in missing]
        return [server for server in good if self._distance(server) == distance]

    def _order(self, extent: LocatedExtent, servers: Sequence[ServerInfo], now_s: float, turn: int) -> list[ServerInfo]:
        """Return `servers` in order of preference for a read; `turn` rotates equally good ones to spread the load."""
        if now_s >= self._distances_until_s:
            self._distances, self._distances_until_s = {}, now_s + OWN_ADDRESS_AGE_S
        order = self.health.order(servers, now_s, turn, self._distance)
        if missing := self._missing.among(extent.handle, servers, now_s):
            order.sort(key=missing.__contains__)
        return order

    def _distance(self, server: ServerInfo) -> int:
        """Return the network distance to a server: 0 on this machine, 1 in the client's rack, 2 otherwise.

        A decoder reads several other servers, so it is farther than any replica.
        """
        if type(server) is Decoder:
            return DECODER_DISTANCE
        distance = self._distances.get(server.address)
        if distance is None:
            is_near = bool(self._rack) and server.rack == self._rack
            distance = 0 if not self._pool.proxy and is_own_address(server.address) else 2 - is_near
            self._distances[server.address] = distance
        return distance

    def _read_from(self, server: ServerInfo, alternatives: Sequence[ServerInfo], reading: ChunkRead) -> None:
        """Continue the read from one replica: from the local page cache if possible, then over the network."""
        if reading.asked is None or reading.asked.server is not server:  # an outstanding reply must be consumed in full
            self._read_locally(server, reading)
        if not reading.left:
            self.count(local=1)
            return
        size, began_s = reading.left, time.monotonic() if reading.asked is None else reading.asked.at_s
        self._balancer.count(server, 1)
        try:
            self._read_remotely(server, alternatives, reading)
        finally:
            self._balancer.count(server, -1)
        self._record_speed(server, size, began_s)

    def _read_remotely(self, server: ServerInfo, alternatives: Sequence[ServerInfo], reading: ChunkRead) -> None:
        while reading.left:
            with self._asked(server, reading) as asked:
                hedge_server = self._hedge_target(asked, alternatives, reading)
                if hedge_server is None:
                    reading.receive(asked.channel)
                else:
                    self._read_hedged(asked.channel, hedge_server, reading)
            server = reading.server or server  # if the hedged request won, its server serves the rest
        self.count(remote=1)

    @contextmanager
    def _asked(self, server: ServerInfo, reading: ChunkRead) -> Iterator[Asked]:
        """Request the remaining bytes from `server`, or reuse an outstanding request to it, and yield the request."""
        asked = reading.asked
        if asked is not None and asked.server is server:  # the server can differ if the chunk was relocated
            reading.asked = None
            with self._pool.lent(server.address, asked.channel, bulk=True), reading.cancellation.watched(asked.channel):
                if asked.error is not None:
                    raise asked.error
                yield asked
            return
        now_s = time.monotonic()
        connect = Deadline(now_s + min(CONNECT_TIMEOUT_S, reading.stall_s))
        with self._pool.channel(server.address, connect, bulk=True) as channel, reading.cancellation.watched(channel):
            channel.send(reading.request(must_decode=type(server) is Decoder), Deadline(now_s + READ_TIME_S))
            yield Asked(server, channel, time.monotonic())

    def _read_locally(self, server: ServerInfo, reading: ChunkRead) -> None:
        replica = self._local.find(server, reading.extent)
        if replica is None:
            return
        try:
            reading.read_local(replica)
        except errors.ChunkCorrupt as error:
            self._local.drop(server, reading.extent)
            handle = id_text(reading.extent.handle)
            raise errors.ChunkCorrupt(
                f"the replica of chunk {handle} at {server.address}: {error.message}",
                handle=handle,
                server=server.address,
            ) from None

    def _hedge_target(self, asked: Asked, alternatives: Sequence[ServerInfo], reading: ChunkRead) -> ServerInfo | None:
        """Wait briefly for a reply; if it is late, return a second replica for a hedged read, if the budget allows."""
        if self._hedging is None:
            return None
        size = reading.left
        until = Deadline(asked.at_s + min(reading.stall_s, self._hedging.patience_s(size)))
        is_late = not asked.channel.wait_readable(until)
        self._hedging.answered(size, time.monotonic() - asked.at_s)
        if not is_late or self.link.is_congested:  # a duplicate would only take bandwidth from the other replies
            return None
        hedge_server = next((hedge_server for hedge_server in alternatives if hedge_server.is_alive), None)
        return hedge_server if hedge_server is not None and self._hedging.take() else None

    def _read_hedged(self, channel: Channel, hedge_server: ServerInfo, reading: ChunkRead) -> None:
        """Send a hedged request and read from whichever replica replies first.

        The losing channel is closed, because its pending reply would be mistaken for the reply to the next request.
        """
        self.count(hedged=1)
        with ExitStack() as stack:
            try:
                other = stack.enter_context(self._asked(hedge_server, reading)).channel
            except DfsError as error:
                reading.cancellation.check()
                log.debug("second_request_failed", server=hedge_server.address, reason=error.message)
                reading.receive(channel)
                return
            if first_readable((channel, other), Deadline.after(reading.stall_s)) is other:
                channel.close()
                self.count(hedges_won=1)
                log.info(
                    "slow_replica_overtaken",
                    handle=reading.extent.handle,
                    hedge_server=hedge_server.address,
                    slow=channel.address,
                )
                if reading.server is not None:
                    self.health.slowed(reading.server, time.monotonic())
                reading.server = hedge_server
                reading.receive(other)
            else:
                other.close()
                reading.receive(channel)

    def count(self, *, local: int = 0, remote: int = 0, hedged: int = 0, hedges_won: int = 0) -> None:
        counts = self.counts
        with self._lock:
            counts.local += local
            counts.remote += remote
            counts.hedged += hedged
            counts.hedges_won += hedges_won

    def _record_failure(self, reading: ChunkRead, error: DfsError) -> DfsError:
        """Record a replica's failure and return the error; a stall timeout becomes `ConnectionFailed`."""
        server, handle = reading.server, reading.extent.handle
        assert server is not None
        if isinstance(error, errors.DeadlineExceeded):
            self._pool.close_suspects()
        error = stalled(error, server.address, reading.stall_s)
        reading.reasons[f"{server.name} ({server.address})"] = error.message
        reading.last_error, reading.has_untried = error, False
        log.warning("replica_read_failed", handle=handle, server=server.address, code=error.code, reason=error.message)
        if isinstance(error, (errors.ConnectionFailed, errors.ProtocolError)):
            self.health.failed(server, time.monotonic())
        elif isinstance(error, errors.ChunkNotFound):
            self._missing.add(handle, server, time.monotonic())
        elif isinstance(error, (errors.ChunkCorrupt, errors.StaleReplica)) and server.address not in reading.verified:
            reading.verified.add(server.address)
            self._report_replica(server, reading.extent)
        return error

    def _report_replica(self, server: ServerInfo, extent: LocatedExtent) -> None:
        """Ask a server to verify its replica, which triggers the repair of corruption that a reader found."""
        deadline = Deadline.after(patience_s(VERIFY_TIMEOUT_S, self._timeout_s))
        try:
            answer = self._pool.call(server.address, VerifyReplica(extent.handle, extent.token), deadline)
            reply = expect(answer, VerifyReplicaReply)
        except DfsError as error:
            log.warning("replica_not_reported", handle=extent.handle, server=server.address, reason=error.message)
        else:
            log.warning("replica_reported", handle=extent.handle, server=server.address, is_good=reply.is_good)


def _read_cached(replica: LocalReplica, offset: int, view: memoryview) -> bool:
    """Fill `view` from a local replica; return False if the range is not in the page cache, or is corrupt."""
    try:
        return replica.read_range(offset, view)
    except errors.ChunkCorrupt:
        return False  # `read` will hit the same error and report it


def _unreadable(reading: ChunkRead, path: str, health: ServerHealth) -> DfsError:
    plan = reading.plan
    reasons = "; ".join(f"{server}: {reason}" for server, reason in reading.reasons.items())
    error = reading.last_error
    advice = "" if isinstance(error, errors.Overloaded) else "; see `dfs fsck` and `dfs status`"
    text = (
        f"bytes {plan.file_offset} to {plan.file_offset + plan.length} of {path!r} (chunk "
        f"{id_text(plan.extent.handle)}) cannot be read: {reasons or 'no chunk server holds a replica of it'}{advice}"
    )
    cls: type[DfsError] = type(error) if error is not None and reading.reasons else errors.ChunkNotFound
    details, failed = {"handle": id_text(plan.extent.handle)}, health.bad(time.monotonic())
    if _MASTERS in reading.reasons or any(not one.is_alive or one.server_id in failed for one in reading.replicas):
        details[errors.SERVERS_DOWN] = "yes"
    return cls(text, **details)


class _Latencies:
    """The recent latencies of reads of similar size, and the resulting delay before a hedged read is sent."""

    def __init__(self) -> None:
        self.recent: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.patience_s = HEDGE_DELAY_MAX_S
        self.unseen = 0


class Hedging:
    """The hedge delay and the budget (a token bucket) for hedged reads. Thread-safe; one for each client."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._classes = tuple(_Latencies() for _ in range(len(SIZE_CLASSES) + 1))
        self._budget = BURST_MAX

    def patience_s(self, size: int) -> float:
        """Return how long to wait for the first byte of a read of `size` bytes before hedging."""
        return self._times(size).patience_s

    def answered(self, size: int, taken_s: float) -> None:
        """Record a first-byte latency, or the time waited if the reply has not started yet."""
        times = self._times(size)
        with self._lock:
            self._budget = min(BURST_MAX, self._budget + SHARE_MAX)
            times.recent.append(taken_s)
            times.unseen += 1
            if len(times.recent) >= SAMPLES_MIN and times.unseen >= RECOMPUTE_EVERY:
                times.unseen = 0
                quantile = sorted(times.recent)[int(QUANTILE * (len(times.recent) - 1))]
                times.patience_s = min(HEDGE_DELAY_MAX_S, max(HEDGE_DELAY_MIN_S, HEDGE_DELAY_FACTOR * quantile))

    def take(self) -> bool:
        """Take one hedged request from the budget; return False if the budget is exhausted."""
        with self._lock:
            if self._budget < 1.0:
                return False
            self._budget -= 1.0
            return True

    def _times(self, size: int) -> _Latencies:
        return self._classes[bisect_left(SIZE_CLASSES, size)]
