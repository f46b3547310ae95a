"""Subtrees removed from the namespace: the trash, from which they can be undeleted, and those queued to be freed."""

from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.table import UNCHANGED, XATTRS_FIELD, Table, hex_field, require
from dfs.master.state.tree.former_directories import FormerDirectories, FormerDirectoryRow
from dfs.master.state.tree.inodes import DETACHED
from dfs.master.state.tree.key_trash import KeyTrash, TrashCharge, TrashExcess, delete_sorted
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node, account, count_nodes
from dfs.master.state.tree.trash_index import Place
from dfs.net.attributes import xattrs_size
from dfs.net.parts import Kind, TrashEntry, saturated
from dfs.paths import is_below
from dfs.rules.feature_level import LEVEL_TRASHED_DIRECTORIES

_SHARED_PER_NODE = 16  # skipping this many entries that a snapshot shares takes as long as freeing one node
RELEASE_STEP_MAX = 2_000  # extents and nodes released after each command: a few milliseconds
SCRATCH_DIRECTORY_US: Final = 2_000_000  # a directory that was empty for less, as in a build, skips the trash


@dataclass(slots=True, eq=False)
class Trashed:
    """A deleted subtree."""

    path: str
    node: Node
    deleted_ms: int
    # The inodes of the directories along `path`, from the root on, as far as they existed. Empty for an entry from
    # before `LEVEL_TRASHED_DIRECTORIES`.
    directories: tuple[int, ...] = ()
    key: str | None = None  # the name of the access key that deleted it, from `LEVEL_ACTORS` on
    uid: int | None = None  # as in `CallId`
    deleted_us: int = 0  # a later ctime in it is that of a later change; 0 if the trash of its directory omits it

    def inner_path(self, paths: Sequence[str], level: int) -> str | None:
        """Return what one of the paths adds to that of the entry, such as "" or "/a/b", or None if none matches."""
        if self.path in paths:
            return ""
        if level < LEVEL_TRASHED_DIRECTORIES or isinstance(self.node, File):
            return None
        return next((path.removeprefix(self.path) for path in paths if is_below(path, self.path)), None)


