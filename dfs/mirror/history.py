"""Describe the snapshots of one directory, at the source or at the target. Pure.

A snapshot's ID is a hash of its name, time, root inode and totals, and its copy in a mirror has the same ID. There are
four kinds of snapshots:

- A *local* snapshot was taken in the directory itself, by a user or by a schedule.
- A *pulled* snapshot is the result of a finished pull. It is *partial* if the pull has omitted entries; its ID then has
  a suffix. It is *suspect* if it may have damaged files.
- `PULL_PROGRESS` is the snapshot of a pull that has not finished.
- A *saved* snapshot keeps what a pull would destroy: local changes, or a state that the source has lost.

Only pulled snapshots and `PULL_PROGRESS` have an `origin`, which names their source. Its `serial` orders the pulls.
"""

import re
from dataclasses import dataclass
from typing import Final

from dfs.net import messages as m

_SCHEDULED: Final = re.compile(r"(?P<period>.+)-[0-9]{8}-[0-9]{4}(\.[0-9]+)?")  # such as daily-20260131-0000
_SAVED_PREFIXES: Final = (m.LOCAL_CHANGES, m.LOST_AT_SOURCE)
_STEM_MAX: Final = 60  # characters of a name that leave room for a suffix


@dataclass(frozen=True, slots=True)
class History:
    """The snapshots of one directory at the cluster time `time_ms`."""

    snapshots: tuple[m.IdentifiedSnapshot, ...] = ()
    time_ms: int = 0
    position: m.Position | None = None  # of the cluster; see `Site.has_lost`
    is_suspect: bool = False  # damage was found, and no repair has finished since

    def pullable(self) -> list[m.IdentifiedSnapshot]:
        """Return the local and the pulled snapshots, oldest first. Only these can be pulled or serve as a base."""
        return sorted(filter(_is_pullable, self.snapshots), key=self._chronological_order)

    def _chronological_order(self, snapshot: m.IdentifiedSnapshot) -> tuple[bool, int, int]:
        """Return the sort key. A snapshot from the future was taken before the cluster time was reset, so it is old."""
        created_ms = snapshot.status.created_ms
        is_in_past = created_ms <= self.time_ms
        return is_in_past, created_ms, pull_serial(snapshot)

    def pulled(self) -> list[m.IdentifiedSnapshot]:
        """Return the pulled snapshots, in the order of their pulls."""
        return sorted((snapshot for snapshot in self.pullable() if snapshot.origin is not None), key=pull_serial)

    @property
    def last_finished_pull(self) -> m.IdentifiedSnapshot | None:
        pulled = self.pulled()
        return pulled[-1] if pulled else None

    @property
    def last_started_pull(self) -> m.IdentifiedSnapshot | None:
        """`PULL_PROGRESS` if the last pull has not finished, and otherwise the same as `last_finished_pull`."""
        with_origin = (snapshot for snapshot in self.snapshots if snapshot.origin is not None)
        return max(with_origin, key=pull_serial, default=None)

    @property
    def origin(self) -> m.Origin | None:
        """The source and the settings of the mirror, or None if the directory is not a mirror."""
        last = self.last_started_pull
        return None if last is None else last.origin

    @property
    def unfinished_id(self) -> str | None:
        """The ID of the snapshot whose pull was interrupted, if any."""
        last = self.last_started_pull
        if last is None or last.status.name != m.PULL_PROGRESS:
            return None
        return last.snapshot_id

    def count_with_prefix(self, prefix: str) -> int:
        return sum(snapshot.status.name.startswith(prefix) for snapshot in self.snapshots)

    def has(self, wanted: m.IdentifiedSnapshot) -> bool:
        return any(
            snapshot.status == wanted.status and snapshot.snapshot_id == wanted.snapshot_id
            for snapshot in self.snapshots
        )

    def scheduled(self) -> list[tuple[str, m.IdentifiedSnapshot]]:
        """Return the snapshots that are named like those of a schedule, oldest first.

        Each is paired with the *period* of its schedule, such as `daily` or `every-5m`. A directory has at most one
        schedule of each `m.period_kind`; all intervals (`every-*`) are of one kind.
        """
        found = []
        for snapshot in self.pullable():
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


def original_id(snapshot: m.IdentifiedSnapshot) -> str:
    """Return the ID of the snapshot that was pulled, without the suffix of a partial copy."""
    if not snapshot.notes.missing_count:
        return snapshot.snapshot_id
    without_suffix, _, _ = snapshot.snapshot_id.rpartition("/")
    return without_suffix


def taken_ms(snapshot: m.IdentifiedSnapshot) -> int:
    """Return when the original of a snapshot was taken, by the clock of its cluster."""
    return snapshot.status.created_ms if snapshot.origin is None else snapshot.origin.taken_ms


def missing_paths(snapshot: m.IdentifiedSnapshot) -> frozenset[str]:
    """Return the omitted paths that a partial snapshot lists. The list is limited, so `missing_count` can be higher."""
    return frozenset(entry.path for entry in snapshot.notes.missing)


def pull_serial(snapshot: m.IdentifiedSnapshot) -> int:
    return 0 if snapshot.origin is None else snapshot.origin.serial


def _is_pullable(snapshot: m.IdentifiedSnapshot) -> bool:
    name = snapshot.status.name
    return name != m.PULL_PROGRESS and not name.startswith(_SAVED_PREFIXES)
