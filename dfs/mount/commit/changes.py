"""The input and the result of one commit of dirty ranges. No I/O."""

from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.commit.outcome import Yielding
from dfs.net.parts import FileStatus, NewAttributes


class Changes(NamedTuple):
    """Dirty `ranges` and queued `attributes` on top of the revision `base`. `mtime_ns` is that of the last write."""

    base: FileStatus
    ranges: DirtyRanges
    attributes: NewAttributes
    mtime_ns: int
    history: History = NO_HISTORY
    yields: Yielding | None = None  # set if another client's later revision supersedes the changes

    @property
    def is_cut_conditional(self) -> bool:
        """Whether the changes include a truncation that applies only if the file is unchanged."""
        return self.history.is_cut_refused and self.history.emptied is None and self.ranges.kept < self.base.size


class Committed(NamedTuple):
    """The result of a commit. `is_alone`: no other client has changed the file since the commit's base revision."""

    status: FileStatus
    is_alone: bool
    is_superseded: bool = False  # by `status`; the caller must save the changes
    is_merged: bool = False  # the commit has met another client's write; `is_alone` is also false if in doubt
    is_cut_skipped: bool = False  # see `Changes.is_cut_conditional`
