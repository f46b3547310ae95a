"""Keeps the timeouts of a daemon's threads running when the wall clock is set back. Linux only.

A build of Python for glibc before 2.30, such as conda-forge's, times every lock, event and queue by the wall clock.
When NTP corrects a clock that was an hour ahead, each wait in progress would last an hour longer, and a chunk server
would send no heartbeat. After a signal, Python computes the rest of a wait from the monotonic clock.
"""

import contextlib
import signal
import threading
import time
from typing import Final

from dfs.system.signals import all_blocked
from dfs.system.syscalls import signal_thread

CHECK_INTERVAL_S: Final = 0.5
STEP_MIN_S: Final = 0.25  # a smaller step only delays one wait by that much
_WAKE: Final = signal.SIGURG  # nothing else uses it, and programs ignore it by default


def follow_clock_steps() -> None:
    """Interrupt the waits of all threads after each step back. Only the first call in the main thread has an effect."""
    if threading.current_thread() is threading.main_thread() and signal.getsignal(_WAKE) is not _do_nothing:
        signal.signal(_WAKE, _do_nothing)
        with all_blocked():
            threading.Thread(target=_watch, args=(_offset_s(),), name="dfs-clock-steps", daemon=True).start()


def _do_nothing(_number: int, _frame: object) -> None:
    """Handle the signal, because an ignored one interrupts nothing."""


def _offset_s() -> float:
    return time.time() - time.monotonic()


def _watch(offset_s: float) -> None:
    """A clock that jumps ahead and back between two checks goes unnoticed."""
    while True:
        time.sleep(CHECK_INTERVAL_S)  # it uses the monotonic clock on every build
        previous_s, offset_s = offset_s, _offset_s()
        if offset_s < previous_s - STEP_MIN_S:
            for thread in threading.enumerate():
                with contextlib.suppress(ProcessLookupError):  # the thread has ended
                    signal_thread(thread.native_id or threading.get_native_id(), _WAKE)
