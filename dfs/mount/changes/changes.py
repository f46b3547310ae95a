"""What one commit of an open file consists of."""

from __future__ import annotations

from typing import NamedTuple

from dfs.mount.changes.dirty_ranges import DirtyRanges
from dfs.mount.changes.truncation import Layout
from dfs.net.parts import FileStatus, NewAttributes


class Changes(NamedTuple):
    """Dirty `ranges` and queued `attributes` on top of the version `base`. `mtime_ns` is the time of the last write.

    `tried_size` is the largest size that an earlier, failed attempt may have given the file. If the program has
    truncated the file since, that excess must be removed again. `emptied` is the version that `ranges` truncated to
    size 0; data stored since then is kept. `is_cut_refused` means that the program got an error for the truncation,
    which therefore applies only if the file is unchanged. `yields` means that a version by another client is
    probably the later one, so the changes are not merged into it.
    """

    base: FileStatus
    ranges: DirtyRanges
    attributes: NewAttributes
    mtime_ns: int
    tried_size: int = 0
    emptied: Layout | None = None
    is_cut_refused: bool = False
    yields: bool = False
