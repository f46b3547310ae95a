"""Choose the homes of a new erasure group, so that few of its data members must be copied. Pure.

The *home* of a member is the server that keeps its only replica. The homes of a group differ, and a failure domain may
have only a limited number of them. They are taken from one *copyset* if possible, which is one of a few fixed sets of
servers (dfs.master.healing.copysets), and otherwise from all servers. A data member stays on one of its replicas if the
limits allow that.
"""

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
FREED_SHARE_MIN: Final = 0.75  # a full server takes a chunk only if the job frees this share of its length there

_Homes = list[ServerId | None]  # by member; None for one that has no home yet


class Placement:
    """Places the groups of one *job*, which one command commits, and accounts for the space that it uses and frees.

    Each disk keeps a *reserve* free. A server's `room` is the largest replica that it can take without the reserve, and
    a server is *full* if that is too little. Its `free` space, on all disks, only ranks the servers.

    Erasure coding must work on a full cluster, so a job may write into the reserve. It does so only on a server where
    it frees about as much, so that the reserve is not used up.
    """

    def __init__(
        self,
        servers: Iterable[ServerSnapshot],
        domain_sizes: Sequence[int],
        involved: Iterable[ChunkView],
        rand: Callable[[], float],
        staying: Iterable[ServerSnapshot] = (),
        awaiting_space: Container[ServerId] = (),
    ) -> None:
        """Prepare to place groups on `servers`, those that can be homes now.

        - `domain_sizes`: the number of servers in each failure domain.
        - `involved`: the job's data chunks, and the members of the groups that it replaces.
        - `staying`: the servers that are to remain in the cluster, even if they are down. They form the copysets.
        - `awaiting_space`: servers that will soon delete surplus replicas. The job waits for that space, so they take
          no chunk while they are full, whatever the job frees there.
        """
        self._servers = {server.server_id: server for server in servers}
        self._domain_sizes = domain_sizes
        self._rand = rand
        self._staying = tuple([(server.server_id, server.domain) for server in staying])
        self._awaiting_space = awaiting_space
        self._written = Counter[ServerId]()  # the bytes of new replicas
        # The net bytes that the job frees. All involved replicas count as deleted; `_account` subtracts the homes.
        self._freed = Counter[ServerId]()
        for chunk in involved:
            for server_id in chunk.servers:
                self._freed[server_id] += chunk.length

    def may_use_reserve(self, server_id: ServerId) -> bool:
        """Return whether the job may write into a server's reserve. Call this after all groups are placed."""
        was_placed_in_reserve = self._room_left(server_id) < 0  # `_choose_new_home` has allowed that
        ends_no_fuller = self._freed[server_id] >= 0
        return was_placed_in_reserve or ends_no_fuller

    def homes(
        self, code: Code, data: Sequence[ChunkView], barred: Sequence[Container[ServerId]]
    ) -> tuple[ServerId, ...] | None:
        """Return the homes of the data and parity members, or None.

        `data[i]` is not copied to any of `barred[i]`, the servers that are about to delete a replica of it.
        """
        domain_max = domain_limit(self._domain_sizes, code.parity_count, width=len(data) + code.parity_count)
        parity_length = max([chunk.length for chunk in data])
        lengths = [chunk.length for chunk in data] + [parity_length] * code.parity_count
        choices: list[Collection[ServerId]] = [*self._best_copysets(code, data, parity_length), self._servers]
        for server_ids in choices:
            homes = self._homes_among(server_ids, data, lengths, barred=barred, domain_max=domain_max)
            if homes is not None:
                self._account(homes, data, lengths)
                return homes
        return None

    def _room_left(self, server_id: ServerId) -> int:
        return self._servers[server_id].room - self._written[server_id]

    def _account(self, homes: Sequence[ServerId], data: Sequence[ChunkView], lengths: Sequence[int]) -> None:
        for index, (home, length) in enumerate(zip(homes, lengths, strict=True)):
            has_replica = index < len(data) and home in data[index].servers
            if not has_replica:
                self._written[home] += length
            self._freed[home] -= length

    # --- copysets

    def _best_copysets(self, code: Code, data: Sequence[ChunkView], length: int) -> list[list[ServerId]]:
        """Return the copysets that already hold the most data members. Those with more free space tend to be first."""

        def held_count(copyset: frozenset[ServerId]) -> int:
            return sum([not copyset.isdisjoint(chunk.servers) for chunk in data])

        def weighted_free(copyset: frozenset[ServerId]) -> float:
            return min([self._servers[server_id].free for server_id in copyset]) * self._rand()

        candidates = self._copysets_with_room(code, length)
        counts = [held_count(copyset) for copyset in candidates]
        highest = max(counts, default=0)
        best = [copyset for copyset, count in zip(candidates, counts, strict=True) if count == highest]
        best.sort(key=weighted_free, reverse=True)
        return [sorted(copyset) for copyset in best[:SETS_TRIED_MAX]]

    def _copysets_with_room(self, code: Code, length: int) -> list[frozenset[ServerId]]:
        """Return the copysets in which each server can take `length` bytes.

        If the cluster's usual copysets include none, form others from only the servers that can.
        """
        domain_max = domain_limit(self._domain_sizes, code.parity_count, code.width)
        with_room = {server_id for server_id in self._servers if self._room_left(server_id) >= length}
        usual = [copyset for copyset in copysets(self._staying, code.width, domain_max) if copyset <= with_room]
        if usual:
            return usual
        staying_with_room = [(server_id, domain) for server_id, domain in self._staying if server_id in with_room]
        return copysets(tuple(staying_with_room), code.width, domain_max)

    # --- the homes within one set of servers

    def _homes_among(
        self,
        server_ids: Collection[ServerId],
        data: Sequence[ChunkView],
        lengths: Sequence[int],
        *,
        barred: Sequence[Container[ServerId]],
        domain_max: int,
    ) -> tuple[ServerId, ...] | None:
        """Leave as many data members in place as possible, and then choose a server for each other member."""
        homes = self._homes_in_place(server_ids, data, domain_max)
        homes += [None] * (len(lengths) - len(data))
        for index, length in enumerate(lengths):
            if homes[index] is not None:
                continue
            allowed = [server_id for server_id in server_ids if self._fits(server_id, homes, domain_max)]
            if index < len(data):
                allowed = [server_id for server_id in allowed if server_id not in barred[index]]
            homes[index] = self._choose_new_home(allowed, homes, length)
            if homes[index] is None:
                return None
        return tuple(filter(None, homes))  # every member has a home now; this only narrows the type

    def _homes_in_place(self, server_ids: Container[ServerId], data: Sequence[ChunkView], domain_max: int) -> _Homes:
        """Return homes for as many chunks as possible among the servers that already have their replicas."""
        holders = [self._ranked_holders(chunk, server_ids) for chunk in data]

        def completions(homes: _Homes) -> Iterator[_Homes]:
            """Given the homes of the first chunks, yield the ways to assign the others, depth first."""
            if len(homes) == len(data):
                yield homes
                return
            fitting = [server_id for server_id in holders[len(homes)] if self._fits(server_id, homes, domain_max)]
            for server_id in fitting:
                yield from completions([*homes, server_id])
            if not fitting:
                yield from completions([*homes, None])

        best: _Homes = [None] * len(data)
        for homes in islice(completions([]), TRIES_MAX):
            if homes.count(None) < best.count(None):
                best = homes
            if None not in best:
                break
        return best

    def _ranked_holders(self, chunk: ChunkView, server_ids: Container[ServerId]) -> list[ServerId]:
        """Return those of some servers that have a chunk. Its old home is first; emptier ones tend to be next."""

        def rank(server_id: ServerId) -> tuple[bool, float, ServerId]:
            weighted_free = (self._servers[server_id].free + 1) * self._rand()
            return server_id != chunk.home, -weighted_free, server_id

        return sorted([server_id for server_id in chunk.servers if server_id in server_ids], key=rank)

    def _fits(self, server_id: ServerId, homes: _Homes, domain_max: int) -> bool:
        """Return whether a server is not yet a home of the group, and its failure domain can have another."""
        if server_id in homes:
            return False
        used_domains = [self._servers[home].domain for home in homes if home is not None]
        return used_domains.count(self._servers[server_id].domain) < domain_max

    def _choose_new_home(self, allowed: Sequence[ServerId], homes: _Homes, length: int) -> ServerId | None:
        """Return a server with room for a new replica, or else the full one on which the job frees the most."""
        candidates = [  # the bytes that this job has already assigned to a server reduce its room
            self._servers[server_id].candidate(promised=self._written[server_id], load=0) for server_id in allowed
        ]
        taken = Occupancy(self._servers[home] for home in homes if home is not None)
        chosen = choose_server(candidates, taken, length, self._rand)
        if chosen is not None:
            return chosen
        freeing = [
            server_id
            for server_id in allowed
            if self._freed[server_id] >= FREED_SHARE_MIN * length and server_id not in self._awaiting_space
        ]
        return max(freeing, key=lambda server_id: self._freed[server_id], default=None)
