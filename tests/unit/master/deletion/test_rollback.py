"""The history of marks is bounded. tests/sim/test_rollback_scenarios.py tests the detection of a rollback."""

import pytest

from dfs.master.state.cluster import history
from dfs.net import messages as m

pytestmark = pytest.mark.guarantee("A rollback of the masters deletes nothing")


def test_oldest_epochs_are_dropped_and_their_marks_prove_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "EPOCHS_MAX", 2)
    table = history.History()
    for epoch in (1, 2, 3):
        table.add(epoch, 1000 * epoch)
    assert (m.HistoryMark(1, 1, 1000) in table, table.floor_ms) == (False, 1000)
    assert m.HistoryMark(2, 1, 2000) in table
    assert m.HistoryMark(2, 2, 2500) not in table
