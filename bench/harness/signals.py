"""Signal handling that lets an interrupted run clean up its processes and files."""

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Final

ENDING: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def exit_on_signals() -> None:
    """Make SIGINT, SIGTERM and SIGHUP raise `SystemExit` each time they arrive."""
    for number in ENDING:
        signal.signal(number, _end)


def _end(number: int, _: FrameType | None) -> None:
    if number in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
        # Another thread has received it, and Python runs every handler in the main thread, whatever its mask.
        signal.raise_signal(number)  # it stays pending until `signals_blocked` ends
    else:
        sys.exit(128 + number)


@contextmanager
def signals_blocked() -> Iterator[None]:
    """Block these signals during cleanup, and during fork, where Python discards exceptions from handlers."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def unblock_signals() -> None:
    """Unblock the signals in a child that was forked inside `signals_blocked`."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING)
