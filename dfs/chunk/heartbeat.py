"""Keep the leader informed: register, send heartbeats with changes, report in full when asked, carry its orders out.

One thread says everything, in order. A change is dropped only after a heartbeat with it was acknowledged; a full report
lists the replicas after it has begun, so whatever changes meanwhile stands in a heartbeat after it.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TypeVar

from dfs import errors
from dfs.chunk.replicas import ChunkStore
from dfs.chunk.replicator import Replicator
from dfs.clock import SYSTEM_CLOCK, Clock, Deadline, boot_s
from dfs.feature_level import LEVEL, LEVEL_FIRST
from dfs.ids import ChunkHandle
from dfs.log import get_logger, unexpected
from dfs.net import messages as m
from dfs.net.auth import ClusterKey
from dfs.net.blocking import Channel
from dfs.net.parts import DeleteReplica, ScrubStatus

REPORT_TIMEOUT_S = 15.0  # for one page: the leader may have thousands of corrections to replicate
SEARCH_PAUSE_MAX_S = 0.25  # between two searches for a leader: a new one should hear from us at once
REFUSED_PAUSE_MAX_S = 10.0  # between two registrations that were refused: an operator has to act
HURRIED_SHARE = 0.2  # of the interval: so soon after a beat the next may come when the copiers have little left to do
STEPS_MAX = 8  # exchanges in one beat (register, report, more changes…); the rest waits for the next one

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class ServerCard:
    """How this server introduces itself. `incarnation` is drawn at each start of the daemon."""

    name: str
    address: str
    rack: str
    incarnation: bytes


@dataclass(kw_only=True, eq=False)
class Heartbeats:
    """The conversation with the leader; `run` is the root of a thread, `beat` one round of it."""

    store: ChunkStore
    leader: LeaderConnection
    orders: DeletionOrders
    replicator: Replicator
    card: ServerCard
    cluster: ClusterFacts
    interval_s: float
    active_streams: Callable[[], int]
    disk_wait_ms: Callable[[], int]
    scrub: Callable[[], ScrubStatus]
    clock: Clock = SYSTEM_CLOCK
    page_max: int = m.REPORT_PAGE_MAX
    changes_max: int = m.HEARTBEAT_CHANGES_MAX

    def __post_init__(self) -> None:
        self._hurried = threading.Event()
        self._report_id = 0
        self._refusals = 0
        self.replicator.queue.when_low(self.hurry)

    def run(self, stop: threading.Event) -> None:
        """Beat until `stop`, at the interval, or sooner while no leader is known or copies come to their end.

        Whoever sets `stop` calls `hurry`."""
        pause_s = 0.0
        while not self._rest(stop, pause_s):
            begun_s = self.clock.monotonic()
            try:
                pause_s = self.beat()
            except Exception:
                log.exception("heartbeat_failed")
                pause_s = self.interval_s
            pause_s = max(0.0, pause_s - (self.clock.monotonic() - begun_s))

    def hurry(self) -> None:
        """Let the next beat come soon: copies have ended, and the leader may have more to order."""
        self._hurried.set()

    def _rest(self, stop: threading.Event, pause_s: float) -> bool:
        """Wait for the next beat; return whether to stop."""
        shortest_s = min(pause_s, HURRIED_SHARE * self.interval_s)
        if not stop.wait(shortest_s):
            self._hurried.wait(pause_s - shortest_s)
            self._hurried.clear()
        return stop.is_set()

    def beat(self) -> float:
        """Tell the leader what there is to tell; return the seconds from now until the next beat is due."""
        has_reported = False
        try:
            for _ in range(STEPS_MAX):
                reply, is_all_told = self._heartbeat()
                if reply.must_register:
                    if reason := self._register():
                        return self._refused(reason)
                elif (reply.must_report or self.store.changes.must_report()) and not has_reported:
                    self._report()
                    has_reported = True  # the next heartbeat follows at once: the leader waits for it
                elif is_all_told:
                    break
        except errors.NoQuorum:
            return min(SEARCH_PAUSE_MAX_S, self.interval_s)
        except errors.DfsError as error:
            log.warning("heartbeat_refused", code=error.code, reason=error.message)
        return self.interval_s

    def _heartbeat(self) -> tuple[m.HeartbeatReply, bool]:
        """Return the leader's answer, and whether it knows all changes now."""
        disks, space = self.store.disks(), self.store.space()
        copies = self.replicator.queue.status()  # before the changes: a copy that has ended meanwhile stands in both
        batch = self.store.changes.batch(self.changes_max)
        asked_s = self.cluster.asking_s()
        reply = self.leader.call(
            m.Heartbeat(
                server_id=self.store.server_id,
                incarnation=self.card.incarnation,
                capacity=space.capacity,
                free=space.free,
                chunk_count=sum(disk.chunk_count for disk in disks),
                active_streams=self.active_streams(),
                disks=disks,
                added=tuple(replica.report() for replica in batch.added),
                removed=batch.removed,
                copying=copies.copying,
                copy_failures=copies.failures,
                corrupt=batch.corrupt,
                disk_wait_ms=self.disk_wait_ms(),
                scrub=self.scrub(),
                unexpected_count=sum(unexpected().values()),
                clock_ms=self.clock.wall_ms(),
            ),
            m.HeartbeatReply,
            max(REPLY_TIMEOUT_S, self.interval_s),
        )
        self.cluster.hear(reply, asked_s)
        if not reply.must_register:
            self.store.changes.acknowledge(batch)
            self.replicator.queue.acknowledge(copies.failures)
            self.replicator.limit_rate(reply.copy_rate_max)
        self._delete(reply.orders)
        self.orders.cancel(order.handle for order in reply.copies)
        self.replicator.queue.add(reply.copies)
        return reply, len(batch.entries) < self.changes_max

    def _delete(self, orders: Iterable[DeleteReplica]) -> None:
        handles = [order.handle for order in orders]
        self.replicator.queue.cancel(handles)
        self.orders.add(handles)

    def _register(self) -> str:
        """Return why the leader will not have this server, `""` when it will."""
        try:
            self.leader.call(
                m.RegisterServer(
                    server_id=self.store.server_id,
                    name=self.card.name,
                    address=self.card.address,
                    rack=self.card.rack,
                    incarnation=self.card.incarnation,
                    capacity=self.store.space().capacity,
                    level=LEVEL,
                ),
                m.RegisterServerReply,
            )
        except errors.InvalidArgument as error:
            return error.message
        self._refusals = 0
        self.orders.clear()  # before the report: a replica that is listed must not go by the order of a leader before
        log.info("registered", server=self.store.server_id)
        return ""

    def _refused(self, reason: str) -> float:
        """Say so, the more seldom the longer it lasts."""
        self._refusals += 1
        patience_s = self.interval_s * (1 << min(self._refusals, 16))
        pause_s = min(patience_s, max(REFUSED_PAUSE_MAX_S, self.interval_s))
        log.error(
            "registration_refused",
            reason=reason,
            server=self.store.server_id,
            retry_in_s=pause_s,
            action="this server stays out of the cluster until that is mended; it goes on asking",
        )
        return pause_s

    def _report(self) -> None:
        """Send a full report; when a page fails, the whole of it is due again."""
        self._report_id += 1
        self.store.changes.report_begins()
        try:
            self._send_pages()
        except BaseException:
            self.store.changes.report_failed()
            raise

    def _send_pages(self) -> None:
        handles = self.store.handles()
        starts = range(0, max(1, len(handles)), self.page_max)
        for page, start in enumerate(starts):
            held = map(self.store.replica, handles[start : start + self.page_max])
            reply = self.leader.call(
                m.ChunkReport(
                    server_id=self.store.server_id,
                    incarnation=self.card.incarnation,
                    report_id=self._report_id,
                    page=page,
                    is_last=page == len(starts) - 1,
                    replicas=tuple(replica.report() for replica in held if replica is not None),
                ),
                m.ChunkReportReply,
                REPORT_TIMEOUT_S,
            )
            self._delete(reply.orders)
        log.info("reported", report=self._report_id, replicas=len(handles))


