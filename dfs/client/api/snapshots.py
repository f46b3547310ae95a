"""The client API for snapshots, and the comparison of two directory trees."""

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Final
lazy import secrets

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.grants import across_grants
from dfs.client.diff import trees
from dfs.client.diff.pages import MasterDiffer, changed_ranges
from dfs.client.rpc.masters import Caller, Calls, Masters, Progress
from dfs.client.rpc.paging import paged
from dfs.errors import InvalidArgument, NotFound
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind, SnapshotStatus

BEFORE_RESTORE: Final = "before-restore-"  # begins the name of the snapshot that keeps what a restore replaces


def name_for_now(prefix: str) -> str:
    """Return a snapshot name that ends with the current time in UTC."""
    return datetime.now(UTC).strftime(f"{prefix}%Y%m%d-%H%M%S.%f")[:-3]


class Snapshots(Caller):
    """Directory snapshots, available as `DfsClient.snapshots`. `directory` is always the live directory's path."""

    def __init__(
        self,
        masters: Masters,
        calls: Calls,
        timeout_s: float,
        stat: Callable[[str], FileStatus] | None = None,
    ) -> None:
        super().__init__(masters, calls, timeout_s)
        self._stat = stat

    def path(self, directory: str, name: str) -> str:
        """Return the path under which a snapshot's content can be read."""
        paths.check_name(name)
        return paths.join(paths.join(paths.normalise(directory), paths.SNAPSHOTS), name)

    def create(self, directory: str, name: str) -> SnapshotStatus:
        """Snapshot a directory atomically, in constant time; raise `AlreadyExists` if the name is taken."""
        directory = paths.normalise(directory)
        return self._change(lambda call: m.CreateSnapshot(call, directory, name), m.SnapshotReply).snapshot

    def remove(self, directory: str, name: str) -> SnapshotStatus:
        """Delete a snapshot, freeing the data that only it references, and return its last status."""
        directory = paths.normalise(directory)
        return self._change(lambda call: m.RemoveSnapshot(call, directory, name), m.SnapshotReply).snapshot

    def restore(self, directory: str, name: str, inner: str = "", *, safety_name: str | None = None) -> FileStatus:
        """Restore a directory, or the relative path `inner` in it, from a snapshot atomically.

        The current state is first saved as the snapshot `safety_name`, by default `before-restore-…`. With "", no
        snapshot is taken, and replaced data that is in no snapshot is deleted permanently.
        """
        directory = paths.normalise(directory)
        inner = paths.normalise(inner)[1:] if inner else ""
        saved_name = f"{name_for_now(BEFORE_RESTORE)}-{secrets.token_hex(3)}" if safety_name is None else safety_name
        return self._change(
            lambda call: m.RestoreSnapshot(call, directory, name, inner, saved_name), m.StatReply
        ).status

    def list(self, path: str = "/") -> Iterator[SnapshotStatus]:
        """Yield the snapshots of a directory and of all directories below it, sorted by directory and name."""
        yield from across_grants(self._ask, m.ListSnapshots(paths.normalise(path)), m.ListSnapshotsReply)

    def space(self, *, progress: Progress = None) -> m.SnapshotSpace:
        """Have the leader compute how much space each snapshot of the cluster holds. This needs the cluster secret.

        The time grows with the number of files; `progress` is called while it lasts.
        """
        ask = partial(self._run_task, progress=progress)
        replies = list(paged(ask, m.MeasureSnapshots(), m.MeasureSnapshotsReply))
        return replace(replies[-1].space, entries=tuple(entry for reply in replies for entry in reply.space.entries))

    def set_schedule(
        self,
        directory: str,
        *,
        hourly: int | None = None,
        daily: int | None = None,
        weekly: int | None = None,
        every_s: float | None = None,
        keep: int | None = None,
    ) -> tuple[m.ScheduleStatus, ...]:
        """Make the leader snapshot a directory once per hour, day or week, and keep that many of each kind.

        The interval schedule takes a snapshot every `every_s` (whole minutes, up to a day) and keeps `keep` of them.
        None leaves a value unchanged. Keeping 0 removes a schedule but not its snapshots. A schedule never removes a
        snapshot that it did not take. Return the directory's schedules.
        """
        counts = hourly, daily, weekly, keep
        if any(count is not None and count < 0 for count in counts):
            raise InvalidArgument("the number of snapshots to keep must not be negative")
        path = paths.normalise(directory)
        hours, days, weeks, kept = (-1 if count is None else count for count in counts)
        interval_s = 0 if every_s is None else m.period_length_s(m.interval_period(every_s))
        return self._change(
            lambda call: m.SetSchedules(call, path, hours, days, weeks, interval_s, kept), m.ListSchedulesReply
        ).entries

    def remove_schedule(self, directory: str) -> tuple[m.ScheduleStatus, ...]:
        """Remove and return the schedules of a directory, keeping their snapshots; raise `NotFound` if it has none."""
        removed = self.set_schedule(directory)
        if not removed:
            raise NotFound(f"{paths.shown(directory)} has no snapshot schedule; see `dfs snapshot schedule ls`")
        self.set_schedule(directory, hourly=0, daily=0, weekly=0, keep=0)
        return removed

    def schedules(self, path: str = "/") -> Iterator[m.ScheduleStatus]:
        """Yield the snapshot schedules of a directory and of all directories below it, sorted by directory."""
        yield from across_grants(self._ask, m.ListSchedules(paths.normalise(path)), m.ListSchedulesReply)

    def changes(self, directory: str, old: str, new: str = "") -> Iterator[Change]:
        """Yield the changes from snapshot `old` to snapshot `new` (default: the live directory), sorted by path.

        Content, mode, owner, extended attributes and the mtime of files are compared, and renames are detected by inode
        number. The time is proportional to the number of changes. A comparison with the live directory is not atomic.
        """
        differ, is_root_modified = self._differ(directory, old, new)
        if is_root_modified:
            yield Change(ChangeKind.MODIFIED, ".", Kind.DIRECTORY, old_path=".")
        yield from _changes(differ)

    def changed_paths(self, directory: str, old: str, new: str = "", *, existing: bool = False) -> Iterator[str]:
        """Yield each relative path that was created, modified or deleted, sorted; `existing` omits the deleted ones.

        Unlike `changes`, this includes the contents of created, deleted and renamed directories.
        """
        differ, is_root_modified = self._differ(directory, old, new)
        if is_root_modified:
            yield "."
        yield from sorted(
            path
            for path, before, after in trees.by_path(differ)
            if (not existing if after is None else before is None or trees.is_modified(before, after))
        )

    def changed_ranges(self, old_file: str, new_file: str) -> Iterator[m.ChangedRange]:
        """Yield the byte ranges of `new_file` that it does not share with `old_file`, usually its path in a snapshot.

        All other bytes equal those at the same offset of `old_file`. No data is read, so a range that was rewritten
        with the same bytes counts as changed. Entries other than regular files have no content.
        """
        before, after = (
            self._ask(m.Stat(paths.normalise(it), is_itself=True), m.StatReply) for it in (old_file, new_file)
        )
        old, new = before.status, after.status
        if new.extent_count:
            path, version = (old.path, old.version) if old.extent_count else (new.path, 0)
            yield from changed_ranges(self._ask, m.DiffFile(path, new.path, version, new.version))
        if after.is_open and self._stat is not None and (size := self._stat(new.path).size) > new.size:
            yield m.ChangedRange(new.size, size - new.size)  # records that are not sealed yet

    def mirrors(self, path: str = "/") -> Iterator[m.MirrorStatus]:
        """Yield the mirrors at and below a directory, sorted by directory. `dfs.mirror.pull` creates one."""
        yield from across_grants(self._ask, m.ListMirrors(paths.normalise(path)), m.ListMirrorsReply)

    def _differ(self, directory: str, old: str, new: str) -> tuple[trees.Differ, bool]:
        """Return the comparison of two snapshots, and whether the attributes of the directory itself differ."""
        if old == new:
            raise InvalidArgument(f"cannot compare snapshot {old!r} with itself; specify two different snapshots")
        before = self.path(directory, old)
        after = self.path(directory, new) if new else paths.normalise(directory)
        differ = MasterDiffer(self._ask, before, after)
        return differ, trees.is_modified(*map(m.DiffEntry, differ.roots()))


