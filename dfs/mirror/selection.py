"""Choose which snapshots of the source to pull, and against which base. Pure.

The *base* is the newest snapshot that both clusters have, and a pull sends only the differences from it.
dfs.mirror.history defines *partial* and *suspect* snapshots.
"""

from typing import Final, NamedTuple

from dfs.mirror.history import History, missing_paths, original_id, pull_serial, taken_ms
from dfs.net import messages as m

IDLE_PERIODS_MAX: Final = 2  # a schedule that has taken no snapshot for more of its periods has ended


class Base(NamedTuple):
    """A snapshot that both sides have."""

    source: m.IdentifiedSnapshot
    target: m.IdentifiedSnapshot

    @property
    def lacking(self) -> frozenset[str]:
        """The paths that the target's snapshot omits, if it is a partial copy of the source's."""
        if self.source.snapshot_id == self.target.snapshot_id:
            return frozenset()
        return missing_paths(self.target)


def intermediate_snapshots(source: History, target: History) -> list[m.IdentifiedSnapshot]:
    """Return the source's snapshots to pull before its newest one, in order.

    These are the one whose pull was interrupted, and the newest of each schedule. The source keeps the latter long
    enough to serve as a base after an outage or a slow pull.
    """
    at_source = source.pullable()
    older = at_source[:-1]
    interrupted = [snapshot for snapshot in older if snapshot.snapshot_id == target.unfinished_id]

    # A scheduled snapshot must not take the mirror back in time. It must therefore follow every snapshot that both
    # sides have, and must not be older than the last one that was pulled, which the source may have removed.
    target_ids = {original_id(snapshot) for snapshot in target.pullable()}
    common_indexes = [index for index, snapshot in enumerate(at_source) if snapshot.snapshot_id in target_ids]
    after_last_common = older[max(common_indexes, default=-1) + 1 :]
    origin = target.origin
    pulled_ms = -1 if origin is None else origin.taken_ms

    of_schedules = _newest_of_running_schedules(source)
    scheduled = [
        snapshot for snapshot in after_last_common if snapshot in of_schedules and taken_ms(snapshot) >= pulled_ms
    ]
    return interrupted + scheduled


def _newest_of_running_schedules(history: History) -> list[m.IdentifiedSnapshot]:
    """Return the newest snapshot of each schedule that still ran when the directory's last snapshot was taken."""
    newest_ms = history.pullable()[-1].status.created_ms
    by_kind: dict[str, m.IdentifiedSnapshot] = {}
    for period, snapshot in history.scheduled():
        period_ms = m.period_length_s(period) * 1000
        if newest_ms - snapshot.status.created_ms <= IDLE_PERIODS_MAX * period_ms:
            by_kind[m.period_kind(period)] = snapshot
    return list(by_kind.values())


def current_copy(target: History, wanted: m.IdentifiedSnapshot, source_name: str) -> m.IdentifiedSnapshot | None:
    """Return the target's copy of `wanted` if it makes a pull unnecessary. Return None if:

    - the target is not, or no longer, a mirror of `source_name`;
    - its last pull was interrupted, or it awaits a repair; or
    - each of its copies of `wanted` is partial or suspect.
    """
    origin = target.origin
    if origin is None or origin.is_promoted or origin.source != source_name:
        return None
    if target.unfinished_id is not None or target.is_suspect:
        return None
    for snapshot in reversed(target.pulled()):
        if snapshot.snapshot_id == wanted.snapshot_id and not snapshot.notes.is_suspect:  # a partial one has another ID
            return snapshot
    return None


def find_base(source: History, target: History) -> Base | None:
    """Return the newest of the source's snapshots that the target has too.

    Usually the target has pulled it. After a failover, the source may have pulled it from the target instead.
    """
    bases = possible_bases(target)
    for snapshot in reversed(source.pullable()):
        if snapshot.snapshot_id in bases:
            return Base(source=snapshot, target=bases[snapshot.snapshot_id])
    return None


def possible_bases(target: History) -> dict[str, m.IdentifiedSnapshot]:
    """Return the target's snapshots that can be a base, by the ID that the source's snapshot must have.

    A partial copy can stand for its original if it lists all that it lacks, because the pull compares those paths.
    """
    trusted = [snapshot for snapshot in sorted(target.pullable(), key=pull_serial) if not snapshot.notes.is_suspect]
    bases = {}
    for snapshot in trusted:
        if snapshot.notes.missing_count == len(snapshot.notes.missing):
            bases[original_id(snapshot)] = snapshot
    for snapshot in trusted:  # a full copy takes precedence over a partial one
        bases[snapshot.snapshot_id] = snapshot
    return bases
