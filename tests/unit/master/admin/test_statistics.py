"""The request statistics that the dashboard shows."""

from __future__ import annotations

from dfs.master.admin import statistics
from dfs.master.state.operations.declarations import OPERATIONS


def test_long_polls_are_not_counted() -> None:
    polls = {kind.__name__ for kind in OPERATIONS if "wait_ms" in kind.__struct_fields__}
    assert "FollowRecalls" in polls
    assert polls <= statistics._NOT_COUNTED
