"""The snapshot table: read-only subtrees, indexed by the path of the snapshotted directory.

The snapshots of one directory are the entries of its *snapshot directory*, which users see as `DIRECTORY/.snapshot`.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec

from dfs.errors import NotFound
from dfs.master.state.path_table import PathTable
from dfs.master.state.table import UNCHANGED, Table, require
from dfs.master.state.tree.namespace import descend
from dfs.master.state.tree.nodes import Directory, Node, account
from dfs.net.messages.mirrors import Origin, PullNotes
from dfs.net.parts import SnapshotStatus, saturated
from dfs.paths import ROOT, check_name, shown

SNAPSHOTS_MAX = 10_000  # per cluster; in the worst case each one ends up holding a full copy of its tree's metadata
NO_NOTES: Final = PullNotes()
UNREPAIRED_MS: Final = (1 << 53) - 1  # later than any time, and exact in JSON


@dataclass(slots=True, eq=False)
class SnapshotDirectory:
    """A `.snapshot` directory. `content` holds the snapshot roots by name, and `created_ms` their creation times."""

    content: Directory
    created_ms: dict[str, int] = field(default_factory=dict)
    origins: dict[str, Origin] = field(default_factory=dict)  # of those that were pulled from another cluster
    notes: dict[str, PullNotes] = field(default_factory=dict)  # of some of the snapshots


def last_pulled(origins: Mapping[str, Origin], *, without: str = "") -> str:
    """Return the name of the snapshot that a pull has recorded last, or ""."""
    return max(origins.keys() - {without}, key=lambda name: origins[name].serial, default="")


class SnapshotTable:
    """Snapshot directories, by the path of their parent. Each has at least one snapshot."""

    def __init__(self) -> None:
        self._snapshot_dirs = PathTable[SnapshotDirectory]()
        self.count = 0
        self.size = 0  # bytes of the files in all snapshots
        self.stored_size = 0
        # By the inode of a mirror that has had damage: when its repair finished. This outlasts all its snapshots.
        self.repaired_ms: dict[int, int] = {}
        self.awaiting_trees: deque[SnapshotRow] = deque()  # while a checkpoint is being loaded
        self.awaiting_origins: dict[tuple[str, str], Origin] = {}  # the same, by directory and name

    def snapshot_dir(self, path: str) -> SnapshotDirectory | None:
        return self._snapshot_dirs.get(path)

    def snapshot_dirs(self, top: str = ROOT) -> Iterator[tuple[str, SnapshotDirectory]]:
        """Yield (parent path, snapshot directory) at and below `top`, sorted by path."""
        for path in self._snapshot_dirs.paths_below(top):
            yield path, self._snapshot_dirs[path]

    def _is_mirror(self, path: str) -> bool:
        """Return whether a directory receives pulls, and has not been promoted."""
        origins = self._snapshot_dirs[path].origins
        return bool(origins) and not origins[last_pulled(origins)].is_promoted

    def is_in_mirror(self, path: str) -> bool:
        """Return whether the next pull would revert a change at a path."""
        return any(map(self._is_mirror, self._snapshot_dirs.paths_above(path)))

    def mirrors(self, path: str = ROOT) -> Iterator[str]:
        """Yield the mirrors that overlap a path."""
        table = self._snapshot_dirs
        return filter(self._is_mirror, dict.fromkeys((*table.paths_above(path), *table.paths_below(path))))

    def roots(self, top: str = ROOT) -> Iterator[tuple[str, str, int, Directory]]:
        """Yield (directory, name, created_ms, root) for each snapshot at and below `top`, sorted by the first two."""
        for path, snapshot_dir in self.snapshot_dirs(top):
            for name, root in snapshot_dir.content.entries.items():
                assert isinstance(root, Directory), "a snapshot root is not a directory"
                yield path, name, snapshot_dir.created_ms[name], root

    def get(self, path: str, name: str) -> Directory:
        """Return the root of a snapshot; raise `NotFound`."""
        snapshot_dir = self._snapshot_dirs.get(path)
        root = snapshot_dir.content.entries.get(name) if snapshot_dir is not None else None
        if not isinstance(root, Directory):
            raise NotFound(f"{shown(path)} has no snapshot {shown(name)}; see `dfs snapshot ls`")
        return root

    def roots_of(self, path: str, name: str | None = None) -> list[Directory]:
        """Return the roots of the snapshots of a directory that has some, or only that of the snapshot `name`."""
        return [self.get(path, it) for it in (sorted(self._snapshot_dirs[path].created_ms) if name is None else [name])]

    def origins(self, path: str) -> Mapping[str, Origin]:
        """Return the origins of a directory's pulled snapshots, by name."""
        return self._snapshot_dirs[path].origins if path in self._snapshot_dirs else {}

    def awaits_repair(self, inode: int) -> bool:
        """Return whether the live files of a directory may have damage that no pull has repaired."""
        return self.repaired_ms.get(inode) == UNREPAIRED_MS

    def find(self, path: str, inner: Sequence[str], shown_path: str) -> Node:
        """Return the node at the components `inner` below `path`/.snapshot; raise `NotFound` or `NotADirectory`."""
        snapshot_dir = self._snapshot_dirs.get(path)
        if snapshot_dir is None:
            raise NotFound(f"{shown(shown_path)} does not exist: {shown(path)} has no snapshots")
        return descend(snapshot_dir.content, inner, shown_path)

    def first_below(self, path: str, *, itself: bool = True) -> str | None:
        """Return the first path below `path` that has snapshots. `path` is included if `itself` is true."""
        return next((known for known in self._snapshot_dirs.paths_below(path, 2) if itself or known != path), None)

    def statuses(self, path: str, after: tuple[str, str]) -> Iterator[SnapshotStatus]:
        """Yield the snapshots at or below `path` that sort after `after`."""
        return (self.status(directory, name) for directory, name, _, _ in self.roots(path) if (directory, name) > after)

    def status(self, path: str, name: str) -> SnapshotStatus:
        root = self.get(path, name)
        created_ms = self._snapshot_dirs[path].created_ms[name]
        sizes = saturated(root.size), saturated(root.stored_size)
        return SnapshotStatus(path, name, created_ms, root.file_count, root.directory_count, *sizes)

    # --- changes

    def create_snapshot_dir(self, path: str, inode: int, now_ms: int) -> SnapshotDirectory:
        """Create the snapshot directory of `path`. The same command must add a snapshot to it."""
        snapshot_dir = self._snapshot_dirs[path] = SnapshotDirectory(Directory(inode, now_ms * 1000, now_ms * 1000))
        return snapshot_dir

    def add(self, path: str, name: str, root: Directory, created_ms: int) -> None:
        """Add a snapshot to the existing snapshot directory of `path`."""
        snapshot_dir = self._snapshot_dirs[path]
        snapshot_dir.content.entries.add(name, root)
        account((snapshot_dir.content,), root, 1)
        snapshot_dir.content.extend_bounds(name, root)
        snapshot_dir.created_ms[name] = created_ms
        snapshot_dir.content.entries_changed(created_ms * 1000)
        self._count(root, 1)

    def add_stored_size(self, path: str, size: int) -> None:
        """Account for the replicas that the snapshots of a directory have gained."""
        self._snapshot_dirs[path].content.stored_size += size
        self.stored_size += size

    def set_origin(self, path: str, name: str, origin: Origin) -> None:
        self._snapshot_dirs[path].origins[name] = origin

    def notes(self, path: str, name: str) -> PullNotes:
        return self._snapshot_dirs[path].notes.get(name, NO_NOTES)

    def set_notes(self, path: str, name: str, notes: PullNotes) -> None:
        self._snapshot_dirs[path].notes.pop(name, None)
        if notes != NO_NOTES:
            self._snapshot_dirs[path].notes[name] = notes

    def record_damage(self, inode: int) -> None:
        self.repaired_ms[inode] = UNREPAIRED_MS

    def remove(self, path: str, name: str, now_ms: int) -> Directory:
        """Remove a snapshot and return its root. The snapshot directory is removed with its last snapshot."""
        root, snapshot_dir = self.get(path, name), self._snapshot_dirs[path]
        snapshot_dir.content.entries.remove(name)
        account((snapshot_dir.content,), root, -1)
        snapshot_dir.content.entries_changed(now_ms * 1000)
        del snapshot_dir.created_ms[name]
        snapshot_dir.origins.pop(name, None)
        snapshot_dir.notes.pop(name, None)
        if not snapshot_dir.created_ms:
            del self._snapshot_dirs[path]
        self._count(root, -1)
        return root

    def _count(self, root: Directory, sign: int) -> None:
        self.count += sign
        self.size += sign * root.size
        self.stored_size += sign * root.stored_size

    def below(self, path: str) -> Iterator[tuple[str, Directory]]:
        """Yield (path suffix after `path`, `.snapshot` node) for each directory at or below `path` with snapshots."""
        for known, snapshot_dir in self.snapshot_dirs(path):
            yield known[len(path) :], snapshot_dir.content

    def rename(self, source: str, target: str) -> None:
        """Move the snapshots at and below a renamed directory to their new paths."""
        for path in self._snapshot_dirs.paths_below(source):
            self._snapshot_dirs[target + path[len(source) :]] = self._snapshot_dirs.pop(path)

    def restore_tree(self, root: Node) -> None:
        """Add the first snapshot of `awaiting_trees`. Its tree must be complete, because the table sums its size."""
        row = self.awaiting_trees.popleft()
        if not isinstance(root, Directory):
            raise ValueError("a snapshot root is not a directory")
        snapshot_dir = self.snapshot_dir(row.directory)
        if snapshot_dir is None:
            snapshot_dir = self.create_snapshot_dir(row.directory, row.shelf_inode, row.shelf_ms)
        require(row.name not in snapshot_dir.created_ms, "duplicate snapshot")
        self.add(row.directory, row.name, root, row.created_ms)
        snapshot_dir.content.entries_changed(1000 * row.shelf_ms)
        if (origin := self.awaiting_origins.pop((row.directory, row.name), None)) is not None:
            snapshot_dir.origins[row.name] = origin

    def check_invariants(self) -> None:
        """Raise AssertionError if the counters or creation times do not match the snapshots."""
        roots = [root for _, _, _, root in self.roots()]
        assert self.count == len(roots), f"{len(roots)} snapshots exist, the counter is {self.count}"
        assert self.size == sum(root.size for root in roots), "the size of snapshots does not add up"
        assert self.stored_size == sum(root.stored_size for root in roots), "the stored size of snapshots is wrong"
        for path, snapshot_dir in self.snapshot_dirs():
            names = [name for name, _ in snapshot_dir.content.entries.items()]
            assert names, f"{path}: the snapshot directory is empty"
            assert names == sorted(snapshot_dir.created_ms), (
                f"{path}: times of {sorted(snapshot_dir.created_ms)}, roots of {names}"
            )