class ChangeKind(enum.Enum):
    """What happened to an entry."""

    CREATED = "created"
    DELETED = "deleted"
    MODIFIED = "modified"
    RENAMED = "renamed"


@dataclass(frozen=True, slots=True)
class Change:
    """One difference between two trees.

    `path` is relative and refers to the new tree, except for a deletion. `source` is the old path of a renamed entry.
    The contents of a created or deleted directory are not listed separately, unless they were moved.
    """

    kind: ChangeKind
    path: str
    entry_kind: Kind
    source: str = ""
    old_path: str = field(default="", compare=False)  # of a modified entry


def _changes(differ: trees.Differ) -> list[Change]:
    """Return the differences sorted by path. Memory use depends on their number, not on the size of the trees."""
    found = []
    for old, new, is_renamed in trees.with_renames(differ, prefers_names=True):
        if old is not None and new is not None:
            if is_renamed:
                found.append(Change(ChangeKind.RENAMED, new.path, new.entry.status.kind, old.path))
            if trees.is_modified(old.entry, new.entry):
                found.append(Change(ChangeKind.MODIFIED, new.path, new.entry.status.kind, old_path=old.path))
        elif new is not None:
            found.append(Change(ChangeKind.CREATED, new.path, new.entry.status.kind))
        elif old is not None:
            found.append(Change(ChangeKind.DELETED, old.path, old.entry.status.kind))
    return sorted(found, key=lambda change: (change.path, change.kind.value))
