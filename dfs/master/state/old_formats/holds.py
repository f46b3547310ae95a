"""Holds: the files that the background compaction of releases up to 0.7.0 skips, because old clients may be reading.

This release adds no hold, and its compactor ignores them. The table remains because checkpoints have its rows, and the
result of a stored `RelocateExtents` depends on it. A hold ends at a fixed time, or when anything but a record append
changes the content.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table

HOLDS_MAX: Final = 100_000  # a further hold applies to all existing files
EXPIRED_PER_COMMAND: Final = 100
ALL_FILES: Final = 0  # in place of an inode


class HoldTable:
    """The holds by inode. Each covers the revisions up to its own; revisions increase across all files."""

    def __init__(self) -> None:
        self._holds: dict[int, HoldRow] = {}  # least recently renewed first

    def __len__(self) -> int:
        return len(self._holds)

    def until_ms(self, inode: int, revision: int) -> int:
        """Return the time until which a revision of a file is held, or 0."""
        holds = self._holds.get(inode), self._holds.get(ALL_FILES)
        return max([hold.until_ms for hold in holds if hold is not None and revision <= hold.version], default=0)

    def add(self, hold: HoldRow) -> None:
        old = self._holds.pop(hold.inode, hold)
        self._holds[hold.inode] = HoldRow(hold.inode, max(hold.version, old.version), max(hold.until_ms, old.until_ms))

    def expire(self, now_ms: int) -> None:
        for _ in range(min(EXPIRED_PER_COMMAND, len(self._holds))):
            oldest = next(iter(self._holds.values()))
            if oldest.until_ms > now_ms:
                return
            del self._holds[oldest.inode]

    def rows(self) -> Iterator[tuple[int, HoldRow]]:
        return ((32, hold) for hold in self._holds.values())

    def check_invariants(self) -> None:
        assert len(self._holds.keys() - {ALL_FILES}) <= HOLDS_MAX, f"{len(self._holds)} files are held"


# --- checkpoint rows


class HoldRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Background compaction skips the revisions of a file up to `version`. Inode 0 stands for every file."""

    inode: int
    version: int
    until_ms: int


class HoldRows(msgspec.Struct, frozen=True, array_like=True, tag=116):
    rows: list[HoldRow]  # absent before LEVEL_COMPACTION


HOLDS: Final = Table[HoldTable, HoldRow](
    piece=HoldRows,
    export_name="hold",
    export_fields={},
    rows=HoldTable.rows,
    restore=HoldTable.add,
    check_invariants=HoldTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
