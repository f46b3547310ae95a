"""The creation times of the snapshots that were removed last. They tell a snapshot that expired from one that was lost.

A machine that resumes from a memory image leaves no other trace of the changes that it has lost.
"""

from collections import deque
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table

REMOVED_MAX = 20_000  # ten weeks of a five-minute schedule


class RemovedSnapshots:
    """Knows all removed snapshots that were created after `since_ms`. That is 0 below `LEVEL_PULL_NOTES`."""

    def __init__(self) -> None:
        self.since_ms = 0
        self._created_ms: deque[int] = deque()

    def cover(self, created_ms: int) -> None:
        """Record the removal of every snapshot that is created at this time or later."""
        self.since_ms = min(self.since_ms or created_ms, created_ms - 1)  # lower after a reset of the cluster time

    def add(self, created_ms: int) -> None:
        if self.since_ms:
            self._created_ms.append(created_ms)
        if len(self._created_ms) > REMOVED_MAX:
            self.since_ms = max(self.since_ms, self._created_ms.popleft())

    def lacks(self, created_ms: int) -> bool:
        """Return whether it is certain that no snapshot of this time was removed."""
        return 0 < self.since_ms < created_ms and created_ms not in self._created_ms

    def rows(self) -> list[tuple[int, RemovedRow]]:
        row = RemovedRow(self.since_ms, list(self._created_ms))
        return [(16 + 9 * len(row.created_ms), row)] if self.since_ms else []

    def restore(self, row: RemovedRow) -> None:
        self.since_ms, self._created_ms = row.since_ms, deque(row.created_ms)

    def check_invariants(self) -> None:
        assert len(self._created_ms) <= REMOVED_MAX, f"{len(self._created_ms)} removed snapshots are recorded"


class RemovedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of `RemovedSnapshots`."""

    since_ms: int
    created_ms: list[int]


class RemovedRows(msgspec.Struct, frozen=True, array_like=True, tag=211):
    rows: list[RemovedRow]  # at most one row; absent before LEVEL_PULL_NOTES


REMOVED_SNAPSHOTS: Final = Table[RemovedSnapshots, RemovedRow](
    piece=RemovedRows,
    export_name="removed_snapshots",
    export_fields={},
    rows=RemovedSnapshots.rows,
    restore=RemovedSnapshots.restore,
    check_invariants=RemovedSnapshots.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
