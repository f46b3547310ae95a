"""Background tasks for healing: re-replication, trimming surplus replicas, balancing, and removing replaced servers.

The tasks call the pure planners and queue copy and delete requests, which chunk servers receive in heartbeat replies
(dfs.master.healing.reports). `Removal` removes a server from the replicated state in idempotent steps.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from dfs.config import ClusterConfig
from dfs.errors import Conflict
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.healing.balance import MoveBudget, plan_balance
from dfs.master.healing.group_health import dependents
from dfs.master.healing.group_repair import GroupRepairTask, count_dependents
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import MOVE_SOURCES_MAX, UNSEEN_MAX_S, FailureHistory
from dfs.master.healing.repair import CopyCandidate, CopyPlan, plan_repairs
from dfs.master.healing.reports import CHANGES_PER_COMMAND, Reports, batches
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.healing.survey import (
    Assessment,
    Bucket,
    Survey,
    Work,
    assess,
    choose_surplus_replica,
    removable_replicas,
)
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness
from dfs.master.state import commands as c
from dfs.master.state.views import ChunkView, RegisteredServer
from dfs.net.parts import ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import Clock, Deadline
from dfs.runtime.log import get_logger

PLANNED_PER_SLICE = 100  # chunks planned between two yields to the event loop: about 3 ms
PLANNED_MAX = 2_000  # chunks examined per task run
STUCK_MAX = 200  # move on to the next bucket after this many consecutive chunks find no target
REFILLED_MAX = 300  # chunks examined during the heartbeat of a server that is running out of copy orders
REFILLS_MAX = 5  # per heartbeat interval in a large cluster: any heartbeat can cause one, and each reads all servers
SWEPT_PER_SLICE = 200  # orders or unlisted replicas checked between two yields to the event loop: about 3 ms
TRIMS_PER_RUN = 500  # surplus replicas unlisted per run
UNSEEN_BEATS_MAX = 5  # heartbeats before an order counts as lost; normally the next heartbeat lists it
IDLE_RUNS_MAX = 5  # balancing runs without a possible move, after which the cluster counts as settled
TRIM_WAIT_BEATS = 5  # minimum heartbeat intervals that an unlisted replica is kept, regardless of garbage_grace
REMOVAL_ROUNDS_MAX = 3  # commits in flight may list the server again
HOLD_POLL_S = 0.1  # while a removal waits for a backup or an export to be pinned

NO_FAILURES = FailureHistory()

log = get_logger(__name__)


class CopyScheduler:
    """Assigns the chunks that await a new replica to chunk servers, within each server's copy capacity."""

    def __init__(self, state: MasterState, monitor: ReplicationMonitor, rng: random.Random) -> None:
        self._state, self._monitor, self._rng = state, monitor, rng
        self._healing, self._clock = monitor.healing, monitor.clock
        self.lock = asyncio.Lock()  # concurrent plans would not see each other's load

    async def order(self, *works: Work, budget: MoveBudget | None = None, seen_max: int = PLANNED_MAX) -> int:
        """Schedule replica copies for the kinds of healing work in `works`, by priority; return how many.

        At most `seen_max` chunks are examined.
        """
        seen = count = 0
        if not self._monitor.waiting(*works):
            return 0
        async with self.lock:
            server_set, load = self._monitor.server_set(), self._healing.copies.load()
            for bucket in self._monitor.waiting(*works):
                postponed: list[ChunkHandle] = []
                stuck_from = 0  # len(postponed) when a chunk last found a target
                while seen < seen_max and len(postponed) - stuck_from < STUCK_MAX:
                    if not (handles := self._monitor.take(bucket, PLANNED_PER_SLICE)):
                        break
                    seen += len(handles)
                    candidates = self._candidates(handles, bucket, budget, postponed)
                    plans, waiting = plan_repairs(candidates, server_set, load, self._rng.random)
                    for plan in plans:
                        self._healing.copies.add(plan, self._clock.monotonic())
                    count += len(plans)
                    postponed += [candidate.handle for candidate in waiting]
                    stuck_from = len(postponed) if plans else stuck_from
                    await asyncio.sleep(0)
                self._monitor.requeue(bucket, postponed)
        return count

    def _candidates(
        self, handles: Iterable[ChunkHandle], bucket: Bucket, budget: MoveBudget | None, postponed: list[ChunkHandle]
    ) -> Iterator[CopyCandidate]:
        """Yield the chunks whose copy can be scheduled now, and append those that must wait to `postponed`."""
        copies = self._healing.copies
        for handle in handles:
            chunk = self._state.parts.chunks.view(handle)
            if chunk is None or chunk.group is not None or handle in copies:
                continue  # deleted, coded or already being copied; the next scan finds any remaining work
            if bucket.work is Work.MOVE and self._healing.trims.holds(bucket.target, handle):
                continue  # as in `Healing.move_targets`
            is_too_much = bucket.work is Work.MOVE and not (
                budget is not None and budget.take(bucket.source, bucket.target, chunk.length)
            )
            if is_too_much or copies.is_backing_off(handle, self._clock.monotonic()):
                postponed.append(handle)
                continue
            failure_history = copies.failure_history(handle) or NO_FAILURES
            yield CopyCandidate(
                handle,
                chunk,
                bucket.work,
                bucket.source or None,
                bucket.target or None,
                failure_history.targets | self._healing.trims.servers_of(handle),  # relist rather than copy there
                failure_history.sources,
            )


