"""The recent rejections of deferred changes, for `dfs status`. They outlive the delegates that they belong to."""

from collections import Counter
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table, hex_field
from dfs.rules.ids import ID_SIZE

REJECTIONS_MAX: Final = 50  # rows; beyond this, the credential with the most rows loses its oldest
TRASH_IDS_MAX: Final = 4096  # per row: twice the length of a mount's queue


class Rejection(msgspec.Struct, array_like=True, gc=False):
    """The rejected changes of one delegate. See `RejectionStatus`."""

    delegate: bytes
    path: str
    time_ms: int = 0  # by the state clock
    change_count: int = 0
    trash_ids: list[int] = msgspec.field(default_factory=list)
    live_count: int = 0  # files that were created because the trash is disabled
    live_path: str = ""  # of the last of them


class Rejections(dict[bytes, Rejection]):
    """By delegate ID, oldest first."""

    def record(self, delegate: bytes, path: str, now_ms: int) -> Rejection:
        """Count a rejected change, and return the row in which to record where its data is."""
        if delegate not in self and len(self) >= REJECTIONS_MAX:
            counts = Counter(one[:-ID_SIZE] for one in (*self, delegate))
            del self[max(self, key=lambda one: counts[one[:-ID_SIZE]])]
        rejection = self.setdefault(delegate, Rejection(delegate, path))
        rejection.time_ms, rejection.change_count = now_ms, rejection.change_count + 1
        return rejection

    def restore(self, row: Rejection) -> None:
        self[row.delegate] = row

    def check_invariants(self) -> None:
        assert len(self) <= REJECTIONS_MAX, f"{len(self)} rejections exceed the limit"


class RejectionRows(msgspec.Struct, frozen=True, array_like=True, tag=182):
    rows: list[Rejection]  # absent before LEVEL_WORKING_SETS


REJECTIONS: Final = Table[Rejections, Rejection](
    piece=RejectionRows,
    export_name="rejection",
    export_fields={"delegate": hex_field("delegate")},
    rows=lambda table: ((96 + len(it.path) + len(it.live_path) + 9 * len(it.trash_ids), it) for it in table.values()),
    restore=Rejections.restore,
    check_invariants=Rejections.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # the paths are those at the time of the rejection
)
