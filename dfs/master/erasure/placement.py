"""Choose the homes of a new erasure group among a copyset, so that few data members are copied. Pure."""

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from dfs.master.healing.copysets import copysets
from dfs.master.healing.placement import choose_server
from dfs.master.healing.server_set import ServerSnapshot
from dfs.master.state.views import ChunkView
from dfs.rules.erasure import Code
from dfs.rules.ids import ServerId
from dfs.rules.protection import Occupancy, domain_limit

TRIES_MAX: Final = 200  # assignments of data members to their replicas; the first nearly always fits
SETS_TRIED_MAX: Final = 8  # copysets, before any servers are used
FREED_SHARE_MIN: Final = 0.75  # of a chunk that is written into a disk reserve, which the job must free on that server


class Placement:
    """Places the groups of one job on `servers`. `involved` are its data chunks and the members of replaced groups.

    A full server takes a chunk only if the job frees about as much there, so that its disk reserve is not used up.
    The servers in `waiting` do not even then. The copysets are made of `staying`, which includes those that are down.
    """

    def __init__(
        self,
        servers: Iterable[ServerSnapshot],
        domain_sizes: Sequence[int],
        involved: Iterable[ChunkView],
        rand: Callable[[], float],
        staying: Iterable[ServerSnapshot] = (),
        waiting: Container[ServerId] = (),
    ) -> None:
        self._staying, self._waiting = tuple([(it.server_id, it.domain) for it in staying]), waiting
        self._servers = {server.server_id: server for server in servers}
        self._domain_sizes, self._rand = domain_sizes, rand
        self._written, self._freed = Counter[ServerId](), Counter[ServerId]()
        for chunk in involved:
            self._freed.update(dict.fromkeys(chunk.servers, chunk.length))

    def may_use_reserve(self, server_id: ServerId) -> bool:
        """Whether the job has overfilled a server, or leaves it no fuller than it is."""
        return self._written[server_id] > self._servers[server_id].room or self._freed[server_id] >= 0

    def homes(
        self, code: Code, data: Sequence[ChunkView], barred: Sequence[Container[ServerId]]
    ) -> tuple[ServerId, ...] | None:
        """Return the homes of the data and parity members, or None. No data member is copied to one of its `barred`."""
        domain_max = domain_limit(self._domain_sizes, code.parity_count, len(data) + code.parity_count)
        lengths = [chunk.length for chunk in data]
        lengths += [max(lengths)] * code.parity_count
        for servers in (*self._copysets(code, data, max(lengths)), self._servers):
            if (homes := self._among(servers, data, lengths, barred, domain_max)) is not None:
                for index, (home, length) in enumerate(zip(homes, lengths, strict=True)):
                    self._written[home] += 0 if index < len(data) and home in data[index].servers else length
                    self._freed[home] -= length
                return homes
        return None

    def _copysets(self, code: Code, data: Sequence[ChunkView], length: int) -> list[list[ServerId]]:
        """Return the best sets of usable servers: those that have most of the data, and then those with more room."""
        domain_max = domain_limit(self._domain_sizes, code.parity_count, code.width)
        roomy = {server_id for server_id, it in self._servers.items() if it.room - self._written[server_id] >= length}
        for servers in (self._staying, tuple([it for it in self._staying if it[0] in roomy])):
            if found := [it for it in copysets(servers, code.width, domain_max) if it <= roomy]:
                break
        held = [sum([not it.isdisjoint(chunk.servers) for chunk in data]) for it in found]
        most = max(held, default=0)
        best = [it for it, count in zip(found, held, strict=True) if count == most]
        best.sort(key=lambda servers: -min([self._servers[it].free for it in servers]) * self._rand())
        return list(map(sorted, best[:SETS_TRIED_MAX]))

    def _among(
        self,
        servers: Collection[ServerId],
        data: Sequence[ChunkView],
        lengths: Sequence[int],
        barred: Sequence[Container[ServerId]],
        domain_max: int,
    ) -> tuple[ServerId, ...] | None:
        homes: list[ServerId | None] = [
            *self._in_place(servers, data, domain_max),
            *[None] * (len(lengths) - len(data)),
        ]
        for index, length in enumerate(lengths):
            if homes[index] is None:
                free = [it for it in servers if self._fits(it, homes, domain_max)]
                allowed = [it for it in free if index >= len(data) or it not in barred[index]]
                if (home := self._target(allowed, homes, length)) is None:
                    return None
                homes[index] = home
        return tuple(filter(None, homes))

    def _in_place(
        self, among: Container[ServerId], data: Sequence[ChunkView], domain_max: int
    ) -> list[ServerId | None]:
        """Return a replica for as many chunks as possible: the present home, or else one on an emptier server."""
        holders = []
        for chunk in data:
            servers = [self._servers[it] for it in chunk.servers if it in among]
            ranked = [(it.server_id != chunk.home, -(it.free + 1) * self._rand(), it.server_id) for it in servers]
            holders.append([server_id for _, _, server_id in sorted(ranked)])

        def assignments(homes: list[ServerId | None]) -> Iterator[list[ServerId | None]]:
            if len(homes) == len(data):
                yield homes
                return
            fitting: list[ServerId | None] = [it for it in holders[len(homes)] if self._fits(it, homes, domain_max)]
            for home in fitting or [None]:
                yield from assignments([*homes, home])

        best: list[ServerId | None] = [None] * len(data)
        for homes in islice(assignments([]), TRIES_MAX):
            best = min(best, homes, key=lambda it: it.count(None))
            if None not in best:
                break
        return best

    def _domains(self, homes: Iterable[ServerId | None]) -> list[str]:
        return [self._servers[home].domain for home in homes if home is not None]

    def _fits(self, server_id: ServerId, homes: Sequence[ServerId | None], domain_max: int) -> bool:
        return server_id not in homes and self._domains(homes).count(self._servers[server_id].domain) < domain_max

    def _target(self, allowed: Sequence[ServerId], homes: Sequence[ServerId | None], length: int) -> ServerId | None:
        servers = map(self._servers.__getitem__, allowed)
        candidates = [it.candidate(self._written[it.server_id], 0) for it in servers]
        taken = Occupancy(self._servers[home] for home in homes if home is not None)
        if (chosen := choose_server(candidates, taken, length, self._rand)) is not None:
            return chosen
        freeing = [it for it in allowed if self._freed[it] >= FREED_SHARE_MIN * length and it not in self._waiting]
        return max(freeing, key=lambda it: self._freed[it], default=None)
