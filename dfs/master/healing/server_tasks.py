"""The leader's tasks that track the liveness of chunk servers, compare their reports, and collect their garbage."""

from collections.abc import Callable
from functools import cache

from dfs.config import ClusterConfig
from dfs.master.deletion.garbage import Pressure, plan_garbage, shortened_grace_ms, shortfall
from dfs.master.deletion.pins import Pins
from dfs.master.healing.reports import Reports
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, Transition, room_of
from dfs.master.state.queries.space import space_status
from dfs.net.parts import ReplicaReport, SpaceStatus
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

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
        servers = self._state.parts.servers
        # Computed at most once, because a whole rack can die at the same time.
        space = cache(lambda: space_status(self._state.parts, self._view.counted(servers.all(), now_s)))
        for transition in self._view.transitions(servers, now_s):
            self._log_transition(transition, now_s, space)

    def _log_transition(self, transition: Transition, now_s: float, get_space: Callable[[], SpaceStatus]) -> None:
        server = self._state.parts.servers.get(transition.server_id)
        if server is None:
            return
        fields = {"server": server.name, "address": server.address}
        silent_s = self._view.age_s(server.server_id, now_s)
        match (transition.before, transition.after):
            case (_, Liveness.DEAD):
                space, coded = get_space(), self._state.parts.chunks.coded_sets()
                log.error(
                    "server_dead",
                    **fields,
                    silent_s=silent_s,
                    under_replicated=space.under_replicated_live,
                    missing=space.missing,
                    erasure_members=sum([row.count for row in coded if server.server_id in row.servers]),
                )
            case (Liveness.ALIVE, Liveness.LATE):
                log.warning("server_late", **fields, silent_s=silent_s)
            case (Liveness.DEAD, _) | (Liveness.LATE, Liveness.ALIVE):
                log.info("server_back", **fields)
            case _:  # first seen alive, or still presumed alive: not worth a message
                log.debug("server_judged", **fields, state=transition.after.value)


class GarbageTask:
    """Queues the deletion of unpinned garbage whose grace period has ended or whose space is needed."""

    name = "garbage"

    def __init__(
        self, config: ClusterConfig, state: MasterState, view: ClusterView, reports: Reports, pins: Pins, clock: Clock
    ) -> None:
        self.interval_s = config.heartbeat_interval_s
        self._grace_ms = round(config.garbage_grace_s * 1000)
        self._state, self._view, self._reports, self._clock = state, view, reports, clock
        self._pins, self._chunk_size = pins, config.chunk_size
        self._resume_at = 0

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        delete_queues = self._reports.delete_queues()
        live, now_ms = self._view.offered(delete_queues, now_s), self._state.parts.clock_at(self._clock.wall_ms())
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
            self._state.parts.chunks.garbage(self._resume_at),
            delete_queues,
            live,
            collect_until_ms=now_ms - self._grace_ms,
            start_at=self._resume_at,
            pressure=pressure,
            is_pinned=self._pins.covers,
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
