"""The commands that record the history and the lineage of the replicated state."""

from dfs.errors import InvalidArgument
from dfs.master.state.clients.sessions import WRITER_ID_MAX
from dfs.master.state.cluster.history import EPOCH_ID_MAX
from dfs.master.state.cluster.lineage import FLOOR_MAX, SKIP_MAX, SKIP_MIN, SKIPPED_MAX
from dfs.master.state.commands import AddMark, ClearRollback, RecordRollback, SkipIdentifiers
from dfs.master.state.levels import LEVEL_EMPTY_STARTS, LEVEL_ID_SKIPS
from dfs.master.state.operations.declarations import leader_command
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.lineage import gaps_of
from dfs.master.state.table import IncarnationEnd, MetadataRestore, Rollback
from dfs.master.state.tree.namespace import FIRST_ID
from dfs.net import messages as m


@leader_command(AddMark, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def add_mark(parts: StateParts, command: AddMark) -> m.Done:
    if not 0 < command.epoch <= EPOCH_ID_MAX:
        raise InvalidArgument(f"epoch ID {command.epoch} is out of range")
    parts.history.add(command.epoch, max(parts.clock_ms, parts.began_ms + 1))
    return m.Done()


@leader_command(RecordRollback, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def record_rollback(parts: StateParts, command: RecordRollback) -> m.Done:
    if not 0 < command.incarnation <= WRITER_ID_MAX:
        raise InvalidArgument(f"incarnation ID {command.incarnation} is out of range")
    if parts.history.rollback is None:
        if parts.level >= LEVEL_ID_SKIPS:  # clients may have changed the state since it went back
            end_incarnation(parts, min(parts.lineage.changed_ms, parts.history.time_before(command.lost_ms)))
        parts.began_ms = parts.clock_ms
        status = m.RollbackStatus(command.server, command.lost_ms, max(1, parts.clock_ms))
        parts.update_tables(lambda table: table.on_rollback, Rollback(status, command.incarnation, parts.calendar_ms))
    return m.Done()


@leader_command(ClearRollback, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def clear_rollback(parts: StateParts, _command: ClearRollback) -> m.Done:
    history = parts.history
    if history.rollback is not None:
        history.floor_ms = max(history.floor_ms, parts.clock_ms, history.rollback.lost_ms)
        history.rollback = None
    elif parts.level >= LEVEL_EMPTY_STARTS:  # the marks of the lost state no longer count
        history.floor_ms = max(history.floor_ms, parts.clock_ms)
    return m.Done()


@leader_command(SkipIdentifiers, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def skip_identifiers(parts: StateParts, command: SkipIdentifiers) -> m.Done:
    if not (0 <= command.floor <= FLOOR_MAX and SKIP_MIN <= command.step <= SKIP_MAX):
        raise InvalidArgument(f"cannot skip identifiers to {command.floor} or by {command.step}")
    highest, start = _highest_counter(parts), parts.namespace.next_id
    _continue_at(parts, command.floor if command.floor > highest else highest + command.step)
    lineage, end = parts.lineage, parts.namespace.next_id
    lineage.skipped = (*lineage.skipped, (start, end))[-SKIPPED_MAX:]
    used = (branch for branch in lineage.branches if branch[0] < lineage.change_count)
    lineage.branches = (*used, (lineage.change_count, end))[-SKIPPED_MAX:]
    return m.Done()


def count_change(parts: StateParts, *, is_rewrite: bool = False) -> None:
    """Count a change by a user, or a rewrite, after which files depend on chunks that older copies do not know."""
    if parts.level >= LEVEL_ID_SKIPS:
        lineage = parts.lineage
        lineage.change_count += 1
        lineage.rewrite_count += is_rewrite
        lineage.rewrite_base_ms = (lineage.rewrite_base_ms or lineage.changed_ms or parts.clock_ms) if is_rewrite else 0
        lineage.changed_ms = parts.clock_ms


def begin_restored(parts: StateParts) -> None:
    """Prepare a copy of the state for a restore or an import. The result depends only on the copy."""
    if parts.level >= LEVEL_ID_SKIPS:
        parts.lineage.changed_ms = parts.lineage.changed_ms or parts.clock_ms
        end_incarnation(parts, parts.lineage.changed_ms)
    elif parts.namespace.next_id != FIRST_ID:  # older masters cannot apply `SkipIdentifiers`
        _continue_at(parts, _highest_counter(parts) + SKIP_MAX)
    parts.began_ms = 0
    parts.update_tables(lambda table: table.on_restore, MetadataRestore(parts.level, parts.calendar_ms))


def end_incarnation(parts: StateParts, base_ms: int) -> None:
    """Record that the state lacks the changes after `base_ms`. Call this before `began_ms` is replaced."""
    gaps = gaps_of(parts, 0) if parts.began_ms else parts.lineage.gaps
    reserved = tuple(numbers for one in parts.delegates.values() for numbers in one.numbers)
    parts.update_tables(lambda table: table.on_incarnation_end, IncarnationEnd(base_ms, gaps, reserved))


def _highest_counter(parts: StateParts) -> int:
    return max(parts.namespace.next_id, parts.trash.next_id, parts.unlinked.next_id)


def _continue_at(parts: StateParts, number: int) -> None:
    if parts.namespace.next_id == parts.lineage.first_id:
        parts.lineage.first_id = number
    parts.namespace.next_id = parts.trash.next_id = parts.unlinked.next_id = number
