"""Choose the chunk servers for a new chunk or an additional replica. Pure: randomness is an argument.

As in GFS (SOSP 2003, section 4.2), placement prefers servers with free space, limits bursts of creations on one server,
and spreads replicas across failure domains (dfs.rules.protection). Unlike GFS, it uses a continuous weight instead of a
threshold, so that a new, empty server is not flooded. In a large cluster, each chunk chooses among a random sample of
the servers (`DomainIndex`), so that the cost of placement does not grow with their number.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from dfs.rules.ids import ServerId
from dfs.rules.protection import Occupancy

REPLICAS_MIN_AUTOMATIC = 2
SCAN_MAX = 32  # up to this many eligible servers, all of them are candidates for every chunk
FREE_SHARE_MIN = 0.9  # of a drawn server's free space, which a less loaded one needs to take its place
SAMPLE_SIZE = 12  # candidates per chunk in a larger cluster, plus one for each replica


@dataclass(slots=True)
class Candidate:
    """A server that may receive chunks.

    `room` is its free bytes above the reserve as of the last heartbeat. `load` counts chunks being written to it or
    allocated to writers, and `promised` is the size of those that `room` does not reflect yet. If `room` is only that
    of one disk, `other_free` is the free space of the others.
    """

    server_id: ServerId
    domain: str
    room: int
    promised: int = 0
    load: int = 0
    machine: str = ""
    disk: str = ""
    other_free: int = 0
    disk_count: int = 1

    @property
    def free(self) -> int:
        return self.room + self.other_free

    @property
    def disk_load(self) -> float:
        return self.load / self.disk_count

    def weight(self, size: int) -> float:
        """Return the server's share of the chunks: all its free space, reduced by the load on each disk."""
        return max(self.free, size) / (1 + self.disk_load)

    def without_promised(self) -> Candidate:
        """Return a copy whose free space (`room`) excludes the bytes of chunks allocated but not yet written."""
        rest = self.load, self.machine, self.disk, self.other_free, self.disk_count
        return Candidate(self.server_id, self.domain, self.room - self.promised, 0, *rest)


class DomainIndex:
    """The servers that may receive chunks, grouped by domain, for sampling in constant time."""

    def __init__(self, servers: Iterable[tuple[ServerId, str]]) -> None:
        """`servers` yields (server, domain)."""
        self._servers = list(servers)
        domains: dict[str, list[ServerId]] = {}
        for server_id, domain in self._servers:
            domains.setdefault(domain, []).append(server_id)
        self._domains = list(domains.values())

    @property
    def is_large(self) -> bool:
        return len(self._servers) > SCAN_MAX

    def __len__(self) -> int:
        return len(self._servers)

    @property
    def domain_count(self) -> int:
        return len(self._domains)

    def sample(self, replication: int, rand: Callable[[], float]) -> list[ServerId]:
        """Return random servers among which `replication` replicas can be spread over as many domains as among all."""
        drawn = dict(_draw(self._servers, SAMPLE_SIZE + replication, rand))
        found = list(drawn)
        if len(set(drawn.values())) < replication:  # few domains, or a few of them hold most servers
            for domain in _draw(self._domains, replication, rand):
                found += _draw(domain, -(-replication // len(self._domains)) + 1, rand)
        return list(dict.fromkeys(found))


def _draw[ItemT](items: Sequence[ItemT], count: int, rand: Callable[[], float]) -> list[ItemT]:
    """Return up to `count` distinct random items, in O(count) steps (Floyd's algorithm)."""
    chosen: dict[int, None] = {}
    for top in range(max(0, len(items) - count), len(items)):
        index = int(rand() * (top + 1))
        chosen[top if index in chosen else index] = None
    return [items[index] for index in chosen]


def replicas_needed(configured: int, replication: int, server_count: int) -> int:
    """Return how many servers must store a chunk for a write to succeed.

    `configured` is `replicas_min`. If it is 0, two are required in any cluster with at least two servers, so that any
    one machine may fail at any time. `server_count` counts the cluster's servers, whether or not they are running.
    """
    return max(1, min(configured or REPLICAS_MIN_AUTOMATIC, replication, replication if configured else server_count))


def plan_chains(
    candidates: Sequence[Candidate], count: int, replication: int, size: int, rand: Callable[[], float]
) -> list[tuple[ServerId, ...]]:
    """Choose the servers for `count` chunks of `size` bytes: `replication` servers each, or as many as are available.

    `rand` returns random numbers in [0, 1). Servers without room for a chunk are skipped. Space for chunks that are
    allocated but not yet written only affects preference, because most chunks end up smaller than `size`: if all space
    is allocated, actual free space decides.
    """
    slots = [candidate.without_promised() for candidate in candidates if candidate.room >= size]
    chains = []
    for _ in range(count):
        chosen = _choose(slots, replication, size, rand)
        for slot in chosen:
            slot.room -= size
            slot.load += 1
        chains.append(tuple(slot.server_id for slot in _in_chain_order(chosen, rand)))
    return chains


def choose_server(
    candidates: Sequence[Candidate], taken: Occupancy, size: int, rand: Callable[[], float]
) -> ServerId | None:
    """Return the server for one more replica of a chunk of `size` bytes, or None if no server has room.

    `taken` counts the chunk's other replicas.
    """
    slots = [slot for candidate in candidates if (slot := candidate.without_promised()).room >= size]
    return _weighted(_furthest(slots, taken), size, rand).server_id if slots else None


def _furthest(slots: Sequence[Candidate], taken: Occupancy) -> list[Candidate]:
    """Return the servers that fail together with the fewest replicas."""
    counts = list(map(taken.beside, slots))
    least = min(counts)
    return [slot for slot, count in zip(slots, counts, strict=True) if count == least]


def _choose(slots: Sequence[Candidate], replication: int, size: int, rand: Callable[[], float]) -> list[Candidate]:
    pool = list(slots)
    chosen: list[Candidate] = []
    taken = Occupancy()
    while pool and len(chosen) < replication:
        with_room = [slot for slot in pool if slot.room >= size] or pool
        slot = _least_loaded(_furthest(with_room, taken), size, rand)
        chosen.append(slot)
        pool.remove(slot)
        taken.add(slot)
    return chosen


def _least_loaded(slots: Sequence[Candidate], size: int, rand: Callable[[], float]) -> Candidate:
    """Draw a server by weight, and replace it with the least loaded one that has about as much free space, or more.

    A chain is as slow as its busiest server, so a draw alone would leave half of the network idle.
    """
    drawn = _weighted(slots, size, rand)
    better = [it for it in slots if it.disk_load < drawn.disk_load and it.free >= FREE_SHARE_MIN * drawn.free]
    if not better:
        return drawn
    least = min(it.disk_load for it in better)
    return _weighted([it for it in better if it.disk_load == least], size, rand)


def _weighted(slots: Sequence[Candidate], size: int, rand: Callable[[], float]) -> Candidate:
    target = rand() * sum(slot.weight(size) for slot in slots)
    for slot in slots:
        target -= slot.weight(size)
        if target < 0:
            return slot
    return slots[-1]  # rounding


def _in_chain_order(chosen: Sequence[Candidate], rand: Callable[[], float]) -> list[Candidate]:
    """Order a write pipeline: a random server first, and each domain's servers adjacent, so data enters it once."""
    domain_rank = {domain: rand() for domain in dict.fromkeys(slot.domain for slot in chosen)}
    ranked = sorted((domain_rank[slot.domain], rand(), index) for index, slot in enumerate(chosen))
    return [chosen[index] for _, _, index in ranked]
