"""The master's periodic background tasks and the loop that runs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cache

from dfs.clock import Clock
from dfs.config import ClusterConfig
from dfs.errors import DfsError, NoQuorum, NotLeader, OutcomeUnknown
from dfs.feature_level import LEVEL_LOCK_RETENTION
from dfs.log import get_logger
from dfs.master.cluster_clock import ClocksTask
from dfs.master.component import BackgroundTask
from dfs.master.healing.garbage import Pressure, plan_garbage, shortened_grace_ms, shortfall
from dfs.master.healing.reports import Reports
from dfs.master.healing.servers import ClusterView, Liveness, Transition, room_of
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireLocks, ExpireSessions, ExpireTrash, SetOptions
from dfs.net.messages import HOLDER_LEASE_MS, RETENTION_MS
from dfs.net.parts import ReplicaReport, SpaceStatus

TRASH_BATCH = 100  # trash entries released per command; an entry may be a directory with many files
TRASH_ROUNDS_MAX = 20  # commands per run; the next run continues
SESSIONS_BATCH = 1000  # sessions expired per command
HOLDERS_BATCH = 1000  # lock holders expired per command
LOCKS_STEP_MAX_S = 15.0  # most idle time charged per run: clients cannot renew locks while the leader is paused
CLOCK_LATE_MAX_MS = 3_600_000  # maximum lag of the state clock while no commands are applied
PAUSE_DETECTION_RUNS = 3  # missed liveness runs after which the master assumes that it was itself paused

log = get_logger(__name__)


class LivenessTask:
    """Detects chunk servers that become unresponsive or recover, and logs the effect on replication."""

    name = "liveness"

    def __init__(self, config: ClusterConfig, state: MasterState, view: ClusterView, clock: Clock) -> None:
        self.interval_s = config.heartbeat_interval_s
        self._state, self._view, self._clock = state, view, clock
        self._last_run_s = clock.monotonic()

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        last_run_s = max(self._last_run_s, self._view.began_s)  # the task does not run on a follower
        self._last_run_s = now_s
        pause_s = now_s - last_run_s - self.interval_s
        if pause_s > PAUSE_DETECTION_RUNS * self.interval_s:
            log.warning("master_stood_still", seconds=pause_s)
            self._view.discount_pause(pause_s, now_s)
        server_ids = [server.server_id for server in self._state.servers()]
        space = cache(lambda: self._state.space(self._view.offered(server_ids, now_s)))  # a whole rack can die at once
        for transition in self._view.transitions(server_ids, now_s):
            self._log_transition(transition, now_s, space)
        slower, recovered = self._view.update_slow_servers(now_s)
        for event, changed in (("server_slow", slower), ("server_prompt_again", recovered)):
            for server_id in changed:
                if (server := self._state.server(server_id)) is not None:
                    log.warning(event, server=server.name, address=server.address)

    def _log_transition(self, transition: Transition, now_s: float, get_space: Callable[[], SpaceStatus]) -> None:
        server = self._state.server(transition.server_id)
        if server is None:
            return
        fields = {"server": server.name, "address": server.address}
        silent_s = self._view.age_s(server.server_id, now_s)
        match (transition.before, transition.after):
            case (_, Liveness.DEAD):
                space = get_space()
                log.error(
                    "server_dead",
                    **fields,
                    silent_s=silent_s,
                    under_replicated=space.under_replicated_live,
                    missing=space.missing,
                )
            case (Liveness.ALIVE, Liveness.LATE):
                log.warning("server_late", **fields, silent_s=silent_s)
            case (Liveness.DEAD, _) | (Liveness.LATE, Liveness.ALIVE):
                log.info("server_back", **fields)
            case _:  # first seen alive, or still presumed alive: not worth a message
                log.debug("server_judged", **fields, state=transition.after.value)


class OptionsTask:
    """Proposes the leader's configured options to the replicated state, and advances that state's clock when idle."""

    name = "options"
    interval_s = 2.0

    def __init__(self, config: ClusterConfig, state: MasterState, leadership: Leadership) -> None:
        self._wanted = SetOptions(
            trash_keep_ms=round(config.trash_keep_s * 1000),
            replication=config.replication,
            orphan_grace_ms=round(config.orphan_grace_s * 1000),
        )
        self._clock_late_max_ms = min(CLOCK_LATE_MAX_MS, self._wanted.orphan_grace_ms // 4)
        self._state, self._leadership = state, leadership

    async def run_once(self) -> None:
        state, wanted = self._state, self._wanted
        if SetOptions(state.trash_keep_ms, state.replication, state.orphan_grace_ms) != wanted:
            await self._leadership.propose_or_raise(wanted)
            log.info("options_set", **{field: getattr(wanted, field) for field in wanted.__struct_fields__})
        elif self._leadership.now_ms() - state.clock_ms > self._clock_late_max_ms:
            # Any command advances the state clock, and with it the orphan horizon.
            await self._leadership.propose_or_raise(wanted)


class TrashTask:
    """Releases expired trash entries, and continues releasing large subtrees that were deleted earlier."""

    name = "trash"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership, clock: Clock) -> None:
        self._state, self._leadership, self._clock = state, leadership, clock

    async def run_once(self) -> None:
        before = self._state.trash_count
        for _ in range(TRASH_ROUNDS_MAX):
            due_ms = self._state.next_trash_expiry_ms()
            if due_ms is None or due_ms > self._state.clock_at(self._clock.wall_ms()):
                break
            await self._leadership.propose_or_raise(ExpireTrash(TRASH_BATCH))
        while self._state.is_blocked:  # each command advances the work that requests are waiting for
            await self._leadership.propose_or_raise(ExpireTrash(TRASH_BATCH))
        expired = before - self._state.trash_count
        if expired > 0:
            log.info("trash_expired", entries=expired)


class SessionsTask:
    """Expires the sessions of idle clients."""

    name = "sessions"
    interval_s = 30.0

    def __init__(self, config: ClusterConfig, state: MasterState, leadership: Leadership) -> None:
        self._idle_ms = round(config.session_expiry_s * 1000)
        self._state, self._leadership = state, leadership

    async def run_once(self) -> None:
        if self._state.has_idle_sessions(self._idle_ms):
            await self._leadership.propose_or_raise(ExpireSessions(self._idle_ms, SESSIONS_BATCH))


class LocksTask:
    """Ages the leases on locks and on deleted but open files, and releases the locks that are no longer kept."""

    name = "locks"
    interval_s = 10.0

    def __init__(self, state: MasterState, leadership: Leadership) -> None:
        self._state, self._leadership = state, leadership
        self._last = 0, 0.0  # term and time of the last run

    async def run_once(self) -> None:
        last_term, last_s = self._last
        term, now_s = self._last = self._leadership.status().term, self._leadership.clock.monotonic()
        if term == last_term and (self._state.lock_holder_count or self._state.has_unlinked_lease):
            passed_ms = round(1000 * min(now_s - last_s, LOCKS_STEP_MAX_S))
            idle_ms = RETENTION_MS if self._state.level >= LEVEL_LOCK_RETENTION else HOLDER_LEASE_MS
            await self._leadership.propose_or_raise(ExpireLocks(idle_ms, passed_ms, HOLDERS_BATCH))


class GarbageTask:
    """Queues the deletion of unpinned garbage whose grace period has ended or whose space is needed."""

    name = "garbage"

    def __init__(
        self, config: ClusterConfig, state: MasterState, view: ClusterView, reports: Reports, clock: Clock
    ) -> None:
        self.interval_s = config.heartbeat_interval_s
        self._grace_ms = round(config.garbage_grace_s * 1000)
        self._state, self._view, self._reports, self._clock = state, view, reports, clock
        self._chunk_size = config.chunk_size
        self._resume_at = 0

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        delete_queues = self._reports.delete_queues()
        live, now_ms = self._view.offered(delete_queues, now_s), self._state.clock_at(self._clock.wall_ms())
        spaces = {
            server_id: (seen.capacity, seen.free, room_of(seen), self._chunk_size)
            for server_id in live
            if (seen := self._view.get(server_id)) is not None and seen.has_heartbeat
        }
        pressure = Pressure(
            {server_id: shortfall(*space) for server_id, space in spaces.items()},
            {server_id: now_ms - shortened_grace_ms(self._grace_ms, *space) for server_id, space in spaces.items()},
        )
        plan = plan_garbage(
            self._state.chunks.garbage(self._resume_at),
            delete_queues,
            live,
            collect_until_ms=now_ms - self._grace_ms,
            start_at=self._resume_at,
            pressure=pressure,
            is_pinned=self._reports.pins.covers,
        )
        self._resume_at = plan.resume_at
        for server_id, handles in plan.orders.items():
            for handle in handles:
                delete_queues[server_id].add(ReplicaReport(handle, 0, 0), now_s)


class ReportsTask:
    """Compares completed full chunk reports with the chunk map."""

    name = "reports"
    interval_s = 0.5

    def __init__(self, reports: Reports) -> None:
        self._reports = reports

    async def run_once(self) -> None:
        while await self._reports.compare_next():
            pass


def all_tasks(
    *,
    config: ClusterConfig,
    state: MasterState,
    view: ClusterView,
    reports: Reports,
    leadership: Leadership,
    clock: Clock,
    healers: Sequence[BackgroundTask] = (),
) -> list[BackgroundTask]:
    """Return the master's general background tasks, followed by `healers` (`MasterService.healing_tasks`)."""
    cluster_clock = leadership.clock  # expiry uses the cluster time, not the local time
    return [
        LivenessTask(config, state, view, clock),
        OptionsTask(config, state, leadership),
        TrashTask(state, leadership, cluster_clock),
        SessionsTask(config, state, leadership),
        LocksTask(state, leadership),
        GarbageTask(config, state, view, reports, cluster_clock),
        ReportsTask(reports),
        *healers,
    ]


async def run_periodically(task: BackgroundTask, leadership: Leadership) -> None:
    """Run a background task periodically until cancelled. Only `ClocksTask` also runs on followers."""
    runs_on_followers = isinstance(task, ClocksTask)
    while True:
        await asyncio.sleep(task.interval_s)
        if leadership.is_leader or runs_on_followers:
            await run_and_log_errors(task)


async def run_and_log_errors(task: BackgroundTask) -> None:
    """Run a background task once. Failures are logged, and the next run retries."""
    try:
        await task.run_once()
    except (NotLeader, NoQuorum, OutcomeUnknown) as error:  # the next run or the next leader retries
        log.info("duty_interrupted", duty=task.name, reason=error.message)
    except DfsError as error:
        log.warning("duty_failed", duty=task.name, code=error.code, reason=error.message)
    except Exception:  # one failed run must not terminate the task
        log.exception("duty_crashed", duty=task.name)
