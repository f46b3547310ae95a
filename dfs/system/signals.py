"""Signals that mean something else for a while."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any, Final

ENDING: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def handled(
    handler: Callable[[int, FrameType | None], Any] | signal.Handlers, numbers: Sequence[signal.Signals] = ENDING
) -> Iterator[None]:
    """Handle signals so for a while; elsewhere than in the main thread that is not possible."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    heeded = [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]  # nohup stays what it is
    before = {number: signal.signal(number, handler) for number in heeded}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)