class RepairTask:
    """Re-replicates under-replicated chunks, starting with those most at risk."""

    name = "repair"

    def __init__(self, state: MasterState, monitor: ReplicationMonitor, scheduler: CopyScheduler) -> None:
        self.interval_s = monitor.config.heartbeat_interval_s
        self._state, self._monitor, self._scheduler = state, monitor, scheduler
        self._healing, self._clock = monitor.healing, monitor.clock
        self._unseen_max_s = max(UNSEEN_MAX_S, UNSEEN_BEATS_MAX * self.interval_s)
        self._was_waiting = False
        self._refill_after_s = 0.0
        self._lock = asyncio.Lock()
        self._healing.plan_more = self.refill

    async def refill(self) -> None:
        """Schedule more re-replication for servers that are running out of work.

        If no copies are queued or in progress, look for under-replicated chunks immediately.
        """
        now_s, survey = self._clock.monotonic(), self._monitor.survey
        if self._lock.locked() or now_s < self._refill_after_s:
            return
        if survey is not None and survey.server_set.eligible_index.is_large:
            self._refill_after_s = now_s + self.interval_s / REFILLS_MAX
        if self._monitor.waiting(Work.COPY):
            if not self._scheduler.lock.locked():
                await self._scheduler.order(Work.COPY, seen_max=REFILLED_MAX)
        elif self._was_waiting and not len(self._healing.copies):
            await self.run_once()

    async def run_once(self) -> None:
        async with self._lock:
            await self._sweep()
            survey = await self._monitor.refresh([order.plan.handle for order in self._healing.copies])
            await self._scheduler.order(Work.COPY)
            self._log_transition(survey)

    async def _sweep(self) -> None:
        """Drop copy requests that are lost, obsolete or for an unavailable server, and mark those now urgent."""
        copies = self._healing.copies
        if not len(copies):
            return
        server_set = self._monitor.server_set()
        for number, order in enumerate(list(copies), 1):
            plan = order.plan
            chunk, target = self._state.parts.chunks.view(plan.handle), server_set.get(plan.target)
            is_able = target is not None and target.availability is Availability.PRESENT
            if chunk is None or not is_able or plan.target in chunk.servers:
                copies.drop(order)
            elif copies.drop_if_lost(order, self._clock.monotonic(), self._unseen_max_s):
                self._healing.meter(order).failed_count += 1
                log.warning("copy_lost", handle=plan.handle, server=server_set[plan.target].name)
            elif not (plan.is_urgent or chunk.group) and assess(chunk.servers, chunk.goal, server_set).is_urgent:
                copies.escalate(order)
            if number % SWEPT_PER_SLICE == 0:
                await asyncio.sleep(0)

    def _log_transition(self, survey: Survey) -> None:
        """Log when repair starts and ends, rather than on every run."""
        is_waiting = sum(survey.waiting) > 0
        if is_waiting != self._was_waiting:
            none, one, more = survey.waiting
            event = "repair_begins" if is_waiting else "repair_done"
            log.info(event, missing=none, single=one, more=more, size=survey.waiting_size)
        self._was_waiting = is_waiting


