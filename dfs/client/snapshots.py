"""The client API for snapshots, and the comparison of two directory trees."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

from dfs import paths
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.errors import InvalidArgument, NotFound, Unsupported
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind, SnapshotStatus


def name_for_now(prefix: str) -> str:
    """Return a snapshot name that ends with the current time in UTC."""
    return datetime.now(UTC).strftime(f"{prefix}%Y%m%d-%H%M%S.%f")[:-3]


class Snapshots(Caller):
    """Directory snapshots, available as `DfsClient.snapshots`. `directory` is always the live directory's path."""

    def __init__(
        self, masters: Masters, calls: Calls, timeout_s: float, list_directory: Callable[[str], Iterator[FileStatus]]
    ) -> None:
        super().__init__(masters, calls, timeout_s)
        self._list_directory = list_directory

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

    def restore(self, directory: str, name: str, inner: str = "", *, safety_name: str = "") -> FileStatus:
        """Restore a directory, or the relative path `inner` in it, from a snapshot atomically.

        With `safety_name`, the current state is first saved as a snapshot of that name. Otherwise, replaced data that
        is in no snapshot is deleted permanently.
        """
        directory = paths.normalise(directory)
        inner = paths.normalise(inner)[1:] if inner else ""
        return self._change(
            lambda call: m.RestoreSnapshot(call, directory, name, inner, safety_name), m.StatReply
        ).status

    def list(self, path: str = "/") -> Iterator[SnapshotStatus]:
        """Yield the snapshots of a directory and of all directories below it, sorted by directory and name."""
        path, after = paths.normalise(path), ("", "")
        while True:
            reply = self._ask(m.ListSnapshots(path, *after), m.ListSnapshotsReply)
            yield from reply.entries
            if not reply.has_more or not reply.entries:
                return
            after = reply.entries[-1].directory, reply.entries[-1].name

    def set_schedule(
        self, directory: str, *, hourly: int | None = None, daily: int | None = None, weekly: int | None = None
    ) -> tuple[m.ScheduleStatus, ...]:
        """Make the leader snapshot a directory once per hour, day or week, and keep that many of each kind.

        None leaves a schedule unchanged, and 0 removes it but keeps its snapshots. A schedule never removes a snapshot
        that it did not take. Return the directory's schedules. Raise `Unsupported` below feature level 3.
        """
        if any(keep is not None and keep < 0 for keep in (hourly, daily, weekly)):
            raise InvalidArgument("the number of snapshots to keep must not be negative")
        directory, keeps = (
            paths.normalise(directory),
            [-1 if keep is None else keep for keep in (hourly, daily, weekly)],
        )
        return self._change(lambda call: m.SetSchedule(call, directory, *keeps), m.ListSchedulesReply).entries

    def remove_schedule(self, directory: str) -> tuple[m.ScheduleStatus, ...]:
        """Remove and return the schedules of a directory, keeping their snapshots; raise `NotFound` if it has none."""
        removed = self.set_schedule(directory)
        if not removed:
            raise NotFound(f"{paths.shown(directory)} has no snapshot schedule; see `dfs snapshot schedule ls`")
        self.set_schedule(directory, hourly=0, daily=0, weekly=0)
        return removed

    def schedules(self, path: str = "/") -> Iterator[m.ScheduleStatus]:
        """Yield the snapshot schedules of a directory and of all directories below it, sorted by directory."""
        path, after = paths.normalise(path), ""
        while True:
            try:
                reply = self._ask(m.ListSchedules(path, after), m.ListSchedulesReply)
            except Unsupported:  # the masters predate schedules
                return
            yield from reply.entries
            if not reply.has_more or not reply.entries:
                return
            after = reply.entries[-1].directory

    def changes(self, directory: str, old: str, new: str = "") -> Iterator[Change]:
        """Yield the changes from snapshot `old` to snapshot `new` (default: the live directory), sorted by path.

        Both trees are listed in full, with one request per directory and 1,000 entries. Renames are detected by inode
        number.
        """
        if old == new:
            raise InvalidArgument(f"cannot compare snapshot {old!r} with itself; specify two different snapshots")
        before = self.path(directory, old)
        after = self.path(directory, new) if new else paths.normalise(directory)
        yield from compare_trees(
            lambda inner: self._list_directory(paths.join(before, inner) if inner else before),
            lambda inner: self._list_directory(paths.join(after, inner) if inner else after),
        )


