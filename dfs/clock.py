"""Clocks that tests can replace, deadlines, and random numbers for retry jitter.

dfs has its own random generator. An application that seeds the global one must not have its sequence disturbed by dfs
threads, and identically seeded clients must not back off in lockstep.
"""

from __future__ import annotations

import random
import time
from typing import Protocol

import msgspec

from dfs.errors import DeadlineExceeded
from dfs.system.host import after_fork
from dfs.system.host import boot_s as boot_s  # noqa: PLC0414 - exported


class Clock(Protocol):
    """A time source. `monotonic` measures intervals in seconds; `wall_ms` is milliseconds since the Unix epoch."""

    def monotonic(self) -> float: ...

    def wall_ms(self) -> int: ...


class SystemClock:
    """The machine's clocks."""

    monotonic = staticmethod(time.monotonic)

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


SYSTEM_CLOCK = SystemClock()


class Deadline(msgspec.Struct, frozen=True, gc=False):
    """An absolute timeout. It is passed through every step of a call, so that all steps share one time budget."""

    at_s: float  # of time.monotonic()

    @classmethod
    def after(cls, seconds: float) -> Deadline:
        return cls(time.monotonic() + seconds)

    def remaining_s(self) -> float:
        """Return the seconds left, 0.0 when it has passed."""
        return max(0.0, self.at_s - time.monotonic())

    @property
    def has_passed(self) -> bool:
        return time.monotonic() >= self.at_s

    def check(self, doing: str) -> float:
        """Return the seconds left. If there are none, raise `DeadlineExceeded` with the activity `doing`."""
        left = self.at_s - time.monotonic()
        if left <= 0:
            raise DeadlineExceeded(f"the deadline passed while {doing}; try again, or allow more time with --timeout")
        return left

    def no_later_than(self, seconds: float) -> Deadline:
        """Return this deadline or `seconds` from now, whichever is earlier."""
        return Deadline(min(self.at_s, time.monotonic() + seconds))


NOW = Deadline(0.0)  # an expired deadline, for polling without blocking

_generator = random.Random()  # noqa: S311 - not used for secrets
after_fork(_generator.seed)  # otherwise parent and child would produce the same sequence


def random_fraction() -> float:
    """Return a random number in [0, 1)."""
    return _generator.random()
