"""Messages that reset a cluster time that is in the future. The reset needs feature level 4."""

from __future__ import annotations

from dfs.net.messages.base import Message, message

__all__ = ["ResetTime", "ResetTimeReply"]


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
