"""The input and the result of one commit of dirty ranges. dfs.mount.commit defines the terms. No I/O."""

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
        """Whether the changes include a truncation that applies only if no other client has changed the file.

        That is so if it removes stored bytes, and the program got an error for it. A delayed truncation (`emptied`)
        needs no such condition, because it keeps the data of other clients anyway.
        """
        return self.history.is_cut_refused and self.history.emptied is None and self.ranges.kept < self.base.size


class Committed(NamedTuple):
    """The result of a commit. In doubt, both `is_alone` and `is_merged` are false. `is_superseded` excludes both."""

    status: FileStatus  # of the file afterwards
    is_alone: bool  # no other client has changed the file since the revision from which the commit started
    is_superseded: bool = False  # `status` is another client's revision; the caller must save a copy of the changes
    is_merged: bool = False  # the commit has found the file changed since its base, and has continued on top of that
    is_cut_skipped: bool = False  # a conditional truncation has met a changed file; see `Changes.is_cut_conditional`
