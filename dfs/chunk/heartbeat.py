"""A chunk server's messages to the leader master: registration, heartbeats and full replica reports.

The leader's replies carry orders to copy or delete replicas.

One thread sends all of these messages, in order. A replica change stays queued until a heartbeat that carries it is
acknowledged. A full report lists the replicas after it starts, so a later heartbeat carries any concurrent change.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from dfs import errors
from dfs.chunk.erasure.codec import codec_error
from dfs.chunk.link_meter import LinkMeter
from dfs.chunk.master_addresses import MasterAddresses
from dfs.chunk.replication.replicator import Replicator
from dfs.chunk.storage.marks import MarkFiles
from dfs.chunk.storage.replicas import ChunkStore
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.net.members import hinted_masters
from dfs.net.parts import ClientTraffic, DeleteReplica, ScrubStatus
from dfs.net.security.auth import ClusterKey
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline, boot_s
from dfs.runtime.log import get_logger, unexpected
from dfs.system.waits import Condition, Event

REPORT_TIMEOUT_S = 15.0  # per page; the leader may have to replicate thousands of corrections
SEARCH_PAUSE_MAX_S = 0.25  # delay between leader searches; short, so that a new leader gets a heartbeat quickly
REFUSED_PAUSE_MAX_S = 10.0  # maximum backoff after a rejected registration, which needs operator action
EARLY_BEAT_FRACTION = 0.2  # minimum delay before an early heartbeat, as a fraction of the interval
STEPS_MAX = 8  # exchanges per cycle (registration, report, more changes); the rest waits for the next cycle

log = get_logger(__name__)


class _MastersTooOld(errors.Unsupported):
    """The cluster is below the lowest feature level that this release supports."""


@dataclass(frozen=True, slots=True)
class ServerRegistration:
    """The identity that this server registers with. `incarnation` is generated each time the daemon starts."""

    name: str
    address: str
    rack: str
    incarnation: bytes
    boot_id: str = ""  # tells the leader which servers share a machine
    has_masked_boot_id: bool = False


@dataclass(kw_only=True, eq=False)
class Heartbeats:
    """Sends heartbeats to the leader. `run` is the thread's main loop; `beat` performs one cycle."""

    store: ChunkStore
    leader: LeaderConnection
    orders: DeletionOrders
    replicator: Replicator
    card: ServerRegistration
    cluster: ClusterFacts
    interval_s: float
    active_streams: Callable[[], int]
    disk_wait_ms: Callable[[], int]
    scrub: Callable[[], ScrubStatus]
    evicting: Callable[[], tuple[ChunkHandle, ...]] = tuple
    traffic: Callable[[], ClientTraffic] = ClientTraffic
    on_registered: Callable[[], None] = lambda: None
    links: LinkMeter = field(default_factory=LinkMeter)
    check_links: Callable[[m.HeartbeatReply], None] = lambda _reply: None
    marks: MarkFiles = field(default_factory=MarkFiles)
    clock: Clock = SYSTEM_CLOCK
    page_max: int = m.REPORT_PAGE_MAX
    changes_max: int = m.HEARTBEAT_CHANGES_MAX

    def __post_init__(self) -> None:
        self._wake_early = Event()
        self._report_id = 0
        self._refusals = 0
        self._is_twin = False  # a leader has seen another process run with this server's ID
        self._is_reported = False  # the leader has received a full report since this server registered
        self._confirmed_s: float | None = None  # when the leader last acknowledged a heartbeat after that report
        self.replicator.queue.when_low(self.wake)

    def run(self, stop: Event) -> None:
        """Send heartbeats until `stop` is set. The caller that sets `stop` must also call `wake`.

        Heartbeats are sent early while no leader is known or few re-replication orders remain queued.
        """
        pause_s = 0.0
        while not self._wait_for_next_beat(stop, pause_s):
            begun_s = self.clock.monotonic()
            try:
                pause_s = self.beat()
            except Exception:
                log.exception("heartbeat_failed")
                pause_s = self.interval_s
            pause_s = max(0.0, pause_s - (self.clock.monotonic() - begun_s))

    def wake(self) -> None:
        """Request an early heartbeat, because replica copies have finished and the leader may have more to assign."""
        self._wake_early.set()

    def readiness_problem(self, dead_after_s: float) -> str:
        """Return why the cluster cannot rely on this server's replicas, or "". Any thread may call this."""
        if self._refusals:
            return "the leader refuses this server; see its log"
        if self._confirmed_s is None:
            return "no leader has this server's replica report"
        return "no leader answers" if self.clock.monotonic() - self._confirmed_s > dead_after_s else ""

    def _wait_for_next_beat(self, stop: Event, pause_s: float) -> bool:
        """Wait until the next heartbeat is due, and return whether to stop."""
        shortest_s = min(pause_s, EARLY_BEAT_FRACTION * self.interval_s)
        if not stop.wait(shortest_s):
            self._wake_early.wait(pause_s - shortest_s)
            self._wake_early.clear()
        return stop.is_set()

    def beat(self) -> float:
        """Send all pending information to the leader, and return the seconds until the next heartbeat."""
        has_reported = False
        try:
            for _ in range(STEPS_MAX):
                reply, is_caught_up = self._heartbeat()
                if reply.must_register:
                    self._is_reported = False
                    if reason := self._register():
                        return self._refused(reason)
                elif (reply.must_report or self.store.changes.must_report()) and not has_reported:
                    self._report()
                    has_reported = True  # the leader expects a heartbeat immediately after the report
                elif is_caught_up:
                    break
        except _MastersTooOld as error:
            return self._refused(error.message)
        except errors.NoQuorum:
            return min(SEARCH_PAUSE_MAX_S, self.interval_s)
        except errors.DfsError as error:
            log.warning("heartbeat_refused", code=error.code, reason=error.message)
        return self.interval_s

    def _heartbeat(self) -> tuple[m.HeartbeatReply, bool]:
        """Send one heartbeat. Return the reply, and whether all added and removed replicas fit in the message."""
        disks, space = self.store.disks(), self.store.space()
        copies = self.replicator.queue.status()  # read first: a copy that finishes in between appears in both lists
        batch = self.store.changes.batch(self.changes_max)
        damage = self.store.changes.damage.batch(m.DAMAGE_CHANGES_MAX)
        asked_s = self.cluster.request_time_s()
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
                damaged=tuple(handle for handle, is_damaged in damage.items() if is_damaged),
                damaged_removed=tuple(handle for handle, is_damaged in damage.items() if not is_damaged),
                mark=self.marks.mark,
                evicting=self.evicting(),
                traffic=self.traffic(),
                codec_error=codec_error() if self.cluster.has_groups else "",  # most clusters never load the library
                link_samples=self.links.take(),
                link_traffic=self.links.traffic(),
            ),
            m.HeartbeatReply,
            max(REPLY_TIMEOUT_S, self.interval_s),
        )
        if reply.level < LEVEL_PREVIOUS and not reply.is_new:  # none of the reply's orders may be followed
            raise _MastersTooOld(
                f"the masters are at feature level {reply.level}, but this chunk server needs level {LEVEL_PREVIOUS}; "
                f"{STOP_AND_UPGRADE}"
            )
        self.cluster.update(reply, asked_s)
        if not reply.must_register:
            if self._is_reported:
                self._confirmed_s = self.clock.monotonic()
            self.store.changes.acknowledge(batch)
            self.store.changes.damage.acknowledge(damage)
            self.replicator.queue.acknowledge(copies.failures)
            self.replicator.limit_rate(reply.copy_rate_max)
        if reply.link_checks:
            self.check_links(reply)
        if reply.mark is not None:
            self.marks.mark = reply.mark
        queue_orders(reply, self.orders, self.replicator)
        return reply, len(batch.entries) < self.changes_max

    def _register(self) -> str:
        """Register with the leader. Return the reason for a rejection, or `""` on success."""
        # These come first, because the leader may accept the registration although its reply never arrives.
        self.orders.clear()  # a previous leader's order must not delete a reported replica
        self.store.changes.damage.restart()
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
                    boot_id=self.card.boot_id,
                    has_masked_boot_id=self.card.has_masked_boot_id,
                    is_twin=self._is_twin,
                ),
                m.RegisterServerReply,
            )
        except errors.InvalidArgument as error:
            self._is_twin |= "twin" in error.details
            return error.message
        self._refusals = 0
        self.on_registered()
        log.info("registered", server=self.store.server_id)
        return ""

    def _refused(self, reason: str) -> float:
        """Log a rejected registration, and return the retry delay, which backs off exponentially."""
        self._refusals += 1
        backoff_s = self.interval_s * (1 << min(self._refusals, 16))
        pause_s = min(backoff_s, max(REFUSED_PAUSE_MAX_S, self.interval_s))
        log.error(
            "registration_refused",
            reason=reason,
            server=self.store.server_id,
            retry_in_s=pause_s,
            action="fix the cause; this server keeps retrying and stays out of the cluster until then",
        )
        return pause_s

    def _report(self) -> None:
        """Send the leader the full list of this server's replicas, in pages. If a page fails, all must be resent."""
        self._report_id += 1
        self.store.changes.report_begins()
        try:
            self._send_pages()
        except BaseException:
            self.store.changes.report_failed()
            raise
        self._is_reported = True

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
            queue_orders(reply, self.orders, self.replicator)
        log.info("reported", report=self._report_id, replicas=len(handles))


