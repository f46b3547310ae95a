"""The unlinked list: files and trees that have lost their name but may still be open on a mount.

Opening and closing a file logs nothing, so the masters do not know what is open when a name is removed. Instead, mounts
keep one shared lease alive and periodically report their open inodes. A file or directory whose last link is removed
stays in this list, readable and writable by inode, until the current lease ends. A report keeps the files that it
lists for longer. In a cluster without mounts the lease has ended, and space is released immediately.

From feature level 4 on, the nameless files in a mount's last report are also *retained*: their lease is extended for
as long as that mount is silent, up to `RETENTION_MS`. They thus survive a suspend of its machine.

Time is measured by a lease clock that advances only while a leader is serving, like that of the lock table.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final

import msgspec

from dfs.master.state.clients.keys import KEY_SHARE
from dfs.master.state.table import UNCHANGED, Table, hex_field
from dfs.master.state.tree.inodes import DETACHED
from dfs.master.state.tree.nodes import Directory, Node, account
from dfs.net.messages import HOLDER_LEASE_MS
from dfs.rules.ids import ID_SIZE

RETAINED_MAX: Final = 100_000  # per cluster; further files have only the lease
KEY_RETAINED_MAX: Final = RETAINED_MAX // KEY_SHARE


@dataclass(slots=True, eq=False)
class Unlinked:
    """A deleted subtree. The quotas above `path`, its former path, limit its growth."""

    path: str
    node: Node
    until_ms: int  # by the lease clock


@dataclass(slots=True, eq=False)
class Expired:
    """An expired deleted tree that is being removed from the inode index. `after` is the last path removed."""

    node: Directory
    after: str = ""


class RetainedFiles:
    """The nameless files in the last report of each mount. The ID of a mount has its access key's ID as a prefix."""

    def __init__(self) -> None:
        self._reports: OrderedDict[bytes, tuple[int, tuple[int, ...]]] = OrderedDict()  # time and inodes, oldest first
        self._inodes: Counter[int] = Counter()
        self._by_key: Counter[bytes] = Counter()
        self._count = 0

    def __contains__(self, inode: int) -> bool:
        return inode in self._inodes

    def __len__(self) -> int:
        return self._count

    def has_holder(self, holder: bytes) -> bool:
        return holder in self._reports

    def put(self, holder: bytes, reported_ms: int, inodes: tuple[int, ...]) -> None:
        """Replace the report of a mount. Inodes beyond the limits are left out."""
        key_id = holder[:-ID_SIZE]
        self._account(key_id, self._reports.pop(holder, (0, ()))[1], -1)
        room = min(RETAINED_MAX - self._count, KEY_RETAINED_MAX - self._by_key[key_id] if key_id else RETAINED_MAX)
        if inodes := inodes[:room]:
            self._reports[holder] = reported_ms, inodes
            self._account(key_id, inodes, 1)

    def _account(self, key_id: bytes, inodes: tuple[int, ...], change: int) -> None:
        self._count += change * len(inodes)
        self._by_key[key_id] += change * len(inodes)
        if not self._by_key[key_id]:
            del self._by_key[key_id]
        for inode in inodes:
            self._inodes[inode] += change
            if not self._inodes[inode]:
                del self._inodes[inode]

    def expire(self, until_ms: int, limit: int) -> None:
        """Drop up to `limit` reports that were made at or before `until_ms`."""
        for holder, _, _ in list(islice(takewhile(lambda row: row[1] <= until_ms, self.rows()), limit)):
            self.put(holder, 0, ())

    def rows(self) -> Iterator[tuple[bytes, int, tuple[int, ...]]]:
        """Yield the arguments of `put` for each report, oldest first."""
        return ((holder, *report) for holder, report in self._reports.items())

    def check_invariants(self) -> None:
        times = [reported_ms for _, reported_ms, _ in self.rows()]
        assert times == sorted(times), "the reports of mounts are not ordered by time"
        files = [(holder[:-ID_SIZE], inode) for holder, _, inodes in self.rows() for inode in inodes]
        assert self._count == len(files) <= RETAINED_MAX, "the number of retained files is wrong"
        assert dict(self._inodes) == Counter(inode for _, inode in files), "the index of retained files is wrong"
        assert dict(self._by_key) == Counter(key_id for key_id, _ in files), "a key's count of retained files is wrong"


