"""Choose the source and target of each copy for re-replication, spreading over failure domains, and balancing.

This follows GFS (SOSP 2003, section 4.3), with two differences. Only one copy per chunk is scheduled at a time, because
the chunk is less urgent once that copy finishes. The target enforces its own rate limit. The module is pure; randomness
is an argument.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from dfs.master.healing.placement import choose_server
from dfs.master.healing.server_set import ServerSet, ServerSnapshot
from dfs.master.healing.survey import Assessment, Work, assess, may_move
from dfs.master.state.views import ChunkView
from dfs.net.messages import COPIES_WAITING_MAX
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import Occupancy

SOURCE_COPIES_MAX = 2 * COPIES_WAITING_MAX  # outstanding copies per source server
CLUSTER_COPIES_MAX = 4096  # outstanding copies in the cluster; bounds the leader's memory use
TARGET_SIZE_MAX = 1 << 30  # outstanding bytes per disk of a target, so that urgent copies find a short queue
LOW_PRIORITY_COPIES_MIN = 8  # outstanding balancing and spreading copies per disk of a target, regardless of size
LOW_PRIORITY_COPIES_MAX = 256  # upper limit on their number, however small they are
LOW_PRIORITY_SIZE_MAX = 64 << 20  # their bytes per disk beyond that minimum: a few seconds at `balance_rate`


@dataclass(frozen=True, slots=True)
class CopyCandidate:
    """A chunk that needs a new replica.

    `source` and `target` are set for a balancing move. `avoid_*` lists servers to avoid, such as those on which an
    earlier attempt failed.
    """

    handle: ChunkHandle
    chunk: ChunkView
    work: Work
    source: ServerId | None = None
    target: ServerId | None = None
    avoid_targets: Collection[ServerId] = ()
    avoid_sources: Collection[ServerId] = ()


@dataclass(frozen=True, slots=True)
class CopyPlan:
    """A plan for `target` to fetch a chunk from one of `sources`, which are in order of preference."""

    handle: ChunkHandle
    chunk: ChunkView
    work: Work
    target: ServerId
    sources: tuple[ServerId, ...]
    is_urgent: bool
    move_source: ServerId | None = None  # for a move, the server whose replica is removed afterwards


@dataclass(slots=True)
class CopyLoad:
    """The outstanding copy work per server. Each new plan is added to it."""

    incoming: Counter[ServerId] = field(default_factory=Counter)
    incoming_size: Counter[ServerId] = field(default_factory=Counter)
    outgoing: Counter[ServerId] = field(default_factory=Counter)
    total: int = 0

    def add(self, target: ServerId, source: ServerId, size: int) -> None:
        self.total += 1
        self.incoming[target] += 1
        self.incoming_size[target] += size
        self.outgoing[source] += 1


def plan_repairs(
    candidates: Iterable[CopyCandidate], server_set: ServerSet, load: CopyLoad, rand: Callable[[], float]
) -> tuple[list[CopyPlan], list[CopyCandidate]]:
    """Return the replica copies to start now, and the chunks that must wait for a server with spare capacity.

    Candidates that no longer need a copy are in neither list.
    `rand` returns random numbers in [0, 1). The new plans are added to `load`.
    """
    plans: list[CopyPlan] = []
    waiting: list[CopyCandidate] = []
    for candidate in candidates:
        if load.total >= CLUSTER_COPIES_MAX:
            waiting.append(candidate)
            continue
        assessment = assess(candidate.chunk.servers, candidate.chunk.goal, server_set)
        if not assessment.live or not _is_needed(candidate, assessment, server_set):
            continue
        sources = _sources(assessment.live, candidate, load)
        target = _target(candidate, assessment, server_set, load, rand) if sources else None
        if target is None:
            waiting.append(candidate)
            continue
        load.add(target.server_id, sources[0].server_id, candidate.chunk.length)
        plans.append(
            CopyPlan(
                candidate.handle,
                candidate.chunk,
                candidate.work,
                target.server_id,
                tuple(source.server_id for source in sources),
                assessment.is_urgent,
                candidate.source,
            )
        )
    return plans, waiting


def _is_needed(candidate: CopyCandidate, assessment: Assessment, server_set: ServerSet) -> bool:
    """Return whether the chunk still needs the replica copy or move for which it was queued."""
    if candidate.work is Work.COPY:
        return assessment.missing_count > 0
    if assessment.missing_count or assessment.surplus or assessment.is_deferred:
        return False
    if candidate.work is Work.SPREAD:
        return assessment.is_crowded
    source = None if candidate.source is None else server_set.get(candidate.source)
    target = None if candidate.target is None else server_set.get(candidate.target)
    return (
        source is not None
        and target is not None
        and any(member.server_id == source.server_id for member in assessment.kept)
        and may_move(candidate.chunk.servers, source, target, server_set)
    )


def _sources(live: Iterable[ServerSnapshot], candidate: CopyCandidate, load: CopyLoad) -> list[ServerSnapshot]:
    """Return the possible source servers: responsive ones first, then those with the fewest outgoing copies."""
    free = [member for member in live if load.outgoing[member.server_id] < SOURCE_COPIES_MAX]
    return sorted(
        free,
        key=lambda member: (
            member.server_id in candidate.avoid_sources,
            not member.is_responsive,
            load.outgoing[member.server_id],
            member.load,
        ),
    )


def _target(
    candidate: CopyCandidate, assessment: Assessment, server_set: ServerSet, load: CopyLoad, rand: Callable[[], float]
) -> ServerSnapshot | None:
    """Choose a target server that lacks the chunk, preferably in a domain that lacks it too."""
    chunk, taken = candidate.chunk, Occupancy(assessment.kept)
    domains = taken.domains
    servers = [
        server
        for server in _considered(candidate, len(domains) + 1, server_set, rand)
        if server.server_id not in chunk.servers and not (candidate.work is Work.SPREAD and server.domain in domains)
    ]
    return choose_target(candidate, servers, taken, load, rand, is_urgent=assessment.is_urgent)


def choose_target(
    candidate: CopyCandidate,
    servers: Iterable[ServerSnapshot],
    taken: Occupancy,
    load: CopyLoad,
    rand: Callable[[], float],
    *,
    is_urgent: bool,
) -> ServerSnapshot | None:
    """Choose one of `servers` that has capacity for a copy, as far as possible from the replicas in `taken`."""
    able = [server for server in servers if _has_capacity(server, candidate, load, is_urgent=is_urgent)]
    fresh = [server for server in able if server.server_id not in candidate.avoid_targets] or able
    responsive = [server for server in fresh if server.is_responsive] or fresh
    slots = [it.candidate(load.incoming_size[it.server_id], load.incoming[it.server_id]) for it in responsive]
    chosen = choose_server(slots, taken, candidate.chunk.length, rand)
    return next((server for server in responsive if server.server_id == chosen), None)


def _considered(
    candidate: CopyCandidate, domain_count: int, server_set: ServerSet, rand: Callable[[], float]
) -> Sequence[ServerSnapshot]:
    """Return the servers to choose a target from. In a large cluster this is a sample that spans `domain_count`."""
    if candidate.target is not None:
        return server_set.members_of((candidate.target,))
    if server_set.eligible_index.is_large:
        return server_set.members_of(server_set.eligible_index.sample(domain_count, rand))
    return server_set.eligible_servers


def _has_capacity(server: ServerSnapshot, candidate: CopyCandidate, load: CopyLoad, *, is_urgent: bool) -> bool:
    count, size = load.incoming[server.server_id], load.incoming_size[server.server_id]
    length, disks = candidate.chunk.length, server.disk_count
    if server.room - size < length:
        return False
    is_low_priority = count < LOW_PRIORITY_COPIES_MIN * disks or (
        count < LOW_PRIORITY_COPIES_MAX and size + length <= LOW_PRIORITY_SIZE_MAX * disks
    )
    if (candidate.work is not Work.COPY and not is_low_priority) or count >= COPIES_WAITING_MAX:
        return False
    return is_urgent or not count or size + length <= TARGET_SIZE_MAX * disks