CONNECT_TIMEOUT_S = 1.0  # a master with a slower handshake is skipped
REPLY_TIMEOUT_S = 3.0  # for a heartbeat; also how long a hung leader can block this server
SEARCH_LOG_INTERVAL_S = 60.0  # between two log lines that say why no leader is found

_NOT_THE_LEADER = (errors.NotLeader, errors.NoQuorum)
_NOT_REACHED = (errors.AuthenticationFailed, errors.ConnectionFailed, errors.DeadlineExceeded, errors.ProtocolError)


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """A heartbeat that the leader at `address` acknowledged. `at_s` is a time.monotonic() value."""

    at_s: float
    address: str
    heartbeat: m.Heartbeat


class LeaderConnection:
    """A single connection to the current leader. Only `close` may be called from another thread."""

    def __init__(self, masters: MasterAddresses | Sequence[str], key: ClusterKey, *, is_logged: bool = True) -> None:
        """With `is_logged`, changes of the leader are logged."""
        self._is_logged = is_logged
        self._masters = masters if isinstance(masters, MasterAddresses) else MasterAddresses(masters)
        self._key = key
        self._channel: Channel | None = None
        self._hint = self._masters.all[0]
        self._is_found = False
        self._log_at_s = 0.0
        self._is_closed = False
        self.acknowledged: Acknowledged | None = None  # the last heartbeat

    def call[MessageT: m.Message](
        self, message: m.Message, reply_type: type[MessageT], reply_timeout_s: float = REPLY_TIMEOUT_S
    ) -> MessageT:
        """Send a request to the leader and return its reply, or raise its error.

        Try each master once, following leader hints first. Raise `NoQuorum` if none of them is the leader.
        """
        waiting = [self._hint, *(address for address in self._masters.all if address != self._hint)]
        tried: dict[str, str] = {}  # address -> why the call failed there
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
                waiting += [other for other in hinted_masters(error) if other not in tried and other not in waiting]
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
                if isinstance(reply, m.HeartbeatReply):
                    self._masters.learn(reply.masters)
                if isinstance(message, m.Heartbeat):
                    self.acknowledged = Acknowledged(time.monotonic(), address, message)
                return reply
            self._drop()
        self._lost(tried)
        raise errors.NoQuorum("no leader found: " + "; ".join(f"{address}: {why}" for address, why in tried.items()))

    def _ask(self, address: str, message: m.Message, reply_timeout_s: float) -> m.Message:
        channel = self._channel
        if channel is None or channel.address != address or channel.is_broken:
            self._drop()
            channel = self._channel = Channel.connect(address, self._key, Deadline.after(CONNECT_TIMEOUT_S))
            if self._is_closed:
                self._drop()
        return channel.call(message, Deadline.after(reply_timeout_s))

    def _found(self, address: str) -> None:
        if self._is_logged and (not self._is_found or self._hint != address):
            log.info("leader_found", address=address)
        self._is_found, self._hint = True, address

    def _lost(self, tried: dict[str, str]) -> None:
        reasons = "; ".join(f"{address}: {why}" for address, why in tried.items())
        if self._is_logged and not self._is_closed:
            if self._is_found:
                log.warning("leader_lost", tried=reasons)
            elif time.monotonic() >= self._log_at_s:
                log.info("leader_not_found", tried=reasons)
                self._log_at_s = time.monotonic() + SEARCH_LOG_INTERVAL_S
        self._is_found = False

    def _drop(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            with contextlib.suppress(OSError):
                channel.close()

    def close(self) -> None:
        """Close the connection. A call in progress in another thread fails immediately."""
        self._is_closed = True
        self._drop()


ORDERS_WAITING_MAX = 10_000  # further orders are dropped; the leader resends unconfirmed ones
IDLE_WAIT_S = 60.0  # interval for checking `stop` while the queue is empty; `wake` interrupts the wait
DELETION_BATCH_MAX = 1000  # deletions that share an fsync

IsOrdered = Callable[[ChunkHandle], bool]
OnError = Callable[[ChunkHandle, errors.DfsError], None]


class DeletionOrders:
    """A deduplicated queue of replicas to delete, filled by any thread and drained by one."""

    def __init__(
        self, store: ChunkStore, delete_all: Callable[[Iterable[ChunkHandle], IsOrdered, OnError], int]
    ) -> None:
        """`delete_all` deletes a batch of the store's replicas, as `FileStore.delete_all` does."""
        self._store = store
        self._delete_all = delete_all
        self._waiting: dict[ChunkHandle, Callable[[], bool]] = {}
        self._damaged: Sequence[tuple[m.DeleteDamaged, Callable[[], bool]]] = ()
        self._checked: set[ChunkHandle] = set()  # their orders have left the queue, but can still be cancelled
        self._changed = Condition()

    def add(self, handles: Iterable[ChunkHandle], is_safe: Callable[[], bool] = lambda: True) -> None:
        """Queue deletions. Each is skipped unless `is_safe`, which may block, returns True just before it."""
        with self._changed:
            for handle in handles:
                if len(self._waiting) >= ORDERS_WAITING_MAX:
                    break
                self._waiting[handle] = is_safe
            if self._waiting:
                self._changed.notify()

    def add_damaged(self, orders: Sequence[tuple[m.DeleteDamaged, Callable[[], bool]]]) -> None:
        """Replace the pending deletions of damaged replicas. The leader repeats an order for as long as it is safe."""
        with self._changed:
            self._damaged = orders
            if orders:
                self._changed.notify()

    def wake(self) -> None:
        """Wake `run` so that it checks its stop event."""
        with self._changed:
            self._changed.notify()

    def cancel(self, handles: Iterable[ChunkHandle]) -> None:
        """Cancel the pending deletion of these replicas."""
        with self._changed:
            for handle in handles:
                self._waiting.pop(handle, None)
                self._checked.discard(handle)

    def clear(self) -> None:
        """Drop all pending deletions. A new leader orders its own after a full replica report."""
        with self._changed:
            self._waiting.clear()
            self._damaged = ()
            self._checked.clear()

    def run_once(self) -> int:
        """Execute the pending deletions, and return the number of replicas removed."""
        count = 0
        while self._waiting:
            self._checked.clear()
            count += self._delete_all(self._checked_batch(), self._checked.__contains__, _log_not_deleted)
        if count:
            log.info("replicas_deleted", count=count)
        self._delete_damaged()
        return count

    def _checked_batch(self) -> Iterator[ChunkHandle]:
        """Yield the next replicas to delete. Each is checked only when the store is ready to begin its deletion."""
        for _ in range(DELETION_BATCH_MAX):
            with self._changed:
                if not self._waiting:
                    return
                handle = next(iter(self._waiting))
                self._checked.add(handle)
                is_safe = self._waiting.pop(handle)
            # `is_safe` may take so long that the leader relies on this replica again, and deletes its keeper.
            if not (is_safe() and handle in self._checked):
                return  # the next checks may time out too, and the deletions so far must not wait for them
            yield handle

    def _delete_damaged(self) -> None:
        while True:
            with self._changed:
                if not self._damaged or self._waiting:
                    return
                (order, is_safe), self._damaged = self._damaged[0], self._damaged[1:]
                self._checked.clear()
                self._checked.add(order.handle)
            try:
                if is_safe() and order.handle in self._checked:
                    self._store.delete_damaged(order.handle, is_replaced=order.is_replaced)
            except errors.DfsError as error:
                _log_not_deleted(order.handle, error)

    def run(self, stop: Event) -> None:
        """Execute deletions until `stop` is set. The caller that sets `stop` must also call `wake`."""
        while not stop.is_set():
            try:
                self.run_once()
            except Exception:
                log.exception("deletion_failed")
            with self._changed:
                if not (self._waiting or self._damaged or stop.is_set()):
                    self._changed.wait(IDLE_WAIT_S)


def _log_not_deleted(handle: ChunkHandle, error: errors.DfsError) -> None:
    log.warning("replica_not_deleted", handle=handle, code=error.code, reason=error.message)


def queue_orders(
    reply: m.HeartbeatReply | m.ChunkReportReply, deletions: DeletionOrders, replicator: Replicator
) -> None:
    """Queue the orders in a reply of the leader. An order to copy a chunk cancels its deletion, and vice versa."""
    replicator.queue.cancel(order.handle for order in reply.orders)
    for order in reply.orders:
        deletions.add([order.handle], partial(_is_kept, replicator, order))
    if isinstance(reply, m.HeartbeatReply):
        deletions.add_damaged([(order, partial(_is_kept, replicator, order)) for order in reply.damaged_orders])
        deletions.cancel(order.handle for order in reply.copies)
        replicator.queue.add(reply.copies)


def _is_kept(replicator: Replicator, order: DeleteReplica | m.DeleteDamaged) -> bool:
    """Return whether the replica that a deletion relies on is intact. This waits for that replica's server."""
    return not order.keeper or replicator.verify_on(order.keeper, order.handle, order.token)


REPLY_AGE_MAX_S = 30.0  # the time in a slower reply is ignored: the machine may have been suspended meanwhile


class ClusterFacts:
    """The cluster time and the use of erasure coding, as last reported by the leader.

    A server's wall clock can be off by days and can be stepped at any moment. Tokens expire by the masters' time, so
    this class extrapolates that time with a monotonic clock that keeps running during suspend.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK, count_s: Callable[[], float] = boot_s) -> None:
        self.has_groups = False  # whether a chunk that is not stored here may have to be decoded
        self._clock = clock
        self._count_s = count_s
        self._zero_ms: int | None = None  # the cluster's time when `count_s` was 0
        self.on_reply: Callable[[m.HeartbeatReply], None] = lambda _: None  # called at the end of `update`

    def request_time_s(self) -> float:
        """Read the local clock. Call this before sending a heartbeat, and pass the result to `update`."""
        return self._count_s()

    def update(self, reply: m.HeartbeatReply, asked_s: float) -> None:
        self.has_groups = reply.has_groups or (self.has_groups and reply.must_register)
        now_s = self._count_s()
        if now_s - asked_s <= REPLY_AGE_MAX_S:
            self._zero_ms = reply.clock_ms - round(now_s * 1000)
        self.on_reply(reply)

    def now_ms(self) -> int:
        """Return the cluster time, or the local wall-clock time until a leader has reported it."""
        return self._clock.wall_ms() if self._zero_ms is None else self._zero_ms + round(self._count_s() * 1000)