class SurplusTask:
    """Removes excess replicas from the chunk map, and deletes them once no client can still be reading them."""

    name = "surplus"

    def __init__(
        self,
        state: MasterState,
        monitor: ReplicationMonitor,
        reports: Reports,
        deletions: Deletions,
        leadership: Leadership,
    ) -> None:
        self.interval_s, self._deletions = monitor.config.heartbeat_interval_s, deletions
        self._wait_min_s = TRIM_WAIT_BEATS * self.interval_s
        self._wait_s = max(monitor.config.garbage_grace_s, self._wait_min_s)
        self._state, self._monitor, self._reports, self._leadership = state, monitor, reports, leadership
        self._healing, self._clock = monitor.healing, monitor.clock

    async def run_once(self) -> None:
        await self._settle()
        await self._trim()

    async def _trim(self) -> None:
        if not self._monitor.waiting(Work.TRIM):
            return
        chosen: dict[ServerId, list[ChunkHandle]] = defaultdict(list)
        server_set = self._monitor.server_set()
        fills = {item.server_id: item.fill for item in self._monitor.fills(server_set)}
        for bucket in self._monitor.waiting(Work.TRIM):
            for handle in self._monitor.take(bucket, TRIMS_PER_RUN):
                chunk = self._state.parts.chunks.view(handle)
                if chunk is None or chunk.group or handle in self._healing.copies or handle in self._healing.converting:
                    continue
                move_source = self._healing.move_sources.get(handle)
                assessment = assess(chunk.servers, chunk.goal, server_set)
                victim = self._evicted(assessment, move_source) or choose_surplus_replica(
                    assessment, fills, move_source
                )
                if victim is not None and len(chosen[victim.server_id]) < self._healing.trims.room(victim.server_id):
                    chosen[victim.server_id].append(handle)
                    self._healing.move_sources.pop(handle, None)
        await self.unlist(chosen)

    async def unlist(self, chosen: Mapping[ServerId, Sequence[ChunkHandle]]) -> None:
        """Remove replicas from the chunk map, unless the state machine objects, and start their grace period."""
        sessions = {server_id: self._reports.sessions.get(server_id) for server_id in chosen}
        for server_id, handles in chosen.items():
            if not handles or (server := self._state.parts.servers.get(server_id)) is None:
                continue
            try:
                await self._leadership.propose_or_raise(c.TrimReplicas(server_id, tuple(handles)))
            except BaseException:
                self._reports.request_report(server_id)  # otherwise the replicas could be unlisted and forgotten
                raise
            if self._reports.sessions.get(server_id) is not sessions[server_id]:  # it may have restarted without them
                self._reports.sessions.pop(server_id, None)  # so that it reports again
                continue
            due_s = self._clock.monotonic() + self._wait_s
            for handle in handles:
                chunk = self._state.parts.chunks.view(handle)
                if chunk is not None and server_id not in chunk.servers:
                    self._healing.trims.add(server_id, handle, due_s, chunk.length)
            log.info("surplus_unlisted", server=server.name, count=len(handles))

    def _evicted(self, assessment: Assessment, move_source: ServerId | None) -> ServerSnapshot | None:
        """Return the source of a move if it has a draining disk. Removing another replica would repeat the move."""
        if move_source is None or not (assessment.surplus and self._reports.has_draining_disk(move_source)):
            return None
        return next((it for it in removable_replicas(assessment) if it.server_id == move_source), None)

    async def _settle(self) -> None:
        """Return surplus replicas to the chunk map if they are needed again, or delete them after the grace period."""
        now_s, trims = self._clock.monotonic(), self._healing.trims
        if not len(trims):
            return
        await self._leadership.barrier(Deadline.after(self._wait_s))  # a deposed leader must not order deletions
        delete_queues, server_set = self._reports.delete_queues(), self._monitor.server_set()
        for member in server_set:
            trims.hasten(member.server_id, self._wait_s - self._grace_s(member.server_id))
        needed: dict[ServerId, list[c.ReplicaChange]] = defaultdict(list)
        survey = self._monitor.survey
        is_short = survey is not None and sum(survey.waiting) + survey.deferred_count > 0
        looked_at = trims if is_short else trims.due(now_s)
        for number, (server_id, handle, _) in enumerate(looked_at, 1):
            if number % SWEPT_PER_SLICE == 0:
                await asyncio.sleep(0)
            server, queue = server_set.get(server_id), delete_queues.get(server_id)
            if server is None or not server.availability.is_live:
                continue  # checked when the server returns
            if queue is not None and not (is_short or queue.room or handle in queue):
                continue  # the server's delete queue is full, so this one can wait
            chunk = self._state.parts.chunks.view(handle)
            if chunk is None or server_id in chunk.servers:
                trims.drop(server_id, handle)
            elif self._deletions.is_spare(server_id, handle, counts_late=True):
                if trims.is_due(server_id, handle, now_s) and queue is not None:
                    queue.add(ReplicaReport(handle, chunk.length, chunk.crc), now_s)
            elif queue is not None and queue.was_sent(handle) and server.availability is Availability.PRESENT:
                self._keep(server_id, handle, chunk, assess(chunk.servers, chunk.goal, server_set))
            elif self._reports.sessions.is_confirmed(server_id):
                needed[server_id].append(c.ReplicaChange(handle, True, chunk.length, chunk.crc))
        for server_id, changes in needed.items():
            for batch in batches(changes):
                for change in batch:
                    trims.drop(server_id, change.handle)  # first, so that no delete order is sent during the proposal
                await self._reports.correct(server_id, batch)
            log.info("surplus_listed_again", server_id=server_id, count=len(changes))

    def _grace_s(self, server_id: ServerId) -> float:
        """Return the grace period of a server's surplus. It is short if the server needs the space."""
        grace_ms = self._monitor.grace_ms(server_id, self._healing.trims.size_on(server_id))
        return max(self._wait_min_s, grace_ms / 1000)

    def _keep(self, server_id: ServerId, handle: ChunkHandle, chunk: ChunkView, assessment: Assessment) -> None:
        """Undo a replica deletion that was already sent, by asking the same server to copy the chunk.

        The server then keeps its replica or fetches it again. A member of an erasure group needs this even if it has
        reached its goal, because the group has stopped protecting it.
        """
        if (chunk.group or len(assessment.kept) < chunk.goal) and handle not in self._healing.copies:
            sources = tuple(member.server_id for member in assessment.live) or (server_id,)
            plan = CopyPlan(handle, chunk, Work.COPY, server_id, sources, is_urgent=True)
            self._healing.copies.add(plan, self._clock.monotonic())