# --- checkpoint rows


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A snapshot, whose tree is in `Nodes`. `shelf_inode` and `shelf_ms` are the inode and mtime of `.snapshot`."""

    directory: str
    name: str
    created_ms: int
    shelf_inode: int
    shelf_ms: int


class SnapshotRows(msgspec.Struct, frozen=True, array_like=True, tag=9):
    rows: list[SnapshotRow]  # sorted by directory and name


def _rows(snapshots: SnapshotTable) -> Iterator[tuple[int, SnapshotRow]]:
    for path, snapshot_dir in snapshots.snapshot_dirs():
        for name, created_ms in sorted(snapshot_dir.created_ms.items()):
            row = SnapshotRow(path, name, created_ms, snapshot_dir.content.inode, snapshot_dir.content.mtime_ms)
            yield 48 + len(path) + len(name), row


def _restore(snapshots: SnapshotTable, row: SnapshotRow) -> None:
    check_name(row.name)
    snapshots.awaiting_trees.append(row)


SNAPSHOT_ROOTS: Final = Table[SnapshotTable, SnapshotRow](
    piece=SnapshotRows,
    export_name="snapshot",
    export_fields={},
    rows=_rows,
    restore=_restore,
    check_invariants=SnapshotTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=SnapshotTable.rename,
)


class OriginRow(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a snapshot that was pulled from another cluster."""

    directory: str
    name: str
    origin: Origin


