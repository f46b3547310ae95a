"""Decides what becomes of the uncommitted changes of a file that may have changed since their *base* revision. No I/O.

Changes are normally merged with what other clients have written. That can be wrong for the retry of a failed commit:
the user may have saved the file again elsewhere, and the retry would damage that newer content. Such changes
*yield*: the other client's revision stays whole, and they go to the trash.
"""

import enum
from bisect import bisect_left
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.net.messages import EditSummary
from dfs.net.parts import FileStatus


class Outcome(enum.Enum):
    APPLIED = enum.auto()  # the file is as the changes expect it
    MERGED = enum.auto()  # another client has written since; its bytes outside the written ranges stay
    SUPERSEDED = enum.auto()  # the other client's revision stays whole, and the changes go to the trash
    LOST = enum.auto()  # a restore of the masters has lost their base; they go to the trash, and the handles fail
    REJECTED = enum.auto()  # like LOST, but the masters have rejected a deferred change that they depend on

    @property
    def is_stale(self) -> bool:
        """Whether the open file cannot be used any more."""
        return self in (Outcome.LOST, Outcome.REJECTED)


class Footprint(NamedTuple):
    """The bytes of a file that uncommitted changes affect."""

    written: list[tuple[int, int]]  # the start and stop of each written range, in order
    end: int  # the changes extend a shorter file to this size

    @classmethod
    def of(cls, ranges: DirtyRanges) -> Footprint:
        written = [(offset, offset + len(run)) for offset, run in ranges.runs()]
        if written and ranges.size == ranges.kept:  # they do not extend their base
            _, last_stop = written[-1]
            return cls(written, end=last_stop)
        return cls(written, end=ranges.size)

    def conflicts_with(self, edits: EditSummary) -> bool:
        """Return whether another client has truncated the file below `end`, or written to the same bytes."""
        if edits.min_size is not None and edits.min_size < max(1, self.end):  # size 0 conflicts even if `end` is 0
            return True
        for start, stop in edits.written:
            index = bisect_left(self.written, (stop, 0)) - 1  # of the last own range that starts before `stop`
            if index >= 0:
                _, own_stop = self.written[index]
                if own_stop > start:
                    return True
        return False


class Yielding(NamedTuple):
    """The later revisions to which failed changes yield. `rules.yielding` makes it, in one of two forms:

    - Without a `footprint`, they yield to any revision of another client. Only this form has `is_overtaken` or `own`.
    - With one, they yield only to edits of the same bytes. `outcome_of` does not know the edits, so after SUPERSEDED
      its caller asks the masters for them, and merges unless `Footprint.conflicts_with` them.
    """

    footprint: Footprint | None = None
    is_overtaken: bool = False  # their base has moved to another client's revision since they failed
    is_partial: bool = False  # they keep bytes of their base, which an empty revision would turn into zeros
    own: FileStatus | None = None  # a later revision that their own truncation has made, and to which they do not yield


class Facts(NamedTuple):
    """What is known about a file whose changes were made on the revision `base`."""

    base: FileStatus
    now: FileStatus | None  # its current status; None if it is gone or unknown
    is_rejected: bool  # see `Outcome.REJECTED`
    is_lost: bool  # see `Outcome.LOST`
    yields: Yielding | None  # None if the changes are merged with any revision


def is_changed(base: FileStatus, now: FileStatus) -> bool:
    """Return whether the content may differ. Compaction changes only the revision, and chmod only the ctime."""
    return now.version != base.version and now.ctime_us != base.ctime_us


def outcome_of(facts: Facts) -> Outcome:
    """Decide who wins. Changes are merged with those of other clients, unless they yield to them."""
    if facts.is_rejected:
        return Outcome.REJECTED
    if facts.is_lost:
        return Outcome.LOST
    now = facts.now
    yields = facts.yields
    is_overtaken = yields is not None and yields.is_overtaken
    if now is None or not (is_changed(facts.base, now) or is_overtaken):
        return Outcome.APPLIED
    if yields is None:
        return Outcome.MERGED
    if yields.own is not None and not is_changed(yields.own, now):
        return Outcome.MERGED
    # A deleted file has no content to protect. Nor has an empty one, but partial changes would leave zeros in it.
    is_merge_harmful = now.link_count > 0 and (now.size > 0 or yields.is_partial)
    return Outcome.SUPERSEDED if is_merge_harmful else Outcome.MERGED
