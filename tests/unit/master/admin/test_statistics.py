"""The request statistics that the dashboard shows."""

import dfs.master.assembly  # noqa: F401 - imports the handlers, which declare the requests
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.net import messages as m


def test_long_polls_are_not_counted() -> None:
    polls = [kind for kind in OPERATIONS if "wait_ms" in kind.__struct_fields__]
    assert m.FollowRecalls in polls
    assert [kind for kind in polls if OPERATIONS[kind].is_counted] == []
