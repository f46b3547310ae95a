"""Decide what chunks need: another replica, one replica fewer, a second failure domain, a balancing move, or nothing.

The chunk map counts chunks per replica set (same servers, same replication factor), so assessing the cluster takes one
step per set, whether it has one chunk or a million. Individual chunks are looked up afterwards, and only if any need
work.
"""

import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.state.content.chunkmap import ReplicaSet
from dfs.rules.ids import ServerId
from dfs.rules.protection import Occupancy, promised_losses, replica_losses

MANY = 2  # chunks with at least this many live replicas share the last slot of `Survey.waiting`


class Work(enum.IntEnum):
    """The kinds of healing work, in order of priority."""

    COPY = 0
    TRIM = 1
    SPREAD = 2  # all replicas are in one domain, although another domain has room
    MOVE = 3  # balancing moves a replica from a full server to an emptier one


class Bucket(NamedTuple):
    """The key of a queue of chunks that need the same healing work with the same priority. Lower keys go first.

    For re-replication, `rank` is (live replicas, 0 if at risk else 1). `source` and `target` are the servers of a
    balancing move.
    """

    work: Work
    rank: tuple[int, int] = (0, 0)
    source: ServerId = ServerId(b"")
    target: ServerId = ServerId(b"")


@dataclass(frozen=True, slots=True)
class Assessment:
    """The replication health of chunks that have the same servers and replication factor.

    `missing_count` is the number of new replicas that each chunk needs now.
    """

    live: tuple[ServerSnapshot, ...]  # readable replicas
    kept: tuple[ServerSnapshot, ...]  # the live replicas that count toward the goal
    missing_count: int = 0
    surplus: int = 0  # kept and confirmed replicas above the goal
    is_deferred: bool = False  # repair is postponed because an AWAITED or EXCUSED server may return
    is_urgent: bool = False  # one more failure would lose the chunk
    is_at_risk: bool = False  # the live replicas are all in one domain, or one is on a slow or late server
    is_crowded: bool = False  # all in one domain, although another domain has room


def assess(servers: Sequence[ServerId], goal: int, server_set: ServerSet) -> Assessment:
    """Assess the replication health of chunks that have replicas on `servers`."""
    members = server_set.members_of(servers)
    live = tuple(member for member in members if member.availability.is_live)
    kept = tuple(member for member in live if member.availability is Availability.PRESENT)
    awaited = sum(member.availability is Availability.AWAITED for member in members)
    excused = sum(member.availability is Availability.EXCUSED for member in members)
    is_alone = len(live) == 1 and goal > 1
    short = goal - len(kept)
    missing_count = max(0, short - excused - (0 if is_alone else awaited))
    if not live:
        gone = max(0, short - excused - awaited)
        return Assessment(live, kept, missing_count=gone, is_deferred=not gone)
    confirmed = sum(member.is_confirmed for member in kept)
    domains = {member.domain for member in kept}
    is_whole = short <= 0
    return Assessment(
        live,
        kept,
        missing_count=missing_count,
        surplus=max(0, confirmed - goal),
        is_deferred=short > 0 and missing_count == 0,
        is_urgent=missing_count > 0 and is_alone,
        is_at_risk=len({member.domain for member in live}) == 1 or not all(member.is_responsive for member in live),
        is_crowded=is_whole and goal > 1 and len(domains) == 1 and not server_set.domains_with_room <= domains,
    )


def removable_replicas(assessment: Assessment) -> list[ServerSnapshot]:
    """Return the replicas of which any one can be removed without costing the chunk its promised protection."""
    confirmed = [member for member in assessment.kept if member.is_confirmed]
    left = len(confirmed) - assessment.surplus
    needed = promised_losses(left, 0, len({it.domain for it in confirmed}))
    others = ([it for it in confirmed if it is not member] for member in confirmed)
    return [member for member, rest in zip(confirmed, others, strict=True) if replica_losses(rest).covers(needed)]


def choose_surplus_replica(
    assessment: Assessment, fills: Mapping[ServerId, float], wanted: ServerId | None
) -> ServerSnapshot | None:
    """Choose the replica to remove from an over-replicated chunk, or None if the chunk has no surplus.

    Prefer an unreachable server, then a domain that has several replicas, then the server `wanted`, then a machine
    or disk that has several, then the fullest.
    """
    if not assessment.surplus:
        return None
    taken = Occupancy(member for member in assessment.kept if member.is_confirmed)
    spare = removable_replicas(assessment)
    unreachable = [member for member in spare if not member.is_reachable]
    crowded = unreachable or [member for member in spare if taken.domains[member.domain] > 1] or spare
    return max(
        crowded, key=lambda it: (it.server_id == wanted, taken.beside(it)[1:], fills.get(it.server_id, 0.0), it.name)
    )


def may_move(
    servers: Sequence[ServerId], source: ServerSnapshot, target: ServerSnapshot, server_set: ServerSet
) -> bool:
    """Return whether a replica can move from `source` to `target` without reducing the number of domains."""
    if target.server_id in servers:
        return False
    others = [member for member in server_set.members_of(servers) if member.server_id != source.server_id]
    kept = {it.domain for it in others if it.availability is Availability.PRESENT}  # as the trim counts them
    return source.domain in (target.domain, *kept) or all(member.domain != target.domain for member in others)


