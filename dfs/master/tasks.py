"""Runs the background tasks of a master's components."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from dfs.errors import DfsError, NoQuorum, NotLeader, OutcomeUnknown
from dfs.master.component import BackgroundTask, Component, Routine
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class TaskRunner:
    """Runs nothing before `start`, so that a simulation can call the `tasks` itself, under its own clock."""

    def __init__(self, may_run: Callable[[], bool]) -> None:
        """`may_run` says whether this master is a leader that serves. Routines run regardless."""
        self.may_run = may_run
        self.tasks: dict[str, BackgroundTask] = {}  # by name
        self._election_tasks: list[BackgroundTask] = []
        self._routines: dict[str, Routine] = {}
        self._running: set[asyncio.Task[None]] = set()  # the event loop holds only weak references to tasks
        self._is_started = False

    def install(self, components: Sequence[Component]) -> None:
        for component in components:
            for task in component.tasks:
                assert task.name not in self.tasks, f"two background tasks are named {task.name}"
                self.tasks[task.name] = task
            self._election_tasks += component.election_tasks
            self._routines.update(component.routines)

    def start(self) -> None:
        self._is_started = True
        self.on_elected()
        for name, task in self.tasks.items():
            self._spawn(f"task-{name}", run_periodically(task, self.may_run))
        for name, routine in self._routines.items():
            self._spawn(name, routine())

    def on_elected(self) -> None:
        if self._is_started and self.may_run():
            for task in self._election_tasks:
                self._spawn(f"elected-{task.name}", run_and_log_errors(task))

    async def close(self) -> None:
        """Cancel everything that is running, and wait for it to end."""
        self._is_started = False
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    def _spawn(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work, name=name)
        self._running.add(task)
        task.add_done_callback(self._running.discard)


async def run_periodically(task: BackgroundTask, may_run: Callable[[], bool] | None = None) -> None:
    """Run a background task periodically until cancelled, except while `may_run` returns False."""
    while True:
        await asyncio.sleep(task.interval_s)
        if may_run is None or may_run():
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
