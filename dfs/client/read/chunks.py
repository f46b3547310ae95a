"""Get the bytes of a chunk from whichever replica gives them right, and soon: the nearest good one is asked first, and
another one, too, when it is slow.

There is no limit on the whole time of a read: it may go on as long as it makes progress.

Second requests follow Dean and Barroso, The Tail at Scale (CACM 2013): wait for a high quantile of the usual time, then
ask another replica. Their budget keeps a cluster that is slow as a whole from being asked twice for everything.
"""

from __future__ import annotations

import threading
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final
from weakref import WeakSet

from dfs import errors
from dfs.checksum import BLOCK_SIZE
from dfs.client.parallel import Cancellation
from dfs.client.plan import Located, Relocate, ServerHealth, backoff_s, patience_s
from dfs.client.read.local_replicas import LocalReplica, LocalReplicas
from dfs.client.read.requests import Asked, ChunkRead, RangeReading, Slice, check_range, inline_content
from dfs.client.rpc.connections import CONNECT_TIMEOUT_S, ChannelPool, ForkGuard, exchange, stalled
from dfs.clock import Deadline, draw
from dfs.errors import DfsError, Retry
from dfs.ids import id_text
from dfs.log import get_logger
from dfs.net.blocking import Channel, expect, first_readable
from dfs.net.messages import ReadChunk, ReadRanges, ReadRangesReply, VerifyReplica, VerifyReplicaReply
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.sockets import OWN_ADDRESS_AGE_S, is_own_address

READ_STALL_S = 5.0  # a replica that gives nothing for so long is left for another one; doubles when all are slow
READ_STALL_GROWTH_MAX = 8
FIRST_AGE_S: Final = 1.0  # for so long the first server to ask for a chunk is remembered
READ_TIME_S = 600.0  # told to the server as our patience with a whole read; ours is the stall limit
AHEAD_TIME_S = 30.0  # the same for what is read ahead: whoever reads on later asks again
VERIFY_TIMEOUT_S = 5.0  # for a suspected replica to check itself; it goes on alone after that
QUANTILE: Final = 0.95  # of the recent times; who takes longer is called slow
SAMPLES_MAX: Final = 200  # recent times kept for each size of reads
SAMPLES_MIN: Final = 20  # below that nothing is known yet
REVIEW_EVERY: Final = 16  # times after which the quantile is taken anew
PATIENCE_MIN_S: Final = 0.02  # less is the noise of a busy machine
PATIENCE_FIRST_S: Final = 0.5  # while nothing is known
PATIENCE_FACTOR: Final = 2.0  # over the quantile
SHARE_MAX: Final = 0.05  # second requests for each first one, in the long run
BURST_MAX: Final = 4.0  # second requests that may come at once
SIZE_CLASSES: Final = (64 * 1024, 1024 * 1024)  # bytes; reads up to the first, up to the second, larger ones

log = get_logger(__name__)


@dataclass(slots=True)
class ReadCounts:
    """How reads were served: wholly by an open file of this machine, over the network, and of those by a second request
    (`hedged`: sent, `hedges_won`: answered first)."""

    local: int = 0
    remote: int = 0
    hedged: int = 0
    hedges_won: int = 0


