"""Decide which snapshot to pull, against which base, under which name, and which ones to keep. Pure.

A snapshot's ID is a hash of its name, time, root inode and totals. Retention periods are in UTC, and only those with a
pull count. Snapshots that no pull has finished, such as `local-changes-*` and `lost-at-source-*`, never expire.
"""

import re
from dataclasses import dataclass
from itertools import chain, count, pairwise
from typing import Final, NamedTuple

from dfs.net import messages as m

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
MONDAY_MS: Final = 4 * DAY_MS  # the first Monday of 1970
_SCHEDULED: Final = re.compile(r"(.+)-[0-9]{8}-[0-9]{4}(\.[0-9]+)?")  # the period is the first group
GAPS_MAX: Final = 20  # snapshots that are kept because a later one lacks an entry
_SAVED: Final = (m.LOCAL_CHANGES, m.LOST_AT_SOURCE)
_STEM_MAX: Final = 60  # characters of a name that leave room for a suffix


class Base(NamedTuple):
    """A snapshot that both sides have."""

    source: m.IdentifiedSnapshot
    target: m.IdentifiedSnapshot

    @property
    def lacking(self) -> frozenset[str]:
        """The paths at which the target's snapshot differs."""
        is_same = self.source.snapshot_id == self.target.snapshot_id
        return frozenset(() if is_same else (entry.path for entry in self.target.notes.missing))


