"""Garbage collection: plan and queue replica deletions for each chunk server, and track uncommitted chunks.

A delete request (an *order*) is pending until the server confirms it in `Heartbeat.removed`, and is resent after a
delay. The leader keeps this in memory for one term only. The module is pure; the current time is an argument.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice

from dfs.ids import ChunkHandle, ServerId
from dfs.master.state.views import GarbageChunk
from dfs.net.parts import ReplicaReport

ORDERS_WAITING_MAX = 5_000  # per server; further garbage stays in the state until the queue has room
RESEND_AFTER_S = 10.0  # confirmations arrive in a later heartbeat; a busy disk may need several
UNCLAIMED_MAX = 100_000  # chunks tracked; any others reappear in the next full report
SCAN_MAX = 10_000  # garbage chunks examined per task run: about 5 ms
WATERMARK_CHUNKS = 2  # a server is under space pressure if it has no room for this many chunks,
WATERMARK_SHARE = 0.1  # or if less than this share of its capacity is free,
WATERMARK_MAX = 16 * 1024**3  # up to this many bytes
GRACE_MIN_MS = 2000  # the shortest grace period under space pressure, which lets short reads finish


@dataclass(slots=True)
class _Order:
    replica: ReplicaReport
    not_before_s: float  # when it may be sent (again)
    is_sent: bool = False


class DeleteOrders:
    """The replica deletions that the leader has queued for one chunk server, until the server confirms them."""

    def __init__(self) -> None:
        self._orders: dict[ChunkHandle, _Order] = {}

    def __len__(self) -> int:
        return len(self._orders)

    def __contains__(self, handle: ChunkHandle) -> bool:
        """Return whether this replica's deletion is queued. It may not be due yet; `add` can only make it earlier."""
        return handle in self._orders

    def was_sent(self, handle: ChunkHandle) -> bool:
        """Return whether the server was told to delete this chunk and has not confirmed it yet."""
        order = self._orders.get(handle)
        return order is not None and order.is_sent

    @property
    def room(self) -> int:
        return ORDERS_WAITING_MAX - len(self._orders)

    def add(self, replica: ReplicaReport, not_before_s: float) -> None:
        """Queue a replica deletion. If the queue is full, skip it; a later chunk report or garbage scan retries."""
        order = self._orders.get(replica.handle)
        if order is None and self.room > 0:
            self._orders[replica.handle] = _Order(replica, not_before_s)
        elif order is not None and not order.is_sent:
            order.not_before_s = min(order.not_before_s, not_before_s)

    def confirm(self, handles: Iterable[ChunkHandle]) -> None:
        for handle in handles:
            self._orders.pop(handle, None)

    def take_due(
        self, now_s: float, limit: int, is_still_wanted: Callable[[ReplicaReport], bool | None]
    ) -> tuple[ChunkHandle, ...]:
        """Return at most `limit` chunks that the server should be told to delete now.

        A deletion is cancelled if `is_still_wanted` returns False, and postponed if it returns None.
        """
        due = list(islice((order for order in self._orders.values() if order.not_before_s <= now_s), limit))
        sent = []
        for order in due:
            is_wanted, handle = is_still_wanted(order.replica), order.replica.handle
            if is_wanted is False:
                del self._orders[handle]
                continue
            order.not_before_s = now_s + RESEND_AFTER_S
            if is_wanted:
                order.is_sent = True
                sent.append(handle)
        return tuple(sent)


@dataclass(frozen=True, slots=True)
class GarbagePlan:
    """The chunks to delete per server, and the position in the garbage list at which the next scan resumes."""

    orders: Mapping[ServerId, list[ChunkHandle]]
    resume_at: int


def shortfall(capacity: int, free: int, room: int, chunk_size: int) -> int:
    """Return the bytes by which a server is below its low watermark. `room` is the free space of its emptiest disk."""
    return max(0, min(WATERMARK_MAX, int(WATERMARK_SHARE * capacity)) - free, WATERMARK_CHUNKS * chunk_size - room)


def shortened_grace_ms(grace_ms: int, capacity: int, free: int, room: int, chunk_size: int) -> int:
    """Return a server's grace period. It falls from `grace_ms` at the low watermark to the minimum at half of that."""
    watermark = max(1, min(WATERMARK_MAX, int(WATERMARK_SHARE * capacity)))
    scaled_ms = 0 if room < WATERMARK_CHUNKS * chunk_size else grace_ms * (2 * free - watermark) // watermark
    return min(grace_ms, max(GRACE_MIN_MS, scaled_ms))


@dataclass(frozen=True, slots=True)
class Pressure:
    """The bytes that each server below its low watermark needs, from garbage released up to its `collect_until_ms`."""

    shortfalls: Mapping[ServerId, int]
    collect_until_ms: Mapping[ServerId, int]