class BalanceTask:
    """Moves chunks from full to empty servers and spreads them across racks, while no repair is pending."""

    name = "balance"

    def __init__(
        self,
        state: MasterState,
        monitor: ReplicationMonitor,
        leadership: Leadership,
        scheduler: CopyScheduler,
        groups: GroupRepairTask,
    ) -> None:
        self.interval_s = max(1.0, monitor.config.heartbeat_interval_s)
        self._state, self._monitor, self._healing = state, monitor, monitor.healing
        self._leadership, self._scheduler, self._groups = leadership, scheduler, groups
        self._idle_runs = 0

    async def run_once(self) -> None:
        survey = self._monitor.survey
        server_set = self._monitor.server_set()
        if survey is None or not server_set.is_complete:
            return
        self._prune_move_sources(server_set)
        threshold = self._monitor.threshold()
        fills = self._monitor.fills(server_set)
        flows = [] if threshold is None else plan_balance(fills, threshold)
        flows_by_source: dict[ServerId, list[ServerId]] = defaultdict(list)
        for flow in flows:
            flows_by_source[flow.source].append(flow.target)
        self._monitor.flows = flows_by_source
        if not survey.is_repairing and len(self._healing.move_sources) < MOVE_SOURCES_MAX // 2:
            works = (Work.SPREAD, Work.MOVE) if flows else (Work.SPREAD,)
            budget = MoveBudget(fills, flows)
            count = await self._scheduler.order(*works, budget=budget) + await self._groups.balance(budget)
            self._idle_runs = 0 if count or not flows or self._is_moving() else self._idle_runs + 1
        self._healing.is_settled = bool(flows) and self._idle_runs >= IDLE_RUNS_MAX
        await self._end(bool(flows))

    async def _end(self, has_flows: bool) -> None:
        """End manually started balancing when nothing is left to move or nothing can be moved."""
        mode, _ = self._state.parts.balance
        if mode == c.BALANCE_ASKED and not self._is_moving() and (not has_flows or self._healing.is_settled):
            await self._leadership.propose_or_raise(c.SetBalance(c.BALANCE_AUTOMATIC))
            log.info("balance_done", is_even=not has_flows)

    def _is_moving(self) -> bool:
        return bool(self._healing.move_sources) or any(order.plan.work is Work.MOVE for order in self._healing.copies)

    def _prune_move_sources(self, server_set: ServerSet) -> None:
        """Stop tracking balancing moves whose source server no longer has a surplus replica to remove."""
        for handle, server_id in list(self._healing.move_sources.items()):
            chunk = self._state.parts.chunks.view(handle)
            is_open = chunk and server_id in chunk.servers and assess(chunk.servers, chunk.goal, server_set).surplus
            if not is_open:
                del self._healing.move_sources[handle]


