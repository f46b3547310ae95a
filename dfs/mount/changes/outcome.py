"""Decides what becomes of the uncommitted changes of a file. No I/O."""

from __future__ import annotations

import enum
from typing import NamedTuple

from dfs.net.parts import FileStatus


class Outcome(enum.Enum):
    APPLIED = enum.auto()  # the file is as the changes expect it
    MERGED = enum.auto()  # another client has written since; its bytes outside the written ranges stay
    SUPERSEDED = enum.auto()  # its version stays whole, and the changes go to the trash
    LOST = enum.auto()  # a restore of the masters has lost their base; they go to the trash, and the handles fail
    REJECTED = enum.auto()  # the same, because the masters have rejected a deferred change that they depend on

    @property
    def is_stale(self) -> bool:
        """Whether the open file cannot be used any more."""
        return self in (Outcome.LOST, Outcome.REJECTED)


class Facts(NamedTuple):
    """`now` is the current status of the file on which the changes were made as `base`; None if it is gone or unknown.

    `yields` means that a version by another client is probably the later one: the file was closed after a failed
    commit, and the changes are part of a rewrite, or were made under a lock that the other client may hold by now.
    After an unmount it holds for every failed commit, because the user may have repeated the work on a new mount.
    """

    base: FileStatus
    now: FileStatus | None
    is_rejected: bool
    is_lost: bool
    yields: bool


def outcome_of(facts: Facts) -> Outcome:
    base, now = facts.base, facts.now
    if facts.is_rejected:
        return Outcome.REJECTED
    if facts.is_lost:
        return Outcome.LOST
    # Compaction changes only the version, and chmod only the ctime.
    if now is None or now.version == base.version or now.ctime_us == base.ctime_us:
        return Outcome.APPLIED
    has_content = bool(now.size and now.link_count)  # otherwise a merge damages nothing
    return Outcome.SUPERSEDED if facts.yields and has_content else Outcome.MERGED
