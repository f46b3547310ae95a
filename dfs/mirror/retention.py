"""Choose which pulled snapshots of a mirror to keep. Pure.

Besides those that the retention settings select, a mirror keeps the snapshots that a later pull may need as its base
(dfs.mirror.selection), and those that may have the only copy of an entry.

A *gap* begins with a pulled snapshot that has omitted an entry which its predecessor has. For example, if the source
loses a file on Tuesday, all later pulls omit it, and Monday's snapshot must not expire.
"""

from itertools import pairwise
from typing import Final

from dfs.mirror.history import History, missing_paths, original_id, pull_serial, taken_ms
from dfs.mirror.selection import possible_bases
from dfs.net import messages as m

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
WEEK_MS: Final = 7 * DAY_MS
MONDAY_MS: Final = 4 * DAY_MS  # the first Monday of 1970, so that weeks begin on Mondays
GAPS_MAX: Final = 20  # snapshots that are kept because a gap follows them


def expired_names(target: History, retention: m.Retention, source: History | None = None) -> list[str]:
    """Return the names of the pulled snapshots to remove. Others, such as `local-changes-*`, never expire."""
    pulled = target.pulled()
    kept = _most_recent(pulled, max(1, retention.last))
    kept += _first_of_periods(pulled, HOUR_MS, retention.hourly)
    kept += _first_of_periods(pulled, DAY_MS, retention.daily)
    kept += _first_of_periods(pulled, WEEK_MS, retention.weekly)
    kept += _before_gaps(pulled)
    if source is not None:
        kept += _newest_bases_of_schedules(source, target)
    kept_names = {snapshot.status.name for snapshot in kept}
    return [snapshot.status.name for snapshot in pulled if snapshot.status.name not in kept_names]


def possibly_lost(source: History, target: History) -> list[m.IdentifiedSnapshot]:
    """Return the target's snapshots that may have the newest copy of an entry, and whose state the source may lack.

    Usually the source has only removed such a snapshot, so the caller must ask it whether it has lost changes.
    """
    source_ids = {snapshot.snapshot_id for snapshot in source.pullable()}
    pulled_back = [  # taken at the target, and then pulled by the source
        snapshot for snapshot in target.pullable() if snapshot.origin is None and snapshot.snapshot_id in source_ids
    ]

    def source_has_state_of(snapshot: m.IdentifiedSnapshot) -> bool:
        if original_id(snapshot) in source_ids:
            return True
        # Suppose that the target pulls S1, is promoted, and takes S2, which the source then pulls. S2 continues from
        # S1, so the source has lost nothing, even if it no longer has S1.
        return any(other.status.created_ms > snapshot.status.created_ms for other in pulled_back)

    pulled = target.pulled()
    unfinished = [snapshot for snapshot in target.snapshots if snapshot.status.name == m.PULL_PROGRESS]
    with_newest_copies = _before_gaps(pulled) + pulled[-1:] + unfinished
    return [snapshot for snapshot in with_newest_copies if not source_has_state_of(snapshot)]


def _most_recent(pulled: list[m.IdentifiedSnapshot], count: int) -> list[m.IdentifiedSnapshot]:
    """Return the results of the last `count` pulls, and the snapshots that must stay with them."""
    recent = pulled[-count:]
    # A repair pulls the same original again, and must not displace the other states.
    last_copies = {original_id(snapshot): snapshot for snapshot in pulled}
    recent += list(last_copies.values())[-count:]
    # If the source went back in time, its newest snapshot is not the last one that was pulled.
    recent += sorted(pulled, key=taken_ms)[-1:]
    return recent


def _first_of_periods(pulled: list[m.IdentifiedSnapshot], period_ms: int, count: int) -> list[m.IdentifiedSnapshot]:
    """Return the first snapshot of each of the last `count` periods that have one. Periods are in UTC.

    The time is that of the target, so the source cannot displace a period's snapshot with later ones.
    """
    first_by_period: dict[int, m.IdentifiedSnapshot] = {}
    for snapshot in pulled:
        period = (snapshot.status.created_ms - MONDAY_MS) // period_ms
        first_by_period.setdefault(period, snapshot)
    return list(reversed(first_by_period.values()))[:count]


def _before_gaps(pulled: list[m.IdentifiedSnapshot]) -> list[m.IdentifiedSnapshot]:
    """Return the last snapshot before each gap that has begun since the last pull without omissions.

    Of more than `GAPS_MAX` gaps, those whose entry is still missing under the same path are preferred, and then the
    oldest.
    """
    still_missing: list[m.IdentifiedSnapshot] = []  # both lists have the newest first
    others: list[m.IdentifiedSnapshot] = []
    for later, earlier in pairwise(reversed(pulled)):
        if not later.notes.missing_count:  # it has every entry, which closes all earlier gaps
            break
        newly_missing = missing_paths(later) - missing_paths(earlier)
        if newly_missing & missing_paths(pulled[-1]):
            still_missing.append(earlier)
        elif newly_missing or later.notes.missing_count > earlier.notes.missing_count:
            others.append(earlier)
    preferred_first = [*reversed(still_missing), *reversed(others)]
    return sorted(preferred_first[:GAPS_MAX], key=pull_serial)


def _newest_bases_of_schedules(source: History, target: History) -> list[m.IdentifiedSnapshot]:
    """Return, for each schedule of the source, the newest of its snapshots that the target has too."""
    bases = possible_bases(target)
    by_kind: dict[str, m.IdentifiedSnapshot] = {}
    for period, snapshot in source.scheduled():
        if snapshot.snapshot_id in bases:
            by_kind[m.period_kind(period)] = bases[snapshot.snapshot_id]
    return list(by_kind.values())
