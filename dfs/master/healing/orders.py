"""The leader's outstanding healing work: replica copies, surplus replicas awaiting deletion, and copy throughput.

A *copy order* is a request, sent in a heartbeat reply, that a chunk server fetch a replica from another server. The
leader keeps all of this in memory for one term only: a new leader plans again from the chunk map. The module is pure;
the current time is an argument.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace

from dfs.master.deletion.surplus import SurplusReplicas
from dfs.master.healing.repair import CopyLoad, CopyPlan
from dfs.master.healing.server_set import ServerSet, ServerSnapshot
from dfs.master.healing.survey import Work
from dfs.net.parts import COPY_PREEMPTED, CopyFailure
from dfs.rules.ids import ChunkHandle, ServerId

RESEND_BEATS = 2  # resend an order after this many heartbeats that do not list it
UNSEEN_MAX_S = 15.0  # an order not listed in a heartbeat for this long is lost (longer if heartbeats are infrequent)
BACKOFF_BASE_S = 2.0  # after a chunk's first failure; doubles with each further failure
BACKOFF_MAX_S = 300.0
FAILURE_HISTORIES_MAX = 50_000  # maximum number of chunks with a failure history
TARGET_FAULTS = frozenset({"disk_full", "disk_failed", "internal", "chunk_exists"})  # not the source's fault
MOVE_SOURCES_MAX = 10_000  # completed moves whose source replica has not been trimmed yet
WINDOW_S = 30.0
UNKNOWN_S = -1.0


class Healing:
    """All healing work in progress. Call `reset` when leadership begins or ends."""

    def __init__(self) -> None:
        self.plan_more: Callable[[], Awaitable[object]] | None = None  # orders any pending repairs
        self.reset()

    def reset(self) -> None:
        self.copies = CopyOrders()
        self.trims = SurplusReplicas()
        self.repairs = CopyMeter()
        self.moves = CopyMeter()
        self.damaged_count = self.salvage_count = 0  # as in HealingStatus
        self.partly_lost: frozenset[ChunkHandle] = frozenset()  # the compactor saves what is readable of these
        self.is_settled = False  # balancing cannot move anything more, although utilization still differs
        self.converting: set[ChunkHandle] = (
            set()
        )  # about to join an erasure group, so none of their replicas is trimmed
        self.backup_wanted_ms = 0  # a trim waits for a backup that is later than this; 0 if none has
        self.evicting: dict[ServerId, tuple[ChunkHandle, ...]] = {}  # from each server's last heartbeat
        self.move_sources: dict[
            ChunkHandle, ServerId
        ] = {}  # moved chunk -> the source server, whose replica is trimmed

    def forget_server(self, server_id: ServerId) -> None:
        """Drop the pending copies and surplus deletions of a chunk server that restarted or was removed.

        A restarted server has lost these requests and will report its replicas again.
        """
        self.copies.drop_target(server_id)
        self.trims.drop_server(server_id)

    def awaits_trim(self, handles: Iterable[ChunkHandle], server_set: ServerSet) -> bool:
        """Whether a live server has an unlisted replica of these chunks, which a garbage record would omit."""
        servers = {server_id for handle in handles for server_id in self.trims.servers_of(handle)}
        return any(server.availability.is_live for server in server_set.members_of(servers))

    def move_targets(self, handle: ChunkHandle, servers: Iterable[ServerSnapshot]) -> list[ServerSnapshot]:
        """Omit the servers whose replica awaits deletion. It may be on a draining disk, which a move would refill."""
        deleting = self.trims.servers_of(handle)
        return [server for server in servers if server.server_id not in deleting]

    def meter(self, order: CopyOrder) -> CopyMeter:
        return self.repairs if order.plan.work is Work.COPY else self.moves


@dataclass(slots=True)
class CopyOrder:
    """An outstanding request that a chunk server (the target) copy a replica from another server.

    `seen_s` is when the target last listed the request in a heartbeat, or when the request was created. `is_escalated`
    means that the copy became urgent later; a heartbeat that lists it does not confirm that the target knows this.
    """

    plan: CopyPlan
    is_sent: bool = False
    is_escalated: bool = False
    seen_s: float = 0.0
    beats_unseen: int = 0


@dataclass(slots=True)
class FailureHistory:
    """The failed attempts to copy one chunk, and its retry backoff. Cleared when a copy succeeds."""

    count: int = 0
    until_s: float = 0.0
    targets: set[ServerId] = field(default_factory=set)
    sources: set[ServerId] = field(default_factory=set)


class CopyOrders:
    """The outstanding requests to chunk servers to copy a replica, at most one per chunk.

    A request ends when its target server reports the new replica or a failure, dies, restarts, or stops listing the
    request in its heartbeats.
    """

    def __init__(self) -> None:
        self._orders: dict[ServerId, dict[ChunkHandle, CopyOrder]] = {}
        self._by_handle: dict[ChunkHandle, CopyOrder] = {}
        self._failure_histories: dict[ChunkHandle, FailureHistory] = {}

    def __len__(self) -> int:
        return len(self._by_handle)

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._by_handle

    def __iter__(self) -> Iterator[CopyOrder]:
        return iter(self._by_handle.values())

    def get(self, handle: ChunkHandle) -> CopyOrder | None:
        return self._by_handle.get(handle)

    def is_for(self, server_id: ServerId, handle: ChunkHandle) -> bool:
        """Return whether this server has an outstanding request to fetch a replica of this chunk."""
        return handle in self._orders.get(server_id, ())

    def of(self, server_id: ServerId) -> Collection[CopyOrder]:
        return self._orders.get(server_id, {}).values()

    def load(self) -> CopyLoad:
        """Return the load that the outstanding replica copies put on each server."""
        load = CopyLoad()
        for order in self:
            load.add(order.plan.target, order.plan.sources[0], order.plan.chunk.length)
        return load

    def failure_history(self, handle: ChunkHandle) -> FailureHistory | None:
        return self._failure_histories.get(handle)

    def is_backing_off(self, handle: ChunkHandle, now_s: float) -> bool:
        """Return whether the chunk is in backoff after a recent failure."""
        failure_history = self._failure_histories.get(handle)
        return failure_history is not None and now_s < failure_history.until_s

    def add(self, plan: CopyPlan, now_s: float) -> None:
        order = CopyOrder(plan, seen_s=now_s)
        self._orders.setdefault(plan.target, {})[plan.handle] = order
        self._by_handle[plan.handle] = order

    def take_due(self, server_id: ServerId) -> list[CopyOrder]:
        """Return the copy requests to send to a server now: new, unacknowledged or newly urgent.

        Urgent requests come first.
        """
        due = [
            order
            for order in self.of(server_id)
            if order.is_escalated or not order.is_sent or order.beats_unseen >= RESEND_BEATS
        ]
        for order in due:
            order.is_sent, order.beats_unseen = True, 0
        return sorted(due, key=lambda order: not order.plan.is_urgent)

    def acknowledge(self, server_id: ServerId, copying: Collection[ChunkHandle], now_s: float) -> None:
        known = frozenset(copying)
        for order in self.of(server_id):
            if order.plan.handle in known:
                order.seen_s, order.beats_unseen, order.is_sent = now_s, 0, True
            elif order.is_sent:
                order.beats_unseen += 1

    def finish(self, server_id: ServerId, handles: Iterable[ChunkHandle]) -> list[CopyOrder]:
        """Remove and return the copy requests that a server has completed by adding these replicas."""
        done = [order for handle in handles if (order := self._pop(server_id, handle)) is not None]
        for order in done:
            self._failure_histories.pop(order.plan.handle, None)
        return done

    def fail(self, server_id: ServerId, failures: Iterable[CopyFailure], now_s: float) -> list[CopyOrder]:
        """Remove the copy requests that a server did not carry out; return the failed ones, not the preempted."""
        failed = []
        for failure in failures:
            order = self._pop(server_id, failure.handle)
            if order is None or failure.code == COPY_PREEMPTED:
                continue
            failed.append(order)
            failure_history = self._record_failure(failure.handle, now_s)
            if failure.code in TARGET_FAULTS:
                failure_history.targets.add(server_id)
            else:
                failure_history.sources.add(order.plan.sources[0])
        return failed

    def escalate(self, order: CopyOrder) -> None:
        """Mark a replica copy as urgent. Heartbeat replies can be lost, so each repeats it until it ends."""
        order.plan = replace(order.plan, is_urgent=True)
        order.is_escalated = True

    def drop_target(self, server_id: ServerId) -> int:
        """Drop the copy requests for a server that died or restarted; return how many there were."""
        orders = list(self._orders.get(server_id, {}))
        for handle in orders:
            self._pop(server_id, handle)
        return len(orders)

    def drop(self, order: CopyOrder) -> None:
        """Drop a request to copy a replica that is no longer needed."""
        self._pop(order.plan.target, order.plan.handle)

    def drop_if_lost(self, order: CopyOrder, now_s: float, unseen_max_s: float = UNSEEN_MAX_S) -> bool:
        """Fail a copy request that the server's heartbeats have not listed for too long; return whether it failed."""
        if now_s - order.seen_s <= unseen_max_s:
            return False
        if self._pop(order.plan.target, order.plan.handle) is None:
            return False
        self._record_failure(order.plan.handle, now_s).targets.add(order.plan.target)
        return True

    def _pop(self, server_id: ServerId, handle: ChunkHandle) -> CopyOrder | None:
        orders = self._orders.get(server_id, {})
        order = orders.pop(handle, None)
        if order is not None:
            del self._by_handle[handle]
            if not orders:
                del self._orders[server_id]
        return order

    def _record_failure(self, handle: ChunkHandle, now_s: float) -> FailureHistory:
        failure_history = self._failure_histories.pop(handle, None) or FailureHistory()
        self._failure_histories[handle] = failure_history  # reinsert to keep the dict ordered by last failure
        failure_history.count += 1
        failure_history.until_s = now_s + min(BACKOFF_MAX_S, BACKOFF_BASE_S * 2 ** min(failure_history.count - 1, 16))
        while len(self._failure_histories) > FAILURE_HISTORIES_MAX:
            del self._failure_histories[next(iter(self._failure_histories))]
        return failure_history

    def check_invariants(self) -> None:
        """Assert that the two indexes of the outstanding copy requests agree. Used by tests."""
        listed = {handle: order for orders in self._orders.values() for handle, order in orders.items()}
        assert listed == self._by_handle, "the per-server and per-chunk indexes disagree"
        assert all(self._orders.values()), "the per-server index has an empty entry"


class CopyMeter:
    """Counts finished copies and measures their throughput."""

    def __init__(self) -> None:
        self.count = self.size = self.failed_count = 0
        self._window: deque[list[float]] = deque()  # [second, bytes]

    def record(self, size: int, now_s: float) -> None:
        """Count a chunk that was copied."""
        self.count += 1
        self.size += size
        second = float(int(now_s))
        if not self._window or self._window[-1][0] != second:
            self._window.append([second, 0])
        self._window[-1][1] += size
        self._forget(now_s)

    def rate(self, now_s: float) -> float:
        """Return the bytes per second over the last `WINDOW_S` seconds at most, or 0.0 if nothing was copied."""
        self._forget(now_s)
        if not self._window:
            return 0.0
        return sum(size for _, size in self._window) / max(1.0, now_s - self._window[0][0])

    def eta_s(self, left: int, now_s: float) -> float:
        """Return the seconds needed for `left` bytes at the current rate, or `UNKNOWN_S` if the rate is zero."""
        if left <= 0:
            return 0.0
        rate = self.rate(now_s)
        return left / rate if rate else UNKNOWN_S

    def _forget(self, now_s: float) -> None:
        while self._window and self._window[0][0] < now_s - WINDOW_S:
            self._window.popleft()