class Trash:
    """Trash entries by ascending ID, which is also the order of deletion and expiry."""

    def __init__(self) -> None:
        self.next_id = 1
        self.totals = Directory(DETACHED, 0, 0)  # the sum of all entries; has no entries itself
        self.of_keys = KeyTrash()
        self.directories = FormerDirectories()
        self.index = Place()  # that of the root directory
        self.awaiting_trees: deque[TrashRow] = deque()  # while a checkpoint is being loaded
        self._ids: list[int] = []
        self._entries: dict[int, Trashed] = {}
        self._by_path: dict[str, list[int]] = {}  # original path -> ascending IDs
        self._counts_below: Counter[str] = Counter()  # path -> its trash entries and subdirectories that have some

    def __len__(self) -> int:
        return len(self._ids)

    @property
    def size(self) -> int:
        """Logical bytes."""
        return self.totals.size

    @property
    def node_count(self) -> int:
        return self.totals.file_count + self.totals.directory_count

    def next_after(self, trash_id: int) -> int | None:
        position = bisect_right(self._ids, trash_id)
        return self._ids[position] if position < len(self._ids) else None

    def get(self, trash_id: int) -> Trashed | None:
        return self._entries.get(trash_id)

    def newest(self, path: str) -> int | None:
        """Return the ID of the newest entry deleted from exactly this path."""
        found = self._by_path.get(path)
        return found[-1] if found else None

    def newest_of_any(self, paths: Sequence[str]) -> int:
        """Return the ID of the newest entry deleted from one of these paths, or 0."""
        return max(self.newest(path) or 0 for path in paths)

    def needs_entry(self, path: str, directory: Directory, now_us: int) -> bool:
        """Whether an empty directory that is being removed needs an entry of its own.

        Its entry would hide the earlier ones at and below its path. So a lock directory also gets only one.
        """
        is_scratch = now_us - directory.mtime_us < SCRATCH_DIRECTORY_US
        return not is_scratch and path not in self._by_path and path not in self._counts_below

    def is_from(self, entry: Trashed, path: str, directory: Directory) -> bool:
        """Whether an entry from below a path was deleted from this directory, and not from an earlier one there.

        An entry that does not record its directories is accepted only if it was created after this one.
        """
        if not entry.directories:
            return entry.node.inode > directory.inode
        depth = path.rstrip("/").count("/")
        return depth < len(entry.directories) and self.directories.is_same(entry.directories[depth], directory)

    def ids_at(self, path: str, after: int, limit: int) -> list[int]:
        """Return the first `limit` IDs above `after` of the entries deleted from exactly this path."""
        found = self._by_path.get(path, [])
        start = bisect_right(found, after)
        return found[start : start + limit]

    def items(self) -> Iterator[tuple[int, Trashed]]:
        for trash_id in self._ids:
            yield trash_id, self._entries[trash_id]

    def oldest_ids(self, limit: int) -> list[int]:
        return self._ids[: max(0, limit)]

    def oldest_ms(self) -> int | None:
        return self._entries[self._ids[0]].deleted_ms if self._ids else None

    def ids_after(self, after: int, limit: int) -> list[int]:
        start = bisect_right(self._ids, after)
        return self._ids[start : start + limit]

    def status(self, trash_id: int, keep_ms: int, offset_ms: int) -> TrashEntry:
        """Return an entry with calendar times, which are `offset_ms` behind the state clock."""
        entry = self._entries[trash_id]
        kind = Kind.FILE if isinstance(entry.node, File) else Kind.DIRECTORY
        deleted_ms = max(0, entry.deleted_ms - offset_ms)
        size = saturated(entry.node.size)
        return TrashEntry(trash_id, entry.path, kind, size, deleted_ms, deleted_ms + keep_ms, entry.key, entry.uid)

    def add(self, entry: Trashed) -> int:
        trash_id = self.next_id
        self.restore(trash_id, entry)
        self.next_id = trash_id + 1
        if len(entry.directories) >= (depth := entry.path.count("/")):
            entry.deleted_us = max(entry.node.ctime_us, self.directories[entry.directories[depth - 1]].mtime_us)
            _index(self.index.add, trash_id, entry)
        return trash_id

    def hide(self, trash_id: int) -> None:
        """Omit an entry from the trash of its directory if the permissions of its path may not have applied to it."""
        _index(self.index.remove, trash_id, entry := self._entries[trash_id])
        entry.deleted_us = 0

    def restore(self, trash_id: int, entry: Trashed) -> None:
        """Add an entry with a given ID, which must be greater than all existing IDs."""
        self._ids.append(trash_id)
        self._entries[trash_id] = entry
        self._by_path.setdefault(entry.path, []).append(trash_id)
        self._count_below(entry.path, 1)
        self.directories.reference(entry.directories, trash_id)
        account((self.totals,), entry.node, 1)

    def _count_below(self, path: str, change: int) -> None:
        """Count an entry (`change` 1) or stop counting it (-1). Only a first or last one affects the next ancestor."""
        while path := path.rpartition("/")[0]:
            self._counts_below[path] += change
            if not self._counts_below[path]:
                del self._counts_below[path]
            elif self._counts_below[path] != change:
                return

    def record_actor(self, first_id: int, key: str | None, uid: int | None) -> None:
        """Record whose command has just added the entries from `first_id` on."""
        for trash_id in range(first_id, self.next_id):
            entry = self._entries[trash_id]
            entry.key, entry.uid = key, uid

    def charge(self, key_id: bytes, first_id: int, size_max: int) -> None:
        """Charge the entries from `first_id` on to the access key whose command has just added them."""
        for trash_id in range(first_id, self.next_id):
            self.charge_entry(key_id, trash_id)
        self.of_keys.enforce(TrashExcess(key_id, first_id, size_max))

    def charge_entry(self, account: bytes, trash_id: int) -> None:
        node = self._entries[trash_id].node
        self.of_keys.charge(TrashCharge(trash_id, account, count_nodes(node), saturated(node.size)))

    def remove(self, trash_ids: Sequence[int]) -> list[Trashed]:
        """Remove and return existing entries. `trash_ids` must be ascending."""
        entries = [self._entries.pop(trash_id) for trash_id in trash_ids]
        by_path: defaultdict[str, list[int]] = defaultdict(list)
        by_place: defaultdict[tuple[str, tuple[int, ...]], list[int]] = defaultdict(list)
        for trash_id, entry in zip(trash_ids, entries, strict=True):
            by_path[entry.path].append(trash_id)
            self._count_below(entry.path, -1)
            self.directories.dereference(entry.directories)
            if entry.deleted_us:
                by_place[entry.path, entry.directories[1 : entry.path.count("/")]].append(trash_id)
            account((self.totals,), entry.node, -1)
        for (path, inodes), ids in by_place.items():  # together, because a name can have a million entries
            self.index.remove(path.split("/")[1:], inodes, *ids)
        for path, ids in by_path.items():
            delete_sorted(self._by_path[path], ids)
            if not self._by_path[path]:
                del self._by_path[path]
        delete_sorted(self._ids, trash_ids)
        self.of_keys.forget(trash_ids)
        return entries

    def restore_tree(self, node: Node) -> None:
        """Add the first entry of `awaiting_trees`. Its tree must be complete, because the trash sums its size."""
        row = self.awaiting_trees.popleft()
        self.restore(row.trash_id, Trashed(row.path, node, row.deleted_ms))

    def check_invariants(self) -> None:
        assert self._ids == sorted(self._entries), "trash ids and entries differ"
        assert all(trash_id < self.next_id for trash_id in self._ids), "a trash id is not below the counter"
        assert self.size == sum(entry.node.size for entry in self._entries.values()), "trash size does not add up"
        node_count = sum(count_nodes(entry.node) for entry in self._entries.values())
        assert self.node_count == node_count, f"trash counts {self.node_count} nodes, holds {node_count}"
        times = [entry.deleted_ms for _, entry in self.items()]
        assert times == sorted(times), "trash is not in the order of deletion"
        by_path: dict[str, list[int]] = {}
        for trash_id, entry in self.items():
            by_path.setdefault(entry.path, []).append(trash_id)
        assert by_path == self._by_path, f"trash by path is {self._by_path}, should be {by_path}"
        above = {path[:end] for path in by_path for end in range(1, len(path)) if path[end] == "/"}
        assert above == self._counts_below.keys(), "the index of the paths above trash entries is wrong"
        self.of_keys.check_invariants(self._ids)
        self.directories.check_invariants(Counter(inode for _, entry in self.items() for inode in entry.directories))
        rebuilt = Place()
        for trash_id, entry in self.items():
            _index(rebuilt.add, trash_id, entry)
        assert rebuilt.contents() == self.index.contents(), "the index of the trash by directory is wrong"


