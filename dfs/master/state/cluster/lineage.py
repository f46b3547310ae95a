"""Where the replicated state came from, when it last changed, and the skips in its identifiers.

A restore, an import or a rollback replaces the state with an older copy, while clients still hold inode numbers,
revisions and trash IDs of the lost state. Such an event cannot always be detected, but it always starts new master
processes. Each master therefore skips all counters ahead the first time that it leads (docs/internals/recovery.md).

Skipping only after a detected rollback would be too late, because clients reach the leader before the chunk servers do.
Adding a constant at a restore would repeat the numbers when the same copy is restored twice. If the counters are
already above the clock, they advance by a random step between SKIP_MIN and SKIP_MAX.
"""

from hashlib import blake2b
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, IncarnationEnd, Table
from dfs.master.state.tree.namespace import FIRST_ID
from dfs.master.state.tree.nodes import File
from dfs.net.messages import Position, branch_of

IDS_PER_MS: Final = 1000  # ten times the fastest rate of allocation; the result is exact in JSON until the year 2255
SKIP_MIN: Final = 1 << 32
SKIP_MAX: Final = 1 << 40
FLOOR_MAX: Final = 1 << 59  # a mount needs the higher bits of a node ID
NEVER_MS: Final = (1 << 53) - 1
GAPS_MAX: Final = 32  # the oldest are merged, so that older copies seem to have diverged
SKIPPED_MAX: Final = 1000  # ranges, one per start of a master; older ones are forgotten


class Lineage:
    """The facts by which copies of the state are compared. All keep their initial values below `LEVEL_ID_SKIPS`."""

    def __init__(self) -> None:
        self.restore(_INITIAL)
        self.created_level: int = 0  # the feature level at which the cluster was created; 0 if below `LEVEL_CREATED`

    def restore(self, row: LineageRow) -> None:
        self.first_id = row.first_id  # the value of the inode counter while nothing has been created
        self.change_count = row.change_count  # of changes by users, and of rewrites
        self.changed_ms = row.changed_ms  # the state clock at the last of them
        self.base_ms = row.base_ms  # `changed_ms` of the older copy that this incarnation began with
        self.gaps = row.gaps  # (base_ms, began_ms) of each earlier incarnation, oldest first
        self.skipped = row.skipped  # the ranges of inode numbers and revisions that skips have passed over
        self.branches = row.branches  # (`change_count`, new counter) at each skip; see `StateSummary.branch_of`
        self.content_salt = row.content_salt  # see `content_id`; a restore keeps it
        self.rewrite_count = row.rewrite_count  # the changes that were made by compaction and erasure coding
        self.rewrite_base_ms = row.rewrite_base_ms  # see `StateSummary`

    def end_incarnation(self, end: IncarnationEnd) -> None:
        """Record the gap that follows the incarnation, and skip the identifiers that were reserved in it."""
        gaps = end.gaps
        self.skipped = (*self.skipped, *end.reserved[-SKIPPED_MAX // 2 :])[-SKIPPED_MAX:]
        self.gaps = ((gaps[0][0], gaps[1][1]), *gaps[2:]) if len(gaps) > GAPS_MAX else gaps
        self.base_ms = end.base_ms

    @property
    def position(self) -> Position:
        return Position(self.change_count, branch_of(self.branches, self.change_count))

    def has_passed(self, position: Position) -> bool:
        count = position.change_count
        return count <= self.change_count and branch_of(self.branches, count) == position.branch

    def choose_salt(self, clock_ms: int, incarnation: int) -> None:
        digest = blake2b(f"{clock_ms} {incarnation}".encode(), digest_size=8).digest()
        self.content_salt = int.from_bytes(digest, "big") >> 12  # exact in JSON

    def content_id(self, file: File) -> int:
        """Return the number that a file has in common with its copies in mirrors, until one of them is written.

        The salt separates the numbers of different clusters, whose revisions all start at the same value.
        """
        return file.attributes.origin or file.version ^ self.content_salt

    def rows(self) -> list[LineageRow]:
        row = LineageRow(
            self.first_id,
            self.change_count,
            self.changed_ms,
            self.base_ms,
            self.gaps,
            self.skipped,
            self.branches,
            self.content_salt,
            self.rewrite_count,
            self.rewrite_base_ms,
        )
        return [] if row == _INITIAL else [row]

    def check_invariants(self) -> None:
        assert len(self.gaps) <= GAPS_MAX, f"the lineage has {len(self.gaps)} gaps"
        assert max(len(self.skipped), len(self.branches)) <= SKIPPED_MAX, "the lineage has too many skips"
        assert all(start < end for start, end in self.skipped), "a skip does not move the identifiers ahead"


# --- checkpoint rows


class LineageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The fields of `Lineage`."""

    first_id: int
    change_count: int
    changed_ms: int
    base_ms: int
    gaps: tuple[tuple[int, int], ...] = ()
    skipped: tuple[tuple[int, int], ...] = ()
    branches: tuple[tuple[int, int], ...] = ()
    content_salt: int = 0
    rewrite_count: int = 0
    rewrite_base_ms: int = 0


class LineageRows(msgspec.Struct, frozen=True, array_like=True, tag=140):
    rows: list[LineageRow]  # at most one row; absent before LEVEL_ID_SKIPS


class CreationRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The feature level at which the cluster was created."""

    level: int


class CreationRows(msgspec.Struct, frozen=True, array_like=True, tag=240):
    rows: list[CreationRow]  # one row in a cluster that was created at LEVEL_CREATED or later


def _restore_creation(lineage: Lineage, row: CreationRow) -> None:
    lineage.created_level = row.level


_INITIAL: Final = LineageRow(FIRST_ID, 0, 0, 0)

LINEAGE: Final = Table[Lineage, LineageRow](
    piece=LineageRows,
    export_name="lineage",
    export_fields={},
    rows=lambda lineage: ((40, row) for row in lineage.rows()),
    restore=Lineage.restore,
    check_invariants=Lineage.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=Lineage.end_incarnation,
    on_directory_rename=UNCHANGED,
)

CREATION: Final = Table[Lineage, CreationRow](
    piece=CreationRows,
    export_name="creation",
    export_fields={},
    rows=lambda lineage: [(16, CreationRow(lineage.created_level))] if lineage.created_level else [],
    restore=_restore_creation,
    check_invariants=Lineage.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
