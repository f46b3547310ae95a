"""Tests that no inode number, version or trash ID is issued twice after the masters lose changes.

tests/sim/test_identifier_scenarios.py has the cases that need a running cluster.
"""

import pytest

from dfs.master.admin.export import export_lines, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from tests.support.in_process.masters import MasterTrio

pytestmark = pytest.mark.guarantee("No identifier is issued twice")


def export_of(state):
    return list(export_lines(state.dump(), cluster="test", log_index=1))


def test_an_import_below_level_4_skips_without_a_new_command():
    state = MasterState()
    state.apply(1000, RaiseLevel(3))
    call = MasterTrio().call
    state.apply(1000, m.Touch(call(), "/old"))
    first, second = (load_export(export_of(state), "the export") for _ in range(2))
    assert list(first.dump()) == list(second.dump())
    first.apply(2000, m.Touch(call(), "/new"))
    assert stat_path(first.parts, "/new").inode > 2**32
