"""Runs blocking code in virtual time. Its thread and the event loop take turns, so a seed still replays exactly."""

import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

from tests.support.doubles.virtual_loop import MachineDied


class LockstepThread:
    def __init__(self) -> None:
        self._steps: SimpleQueue[Coroutine[Any, Any, Any] | None] = SimpleQueue()  # None ends the run
        self._results: SimpleQueue[Any] = SimpleQueue()

    async def run(self, function: Callable[[], object]) -> None:
        """Call a function that blocks only in `wait`, and raise its exception."""
        outcome: Future[object] = Future()
        thread = threading.Thread(target=self._main, args=(function, outcome), daemon=True)
        thread.start()
        try:
            while (step := self._steps.get()) is not None:
                self._results.put(await step)
        except BaseException:  # including the end of the simulation, which closes the tasks of killed machines
            self._results.put(MachineDied)
            raise
        finally:
            thread.join()
        outcome.result()

    def wait(self, step: Coroutine[Any, Any, Any]) -> Any:
        """Block the thread while the event loop runs a coroutine, and return its result."""
        self._steps.put(step)
        if (result := self._results.get()) is MachineDied:
            raise MachineDied
        return result

    def _main(self, function: Callable[[], object], outcome: Future[object]) -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001 - `run` raises it
            outcome.set_exception(error)
        self._steps.put(None)