class ReplicaReader:
    """Thread-safe; shared by all reads of a client, so that they learn of bad and slow servers from each other."""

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
        """`rack`: where this client is ("": not known); `is_hedged`: whether slow replicas get a rival."""
        self._pool = pool
        self._health = health
        self._local = local
        self._timeout_s = timeout_s
        self._rack = rack
        self._hedging = Hedging() if is_hedged else None
        self._distances: dict[str, int] = {}  # by address, for a while
        self._distances_until_s = 0.0
        self._lock = threading.Lock()
        self._owner = ForkGuard()
        self.counts = ReadCounts()
        self.ahead: WeakSet[object] = WeakSet()  # those that ask for bytes ahead of their programs

    def read(self, reading: ChunkRead, *, relocate: Relocate, path: str) -> None:
        """Bring all bytes of a reading, verified, from any replica.

        When all fail, `relocate` asks the masters for present places and tokens, until nothing was got for the timeout.
        """
        self._owner.check()
        try:
            self._read(reading, relocate, path)
        finally:
            if reading.asked is not None:
                reading.asked.channel.close()

    def _read(self, reading: ChunkRead, relocate: Relocate, path: str) -> None:
        if reading.extent.content:
            reading.read_inline()
            return
        if reading.is_hole:
            reading.read_zeros()
            return
        reading.deadline = Deadline.after(self._timeout_s)
        rounds = 0
        while True:
            reading.stall_s = self.stall_s(rounds)
            may_get_better = self._read_round(reading)
            if not reading.left:
                return
            if not may_get_better:
                raise _unreadable(reading, path)
            rounds += 1
            time.sleep(min(backoff_s(rounds, draw()), reading.deadline.remaining_s()))
            reading.cancellation.check()
            if reading.deadline.has_passed:  # before, or while we slept
                raise _unreadable(reading, path)
            try:
                reading.extent, reading.replicas = relocate(reading.plan, reading.deadline)
            except (errors.ConnectionFailed, errors.NoQuorum, errors.DeadlineExceeded) as error:
                reading.reasons.setdefault("the masters", error.message)
                raise _unreadable(reading, path) from None

    def stall_s(self, rounds: int = 0) -> float:
        """Return how long a replica may give nothing, when all were asked `rounds` times in vain."""
        return patience_s(READ_STALL_S * min(2**rounds, READ_STALL_GROWTH_MAX), self._timeout_s)

    def read_range(self, located: Located, offset: int, view: memoryview, *, relocate: Relocate, path: str) -> None:
        """Fill `view` with chunk bytes from `offset` on; otherwise as `read`.

        Goes the short way of nearly all small reads: ask the first server over an idle connection, and take the bytes
        if they come soon and are right. All else is left to `read`, which goes on with what was asked.
        """
        self._owner.check()
        extent, now_s, asked = located.extent, time.monotonic(), None
        if extent.content:
            view[:] = inline_content(extent)[offset : offset + len(view)]
            return
        if not any(extent.handle):  # a hole
            view[:] = bytes(len(view))
            return
        if now_s >= located.first_until_s or self._health.is_troubled(now_s):
            order = self._order(located.replicas, now_s, located.index)
            located.first, located.first_until_s = order[0] if order else None, now_s + FIRST_AGE_S
        server, hedging = located.first, self._hedging
        channel = None
        if server is not None and (self._distances.get(server.address) or self._local.find(server, extent) is None):
            channel = self._pool.take_idle(server.address, bulk=True)
        if server is not None and channel is not None:
            wait_s = self.patience_s(len(view))
            error = None
            try:
                request = ReadRanges(extent.handle, extent.token, (offset,), (len(view),))
                deadline = Deadline(now_s + wait_s + self.stall_s())
                reply = channel.ask(request, ReadRangesReply, deadline, wait_s=wait_s, payload=view)
                if reply is not None:
                    if hedging is not None:  # all bytes are here, not the first one only: they are few
                        hedging.answered(len(view), time.monotonic() - now_s)
                    check_range(extent, server.address, offset, view, reply)
                    self._pool.give(server.address, channel, bulk=True)
                    self.count(remote=1)
                    return
            except DfsError as failure:
                error = failure
            except BaseException:
                channel.close()
                raise
            asked = Asked(server, channel, now_s, error)
        reading = RangeReading(located.plan(offset, len(view)), Cancellation(), (Slice(offset, view),), asked)
        self.read(reading, relocate=located.noting(relocate), path=path)

    def ask(self, located: Located, start: int, length: int) -> Asked | None:
        """Ask the first server of an extent for blocks of its chunk, which the caller receives. None: that is left to
        `read`, because they are in memory here, or nobody can be asked."""
        self._owner.check()
        extent, now_s = located.extent, time.monotonic()
        order = self._order(located.replicas, now_s, located.index)
        if extent.content or not any(extent.handle) or not order or self._has_in_memory(order[0], extent, start):
            return None
        server = order[0]
        try:
            connect = Deadline(now_s + patience_s(CONNECT_TIMEOUT_S, self._timeout_s))
            channel = self._pool.take(server.address, connect, bulk=True)
            try:
                channel.send(ReadChunk(extent.handle, extent.token, start, length), Deadline(now_s + AHEAD_TIME_S))
            except BaseException:
                channel.close()
                raise
        except DfsError:
            self._health.failed(server, time.monotonic())
            return None
        return Asked(server, channel, now_s)

    def answered(self, asked: Asked) -> None:
        """Hear that all that somebody was asked for has come."""
        self._pool.give(asked.server.address, asked.channel, bulk=True)
        self.count(remote=1)

    def stalled(self, server: ServerInfo) -> None:
        """Hear that a server stopped in the midst of an answer: others are read from first for a while."""
        self._health.slowed(server, time.monotonic())

    def patience_s(self, size: int) -> float:
        """Return how long the first byte of an answer usually takes at most."""
        return PATIENCE_FIRST_S if self._hedging is None else self._hedging.patience_s(size)

    def _has_in_memory(self, server: ServerInfo, extent: LocatedExtent, start: int) -> bool:
        """Whether a block is in memory here: those behind it may be, too."""
        replica = None if self._distance(server) else self._local.find(server, extent)
        try:
            return replica is not None and replica.read(
                start, memoryview(bytearray(min(BLOCK_SIZE, extent.chunk_length - start)))
            )
        except errors.ChunkCorrupt:
            return True  # `read` meets the same, and reports it

    def at_hand(self, extent: LocatedExtent, replicas: Sequence[ServerInfo]) -> LocalReplica | None:
        """Return an open replica of this machine at a server that did not fail lately, None when there is none."""
        self._owner.check()
        bad = self._health.bad(time.monotonic())
        for server in replicas:
            if server.server_id not in bad and is_own_address(server.address):
                replica = self._local.find(server, extent)
                if replica is not None:
                    return replica
        return None

    def refute(self, extent: LocatedExtent, replica: LocalReplica) -> None:
        """Forget a replica from `at_hand` that had wrong bytes, and make its server check it."""
        self._local.drop(replica.server, extent)
        self._report_replica(replica.server, extent)

    def _read_round(self, reading: ChunkRead) -> bool:
        """Ask each replica once, until all is read; return whether asking again later may help.

        One that was overtaken by another that then failed has not failed itself: it is asked once more, at the end.
        """
        may_get_better = not reading.replicas
        order = self._order(reading.replicas, time.monotonic(), reading.plan.extent_index)
        if (asked := reading.asked) is not None:
            order.sort(key=lambda server: server is not asked.server)
        for number, server in enumerate(order):
            reading.cancellation.check()
            reading.server, before = server, reading.left
            try:
                self._read_from(server, order[number + 1 :], reading)
            except errors.LocalFileError:
                raise
            except DfsError as error:
                reading.cancellation.check()
                failure = self._note_failure(reading, error)
                may_get_better = may_get_better or failure.retry is not Retry.NEVER
                if reading.left < before:
                    reading.deadline = Deadline.after(self._timeout_s)
                elif reading.deadline.has_passed:
                    break
                if reading.server is not server and order.count(server) == 1:
                    order.append(server)
            else:
                self._health.worked(reading.server)
                return True
        return may_get_better

    def _order(self, servers: Sequence[ServerInfo], now_s: float, turn: int) -> list[ServerInfo]:
        """Return all of `servers`, the one to ask first at the head; `turn` spreads the load."""
        if now_s >= self._distances_until_s:
            self._distances, self._distances_until_s = {}, now_s + OWN_ADDRESS_AGE_S
        return self._health.order(servers, now_s, turn, self._distance)

    def _distance(self, server: ServerInfo) -> int:
        """Return 0 for this machine, 1 for this rack, 2 for the rest."""
        distance = self._distances.get(server.address)
        if distance is None:
            is_near = bool(self._rack) and server.rack == self._rack
            distance = 0 if is_own_address(server.address) else 2 - is_near
            self._distances[server.address] = distance
        return distance

    def _read_from(self, server: ServerInfo, rivals: Sequence[ServerInfo], reading: ChunkRead) -> None:
        """Read on at one replica: what its open file has in memory first, then over the network."""
        if reading.asked is None or reading.asked.server is not server:  # an answer on its way is taken whole
            self._read_locally(server, reading)
        if not reading.left:
            self.count(local=1)
            return
        while reading.left:
            with self._asked(server, reading) as asked:
                rival = self._rival(asked, rivals, reading)
                if rival is None:
                    reading.receive(asked.channel)
                else:
                    self._race(asked.channel, rival, reading)
            server = reading.server or server  # a rival that won is asked for the rest, too
        self.count(remote=1)

    @contextmanager
    def _asked(self, server: ServerInfo, reading: ChunkRead) -> Iterator[Asked]:
        """Ask a server for what is still to come, unless it was asked already; lend the channel on which it answers."""
        asked = reading.asked
        if asked is not None and asked.server is server:  # another one, if the places changed meanwhile
            reading.asked = None
            with self._pool.lent(server.address, asked.channel, bulk=True), reading.cancellation.watched(asked.channel):
                if asked.error is not None:
                    raise asked.error
                yield asked
            return
        now_s = time.monotonic()
        connect = Deadline(now_s + min(CONNECT_TIMEOUT_S, reading.stall_s))
        with self._pool.channel(server.address, connect, bulk=True) as channel, reading.cancellation.watched(channel):
            channel.send(reading.request(), Deadline(now_s + READ_TIME_S))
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

    def _rival(self, asked: Asked, rivals: Sequence[ServerInfo], reading: ChunkRead) -> ServerInfo | None:
        """Wait for the answer as long as is usual; return who is to be asked, too, when it is late then."""
        if self._hedging is None:
            return None
        size = reading.left
        until = Deadline(asked.at_s + min(reading.stall_s, self._hedging.patience_s(size)))
        is_late = not asked.channel.wait_readable(until)
        self._hedging.answered(size, time.monotonic() - asked.at_s)
        if not is_late:
            return None
        rival = next((rival for rival in rivals if rival.is_alive), None)
        return rival if rival is not None and self._hedging.take() else None

    def _race(self, channel: Channel, rival: ServerInfo, reading: ChunkRead) -> None:
        """Ask another replica, too, and take the answer of the one that says the first word.

        The loser is closed: its answer would be in the way of the next one.
        """
        self.count(hedged=1)
        with ExitStack() as stack:
            try:
                other = stack.enter_context(self._asked(rival, reading)).channel
            except DfsError as error:
                reading.cancellation.check()
                log.debug("second_request_failed", server=rival.address, reason=error.message)
                reading.receive(channel)
                return
            if first_readable((channel, other), Deadline.after(reading.stall_s)) is other:
                channel.close()
                self.count(hedges_won=1)
                log.info(
                    "slow_replica_overtaken", handle=reading.extent.handle, rival=rival.address, slow=channel.address
                )
                if reading.server is not None:
                    self._health.slowed(reading.server, time.monotonic())
                reading.server = rival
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

    def _note_failure(self, reading: ChunkRead, error: DfsError) -> DfsError:
        """Note what a replica failed with, and return it: a passed stall limit means that this server failed."""
        server, handle = reading.server, reading.extent.handle
        assert server is not None
        error = stalled(error, server.address, reading.stall_s)
        reading.reasons[f"{server.name} ({server.address})"] = error.message
        reading.last_error = error
        log.warning("replica_read_failed", handle=handle, server=server.address, code=error.code, reason=error.message)
        if isinstance(error, (errors.ConnectionFailed, errors.ProtocolError)):
            self._health.failed(server, time.monotonic())
        elif isinstance(error, (errors.ChunkCorrupt, errors.StaleReplica)) and server.address not in reading.verified:
            reading.verified.add(server.address)
            self._report_replica(server, reading.extent)
        return error

    def _report_replica(self, server: ServerInfo, extent: LocatedExtent) -> None:
        """Make a server check its replica: the way by which damage that a reader met is repaired."""
        deadline = Deadline.after(patience_s(VERIFY_TIMEOUT_S, self._timeout_s))
        try:
            with self._pool.channel(server.address, deadline) as channel:
                answer = exchange(channel, VerifyReplica(extent.handle, extent.token), deadline)
                reply = expect(answer, VerifyReplicaReply)
        except DfsError as error:
            log.warning("replica_not_reported", handle=extent.handle, server=server.address, reason=error.message)
        else:
            log.warning("replica_reported", handle=extent.handle, server=server.address, is_good=reply.is_good)


