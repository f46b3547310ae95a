"""Decide which snapshot to pull, against which base, under which name, and which ones to keep. Pure.

A snapshot's ID is a hash of its name, time, root inode and totals, and its copy in a mirror has the same ID. A pulled
snapshot also has an *origin*, whose serial orders the pulls. It is *partial* if the pull has omitted entries; its ID
then has a suffix. It is *suspect* if it may have damaged files. The *base* is the newest snapshot that both clusters
have, and a pull sends only the differences from it. `PULL_PROGRESS` is the snapshot of a pull that has not finished.

A snapshot without an origin was taken in the directory itself. A *schedule* takes one in each *period*, such as `daily`
or `every-5m`. A directory has at most one schedule of each `period_kind`; all intervals (`every-*`) are of one kind.
"""

import re
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from dfs.net import messages as m

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
WEEK_MS: Final = 7 * DAY_MS
MONDAY_MS: Final = 4 * DAY_MS  # the first Monday of 1970, so that weeks begin on Mondays
GAPS_MAX: Final = 20  # snapshots that are kept because a later one lacks an entry
IDLE_PERIODS_MAX: Final = 2  # a schedule that has taken no snapshot for more of its periods has ended
_SCHEDULED: Final = re.compile(r"(?P<period>.+)-[0-9]{8}-[0-9]{4}(\.[0-9]+)?")  # such as daily-20260131-0000
_SAVED: Final = (m.LOCAL_CHANGES, m.LOST_AT_SOURCE)  # prefixes of the snapshots that save what a pull would destroy
_STEM_MAX: Final = 60  # characters of a name that leave room for a suffix


class Base(NamedTuple):
    """A snapshot that both sides have."""

    source: m.IdentifiedSnapshot
    target: m.IdentifiedSnapshot

    @property
    def lacking(self) -> frozenset[str]:
        """The paths that the target's snapshot omits, if it is a partial copy of the source's."""
        if self.source.snapshot_id == self.target.snapshot_id:
            return frozenset()
        return _missing_paths(self.target)


