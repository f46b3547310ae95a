"""The unlinked list: files and trees that have lost their name but may still be open on a mount.

Opening and closing a file logs nothing, so the masters do not know what is open when a name is removed. Instead, mounts
keep one shared lease alive and periodically report their open inodes. A file or directory whose last link is removed
stays in this list, readable and writable by inode, until the current lease ends. A report keeps the files that it
lists for longer. In a cluster without mounts the lease has ended, and space is released immediately.

Time is measured by a lease clock that advances only while a leader is serving, like that of the lock table.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass

from dfs.master.state.inodes import DETACHED
from dfs.master.state.nodes import Directory, Node, account
from dfs.net.messages import HOLDER_LEASE_MS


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


class UnlinkedList:
    """Deleted files and trees that a mount may still have open, by ID, in the order in which they expire."""

    def __init__(self) -> None:
        self.clock_ms = 0
        self.leased_until_ms = 0
        self.next_id = 1
        self.totals = Directory(DETACHED, 0, 0)  # the sum of all entries; has no entries itself
        self.expired: deque[Expired] = deque()
        self._entries: OrderedDict[int, Unlinked] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_leased(self) -> bool:
        """Whether any mount has renewed the lease on deleted but open files recently enough for it to be valid."""
        return self.leased_until_ms > self.clock_ms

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

    def check_invariants(self) -> None:
        times = [entry.until_ms for entry in self._entries.values()]
        assert times == sorted(times), "the unlinked list is not ordered by the end of the lease"
        assert all(number < self.next_id for number in self._entries), "an unlinked ID is not below the counter"
        assert self.totals.size == sum(entry.node.size for entry in self._entries.values()), "wrong unlinked size"