def _index(change: Callable[[Sequence[str], Sequence[int], int], None], trash_id: int, entry: Trashed) -> None:
    if entry.deleted_us:
        change(entry.path.split("/")[1:], entry.directories[1:], trash_id)


class ReleaseQueue(list[Node]):
    """Unreachable subtrees whose chunks are dereferenced incrementally, one bounded step after each command.

    Releasing a million files in one step would take seconds, which is longer than an election timeout.
    """

    def step(
        self, chunks: ChunkMap, now_ms: int, leave: Callable[[EntryTable[Node]], None], budget: int = RELEASE_STEP_MAX
    ) -> None:
        """Free up to `budget` extents and nodes of deleted trees.

        Directory entries that another tree still shares are not freed; `leave` is called to drop the reference to them.
        """
        while self and budget > 0:
            node = self.pop()
            if not isinstance(node, File):
                if node.entries.sharers > 1:
                    leave(node.entries)  # another tree still uses these entries
                else:
                    freed = node.entries.release()
                    self.extend(freed)
                    budget -= (len(node.entries) - len(freed)) // _SHARED_PER_NODE
                budget -= 1
                continue
            if extents.is_paged(node.extents):
                chunks.pages.reference(node.extents, node.replication, -1)
                budget -= 1
                continue
            rest, last = extents.split_last(node.extents, budget)
            for handle in extents.handles(last):
                chunks.dereference(handle, node.replication, now_ms)
            budget -= max(1, extents.count(last))
            if rest:
                node.extents, node.size = rest, extents.end(rest)
                self.append(node)


# --- checkpoint rows


class TrashRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A trash entry; its subtree is among the trees of `Nodes`."""

    trash_id: int
    path: str
    deleted_ms: int


class TrashRows(msgspec.Struct, frozen=True, array_like=True, tag=5):
    rows: list[TrashRow]  # sorted by ID


class TrashChargeRows(msgspec.Struct, frozen=True, array_like=True, tag=170):
    rows: list[TrashCharge]  # sorted by trash ID; absent before LEVEL_KEY_LIMITS


class TrashExcessRows(msgspec.Struct, frozen=True, array_like=True, tag=171):
    rows: list[TrashExcess]  # in the order in which they are served; absent before LEVEL_KEY_LIMITS


class FormerDirectoryRows(msgspec.Struct, frozen=True, array_like=True, tag=260):
    rows: list[FormerDirectoryRow]  # absent before LEVEL_TRASHED_DIRECTORIES


class TrashAncestryRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The `Trashed.directories` and `Trashed.deleted_us` of an entry."""

    trash_id: int
    directories: tuple[int, ...]
    deleted_us: int = 0


