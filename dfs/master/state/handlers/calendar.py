"""Reset the calendar time of the replicated state without moving its clock back.

The state clock orders chunk handles, history marks and backups, which are stored outside the state, and it measures all
durations. It must therefore never decrease. Only what users know as a date follows the calendar time, which is the
state clock minus an offset: file times, snapshot times, schedules and key expiry. A reset increases the offset, and
leaders add the offset to their wall clock (docs/internals/masters.md).

Moving the state clock back would make new handles sort before those of orphans, and leave a backup from the future as
the newest. Tokens and the audit log use the wall clock, and leases use elapsed time, so a reset affects neither. The
offset is part of checkpoints, backups and exports.
"""

from dfs.errors import InvalidArgument
from dfs.master.state.cluster.schedules import Schedule
from dfs.master.state.commands import SetCalendar
from dfs.master.state.operations.declarations import Change, leader_command
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.paths import ROOT
from dfs.rules.formatting import rough_duration

TOLERANCE_MS = 5_000  # a calendar time that is no further ahead is not reset


def plan_reset(parts: StateParts, time_ms: int) -> m.ResetTimeReply:
    """Return what setting the calendar time to `time_ms` would change."""
    ahead_ms = parts.calendar_ms - time_ms
    if ahead_ms <= TOLERANCE_MS:
        return m.ResetTimeReply(time_ms)
    keys = sorted(key.name for key in parts.keys if key.status(time_ms) != key.status(parts.calendar_ms))
    return m.ResetTimeReply(time_ms, ahead_ms, tuple(keys), len(_postponed(parts, time_ms)))


@leader_command(
    SetCalendar,
    changes={(lambda _: [ROOT]): Change.UNKNOWN},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=False,
)
def set_calendar(parts: StateParts, command: SetCalendar) -> m.ResetTimeReply:
    """Set the calendar time back. Repeating the command changes nothing."""
    time_ms = command.time_ms
    if time_ms <= 0:
        raise InvalidArgument(f"cannot reset the cluster time to {time_ms} ms")
    plan = plan_reset(parts, time_ms)
    if plan.ahead_ms:
        parts.clock_offset_ms += plan.ahead_ms
        parts.now_us = 1000 * time_ms
        parts.keys.limit_times(time_ms)
        for schedule in _postponed(parts, time_ms):
            schedule.due_ms = time_ms
    return plan


def offset_hint(ahead_ms: int) -> str:
    """Explain an error that a calendar time in the future has caused."""
    return f"the cluster time is {rough_duration(ahead_ms)} ahead of the clocks; correct it with `dfs admin reset-time`"


def _postponed(parts: StateParts, time_ms: int) -> list[Schedule]:
    """Return the schedules that would skip the next period."""
    return [schedule for schedule in parts.schedules if schedule.due_ms > schedule.period_end_ms(time_ms)]
