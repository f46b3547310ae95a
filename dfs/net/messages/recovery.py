"""Requests for recovery: compare copies of the masters' state, detect lost versions, and reset the cluster time."""

from dfs.net.messages.base import Message, message
from dfs.net.parts import Part


class StateSummary(Part, frozen=True, array_like=True):
    """The facts by which copies of the replicated state are compared. Times are those of the state clock.

    In data below level 4, `changed_ms` is the time of the last command of any kind, and `change_count` is 0.
    """

    incarnation: int  # 0 until a restored state has had a leader
    began_ms: int  # when this incarnation began; far in the future until its first command
    clock_ms: int
    changed_ms: int  # the last change by a user, or rewrite; 0 if no file or directory was ever created
    change_count: int
    gaps: tuple[tuple[int, int], ...]  # it lacks the changes after each first time, up to the second; oldest first
    file_count: int
    accepted_ms: int = 0  # an administrator has given up the changes that it lacks, up to this time
    clock_offset_ms: int = 0  # how far the state clock is ahead of the calendar
    branches: tuple[tuple[int, int], ...] = ()  # the change count and a unique ID at each start of a master
    issued_count: int = 0  # inode numbers and versions before the first skip; estimates the uncounted changes
    rewrite_count: int = 0  # the changes that were made by compaction and erasure coding
    rewrite_base_ms: int = 0  # `changed_ms` before the latest rewrites; 0 after a change by a user

    @property
    def user_change_count(self) -> int:
        return self.change_count - self.rewrite_count

    @property
    def user_changed_ms(self) -> int:
        return self.rewrite_base_ms or self.changed_ms

    def branch_of(self, number: int) -> int:
        """Return the ID of the last start of a master before the change with this number, or 0 if none is known."""
        return branch_of(self.branches, number)

    @property
    def changed_date_ms(self) -> int:
        """The calendar time of the last change, for display; 0 if there was none."""
        return self.changed_ms and self.changed_ms - self.clock_offset_ms


def branch_of(branches: tuple[tuple[int, int], ...], number: int) -> int:
    return next((branch for count, branch in reversed(branches) if count < number), 0)


@message(0x0AA0)
class SummarizeState(Message, frozen=True, array_like=True):
    """Ask any master about its state. Without a leader, this includes the log entries that it has not applied."""


@message(0x0AA1)
class SummarizeStateReply(Message, frozen=True, array_like=True):
    summary: StateSummary


@message(0x0AC0)
class CheckVersion(Message, frozen=True, array_like=True):
    """Ask about a version that the masters have reported earlier. Reply: VersionCheck."""

    version: int


@message(0x0AC1)
class VersionCheck(Message, frozen=True, array_like=True):
    """`is_lost`: a restore, an import or a rollback has discarded the state that issued the version."""

    is_lost: bool


@message(0x0A80)
class ResetTime(Message, frozen=True, array_like=True):
    """Set the cluster time back to the time of the clocks, if they all agree. With `is_plan`, change nothing."""

    is_plan: bool = False


@message(0x0A81)
class ResetTimeReply(Message, frozen=True, array_like=True):
    """The effect of a reset."""

    time_ms: int  # the time on which the clocks agree
    ahead_ms: int = 0  # how far the cluster time was ahead of it; 0 if there was nothing to reset
    keys: tuple[str, ...] = ()  # the access keys that had expired only by the cluster time
    schedule_count: int = 0  # the snapshot schedules whose next snapshot is due earlier


@message(0x0A82)
class GetTime(Message, frozen=True, array_like=True):
    """Ask for the time that a file would get if it were changed now."""


@message(0x0A83)
class GetTimeReply(Message, frozen=True, array_like=True):
    time_ms: int