class OriginRows(msgspec.Struct, frozen=True, array_like=True, tag=195):
    rows: list[OriginRow]  # sorted by directory and name


def _origin_rows(snapshots: SnapshotTable) -> Iterator[tuple[int, OriginRow]]:
    for path, snapshot_dir in snapshots.snapshot_dirs():
        for name, origin in sorted(snapshot_dir.origins.items()):
            yield 96 + len(path) + len(name) + len(origin.source), OriginRow(path, name, origin)


def _restore_origin(snapshots: SnapshotTable, row: OriginRow) -> None:
    snapshots.awaiting_origins[row.directory, row.name] = row.origin


def _check_origins(snapshots: SnapshotTable) -> None:
    assert not snapshots.awaiting_origins, "a checkpoint has the origin of a snapshot that does not exist"
    for path, snapshot_dir in snapshots.snapshot_dirs():
        assert snapshot_dir.origins.keys() <= snapshot_dir.created_ms.keys(), f"{path}: an origin has no snapshot"


SNAPSHOT_ORIGINS: Final = Table[SnapshotTable, OriginRow](
    piece=OriginRows,
    export_name="snapshot_origin",
    export_fields={},
    rows=_origin_rows,
    restore=_restore_origin,
    check_invariants=_check_origins,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # an origin is stored with its snapshot, which `SNAPSHOT_ROOTS` moves
)


