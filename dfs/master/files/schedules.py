"""The leader's task that runs snapshot schedules (dfs.master.state.handlers.schedule_commands)."""

import asyncio
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import DfsError, NoQuorum, NotLeader, OutcomeUnknown, Overloaded
from dfs.master.component import Component
from dfs.master.files.tails import TailCoordinator
from dfs.master.leadership import TASK_TIMEOUT_S, Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.handlers.schedule_commands import RunSchedule, due_schedules, list_schedules
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import LIST, on_path
from dfs.net import messages as m
from dfs.paths import ROOT
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

RUNS_MAX: Final = 50  # commands per run; the next run continues
RETRY_S: Final = 30.0  # between the attempts of a failing schedule

log = get_logger(__name__)


class Failure(NamedTuple):
    """Why a schedule failed, and when to try it again, by the monotonic clock."""

    reason: str
    retry_s: float


class ScheduleTask:
    """Proposes the scheduled snapshots that are due, and remembers why any of them failed.

    Failures are not replicated. The snapshot stays due, so a new leader tries it at once and finds the reason itself.
    """

    name = "schedules"
    interval_s = 1.0

    def __init__(self, state: MasterState, leadership: Leadership, tails: TailCoordinator) -> None:
        self._state, self._leadership, self._tails = state, leadership, tails
        self._failures: dict[tuple[int, str], Failure] = {}  # by inode and period; only for schedules that are due

    def component(self) -> Component:
        return Component(reads={m.ListSchedules: self.list_schedules}, tasks=[self])

    async def run_once(self) -> None:
        due = {(one.inode, one.period): one for one in due_schedules(self._state.parts, self._leadership.now_ms())}
        failures = self._failures = {key: failure for key, failure in self._failures.items() if key in due}
        now_s = self._leadership.clock.monotonic()
        ready = [key for key in due if key not in failures or failures[key].retry_s <= now_s]
        ready.sort(key=lambda key: failures[key].retry_s if key in failures else 0.0)  # failures must not starve others
        for key in ready[:RUNS_MAX]:
            if reason := await self._run(due[key]):
                if key not in failures or failures[key].reason != reason:
                    log.warning("schedule_failed", directory=due[key].path, period=due[key].period, reason=reason)
                failures[key] = Failure(reason, self._leadership.clock.monotonic() + RETRY_S)
            else:
                failures.pop(key, None)

    async def _run(self, command: RunSchedule) -> str:
        """Propose one scheduled snapshot; return the reason if it failed."""
        try:
            async with asyncio.timeout(2 * TASK_TIMEOUT_S):
                reply = await self._tails.propose_sealed(command, Deadline.after(TASK_TIMEOUT_S))
        except NotLeader, NoQuorum, OutcomeUnknown:
            raise
        except DfsError as error:
            return error.message
        except TimeoutError:
            return "timed out while sealing the files under record append"
        if isinstance(reply, m.SnapshotReply):
            log.info("scheduled_snapshot_taken", directory=command.path, snapshot=reply.snapshot.name)
        if isinstance(reply, m.ErrorReply) and reply.code != Overloaded.code:  # waiting for a restore is no failure
            return reply.text
        return ""

    def statuses(self) -> Iterator[m.ScheduleStatus]:
        """Yield all schedules, each with its failure."""
        reply = self.list_schedules(m.ListSchedules(ROOT, ""))
        yield from reply.entries
        while reply.has_more and reply.entries:
            reply = self.list_schedules(m.ListSchedules(ROOT, reply.entries[-1].directory))
            yield from reply.entries

    @read(m.ListSchedules, paths={"path": follow()}, rights=on_path(LIST), is_counted=True)
    def list_schedules(self, query: m.ListSchedules) -> m.ListSchedulesReply:
        """Return a page of schedules, each with its failure."""
        found, has_more = list_schedules(self._state.parts, query)
        entries = (
            replace(status, error=failure.reason) if (failure := self._failures.get((inode, status.period))) else status
            for inode, status in found
        )
        return m.ListSchedulesReply(tuple(entries), has_more)
