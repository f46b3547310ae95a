"""The table of snapshot schedules, and the calendar of their periods. Periods are in UTC, and weeks start on Monday.

A schedule belongs to an inode, so it follows its directory through renames. It records the names of the snapshots that
it took, and never removes any other.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table, require
from dfs.net.messages import SCHEDULE_INTERVAL, SCHEDULE_PERIODS, period_kind, period_length_s

SCHEDULES_MAX: Final = 3_000  # per cluster; a directory has up to four
_KINDS: Final = (SCHEDULE_INTERVAL, *SCHEDULE_PERIODS)
_MONDAY_MS: Final = 4 * 86_400_000  # 1970-01-05, from which all periods are counted


@dataclass(slots=True)
class Schedule:
    """One snapshot of a directory per period, of which the newest `keep` are kept."""

    inode: int
    period: str
    keep: int
    due_ms: int  # the earliest time for the next snapshot
    names: list[str] = field(default_factory=list)  # the existing snapshots that it took, oldest first

    def period_end_ms(self, now_ms: int) -> int:
        """Return the start of the period after the one that contains `now_ms`."""
        length_ms = 1000 * period_length_s(self.period)
        return now_ms - (now_ms - _MONDAY_MS) % length_ms + length_ms

    def set_period(self, period: str, now_ms: int) -> None:
        """Change the interval. A snapshot that is due stays due; otherwise the next one starts the next new period."""
        if period != self.period:
            self.period = period
            if self.due_ms > now_ms:
                self.due_ms = self.period_end_ms(now_ms)

    def name_at(self, now_ms: int) -> str:
        """Return the name for a snapshot that is taken at `now_ms`, such as hourly-20260131-0900."""
        now = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=now_ms)
        return f"{self.period}-{now:%Y%m%d-%H%M}"


class ScheduleTable:
    """The snapshot schedules, by directory inode and kind of period, in the order of their creation."""

    def __init__(self) -> None:
        self._schedules: dict[tuple[int, str], Schedule] = {}

    def __len__(self) -> int:
        return len(self._schedules)

    def __iter__(self) -> Iterator[Schedule]:
        return iter(self._schedules.values())

    def get(self, inode: int, period: str) -> Schedule | None:
        return self._schedules.get((inode, period_kind(period)))

    def of(self, inode: int) -> list[Schedule]:
        """Return the schedules of a directory in the order interval, hourly, daily, weekly."""
        return [found for kind in _KINDS if (found := self._schedules.get((inode, kind))) is not None]

    def add(self, schedule: Schedule) -> None:
        self._schedules[schedule.inode, period_kind(schedule.period)] = schedule

    def remove(self, inode: int, period: str) -> None:
        self._schedules.pop((inode, period_kind(period)), None)

    def forget_snapshot(self, inode: int, name: str) -> None:
        """Record that a snapshot was removed. A user's later snapshot with the same name belongs to no schedule."""
        for schedule in self.of(inode):
            if name in schedule.names:
                schedule.names.remove(name)

    def check_invariants(self) -> None:
        for schedule in self:
            assert period_length_s(schedule.period), f"{schedule} has an unknown period"
            assert schedule.keep > 0, f"{schedule} keeps no snapshot"


# --- checkpoint rows


class ScheduleRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A snapshot schedule; the fields of `Schedule`."""

    inode: int
    period: str
    keep: int
    due_ms: int
    snapshots: list[str]


class ScheduleRows(msgspec.Struct, frozen=True, array_like=True, tag=117):
    rows: list[ScheduleRow]  # in the order of their creation; absent before LEVEL_SCHEDULES


def _rows(schedules: ScheduleTable) -> Iterator[tuple[int, ScheduleRow]]:
    for one in schedules:
        yield 48 + 32 * len(one.names), ScheduleRow(one.inode, one.period, one.keep, one.due_ms, one.names)


def _restore(schedules: ScheduleTable, row: ScheduleRow) -> None:
    require(period_length_s(row.period) > 0 and row.keep > 0, "invalid snapshot schedule")
    schedules.add(Schedule(row.inode, row.period, row.keep, row.due_ms, row.snapshots))


SCHEDULES: Final = Table[ScheduleTable, ScheduleRow](
    piece=ScheduleRows,
    export_name="schedule",
    export_fields={},
    rows=_rows,
    restore=_restore,
    check_invariants=ScheduleTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # a schedule belongs to an inode
)
