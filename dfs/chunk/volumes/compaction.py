"""Compaction: give the space of deleted small replicas back, volume by volume.

Crash-safe at every step: records are appended and synced before their old volume goes, and a copy that a crash left
behind is recognised at start (docs/internals/chunk-format.md).
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from dfs.chunk.descriptors import is_there, opened_fd
from dfs.chunk.layout import decode_footer, file_size
from dfs.chunk.volumes.records import HEADER_SIZE, RecordHeader, RecordKind, damage_of
from dfs.chunk.volumes.volumes import Volume, VolumeSet
from dfs.errors import ChunkCorrupt, DfsError, InternalError
from dfs.ids import ChunkHandle
from dfs.log import get_logger

MOVE_SIZE = 1024 * 1024  # bytes moved in one turn: writers wait for no more than that
PERIOD_S = 5.0  # between two looks for garbage

OnDamaged = Callable[[ChunkHandle, str, Callable[[object], bool]], None]

log = get_logger(__name__)


class Compactor:
    """Compacts the volumes of all disks of a store, one at a time."""

    def __init__(self, volume_sets: Sequence[VolumeSet], on_damaged: OnDamaged) -> None:
        """`on_damaged(handle, reason, is_meant)` hears of a replica that is not worth moving: it must leave its volume.
        It asks `is_meant` while nobody can put another one in its place."""
        self._volume_sets = volume_sets
        self._on_damaged = on_damaged

    def run_once(self) -> int:
        """Compact what is worth it now; return the bytes given back."""
        return sum(self._compact_disk(volumes) for volumes in self._volume_sets if not volumes.disk.has_failed)

    def _compact_disk(self, volumes: VolumeSet) -> int:
        freed = 0
        try:
            volumes.restore_ballast()
            while (volume := volumes.worst()) is not None:
                before, live = volume.end, volume.live
                self._compact(volumes, volume)
                freed += before - live
                log.info("volume_compacted", volume=volume.path, freed=before - live, moved=live)
        except (DfsError, OSError) as error:
            if not isinstance(error, DfsError):
                error = volumes.disk.judge(error, f"compacting a volume of {volumes.folder}")
            log.warning("volume_not_compacted", disk=volumes.disk.path, code=error.code, reason=error.message)
        return freed

    def _compact(self, volumes: VolumeSet, volume: Volume) -> None:
        """Move what is needed of a full volume, then remove it."""
        if is_there(volume.path):  # else an earlier removal came as far as that, or somebody removed it
            needed = [header for header in volumes.headers(volume) if volumes.is_needed(volume, header)]
            with opened_fd(volume.path, os.O_RDONLY) as fd:
                needed += _unlisted(volumes, volume, fd, needed)
                # One that is half moved goes before all others, also before those that would make room.
                volumes.disk.check_free(sum(header.size for header in needed if header.kind is RecordKind.REPLICA))
                for group in _groups(needed):
                    self._move(volumes, volume, fd, group)
        elif volumes.disk.is_in_place():
            for header in volumes.held_by(volume):
                self._tell_damaged(volumes, volume, header, f"its volume {volume.path} vanished")
        if not volumes.remove(volume):
            raise InternalError(f"volume {volume.path} still holds what its index does not list; it is kept")

    def _move(self, volumes: VolumeSet, volume: Volume, fd: int, headers: Iterable[RecordHeader]) -> None:
        records: list[tuple[RecordHeader, bytes]] = []
        for header in headers:
            try:
                body = volumes.disk.read(header.handle, partial(os.pread, fd, header.size - HEADER_SIZE, header.start))
                reason = damage_of(body, header)
            except ChunkCorrupt as error:
                reason = error.message
            if reason:
                self._tell_damaged(volumes, volume, header, reason)
            else:
                records.append((header, body))
        volumes.move(volume, records)

    def _tell_damaged(self, volumes: VolumeSet, volume: Volume, header: RecordHeader, reason: str) -> None:
        """Let a replica go, unless it went meanwhile: a good copy may have come elsewhere."""
        self._on_damaged(header.handle, reason, lambda _entry: volumes.is_needed(volume, header))

    def run(self, stop: threading.Event) -> None:
        """Serve as the root of a thread until `stop`."""
        while not stop.wait(PERIOD_S):
            try:
                self.run_once()
            except Exception:  # a thread root: the next turn may go well
                log.exception("compaction_failed")


def _unlisted(volumes: VolumeSet, volume: Volume, fd: int, listed: Sequence[RecordHeader]) -> list[RecordHeader]:
    """Return new headers for the replicas that count and are not `listed`: without an index, damage hides records."""
    known = {header.handle for header in listed if header.kind is RecordKind.REPLICA}
    if volume.replica_count <= len(known):
        return []
    found: list[RecordHeader] = []
    moment_ms = os.fstat(fd).st_mtime_ns // 1_000_000
    for header in volumes.held_by(volume):
        if header.handle not in known:
            size, crc = file_size(header.length) - header.length, 0
            with contextlib.suppress(ChunkCorrupt):  # it is judged together with its data
                end = volumes.disk.read(header.handle, partial(os.pread, fd, size, header.start + header.length))
                crc = decode_footer(end, header.length, header.handle).crc
            found.append(header._replace(crc=crc, moment_ms=moment_ms))
    return found


def _groups(headers: Iterable[RecordHeader]) -> Iterator[list[RecordHeader]]:
    """Yield the headers in groups of about MOVE_SIZE bytes of records."""
    group: list[RecordHeader] = []
    size = 0
    for header in headers:
        group.append(header)
        size += header.size
        if size >= MOVE_SIZE:
            yield group
            group, size = [], 0
    if group:
        yield group
