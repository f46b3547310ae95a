"""Choose the garbage whose deletion each chunk server should queue. Pure; the current time is an argument."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice

from dfs.master.servers.delete_queue import DeleteOrders
from dfs.master.state.views import GarbageChunk
from dfs.rules.ids import ChunkHandle, ServerId

SCAN_MAX = 10_000  # garbage chunks examined per task run: about 5 ms
WATERMARK_CHUNKS = 2  # a server is under space pressure if it has no room for this many chunks,
WATERMARK_SHARE = 0.1  # or if less than this share of its capacity is free,
WATERMARK_MAX = 16 * 1024**3  # up to this many bytes
GRACE_MIN_MS = 2000  # the shortest grace period under space pressure, which lets short reads finish


@dataclass(frozen=True, slots=True)
class GarbagePlan:
    """The chunks to delete per server, and the position in the garbage list at which the next scan resumes."""

    orders: Mapping[ServerId, list[ChunkHandle]]
    resume_at: int


def shortfall(capacity: int, free: int, room: int, chunk_size: int) -> int:
    """Return the bytes by which a server is below its low watermark. `room` is the free space of its emptiest disk."""
    return max(0, -headroom(capacity, free, room, chunk_size))


def headroom(capacity: int, free: int, room: int, chunk_size: int) -> int:
    """Return the bytes that a server can take before it reaches its low watermark; negative if it is below."""
    return min(free - min(WATERMARK_MAX, int(WATERMARK_SHARE * capacity)), room - WATERMARK_CHUNKS * chunk_size)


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
    is_pinned: Callable[[ChunkHandle, int], bool],
    pressure: Pressure | None = None,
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