@dataclass(frozen=True, slots=True)
class History:
    """The snapshots of one directory at the cluster time `time_ms`.

    A method that takes the history of the `source` is called on that of the mirror.
    """

    snapshots: tuple[m.IdentifiedSnapshot, ...] = ()
    time_ms: int = 0
    position: m.Position | None = None
    is_suspect: bool = False  # damage was found, and no repair has finished since

    # --- the snapshots of this directory

    def complete(self) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots that can be pulled or serve as a base, oldest first.

        These are all but `PULL_PROGRESS` and the `_SAVED` ones. Partial snapshots are included: their pull has ended.
        """
        return sorted(filter(_is_complete, self.snapshots), key=self._chronological_order)

    def _chronological_order(self, snapshot: m.IdentifiedSnapshot) -> tuple[bool, int, int]:
        """Return the sort key. A snapshot from the future was taken before the cluster time was reset, so it is old."""
        created_ms = snapshot.status.created_ms
        is_in_past = created_ms <= self.time_ms
        return is_in_past, created_ms, _serial(snapshot)

    def pulled(self) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots that pulls have finished, in that order."""
        return sorted((snapshot for snapshot in self.complete() if snapshot.origin is not None), key=_serial)

    @property
    def last_pulled(self) -> m.IdentifiedSnapshot | None:
        """The result of the last pull that has finished."""
        pulled = self.pulled()
        return pulled[-1] if pulled else None

    @property
    def latest(self) -> m.IdentifiedSnapshot | None:
        """The state in which the last pull left the directory, whether or not it finished."""
        return max((snapshot for snapshot in self.snapshots if snapshot.origin is not None), key=_serial, default=None)

    @property
    def origin(self) -> m.Origin | None:
        """The source and the settings of the mirror, or None if the directory is not a mirror."""
        latest = self.latest
        return None if latest is None else latest.origin

    @property
    def unfinished_id(self) -> str | None:
        """The ID of the snapshot whose pull was interrupted, if any."""
        latest = self.latest
        if latest is None or latest.status.name != m.PULL_PROGRESS:
            return None
        return latest.snapshot_id

    def count(self, prefix: str) -> int:
        return sum(snapshot.status.name.startswith(prefix) for snapshot in self.snapshots)

    def has(self, wanted: m.IdentifiedSnapshot) -> bool:
        return any(
            snapshot.status == wanted.status and snapshot.snapshot_id == wanted.snapshot_id
            for snapshot in self.snapshots
        )

    def scheduled(self) -> list[tuple[str, m.IdentifiedSnapshot]]:
        """Return the snapshots that are named like those of a schedule, each with its period, oldest first."""
        found = []
        for snapshot in self.complete():
            match = _SCHEDULED.fullmatch(snapshot.status.name)
            if match and m.period_length_s(match["period"]):
                found.append((match["period"], snapshot))
        return found

    def newer_than(self, name: str) -> str:
        """Return the pulled snapshot that the source took last, if that was after the snapshot `name`; else ""."""
        times_ms = {snapshot.status.name: taken_ms(snapshot) for snapshot in self.pulled()}
        if name not in times_ms:
            return ""
        newest = max(times_ms, key=times_ms.__getitem__)
        return newest if times_ms[newest] > times_ms[name] else ""

    def free_name(self, name: str) -> str:
        """Return `name`, with a numeric suffix if a snapshot has that name."""
        taken = {snapshot.status.name for snapshot in self.snapshots}
        candidate = name
        number = 0
        while candidate in taken:
            number += 1
            candidate = f"{name[:_STEM_MAX]}.{number}"
        return candidate

    # --- what to pull

    def stages(self, source: History) -> list[m.IdentifiedSnapshot]:
        """Return the *stages*: the source's snapshots to pull before its newest, in order.

        These are one whose pull was interrupted, and the newest of each schedule. The source keeps the latter long
        enough to serve as a base after an outage or a slow pull.
        """
        at_source = source.complete()
        older = at_source[:-1]
        interrupted = [snapshot for snapshot in older if snapshot.snapshot_id == self.unfinished_id]

        # A stage must not take the mirror back in time: it follows all that the mirror holds, and the last pull.
        held_ids = {original_id(snapshot) for snapshot in self.complete()}
        held_indexes = [index for index, snapshot in enumerate(at_source) if snapshot.snapshot_id in held_ids]
        after_last_held = older[max(held_indexes, default=-1) + 1 :]

        of_schedules = _newest_of_running_schedules(source)
        origin = self.origin
        pulled_ms = -1 if origin is None else origin.taken_ms
        scheduled = [
            snapshot for snapshot in after_last_held if snapshot in of_schedules and taken_ms(snapshot) >= pulled_ms
        ]
        return interrupted + scheduled

    def current_copy(self, wanted: m.IdentifiedSnapshot, source_name: str) -> m.IdentifiedSnapshot | None:
        """Return the copy of `wanted` that makes a pull unnecessary, or None if a pull is needed. That is the case if:

        - the directory is not, or no longer, a mirror of `source_name`;
        - its last pull was interrupted, or it awaits a repair; or
        - it has no copy of `wanted` that is neither partial nor suspect.
        """
        origin = self.origin
        if origin is None or origin.is_promoted or origin.source != source_name:
            return None
        if self.unfinished_id is not None or self.is_suspect:
            return None
        for snapshot in reversed(self.pulled()):
            if snapshot.snapshot_id == wanted.snapshot_id and not snapshot.notes.is_suspect:
                return snapshot
        return None

    def base(self, source: History) -> Base | None:
        """Return the newest of the source's snapshots that this directory has too.

        Usually this directory has pulled it. After a failover, the source may have pulled it from here instead.
        """
        bases = self._bases()
        for snapshot in reversed(source.complete()):
            if snapshot.snapshot_id in bases:
                return Base(source=snapshot, target=bases[snapshot.snapshot_id])
        return None

    def _bases(self) -> dict[str, m.IdentifiedSnapshot]:
        """Return the snapshots that can be a base, by ID.

        A partial one that lists all that it lacks also replaces its original, unless a full copy exists.
        """
        trusted = [snapshot for snapshot in sorted(self.complete(), key=_serial) if not snapshot.notes.is_suspect]
        bases = {}
        for snapshot in trusted:
            if snapshot.notes.missing_count == len(snapshot.notes.missing):
                bases[original_id(snapshot)] = snapshot
        for snapshot in trusted:  # a full copy replaces a stand-in
            bases[snapshot.snapshot_id] = snapshot
        return bases

    # --- what to keep

    def unconfirmed(self, source: History) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots whose state the source may have lost.

        The candidates are the snapshots that may hold the newest copy of some entry: that of the last finished pull,
        that of an unfinished one, and those before a gap, whose entry the later ones lack.

        A candidate is *confirmed* if the source has it, or has a later snapshot that was taken in this directory. For
        example, this mirror pulls S1, is promoted, and takes S2, which the old source then pulls. S2 continues from S1,
        so the source has lost nothing, even if it no longer has S1.
        """
        source_ids = {snapshot.snapshot_id for snapshot in source.complete()}
        confirmed_times_ms = [
            snapshot.status.created_ms
            for snapshot in self.complete()
            if snapshot.origin is None and snapshot.snapshot_id in source_ids
        ]

        def is_confirmed(snapshot: m.IdentifiedSnapshot) -> bool:
            if original_id(snapshot) in source_ids:
                return True
            return any(time_ms > snapshot.status.created_ms for time_ms in confirmed_times_ms)

        last_finished = self.pulled()[-1:]
        unfinished = [snapshot for snapshot in self.snapshots if snapshot.status.name == m.PULL_PROGRESS]
        candidates = self._before_gaps() + last_finished + unfinished
        return [snapshot for snapshot in candidates if not is_confirmed(snapshot)]

    def _before_gaps(self) -> list[m.IdentifiedSnapshot]:
        """While the mirror is partial, return the last snapshot before each gap. It may have the only intact copy.

        A *gap* begins with a snapshot that lacks an entry which its predecessor has. For example, if the source loses a
        file on Tuesday, all later pulls omit it, and Monday's snapshot must not expire. Of more than `GAPS_MAX` gaps,
        those whose entry is still missing under the same path are preferred, and then the oldest.
        """
        pulled = self.pulled()
        still_missing: list[m.IdentifiedSnapshot] = []  # both lists have the newest first
        others: list[m.IdentifiedSnapshot] = []
        for later, earlier in pairwise(reversed(pulled)):
            if not later.notes.missing_count:  # it has every entry, which closes all earlier gaps
                break
            newly_missing = _missing_paths(later) - _missing_paths(earlier)
            if newly_missing & _missing_paths(pulled[-1]):
                still_missing.append(earlier)
            elif newly_missing or later.notes.missing_count > earlier.notes.missing_count:
                others.append(earlier)
        preferred_first = [*reversed(still_missing), *reversed(others)]  # each with the oldest first
        return sorted(preferred_first[:GAPS_MAX], key=_serial)

    def expired(self, retention: m.Retention, source: History | None = None) -> list[str]:
        """Return the names of the pulled snapshots that `retention` does not keep.

        Snapshots that no pull has finished, such as `local-changes-*` and `lost-at-source-*`, never expire.
        """
        pulled = self.pulled()
        kept = _most_recent(pulled, max(1, retention.last))
        kept += _first_of_periods(pulled, HOUR_MS, retention.hourly)
        kept += _first_of_periods(pulled, DAY_MS, retention.daily)
        kept += _first_of_periods(pulled, WEEK_MS, retention.weekly)
        kept += self._before_gaps()
        if source is not None:
            kept += self._newest_bases_of_schedules(source)
        kept_names = {snapshot.status.name for snapshot in kept}
        return [snapshot.status.name for snapshot in pulled if snapshot.status.name not in kept_names]

    def _newest_bases_of_schedules(self, source: History) -> list[m.IdentifiedSnapshot]:
        """Return, for each schedule of the source, the newest of its snapshots that this directory has too."""
        bases = self._bases()
        by_kind: dict[str, m.IdentifiedSnapshot] = {}
        for period, snapshot in source.scheduled():
            if snapshot.snapshot_id in bases:
                by_kind[m.period_kind(period)] = bases[snapshot.snapshot_id]
        return list(by_kind.values())


def original_id(snapshot: m.IdentifiedSnapshot) -> str:
    """Return the ID of the snapshot that was pulled, without the suffix of a partial copy."""
    if not snapshot.notes.missing_count:
        return snapshot.snapshot_id
    without_suffix, _, _ = snapshot.snapshot_id.rpartition("/")
    return without_suffix


def taken_ms(snapshot: m.IdentifiedSnapshot) -> int:
    """Return when the original of a snapshot was taken, by the clock of its cluster."""
    return snapshot.status.created_ms if snapshot.origin is None else snapshot.origin.taken_ms


def _is_complete(snapshot: m.IdentifiedSnapshot) -> bool:
    name = snapshot.status.name
    return name != m.PULL_PROGRESS and not name.startswith(_SAVED)


def _missing_paths(snapshot: m.IdentifiedSnapshot) -> frozenset[str]:
    return frozenset(entry.path for entry in snapshot.notes.missing)


def _serial(snapshot: m.IdentifiedSnapshot) -> int:
    return 0 if snapshot.origin is None else snapshot.origin.serial


def _newest_of_running_schedules(history: History) -> list[m.IdentifiedSnapshot]:
    """Return the newest snapshot of each schedule that still ran when the directory's last snapshot was taken."""
    newest_ms = history.complete()[-1].status.created_ms
    by_kind: dict[str, m.IdentifiedSnapshot] = {}
    for period, snapshot in history.scheduled():
        period_ms = m.period_length_s(period) * 1000
        if newest_ms - snapshot.status.created_ms <= IDLE_PERIODS_MAX * period_ms:
            by_kind[m.period_kind(period)] = snapshot
    return list(by_kind.values())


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

    The time is that of this cluster, so the source cannot displace a period's snapshot with later ones.
    """
    first_by_period: dict[int, m.IdentifiedSnapshot] = {}
    for snapshot in pulled:
        period = (snapshot.status.created_ms - MONDAY_MS) // period_ms
        first_by_period.setdefault(period, snapshot)
    return list(reversed(first_by_period.values()))[:count]
