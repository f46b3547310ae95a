"""Holds: the files that background compaction skips because a client of an earlier release may have them open.

Such a client identifies extents by index and chunk handle, so it cannot follow an extent that has moved. It never
reports that it has closed a file, so a hold ends at a fixed time (dfs.master.legacy.released_readers).

A hold lasts at least seven days, and a client that keeps reading renews it with each new token. It also ends when
anything but a record append changes the content. `dfs admin finish-upgrade` holds every file, because any may be open.
Compaction on request and the salvage of a damaged chunk ignore holds.

The layout revision (dfs.master.state.content.extents) then gives such a reader `Conflict`, so that it never mixes two
lists. A file that has one extent before and after gets no layout revision, and keeps its compact form. Its reader fails
once the old chunk is unreadable, and must open the file again.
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
