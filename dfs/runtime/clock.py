"""Clocks that tests can replace, deadlines, and random numbers for retry jitter.

dfs has its own random generator. An application that seeds the global one must not have its sequence disturbed by dfs
threads, and identically seeded clients must not back off in lockstep.
"""

import math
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
TICK_S: Final = 0.25  # between two calls of `Pauses.tick`
PAUSE_MIN_S: Final = 1.0  # a shorter gap between two ticks is scheduling delay
PAUSES_MAX: Final = 64  # older pauses are forgotten, and count against a deadline again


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


class Pauses:
    """The periods in which this process did not run. They count against no deadline, since no peer could reply.

    The monotonic clock keeps running during SIGSTOP and, on Windows, during sleep. Such a pause is a gap between two
    calls of `tick`, which one thread makes every `TICK_S`. A process without that thread, as a daemon, has no pauses.
    """

    def __init__(self) -> None:
        self._ticked_s = math.inf
        self._gaps: tuple[tuple[float, float], ...] = ()

    def tick(self) -> None:
        now_s = time.monotonic()
        if now_s - self._ticked_s > PAUSE_MIN_S:
            self._gaps = (*self._gaps, (self._ticked_s, now_s))[-PAUSES_MAX:]
        self._ticked_s = now_s

    def stop(self) -> None:
        """Forget all pauses, because no more ticks follow."""
        self._ticked_s, self._gaps = math.inf, ()

    def total_s(self, since_s: float) -> float:
        """Return for how long the process has been paused since the monotonic time `since_s`."""
        if self._ticked_s == math.inf:
            return 0.0
        now_s, ticked_s = time.monotonic(), self._ticked_s
        gaps = dict(self._gaps)
        if now_s - ticked_s > PAUSE_MIN_S:  # this thread has resumed before the one that ticks
            gaps[ticked_s] = now_s
        return sum(max(0.0, end_s - max(start_s, since_s)) for start_s, end_s in gaps.items())


PAUSES: Final = Pauses()
after_fork(PAUSES.stop)


def running_s(since_s: float) -> float:
    """Return for how long this process has run since the monotonic time `since_s`."""
    return time.monotonic() - since_s - PAUSES.total_s(since_s)


class _Timer(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A base class, because only then can a field be keyword-only while those of subclasses are positional."""

    set_s: float = msgspec.field(default_factory=time.monotonic)


class Deadline(_Timer, frozen=True, gc=False):
    """An absolute timeout. It is passed through every step of a call, so that all steps share one time budget."""

    at_s: float  # of time.monotonic()

    @classmethod
    def after(cls, seconds: float) -> Deadline:
        return cls(time.monotonic() + seconds)

    @property
    def due_s(self) -> float:
        """`at_s`, postponed by the `Pauses` since it was set."""
        return self.at_s + PAUSES.total_s(self.set_s)

    def remaining_s(self) -> float:
        """Return the seconds left, 0.0 when it has passed."""
        return max(0.0, self.due_s - time.monotonic())

    @property
    def has_passed(self) -> bool:
        return time.monotonic() >= self.due_s

    def check(self, doing: str) -> float:
        """Return the seconds left. If there are none, raise `DeadlineExceeded` with the activity `doing`."""
        left = self.due_s - time.monotonic()
        if left <= 0:
            raise DeadlineExceeded(f"the deadline passed while {doing}; try again, or allow more time with --timeout")
        return left

    def no_later_than(self, seconds: float) -> Deadline:
        """Return this deadline or `seconds` from now, whichever is earlier."""
        return Deadline(min(self.due_s, time.monotonic() + seconds))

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
        now_s, self.excused_s = time.monotonic(), 0.0
        force_setattr(self, "at_s", max(self.at_s, now_s + self.stall_s))
        force_setattr(self, "set_s", now_s)

    def received(self, size: int) -> None:
        self.restart()
        now_s = self.set_s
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
