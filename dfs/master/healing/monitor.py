"""The leader's summary of replication health, and the backlog of chunks to copy, move or remove a replica of.

The chunk map counts the chunks of each replica set (same servers, same replication factor), which shows how many need
each kind of work. The map itself is scanned only if those counts exceed what the backlog holds, so checking a healthy
cluster costs one step per replica set and nothing per chunk.

The backlog cannot be a replicated table, because it depends on the liveness of the servers, which is not replicated.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice

from dfs.master.deletion.assessor import TrustAssessor
from dfs.master.deletion.garbage import GRACE_MIN_MS, shortened_grace_ms, shortfall
from dfs.master.healing.balance import THRESHOLD_DEFAULT, Filled
from dfs.master.healing.group_survey import GroupSurvey
from dfs.master.healing.orders import Healing
from dfs.master.healing.reports import Reports
from dfs.master.healing.server_set import Availability, ServerSet, make_server_set
from dfs.master.healing.survey import Bucket, Survey, Work
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, room_of
from dfs.master.state.commands import BALANCE_ASKED, BALANCE_STOPPED
from dfs.master.state.content.chunkmap import Tally
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.log import get_logger

BUCKET_MAX = 20_000  # chunks kept per bucket; the next scan finds the rest
MOVES_MAX = 500  # the same limit for the bucket of one balancing flow
LOW_WATER = 200  # rescan when a bucket has fewer chunks left and the counts show more
KNOWN_PER_PIECE = 4_000  # backlog chunks rechecked between two yields to the event loop
PAUSE_FACTOR = 8  # after a survey or scan, wait this multiple of its duration before the next

log = get_logger(__name__)


class ReplicationMonitor:
    """Tracks replication health and the backlog of chunks to heal. Call `reset` when leadership begins or ends."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        reports: Reports,
        healing: Healing,
        trust: TrustAssessor,
        leadership: Leadership,
    ) -> None:
        self._state, self._view, self._reports = state, view, reports
        self.healing, self.config, self.clock = healing, leadership.config, leadership.clock
        self.trust = trust
        self.reset()

    def reset(self) -> None:
        self.survey: Survey | None = None  # of all chunks
        self._replicated: Survey | None = None  # the same without the totals of `groups`
        self.groups: GroupSurvey | None = None  # None before this leader's first survey
        self.flows: Mapping[ServerId, Sequence[ServerId]] = {}
        self._backlog: dict[Bucket, dict[ChunkHandle, None]] = {}
        self._untried: Counter[Bucket] = Counter()  # chunks not tried since the last scan; they are first in line
        self._not_before_s = 0.0
        self._scan_not_before_s = 0.0
        self._next_piece = 0  # the chunk map batch at which the next scan starts

    def server_set(self) -> ServerSet:
        now_s, wall_ms = self.clock.monotonic(), self._state.parts.clock_at(self.clock.wall_ms())
        reports, repair_after_s = self._reports, self.config.repair_after_s
        report_state = reports.confirmed(), reports.unverified(), self.config.chunk_size
        return make_server_set(self._state.parts.servers, self._view, now_s, wall_ms, repair_after_s, *report_state)

    @property
    def are_groups_assessed(self) -> bool:
        return self.groups is not None or not self._state.parts.chunks.groups

    def set_groups(self, groups: GroupSurvey) -> None:
        """Adopt a new survey of the erasure groups, and update the totals at once so that a status is consistent."""
        self.groups = groups
        if self._replicated is not None:
            self.survey = self._replicated.plus(groups.totals)

    def coded_tallies(self) -> list[Tally]:
        return [] if self.groups is None else list(self.groups.tallies())

    def tallies(self, live: Collection[ServerId]) -> list[Tally]:
        """Return the chunks that files use by their replica counts, including the members of erasure groups."""
        return [*self._state.parts.chunks.tallies(live), *self.coded_tallies()]

    def is_space_short(self) -> bool:
        """Whether a live server that has a working disk is below its low watermark."""
        live = self._view.offered(self._state.parts.servers, self.clock.monotonic())
        return any(
            shortfall(seen.capacity, seen.free, room_of(seen), self.config.chunk_size)
            for seen in filter(None, map(self._view.get, live))
            if any(disk.state in ("ok", "full") for disk in seen.disks)
        )

    def grace_ms(self, server_id: ServerId, surplus_size: int) -> int:
        """Return `garbage_grace`, or less for a server that is nearly full or has more surplus than room."""
        grace_ms, seen = round(1000 * self.config.garbage_grace_s), self._view.get(server_id)
        if seen is None or not seen.has_heartbeat:
            return grace_ms
        room = room_of(seen) if surplus_size <= room_of(seen) else 0
        return shortened_grace_ms(grace_ms, seen.capacity, seen.free, room, self.config.chunk_size)

    def released_by_ms(self) -> int:
        """Return the time before which a member must have been released for no reader to need its group any more."""
        grace_ms = round(1000 * self.config.garbage_grace_s)
        now_ms = self._state.parts.clock_at(self.clock.wall_ms())
        return now_ms - (min(grace_ms, GRACE_MIN_MS) if self.is_space_short() else grace_ms)

    def threshold(self) -> float | None:
        """Return the tolerated difference in disk utilization between servers, or None if balancing is off."""
        mode, threshold_ppm = self._state.parts.balance
        if mode == BALANCE_ASKED:
            return threshold_ppm / 1_000_000
        return THRESHOLD_DEFAULT if self.config.balance and mode != BALANCE_STOPPED else None

    def fills(self, server_set: ServerSet | None = None) -> list[Filled]:
        """Return the disk usage of each server that takes part in balancing, as if pending replica moves were done."""
        if self.survey is None:
            return []
        shifted: Counter[ServerId | None] = Counter()
        for order in self.healing.copies:
            shifted[order.plan.target] += order.plan.chunk.length
            shifted[order.plan.move_source] -= order.plan.chunk.length
        for handle, server_id in self.healing.move_sources.items():
            chunk = self._state.parts.chunks.view(handle)
            shifted[server_id] -= chunk.length if chunk else 0
        fills = []
        for server in server_set or self.server_set():
            if server.availability is Availability.PRESENT and server.is_known and server.is_reachable:
                shift = shifted[server.server_id]
                stored = max(0, self.survey.stored[server.server_id] + shift)
                fills.append(Filled(server.server_id, stored, max(0, server.free - shift)))
        return fills

    async def refresh(self, in_progress: Collection[ChunkHandle] = ()) -> Survey:
        """Recompute and return the replication health of the cluster, and refill the backlog of chunks to heal.

        The chunk map is scanned only if some chunks that need work are in neither the backlog nor `in_progress`.
        """
        if self.survey is not None and self.clock.monotonic() < self._not_before_s:
            return self.survey
        survey = Survey(self.server_set(), self.flows)
        busy_s = 0.0
        for rows in self._state.parts.chunks.sets_to_heal():
            begun_s = self.clock.monotonic()
            for row in rows:
                survey.take(row)
            busy_s += self.clock.monotonic() - begun_s
            await asyncio.sleep(0)
        self._count_damaged(survey)
        self._count_coded(survey)
        self._replicated = survey
        if self.groups is not None:
            survey = survey.plus(self.groups.totals)
        self.survey = survey
        self._not_before_s = self.clock.monotonic() + PAUSE_FACTOR * busy_s
        if self._is_scan_due(survey, in_progress):
            await self._scan(survey)
        return survey

    def _count_coded(self, survey: Survey) -> None:
        """Count the members of erasure groups by server. A live one is not drained until all are trimmed from it."""
        for row in self._state.parts.chunks.coded_sets():
            servers = survey.server_set.members_of(row.servers)
            for server in servers:
                survey.stored[server.server_id] += row.size
                if not server.is_staying and (server.availability.is_live or not any(it.is_staying for it in servers)):
                    survey.count_left(server.server_id, row.count, row.size)

    def _count_damaged(self, survey: Survey) -> None:
        """Keep a server from counting as drained while a chunk has nothing better than its damaged replica."""
        for server in survey.server_set if self._view.damaged else ():
            for handle in () if server.is_staying else self._view.damaged.handles_on(server.server_id):
                if (chunk := self._state.parts.chunks.view(handle)) is not None and not (
                    chunk.servers or chunk.is_inline
                ):
                    survey.count_left(server.server_id, 1, chunk.length)

    def _is_scan_due(self, survey: Survey, in_progress: Collection[ChunkHandle]) -> bool:
        if self.clock.monotonic() < self._scan_not_before_s:
            return False
        short = [bucket for bucket, count in survey.counts.items() if self._left(bucket) < min(count, LOW_WATER)]
        if not short:
            return False
        in_flight = Counter(bucket for _, bucket in self._state.parts.chunks.select(in_progress, survey.wanted))
        return any(self._known(bucket) + in_flight[bucket] < survey.counts[bucket] for bucket in short)

    def _left(self, bucket: Bucket) -> int:
        """Return the number of chunks queued in `bucket`. For re-replication, count only those not tried yet."""
        return self._untried[bucket] if bucket.work is Work.COPY else self._known(bucket)

    def _known(self, bucket: Bucket) -> int:
        return len(self._backlog.get(bucket, ()))

    async def _scan(self, survey: Survey) -> None:
        """Scan the chunk map until the backlog has all chunks that need work, or is full.

        The next scan resumes where this one ended, so a repair that needs many scans reads the map only once in total.
        """
        backlog: dict[Bucket, dict[ChunkHandle, None]] = {bucket: {} for bucket in survey.counts}
        busy_s = 0.0
        for number, handles in self._pieces():
            begun_s = self.clock.monotonic()
            for handle, bucket in self._state.parts.chunks.select(handles, survey.wanted):
                found = backlog[bucket]
                if len(found) < _kept_max(bucket):
                    found[handle] = None
            busy_s += self.clock.monotonic() - begun_s
            if all(len(backlog[bucket]) >= min(count, _kept_max(bucket)) for bucket, count in survey.counts.items()):
                self._next_piece = number
                break
            await asyncio.sleep(0)
        self._backlog = backlog
        self._untried = Counter({bucket: len(found) for bucket, found in backlog.items()})
        self._scan_not_before_s = self.clock.monotonic() + PAUSE_FACTOR * busy_s
        log.debug("chunk_map_walked", waiting=sum(map(len, backlog.values())), busy_s=round(busy_s, 3))

    def _pieces(self) -> Iterator[tuple[int, list[ChunkHandle]]]:
        """Yield batches of chunk handles to examine: first the current backlog, then the chunk map.

        Each batch comes with the shard of the map at which the next scan starts if this scan ends there. That shard is
        read again, because not all of its chunks may have fit in the backlog. Chunks from the current backlog may fill
        only half of each work queue, so that those without a target server cannot starve the others.
        """
        known = [
            handle for bucket, handles in self._backlog.items() for handle in islice(handles, _kept_max(bucket) // 2)
        ]
        for start in range(0, len(known), KNOWN_PER_PIECE):
            yield self._next_piece, known[start : start + KNOWN_PER_PIECE]
        yield from enumerate(self._state.parts.chunks.handles(self._next_piece), self._next_piece)

    def waiting(self, *works: Work) -> list[Bucket]:
        """Return the keys of the non-empty chunk queues for these kinds of healing work, highest priority first."""
        return sorted(bucket for bucket, handles in self._backlog.items() if handles and bucket.work in works)

    def take(self, bucket: Bucket, limit: int) -> list[ChunkHandle]:
        """Dequeue up to `limit` chunks that await healing, oldest first. Use `requeue` for those that must wait."""
        handles = self._backlog.get(bucket, {})  # a scan or leadership change may have dropped the bucket
        taken = list(islice(handles, limit))
        for handle in taken:
            del handles[handle]
        self._untried[bucket] = max(0, self._untried[bucket] - len(taken))
        return taken

    def requeue(self, bucket: Bucket, handles: Iterable[ChunkHandle]) -> None:
        """Put chunks back at the end of their healing queue, so that other chunks are tried first."""
        self._backlog.setdefault(bucket, {}).update(dict.fromkeys(handles))


def _kept_max(bucket: Bucket) -> int:
    return MOVES_MAX if bucket.work is Work.MOVE else BUCKET_MAX
