"""Requests about snapshot schedules."""

from __future__ import annotations

from typing import Final

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

SCHEDULE_PERIODS: Final = ("hourly", "daily", "weekly")
SCHEDULE_KEEP_MAX: Final = 1_000  # snapshots that one schedule keeps
SCHEDULES_PAGE_MAX: Final = 50  # directories in one ListSchedulesReply


class ScheduleStatus(p.Part, frozen=True, array_like=True):
    """A schedule that takes a snapshot of a directory once per hour, day or week, and keeps the newest `keep`."""

    directory: str
    period: str  # "hourly", "daily" or "weekly"
    keep: int
    snapshot_count: int  # existing snapshots that this schedule took
    newest: str  # the name of the newest of them, or ""
    due_ms: int  # when the next snapshot is due; in the past until it has been taken
    error: str = ""  # why the snapshot that is due could not be taken, or ""


@message(0x0750)
class SetSchedule(Mutation, frozen=True, array_like=True):
    """Set how many hourly, daily and weekly snapshots of a directory the leader keeps. Reply: ListSchedulesReply.

    -1 leaves a schedule unchanged. 0 removes it, but not its snapshots.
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