class NotesRow(msgspec.Struct, frozen=True, array_like=True):
    """What the pull of a snapshot has recorded."""

    directory: str
    name: str
    notes: PullNotes


class NotesRows(msgspec.Struct, frozen=True, array_like=True, tag=210):
    rows: list[NotesRow]  # sorted by directory and name; absent before LEVEL_PULL_NOTES


def _notes_rows(snapshots: SnapshotTable) -> Iterator[tuple[int, NotesRow]]:
    for path, snapshot_dir in snapshots.snapshot_dirs():
        for name, notes in sorted(snapshot_dir.notes.items()):
            size = sum(len(it.path) + len(it.reason) for it in notes.missing)
            yield 48 + len(path) + len(name) + size, NotesRow(path, name, notes)


def _restore_notes(snapshots: SnapshotTable, row: NotesRow) -> None:
    snapshot_dir = snapshots.snapshot_dir(row.directory)
    require(snapshot_dir is not None and row.name in snapshot_dir.created_ms, "notes of an unknown snapshot")
    snapshots.set_notes(row.directory, row.name, row.notes)


def _check_notes(snapshots: SnapshotTable) -> None:
    for path, snapshot_dir in snapshots.snapshot_dirs():
        assert snapshot_dir.notes.keys() <= snapshot_dir.created_ms.keys(), f"{path}: notes have no snapshot"


SNAPSHOT_NOTES: Final = Table[SnapshotTable, NotesRow](
    piece=NotesRows,
    export_name="snapshot_notes",
    export_fields={},
    rows=_notes_rows,
    restore=_restore_notes,
    check_invariants=_check_notes,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # as for an origin
)


class RepairRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A directory that may have had damaged copies of another cluster's files until `repaired_ms`."""

    inode: int
    repaired_ms: int


class RepairRows(msgspec.Struct, frozen=True, array_like=True, tag=212):
    rows: list[RepairRow]  # sorted by inode; absent before LEVEL_PULL_NOTES


MIRROR_REPAIRS: Final = Table[SnapshotTable, RepairRow](
    piece=RepairRows,
    export_name="mirror_repair",
    export_fields={},
    rows=lambda snapshots: ((24, RepairRow(*item)) for item in sorted(snapshots.repaired_ms.items())),
    restore=lambda snapshots, row: snapshots.repaired_ms.update({row.inode: row.repaired_ms}),
    check_invariants=lambda _: None,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # the record belongs to an inode
)
