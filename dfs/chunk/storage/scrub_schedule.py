"""Decides how fast a disk is scrubbed, and whether its scrubbing is overdue. Pure."""

from dataclasses import dataclass
from typing import Final

FILE_COST: Final = 64 * 1024  # bytes charged against the rate for opening a replica, to account for seeks
PASS_SHARE: Final = 0.8  # of the period, for one pass; the rest absorbs restarts
CATCH_UP_FACTOR: Final = 3  # of the scheduled rate, while a pass is behind
OVERDUE_PERIODS: Final = 2  # passes that keep their schedule stay below 1 + PASS_SHARE


@dataclass(frozen=True, slots=True)
class PassSchedule:
    """The schedule of a pass that reads `cost` bytes and was due to begin at `due_ms`."""

    cost: int
    due_ms: int
    period_s: float

    @property
    def _rate(self) -> float:
        return self.cost / (PASS_SHARE * self.period_s) if self.period_s else 0.0

    def is_behind(self, done: int, now_ms: int) -> bool:
        """Return whether a pass that has read `done` bytes is late. It must not yield to clients then."""
        return done < self._rate * (now_ms - self.due_ms) / 1000

    def rate(self, done: int, now_ms: int) -> int:
        """Return the bytes per second that keep the schedule, or catch up with it."""
        return round(self._rate * (CATCH_UP_FACTOR if self.is_behind(done, now_ms) else 1))


def overdue_s(verified_since_ms: int, now_ms: int, period_s: float) -> float:
    """Return the time since `verified_since_ms` if it is too long, or else 0. A time or period of 0 means none."""
    age_s = (now_ms - verified_since_ms) / 1000
    return age_s if period_s and verified_since_ms and age_s > OVERDUE_PERIODS * period_s else 0.0
