"""A snapshot counts as lost only if its removal would be remembered."""

from dfs.master.state.tree import removed_snapshots
from dfs.master.state.tree.removed_snapshots import RemovedSnapshots


def test_a_forgotten_removal_is_no_loss(monkeypatch):
    monkeypatch.setattr(removed_snapshots, "REMOVED_MAX", 2)
    table = RemovedSnapshots()
    assert not table.lacks(5)
    for time_ms in 10, 20, 30:
        table.cover(time_ms)
        table.add(time_ms)
    assert [it for it in range(5, 40, 5) if table.lacks(it)] == [15, 25, 35]


def test_a_reset_of_the_time_does_not_end_the_detection():
    table = RemovedSnapshots()
    for time_ms in 1000, 10:
        table.cover(time_ms)
    assert table.lacks(20)
