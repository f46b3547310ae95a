"""The decisions about file versions: what a change keeps, and what a lock permits."""

from __future__ import annotations

import enum
from typing import Final

from dfs.errors import InvalidArgument, NotPermitted
from dfs.formatting import utc_time
from dfs.net.messages import DefaultRetention, VersioningSettings, VersioningState
from dfs.net.parts import TIME_MS_MAX
from dfs.net.stamps import UNLOCKED, LockMode, Stamp, VersionLock, Written
from dfs.paths import shown

SETTLE_US: Final = 60_000_000  # content that was written in place is settled once it has not changed for this long


class Effect(enum.Enum):
    """What a command does to the content of a name."""

    PUT = enum.auto()  # gives the name a complete content, or takes its content elsewhere
    DELETE = enum.auto()  # removes the name; no limit refuses this
    REWRITE = enum.auto()  # creates, truncates or replaces the content in place; more writes may follow
    OVERWRITE = enum.auto()  # changes a range
    APPEND = enum.auto()  # adds bytes at the end
    MOVE = enum.auto()  # gives the content to another name of the same versioned directory


def is_kept(effect: Effect, old: Stamp, size: int, settings: VersioningSettings, now_us: int) -> bool:
    """Decide whether a change keeps the content that it replaces as a version."""
    now_ms = now_us // 1000
    is_locked = old.lock.is_active(now_ms)
    if old.is_null and settings.state is VersioningState.SUSPENDED:
        return is_locked
    if old.written is Written.WHOLE:
        return True
    if not size:
        return False
    if effect in (Effect.PUT, Effect.DELETE, Effect.REWRITE):
        return True
    if effect is Effect.OVERWRITE:
        return is_locked or _is_settled(old, now_us)
    if _is_settled(old, now_us):
        return is_locked or effect is Effect.MOVE
    # The bytes remain in the new version, which suffices if that is locked as well.
    return _weakens(old.lock, default_lock(settings.retention, now_ms), now_ms)


def written_by(effect: Effect, unkept: Stamp | None, now_us: int) -> Written:
    """Return how the new content was written. `unkept` is the stamp of the old one, unless that was kept or empty."""
    if effect in (Effect.PUT, Effect.MOVE):
        return Written.WHOLE
    if unkept is None:
        return Written.IN_PLACE
    return Written.EXTENDED if effect is Effect.APPEND and _is_settled(unkept, now_us) else Written.CONTINUED


def _is_settled(stamp: Stamp, now_us: int) -> bool:
    return stamp.written in (Written.WHOLE, Written.EXTENDED) or now_us - stamp.time_us >= SETTLE_US


# --- locks


def default_lock(retention: DefaultRetention, now_ms: int) -> VersionLock:
    return VersionLock(retention.mode, min(now_ms + retention.duration_ms, TIME_MS_MAX)) if retention.mode else UNLOCKED


def check_retention(mode: LockMode, until_ms: int, now_ms: int) -> None:
    if not (now_ms < until_ms <= TIME_MS_MAX if mode else until_ms == 0):
        raise InvalidArgument("a retention needs a mode, and an end that is in the future")


def check_unlocked(path: str, stamp: Stamp, new: VersionLock, now_ms: int, *, bypass: bool) -> None:
    """Raise `NotPermitted` unless the lock of a version may become `new`. Deleting it needs `UNLOCKED`."""
    old, what = stamp.lock, f"version {stamp.version_id} of {shown(path)}"
    if old.is_held and not new.is_held:
        raise NotPermitted(f"{what} has a legal hold, which must first be removed with the govern right")
    if not (_weakens(old, new, now_ms) or (old.is_retained(now_ms) and new.mode is not old.mode)):
        return
    if old.mode is LockMode.COMPLIANCE:
        raise NotPermitted(f"{what} is locked in compliance mode until {utc_time(old.until_ms)}")
    if not bypass:
        raise NotPermitted(
            f"{what} is locked in governance mode until {utc_time(old.until_ms)}; bypassing that needs the govern right"
        )


def _weakens(old: VersionLock, new: VersionLock, now_ms: int) -> bool:
    return old.is_retained(now_ms) and (new.mode < old.mode or new.until_ms < old.until_ms)
