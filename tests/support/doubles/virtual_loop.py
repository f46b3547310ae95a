"""An asyncio event loop on virtual time, with machines that can be killed, paused or given skewed clocks.

Everything runs deterministically on one thread, so the same random numbers reproduce the same run. A callback belongs
to the machine in whose context it was scheduled, as do the callbacks that it schedules. A dead machine's callbacks
never run, and a paused machine's are deferred, so a kill needs no cooperation from the killed code.
"""

import asyncio
import contextlib
import heapq
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any, cast

STEPS_MAX = 1_000_000  # callbacks per run, ten times the usual number; more indicates a busy loop

_machine: ContextVar[Machine | None] = ContextVar("virtual_machine", default=None)


class MachineDied(BaseException):
    """The machine running this code has died. This is not an `Exception`, so that no handler can survive it."""


class Machine:
    """One incarnation of a computer, from boot to kill. Its disk outlives it and is modelled separately."""

    def __init__(self, loop: VirtualLoop, name: str, *, clock_rate: float = 1.0, clock_start_s: float = 0.0) -> None:
        self.name = name
        self.is_alive = True
        self.is_paused = False
        self._loop = loop
        self._rate, self._ahead_s = clock_rate, clock_start_s
        self._slept_s = 0.0
        self._asleep_since_s: float | None = None
        self._deferred: list[VirtualHandle] = []
        self.context = copy_context()
        self.context.run(_machine.set, self)
        loop.machines.append(self)

    def __repr__(self) -> str:
        return f"Machine({self.name})"

    def monotonic(self) -> float:
        """Return this machine's monotonic clock, which may run fast or slow."""
        return (self._loop.now_s - self._slept_s) * self._rate + self._ahead_s

    def boot_s(self) -> float:
        """Return the clock that keeps running while the machine is suspended."""
        return self._loop.now_s * self._rate + self._ahead_s

    def jump_clock(self, seconds: float) -> None:
        """Advance the clock abruptly, as after a virtual machine is resumed."""
        self._ahead_s += seconds

    def kill(self) -> None:
        self.is_alive = False
        self._deferred.clear()

    def pause(self) -> None:
        self.is_paused = True

    def resume(self) -> None:
        """Resume, and run the deferred callbacks in order."""
        self.is_paused = False
        if self._asleep_since_s is not None:
            self._slept_s += self._loop.now_s - self._asleep_since_s
            self._asleep_since_s = None
        deferred, self._deferred = self._deferred, []
        for handle in deferred:
            self._loop.make_ready(handle)

    def suspend(self) -> None:
        """Pause as in a system suspend, during which `monotonic` stops."""
        self.is_paused, self._asleep_since_s = True, self._loop.now_s

    def defer(self, handle: VirtualHandle) -> None:
        self._deferred.append(handle)

    def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in this machine's context."""
        return self.context.copy().run(function, *arguments)

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task on this machine."""
        return self._loop.create_task(coroutine, context=self.context.copy())


def current_machine() -> Machine | None:
    """Return the machine whose code is running, or `None` outside any machine."""
    return _machine.get()


class VirtualHandle:
    """A scheduled callback, equivalent to asyncio's Handle and TimerHandle."""

    __slots__ = ("arguments", "callback", "context", "is_cancelled", "machine", "when_s")

    def __init__(self, when_s: float, callback: Callable[..., object], arguments: Any, context: Context | None) -> None:
        self.when_s = when_s
        self.callback, self.arguments = callback, arguments
        self.context = context if context is not None else copy_context()
        self.machine: Machine | None = self.context.get(_machine)
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        return self.when_s


class VirtualLoop(asyncio.AbstractEventLoop):
    """The event loop. `on_step(machine)` runs after each callback of a machine; `errors` collects exceptions."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self._ready: deque[VirtualHandle] = deque()
        self._timers: list[tuple[float, int, VirtualHandle]] = []
        self._timer_count = 0
        self.steps = 0
        self.errors: list[BaseException] = []
        self.machines: list[Machine] = []  # includes dead machines
        self._tasks: list[asyncio.Task[Any]] = []
        self.on_step: Callable[[Machine], None] = lambda _machine: None

    # --- running

    def run[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine to completion, skipping idle time."""
        previous = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            task = self.create_task(main)
            while not task.done():
                self._advance()
                self._run_ready(task)
            return task.result()
        finally:
            asyncio._set_running_loop(previous)

    def _advance(self) -> None:
        """Advance the clock to the next timer if nothing is ready, and queue the timers that are due."""
        timers, ready = self._timers, self._ready
        if not ready:
            if not timers:
                raise AssertionError("deadlock: all tasks are waiting and no timer is scheduled")
            self.now_s = max(self.now_s, timers[0][0])
        while timers and timers[0][0] <= self.now_s:
            ready.append(heapq.heappop(timers)[2])

    def _run_ready(self, main: asyncio.Task[Any]) -> None:
        """Run ready callbacks until none is left or `main` has finished."""
        ready = self._ready
        while ready and not main.done():
            self.steps += 1
            if self.steps > STEPS_MAX:
                raise AssertionError(f"no result after {STEPS_MAX} steps: a callback is in a busy loop")
            handle = ready.popleft()
            machine = handle.machine
            if handle.is_cancelled or (machine is not None and not machine.is_alive):
                continue
            if machine is not None and machine.is_paused:
                machine.defer(handle)
                continue
            try:
                handle.context.run(handle.callback, *handle.arguments)
            except MachineDied:
                continue
            except Exception as error:  # noqa: BLE001 - collected for the checks of the run
                self.errors.append(error)
            if machine is not None and machine.is_alive:
                self.on_step(machine)

    def make_ready(self, handle: VirtualHandle) -> None:
        self._ready.append(handle)

    # --- the asyncio event loop interface

    def time(self) -> float:
        return self.now_s

    def call_soon(  # type: ignore[override]  # VirtualHandle is duck-typed
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> VirtualHandle:
        handle = VirtualHandle(self.now_s, callback, args, context)
        self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # there is one thread

    def call_later(  # type: ignore[override]  # likewise
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> VirtualHandle:
        return self.call_at(self.now_s + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]  # likewise
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> VirtualHandle:
        handle = VirtualHandle(when, callback, args, context)
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](  # type: ignore[override]  # the signature differs from version to version
        self, coro: Coroutine[Any, Any, T], *, name: str | None = None, context: Context | None = None
    ) -> asyncio.Task[T]:
        task = asyncio.Task(coro, loop=self, name=name, context=context)
        # The tasks of a killed machine are expected to stay unfinished.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        self._tasks.append(task)
        return task

    def close(self) -> None:
        """Collect the exceptions of tasks that were never awaited, and silently close the remaining tasks in order."""
        for task in self._tasks:
            if task.done() and getattr(task, "_log_traceback", False) and isinstance(task.exception(), Exception):
                self.errors.append(cast(Exception, task.exception()))
        for machine in self.machines:
            machine.kill()
        for task in self._tasks:
            with contextlib.suppress(BaseException):
                cast(Coroutine[Any, Any, Any], task.get_coro()).close()
        self._tasks.clear()

    def run_in_executor[T](  # type: ignore[override]
        self,
        executor: Any,
        func: Callable[..., T],
        *args: Any,
    ) -> asyncio.Future[T]:
        future = self.create_future()

        def run() -> None:
            if not future.cancelled():
                future.set_result(func(*args))

        self.call_soon(run)
        return future

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Do nothing: `_run_ready` catches the exceptions of callbacks, and `close` those of tasks."""
