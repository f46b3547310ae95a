"""The replicated record of the metadata backups and newer copies, and the pins that keep garbage for them."""

from collections.abc import Collection, Iterable, Iterator
from typing import Final, Protocol

import msgspec

from dfs.master.state.table import UNCHANGED, MetadataRestore, Table, hex_list_field
from dfs.net.messages import BackupFile, NewerCopy
from dfs.rules.ids import ID_SIZE, ChunkHandle, allocated_ms

EXPORT_PINS_MAX: Final = 32  # further exports extend the newest pin
OLDER_BACKUPS_MAX: Final = 100  # more than any `backup_count`, which the leader applies after each backup
DISCARDED_MAX: Final = 100  # if a server is absent for more deletions, it may keep backups of other incarnations
EXAMINED_MAX: Final = 200  # any further backup counts as newer if it was taken later
NEWER_COPIES_MAX: Final = 32  # only the newest are listed; the chunks of all are kept
LOST_MAX: Final = 1000  # beyond that, every chunk that was allocated no later than an unlisted one counts as lost
DESCRIPTION_MAX: Final = 500  # characters; a longer description of a newer copy is truncated


class Pin(msgspec.Struct, frozen=True, array_like=True):
    """Covers every chunk that a copy of the metadata references, without listing them.

    Such a chunk was still referenced at `since_ms` (state clock), and its handle has an allocation time of at most
    `allocated_max_ms`. Only the pin of an export expires, at `until_ms`.
    """

    since_ms: int
    allocated_max_ms: int
    until_ms: int = 0

    def covers(self, handle: ChunkHandle, released_ms: int) -> bool:
        return released_ms >= self.since_ms and allocated_ms(handle) <= self.allocated_max_ms

    def union(self, other: Pin) -> Pin:
        return Pin(
            min(self.since_ms, other.since_ms),
            max(self.allocated_max_ms, other.allocated_max_ms),
            max(self.until_ms, other.until_ms),
        )


class Backups(msgspec.Struct, frozen=True, array_like=True):
    """The backup table. It is small, so commands replace it as a whole, and it is its own checkpoint row."""

    newest: BackupFile | None = None  # the newest backup that is known to be durable
    pin: Pin | None = None  # covers `newest` and every later backup that a chunk server may have published
    staged: BackupFile | None = None  # the backup that is being published
    retired: BackupFile | None = None  # superseded by another incarnation's backup, or by disabling backups
    export_pins: tuple[Pin, ...] = ()  # oldest first

    def pins(self) -> Iterator[Pin]:
        if self.pin is not None:
            yield self.pin
        yield from self.export_pins

    def is_obsolete(self, backup: BackupFile) -> bool:
        """Whether a stored backup is superseded. It may then be deleted, unless `KeptCopies` lists it.

        A backup of an unrelated incarnation is never obsolete: it may be all that is left of lost masters.
        """
        newest, retired = self.newest, self.retired
        if backup in (newest, self.staged):
            return False
        if newest is not None and backup.incarnation == newest.incarnation:
            return backup.taken_ms < newest.taken_ms
        is_same_incarnation = retired is not None and backup.incarnation == retired.incarnation
        return retired is not None and is_same_incarnation and backup.taken_ms <= retired.taken_ms

    def check_invariants(self) -> None:
        assert (self.pin is None) == (self.newest is None and self.staged is None), "a backup and its pin differ"
        for backup in (self.newest, self.staged):
            assert backup is None or self.pin is None or self.pin.since_ms <= backup.taken_ms, "a backup is not pinned"
        assert len(self.export_pins) <= EXPORT_PINS_MAX, f"{len(self.export_pins)} exports are pinned"


class OlderBackup(msgspec.Struct, frozen=True, array_like=True):
    """A superseded backup that is kept, but whose chunks are no longer pinned."""

    backup: BackupFile
    allocated_max_ms: int
    is_collected: bool = False  # a replica of a chunk that it may reference was deleted as garbage

    def references(self, handle: ChunkHandle, released_ms: int) -> bool:
        return Pin(self.backup.taken_ms, self.allocated_max_ms).covers(handle, released_ms)


