"""Copies of the metadata, and which of them hold changes that others lack (docs/internals/recovery.md).

A later date does not make a copy better. Masters that started empty, or from an old backup, have the latest date and
lack the most. Each state therefore records its gaps: the periods whose changes it lost.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from dfs.config import MasterConfig
from dfs.net.messages import BackupFile, StateSummary
from dfs.rules.addresses import host_of
from dfs.rules.formatting import count_text, utc_time


class CopyKind(StrEnum):
    """Where a copy is stored. Of copies with the same changes, the earlier kind takes fewer steps to restore."""

    BACKUP = "backup"
    EXPORT = "export"
    DIRECTORY = "directory"
    RUNNING = "running"


@dataclass(frozen=True, slots=True)
class MetadataCopy:
    """A readable copy of the metadata. `master` is set if it is the state that this master runs or starts with."""

    kind: CopyKind
    summary: StateSummary
    path: Path | None = None  # of an export or a directory on this machine
    master: MasterConfig | None = None
    backup: BackupFile | None = None

    @property
    def name(self) -> str:
        """The word that selects the copy on the command line: a backup ID, the name of a master or a path."""
        if self.backup is not None:
            return self.backup.id
        return str(self.path) if self.master is None else self.master.name

    @property
    def kind_text(self) -> str:
        if self.master is None:
            return str(self.kind)
        return "running master" if self.kind is CopyKind.RUNNING else "stopped master"

    @property
    def description(self) -> str:
        place = "" if self.master is None else f" ({host_of(self.master.address)}:{self.master.data_dir})"
        return f"{self.kind_text} {self.name}{place}"

    @property
    def state_text(self) -> str:
        return f"last change {utc_time(self.summary.changed_date_ms)}, {count_text(self.summary.file_count, 'file')}"


def is_empty(state: StateSummary) -> bool:
    return not state.changed_ms


def is_same_incarnation(one: StateSummary, other: StateSummary) -> bool:
    """Return whether masters with these states can form a cluster. Before its first leader, a state has no ID."""
    if one.incarnation and other.incarnation:
        return one.incarnation == other.incarnation
    return one.gaps[-1][0] == other.gaps[-1][0] and (one.began_ms == other.began_ms or not _have_run(one, other))


def _have_run(*states: StateSummary) -> bool:
    return all(state.began_ms <= state.clock_ms for state in states)


def contains(one: StateSummary, other: StateSummary) -> bool:
    """Return whether `one` has every change of `other`, including its rewrites."""
    if is_empty(other) or is_empty(one):
        return is_empty(other)
    if one.branch_of(other.change_count) != other.branch_of(other.change_count):
        return False  # the masters started twice from the same state, as after a rollback that was not detected
    if one.incarnation and one.incarnation == other.incarnation and one.change_count and other.change_count:
        return one.change_count >= other.change_count  # exact, even if the cluster time was reset
    if one.began_ms != other.began_ms and other.changed_ms >= max(one.began_ms, other.began_ms):
        return False  # both incarnations ran at the same time
    is_lost = any(after_ms < other.changed_ms < until_ms for after_ms, until_ms in one.gaps)
    return other.changed_ms <= one.changed_ms and not is_lost


def is_abandoned(copy: MetadataCopy, copies: Sequence[MetadataCopy]) -> bool:
    """Return whether `dfs admin accept-rollback` has chosen a later incarnation in `copies` over a stored copy."""
    state = copy.summary
    return copy.kind is not CopyKind.RUNNING and any(
        state.began_ms < other.began_ms and state.changed_ms <= other.accepted_ms and not contains(other, state)
        for other in (it.summary for it in copies)
    )


def _rewrite_rank(state: StateSummary) -> list[tuple[int, int]]:
    """Order states that differ only in rewrites: the later a restore branched off, the fewer chunks it may lack."""
    gaps = dict(state.gaps)  # an incarnation that changed nothing only extends the gap
    return [(-after_ms, until_ms) for after_ms, until_ms in gaps.items() if 0 < state.rewrite_base_ms < until_ms]


def newest_copies(copies: Sequence[MetadataCopy]) -> list[MetadataCopy]:
    """Return the copies that together hold all changes: one, unless histories have diverged. The best is first."""
    return best_first([copy for copy in copies if not is_empty(copy.summary) and not is_abandoned(copy, copies)])


def best_first(copies: Sequence[MetadataCopy]) -> list[MetadataCopy]:
    """Rank the copies that no other one contains.

    The best has the most changes by users, but a namespace that began after another copy comes last.
    """
    earliest_ms = min((copy.summary.user_changed_ms for copy in copies), default=0)

    are_counted = all(copy.summary.user_change_count for copy in copies)  # 0 in data below feature level 4

    def rank(copy: MetadataCopy) -> tuple[object, ...]:
        state = copy.summary
        began_empty = state.gaps[0][0] == 0 and state.gaps[0][1] > earliest_ms
        count = state.user_change_count + (0 if are_counted else state.issued_count)
        began_ms = 0 if state.user_change_count else state.began_ms  # a restore alone gives a copy a later date
        kind = list(CopyKind).index(copy.kind)
        return began_empty, -count, began_ms, -state.user_changed_ms, _rewrite_rank(state), kind, -state.clock_ms

    found: list[MetadataCopy] = []
    for copy in sorted(copies, key=rank):
        if not any(contains(known.summary, copy.summary) for known in found):
            found = [*(known for known in found if not contains(copy.summary, known.summary)), copy]
    return found
