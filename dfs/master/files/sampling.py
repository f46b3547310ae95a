"""Placement of new chunks in a large cluster, at a cost per chunk that does not depend on the number of servers.

The index of eligible servers is rebuilt once per heartbeat interval. Each sampled server is checked again, so a stale
index never places a chunk on a server that has become ineligible.
"""

from collections.abc import Callable, Collection
from statistics import median_low

from dfs.config import ClusterConfig
from dfs.master.healing.placement import Candidate, DomainIndex, plan_chains
from dfs.master.raft_state import MasterState
from dfs.master.servers.suspects import LINK
from dfs.master.servers.view import ClusterView, ServerView, why_ineligible, working_disk_count
from dfs.rules.ids import ServerId
from dfs.rules.protection import Location
from dfs.runtime.clock import Clock

SAMPLES_MAX = 3  # tried per chunk before the caller examines all servers


class ChainSampler:
    """Chooses replication chains from random samples of the eligible servers."""

    def __init__(
        self, config: ClusterConfig, state: MasterState, view: ClusterView, clock: Clock, rand: Callable[[], float]
    ) -> None:
        self._config, self._state, self._view, self._clock, self._rand = config, state, view, clock, rand
        self._index = DomainIndex(())
        self._built_s: float | None = None

    def index(self) -> DomainIndex:
        """Return the servers that could accept a chunk at most one heartbeat interval ago."""
        now_s = self._clock.monotonic()
        if self._built_s is None or now_s - self._built_s >= self._config.heartbeat_interval_s:
            wall_ms = self._wall_ms()
            found = (self._candidate(server.server_id, now_s, wall_ms) for server in self._state.parts.servers.all())
            self._index = DomainIndex((candidate.server_id, candidate.domain) for candidate in found if candidate)
            self._built_s = now_s
        return self._index

    def chains(self, count: int, replication: int, exclude: Collection[ServerId]) -> list[tuple[ServerId, ...]] | None:
        """Return the chains for `count` chunks, or None if the cluster is small or sampling finds too few servers."""
        index, size = self.index(), self._config.chunk_size
        if not index.is_large:
            return None
        now_s, wall_ms = self._clock.monotonic(), self._wall_ms()
        seen: dict[ServerId, Candidate | None] = dict.fromkeys(exclude)  # accounts for the earlier chunks of this call
        chains = []
        for _ in range(count):
            sample: dict[ServerId, Candidate] = {}
            for _ in range(SAMPLES_MAX):
                for server_id in index.sample(replication, self._rand):
                    if server_id not in seen:
                        seen[server_id] = self._candidate(server_id, now_s, wall_ms)
                    if (candidate := seen[server_id]) is not None:
                        sample[server_id] = candidate
                sample = {it.server_id: it for it in fast_enough([*sample.values()], self._view)}
                domains = {candidate.domain for candidate in sample.values()}
                if len(sample) >= replication and len(domains) >= min(replication, index.domain_count):
                    break
            else:
                return None
            (chain,) = plan_chains(list(sample.values()), 1, replication, size, self._rand)
            for server_id in chain:
                sample[server_id].promised += size
                sample[server_id].load += 1
            chains.append(chain)
        return chains

    def _wall_ms(self) -> int:
        return self._state.parts.clock_at(self._clock.wall_ms())

    def _candidate(self, server_id: ServerId, now_s: float, wall_ms: int) -> Candidate | None:
        """Return a server as a candidate, or None if it is failing or cannot accept a chunk."""
        server, seen = self._state.parts.servers.get(server_id), self._view.get(server_id)
        if server is None or seen is None or self._view.is_failing(server_id):
            return None
        if why_ineligible(server, self._view, now_s, wall_ms, self._config.chunk_size):
            return None
        return candidate_of(seen, self._state.parts.servers.layout[server_id])


def fast_enough(candidates: list[Candidate], view: ClusterView) -> list[Candidate]:
    """Drop the servers that limp. One with a slow link stays if the others are so busy that it is no slower."""
    limping = view.verdict.limping
    if not limping:
        return candidates
    usual_load = 1 + median_low([it.load for it in candidates if it.server_id not in limping] or [0])
    return [
        it
        for it in candidates
        if (limp := limping.get(it.server_id)) is None
        or (limp.cause == LINK and (it.load + 1) * limp.factor <= usual_load)
    ]


def candidate_of(seen: ServerView, location: Location) -> Candidate:
    """Return an eligible server as a candidate for new chunks."""
    space = seen.free, seen.promised_size, seen.active_streams + seen.promised_count
    return Candidate(
        seen.server_id, location.domain, *space, location.machine, location.disk, disk_count=working_disk_count(seen)
    )
