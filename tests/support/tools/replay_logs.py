"""Records tests/data/log_level_N.msgpack, the logs that tests/unit/master/state/test_replay.py replays.

Run this once in a checkout of each release:

    python -m tests.support.tools.replay_logs

It collects the commands that the tests of the masters apply, and keeps only the logs that are needed to take every
branch that these tests take. Each entry is stored with the outcome that the release gave it.
"""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from weakref import WeakKeyDictionary

import msgspec
import pytest

from dfs.errors import DfsError
from dfs.master.raft_state import MasterState
from dfs.master.state import commands
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.levels import in_logged_form, require_level
from dfs.net import messages as m
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL

ROOT = Path(__file__).parents[3]
TESTS = ("tests/unit/master", "tests/unit/mirror", "tests/sim")
ENTRY_SIZE_MAX = 2_000  # bytes; a larger entry ends its log, to keep the files small
LOG_LENGTH_MAX = 200
SESSIONS_TAG = 6  # of the checkpoint's pieces with the session table, which contains error text


def digest(state: MasterState, level: int) -> int:
    """Return the CRC of a checkpoint. Error text is part of it only at feature level 1."""
    crc = 0
    for piece in state.dump():
        if level == 1 or msgspec.msgpack.decode(piece)[0] != SESSIONS_TAG:
            crc = crc32c(piece, crc)
    return crc


def collect() -> list[list[bytes]]:
    """Run the tests of the masters, and return the entries that each of their states applied."""
    logs: list[list[bytes]] = []
    log_of: WeakKeyDictionary[MasterState, list[bytes]] = WeakKeyDictionary()
    apply = MasterState.apply

    def observed(state: MasterState, now_ms: int, command: m.Message) -> m.Message:
        if state not in log_of:
            options = commands.SetOptions(state.parts.trash_keep_ms, state.parts.replication)
            log_of[state] = [commands.encode_command(0, options)]
            logs.append(log_of[state])
        if type(command) in COMMANDS and len(log_of[state]) < LOG_LENGTH_MAX:
            with contextlib.suppress(DfsError, UnicodeError):  # no log can hold the command
                log_of[state].append(commands.encode_command(now_ms, command))
        return apply(state, now_ms, command)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MasterState, "apply", observed)
        pytest.main(["-q", "-m", "not full", "--ignore-glob=*/test_replay.py", *TESTS])
    return logs


def proposable(log: list[bytes], level: int) -> list[bytes]:
    """Return the entries that a leader could have proposed, in a cluster that goes no further than `level`."""
    state = MasterState()
    entries = []
    for entry in log:
        if len(entry) > ENTRY_SIZE_MAX:
            break
        try:
            proposed = _as_proposed(entry, state.level, level)
            state.apply_encoded(proposed)
        except DfsError:
            continue
        if state.fault:
            break
        entries.append(proposed)
    return entries if state.level == level else []


def _as_proposed(entry: bytes, level: int, level_max: int) -> bytes:
    envelope = msgspec.msgpack.decode(entry, type=commands.Envelope)
    command = m.decode(envelope.type_code, envelope.body)
    if isinstance(command, commands.AsKey):
        command = msgspec.structs.replace(command, entry=_as_proposed(command.entry, level, level_max))
    elif isinstance(command, commands.RaiseLevel):
        command = msgspec.structs.replace(command, level=min(command.level, level_max))
    else:
        if isinstance(command, m.Mutation):
            command = in_logged_form(command, level, 2)
        require_level(level, command)
    return commands.encode_command(envelope.now_ms, command)


def reduced(logs: list[list[bytes]]) -> Iterator[list[bytes]]:
    """Yield the shortest logs that together take every branch, each up to the last entry that takes a new one."""
    monitoring, branch_count = sys.monitoring, 0

    def on_branch(*_place: object) -> object:
        nonlocal branch_count
        branch_count += 1
        return monitoring.DISABLE

    monitoring.use_tool_id(monitoring.COVERAGE_ID, "replay logs")
    for event in (monitoring.events.BRANCH_LEFT, monitoring.events.BRANCH_RIGHT):
        monitoring.register_callback(monitoring.COVERAGE_ID, event, on_branch)
    monitoring.set_events(monitoring.COVERAGE_ID, monitoring.events.BRANCH_LEFT | monitoring.events.BRANCH_RIGHT)
    outcomes = set()
    for log in sorted(logs, key=len):
        state, end = MasterState(), 0
        for number, entry in enumerate(log, 1):
            before = branch_count, len(outcomes)
            reply = state.apply_encoded(entry)
            outcomes.add((type(commands.decode_command(entry)[1]), getattr(reply, "code", "")))
            if (branch_count, len(outcomes)) != before:
                end = number
        if end:
            yield log[:end]
    monitoring.free_tool_id(monitoring.COVERAGE_ID)


def with_digests(log: list[bytes], level: int) -> Iterator[tuple[bytes, int]]:
    state = MasterState()
    for entry in log:
        state.apply_encoded(entry)
        yield entry, digest(state, level)


def main() -> None:
    logs = [proposable(log, LEVEL) for log in collect()]
    recorded = [list(with_digests(log, LEVEL)) for log in list(reduced(logs))]
    with (ROOT / "tests" / "data" / f"log_level_{LEVEL}.msgpack").open("xb") as file:
        file.write(msgspec.msgpack.encode(recorded))


if __name__ == "__main__":
    main()
