"""The input and the result of one commit of dirty ranges. dfs.mount.commit defines the terms. No I/O."""

import enum
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.commit.outcome import Yielding
from dfs.net.parts import FileStatus, NewAttributes


class CutPolicy(enum.Enum):
    """What a commit does with a *cut*, a truncation that removes stored bytes, if another client has written first."""

    FORCED = enum.auto()  # the usual case: it is repeated on the other client's revision
    DELAYED = enum.auto()  # it is a delayed truncation, which keeps what other clients have stored since
    CONDITIONAL = enum.auto()  # the program got an error for it, so it is skipped


class Changes(NamedTuple):
    """Dirty `ranges` and queued `attributes` on top of the revision `base`. `mtime_ns` is that of the last write."""

    base: FileStatus
    ranges: DirtyRanges
    attributes: NewAttributes
    mtime_ns: int
    history: History = NO_HISTORY
    yields: Yielding | None = None  # set if another client's later revision supersedes the changes

    @property
    def cuts_base(self) -> bool:
        """Whether the changes remove stored bytes of `base`."""
        return self.ranges.kept < self.base.size

    @property
    def cut_policy(self) -> CutPolicy:
        """The policy for a cut, if the commit needs one."""
        if self.history.old_layout is not None:  # even after an error, because it removes no data of other clients
            return CutPolicy.DELAYED
        return CutPolicy.CONDITIONAL if self.history.is_cut_refused else CutPolicy.FORCED

    @property
    def is_cut_conditional(self) -> bool:
        """Whether the changes include a cut that applies only if no other client has changed the file."""
        return self.cuts_base and self.cut_policy is CutPolicy.CONDITIONAL

    @property
    def has_delayed_truncation(self) -> bool:
        """Whether the changes begin with a delayed truncation.

        The history records one as `old_layout` if the file had data, and as `empty_revision` if it had none. The latter
        cuts nothing, but the appends that other clients have made since must still move behind the new data.
        """
        is_recorded = self.history.old_layout is not None or self.history.empty_revision != 0
        return is_recorded and not self.ranges.kept


class Committed(NamedTuple):
    """The result of a commit. In doubt, both `is_alone` and `is_merged` are false. `is_superseded` excludes both."""

    status: FileStatus  # of the file afterwards
    is_alone: bool  # no other client has changed the file since the revision from which the commit started
    is_superseded: bool = False  # `status` is another client's revision; the caller must save a copy of the changes
    is_merged: bool = False  # the commit has found the file changed since its base, and has continued on top of that
    is_cut_skipped: bool = False  # a conditional truncation has met a changed file; see `Changes.is_cut_conditional`
