"""Moves a mount to the background, while `dfs mount` waits to learn whether it has succeeded."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final

from dfs.system.signals import handled

READY: Final = b"ready"  # sent to the waiting parent
_STANDARD_STREAMS: Final = (0, 1, 2)


def in_background(work: Callable[[Callable[[], None], Callable[[], None]], int]) -> int:
    """Run `work(ready, leave)` in a child process. Return 0 when it calls `ready`, or its status if it exits earlier.

    In the child, this function returns the result of `work`. Until it is ready, the child shares this process's
    standard error. Each process that `work` forks must call `ready` or `leave`, which detaches it from the standard
    streams. Call this function before any thread is started.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the exit status
    reader, writer = os.pipe()
    child_pid = os.fork()
    if child_pid:
        os.close(writer)
        return _wait_until_ready(child_pid, reader)
    os.close(reader)
    os.setsid()

    def leave() -> None:
        os.chdir("/")
        silence_standard_streams()
        os.close(writer)

    def ready() -> None:
        os.write(writer, READY)
        leave()

    return work(ready, leave)


def silence_standard_streams() -> None:
    """Connect standard input, output and error to /dev/null."""
    null = os.open(os.devnull, os.O_RDWR)
    for stream in _STANDARD_STREAMS:
        os.dup2(null, stream)
    os.close(null)


def _wait_until_ready(child_pid: int, reader: int) -> int:
    """Wait until all background processes have closed the pipe. Return 0 if one was ready, or else a failure status."""
    with _forwarding_signals(child_pid), os.fdopen(reader, "rb") as pipe:
        if pipe.read() == READY:
            return 0
    _, wait_status = os.waitpid(child_pid, 0)
    return os.waitstatus_to_exitcode(wait_status) or 1  # an exit before `ready` is a failure, whatever its status


@contextlib.contextmanager
def _forwarding_signals(pid: int) -> Iterator[None]:
    """Forward termination signals to `pid`, so that a cancelled mount cannot complete later.

    The first of them takes effect in this process when the block ends.
    """
    received: list[int] = []

    def forward(number: int, _frame: FrameType | None) -> None:
        received.append(number)
        os.kill(pid, signal.SIGTERM)

    try:
        with handled(forward):
            yield
    finally:
        if received:
            signal.raise_signal(received[0])
