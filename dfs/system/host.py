"""Which operating system this is, and the process facilities that not every system has."""

import os
import sys
import time
from collections.abc import Callable
from typing import Final
lazy from datetime import UTC, datetime, timedelta

IS_LINUX: Final = sys.platform == "linux"  # servers and the mount need it
IS_WINDOWS: Final = sys.platform == "win32"


def after_fork(reset: Callable[[], object]) -> None:
    """Call `reset` in the child after each fork, if the system can fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=reset)


def calendar_time(seconds: float, *, is_local: bool) -> time.struct_time:
    """Convert a Unix time. Windows converts only the years 1970 to 3000; other times get the standard time zone."""
    try:
        return time.localtime(seconds) if is_local else time.gmtime(seconds)
    except OSError:
        offset_s = time.timezone if is_local else 0
        return (datetime.fromtimestamp(0, UTC) + timedelta(seconds=seconds - offset_s)).timetuple()


def boot_s() -> float:
    """Return the seconds since boot, including time spent in suspend if the system supports that.

    Use this for leases that another machine times: `time.monotonic` stops during suspend, and the wall clock can jump.
    """
    if sys.platform == "darwin":  # there, this clock counts sleep, and `time.monotonic` reads one that does not
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.clock_gettime(time.CLOCK_BOOTTIME) if sys.platform == "linux" else time.monotonic()