Listing = Callable[[str], Iterator[FileStatus]]  # lists a relative path ("" is the root), sorted by name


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
    The contents of a created or deleted directory are not listed separately.
    """

    kind: ChangeKind
    path: str
    entry_kind: Kind
    source: str = ""


@dataclass(slots=True)
class _Found:
    """Entries found in only one tree, keyed by (inode, path), and the changes already classified."""

    created: dict[tuple[int, str], FileStatus] = field(default_factory=dict)
    deleted: dict[tuple[int, str], FileStatus] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)


def compare_trees(old: Listing, new: Listing) -> list[Change]:
    """Return the differences sorted by path. Memory use depends on their number, not on the size of the trees."""
    found = _Found()
    pairs = [("", "")]
    while pairs:
        while pairs:
            _compare_directories(*pairs.pop(), old, new, found, pairs)
        _match_renames(found, pairs)
    changes = found.changes
    changes += [Change(ChangeKind.CREATED, path, status.kind) for (_, path), status in found.created.items()]
    changes += [Change(ChangeKind.DELETED, path, status.kind) for (_, path), status in found.deleted.items()]
    return sorted(changes, key=lambda change: (change.path, change.kind.value))


def _compare_directories(
    old_path: str, new_path: str, old: Listing, new: Listing, found: _Found, pairs: list[tuple[str, str]]
) -> None:
    """Compare the entries of one directory, adding the subdirectories present in both trees to `pairs`."""
    before, after = old(old_path), new(new_path)
    left, right = next(before, None), next(after, None)
    while left is not None or right is not None:
        if right is None or (left is not None and left.path < right.path):
            assert left is not None, "the name must exist in at least one of the two trees"
            found.deleted[left.inode, _join(old_path, left.path)] = left
            left = next(before, None)
        elif left is None or right.path < left.path:
            found.created[right.inode, _join(new_path, right.path)] = right
            right = next(after, None)
        else:
            _compare_entries(_join(old_path, left.path), _join(new_path, right.path), left, right, found, pairs)
            left, right = next(before, None), next(after, None)


def _compare_entries(
    old_path: str, new_path: str, left: FileStatus, right: FileStatus, found: _Found, pairs: list[tuple[str, str]]
) -> None:
    """Compare two entries that have the same name or were matched as a rename."""
    if left.kind is not right.kind:
        found.deleted[left.inode, old_path] = left
        found.created[right.inode, new_path] = right
    elif left.kind is Kind.DIRECTORY:
        pairs.append((old_path, new_path))
    elif (left.version, left.replication, left.mtime_ns) != (right.version, right.replication, right.mtime_ns):
        # A version is unique in the cluster. Unlike the inode number, it survives a restore.
        found.changes.append(Change(ChangeKind.MODIFIED, new_path, Kind.FILE))


def _match_renames(found: _Found, pairs: list[tuple[str, str]]) -> None:
    """Turn pairs of a deletion and a creation of the same inode into renames, and compare the two."""
    old_paths: dict[tuple[int, Kind], list[str]] = {}  # several for a file with hard links
    for (inode, path), status in reversed(found.deleted.items()):
        old_paths.setdefault((inode, status.kind), []).append(path)
    for (inode, new_path), status in list(found.created.items()):
        if not (candidates := old_paths.get((inode, status.kind))):
            continue
        old_path = candidates.pop()
        left, right = found.deleted.pop((inode, old_path)), found.created.pop((inode, new_path))
        found.changes.append(Change(ChangeKind.RENAMED, new_path, right.kind, old_path))
        _compare_entries(old_path, new_path, left, right, found, pairs)


def _join(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name
