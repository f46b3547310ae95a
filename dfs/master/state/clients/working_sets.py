"""The table of working sets: the directories in which each write-back mount may have unsent changes.

A mount with `close=async` acquires the *delegation* of a subtree, changes it locally, and sends the changes later. Such
a mount is a *delegate* (dfs.master.state.clients.delegates). Other clients must wait until it returns the delegation.
It can have unsent changes only in the directories that it has created or listed, which are its *working set*.

A working set limits the harm of a mount that stops responding. It goes through three phases:

1. *Active.* The table has the directories that the mount has acquired or created. Those that it has listed are only in
   the leader's memory (dfs.master.files.delegate_tracker), so the whole subtrees are blocked.
2. *Narrowed.* The mount is silent, and the leader has added the listed directories. Only the working set stays blocked.
3. *Revoked.* The mount has lost its delegations, and nothing is blocked. It may still send *late changes*, which are
   applied unless they conflict (dfs.master.state.handlers.late_changes). To detect conflicts, the table records the
   names that other clients remove in the working set, because a name that came and went leaves no other trace.

A delegate can be revoked without having been narrowed. The table also records which changes were rejected, so that the
changes that depend on them are rejected too.
"""

from collections.abc import Iterable, Iterator, Sized
from dataclasses import dataclass, field
from typing import Final

import msgspec

from dfs.master.state.table import UNCHANGED, Table, hex_field
from dfs.net import messages as m

# These limits are per delegate. They decide the results of commands, so changing one needs a feature level.
DIRECTORIES_MAX: Final = 10_000  # a mount with this many directories must return its delegations
# The set can still grow after that: narrowing adds up to DIRECTORIES_MAX listed directories, and the mount's unsent
# changes create more. Only a mount that ignores the request reaches this limit, beyond which no directory is recorded.
RECORDED_DIRECTORIES_MAX: Final = 3 * DIRECTORIES_MAX
REMOVED_NAMES_MAX: Final = 1000  # a further removal makes every name of its directory conflict
DEPENDENCIES_MAX: Final = 10_000  # rejected changes, sessions and inodes; beyond this, all later changes are rejected

# The estimated size of a row, in bytes. It is part of the checkpoint format; see dfs.master.state.table.
_ROW_SIZE: Final = 128
_ELEMENT_SIZE: Final = 12  # of each element of its lists, without the text of a name


@dataclass(slots=True)
class WorkingSet:
    """The state of one delegate. Directories are given by inode."""

    subtrees: tuple[str, ...] = ()  # as last granted; status reports show them after a revocation
    directories: set[int] = field(default_factory=set)
    is_narrowed: bool = False  # `directories` includes those that the mount has only listed
    address: str = ""  # of the mount, for status reports; set when it is narrowed
    revoked_us: int = 0  # when it lost its delegations, or 0

    # What other clients have done since the revocation.
    removed: set[tuple[int, str]] = field(default_factory=set)  # (directory, name)
    contested: set[int] = field(default_factory=set)  # the directories for which `removed` may be incomplete

    # The rejected changes, and what they have used.
    rejected: list[tuple[int, str]] = field(default_factory=list)  # (index, error code), as in `WriteBackReply`
    rejected_sessions: set[int] = field(default_factory=set)  # of the processes that made them; see setsid(2)
    rejected_inodes: set[int] = field(default_factory=set)

    def was_used(self, directory: int, name: str) -> bool:
        """Return whether another client may have had an entry of this name since the revocation."""
        return directory in self.contested or (directory, name) in self.removed

    def record_removal(self, directory: int, name: str) -> None:
        """Record that another client has removed a name. Beyond the limit, record only its directory."""
        if self.was_used(directory, name):
            return
        if len(self.removed) < REMOVED_NAMES_MAX:
            self.removed.add((directory, name))
        else:
            self.contested.add(directory)

    def depends_on_rejected(self, change: m.DeferredChange, sessions: tuple[int, ...]) -> bool:
        """Return whether a change, made by processes in `sessions`, shares a session or inode with a rejected one."""
        if self._shares_rejected_session(sessions):
            return True
        return any(
            entry.inode in self.rejected_inodes or entry.directory in self.rejected_inodes for entry in change.expected
        )

    def _shares_rejected_session(self, sessions: tuple[int, ...]) -> bool:
        if not sessions or not self.rejected_sessions:
            return False
        if m.ANY_SESSION in sessions or m.ANY_SESSION in self.rejected_sessions:
            return True  # an unknown session may be any of the others
        return not self.rejected_sessions.isdisjoint(sessions)

    def reject(self, index: int, change: m.DeferredChange, sessions: tuple[int, ...], code: str) -> None:
        """Record the rejection of the delegate's change number `index`. `code` is "" if it only depends on another."""
        self.rejected.append((index, code))
        self.rejected_sessions.update(sessions)
        self.rejected_inodes.update(entry.inode for entry in change.expected if entry.inode)

    @property
    def is_full(self) -> bool:
        """Whether no further rejection can be recorded."""
        return len(self.rejected_sessions) + len(self.rejected_inodes) + len(self.rejected) >= DEPENDENCIES_MAX


