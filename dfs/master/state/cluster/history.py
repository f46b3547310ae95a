"""The history of the replicated state, from which a leader can tell that the masters went back in time.

Each leader starts an *epoch* with a random ID and, while the state changes, adds a *mark* to it every heartbeat
interval. Chunk servers store the latest mark. Masters that were rolled back lack the later marks of an epoch, or the
whole epoch, however many commands they have applied since (docs/internals/recovery.md).
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Rollback, Table
from dfs.net import messages as m

EPOCHS_MAX = 10_000  # a mark that is older than all remaining epochs proves nothing
EPOCH_ID_MAX = (1 << 53) - 1  # exact in JSON


class History:
    """The last mark of each epoch, and the rollback that an administrator has not accepted yet."""

    def __init__(self) -> None:
        self.floor_ms = 0  # marks up to this time may be missing from the history
        self.rollback: m.RollbackStatus | None = None
        self._epochs: dict[int, m.HistoryMark] = {}  # oldest first

    @property
    def last(self) -> m.HistoryMark | None:
        return next(reversed(self._epochs.values()), None)

    def __contains__(self, mark: m.HistoryMark) -> bool:
        last = self._epochs.get(mark.epoch)
        return last is not None and mark.count <= last.count

    def time_before(self, time_ms: int) -> int:
        """Return the time of the last epoch that ended before `time_ms`, or 0."""
        return max((mark.time_ms for mark in self._epochs.values() if mark.time_ms < time_ms), default=0)

    def add(self, epoch: int, time_ms: int) -> None:
        last = self._epochs.pop(epoch, None)
        count = 1 if last is None else last.count + 1
        self._epochs[epoch] = m.HistoryMark(epoch, count, max(time_ms, self.floor_ms + 1))
        if len(self._epochs) > EPOCHS_MAX:
            self.floor_ms = max(self.floor_ms, self._epochs.pop(next(iter(self._epochs))).time_ms)

    def record_rollback(self, rollback: Rollback) -> None:
        self.rollback = rollback.status

    def rows(self) -> Iterator[HistoryRow]:
        """Yield the rows for a checkpoint: the floor and any rollback under epoch 0, then the epochs."""
        if self.floor_ms or self.rollback:
            found = self.rollback or m.RollbackStatus("", 0, 0)
            yield HistoryRow(0, 0, self.floor_ms, found.server, found.lost_ms, found.detected_ms)
        yield from (HistoryRow(mark.epoch, mark.count, mark.time_ms) for mark in self._epochs.values())

    def restore(self, row: HistoryRow) -> None:
        """Load one row of a checkpoint; raise ValueError if it is invalid."""
        if not row.epoch:
            self.floor_ms = row.time_ms
            self.rollback = m.RollbackStatus(row.witness, row.lost_ms, row.detected_ms) if row.detected_ms else None
        elif 0 < row.epoch <= EPOCH_ID_MAX and row.count > 0 and row.epoch not in self._epochs:
            self._epochs[row.epoch] = m.HistoryMark(row.epoch, row.count, row.time_ms)
        else:
            raise ValueError("invalid or duplicate epoch")

    def check_invariants(self) -> None:
        assert len(self._epochs) <= EPOCHS_MAX, f"the history has {len(self._epochs)} epochs"
        assert all(mark.count > 0 for mark in self._epochs.values()), "an epoch has no mark"


# --- checkpoint rows


class HistoryRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last mark of an epoch. In the row of epoch 0, `time_ms` is the floor and the rest is the rollback."""

    epoch: int
    count: int
    time_ms: int
    witness: str = ""
    lost_ms: int = 0
    detected_ms: int = 0


class HistoryRows(msgspec.Struct, frozen=True, array_like=True, tag=113):
    rows: list[HistoryRow]  # absent before LEVEL_HISTORY


HISTORY: Final = Table[History, HistoryRow](
    piece=HistoryRows,
    export_name="history",
    export_fields={},
    rows=lambda history: ((48, row) for row in history.rows()),
    restore=History.restore,
    check_invariants=History.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=History.record_rollback,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
