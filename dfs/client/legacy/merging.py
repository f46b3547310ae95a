"""Merge small extents after a write, on clusters below feature level 3, which have no background compaction.

These clusters limit the extents of a file. One commit merges at most one run of `MERGE_SIZE_MAX` bytes, found in one
page of the extent list, so its cost does not depend on the size of the file. Holes are never filled.
"""

import io
from collections.abc import Sequence
from typing import Final

from dfs.client.plan import Located, located_in
from dfs.client.read.download import Download, is_hole
from dfs.client.write.upload import NO_CALL, Upload
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.runtime.clock import random_fraction

MERGE_AT_COUNT: Final = 1024  # a file with more extents is fragmented
MERGE_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes that one commit rewrites
MERGE_COUNT_MIN: Final = 64  # a run with fewer extents is not worth rewriting
SEARCH_INTERVAL: Final = 16  # commits between searches that find no run


def densest_run(found: Sequence[Located]) -> Sequence[Located]:
    """Return the longest run of consecutive extents that has no hole and at most `MERGE_SIZE_MAX` bytes."""
    best, first = range(0), 0
    for stop, located in enumerate(found, 1):
        if is_hole(located.extent):
            first = stop
        while first < stop and located.end - found[first].offset > MERGE_SIZE_MAX:
            first += 1
        best = max(best, range(first, stop), key=len)
    return found[best.start : best.stop]


class InlineMerge:
    """The merging of one client. Concurrent calls are safe: a lost update only shifts the next search."""

    def __init__(self, download: Download, upload: Upload) -> None:
        self._download, self._upload = download, upload
        self._skips = 0

    def is_due(self, status: FileStatus) -> bool:
        """Return whether the commit that returned `status` should search for a run to merge."""
        if status.extent_count <= MERGE_AT_COUNT:
            return False
        is_due, self._skips = self._skips <= 0, self._skips - 1
        if is_due:
            self._skips = SEARCH_INTERVAL - 1
        return is_due

    def merge(self, path: str, status: FileStatus, page: m.LocateReply) -> FileStatus:
        """Merge the densest run of `page` and return the new status; raise `Conflict` if the file has changed."""
        run = densest_run(located_in(page))
        if len(run) < MERGE_COUNT_MIN:
            return status
        with self._download.assume(path, page.status, list(run)) as file:
            data = file.read_at(run[0].offset, run[-1].end - run[0].offset)
        self._skips = 0
        commit = m.WriteRange(NO_CALL, path, run[0].offset, (), (), status.version, is_same_content=True)
        return self._upload.store(io.BytesIO(data), commit, status.replication)

    @staticmethod
    def random_page(path: str, status: FileStatus) -> m.Locate:
        """Return the request for a random full page of the extents of a revision."""
        first = int(random_fraction() * (status.extent_count + m.LOCATE_EXTENTS_MAX)) - m.LOCATE_EXTENTS_MAX
        first = max(0, min(first, status.extent_count - m.LOCATE_EXTENTS_MAX))
        return m.Locate(path, first, status.version, takes_inline=True, knows_holes=True)
