"""Command handlers and queries for snapshot schedules.

Each handler validates first and then modifies the state, so a handler that raises `DfsError` has changed nothing.

One command takes a snapshot, removes the expired ones and advances `Schedule.due_ms`. It does nothing before that time,
so a period gets at most one snapshot, whichever leaders propose it and however often. Snapshots expire only when a new
one is taken, so neither an outage nor a failing schedule removes any.
"""

from collections.abc import Iterator, Sequence
from itertools import count

from dfs.errors import InvalidArgument, LimitExceeded, TailOpen
from dfs.master.state.cluster.schedules import SCHEDULES_MAX, Schedule
from dfs.master.state.handlers.snapshot_commands import add_snapshot, check_new_snapshot, drop_snapshot, live_directory
from dfs.master.state.operations.declarations import Change, leader_command, mutation
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.detached import is_detached
from dfs.net import messages as m
from dfs.paths import SNAPSHOTS, is_below, join, shown


@m.message(0x0850)
class RunSchedule(m.Message, frozen=True, array_like=True):
    """Take the snapshot that a schedule has due, if its directory is still at `path`. Reply: SnapshotReply or Done.

    If the directory no longer exists, not even in the trash, remove the schedule instead.
    """

    inode: int
    period: str
    path: str


@mutation(
    m.SetSchedule,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def set_schedule(parts: StateParts, command: m.SetSchedule) -> m.ListSchedulesReply:
    same = m.SetSchedules(command.call, command.path, command.hourly, command.daily, command.weekly, 0, -1)
    entries = set_schedules(parts, same).entries
    return m.ListSchedulesReply(tuple(entry for entry in entries if entry.period in m.SCHEDULE_PERIODS))


@mutation(
    m.SetSchedules,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def set_schedules(parts: StateParts, command: m.SetSchedules) -> m.ListSchedulesReply:
    parts.require_index()  # the index build may still change inode numbers
    inode, table = live_directory(parts, command.path).inode, parts.schedules
    keeps = _wanted_keeps(command, table.get(inode, m.SCHEDULE_INTERVAL))
    added = sum(keep > 0 and table.get(inode, period) is None for period, keep in keeps.items())
    if len(table) + added > SCHEDULES_MAX:
        raise LimitExceeded(f"the cluster has reached its limit of {SCHEDULES_MAX} snapshot schedules; remove some")
    for period, keep in keeps.items():
        if keep == 0:
            table.remove(inode, period)
        elif (known := table.get(inode, period)) is not None:
            known.keep = keep if keep > 0 else known.keep
            known.set_period(period, parts.calendar_ms)
        elif keep > 0:
            table.add(Schedule(inode, period, keep, parts.calendar_ms))
    return m.ListSchedulesReply(tuple(_status(command.path, schedule) for schedule in table.of(inode)))


def _wanted_keeps(command: m.SetSchedules, interval: Schedule | None) -> dict[str, int]:
    """Validate a command against the directory's interval schedule, and return the numbers to keep by period."""
    keeps: dict[str, int] = {period: getattr(command, period) for period in m.SCHEDULE_PERIODS}
    is_incomplete = command.keep == -1 if command.every_s else command.keep not in (-1, 0)
    if interval is None and is_incomplete:
        raise InvalidArgument(
            f"{shown(command.path)} has no interval schedule; specify both the interval and the number of snapshots "
            "to keep"
        )
    if command.every_s:
        keeps[m.interval_period(command.every_s)] = command.keep
    elif interval is not None:
        keeps[interval.period] = command.keep
    for period, keep in keeps.items():
        if not -1 <= keep <= m.SCHEDULE_KEEP_MAX:
            raise InvalidArgument(f"the number of {period} snapshots must be 0 to {m.SCHEDULE_KEEP_MAX}, got {keep}")
    return keeps


def _snapshots_path(command: RunSchedule) -> Sequence[str]:
    return [join(command.path, SNAPSHOTS)] if command.path else []


@leader_command(
    RunSchedule, changes={_snapshots_path: Change.ENTRY}, shares=(), new_chunks=None, versions={}, is_user_change=False
)
def run_schedule(parts: StateParts, command: RunSchedule) -> m.SnapshotReply | m.Done:
    schedule = parts.schedules.get(command.inode, command.period)
    if schedule is None or parts.calendar_ms < schedule.due_ms:
        return m.Done()
    path = parts.namespace.path_of(schedule.inode)
    if path is None:
        parts.schedules.remove(schedule.inode, schedule.period)
    if path is None or path != command.path:
        return m.Done()
    parts.require_settled(path)  # the tree is partly restored, or an expired snapshot is the restore's source
    parts.require_returned(path)
    if parts.tails.below(path):
        raise TailOpen(f"records are being appended at or below {shown(path)}; the tail must be sealed first")
    directory, name = live_directory(parts, path), _free_name(parts, path, schedule.name_at(parts.calendar_ms))
    expired = schedule.names[: max(0, len(schedule.names) + 1 - schedule.keep)]
    check_new_snapshot(parts, path, name, directory, replaced=len(expired))
    add_snapshot(parts, path, name, directory)
    schedule.names.append(name)
    schedule.due_ms = schedule.period_end_ms(parts.calendar_ms)
    for old in expired:
        drop_snapshot(parts, path, old, directory)
    return m.SnapshotReply(parts.snapshots.status(path, name))


def _free_name(parts: StateParts, path: str, name: str) -> str:
    """Return `name`, with a suffix if the directory already has a snapshot of that name."""
    snapshot_dir = parts.snapshots.snapshot_dir(path)
    if snapshot_dir is None or name not in snapshot_dir.created_ms:
        return name
    return next(f"{name}.{number}" for number in count(1) if f"{name}.{number}" not in snapshot_dir.created_ms)


def due_schedules(parts: StateParts, now_ms: int) -> Iterator[RunSchedule]:
    """Yield a command for each schedule that is due. The schedules of a directory in the trash are suspended."""
    for schedule in parts.schedules:
        if schedule.due_ms <= now_ms - parts.clock_offset_ms:
            path = parts.namespace.path_of(schedule.inode) or ""
            if not is_detached(path):
                yield RunSchedule(schedule.inode, schedule.period, path)


def list_schedules(parts: StateParts, query: m.ListSchedules) -> tuple[list[tuple[int, m.ScheduleStatus]], bool]:
    """Return a page of (inode, status) for the schedules at or below a path, and whether more follow."""
    parts.find(query.path)
    with parts.namespace.reading():
        paths = [(parts.namespace.path_of(inode), inode) for inode in {it.inode for it in parts.schedules}]
    found = sorted(
        (path, inode)
        for path, inode in paths
        if path is not None and not is_detached(path) and is_below(path, query.path) and path > query.after
    )
    page = found[: m.SCHEDULES_PAGE_MAX]
    statuses = [(inode, _status(path, schedule)) for path, inode in page for schedule in parts.schedules.of(inode)]
    return statuses, len(page) < len(found)


def _status(path: str, schedule: Schedule) -> m.ScheduleStatus:
    newest = schedule.names[-1] if schedule.names else ""
    return m.ScheduleStatus(path, schedule.period, schedule.keep, len(schedule.names), newest, schedule.due_ms)
