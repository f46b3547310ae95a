"""The decisions about file versions: what a change keeps, and what a lock permits.

Content is *complete* (`Written.WHOLE`) if it came from an upload, a copy, a link or a rename, predates versioning, or
was locked explicitly. While versioning is enabled, complete content is always kept. Content that was written in place
is *settled* once it has not changed for `SETTLE_US`, and stays so while it only grows. Multipart uploads and the drafts
of `dfs cp` and `dfs sync` have no versions.
"""

import enum

from dfs.errors import InvalidArgument, NotPermitted
from dfs.master.state.versions.spans import NO_ORIGIN, NameOrigin
from dfs.net.messages import DefaultRetention, VersioningSettings, VersioningState
from dfs.net.parts import TIME_MS_MAX
from dfs.net.stamps import SETTLE_US, UNLOCKED, LockMode, Stamp, VersionLock, Written
from dfs.paths import shown
from dfs.rules.formatting import utc_time


class Effect(enum.Enum):
    """What a command does to the content of a name."""

    PUT = enum.auto()  # gives the name a complete content, or takes its content elsewhere
    DELETE = enum.auto()  # removes the name; no limit refuses this
    REWRITE = enum.auto()  # creates, empties or replaces the content in place; more writes may follow
    SHORTEN = enum.auto()  # removes bytes at the end, but not all
    OVERWRITE = enum.auto()  # changes a range
    APPEND = enum.auto()  # adds bytes at the end
    MOVE = enum.auto()  # gives the content to another name of the same versioned directory


class Draft(enum.Enum):
    """How a change relates to the open file through which the content was written (`CallId.draft`)."""

    UNKNOWN = enum.auto()
    SAME = enum.auto()  # the writer goes on, so the content is incomplete
    FINISHED = enum.auto()  # another writer has rewritten the content


def draft_of(origin: NameOrigin, digest: bytes) -> Draft:
    if digest and digest == origin.draft:
        return Draft.SAME
    return Draft.FINISHED if origin.is_rewritten else Draft.UNKNOWN


def next_origin(effect: Effect, old: NameOrigin, size: int, digest: bytes, *, was_kept: bool) -> NameOrigin:
    """Return the origin of the content that a change leaves.

    A draft may later discard that content, so it must not hold the only copy of what the rule protects. An append
    that keeps no version passes the old bytes on, with their lock.
    """
    if not digest or effect in (Effect.PUT, Effect.MOVE):
        return NO_ORIGIN
    if not size or effect is Effect.REWRITE:
        return NameOrigin(draft=digest, is_rewritten=True)
    if effect is Effect.SHORTEN and (was_kept or digest == old.draft):
        return NameOrigin(draft=digest, is_rewritten=True)
    if digest == old.draft:
        return old
    return NameOrigin(draft=digest) if was_kept or effect is Effect.OVERWRITE else NO_ORIGIN


def has_paused(stamp: Stamp, ctime_us: int, now_us: int) -> bool:
    """Whether a content has been unchanged for `SETTLE_US`.

    After a reset of the cluster time, the stamps of a name stay in the future, and its ctime until the next change.
    """
    return abs(now_us - min(stamp.time_us, ctime_us)) >= SETTLE_US


def is_kept(
    effect: Effect, old: Stamp, size: int, settings: VersioningSettings, now_us: int, *, paused: bool, draft: Draft
) -> bool:
    """Decide whether a change keeps the content that it replaces as a version."""
    now_ms = now_us // 1000
    is_locked = old.lock.is_active(now_ms)
    if old.is_null and settings.state is VersioningState.SUSPENDED:
        return is_locked
    if old.written is Written.WHOLE or effect in (Effect.PUT, Effect.DELETE):
        return True
    if not size and effect is not Effect.MOVE:  # a program creates or truncates a file before it writes
        return False
    is_weakened = _weakens(old.lock, default_lock(settings.retention, now_ms), now_ms)
    if draft is Draft.SAME and effect in (Effect.SHORTEN, Effect.OVERWRITE, Effect.APPEND):
        return is_weakened
    if effect in (Effect.REWRITE, Effect.SHORTEN):
        return True
    if effect is Effect.OVERWRITE:
        return is_locked or draft is Draft.FINISHED or _is_settled(old, paused)
    if effect is Effect.MOVE and _is_settled(old, paused):
        return True
    if paused:  # a log gets one version, not one for each entry
        return is_locked or old.written is Written.IN_PLACE
    # The bytes remain in the new version, which suffices if that is locked as well.
    return is_weakened


def succession(effect: Effect, old: Stamp | None, *, paused: bool, was_kept: bool) -> tuple[Written, int]:
    """Return `written` and `since_us` for the stamp of the content that follows `old`."""
    if effect in (Effect.PUT, Effect.MOVE):
        return Written.WHOLE, 0
    if old is None or old.written is Written.WHOLE:
        return Written.IN_PLACE, 0
    is_extended = effect is Effect.APPEND and _is_settled(old, paused)
    return Written.EXTENDED if is_extended else Written.IN_PLACE, 0 if was_kept else old.since_us or old.time_us


def _is_settled(stamp: Stamp, paused: bool) -> bool:
    return stamp.written is Written.EXTENDED or paused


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
