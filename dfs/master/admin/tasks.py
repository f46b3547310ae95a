"""Runs the administrative requests whose work grows with the state as tasks of the leader.

A task outlives its request. While it runs, the request is answered with `Overloaded` and the progress. The client
repeats it with the same `run`, and thereby joins the task. A request without a `run` is served directly.

Tasks end with the leadership. The repeated request then starts them again on the new leader.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dfs.errors import IN_PROGRESS, DfsError, Overloaded
from dfs.master.backup.coordinator import BackupCoordinator
from dfs.master.component import Component, Handler, Interceptor
from dfs.master.healing.tasks import Removal
from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.runtime.clock import Deadline

KINDS: Final = (
    m.TakeBackup,
    m.RemoveBackup,
    m.RemoveServer,
    m.DecommissionServer,
    m.SetMaintenance,
    m.BalanceServers,
    m.DrainDisk,
    m.DeleteStrays,
    m.MeasureSnapshots,
)
TASKS_MAX: Final = 64
TASK_TIMEOUT_S: Final = 3600.0  # for the steps of a task that wait for the masters
WAIT_SHARE: Final = 0.75  # of its time, which a request spends waiting for its task
RESULT_KEPT_S: Final = 1800.0  # as long as a client may repeat its request, whose reply may have been lost
RESULTS_MAX: Final = 1024
RESULTS_SIZE_MAX: Final = 8 * 1024 * 1024  # encoded, with their requests


@dataclass(frozen=True, slots=True)
class _Task:
    request: m.Message  # without its `run`
    change_count: int  # of the state when it was requested
    future: asyncio.Task[m.Message]


class _KeptResult(NamedTuple):
    size: int
    expiry: asyncio.TimerHandle


class AdminTasks:
    """A new run, such as a command that was interrupted and typed again, may join the latest task."""

    def __init__(self, state: MasterState, backups: BackupCoordinator, removal: Removal) -> None:
        self._state, self._backups, self._removal = state, backups, removal
        self._by_run: dict[bytes, _Task] = {}
        self._kept: dict[bytes, _KeptResult] = {}  # the finished runs of `_by_run`, oldest first
        self._latest: _Task | None = None
        self._running: set[asyncio.Task[m.Message]] = set()

    def component(self) -> Component:
        return Component(interceptors=[Interceptor(KINDS, lambda _: True, self._serve)], on_leadership=self._reset)

    def _reset(self) -> None:
        for run, task in list(self._by_run.items()):
            self._forget(run, task.future)
        self._latest = None

    async def _serve(self, message: Any, context: RequestContext, handler: Handler) -> m.Message:
        if not message.run:
            self._latest = None
            return await handler(message, context)
        task, how = self._by_run.get(message.run), "joined"
        if task is None:
            request = replace(message, run=b"")
            task, how = self._joinable(request) or self._start(request, context, handler), "started"
            self._by_run[message.run] = self._latest = task
            task.future.add_done_callback(lambda done: self._keep(message, done))
        await asyncio.wait([task.future], timeout=WAIT_SHARE * context.deadline.remaining_s())
        if not task.future.done():
            return m.ErrorReply.of(Overloaded(self._progress(message), **{IN_PROGRESS: how}))
        if task.future.exception() or isinstance(task.future.result(), m.ErrorReply):  # a retry must start again
            self._forget(message.run, task.future)
        return task.future.result()

    def _joinable(self, request: m.Message) -> _Task | None:
        """Return the latest task if it is running, and will have the result that a new one would have."""
        if (task := self._latest) is None or task.future.done() or task.request != request:
            return None
        is_unchanged = task.change_count == self._state.parts.lineage.change_count
        return task if is_unchanged or not isinstance(request, m.TakeBackup | m.MeasureSnapshots) else None

    def _start(self, message: m.Message, context: RequestContext, handler: Handler) -> _Task:
        async def run() -> m.Message:
            try:
                return await handler(message, replace(context, deadline=Deadline.after(TASK_TIMEOUT_S)))
            except DfsError as error:
                return m.ErrorReply.of(error)

        if len(self._running) >= TASKS_MAX:
            raise Overloaded(f"{TASKS_MAX} administrative tasks are running; try again later")
        future = asyncio.create_task(run())
        self._running.add(future)
        future.add_done_callback(self._running.discard)
        return _Task(message, self._state.parts.lineage.change_count, future)

    def _keep(self, message: Any, done: asyncio.Future[m.Message]) -> None:
        """Keep the result of a run until it expires. Beyond the limits, drop the oldest results, but never this one."""
        if (task := self._by_run.get(message.run)) is None or task.future is not done:
            return
        size = len(m.encode(message)) + (0 if done.cancelled() or done.exception() else len(m.encode(done.result())))
        while self._kept and (
            len(self._kept) >= RESULTS_MAX or size + sum(it.size for it in self._kept.values()) > RESULTS_SIZE_MAX
        ):
            oldest = next(iter(self._kept))
            self._forget(oldest, self._by_run[oldest].future)
        expiry = done.get_loop().call_later(RESULT_KEPT_S, self._forget, message.run, done)
        self._kept[message.run] = _KeptResult(size, expiry)

    def _forget(self, run: bytes, future: asyncio.Future[m.Message]) -> None:
        if (task := self._by_run.get(run)) is not None and task.future is future:
            del self._by_run[run]
            if (kept := self._kept.pop(run, None)) is not None:
                kept.expiry.cancel()  # the timer refers to the result

    def _progress(self, message: m.Message) -> str:
        match message:
            case m.TakeBackup() | m.RemoveBackup():
                return f"the leader is {self._backups.progress}"
            case m.RemoveServer():
                return f"the leader is {self._removal.progress}"
            case m.MeasureSnapshots():
                return "the leader is measuring the snapshots"
        return "the leader is examining the chunks and the chunk servers"
