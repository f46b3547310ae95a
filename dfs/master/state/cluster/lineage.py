"""Where the replicated state came from, when users last changed it, and the skips in its identifiers.

A restore, an import or a rollback replaces the state with an older copy, while clients still hold inode numbers,
versions and trash IDs of the lost state. Such an event cannot always be detected, but it always starts new master
processes. Each master therefore skips all counters ahead the first time that it leads (docs/internals/recovery.md).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dfs.errors import InvalidArgument
from dfs.feature_level import LEVEL_ID_SKIPS
from dfs.master.state.checkpoint.rows import LineageRow
from dfs.master.state.commands import BeginTail, ReopenTail, SkipIdentifiers
from dfs.master.state.tree.namespace import FIRST_ID
from dfs.net import messages as m

if TYPE_CHECKING:
    from dfs.master.state.parts import StateParts

IDS_PER_MS: Final = 1000  # ten times the fastest rate of allocation; the result is exact in JSON until the year 2255
SKIP_MIN: Final = 1 << 32
SKIP_MAX: Final = 1 << 40
FLOOR_MAX: Final = 1 << 59  # a mount needs the higher bits of a node ID
NEVER_MS: Final = (1 << 53) - 1
GAPS_MAX: Final = 32  # the oldest are merged, so that older copies seem to have diverged
SKIPPED_MAX: Final = 1000  # ranges, one per start of a master; older ones are forgotten
# Idle clients send these, and they leave nothing that is worth recovering.
_NOT_CHANGES: Final = frozenset({m.LockFile, m.UnlockFile, m.KeepLocks, m.AcquireDelegation, m.ReturnDelegation})


class Lineage:
    """The facts by which copies of the state are compared. All keep their initial values below `LEVEL_ID_SKIPS`."""

    def __init__(self, row: LineageRow | None = None) -> None:
        row = row or LineageRow(FIRST_ID, 0, 0, 0)
        self.first_id = row.first_id  # the value of the inode counter while nothing has been created
        self.change_count = row.change_count  # of changes by users
        self.changed_ms = row.changed_ms  # the state clock at the last of them
        self.base_ms = row.base_ms  # `changed_ms` of the older copy that this incarnation began with
        self.gaps = row.gaps  # (base_ms, born_ms) of each earlier incarnation, oldest first
        self.skipped = row.skipped  # the ranges of inode numbers and versions that skips have passed over
        self.branches = row.branches  # (`change_count`, new counter) at each skip; see `StateSummary.branch_of`

    def rows(self) -> list[LineageRow]:
        row = LineageRow(
            self.first_id, self.change_count, self.changed_ms, self.base_ms, self.gaps, self.skipped, self.branches
        )
        return [] if row == LineageRow(FIRST_ID, 0, 0, 0) else [row]


def is_change(command: m.Message) -> bool:
    """Return whether a command is a change by a user, as opposed to a lock or the masters' own maintenance."""
    if isinstance(command, m.Mutation):
        return type(command) not in _NOT_CHANGES
    return isinstance(command, BeginTail | ReopenTail)  # sealing is not: a copy with the open tail gets its records


def record_change(parts: StateParts, command: m.Message) -> None:
    """Count a command that has succeeded."""
    if parts.level >= LEVEL_ID_SKIPS and is_change(command):
        parts.lineage.change_count += 1
        parts.lineage.changed_ms = parts.clock_ms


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


def is_lost(parts: StateParts, version: int) -> bool:
    """Return whether a version that a client has seen was issued by a state that this one has replaced."""
    return version >= parts.namespace.next_id or any(start <= version < end for start, end in parts.lineage.skipped)


def begin_restored(parts: StateParts) -> None:
    """Prepare a copy of the state for a restore or an import. The result depends only on the copy."""
    if parts.level >= LEVEL_ID_SKIPS:
        parts.lineage.changed_ms = parts.lineage.changed_ms or parts.clock_ms
        end_incarnation(parts, parts.lineage.changed_ms)
    elif parts.namespace.next_id != FIRST_ID:  # older masters cannot apply `SkipIdentifiers`
        _continue_at(parts, _highest_counter(parts) + SKIP_MAX)


def end_incarnation(parts: StateParts, base_ms: int) -> None:
    """Record that the state lacks the changes after `base_ms`. Call this before `born_ms` is replaced."""
    parts.locks.forget_all()
    gaps = _gaps(parts, 0) if parts.born_ms else parts.lineage.gaps
    parts.lineage.gaps = ((gaps[0][0], gaps[1][1]), *gaps[2:]) if len(gaps) > GAPS_MAX else gaps
    parts.lineage.base_ms = base_ms


def summarize(parts: StateParts, origin_ms: int = 0) -> m.StateSummary:
    """Describe the state. `origin_ms` is the clock of the copy that it was restored from, if that is known."""
    lineage, born_ms = parts.lineage, parts.born_ms or NEVER_MS
    changed_ms = 0 if parts.namespace.next_id == lineage.first_id else lineage.changed_ms or parts.clock_ms
    return m.StateSummary(
        parts.writers.life,
        born_ms,
        parts.clock_ms,
        changed_ms,
        lineage.change_count,
        _gaps(parts, origin_ms),
        parts.namespace.root.file_count,
        max(parts.kept_copies.accepted_ms, parts.history.floor_ms),
        parts.clock_offset_ms,
        lineage.branches,
        (lineage.skipped[0][0] if lineage.skipped else parts.namespace.next_id) % SKIP_MAX,  # see `begin_restored`
    )


def _gaps(parts: StateParts, origin_ms: int) -> tuple[tuple[int, int], ...]:
    base_ms = parts.lineage.base_ms
    if not base_ms and not parts.born_ms:
        base_ms = parts.clock_ms
    elif not base_ms and parts.writers.is_imported:  # below `LEVEL_ID_SKIPS`, which does not record it
        base_ms = max(origin_ms, parts.history.time_before(parts.born_ms))
    return (*parts.lineage.gaps, (base_ms, parts.born_ms or NEVER_MS))


def _highest_counter(parts: StateParts) -> int:
    return max(parts.namespace.next_id, parts.trash.next_id, parts.unlinked.next_id)


def _continue_at(parts: StateParts, number: int) -> None:
    if parts.namespace.next_id == parts.lineage.first_id:
        parts.lineage.first_id = number
    parts.namespace.next_id = parts.trash.next_id = parts.unlinked.next_id = number
