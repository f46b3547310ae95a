"""Handle or block signals temporarily, and wait without missing one."""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from types import FrameType
from typing import Any, Final

ENDING: Final = (signal.SIGINT, signal.SIGTERM, signal.Signals["SIGBREAK" if sys.platform == "win32" else "SIGHUP"])
# How long one wait of the main thread may take. On Windows, Ctrl-C is noticed only between waits.
WAIT_SLICE_S: Final = 0.2 if sys.platform == "win32" else None


if sys.platform == "win32":

    def result_of[T](future: futures.Future[T]) -> T:
        """Wait for the result of a future, and notice Ctrl-C meanwhile."""
        while not future.done():
            futures.wait([future], WAIT_SLICE_S)
        return future.result()

else:
    result_of = futures.Future.result


@contextlib.contextmanager
def handled(
    handler: Callable[[int, FrameType | None], Any] | signal.Handlers, numbers: Sequence[signal.Signals] = ENDING
) -> Iterator[None]:
    """Install `handler` for the duration of the context. Outside the main thread, do nothing."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    heeded = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]  # respect nohup
    before = {number: signal.signal(number, handler) for number in heeded}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)


@contextlib.contextmanager
def all_blocked() -> Iterator[None]:
    """Block all signals in this thread, and so in the threads that it starts. Windows has no signal masks."""
    with contextlib.ExitStack() as stack:
        if sys.platform != "win32":
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            stack.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
        yield
