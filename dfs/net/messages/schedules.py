"""Requests about snapshot schedules."""

import re
from typing import Final

from dfs.errors import InvalidArgument
from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

SCHEDULE_PERIODS: Final = ("hourly", "daily", "weekly")
SCHEDULE_INTERVAL: Final = "every"  # the kind of schedule whose period is an interval, such as "every-5m"
SCHEDULE_INTERVAL_MAX_S: Final = 86_400
SCHEDULE_KEEP_MAX: Final = 1_000  # snapshots that one schedule keeps
SCHEDULES_PAGE_MAX: Final = 50  # directories in one ListSchedulesReply
_PERIODS_S: Final = {"hourly": 3600, "daily": 86_400, "weekly": 7 * 86_400}


def interval_period(every_s: float) -> str:
    """Return the name of the period with this length, such as every-5m or every-6h; raise `InvalidArgument`."""
    if not 0 < every_s <= SCHEDULE_INTERVAL_MAX_S or every_s % 60:
        raise InvalidArgument(f"the interval must be a whole number of minutes from 1m to 24h, got {every_s:g} s")
    return f"every-{every_s // 60:.0f}m" if every_s % 3600 else f"every-{every_s // 3600:.0f}h"


def period_length_s(period: str) -> int:
    """Return the length of a schedule's period, or 0 if its name is unknown."""
    if match := re.fullmatch(r"every-([0-9]{1,4})([mh])", period):
        return int(match[1]) * (60 if match[2] == "m" else 3600)
    return _PERIODS_S.get(period, 0)


def period_kind(period: str) -> str:
    """Return SCHEDULE_INTERVAL or one of SCHEDULE_PERIODS. A directory has at most one schedule of each kind."""
    return period.partition("-")[0]


class ScheduleStatus(p.Part, frozen=True, array_like=True):
    """A schedule that takes a snapshot of a directory once per period, and keeps the newest `keep`."""

    directory: str
    period: str  # "hourly", "daily", "weekly", or an interval such as "every-5m" or "every-6h"
    keep: int
    snapshot_count: int  # existing snapshots that this schedule took
    newest: str  # the name of the newest of them, or ""
    due_ms: int  # when the next snapshot is due; in the past until it has been taken
    error: str = ""  # why the snapshot that is due could not be taken, or ""


@message(0x0750)
class SetSchedule(Mutation, frozen=True, array_like=True):
    """Set how many hourly, daily and weekly snapshots of a directory the leader keeps. Reply: ListSchedulesReply.

    -1 leaves a schedule unchanged. 0 removes it, but not its snapshots. An interval schedule stays unchanged and is not
    in the reply, because the clients that send this request know only these three periods.
    """

    path: str
    hourly: int
    daily: int
    weekly: int


@message(0x0751)
class ListSchedules(Message, frozen=True, array_like=True):
    """List the snapshot schedules of `path` and its descendants, sorted by directory, after the directory `after`."""

    path: str
    after: str = ""


@message(0x0752)
class ListSchedulesReply(Message, frozen=True, array_like=True):
    entries: tuple[ScheduleStatus, ...]
    has_more: bool = False


@message(0x0753)
class SetSchedules(Mutation, frozen=True, array_like=True):
    """Like SetSchedule, and also keep `keep` snapshots that are taken every `every_s`. Reply: ListSchedulesReply.

    With `every_s` 0, the interval stays unchanged. A new interval schedule needs both fields.
    """

    path: str
    hourly: int
    daily: int
    weekly: int
    every_s: int
    keep: int
