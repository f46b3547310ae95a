"""The directories in which each delegate works, and what its late changes are checked against.

A delegation covers whole subtrees, but a mount can have unsent changes only in the directories that it has created or
listed. Once a mount has stopped responding, only that *working set* stays blocked. After the revocation, the names that
other clients remove there are recorded, because a name that came and went leaves no other trace.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table, hex_field
from dfs.net import messages as m

DIRECTORIES_MAX: Final = 10_000  # a mount with a larger working set must return its delegations
REMOVED_NAMES_MAX: Final = 1000  # per delegate; a further removal makes every name of its directory conflict
DEPENDENCIES_MAX: Final = 10_000  # sessions and inodes per delegate; beyond this, all later changes are rejected


@dataclass(slots=True)
class WorkingSet:
    """`directories` are inodes. Unless `is_narrowed`, they lack those that the mount has only listed."""

    subtrees: tuple[str, ...] = ()  # as last granted
    directories: set[int] = field(default_factory=set)
    is_narrowed: bool = False
    address: str = ""
    revoked_us: int = 0
    removed: set[tuple[int, str]] = field(default_factory=set)  # by other clients since the revocation
    contested: set[int] = field(default_factory=set)  # the directories for which `removed` is incomplete
    rejected: list[tuple[int, str]] = field(default_factory=list)  # as in `WriteBackReply`
    rejected_sessions: set[int] = field(default_factory=set)
    rejected_inodes: set[int] = field(default_factory=set)

    def was_used(self, directory: int, name: str) -> bool:
        """Return whether another client may have had an entry of this name since the revocation."""
        return directory in self.contested or (directory, name) in self.removed

    def depends_on_rejected(self, change: m.DeferredChange, own: tuple[int, ...]) -> bool:
        """Return whether a change follows a rejected one in one of its `own` sessions, or uses the same inode."""
        rejected = self.rejected_sessions
        if rejected and own and (m.ANY_SESSION in rejected or m.ANY_SESSION in own or not rejected.isdisjoint(own)):
            return True
        return any(not self.rejected_inodes.isdisjoint((one.inode, one.directory)) for one in change.expected)

    def reject(self, index: int, change: m.DeferredChange, sessions: tuple[int, ...], code: str) -> None:
        self.rejected.append((index, code))
        self.rejected_sessions.update(sessions)
        self.rejected_inodes.update(one.inode for one in change.expected if one.inode)

    @property
    def is_full(self) -> bool:
        return len(self.rejected_sessions) + len(self.rejected_inodes) + len(self.rejected) >= DEPENDENCIES_MAX


class WorkingSets(dict[bytes, WorkingSet]):
    """By delegate ID. A delegate from before `LEVEL_WORKING_SETS`, or of an earlier release, has none."""

    def __init__(self) -> None:
        super().__init__()
        self.watchers: dict[int, set[bytes]] = {}  # by directory: the revoked delegates that have worked in it

    def include(self, delegate: bytes, inodes: Iterable[int]) -> None:
        """Add directories to a working set. Only a mount that ignores `must_return` reaches the limit."""
        working = self[delegate]
        for inode in inodes:
            if len(working.directories) < 3 * DIRECTORIES_MAX:
                working.directories.add(inode)
                if working.revoked_us:
                    self.watchers.setdefault(inode, set()).add(delegate)

    def revoke(self, delegate: bytes, now_us: int) -> None:
        """Start to record the names that other clients remove."""
        if (working := self.get(delegate)) is not None and not working.revoked_us:
            working.revoked_us = now_us
            self._watch(delegate, working)

    def _watch(self, delegate: bytes, working: WorkingSet) -> None:
        for inode in working.directories:
            self.watchers.setdefault(inode, set()).add(delegate)

    def examine(self, delegate: bytes, directory: int, ctime_us: int) -> None:
        """Prepare for a late change in a directory. If it was not watched, only its ctime shows other changes."""
        working = self[delegate]
        if directory not in working.directories:
            self.include(delegate, (directory,))
            if ctime_us > working.revoked_us and directory in working.directories:
                working.contested.add(directory)

    def record_removal(self, directory: int, name: str, sender: bytes) -> None:
        """Record that a name was removed, by the delegate `sender` or by another client."""
        for delegate in self.watchers.get(directory, ()):
            if delegate != sender and not (working := self[delegate]).was_used(directory, name):
                if len(working.removed) < REMOVED_NAMES_MAX:
                    working.removed.add((directory, name))
                else:
                    working.contested.add(directory)

    def forget(self, delegate: bytes) -> None:
        if (working := self.pop(delegate, None)) is not None and working.revoked_us:
            for inode in working.directories:
                self.watchers[inode].remove(delegate)
                if not self.watchers[inode]:
                    del self.watchers[inode]

    def rows(self) -> Iterator[tuple[int, WorkingSetRow]]:
        for delegate, one in self.items():
            row = WorkingSetRow(
                id=delegate,
                subtrees=one.subtrees,
                is_narrowed=one.is_narrowed,
                address=one.address,
                revoked_us=one.revoked_us,
                directories=sorted(one.directories),
                removed=sorted(one.removed),
                contested=sorted(one.contested),
                rejected=one.rejected,
                sessions=sorted(one.rejected_sessions),
                inodes=sorted(one.rejected_inodes),
            )
            count = len(row.rejected) + sum(map(len, (row.directories, row.contested, row.sessions, row.inodes)))
            yield 128 + 12 * count + sum(12 + len(name) for _, name in row.removed), row

    def restore(self, row: WorkingSetRow) -> None:
        working = self[row.id] = WorkingSet(
            subtrees=row.subtrees,
            directories=set(row.directories),
            is_narrowed=row.is_narrowed,
            address=row.address,
            revoked_us=row.revoked_us,
            removed=set(row.removed),
            contested=set(row.contested),
            rejected=row.rejected,
            rejected_sessions=set(row.sessions),
            rejected_inodes=set(row.inodes),
        )
        if working.revoked_us:
            self._watch(row.id, working)

    def check_invariants(self) -> None:
        watched = {(inode, one) for one, working in self.items() if working.revoked_us for inode in working.directories}
        indexed = {(inode, one) for inode, watchers in self.watchers.items() for one in watchers}
        assert watched == indexed, "the index of watched directories is wrong"


class WorkingSetRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: bytes
    subtrees: tuple[str, ...]
    is_narrowed: bool
    address: str
    revoked_us: int
    directories: list[int]
    removed: list[tuple[int, str]]
    contested: list[int]
    rejected: list[tuple[int, str]]
    sessions: list[int]
    inodes: list[int]


class WorkingSetRows(msgspec.Struct, frozen=True, array_like=True, tag=181):
    rows: list[WorkingSetRow]  # absent before LEVEL_WORKING_SETS


WORKING_SETS: Final = Table[WorkingSets, WorkingSetRow](
    piece=WorkingSetRows,
    export_name="working_set",
    export_fields={"id": hex_field("id")},
    rows=WorkingSets.rows,
    restore=WorkingSets.restore,
    check_invariants=WorkingSets.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,  # they end with their delegates
    on_directory_rename=UNCHANGED,  # they have inodes
)
