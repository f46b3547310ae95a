"""Handlers for the leader's commands that record metadata backups and pin their chunks (docs/internals/recovery.md)."""

from collections.abc import Iterable

from msgspec.structs import replace

from dfs.errors import Conflict
from dfs.master.state.cluster.backups import EXPORT_PINS_MAX, Pin, merge_copies, merge_examined
from dfs.master.state.commands import (
    AcceptNewerCopies,
    DiscardBackups,
    DropBackup,
    FinishBackup,
    KeepNewerCopies,
    PinExport,
    StageBackup,
    UnpinExports,
)
from dfs.master.state.levels import LEVEL_KEPT_COPIES
from dfs.master.state.operations.declarations import leader_command
from dfs.master.state.parts import StateParts
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle, ServerId


@leader_command(StageBackup, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def stage_backup(parts: StateParts, command: StageBackup) -> m.Done:
    table, backup = parts.backups, command.backup
    if backup.incarnation != parts.writers.incarnation:
        raise Conflict(f"backup {backup.id} belongs to another incarnation of the masters' state")
    if any(known is not None and known.taken_ms >= backup.taken_ms for known in (table.newest, table.staged)):
        raise Conflict(f"backup {backup.id} is not newer than the previous backup")
    pin = Pin(backup.taken_ms, command.allocated_max_ms)
    if parts.level >= LEVEL_KEPT_COPIES:  # now, while the pin covers only the previous backup
        parts.kept_copies = parts.kept_copies.superseding(table)
    parts.backups = replace(table, staged=backup, pin=pin if table.pin is None else table.pin.union(pin))
    return m.Done()


@leader_command(FinishBackup, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def finish_backup(parts: StateParts, command: FinishBackup) -> m.Done:
    table, backup = parts.backups, command.backup
    if backup != table.staged:
        raise Conflict(f"backup {backup.id} is not staged")
    is_new_incarnation = table.newest is not None and table.newest.incarnation != backup.incarnation
    retired = table.newest if is_new_incarnation else table.retired
    pin = Pin(backup.taken_ms, command.allocated_max_ms)
    parts.backups = replace(table, newest=backup, pin=pin, staged=None, retired=retired)
    return m.Done()


@leader_command(DropBackup, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def drop_backup(parts: StateParts, _command: DropBackup) -> m.Done:
    table = parts.backups
    parts.backups = replace(table, newest=None, pin=None, staged=None, retired=table.staged or table.newest)
    parts.kept_copies = parts.kept_copies.discarding([older.backup for older in parts.kept_copies.older])
    return m.Done()


@leader_command(PinExport, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def pin_export(parts: StateParts, command: PinExport) -> m.Done:
    pins = parts.backups.export_pins
    pins = (*pins, command.pin) if len(pins) < EXPORT_PINS_MAX else (*pins[:-1], pins[-1].union(command.pin))
    parts.backups = replace(parts.backups, export_pins=pins)
    return m.Done()


@leader_command(UnpinExports, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def unpin_exports(parts: StateParts, command: UnpinExports) -> m.Done:
    pins = tuple(pin for pin in parts.backups.export_pins if pin.until_ms > command.until_ms)
    parts.backups = replace(parts.backups, export_pins=pins)
    return m.Done()


@leader_command(DiscardBackups, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def discard_backups(parts: StateParts, command: DiscardBackups) -> m.Done:
    for backup in command.backups:
        if backup in (parts.backups.newest, parts.backups.staged):
            raise Conflict(f"backup {backup.id} is the newest backup")
    parts.kept_copies = parts.kept_copies.discarding(command.backups)
    return m.Done()


def record_collection(parts: StateParts, handles: Iterable[ChunkHandle]) -> None:
    """Mark the older backups that may reference garbage which a server has deleted. Call this before forgetting it."""
    kept = parts.kept_copies
    if all(older.is_collected for older in kept.older):
        return
    garbage = list(filter(None, map(parts.chunks.garbage_of, handles)))
    marked = (
        replace(older, is_collected=True)
        if not older.is_collected and any(older.references(item.handle, item.since_ms) for item in garbage)
        else older
        for older in kept.older
    )
    parts.kept_copies = replace(kept, older=tuple(marked))


def record_losses(parts: StateParts, server_id: ServerId, handles: Iterable[ChunkHandle]) -> None:
    """Record the chunks, tails and pinned garbage that only this server has. Call this before unregistering them."""

    def is_last(handle: ChunkHandle) -> bool:
        if (item := parts.chunks.garbage_of(handle)) is not None:
            pins = parts.backups.pins()
            return item.servers == (server_id,) and any(pin.covers(handle, item.since_ms) for pin in pins)
        chunk = parts.tails.of_handle(handle) or parts.chunks.view(handle)
        return chunk is not None and chunk.servers == (server_id,) and handle not in parts.chunks.inline

    if parts.level >= LEVEL_KEPT_COPIES and (lost := list(filter(is_last, handles))):
        parts.kept_copies = parts.kept_copies.losing(lost)


def record_empty_seal(parts: StateParts, handle: ChunkHandle) -> None:
    """Record a pinned tail that was closed without data. It may have been discarded while its servers were down."""
    if parts.level >= LEVEL_KEPT_COPIES and any(pin.covers(handle, parts.clock_ms) for pin in parts.backups.pins()):
        parts.kept_copies = parts.kept_copies.losing([handle])


@leader_command(KeepNewerCopies, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def keep_newer_copies(parts: StateParts, command: KeepNewerCopies) -> m.Done:
    kept = parts.kept_copies
    added = (copy for copy in command.copies if copy.time_ms > kept.accepted_ms)
    examined = merge_examined(kept.examined, command.examined)
    parts.kept_copies = replace(kept, newer=merge_copies(kept.newer, added), examined=examined)
    return m.Done()


@leader_command(AcceptNewerCopies, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def accept_newer_copies(parts: StateParts, command: AcceptNewerCopies) -> m.Done:
    kept = parts.kept_copies
    newer = tuple(copy for copy in kept.newer if copy.time_ms > command.time_ms)
    parts.kept_copies = replace(kept, newer=newer, accepted_ms=max(kept.accepted_ms, command.time_ms))
    return m.Done()