@dataclass(slots=True)
class Survey:
    """Cluster-wide totals of replication health, accumulated by calling `take` for each replica set.

    `flows` maps each server that balancing moves data from to the servers that receive it.
    """

    server_set: ServerSet
    flows: Mapping[ServerId, Sequence[ServerId]] = field(default_factory=dict)
    waiting: list[int] = field(default_factory=lambda: [0] * (MANY + 1))
    waiting_size: int = 0
    single_size: int = 0  # bytes to copy until no chunk is down to one live replica
    deferred_count: int = 0
    blocked_count: int = 0
    surplus_count: int = 0
    misplaced_count: int = 0
    chunk_count: int = 0
    is_repairing_groups: bool = False
    stored: Counter[ServerId] = field(default_factory=Counter)  # bytes of registered replicas
    left: dict[ServerId, list[int]] = field(default_factory=dict)  # leaving server -> [chunks, bytes] that need it
    counts: Counter[Bucket] = field(default_factory=Counter)  # number of chunks per bucket
    wanted: dict[tuple[tuple[ServerId, ...], int], Bucket] = field(default_factory=dict)
    _quiet_domains: dict[ServerId, str] = field(init=False)  # of the present servers that balancing takes nothing from

    def __post_init__(self) -> None:
        present = (server for server in self.server_set if server.availability is Availability.PRESENT)
        self._quiet_domains = {it.server_id: it.domain for it in present if it.server_id not in self.flows}

    @property
    def is_repairing(self) -> bool:
        """Whether any chunk needs a repair copy that some server could accept."""
        return self.is_repairing_groups or any(bucket.work is Work.COPY for bucket in self.counts)

    def count_left(self, server_id: ServerId, count: int, size: int) -> None:
        """Record chunks that still need a server that is leaving."""
        left = self.left.setdefault(server_id, [0, 0])
        left[0] += count
        left[1] += size

    def plus(self, groups: Survey) -> Survey:
        """Return these totals with those of the erasure groups, whose work is queued elsewhere."""
        return replace(
            self,
            waiting=[own + added for own, added in zip(self.waiting, groups.waiting, strict=True)],
            waiting_size=self.waiting_size + groups.waiting_size,
            single_size=self.single_size + groups.single_size,
            deferred_count=self.deferred_count + groups.deferred_count,
            blocked_count=self.blocked_count + groups.blocked_count,
            surplus_count=self.surplus_count + groups.surplus_count,
            misplaced_count=self.misplaced_count + groups.misplaced_count,
            is_repairing_groups=groups.is_repairing_groups,
        )

    def take(self, row: ReplicaSet) -> None:
        """Add to the totals a group of chunks that have the same servers and replication factor."""
        self.chunk_count += row.count
        for server_id in row.servers:
            self.stored[server_id] += row.size
        if len(row.servers) == row.goal:  # fast path: in a large cluster, nearly every chunk is a set of its own
            domains = set(map(self._quiet_domains.get, row.servers))
            if None not in domains and (
                len(domains) > 1 or row.goal == 1 or self.server_set.domains_with_room <= domains
            ):
                return
        assessment = assess(row.servers, row.goal, self.server_set)
        if len(assessment.kept) < min(row.goal, self.server_set.staying_count):
            for member in self.server_set.members_of(row.servers):
                if not member.is_staying:
                    self.count_left(member.server_id, row.count, row.size)
        bucket = self._bucket(row, assessment)
        if bucket is not None:
            self.wanted[row.servers, row.goal] = bucket
            self.counts[bucket] += row.count

    def _bucket(self, row: ReplicaSet, assessment: Assessment) -> Bucket | None:
        """Count a replica set's chunks by health; return the work queue for them, or None if nothing can be done."""
        if assessment.is_deferred:
            self.deferred_count += row.count
        if assessment.missing_count:
            return self._short(row, assessment)
        if assessment.surplus:
            self.surplus_count += row.count
            return Bucket(Work.TRIM) if self.server_set.is_complete else None
        if not self.server_set.is_complete:
            return None
        if assessment.is_crowded:
            self.misplaced_count += row.count
            domains = {member.domain for member in assessment.kept}
            if any(server.domain not in domains for server in self.server_set.eligible_servers):
                return Bucket(Work.SPREAD)
        return self._move(row, assessment) if self.flows and not assessment.is_deferred else None

    def _short(self, row: ReplicaSet, assessment: Assessment) -> Bucket | None:
        live = len(assessment.live)
        self.waiting[min(live, MANY)] += row.count
        if not live:
            return None
        self.waiting_size += row.size * assessment.missing_count
        self.single_size += row.size if assessment.is_urgent else 0
        rooms = (it.room for it in self.server_set.eligible_servers if it.server_id not in row.servers)
        if not any(room * row.count >= row.size for room in rooms):  # no server has room for a chunk of average size
            self.blocked_count += row.count
            if all(server.server_id in row.servers for server in self.server_set.eligible_servers):
                return None
        return Bucket(Work.COPY, (live, 0 if assessment.is_at_risk else 1))

    def _move(self, row: ReplicaSet, assessment: Assessment) -> Bucket | None:
        for source in assessment.kept:
            for target_id in self.flows.get(source.server_id, ()):
                target = self.server_set.get(target_id)
                if target is not None and may_move(row.servers, source, target, self.server_set):
                    return Bucket(Work.MOVE, source=source.server_id, target=target_id)
        return None