def _unreadable(reading: ChunkRead, path: str) -> DfsError:
    plan = reading.plan
    reasons = "; ".join(f"{server}: {reason}" for server, reason in reading.reasons.items())
    text = (
        f"bytes {plan.file_offset} to {plan.file_offset + plan.length} of {path!r} (chunk "
        f"{id_text(plan.extent.handle)}) cannot be read: {reasons or 'no chunk server holds a replica of it'}; see "
        "`dfs fsck` and `dfs status`"
    )
    error = reading.last_error
    cls: type[DfsError] = type(error) if error is not None and reading.reasons else errors.ChunkNotFound
    return cls(text, handle=id_text(plan.extent.handle))


class _Times:
    """Recent times of reads of one class of sizes."""

    def __init__(self) -> None:
        self.recent: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.patience_s = PATIENCE_FIRST_S
        self.unseen = 0


class Hedging:
    """Thread-safe; shared by all reads of a client."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._classes = tuple(_Times() for _ in range(len(SIZE_CLASSES) + 1))
        self._budget = BURST_MAX

    def patience_s(self, size: int) -> float:
        """Return how long to wait for the first byte of a read of `size` bytes before another replica is asked."""
        return self._times(size).patience_s

    def answered(self, size: int, taken_s: float) -> None:
        """Note that a read's first byte came after so long, or that it had not come by then."""
        times = self._times(size)
        with self._lock:
            self._budget = min(BURST_MAX, self._budget + SHARE_MAX)
            times.recent.append(taken_s)
            times.unseen += 1
            if len(times.recent) >= SAMPLES_MIN and times.unseen >= REVIEW_EVERY:
                times.unseen = 0
                quantile = sorted(times.recent)[int(QUANTILE * (len(times.recent) - 1))]
                times.patience_s = min(PATIENCE_FIRST_S, max(PATIENCE_MIN_S, PATIENCE_FACTOR * quantile))

    def take(self) -> bool:
        """Spend a second request; False when the budget is used up."""
        with self._lock:
            if self._budget < 1.0:
                return False
            self._budget -= 1.0
            return True

    def _times(self, size: int) -> _Times:
        return self._classes[bisect_left(SIZE_CLASSES, size)]
