"""Clocks that tests can replace, deadlines, and random numbers for retry jitter.

dfs has its own random generator. An application that seeds the global one must not have its sequence disturbed by dfs
threads, and identically seeded clients must not back off in lockstep.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Final, Protocol

import msgspec
from msgspec.structs import force_setattr

from dfs.errors import DeadlineExceeded
from dfs.system.host import after_fork
from dfs.system.host import boot_s as boot_s  # noqa: PLC0414 - exported

SLOW_REPORT_S: Final = 0.5  # shorter than a wait in the kernel, so that each such wait with progress is reported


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

    def restart(self) -> None:
        """Note that bytes have moved. This and the next methods matter only to a `StallTimeout`."""

    def received(self, size: int) -> None:
        """Note that `size` bytes have arrived, and that more are expected."""

    def delivered(self, size: int, seconds: float) -> None:
        """Note a peer's report that it has received `size` more bytes in `seconds`, and expects more."""


class StallTimeout(Deadline, frozen=False, gc=True):  # type: ignore[misc]  # msgspec allows a mutable subclass
    """The deadline of a transfer, which moves to `stall_s` from now whenever bytes move. One thread uses it.

    `on_slow(size, seconds)` is called at intervals of at least `SLOW_REPORT_S` while the transfer lasts and moves. The
    first interval begins at `since_s`, or else with the first bytes, so that a peer that stops is not reported as slow.
    When the deadline has passed, `check` lets `excuse(deadline)` return a later one.
    """

    stall_s: float
    on_slow: Callable[[int, float], object] | None = None
    excuse: Callable[[float], float] | None = None
    since_s: float = 0.0
    excused_s: float = 0.0  # by how much `excuse` has postponed the deadline since the last progress
    size: int = 0  # all bytes given to `received`
    reported_size: int = 0

    def check(self, doing: str) -> float:
        if self.excuse is not None and time.monotonic() >= self.at_s:
            due_s = self.at_s - self.excused_s
            self.excused_s = max(0.0, self.excuse(due_s) - due_s)
            force_setattr(self, "at_s", due_s + self.excused_s)
        return Deadline.check(self, doing)

    def restart(self) -> None:
        force_setattr(self, "at_s", max(self.at_s, time.monotonic() + self.stall_s))
        self.excused_s = 0.0

    def received(self, size: int) -> None:
        now_s, self.excused_s = time.monotonic(), 0.0
        force_setattr(self, "at_s", max(self.at_s, now_s + self.stall_s))
        self.size += size
        if not self.since_s:
            self.since_s, self.reported_size = now_s, self.size
        elif now_s - self.since_s >= SLOW_REPORT_S:
            size, seconds = self.size - self.reported_size, now_s - self.since_s
            self.since_s, self.reported_size = now_s, self.size
            self.delivered(size, seconds)

    def delivered(self, size: int, seconds: float) -> None:
        self.restart()
        if self.on_slow is not None:
            self.on_slow(size, seconds)


NOW = Deadline(0.0)  # an expired deadline, for polling without blocking

_generator = random.Random()  # noqa: S311 - not used for secrets
after_fork(_generator.seed)  # otherwise parent and child would produce the same sequence


def random_fraction() -> float:
    """Return a random number in [0, 1)."""
    return _generator.random()
