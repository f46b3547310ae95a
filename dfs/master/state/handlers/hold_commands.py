"""The holds that leaders up to 0.7.0 propose, and that stored journals have (dfs.master.state.old_formats.holds)."""

from dfs.master.state.commands import HoldFile
from dfs.master.state.old_formats.holds import ALL_FILES, HOLDS_MAX, HoldRow
from dfs.master.state.operations.declarations import leader_command
from dfs.master.state.parts import StateParts
from dfs.net import messages as m


def hold_all(parts: StateParts, until_ms: int) -> None:
    """Hold the current revision of every file."""
    parts.holds.add(HoldRow(ALL_FILES, parts.namespace.next_id - 1, until_ms))


@leader_command(HoldFile, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def hold_file(parts: StateParts, command: HoldFile) -> m.Done:
    parts.holds.expire(parts.clock_ms)
    if len(parts.holds) < HOLDS_MAX:
        parts.holds.add(HoldRow(command.inode, command.version, command.until_ms))
    else:
        hold_all(parts, command.until_ms)
    return m.Done()