CONNECT_TIMEOUT_S = 1.0  # a master that greets more slowly does not lead well: ask another
REPLY_TIMEOUT_S = 3.0  # for a heartbeat; a stopped leader holds its followers up for this long

_NOT_THE_LEADER = (errors.NotLeader, errors.NoQuorum)
_NOT_REACHED = (errors.AuthenticationFailed, errors.ConnectionFailed, errors.DeadlineExceeded, errors.ProtocolError)

MessageT = TypeVar("MessageT", bound=m.Message)


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """A heartbeat that the leader at `address` has answered; `at_s` is of time.monotonic()."""

    at_s: float
    address: str
    heartbeat: m.Heartbeat


class LeaderConnection:
    """Calls the leader over one connection; used by one thread (`close` by any)."""

    def __init__(self, masters: Sequence[str], key: ClusterKey) -> None:
        self._masters = tuple(masters)
        self._key = key
        self._channel: Channel | None = None
        self._hint = self._masters[0]
        self._is_found = False
        self._is_closed = False
        self.acknowledged: Acknowledged | None = None  # the last heartbeat

    def call(
        self, message: m.Message, reply_type: type[MessageT], reply_timeout_s: float = REPLY_TIMEOUT_S
    ) -> MessageT:
        """Return the leader's reply, or raise its error.

        Every master is tried once, those that others name as the leader first; when none leads `NoQuorum` is raised.
        """
        waiting = [self._hint, *(address for address in self._masters if address != self._hint)]
        tried: dict[str, str] = {}  # address -> why it was not the one
        while waiting:
            address = waiting.pop(0)
            try:
                reply = self._ask(address, message, reply_timeout_s)
                if not isinstance(reply, reply_type):
                    raise errors.ProtocolError(
                        f"{address} answered {type(message).__name__} with {type(reply).__name__}"
                    )
            except _NOT_THE_LEADER as error:
                tried[address] = error.code
                named = error.details.get("leader", "")
                if named and named not in tried:
                    waiting = [named, *(other for other in waiting if other != named)]
            except _NOT_REACHED as error:
                tried[address] = error.message
            except errors.DfsError:
                self._found(address)
                raise
            else:
                self._found(address)
                if isinstance(message, m.Heartbeat):
                    self.acknowledged = Acknowledged(time.monotonic(), address, message)
                return reply
            self._drop()
        self._lost(tried)
        raise errors.NoQuorum("no master leads: " + "; ".join(f"{address}: {why}" for address, why in tried.items()))

    def _ask(self, address: str, message: m.Message, reply_timeout_s: float) -> m.Message:
        channel = self._channel
        if channel is None or channel.address != address or channel.is_broken:
            self._drop()
            channel = self._channel = Channel.connect(address, self._key, Deadline.after(CONNECT_TIMEOUT_S))
            if self._is_closed:
                self._drop()
        return channel.call(message, Deadline.after(reply_timeout_s))

    def _found(self, address: str) -> None:
        if not self._is_found or self._hint != address:
            log.info("leader_found", address=address)
        self._is_found, self._hint = True, address

    def _lost(self, tried: dict[str, str]) -> None:
        if self._is_found and not self._is_closed:
            log.warning("leader_lost", tried="; ".join(f"{address}: {why}" for address, why in tried.items()))
        self._is_found = False

    def _drop(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            with contextlib.suppress(OSError):
                channel.close()

    def close(self) -> None:
        """End the connection; a call under way in another thread fails at once."""
        self._is_closed = True
        self._drop()


ORDERS_WAITING_MAX = 10_000  # further ones are dropped: the leader repeats what was not confirmed
IDLE_WAIT_S = 60.0  # between two looks at `stop` while there are no orders; `wake` ends it at once


class DeletionOrders:
    """A queue that any thread fills and one thread empties. A replica stands in it once."""

    def __init__(self, store: ChunkStore) -> None:
        self._store = store
        self._waiting: dict[ChunkHandle, None] = {}
        self._changed = threading.Condition()

    def add(self, handles: Iterable[ChunkHandle]) -> None:
        with self._changed:
            for handle in handles:
                if len(self._waiting) >= ORDERS_WAITING_MAX:
                    break
                self._waiting[handle] = None
            if self._waiting:
                self._changed.notify()

    def wake(self) -> None:
        """Let `run` look whether it is to end."""
        with self._changed:
            self._changed.notify()

    def cancel(self, handles: Iterable[ChunkHandle]) -> None:
        """Hear that these shall be held after all."""
        with self._changed:
            for handle in handles:
                self._waiting.pop(handle, None)

    def clear(self) -> None:
        """Forget all that waits: another leader counts what is here anew, and orders what shall go."""
        with self._changed:
            self._waiting.clear()

    def run_once(self) -> int:
        """Carry out what is waiting now; return how many replicas were really removed."""
        count = 0
        while True:
            with self._changed:
                if not self._waiting:
                    break
                handle = next(iter(self._waiting))
                del self._waiting[handle]
            try:
                count += self._store.delete(handle)
            except errors.DfsError as error:
                log.warning("replica_not_deleted", handle=handle, code=error.code, reason=error.message)
        if count:
            log.info("replicas_deleted", count=count)
        return count

    def run(self, stop: threading.Event) -> None:
        """Serve as the root of a thread until `stop`; whoever sets it calls `wake`."""
        while not stop.is_set():
            try:
                self.run_once()
            except Exception:
                log.exception("deletion_failed")
            with self._changed:
                if not self._waiting and not stop.is_set():
                    self._changed.wait(IDLE_WAIT_S)


ANSWER_AGE_MAX_S = 30.0  # of an answer that still tells the time: this computer may have slept while it came


class ClusterFacts:
    """What the leader tells of the cluster: its time, and the level up to which new things may be written.

    A server's own time of day may be hours or days off, and be set at any moment. Tokens expire by the masters' time,
    so it is counted on from here by a clock that nobody sets and no sleep stops.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK, count_s: Callable[[], float] = boot_s) -> None:
        self.level = LEVEL_FIRST  # nothing newer (dfs.feature_level) is written to a disk
        self._clock = clock
        self._count_s = count_s
        self._zero_ms: int | None = None  # the cluster's time when `count_s` was 0

    def asking_s(self) -> float:
        """Return the moment at which a question goes out, for `hear`."""
        return self._count_s()

    def hear(self, reply: m.HeartbeatReply, asked_s: float) -> None:
        """Take in what a leader answered; one of an earlier version tells neither."""
        self.level = reply.level
        now_s = self._count_s()
        if reply.clock_ms and now_s - asked_s <= ANSWER_AGE_MAX_S:
            self._zero_ms = reply.clock_ms - round(now_s * 1000)

    def now_ms(self) -> int:
        """Return the cluster's time; until a leader has told it the own time of day, which mostly is right."""
        return self._clock.wall_ms() if self._zero_ms is None else self._zero_ms + round(self._count_s() * 1000)