class WorkingSets(dict[bytes, WorkingSet]):
    """The working sets by delegate ID. A delegate from before `LEVEL_WORKING_SETS`, or of an earlier release, has none.

    A revoked delegate *watches* the directories of its working set: removals there are recorded for it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.watchers: dict[int, set[bytes]] = {}  # by directory; derived from the working sets

    def include(self, delegate: bytes, directories: Iterable[int]) -> None:
        """Add directories to a working set, up to `RECORDED_DIRECTORIES_MAX`."""
        working = self[delegate]
        for directory in directories:
            if len(working.directories) < RECORDED_DIRECTORIES_MAX:
                working.directories.add(directory)
                if working.revoked_us:
                    self._watch(delegate, [directory])

    def revoke(self, delegate: bytes, now_us: int) -> None:
        """Start to record the names that other clients remove."""
        working = self.get(delegate)
        if working is not None and not working.revoked_us:
            working.revoked_us = now_us
            self._watch(delegate, working.directories)

    def examine(self, delegate: bytes, directory: int, ctime_us: int) -> None:
        """Prepare for a late change in a directory, by watching the directory from now on.

        If it was not watched yet, only its ctime shows whether others have changed it since the revocation.
        """
        working = self[delegate]
        if directory in working.directories:
            return
        self.include(delegate, [directory])
        is_included = directory in working.directories  # false at the limit
        if is_included and ctime_us > working.revoked_us:
            working.contested.add(directory)

    def record_removal(self, directory: int, name: str, sender: bytes) -> None:
        """Record the removal of a name for the watchers of its directory, except for the delegate that removed it."""
        for delegate in self.watchers.get(directory, ()):
            if delegate != sender:
                self[delegate].record_removal(directory, name)

    def forget(self, delegate: bytes) -> None:
        working = self.pop(delegate, None)
        if working is not None and working.revoked_us:
            self._unwatch(delegate, working.directories)

    def _watch(self, delegate: bytes, directories: Iterable[int]) -> None:
        for directory in directories:
            self.watchers.setdefault(directory, set()).add(delegate)

    def _unwatch(self, delegate: bytes, directories: Iterable[int]) -> None:
        for directory in directories:
            self.watchers[directory].remove(delegate)
            if not self.watchers[directory]:
                del self.watchers[directory]

    # --- checkpoints

    def rows(self) -> Iterator[tuple[int, WorkingSetRow]]:
        for delegate, working in self.items():
            row = WorkingSetRow(
                id=delegate,
                subtrees=working.subtrees,
                is_narrowed=working.is_narrowed,
                address=working.address,
                revoked_us=working.revoked_us,
                directories=sorted(working.directories),
                removed=sorted(working.removed),
                contested=sorted(working.contested),
                rejected=working.rejected,
                sessions=sorted(working.rejected_sessions),
                inodes=sorted(working.rejected_inodes),
            )
            yield _estimated_size(row), row

    def restore(self, row: WorkingSetRow) -> None:
        working = WorkingSet(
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
        self[row.id] = working
        if working.revoked_us:
            self._watch(row.id, working.directories)

    def check_invariants(self) -> None:
        expected = {
            (directory, delegate)
            for delegate, working in self.items()
            if working.revoked_us
            for directory in working.directories
        }
        indexed = {(directory, delegate) for directory, delegates in self.watchers.items() for delegate in delegates}
        assert expected == indexed, "the index of watched directories is wrong"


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


def _estimated_size(row: WorkingSetRow) -> int:
    lists: list[Sized] = [row.directories, row.removed, row.contested, row.rejected, row.sessions, row.inodes]
    element_count = sum(map(len, lists))
    names_size = sum(len(name) for _, name in row.removed)
    return _ROW_SIZE + _ELEMENT_SIZE * element_count + names_size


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
