"""The leader's tasks that keep the replicated options current and expire trash, sessions and locks."""

from dfs.config import ClusterConfig
from dfs.master.component import Component
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireLocks, ExpireSessions, ExpireTrash, SetOptions
from dfs.net.messages import RETENTION_MS
from dfs.runtime.clock import Clock
from dfs.runtime.log import get_logger

TRASH_BATCH = 100  # trash entries released per command; an entry may be a directory with many files
TRASH_ROUNDS_MAX = 20  # commands per run; the next run continues
SESSIONS_BATCH = 1000  # sessions expired per command
HOLDERS_BATCH = 1000  # lock holders expired per command
LOCKS_STEP_MAX_S = 15.0  # most idle time charged per run: clients cannot renew locks while the leader is paused
CLOCK_LATE_MAX_MS = 3_600_000  # maximum lag of the state clock while no commands are applied

log = get_logger(__name__)


def housekeeping_component(state: MasterState, leadership: Leadership) -> Component:
    options = OptionsTask(leadership.config, state, leadership)
    return Component(
        tasks=[
            options,
            TrashTask(state, leadership, leadership.clock),
            SessionsTask(leadership.config, state, leadership),
            LocksTask(state, leadership),
        ],
        election_tasks=[options],  # so that the first file gets the configured replication
    )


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
        if SetOptions(state.parts.trash_keep_ms, state.parts.replication, state.parts.orphan_grace_ms) != wanted:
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
        before = len(self._state.parts.trash)
        for _ in range(TRASH_ROUNDS_MAX):
            if self._state.parts.sweeps:
                break  # no tree is freed during a sweep, and the command would add a step that is not paced
            due_ms = self._state.parts.next_trash_expiry_ms()
            if due_ms is None or due_ms > self._state.parts.clock_at(self._clock.wall_ms()):
                break
            await self._leadership.propose_or_raise(ExpireTrash(TRASH_BATCH))
        while self._state.parts.restore or self._state.parts.index_build:  # requests wait; each command is one step
            await self._leadership.propose_or_raise(ExpireTrash(TRASH_BATCH))
        expired = before - len(self._state.parts.trash)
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
        if self._state.parts.has_idle_sessions(self._idle_ms):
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
        parts = self._state.parts
        if term == last_term and (parts.locks.holder_count or parts.unlinked.is_in_use or parts.delegates.holders):
            passed_ms = round(1000 * min(now_s - last_s, LOCKS_STEP_MAX_S))
            await self._leadership.propose_or_raise(ExpireLocks(RETENTION_MS, passed_ms, HOLDERS_BATCH))
