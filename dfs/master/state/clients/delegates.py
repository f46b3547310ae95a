"""The table of directory delegations (docs/internals/mount.md).

A *delegate* is a mount that may have unsent changes in its subtrees. Subtrees do not overlap. They are keyed by path,
because nothing can move a delegated directory. The ID of a mount with an access key is prefixed with the key's ID.

A revoked delegate has no subtrees and blocks nobody. Its row stays, so that its late changes are applied at most once.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

import msgspec

from dfs.errors import Conflict, Overloaded
from dfs.master.state.clients.keys import KEY_SHARE
from dfs.master.state.clients.working_sets import WorkingSets
from dfs.master.state.table import UNCHANGED, Table, hex_field, require
from dfs.net.messages import HOLDER_LEASE_MS, RETENTION_MS, Allowance
from dfs.paths import INODE_MARK, ROOT, is_below, parent
from dfs.rules.ids import ID_SIZE

DELEGATES_MAX: Final = 4_000  # per cluster; a mount beyond it sends each change immediately
REVOKED_KEPT: Final = 100  # with a working set, this many revoked delegates are kept however long they are silent


class Delegate(msgspec.Struct, array_like=True, gc=False):
    """One mount's delegations, and its row in a checkpoint."""

    id: bytes
    replication: int
    time_us: int  # of its last grant or change; its changes cannot be older
    directories: tuple[str, ...] = ()
    names: int = 0  # this and the next two are its allowance
    size: int = 0
    numbers: tuple[tuple[int, int], ...] = ()
    count: int = 0  # this and the next three: see `WriteBackReply`
    must_return: bool = False
    rejected_from: int | None = None
    reason: str = ""
    silent_ms: int = 0  # by the lease clock of the locks

    @property
    def allowance(self) -> Allowance:
        return Allowance(self.names, self.size, self.numbers)


class DelegateTable(dict[bytes, Delegate]):
    """The delegates by ID, oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.holders: dict[str, bytes] = {}  # by the path of a subtree
        self.working_sets = WorkingSets()
        self._below: dict[str, set[str]] = {}  # by path: the subtrees at or below it
        # Called with the subtrees that block a request, its path, and the delegate that has sent it, if any.
        self.on_conflict: Callable[[list[str], str, bytes], None] = lambda _subtrees, _path, _sender: None

    # --- queries

    def subtree_of(self, path: str) -> str | None:
        """Return the delegated directory at or above a path, if any."""
        if not self.holders or path.startswith(INODE_MARK):
            return None
        while path and path not in self.holders:
            path = path.rpartition("/")[0]
        return path or (ROOT if ROOT in self.holders else None)

    def is_narrowed(self, delegate: bytes) -> bool:
        return delegate in self.working_sets and self.working_sets[delegate].is_narrowed

    def subtrees_below(self, path: str) -> list[str]:
        """Return the delegated directories at or below a path, in no particular order."""
        return list(self._below.get(path, ()))

    def reserved(self, path: str) -> tuple[int, int]:
        """Return the names and the stored bytes that unsent changes may add at or below a path."""
        if path not in self._below:
            return 0, 0
        found = [self[one] for one in {self.holders[subtree] for subtree in self._below[path]}]
        return sum(one.names for one in found), sum(one.size * one.replication for one in found)

    def recall(self, subtrees: list[str], path: str, sender: bytes = b"") -> None:
        """Raise `Overloaded` if there are any `subtrees`. The leader recalls them, and the client retries."""
        if subtrees:
            self.on_conflict(subtrees, path, sender)
            raise Overloaded("waiting for a mount with close=async to write back its changes; try again")

    def require_room(self, delegate: bytes) -> None:
        """Raise `Conflict` unless a new delegate can be added."""
        key_id = delegate[:-ID_SIZE]
        own = sum(known[:-ID_SIZE] == key_id for known in self) if key_id else 0
        if len(self) >= DELEGATES_MAX or own >= DELEGATES_MAX // KEY_SHARE:
            raise Conflict("too many mounts have directory delegations")

    # --- changes

    def add(self, delegate: Delegate) -> None:
        require(len(delegate.id) in (ID_SIZE, 2 * ID_SIZE), "invalid delegate ID")
        require(all(path.startswith(ROOT) for path in delegate.directories), "invalid delegated directory")
        self[delegate.id] = delegate
        self._index(delegate)

    def grant(self, delegate: Delegate, path: str) -> None:
        """Add a subtree, which takes the place of the delegate's subtrees below it."""
        if self.subtree_of(path) is None:
            self._set(delegate, (*(known for known in delegate.directories if not is_below(known, path)), path))

    def revoke(self, delegate: Delegate, now_us: int) -> None:
        self._set(delegate, ())
        self.working_sets.revoke(delegate.id, now_us)
        delegate.names = delegate.size = 0
        delegate.must_return = True

    def revoke_key(self, key_id: bytes, now_us: int) -> None:
        for delegate in self.values():
            if delegate.id[:-ID_SIZE] == key_id:
                self.revoke(delegate, now_us)

    def forget(self, *ids: bytes) -> None:
        for one in ids:
            if (delegate := self.pop(one, None)) is not None:
                self._set(delegate, ())
                self.working_sets.forget(one)

    def expire(self, passed_ms: int, now_us: int) -> None:
        """Age the delegates. A mount returns idle delegations by itself, so a silent one has failed."""
        kept = set(
            islice((one for one, working in reversed(self.working_sets.items()) if working.revoked_us), REVOKED_KEPT)
        )
        for delegate in list(self.values()):
            delegate.silent_ms += passed_ms
            if delegate.silent_ms >= RETENTION_MS and delegate.id not in kept:
                self.forget(delegate.id)
            elif delegate.silent_ms >= HOLDER_LEASE_MS:
                self.revoke(delegate, now_us)

    def _set(self, delegate: Delegate, directories: tuple[str, ...]) -> None:
        for subtree in delegate.directories:
            del self.holders[subtree]
            for path in _with_ancestors(subtree):
                self._below[path].remove(subtree)
                if not self._below[path]:
                    del self._below[path]
        delegate.directories = directories
        self._index(delegate)

    def _index(self, delegate: Delegate) -> None:
        for subtree in delegate.directories:
            self.holders[subtree] = delegate.id
            for path in _with_ancestors(subtree):
                self._below.setdefault(path, set()).add(subtree)

    def check_invariants(self) -> None:
        held = sorted((subtree, one.id) for one in self.values() for subtree in one.directories)
        assert held == sorted(self.holders.items()), "the index of delegated directories is wrong"
        assert all(self._below[subtree] == {subtree} for subtree in self.holders), "delegated subtrees overlap"
        assert self.working_sets.keys() <= self.keys(), "a working set has no delegate"


def _with_ancestors(path: str) -> Iterator[str]:
    yield path
    while path != ROOT:
        yield (path := parent(path))


class DelegateRows(msgspec.Struct, frozen=True, array_like=True, tag=180):
    rows: list[Delegate]  # absent before LEVEL_WRITE_BACK


DELEGATES: Final = Table[DelegateTable, Delegate](
    piece=DelegateRows,
    export_name="delegate",
    export_fields={"id": hex_field("id")},
    rows=lambda table: ((128 + sum(map(len, one.directories)), one) for one in table.values()),
    restore=DelegateTable.add,
    check_invariants=DelegateTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=lambda table, _: table.forget(*table),
    on_directory_rename=UNCHANGED,  # a rename recalls the delegations first
)
