"""Compare the replicated state with its other copies (dfs.master.state.cluster.lineage)."""

from dfs.master.state.cluster.lineage import NEVER_MS, SKIP_MAX
from dfs.master.state.parts import StateParts
from dfs.net import messages as m


def is_lost(parts: StateParts, revision: int) -> bool:
    """Return whether a revision that a client has seen was issued by a state that this one has replaced."""
    return revision >= parts.namespace.next_id or any(start <= revision < end for start, end in parts.lineage.skipped)


def summarize(parts: StateParts, origin_ms: int = 0) -> m.StateSummary:
    """Describe the state. `origin_ms` is the clock of the copy that it was restored from, if that is known."""
    lineage, began_ms = parts.lineage, parts.began_ms or NEVER_MS
    changed_ms = 0 if parts.namespace.next_id == lineage.first_id else lineage.changed_ms or parts.clock_ms
    return m.StateSummary(
        parts.writers.incarnation,
        began_ms,
        parts.clock_ms,
        changed_ms,
        lineage.change_count,
        gaps_of(parts, origin_ms),
        parts.namespace.root.file_count,
        max(parts.kept_copies.accepted_ms, parts.history.floor_ms),
        parts.clock_offset_ms,
        lineage.branches,
        (lineage.skipped[0][0] if lineage.skipped else parts.namespace.next_id) % SKIP_MAX,  # see `begin_restored`
        lineage.rewrite_count,
        lineage.rewrite_base_ms,
    )


def gaps_of(parts: StateParts, origin_ms: int) -> tuple[tuple[int, int], ...]:
    base_ms = parts.lineage.base_ms
    if not base_ms and not parts.began_ms:
        base_ms = parts.clock_ms
    elif not base_ms and parts.writers.is_imported:  # below `LEVEL_ID_SKIPS`, which does not record it
        base_ms = max(origin_ms, parts.history.time_before(parts.began_ms))
    return (*parts.lineage.gaps, (base_ms, parts.began_ms or NEVER_MS))