class KeptCopies(msgspec.Struct, frozen=True, array_like=True):
    """The copies of the metadata that are kept besides the newest backup. Empty below `LEVEL_KEPT_COPIES`.

    `lost` names the chunks whose last replica was lost. They have no garbage record that a pin could keep, but the
    replica may return, and a backup or an export may still reference it.
    """

    newer: tuple[NewerCopy, ...] = ()  # newer than a state that was restored, and not given up; newest first
    accepted_ms: int = 0  # this incarnation has given up the newer copies up to this time
    older: tuple[OlderBackup, ...] = ()  # oldest first; includes the newest backup while the next one is staged
    discarded: tuple[BackupFile, ...] = ()  # deleted; a server that still has one deletes it when it returns
    examined: tuple[BackupFile, ...] = ()  # the restore has compared their contents, so their times do not matter
    lost: tuple[ChunkHandle, ...] = ()  # oldest first
    lost_allocated_ms: int = 0  # the latest allocation time of the lost chunks beyond `LOST_MAX`

    def find(self, backup: BackupFile) -> OlderBackup | None:
        return next((older for older in self.older if older.backup == backup), None)

    def superseding(self, table: Backups) -> KeptCopies:
        """Return the table with the newest backup of `table` added to the older ones."""
        if table.newest is None or table.pin is None or self.find(table.newest) is not None:
            return self
        older = (*self.older, OlderBackup(table.newest, table.pin.allocated_max_ms))
        return msgspec.structs.replace(self, older=older[-OLDER_BACKUPS_MAX:])

    def discarding(self, backups: Collection[BackupFile]) -> KeptCopies:
        older = tuple(it for it in self.older if it.backup not in backups)
        discarded = tuple(dict.fromkeys((*self.discarded, *backups)))
        return msgspec.structs.replace(self, older=older, discarded=discarded[-DISCARDED_MAX:])

    def losing(self, handles: Iterable[ChunkHandle]) -> KeptCopies:
        """Return the table with these chunks added to the lost ones."""
        lost = tuple(dict.fromkeys((*self.lost, *handles)))
        latest_ms = max((self.lost_allocated_ms, *map(allocated_ms, lost[:-LOST_MAX])))
        return msgspec.structs.replace(self, lost=lost[-LOST_MAX:], lost_allocated_ms=latest_ms)

    def may_be_lost(self, handle: ChunkHandle) -> bool:
        return 0 < allocated_ms(handle) <= self.lost_allocated_ms or handle in self.lost

    def inherited(self) -> KeptCopies:
        """Return the table that a new incarnation begins with."""
        return msgspec.structs.replace(self, accepted_ms=0, examined=())

    def check_invariants(self) -> None:
        assert self.newer == merge_copies(self.newer), "the newer copies are unsorted, repeated or too many"
        assert len(self.older) <= OLDER_BACKUPS_MAX, f"{len(self.older)} older backups are kept"
        assert not any(map(self.find, self.discarded)), "a backup is both kept and discarded"
        assert all(len(handle) == ID_SIZE for handle in self.lost), "the handle of a lost chunk has the wrong length"


def merge_copies(*groups: Iterable[NewerCopy]) -> tuple[NewerCopy, ...]:
    """Return the distinct copies, newest first and within the limits."""
    copies = {NewerCopy(copy.description[:DESCRIPTION_MAX], copy.time_ms) for group in groups for copy in group}
    return tuple(sorted(copies, key=lambda copy: (-copy.time_ms, copy.description))[:NEWER_COPIES_MAX])


def merge_examined(*groups: Iterable[BackupFile]) -> tuple[BackupFile, ...]:
    """Return the distinct backups, newest first and within the limit."""
    backups = {backup for group in groups for backup in group}
    return tuple(sorted(backups, key=msgspec.structs.astuple, reverse=True)[:EXAMINED_MAX])


# --- checkpoint rows


class BackupOwner(Protocol):
    """The fields of the state that hold the two tables."""

    backups: Backups
    kept_copies: KeptCopies


class BackupRows(msgspec.Struct, frozen=True, array_like=True, tag=114):
    rows: list[Backups]  # one row; absent until a backup is staged or an export is pinned


class KeptCopyRows(msgspec.Struct, frozen=True, array_like=True, tag=124):
    rows: list[KeptCopies]  # one row; absent before LEVEL_KEPT_COPIES


def _restore_backups(state: BackupOwner, row: Backups) -> None:
    row.check_invariants()
    state.backups = row


def _restore_kept_copies(state: BackupOwner, row: KeptCopies) -> None:
    row.check_invariants()
    state.kept_copies = row


def _inherit_kept_copies(state: BackupOwner, _restore: MetadataRestore) -> None:
    state.kept_copies = state.kept_copies.inherited()


BACKUPS: Final = Table[BackupOwner, Backups](
    piece=BackupRows,
    export_name="backups",
    export_fields={},
    rows=lambda state: [(1024, state.backups)] if state.backups != Backups() else [],
    restore=_restore_backups,
    check_invariants=lambda state: state.backups.check_invariants(),
    on_restore=UNCHANGED,  # the caller records the restored backup with `MasterState.replace_backups`
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

KEPT_COPIES: Final = Table[BackupOwner, KeptCopies](
    piece=KeptCopyRows,
    export_name="kept_copies",
    export_fields={"lost": hex_list_field("lost")},
    rows=lambda state: [(1024, state.kept_copies)] if state.kept_copies != KeptCopies() else [],
    restore=_restore_kept_copies,
    check_invariants=lambda state: state.kept_copies.check_invariants(),
    on_restore=_inherit_kept_copies,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
