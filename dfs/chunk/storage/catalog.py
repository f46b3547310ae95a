"""The in-memory index of a store's replicas. Its lock also orders their reports, and is never held during I/O."""

import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.replicas import Replica, ReplicaChanges
from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.errors import ChunkExists, ChunkNotFound, DiskFailed
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import Clock

Entry = tuple[Replica, Disk]


class ReplicaCatalog:
    """Knows which disk holds each replica, and which operation is in progress on it. Thread-safe.

    Other code may read `index` and `stranded` without the lock, but never changes them.
    """

    def __init__(self, server_id: ServerId, volumes: Mapping[Disk, VolumeSet], clock: Clock) -> None:
        self.server_id, self.volumes, self.clock = server_id, volumes, clock
        self.changes = ReplicaChanges()
        self._lock = threading.Lock()
        self.index: dict[ChunkHandle, Entry] = {}
        self._busy: dict[ChunkHandle, Disk] = {}  # being written
        self._removing: set[ChunkHandle] = set()  # being removed, or moved to another disk
        self._deleting: set[ChunkHandle] = set()  # the part of `_removing` that the leader has ordered
        self.stranded: set[ChunkHandle] = set()  # damaged, but still indexed because the quarantine had no space
        for disk in volumes:
            disk.damaged.on_change = self.report_damage

    def entry(self, handle: ChunkHandle) -> Entry:
        with self._lock:
            entry = self.index.get(handle)
        if entry is None:
            raise ChunkNotFound(f"chunk server {id_text(self.server_id)} has no replica of chunk {id_text(handle)}")
        return entry

    def replica(self, handle: ChunkHandle) -> Replica | None:
        with self._lock:
            entry = self.index.get(handle)
        return entry[0] if entry and handle not in self.stranded else None

    def handles(self) -> list[ChunkHandle]:
        with self._lock:
            held = list(self.index.keys() - self.stranded if self.stranded else self.index)
        held.sort()
        return held

    def entries_on(self, disk: Disk) -> list[Entry]:
        with self._lock:
            entries = list(self.index.values())
        return [entry for entry in entries if entry[1] is disk]

    def device_of(self, handle: ChunkHandle) -> int | None:
        disk = self._busy.get(handle) if (entry := self.index.get(handle)) is None else entry[1]
        return None if disk is None else disk.device

    def damaged_files(self, handle: ChunkHandle) -> list[Path]:
        return [path for disk in self.volumes if not disk.has_failed for path in disk.damaged.paths(handle)]

    def is_damaged(self, handle: ChunkHandle) -> bool:
        return handle in self.stranded or bool(self.damaged_files(handle))

    def report_damage(self, handle: ChunkHandle) -> None:
        self.changes.damage.update(handle, self.is_damaged)

    def check_kept(self, handle: ChunkHandle) -> None:
        """Raise `ChunkNotFound` if a replica is gone or is being deleted."""
        with self._lock:
            if handle in self._deleting or handle not in self.index:
                raise ChunkNotFound(f"replica {id_text(handle)} is being deleted")

    def add_found(self, replica: Replica, disk: Disk) -> bool:
        """Add a replica found at startup to the index. Return False if its chunk is already indexed."""
        with self._lock:
            if disk.has_failed:  # the disk failed after it was scanned
                return True
            if replica.handle in self.index:
                return False
            self.index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            return True

    def begin_writing(self, handle: ChunkHandle, disk: Disk) -> None:
        with self._lock:
            if handle in self.index or handle in self._busy or handle in self._removing:
                raise ChunkExists(f"chunk {id_text(handle)} already exists on this server; retry with a new handle")
            self._busy[handle] = disk
            if not disk.writers:
                disk.advanced_s = self.clock.monotonic()
            disk.writers += 1

    def begin_copy(self, target: Disk) -> None:
        with self._lock:
            target.writers += 1

    def finish_writing(self, handle: ChunkHandle, disk: Disk) -> None:
        """Record that a replica write has been committed or discarded, releasing its chunk handle and disk."""
        with self._lock:
            self._busy.pop(handle, None)
            disk.writers, disk.advanced_s = disk.writers - 1, self.clock.monotonic()

    def add(self, replica: Replica, disk: Disk) -> None:
        """Add a durable replica to the index; raise `DiskFailed` if its disk has failed in the meantime."""
        with self._lock:
            if disk.has_failed:
                raise DiskFailed(f"disk {disk.path} failed while chunk {id_text(replica.handle)} was being published")
            original = self.index.get(replica.handle)
            self.index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            if original is None:
                self.changes.published(replica)  # under the lock, so that an immediate removal is reported after this
            else:  # a move between disks, which the leader need not know about
                original[1].chunk_count -= 1

    def begin_move(self, handles: Iterable[ChunkHandle], source: Disk) -> list[Entry]:
        """Mark the idle, intact replicas on `source` as being moved, and return them. `end_removal` must follow."""
        with self._lock:
            idle = (self.index.get(it) for it in handles if it not in self._removing and it not in self.stranded)
            entries = [entry for entry in idle if entry is not None and entry[1] is source]
            self._removing.update(replica.handle for replica, _ in entries)
        return entries

    def arrived(self, replicas: Iterable[Replica], target: Disk) -> list[Replica]:
        with self._lock:
            return [it for it in replicas if (entry := self.index.get(it.handle)) is not None and entry[1] is target]

    def begin_deletion(self, handle: ChunkHandle) -> tuple[Entry, VolumeSet | None] | None:
        """Mark a replica as being deleted and return where it is, or return None if there is nothing to delete."""
        with self._lock:
            entry = self.index.get(handle)
            if handle in self._removing:
                return None
            if entry is None:
                if handle not in self._busy:  # otherwise it is being written, and is reported when published
                    self.changes.removed(handle)
                return None
            self._removing.add(handle)
            self._deleting.add(handle)
            volumes = self._volumes_of(handle, entry[1])
            if volumes is None:
                self._drop_entry(handle)
            return entry, volumes

    def drop_all(self, handles: Iterable[ChunkHandle]) -> None:
        with self._lock:
            for handle in handles:
                self._drop_entry(handle)

    def end_removal(self, handles: Collection[ChunkHandle]) -> None:
        with self._lock:
            self._removing.difference_update(handles)
            self._deleting.difference_update(handles)

    def begin_quarantine(
        self, handle: ChunkHandle, is_same_replica: Callable[[Entry], bool]
    ) -> tuple[Disk, VolumeSet | None] | None:
        """Report a replica as damaged and return where it is, or return None if it is gone or being removed."""
        with self._lock:
            entry = self.index.get(handle)
            if entry is None or handle in self._removing or not is_same_replica(entry):
                return None
            self._removing.add(handle)
            disk = entry[1]
            volumes = self._volumes_of(handle, disk)
            if handle not in self.stranded:
                self.stranded.add(handle)
                disk.chunk_count -= 1
                self.changes.found_corrupt(handle)
                self.changes.removed(handle)
            self.report_damage(handle)
            return disk, volumes

    def end_quarantine(self, handle: ChunkHandle, *, is_moved: bool) -> None:
        with self._lock:
            if is_moved:
                self._drop_entry(handle)
            self._removing.discard(handle)

    def drop_vanished(self, handle: ChunkHandle, entry: Entry) -> bool:
        with self._lock:
            if self.index.get(handle) is not entry or handle in self._removing:
                return False
            self.changes.found_corrupt(handle)
            self._drop_entry(handle)
            self.volumes[entry[1]].forget(handle)
            return True

    def drop_disk(self, disk: Disk) -> list[ChunkHandle]:
        """Report all replicas of a failed disk as removed, and return their handles."""
        with self._lock:
            lost = [handle for handle, (_, home) in self.index.items() if home is disk]
            for handle in lost:
                self._drop_entry(handle)
            disk.chunk_count = 0
        for handle in disk.damaged.handles():
            self.report_damage(handle)
        return lost

    def _drop_entry(self, handle: ChunkHandle) -> None:
        """Remove a replica from the index and report it as removed."""
        assert self._lock.locked()
        entry = self.index.pop(handle, None)
        if entry is not None:
            if handle in self.stranded:  # its removal was reported when it was found corrupt
                self.stranded.remove(handle)
                self.report_damage(handle)
            else:
                entry[1].chunk_count -= 1
                self.changes.removed(handle)

    def _volumes_of(self, handle: ChunkHandle, disk: Disk) -> VolumeSet | None:
        """Return the set of volume files that holds a small replica, or None if the replica has its own file."""
        volumes = self.volumes[disk]
        return volumes if volumes.holds(handle) else None