class ReplacedServersTask:
    """Removes dead servers whose address now belongs to a different server ID, once no chunk depends on them."""

    name = "replaced"

    def __init__(
        self, config: ClusterConfig, state: MasterState, view: ClusterView, removal: Removal, clock: Clock
    ) -> None:
        self.interval_s = config.dead_after_s
        self._state, self._view, self._removal, self._clock = state, view, removal, clock

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        alive = {
            server.address
            for server in self._state.parts.servers.all()
            if self._view.liveness(server.server_id, now_s) is Liveness.ALIVE
        }
        for server in self._state.parts.servers.all():
            is_dead = self._view.liveness(server.server_id, now_s) is Liveness.DEAD
            if is_dead and server.address in alive:
                try:
                    await self._removal.forget(server.server_id, is_forced=False)
                except Conflict:  # a chunk has its only replica there
                    continue
                log.info("replaced_server_forgotten", server=server.name, address=server.address)


class Removal:
    """Removes chunk servers from the replicated state, for administrators and for `ReplacedServersTask`."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        pins: Pins,
        leadership: Leadership,
        is_dead: Callable[[RegisteredServer], bool],
    ) -> None:
        self._damaged, self._pins = view.damaged, pins
        self._state, self._leadership, self._is_dead = state, leadership, is_dead
        self._lock = asyncio.Lock()  # concurrent removals would each count on the other server's replicas
        self.progress = "waiting for the other masters"

    async def sole_replica_count(self, server_id: ServerId) -> int:
        """Count the chunks that the other servers have no registered replica of, and cannot decode without this one."""
        parts = self._state.parts
        chunks = map(self._state.parts.chunks.view, self._damaged.handles_on(server_id))
        damaged = sum(chunk is not None and not (chunk.servers or chunk.is_inline) for chunk in chunks)
        live = {server.server_id for server in parts.servers.all() if not self._is_dead(server)}
        coded = await count_dependents(self._state, server_id, live)
        return damaged + coded + sum(row.count for row in parts.chunks.sets_on(server_id) if len(row.servers) == 1)

    async def forget(self, server_id: ServerId, *, is_forced: bool) -> tuple[int, int]:
        """Remove a chunk server; return (replicas dropped from the chunk map, sealed and unsealed chunks lost).

        Raise `Conflict` if it holds the only replica of a chunk, unless `is_forced`, or if it returns during removal.
        """
        async with self._lock:
            self.progress = "looking for chunks that need the server"
            self._require_dead(server_id)
            await self._wait_for_holds(server_id)
            lost = await self.sole_replica_count(server_id)
            if lost and not is_forced:
                raise Conflict(
                    f"{lost} chunks have their only registered replica on this server, or need it for decoding; "
                    "restart it, or wait for repair. "
                    "To discard these chunks and lose the files that use them, force the removal"
                )
            count = 0
            for _ in range(REMOVAL_ROUNDS_MAX):
                dropped = await self._drop_replicas(server_id, is_forced=is_forced)
                count += dropped
                if not dropped + await self._drop_garbage(server_id):
                    break
            if is_forced:
                lost += await self._leave_chains(server_id)
            await self._leadership.propose_or_raise(c.ForgetServer(server_id))
        log.warning("server_forgotten", server_id=id_text(server_id), replicas=count, lost=lost)
        return count, lost

    async def _wait_for_holds(self, server_id: ServerId) -> None:
        """Wait until the state has all pins. Only then does it record every pinned chunk that loses its last server."""
        while self._pins.has_holds:
            await asyncio.sleep(HOLD_POLL_S)
            self._require_dead(server_id)

    def _require_dead(self, server_id: ServerId) -> None:
        if (server := self._state.parts.servers.get(server_id)) is not None and not self._is_dead(server):
            raise Conflict("it started again while its removal waited for another removal, a backup or an export")

    async def _drop_replicas(self, server_id: ServerId, *, is_forced: bool) -> int:
        if not self._state.parts.chunks.replica_count_of(server_id):
            return 0
        found: list[ChunkHandle] = []
        for handles in self._state.parts.chunks.handles_on(server_id):
            found += handles
            await asyncio.sleep(0)
        for number, batch in enumerate(batches(found)):
            self.progress = f"removing replicas from the chunk map: {number * CHANGES_PER_COMMAND} of {len(found)}"
            await self._wait_for_holds(server_id)
            changes = tuple(
                c.ReplicaChange(handle, False)
                for handle in batch
                if is_forced or not self._is_needed(handle, server_id)
            )
            await self._leadership.propose_or_raise(c.ChangeReplicas(server_id, changes))
        return len(found)

    def _is_needed(self, handle: ChunkHandle, server_id: ServerId) -> bool:
        """Return whether a replica is the last of its chunk, or one that its erasure group cannot spare.

        Unless the removal of its server is forced, that replica stays in the chunk map and makes the removal fail.
        """
        parts = self._state.parts
        if (group := parts.chunks.group_of(handle)) is not None:
            return bool(dependents(group.code, parts.chunks.slots(group), server_id, parts.servers))
        chunk = parts.chunks.view(handle)
        return chunk is not None and len(chunk.servers) == 1 and not chunk.is_inline

    async def _leave_chains(self, server_id: ServerId) -> int:
        """Drop the server from unsealed record-append chunks that have no other live server; return how many are lost.

        The leader seals the server's other unsealed chunks shortly; until then, the server cannot be removed.
        """
        stuck = []
        for tail in self._state.parts.tails.all():
            chain = [self._state.parts.servers.get(known) for known in tail.servers if known != server_id]
            if server_id in tail.servers and all(server is None or self._is_dead(server) for server in chain):
                stuck.append(tail)
        for batch in batches(stuck):
            changes = tuple(c.ReplicaChange(tail.handle, False) for tail in batch)
            await self._leadership.propose_or_raise(c.ChangeReplicas(server_id, changes))
        lost = [tail for tail in stuck if len(tail.servers) == 1]
        for tail in lost:
            log.error("tail_given_up", path=tail.path, handle=tail.handle)
        return len(lost)

    async def _drop_garbage(self, server_id: ServerId) -> int:
        if not self._state.parts.chunks.garbage_count_of(server_id):
            return 0
        found: list[ChunkHandle] = []
        for handles in batches(self._state.parts.chunks.garbage_handles()):
            found += [handle for handle in handles if self._state.parts.chunks.is_garbage_on(handle, server_id)]
            await asyncio.sleep(0)
        for handles in batches(found):
            await self._wait_for_holds(server_id)
            await self._leadership.propose_or_raise(c.ForgetGarbage(server_id, tuple(handles)))
        return len(found)
