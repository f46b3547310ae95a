"""The request with which `dfs admin recover`, `restore` and `import` compare a running master's state with others."""

from __future__ import annotations

from dfs.net.messages.base import Message, message
from dfs.net.parts import Part


class StateSummary(Part, frozen=True, array_like=True):
    """The facts by which copies of the replicated state are compared. Times are those of the state clock.

    Below feature level 4, `changed_ms` is the time of the last command of any kind, and `change_count` is 0.
    """

    incarnation: int  # 0 until a restored state has had a leader
    born_ms: int  # when this incarnation began; far in the future until its first command
    clock_ms: int
    changed_ms: int  # the last change by a user; 0 if no file or directory was ever created
    change_count: int
    gaps: tuple[tuple[int, int], ...]  # it lacks the changes after each first time, up to the second; oldest first
    file_count: int
    accepted_ms: int = 0  # an administrator has given up the changes that it lacks, up to this time
    clock_offset_ms: int = 0  # how far the state clock is ahead of the calendar
    branches: tuple[tuple[int, int], ...] = ()  # the change count and a unique ID at each start of a master
    issued_count: int = 0  # inode numbers and versions before the first skip; estimates the uncounted changes

    def branch_of(self, number: int) -> int:
        """Return the ID of the last start of a master before the change with this number, or 0 if none is known."""
        return next((branch for count, branch in reversed(self.branches) if count < number), 0)

    @property
    def changed_date_ms(self) -> int:
        """The calendar time of the last change, for display; 0 if there was none."""
        return self.changed_ms and self.changed_ms - self.clock_offset_ms


@message(0x0AA0)
class SummarizeState(Message, frozen=True, array_like=True):
    """Ask any master about its state. Without a leader, this includes the log entries that it has not applied."""


@message(0x0AA1)
class SummarizeStateReply(Message, frozen=True, array_like=True):
    summary: StateSummary
