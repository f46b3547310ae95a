"""Recorded logs must produce byte-identical checkpoints in every release.

tests/data/log_level_N.msgpack holds logs up to feature level N. Each entry comes with the CRC of the checkpoint
after it, as recorded by the release that introduced that level (tests/support/tools/replay_logs.py). Never regenerate
an existing file.

A mismatch means that a stored journal would lose files in a replay, or that masters would diverge during a rolling
upgrade: gate new behaviour with `if parts.level >= n`. At level 1 the CRC also covers error text
(see dfs.master.state.old_formats.level1_errors).
"""

from pathlib import Path

import msgspec
import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state import commands
from dfs.master.state.handlers.table import COMMANDS
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_PREVIOUS
from tests.support.tools.replay_logs import digest

pytestmark = pytest.mark.guarantee("Stored data stays readable")

DATA = Path(__file__).parents[3] / "data"
LEVELS = range(1, LEVEL_PREVIOUS + 1)


def logs_of(level):
    return msgspec.msgpack.decode((DATA / f"log_level_{level}.msgpack").read_bytes())


@pytest.mark.long
@pytest.mark.parametrize("level", LEVELS)
def test_recorded_log_replays_to_identical_state(level):
    for log in logs_of(level):
        state = MasterState()
        for entry, recorded in log:
            reply = state.apply_encoded(entry)
            assert digest(state, level) == recorded, (
                f"the state differs from the recording after {commands.decode_command(entry)}, which returned {reply}"
            )
        assert state.fault is None
        state.check_invariants()


def test_every_released_command_succeeds_in_a_recorded_log():
    """This also fails for a new command whose declaration lacks `since`."""
    succeeded = set()
    for level in (3, LEVEL_PREVIOUS):
        for log in logs_of(level):
            state = MasterState()
            for entry, _ in log:
                if not isinstance(state.apply_encoded(entry), m.ErrorReply):
                    succeeded.add(type(commands.decode_command(entry)[1]))
    released = {kind for kind, declared in COMMANDS.items() if declared.since.level <= LEVEL_PREVIOUS}
    assert succeeded - {commands.AsKey} == released