class UnlinkedList:
    """Deleted files and trees that a mount may still have open, by ID, in the order in which they expire."""

    def __init__(self) -> None:
        self.clock_ms = 0
        self.leased_until_ms = 0
        self.next_id = 1
        self.totals = Directory(DETACHED, 0, 0)  # the sum of all entries; has no entries itself
        self.expired: deque[Expired] = deque()
        self.retained = RetainedFiles()
        self.awaiting_trees: deque[UnlinkedRow] = deque()  # while a checkpoint is being loaded
        self._entries: OrderedDict[int, Unlinked] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_leased(self) -> bool:
        """Whether any mount has renewed the lease on deleted but open files recently enough for it to be valid."""
        return self.leased_until_ms > self.clock_ms

    @property
    def is_in_use(self) -> bool:
        """Whether a mount holds the lease or retains files. The leader must then advance the lease clock."""
        return self.is_leased or bool(self.retained)

    @property
    def is_lease_fresh(self) -> bool:
        """Whether the mounts' lease has its full duration left, so that renewing it would change nothing."""
        return self.leased_until_ms == self.clock_ms + HOLDER_LEASE_MS

    def renew_lease(self) -> None:
        self.leased_until_ms = self.clock_ms + HOLDER_LEASE_MS

    def get(self, number: int) -> Unlinked | None:
        return self._entries.get(number)

    def items(self) -> Iterator[tuple[int, Unlinked]]:
        return iter(self._entries.items())

    def unretained_size(self, limit: int) -> int:
        """Return the size of the entries that no mount has reported as open. Only the newest `limit` are checked."""
        newest = (entry.node for entry in islice(reversed(self._entries.values()), limit))
        return self.totals.size - sum(node.size for node in newest if node.inode in self.retained)

    def add(self, path: str, node: Node) -> int:
        """Keep a deleted file or tree until the mounts' current lease ends; return its ID."""
        self.restore(self.next_id, Unlinked(path, node, self.leased_until_ms))
        self.next_id += 1
        return self.next_id - 1

    def restore(self, number: int, entry: Unlinked) -> None:
        self._entries[number] = entry
        account((self.totals,), entry.node, 1)

    def remove(self, number: int) -> Unlinked:
        entry = self._entries.pop(number)
        account((self.totals,), entry.node, -1)
        return entry

    def extend(self, number: int) -> None:
        """Renew the mounts' lease, and keep a deleted file or tree until that lease ends."""
        self.renew_lease()
        self._entries[number].until_ms = self.leased_until_ms
        self._entries.move_to_end(number)

    def next_due(self) -> int | None:
        """Return the ID of the oldest deleted file or tree whose lease has ended."""
        for number, entry in self._entries.items():
            return number if entry.until_ms <= self.clock_ms else None
        return None

    def restore_tree(self, node: Node) -> None:
        """Add the first entry of `awaiting_trees`. Its tree must be complete, because the list sums its size."""
        row = self.awaiting_trees.popleft()
        if row.unlinked_id:
            self.restore(row.unlinked_id, Unlinked(row.path, node, row.until_ms))
        elif isinstance(node, Directory):
            self.expired.append(Expired(node, row.path))
        else:
            raise ValueError("an expired subtree of the unlinked list is a file, not a directory")

    def check_invariants(self) -> None:
        times = [entry.until_ms for entry in self._entries.values()]
        assert times == sorted(times), "the unlinked list is not ordered by the end of the lease"
        assert all(number < self.next_id for number in self._entries), "an unlinked ID is not below the counter"
        assert self.totals.size == sum(entry.node.size for entry in self._entries.values()), "wrong unlinked size"


# --- checkpoint rows


class UnlinkedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A deleted file or tree that is kept because it may still be open on a mount.

    ID 0 marks an expired tree that is being removed from the inode index; `path` is then the last path removed.
    """

    unlinked_id: int
    path: str
    until_ms: int


class UnlinkedRows(msgspec.Struct, frozen=True, array_like=True, tag=21):
    rows: list[UnlinkedRow]  # in the order of the list, then the expired trees


class RetainedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The deleted files that a mount had open at its last report."""

    holder: bytes
    reported_ms: int
    inodes: list[int]


class RetainedRows(msgspec.Struct, frozen=True, array_like=True, tag=121):
    rows: list[RetainedRow]  # oldest first; absent before LEVEL_LOCK_RETENTION


def _unlinked_rows(unlinked: UnlinkedList) -> Iterator[tuple[int, UnlinkedRow]]:
    for number, entry in unlinked.items():
        yield 32 + len(entry.path), UnlinkedRow(number, entry.path, entry.until_ms)
    for tree in unlinked.expired:
        yield 32 + len(tree.after), UnlinkedRow(0, tree.after, 0)


def _retained_rows(retained: RetainedFiles) -> Iterator[tuple[int, RetainedRow]]:
    for holder, reported_ms, inodes in retained.rows():
        yield 48 + 9 * len(inodes), RetainedRow(holder, reported_ms, list(inodes))


UNLINKED: Final = Table[UnlinkedList, UnlinkedRow](
    piece=UnlinkedRows,
    export_name="unlinked",
    export_fields={},
    rows=_unlinked_rows,
    restore=lambda unlinked, row: unlinked.awaiting_trees.append(row),
    check_invariants=UnlinkedList.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # an entry keeps its former path, so a quota that moves no longer limits it
)

RETAINED_FILES: Final = Table[RetainedFiles, RetainedRow](
    piece=RetainedRows,
    export_name="retained",
    export_fields={"holder": hex_field("holder")},
    rows=_retained_rows,
    restore=lambda retained, row: retained.put(row.holder, row.reported_ms, tuple(row.inodes)),
    check_invariants=RetainedFiles.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
