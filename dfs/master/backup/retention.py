"""Decide which older metadata backups are kept, and what is known about their chunks. Pure.

Older backups pin nothing. Their former pins are kept only to mark a backup when a replica that it references is
deleted. The column FULLY RESTORABLE therefore reflects only garbage collection; `dfs admin backup --verify` asks the
servers.
"""

from collections.abc import Iterable

from dfs.master.state.cluster.backups import Backups, KeptCopies
from dfs.net.messages import BackupFile


def surplus(backups: Iterable[BackupFile], count: int, interval_ms: int) -> list[BackupFile]:
    """Return the backups to delete so that `count` remain. `backups` is oldest first, and the last one is kept.

    A backup that was taken less than `interval_ms` after the previous one goes first, so that a burst of early backups
    does not replace the history. The last backup of an incarnation, which a restore usually began with, is exempt.
    Otherwise the oldest goes.
    """
    kept, dropped = list(backups), []
    while len(kept) > max(1, count):
        followed = (at for at in range(len(kept) - 2, 0, -1) if kept[at].incarnation == kept[at + 1].incarnation)
        early = (at for at in followed if kept[at].taken_ms - kept[at - 1].taken_ms < interval_ms)
        dropped.append(kept.pop(next(early, 0)))
    return dropped


def is_obsolete(backup: BackupFile, table: Backups, kept: KeptCopies, *, is_space_short: bool) -> bool:
    """Return whether a server should delete its copy of a backup. One that is short of space keeps no older backup."""
    if backup in (table.newest, table.staged):
        return False
    if kept.find(backup) is not None:
        return is_space_short
    return backup in kept.discarded or table.is_obsolete(backup)


def chunks_state(backup: BackupFile, table: Backups, kept: KeptCopies, incarnation: int) -> str:
    """Return `KeptBackup.chunks`. Another incarnation may have collected chunks without this state's knowledge."""
    older = kept.find(backup)
    if older is not None and older.is_collected:
        return "collected"
    if backup.incarnation != incarnation:
        return "unknown"
    if backup in (table.newest, table.staged):
        return "pinned"
    return "unknown" if older is None else "complete"