def plan_garbage(
    garbage: Iterable[GarbageChunk],
    delete_queues: Mapping[ServerId, DeleteOrders],
    live: Collection[ServerId],
    *,
    collect_until_ms: int,
    start_at: int,
    pressure: Pressure | None = None,
    is_pinned: Callable[[ChunkHandle, int], bool] = lambda _handle, _since_ms: False,
) -> GarbagePlan:
    """Plan deletions on live servers for garbage released before `collect_until_ms` (now minus the grace period).

    `garbage` is ordered oldest first and begins at index `start_at`. Each run examines `SCAN_MAX` entries and the next
    resumes there, so that garbage on permanently dead servers cannot block newer garbage on other servers.

    A server under space pressure also deletes younger garbage, until its shortfall is covered. Pinned garbage is kept.
    """
    orders: dict[ServerId, list[ChunkHandle]] = {}
    pressure = pressure or Pressure({}, {})
    needs = {server_id: size for server_id, size in pressure.shortfalls.items() if size > 0}
    early_until_ms = max((pressure.collect_until_ms[server_id] for server_id in needs), default=0)
    seen = 0
    for entry in islice(garbage, SCAN_MAX):
        is_early = entry.since_ms > collect_until_ms
        if is_early and (not needs or entry.since_ms > early_until_ms):
            return GarbagePlan(orders, 0)
        seen += 1
        if is_pinned(entry.handle, entry.since_ms):
            continue
        for server_id in entry.servers:
            queue = delete_queues.get(server_id)
            if queue is None or server_id not in live:
                continue
            if is_early and (server_id not in needs or entry.since_ms > pressure.collect_until_ms[server_id]):
                continue
            if (left := needs.pop(server_id, 0) - entry.length) > 0:
                needs[server_id] = left
            waiting = orders.setdefault(server_id, [])
            if entry.handle in queue or len(waiting) < queue.room:
                waiting.append(entry.handle)
    return GarbagePlan(orders, start_at + SCAN_MAX if seen == SCAN_MAX else 0)


class Unclaimed:
    """Chunks that servers hold but no file references, from puts that are in progress or were interrupted.

    Entries are kept in the order reported. A chunk stays tracked after its servers lose it, because a commit may still
    reference it.
    """

    def __init__(self) -> None:
        self._found: dict[ChunkHandle, tuple[int, tuple[ServerId, ...]]] = {}  # length, servers
        self.is_partial = False  # some chunks were not tracked because of UNCLAIMED_MAX

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._found

    def servers_of(self, handle: ChunkHandle) -> tuple[ServerId, ...]:
        return self._found.get(handle, (0, ()))[1]

    def stored_size(self, handle: ChunkHandle) -> int:
        """Return the total size of a chunk's reported replicas."""
        length, servers = self._found.get(handle, (0, ()))
        return length * len(servers)

    def record(self, server_id: ServerId, handle: ChunkHandle, length: int) -> None:
        """Record that a server holds a chunk."""
        _, servers = self._found.get(handle, (0, ()))
        if handle not in self._found and len(self._found) >= UNCLAIMED_MAX:
            self.is_partial = True
        elif server_id not in servers:
            self._found[handle] = length, (*servers, server_id)

    def watch(self, handle: ChunkHandle) -> None:
        """Track a chunk's replicas even if no server has reported one, so that a missing replica is noticed."""
        if len(self._found) < UNCLAIMED_MAX // 2:
            self._found.setdefault(handle, (0, ()))

    def remove(self, server_id: ServerId, handle: ChunkHandle) -> None:
        """Record that a server no longer holds a chunk."""
        self.watch(handle)
        if handle in self._found:
            length, servers = self._found[handle]
            self._found[handle] = length, tuple(known for known in servers if known != server_id)

    def drop(self, handle: ChunkHandle) -> None:
        """Stop tracking a chunk that was committed or can no longer be committed."""
        self._found.pop(handle, None)

    def drop_server(self, server_id: ServerId) -> None:
        """Forget the replicas of a server that restarted or was removed."""
        for handle in [handle for handle, (_, servers) in self._found.items() if server_id in servers]:
            self.remove(server_id, handle)

    def clear(self) -> None:
        self._found.clear()
        self.is_partial = False

    def slices(self, size: int) -> Iterator[list[ChunkHandle]]:
        """Yield the current handles in batches. The collection may be modified between batches."""
        handles = iter(list(self._found))
        while piece := list(islice(handles, size)):
            yield piece

    def space(self, is_claimed: Callable[[ChunkHandle], bool]) -> tuple[int, int]:
        """Return the number of uncommitted chunks that servers hold, and the total size of their replicas."""
        rest = [found for handle, found in self._found.items() if found[1] and not is_claimed(handle)]
        return len(rest), sum(length * len(servers) for length, servers in rest)
