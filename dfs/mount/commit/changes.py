"""What one commit of an open file consists of."""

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
    yields: Yielding | None = None

    @property
    def is_cut_conditional(self) -> bool:
        """Whether the changes include a truncation that applies only if the file is unchanged."""
        return self.history.is_cut_refused and self.history.emptied is None and self.ranges.kept < self.base.size