class TrashAncestryRows(msgspec.Struct, frozen=True, array_like=True, tag=261):
    rows: list[TrashAncestryRow]  # sorted by trash ID; absent before LEVEL_TRASHED_DIRECTORIES


class TrashActorRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The `Trashed.key` and `Trashed.uid` of an entry that has either."""

    trash_id: int
    key: str | None
    uid: int | None


class TrashActorRows(msgspec.Struct, frozen=True, array_like=True, tag=270):
    rows: list[TrashActorRow]  # sorted by trash ID; absent before LEVEL_ACTORS


def _actor_rows(trash: Trash) -> Iterator[tuple[int, TrashActorRow]]:
    for trash_id, entry in trash.items():
        if entry.key is not None or entry.uid is not None:
            yield 24 + len(entry.key or ""), TrashActorRow(trash_id, entry.key, entry.uid)


def _restore_actor(trash: Trash, row: TrashActorRow) -> None:
    if (entry := trash.get(row.trash_id)) is None:
        raise ValueError("the actor of an unknown trash entry is listed")
    entry.key, entry.uid = row.key, row.uid


def _ancestry_rows(trash: Trash) -> Iterator[tuple[int, TrashAncestryRow]]:
    for trash_id, entry in trash.items():
        if entry.directories:
            yield 24 + 9 * len(entry.directories), TrashAncestryRow(trash_id, entry.directories, entry.deleted_us)


def _restore_ancestry(trash: Trash, row: TrashAncestryRow) -> None:
    entry = trash.get(row.trash_id)
    if entry is None or entry.directories:
        raise ValueError("the directories of a trash entry are listed twice, or without the entry")
    entry.directories, entry.deleted_us = row.directories, row.deleted_us
    trash.directories.reference(row.directories, row.trash_id)
    _index(trash.index.add, row.trash_id, entry)


def _restore_entry(trash: Trash, row: TrashRow) -> None:
    require(row.trash_id < trash.next_id, "trash ID out of range")
    require(not trash.awaiting_trees or trash.awaiting_trees[-1].trash_id < row.trash_id, "trash IDs are out of order")
    trash.awaiting_trees.append(row)


def _restore_charge(trash: Trash, charge: TrashCharge) -> None:
    require(trash.get(charge.trash_id) is not None, "an access key is charged for an unknown trash entry")
    require(charge.trash_id > trash.of_keys.last_id, "the charges for trash entries are out of order")
    trash.of_keys.charge(charge)


def _restore_excess(trash: Trash, excess: TrashExcess) -> None:
    trash.of_keys.excesses[excess.key_id] = excess


TRASH: Final = Table[Trash, TrashRow](
    piece=TrashRows,
    export_name="trash",
    export_fields={},
    rows=lambda trash: ((32 + len(it.path), TrashRow(number, it.path, it.deleted_ms)) for number, it in trash.items()),
    restore=_restore_entry,
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # an entry keeps the path at which it was deleted
)

TRASH_CHARGES: Final = Table[Trash, TrashCharge](
    piece=TrashChargeRows,
    export_name="trash_charge",
    export_fields={"key_id": hex_field("key_id")},
    rows=lambda trash: ((48, charge) for charge in trash.of_keys.rows()),
    restore=_restore_charge,
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

TRASH_EXCESSES: Final = Table[Trash, TrashExcess](
    piece=TrashExcessRows,
    export_name="trash_excess",
    export_fields={"key_id": hex_field("key_id")},
    rows=lambda trash: ((40, excess) for excess in trash.of_keys.excesses.values()),
    restore=_restore_excess,
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

TRASH_DIRECTORIES: Final = Table[Trash, FormerDirectoryRow](
    piece=FormerDirectoryRows,
    export_name="trash_directory",
    export_fields={"xattrs": XATTRS_FIELD},
    rows=lambda trash: ((72 + xattrs_size(row.xattrs), row) for row in trash.directories.rows()),
    restore=lambda trash, row: trash.directories.restore(row),
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

TRASH_ANCESTRY: Final = Table[Trash, TrashAncestryRow](
    piece=TrashAncestryRows,
    export_name="trash_ancestry",
    export_fields={},
    rows=_ancestry_rows,
    restore=_restore_ancestry,
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

TRASH_ACTORS: Final = Table[Trash, TrashActorRow](
    piece=TrashActorRows,
    export_name="trash_actor",
    export_fields={},
    rows=_actor_rows,
    restore=_restore_actor,
    check_invariants=Trash.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