@dataclass(frozen=True, slots=True)
class History:
    """The snapshots of one directory at the cluster time `time_ms`."""

    snapshots: tuple[m.IdentifiedSnapshot, ...] = ()
    time_ms: int = 0
    position: m.Position | None = None
    is_suspect: bool = False  # damage was found, and no repair has finished since

    def complete(self) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots that can be pulled or serve as a base, oldest first.

        One from the future was taken before the cluster time was reset, so it counts as old.
        """
        found = [
            it for it in self.snapshots if not (it.status.name == m.PULL_PROGRESS or it.status.name.startswith(_SAVED))
        ]
        return sorted(found, key=lambda it: (it.status.created_ms <= self.time_ms, it.status.created_ms, _serial(it)))

    def pulled(self) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots that pulls have finished, in that order."""
        return sorted((it for it in self.complete() if it.origin is not None), key=_serial)

    @property
    def latest(self) -> m.IdentifiedSnapshot | None:
        """The state in which the last pull left the directory, whether or not it finished."""
        return max((it for it in self.snapshots if it.origin is not None), key=_serial, default=None)

    @property
    def origin(self) -> m.Origin | None:
        latest = self.latest
        return None if latest is None else latest.origin

    @property
    def unfinished_id(self) -> str | None:
        latest = self.latest
        return latest.snapshot_id if latest is not None and latest.status.name == m.PULL_PROGRESS else None

    def count(self, prefix: str) -> int:
        return sum(it.status.name.startswith(prefix) for it in self.snapshots)

    def scheduled(self) -> list[tuple[str, m.IdentifiedSnapshot]]:
        """Return the snapshots that have the name of a schedule's, each with its period, oldest first."""
        named = ((_SCHEDULED.fullmatch(it.status.name), it) for it in self.complete())
        return [(match[1], it) for match, it in named if match and m.period_length_s(match[1])]

    def stages(self, source: History) -> list[m.IdentifiedSnapshot]:
        """Return the source's snapshots to pull before its newest, in order.

        These are one that was interrupted, and the newest of each schedule, which outlives an outage or a slow pull.
        """
        theirs, held = source.complete(), {original_id(it) for it in self.complete()}
        newest_ms, origin = theirs[-1].status.created_ms, self.origin
        recent = {
            m.period_kind(period): it
            for period, it in source.scheduled()
            if newest_ms - it.status.created_ms <= 2000 * m.period_length_s(period)  # its schedule still runs
        }
        start = max((n + 1 for n, it in enumerate(theirs) if it.snapshot_id in held), default=0)
        after_ms = -1 if origin is None else origin.taken_ms
        return [
            *(it for it in theirs[:-1] if it.snapshot_id == self.unfinished_id),
            *(it for it in theirs[start:-1] if it in recent.values() and taken_ms(it) >= after_ms),
        ]

    def unconfirmed(self, source: History) -> list[m.IdentifiedSnapshot]:
        """Return the snapshots with the last pulled version of an entry, unless the source has them or a later one."""
        theirs = {it.snapshot_id for it in source.complete()}
        confirmed = [it.status.created_ms for it in self.complete() if it.origin is None and it.snapshot_id in theirs]
        last = [
            *self._before_gaps(),
            *self.pulled()[-1:],
            *(it for it in self.snapshots if it.status.name == m.PULL_PROGRESS),
        ]
        return [
            it
            for it in last
            if original_id(it) not in theirs and all(time_ms <= it.status.created_ms for time_ms in confirmed)
        ]

    def has(self, snapshot: m.IdentifiedSnapshot) -> bool:
        return any((it.status, it.snapshot_id) == (snapshot.status, snapshot.snapshot_id) for it in self.snapshots)

    def current_copy(self, wanted: m.IdentifiedSnapshot, source: str) -> m.IdentifiedSnapshot | None:
        """Return the copy of a source's snapshot, if that leaves a pull nothing to do."""
        origin = self.origin
        if origin is None or origin.is_promoted or origin.source != source or self.unfinished_id is not None:
            return None
        if self.is_suspect:
            return None
        trusted = (it for it in reversed(self.pulled()) if not it.notes.is_suspect)
        return next((it for it in trusted if it.snapshot_id == wanted.snapshot_id), None)

    def base(self, source: History) -> Base | None:
        """Return the newest of the source's snapshots that this directory has too. Either may be the original."""
        own = self._bases()
        return next((Base(it, own[it.snapshot_id]) for it in source.complete()[::-1] if it.snapshot_id in own), None)

    def _bases(self) -> dict[str, m.IdentifiedSnapshot]:
        """Return the trusted snapshots by ID. A partial one that lists all it lacks also has its original's ID."""
        trusted = [it for it in sorted(self.complete(), key=_serial) if not it.notes.is_suspect]
        listed = {original_id(it): it for it in trusted if it.notes.missing_count == len(it.notes.missing)}
        return listed | {it.snapshot_id: it for it in trusted}

    def newer_than(self, name: str) -> str:
        """Return the pulled snapshot that the source took last, if that was after the snapshot `name`."""
        times = {it.status.name: taken_ms(it) for it in self.pulled()}
        newest = max(times, key=times.__getitem__, default="")
        return newest if name in times and times[newest] > times[name] else ""

    def free_name(self, name: str) -> str:
        taken = {it.status.name for it in self.snapshots}
        return next(it for it in chain([name], (f"{name[:_STEM_MAX]}.{n}" for n in count(1))) if it not in taken)

    def _before_gaps(self) -> list[m.IdentifiedSnapshot]:
        """While the mirror is partial, return the last snapshot before each gap. It may have the only intact copy."""
        found: list[tuple[bool, int, m.IdentifiedSnapshot]] = []
        pulled = self.pulled()
        for later, earlier in pairwise(reversed(pulled)):
            if not later.notes.missing_count:
                break
            began = _paths(later.notes) - _paths(earlier.notes)
            if began or later.notes.missing_count > earlier.notes.missing_count:
                found.append((bool(began & _paths(pulled[-1].notes)), len(found), earlier))
        chosen = sorted(found)[-GAPS_MAX:]  # preferably the oldest whose entry is still missing under the same path
        return sorted((snapshot for _, _, snapshot in chosen), key=_serial)

    def expired(self, retention: m.Retention, source: History | None = None) -> list[str]:
        """Return the names of the pulled snapshots that `retention` does not keep.

        The last and the newest stay, and so do the newest common one of each schedule, and `_before_gaps`.
        A period keeps its first snapshot, by this cluster's clock, so the source cannot displace it with later ones.
        """
        pulled = [it.status for it in self.pulled()]
        kept = {status.name for status in pulled[-max(1, retention.last) :]}
        copies = {original_id(it): it.status.name for it in self.pulled()}  # repairs must not displace other states
        kept.update([*copies.values()][-max(1, retention.last) :])
        by_age = sorted(self.pulled(), key=lambda it: 0 if it.origin is None else it.origin.taken_ms)
        kept.update(it.status.name for it in by_age[-1:])  # not the last one if the source went back in time
        bases, scheduled = self._bases(), (source or History()).scheduled()
        common = {m.period_kind(period): bases[it.snapshot_id] for period, it in scheduled if it.snapshot_id in bases}
        kept.update(it.status.name for it in (*common.values(), *self._before_gaps()))
        for number, length_ms in (retention.hourly, HOUR_MS), (retention.daily, DAY_MS), (retention.weekly, 7 * DAY_MS):
            firsts: dict[int, str] = {}
            for status in pulled:
                firsts.setdefault((status.created_ms - MONDAY_MS) // length_ms, status.name)
            kept.update(list(firsts.values())[::-1][:number])
        return [status.name for status in pulled if status.name not in kept]


def _paths(notes: m.PullNotes) -> set[str]:
    return {entry.path for entry in notes.missing}


def _serial(snapshot: m.IdentifiedSnapshot) -> int:
    return 0 if snapshot.origin is None else snapshot.origin.serial


def original_id(snapshot: m.IdentifiedSnapshot) -> str:
    """Return the ID of the snapshot that was pulled. A partial copy has a suffix."""
    return snapshot.snapshot_id.rpartition("/")[0] if snapshot.notes.missing_count else snapshot.snapshot_id


def taken_ms(snapshot: m.IdentifiedSnapshot) -> int:
    return snapshot.status.created_ms if snapshot.origin is None else snapshot.origin.taken_ms
