"""Plan how many bytes to move between chunk servers to equalize their utilization.

Utilization (`fill`) is a fraction, so servers with larger disks hold more. Garbage is not counted, because it is
deleted anyway.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush

from dfs.rules.ids import ServerId

STEPS_MAX = 1000  # steps per plan; the smallest flow is 1/STEPS_MAX of all stored bytes
THRESHOLD_DEFAULT = 0.1  # tolerated difference in utilization: 10 percentage points


@dataclass(slots=True)
class Filled:
    """The space usage of one server: `stored` is the size of its replicas and `free` its free space, in bytes."""

    server_id: ServerId
    stored: int
    free: int

    @property
    def fill(self) -> float:
        return self._fill_with(0)

    def _fill_with(self, size: int) -> float:
        room = self.stored + self.free
        return (self.stored + size) / room if room > 0 else 1.0

    def stays_above(self, other: Filled, size: int) -> bool:
        """Return whether this server would be at least as full as `other` after moving `size` bytes to it."""
        return self._fill_with(-size) >= other._fill_with(size)

    def give(self, other: Filled, size: int) -> None:
        self.stored, self.free = self.stored - size, self.free + size
        other.stored, other.free = other.stored + size, other.free - size


@dataclass(frozen=True, slots=True)
class Flow:
    """A planned transfer of `size` bytes from `source` to `target`."""

    source: ServerId
    target: ServerId
    size: int


def spread_of(servers: Iterable[Filled]) -> float:
    """Return the difference in utilization between the fullest and the emptiest server."""
    fills = [server.fill for server in servers]
    return max(fills) - min(fills) if fills else 0.0


def plan_balance(servers: Iterable[Filled], threshold: float) -> list[Flow]:
    """Plan transfers, largest first, after which no two servers differ in utilization by more than `threshold`.

    Each step moves data from the fullest server to the emptiest, so no server receives data that it must pass on.
    """
    filled = {server.server_id: replace(server) for server in servers}
    total = sum(server.stored for server in filled.values())
    if len(filled) < 2 or not total:
        return []
    step = -(-total // STEPS_MAX)  # rounded up, so that STEPS_MAX steps could move everything
    down = [(-server.fill, server.server_id) for server in filled.values()]
    up = [(server.fill, server.server_id) for server in filled.values()]
    heapify(down)
    heapify(up)
    sizes: dict[tuple[ServerId, ServerId], int] = {}
    for _ in range(STEPS_MAX):
        full, empty = _top(down, -1, filled), _top(up, 1, filled)
        size = min(step, full.stored)
        if full.fill - empty.fill <= threshold or size <= 0 or not full.stays_above(empty, size):
            break
        full.give(empty, size)
        for server in (full, empty):
            heappush(down, (-server.fill, server.server_id))
            heappush(up, (server.fill, server.server_id))
        sizes[full.server_id, empty.server_id] = sizes.get((full.server_id, empty.server_id), 0) + size
    flows = [Flow(source, target, size) for (source, target), size in sizes.items()]
    return sorted(flows, key=lambda flow: (-flow.size, flow.source, flow.target))


class MoveBudget:
    """Tracks how many bytes may still be moved between each pair of servers in one balancing run.

    Chunks move whole, so a chunk may exceed the bytes left for its pair of servers, but only if the source stays at
    least as full as the target. Otherwise large chunks would move back and forth forever.
    """

    def __init__(self, servers: Iterable[Filled], flows: Iterable[Flow]) -> None:
        self._filled = {server.server_id: replace(server) for server in servers}
        self._left = {(flow.source, flow.target): flow.size for flow in flows}

    def take(self, source: ServerId, target: ServerId, length: int) -> bool:
        """Return whether a chunk may move from `source` to `target`, and charge it to the budget if so."""
        left = self._left.get((source, target), 0)
        if left <= 0 or not self._filled[source].stays_above(self._filled[target], length):
            return False
        self._left[source, target] = left - length
        self._filled[source].give(self._filled[target], length)
        return True


def _top(heap: list[tuple[float, ServerId]], sign: int, filled: Mapping[ServerId, Filled]) -> Filled:
    """Return the server at the top of the heap, discarding entries whose utilization is outdated."""
    while heap[0][0] != sign * filled[heap[0][1]].fill:
        heappop(heap)
    return filled[heap[0][1]]
