"""The on-disk chunk store, across several disks: one file per large replica, and shared files for small ones.

The shared, append-only files are called volumes. The store's lock protects only the in-memory index and is never held
during I/O. A damaged replica leaves the index for the disk's quarantine, from where its good blocks are still served.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from dfs.chunk.storage.descriptors import FD_CACHE_MAX, DescriptorCache, OpenReplica, path_exists
from dfs.chunk.storage.disk import Disk, measure_space, read_open_footer
from dfs.chunk.storage.disk_choice import DiskChoice
from dfs.chunk.storage.identity import IDENTITY_FILE, claim
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, Footer
from dfs.chunk.storage.progress import DUPLICATES_SHARE, RECORDS_SHARE, LoadProgress, StoreProgress
from dfs.chunk.storage.replicas import (
    Pace,
    Replica,
    ReplicaChanges,
    ReplicaWriter,
    Space,
    SpaceProbe,
    checksums_of,
    read_bytes,
)
from dfs.chunk.storage.scan import scan_files
from dfs.chunk.storage.scrubber import find_corruption
from dfs.chunk.storage.volumes.compaction import Compactor
from dfs.chunk.storage.volumes.volumes import VOLUME_SIZE, OpenRecord, VolumeSet
from dfs.chunk.storage.writer import FileReplicaWriter, adopt_file
from dfs.errors import ChunkCorrupt, ChunkExists, ChunkNotFound, DfsError, DiskFailed, DiskFull
from dfs.net.parts import DiskReport
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, id_text
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger
from dfs.runtime.metrics import Histogram

MOVE_PIECE_SIZE = 16 * BLOCK_SIZE  # bytes read at a time when a replica moves to another disk
DELETION_WAIT_S = 1.0  # for more deletions to share an fsync; the checks that allowed the first must stay recent

Entry = tuple[Replica, Disk]

log = get_logger(__name__)


class FileStore:
    """The disk-backed implementation of dfs.chunk.storage.replicas.ChunkStore."""

    def __init__(
        self,
        data_dirs: Sequence[Path],
        cluster: str,
        *,
        disk_reserve: int,
        fsync: bool = True,
        disk_sleep: bool = False,
        probe: SpaceProbe = measure_space,
        clock: Clock = SYSTEM_CLOCK,
        fd_cache_max: int = FD_CACHE_MAX,
        volume_chunk_max: int = VOLUME_CHUNK_MAX,
        volume_size: int = VOLUME_SIZE,
        progress: StoreProgress | None = None,
    ) -> None:
        """Lock the data directories and scan them in parallel. Raise `ConfigError`, or `DiskFailed` if none is usable.

        Raise `VersionMismatch` if a newer version of dfs has written to any of them. The server does not start with the
        remaining disks: the masters would immediately re-replicate the missing chunks, whereas they wait for a server
        that is down.

        Chunks of up to `volume_chunk_max` bytes are packed into shared files (volumes) of about `volume_size` bytes; 0
        disables this.
        """
        self.server_id, claimed = claim(data_dirs, cluster)
        self.changes = ReplicaChanges()
        self.fsync = fsync
        self.syncs = Histogram()  # latency of making a finished replica durable
        self.clock = clock
        self._lock = threading.Lock()
        self._index: dict[ChunkHandle, Entry] = {}
        self._busy: dict[ChunkHandle, Disk] = {}  # being written
        self._removing: set[ChunkHandle] = set()  # being removed, or moved to another disk
        self._deleting: set[ChunkHandle] = set()  # the part of `_removing` that the leader has ordered
        self._stranded: set[ChunkHandle] = set()  # damaged, but still indexed because the quarantine had no space
        self._choice: DiskChoice[Disk] = DiskChoice()
        self._choice_lock = threading.Lock()
        self._open: DescriptorCache[OpenReplica] = DescriptorCache(fd_cache_max)
        self.data_disks = tuple(  # including the failed ones
            Disk(found, reserve=disk_reserve, probe=probe, clock=clock, on_failed=self._drop_disk, may_sleep=disk_sleep)
            for found in claimed
        )
        for disk in self.data_disks:
            disk.damaged.on_change = self._report_damage
        self.volume_chunk_max = volume_chunk_max
        self._volumes = {disk: VolumeSet(disk, fsync=fsync, volume_size=volume_size) for disk in self.data_disks}
        self.compactor = Compactor(tuple(self._volumes.values()), self.quarantine)
        for found in claimed:
            if found.failure:
                log.error("disk_failed", disk=found.path, reason=found.failure)
        try:
            self._load(progress or StoreProgress())
        except BaseException:
            self.close()
            raise

    def _load(self, progress: StoreProgress) -> None:
        working = [disk for disk in self.data_disks if not disk.has_failed]
        parts = progress.begin(len(working))
        with ThreadPoolExecutor(max(1, len(working)), thread_name_prefix="scan") as pool:
            files = list(pool.map(self._load_files, working, parts))
            records = list(pool.map(self._load_volumes, working, parts))  # a file takes precedence over a record
        for disk, part, *duplicates in zip(working, parts, files, records, strict=True):
            self._remove_duplicates(disk, part, *duplicates)
        if all(disk.has_failed for disk in self.data_disks):
            reasons = "; ".join(disk.report().reason for disk in self.data_disks)
            raise DiskFailed(f"no data directory is usable: {reasons}")
        for disk in working:
            self.save_index(disk)
            disk.record_use()  # its first probes follow
        log.info("store_opened", server=self.server_id, replicas=len(self._index), disks=len(working))

    def _load_files(self, disk: Disk, progress: LoadProgress) -> list[Replica]:
        """Index the replicas in a disk's `chunks/`, and return those whose chunk was already indexed."""
        disk.prepare()
        found = () if disk.has_failed else scan_files(disk, progress)
        return [replica for replica in found if not self._add_to_index(replica, disk)]

    def _load_volumes(self, disk: Disk, progress: LoadProgress) -> list[Replica]:
        """Index the small replicas in a disk's volume files, and return those whose chunk was already indexed."""
        found = [] if disk.has_failed else self._volumes[disk].load(progress)
        return [replica for replica in progress.track(found, RECORDS_SHARE) if not self._add_to_index(replica, disk)]

    def _remove_duplicates(
        self, disk: Disk, progress: LoadProgress, files: Sequence[Replica], records: Sequence[Replica]
    ) -> None:
        """Remove a disk's replicas of chunks that the startup scan had already found elsewhere on this server.

        Either replica may be the only intact one. A small replica is verified before its duplicate is deleted. That
        would take too long for large ones, so their duplicates wait in the quarantine until the leader orders their
        deletion. If the disk of the indexed replica has failed, the duplicate is indexed instead.
        """
        volumes, count = self._volumes[disk], 0
        for replica in progress.track(files, DUPLICATES_SHARE):
            if not self._add_to_index(replica, disk):
                disk.quarantine(disk.chunk_path(replica.handle), "another disk of this server has the same chunk")
                count += 1
        spare: list[ChunkHandle] = []
        for replica in progress.track(records, DUPLICATES_SHARE):
            with contextlib.suppress(DfsError):
                self.verify(replica.handle)
            if self._add_to_index(replica, disk):
                continue
            kept = self.replica(replica.handle)
            is_same = kept is not None and (kept.length, kept.crc) == (replica.length, replica.crc)
            # The disk of another server can hold a tail that was sealed at another length.
            if is_same or volumes.copy_to_quarantine(replica.handle, "another disk has a different replica"):
                spare.append(replica.handle)
        try:
            volumes.delete_all(spare, self.clock.wall_ms())  # batched: a returning disk may have a million duplicates
        except DfsError:  # the next startup finds them again
            for handle in spare:
                volumes.forget(handle)
        if count := count + len(spare):
            reason = "duplicates of other replicas on this server"
            log.info("spare_replicas_removed", disk=disk.path, count=count, reason=reason)

    def _add_to_index(self, replica: Replica, disk: Disk) -> bool:
        """Add a replica found at startup to the index. Return False if its chunk is already indexed."""
        with self._lock:
            if disk.has_failed:  # the disk failed after it was scanned
                return True
            if replica.handle in self._index:
                return False
            self._index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            return True

    def open(self, handle: ChunkHandle) -> OpenReplica | OpenRecord:
        if (kept := self._open.get(handle)) is not None:
            if (entry := self._index.get(handle)) is not None:
                entry[1].record_use()
            return kept
        try:
            return self._open_indexed(handle)
        except ChunkNotFound:
            if not (paths := self.damaged_files(handle)):
                raise
        return self._open_damaged(handle, paths)

    def _open_damaged(self, handle: ChunkHandle, paths: Sequence[Path]) -> OpenReplica:
        """Open the first quarantined file that has a valid checksum list; raise `ChunkCorrupt` if there is none."""
        reason = ""
        for path in paths:
            try:
                opened = self._open.put(handle, self._read_footer(path, handle), lambda: False)
            except (ChunkCorrupt, OSError) as error:
                reason = str(error)
                continue
            opened.is_shared = True  # local clients must not keep its descriptor beyond the repair
            return opened
        raise self.corruption_error(handle, f"the replica of chunk {id_text(handle)} is damaged: {reason}")

    def _open_indexed(self, handle: ChunkHandle) -> OpenReplica | OpenRecord:
        while True:
            entry = self._entry(handle)
            try:
                return self._open_entry(entry)
            except ChunkNotFound:
                if self._index.get(handle, entry) is entry:  # otherwise it has just moved to another disk
                    raise

    def _open_entry(self, entry: Entry) -> OpenReplica | OpenRecord:
        replica, disk = entry
        handle, volumes = replica.handle, self._volumes[disk]
        is_record = volumes.holds(handle)
        path = volumes.directory if is_record else disk.chunk_path(handle)
        opened: OpenReplica | OpenRecord
        try:
            opened = disk.read(handle, lambda: volumes.open(handle) if is_record else self._open_file(path, entry))
        except FileNotFoundError:
            if not self._forget_vanished(handle, entry, path):
                raise ChunkNotFound(f"the replica of chunk {id_text(handle)} is being removed") from None
            disk.has_lost_file = True
            disk.check_mounted()
            raise ChunkNotFound(
                f"the file of replica {id_text(handle)} vanished from {disk.path}", vanished=id_text(handle)
            ) from None
        except ChunkCorrupt as error:
            self.quarantine(handle, error.message, lambda found: found is entry)
            raise self.corruption_error(handle, error.message) from None
        except OSError as error:
            raise disk.handle_error(error, f"reading {path}") from None
        if (opened.footer.length, opened.footer.crc) != (replica.length, replica.crc):
            opened.__exit__()
            reason = f"the file of replica {id_text(handle)} was replaced by a different file"
            self.quarantine(handle, reason, lambda found: found is entry)
            raise self.corruption_error(handle, reason)
        return opened

    def _open_file(self, path: Path, entry: Entry) -> OpenReplica:
        """Open and cache the file of a large replica; raise `ChunkCorrupt`, `VersionMismatch` or `OSError`."""
        handle = entry[0].handle
        return self._open.put(handle, self._read_footer(path, handle), lambda: self._index.get(handle) is entry)

    def _read_footer(self, path: Path, handle: ChunkHandle) -> OpenReplica:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            footer = read_open_footer(fd, handle)[0]
        except BaseException:
            os.close(fd)
            raise
        return OpenReplica(self._open, fd, footer)

    def _entry(self, handle: ChunkHandle) -> Entry:
        with self._lock:
            entry = self._index.get(handle)
        if entry is None:
            raise ChunkNotFound(f"chunk server {id_text(self.server_id)} has no replica of chunk {id_text(handle)}")
        return entry

    def corruption_error(self, handle: ChunkHandle, text: str) -> ChunkCorrupt:
        return ChunkCorrupt(text, handle=id_text(handle), server=id_text(self.server_id))

    def replica(self, handle: ChunkHandle) -> Replica | None:
        with self._lock:
            entry = self._index.get(handle)
        return entry[0] if entry and handle not in self._stranded else None

    def damaged_files(self, handle: ChunkHandle) -> list[Path]:
        return [path for disk in self.data_disks if not disk.has_failed for path in disk.damaged.paths(handle)]

    def _is_damaged(self, handle: ChunkHandle) -> bool:
        return handle in self._stranded or bool(self.damaged_files(handle))

    def _report_damage(self, handle: ChunkHandle) -> None:
        self.changes.damage.update(handle, self._is_damaged)

    def handles(self) -> list[ChunkHandle]:
        with self._lock:
            held = list(self._index.keys() - self._stranded if self._stranded else self._index)
        held.sort()
        return held

    def create(self, handle: ChunkHandle, *, uses_reserve: bool = False) -> FileReplicaWriter:
        with self._choice_lock:  # so that the next choice counts this writer
            disk = self._choose_disk(uses_reserve=uses_reserve)
            if handle in self._stranded:
                self.quarantine(handle, "it was found corrupt while the disk was full")
            self._begin_writing(handle, disk)
        writer = FileReplicaWriter(self, disk, self._volumes[disk], handle)
        writer.uses_reserve = uses_reserve
        if not self.volume_chunk_max:
            writer.begin_file()
        return writer

    def publish(self, writers: Sequence[ReplicaWriter]) -> None:
        kept: dict[VolumeSet, list[FileReplicaWriter]] = defaultdict(list)
        for writer in writers:
            if isinstance(writer, FileReplicaWriter) and (volumes := writer.volumes) is not None:
                kept[volumes].append(writer)
            else:
                writer.publish()
        for volumes, found in kept.items():
            records = [writer.record() for writer in found]
            begun_s = time.perf_counter()
            volumes.append(records)
            self.syncs.observe(time.perf_counter() - begun_s)
            for writer, (replica, _, _) in zip(found, records, strict=True):
                writer.end(replica)

    def _begin_writing(self, handle: ChunkHandle, disk: Disk) -> None:
        with self._lock:
            if handle in self._index or handle in self._busy or handle in self._removing:
                raise ChunkExists(f"chunk {id_text(handle)} already exists on this server; retry with a new handle")
            self._busy[handle] = disk
            if not disk.writers:
                disk.advanced_s = self.clock.monotonic()
            disk.writers += 1

    def adopt(self, path: Path, footer: Footer, *, is_full: bool = False) -> bool:
        homes = [disk for disk in self.data_disks if path.parent.parent == disk.path]
        if not homes or (footer.length <= self.volume_chunk_max and not is_full):
            return False
        handle, disk = footer.handle, homes[0]
        self._begin_writing(handle, disk)
        try:
            adopt_file(disk, path, footer, fsync=self.fsync)
            with contextlib.suppress(OSError):
                disk.index.add(handle, disk.chunk_path(handle).lstat(), footer.crc)
            self.add(Replica(handle, footer.length, footer.crc, self.clock.wall_ms()), disk)
        except FileNotFoundError:
            disk.check_mounted()
            raise ChunkNotFound(f"{path} vanished before it was published as chunk {id_text(handle)}") from None
        except OSError as error:
            raise disk.handle_error(error, f"publishing chunk {id_text(handle)}") from None
        finally:
            self.finish_writing(handle, disk)
        return True

    def _choose_disk(self, *, uses_reserve: bool = False) -> Disk:
        """Return the disk for a new replica; raise `DiskFull` or `DiskFailed`."""
        # A failed disk reports no space.
        disks = [disk for disk in self.data_disks if disk.drain is None]
        free = {disk: disk.space(uses_reserve=uses_reserve).free for disk in disks}
        flowing = {disk: size for disk, size in free.items() if size >= CHUNK_SIZE_MAX and not disk.is_stalled}
        best = self._choice.choose(flowing or free, {disk: disk.writers for disk in disks})
        if best is not None:
            return best
        reasons = "; ".join(f"{report.path}: {report.reason}" for report in self.disks())
        if all(disk.has_failed for disk in self.data_disks):
            raise DiskFailed(f"all disks of this chunk server have failed ({reasons}); retry on another server")
        raise DiskFull(f"no disk of this chunk server has free space ({reasons}); retry on another server")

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
            original = self._index.get(replica.handle)
            self._index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            if original is None:
                self.changes.published(replica)  # under the lock, so that an immediate removal is reported after this
            else:  # a move between disks, which the leader need not know about
                original[1].chunk_count -= 1

    def replicas_on(self, disk: Disk) -> list[Replica]:
        """Return the replicas on a disk, including damaged ones that could not be quarantined."""
        return [replica for replica, _ in self._entries_on(disk)]

    def _entries_on(self, disk: Disk) -> list[Entry]:
        with self._lock:
            entries = list(self._index.values())
        return [entry for entry in entries if entry[1] is disk]

    def has_unsaved_damage(self, disk: Disk) -> bool:
        """Return whether startup found a damaged record on the disk, and could not copy it to the quarantine."""
        return self._volumes[disk].has_pinned

    def move(self, handles: Sequence[ChunkHandle], source: Disk, target: Disk) -> list[Replica]:
        """Move replicas to another disk, and return those that moved. Raise like `publish`.

        They stay readable. A deletion is ignored meanwhile, and the leader repeats it. A corrupt replica is
        quarantined instead of being moved.
        """
        for handle in self._stranded.intersection(handles):
            self.quarantine(handle, "it was found corrupt while the disk was full")
        with self._lock:
            idle = (self._index.get(it) for it in handles if it not in self._removing and it not in self._stranded)
            entries = [entry for entry in idle if entry is not None and entry[1] is source]
            self._removing.update(replica.handle for replica, _ in entries)
        writers: list[FileReplicaWriter] = []
        suspects: list[ChunkHandle] = []
        try:
            for entry in entries:
                try:
                    writers.append(self._copy_to(target, entry))
                except (ChunkCorrupt, ChunkNotFound, DiskFailed):
                    suspects.append(entry[0].handle)
            self.publish(writers)
        finally:
            for writer in writers:
                writer.discard()
            try:
                moved = self._remove_originals([replica for replica, _ in entries], source, target)
            finally:
                with self._lock:
                    self._removing.difference_update(replica.handle for replica, _ in entries)
            for handle in suspects:
                with contextlib.suppress(ChunkNotFound):
                    self.verify(handle)
        return moved

    def _copy_to(self, target: Disk, entry: Entry) -> FileReplicaWriter:
        """Return a writer on `target` that holds a verified copy of a replica and is ready to be published."""
        replica = entry[0]
        with self._lock:
            target.writers += 1
        writer = FileReplicaWriter(self, target, self._volumes[target], replica.handle)
        try:
            with self._open_entry(entry) as opened:
                for start in range(0, replica.length, MOVE_PIECE_SIZE):
                    size = min(MOVE_PIECE_SIZE, replica.length - start)
                    writer.write(memoryview(read_bytes(opened, start, size)), checksums_of(opened.footer, start, size))
            writer.check(replica.length, replica.crc)
        except BaseException:
            writer.discard()
            raise
        return writer

    def _remove_originals(self, replicas: Sequence[Replica], source: Disk, target: Disk) -> list[Replica]:
        """Delete from `source` the replicas that the index now has on `target`, and return them."""
        target.check_mounted()  # a failed target leaves the index, and the originals return at the next startup
        with self._lock:
            moved = [it for it in replicas if (entry := self._index.get(it.handle)) is not None and entry[1] is target]
        volumes = self._volumes[source]
        records = [replica.handle for replica in moved if volumes.holds(replica.handle)]
        try:
            for replica in moved:
                self._open.evict(replica.handle)
                if not volumes.holds(replica.handle):
                    source.chunk_path(replica.handle).unlink(missing_ok=True)
            if records:
                volumes.delete_all(records, self.clock.wall_ms())
        except (DfsError, OSError) as error:  # the next startup finds the duplicates
            if not isinstance(error, DfsError):
                source.handle_error(error, "removing a moved replica")
            for handle in records:
                volumes.forget(handle)
        return moved

    def delete_damaged(self, handle: ChunkHandle, *, is_replaced: bool) -> None:
        if is_replaced and not self.verify(handle):
            return
        if handle in self._stranded:
            self._delete(handle)
        for disk in self.data_disks:
            try:
                if disk.damaged.paths(handle) and disk.is_usable():
                    disk.record_use()
                    disk.damaged.remove(handle)
                    log.info("damaged_replica_deleted", handle=handle, disk=disk.path)
            except OSError as error:
                raise disk.handle_error(error, f"removing the damaged replica {id_text(handle)}") from None
        self._report_damage(handle)

    def delete(self, handle: ChunkHandle) -> bool:
        return not self._refuses_deletion(handle) and self._delete(handle)

    def delete_all(
        self,
        handles: Iterable[ChunkHandle],
        is_ordered: Callable[[ChunkHandle], bool],
        on_error: Callable[[ChunkHandle, DfsError], None],
    ) -> int:
        """Delete replicas like `delete`, with one fsync per disk for the small ones. Return how many were deleted.

        Each deletion begins before the next handle is taken from `handles`, and none is taken after DELETION_WAIT_S.
        While a small replica waits for its tombstone, `verify` fails for it, so that no other server relies on it. It
        is kept if `is_ordered` is false by then.
        """
        count, records = 0, defaultdict[VolumeSet, list[ChunkHandle]](list)
        end_s = self.clock.monotonic() + DELETION_WAIT_S
        try:
            for handle in handles:
                if not self._refuses_deletion(handle) and (begun := self._begin_deletion(handle)) is not None:
                    entry, volumes = begun
                    if volumes is None:
                        count += _attempt(partial(self._delete_file, entry), [handle], on_error)
                    else:
                        records[volumes].append(handle)
                if self.clock.monotonic() >= end_s:
                    break
        finally:
            for volumes, waiting in records.items():
                cancelled = {handle for handle in waiting if not is_ordered(handle)}
                self._end_deletions(cancelled)
                ordered = [handle for handle in waiting if handle not in cancelled]
                count += _attempt(partial(self._delete_records, volumes, ordered), ordered, on_error)
        return count

    def _refuses_deletion(self, handle: ChunkHandle) -> bool:
        """Return whether a replica is damaged, so that only `delete_damaged` removes it. It is reported as removed."""
        if is_stranded := handle in self._stranded:
            self.changes.removed(handle)
        return is_stranded

    def _delete(self, handle: ChunkHandle) -> bool:
        if (begun := self._begin_deletion(handle)) is None:
            return False
        entry, volumes = begun
        if volumes is None:
            self._delete_file(entry)
        else:
            self._delete_records(volumes, [handle])
        return True

    def _begin_deletion(self, handle: ChunkHandle) -> tuple[Entry, VolumeSet | None] | None:
        """Mark a replica as being deleted and return where it is, or return None if there is nothing to delete."""
        with self._lock:
            entry = self._index.get(handle)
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

    def _delete_file(self, entry: Entry) -> None:
        try:
            self._remove_file(*entry)
        finally:
            self._end_deletions([entry[0].handle])

    def _delete_records(self, volumes: VolumeSet, handles: Sequence[ChunkHandle]) -> None:
        try:
            volumes.delete_all(handles, self.clock.wall_ms())
            with self._lock:
                for handle in handles:
                    self._drop_entry(handle)  # only after the tombstone is durable
        finally:
            self._end_deletions(handles)

    def _end_deletions(self, handles: Collection[ChunkHandle]) -> None:
        with self._lock:
            self._removing.difference_update(handles)
            self._deleting.difference_update(handles)

    def _remove_file(self, replica: Replica, disk: Disk) -> None:
        self._open.evict(replica.handle)
        path = disk.chunk_path(replica.handle)
        disk.record_use()
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            failure = disk.handle_error(error, f"removing {path}")
            if not disk.has_failed:  # unlink can fail with ENOSPC; the replica remains and must be reported
                self.add(replica, disk)
                raise failure from None

    def quarantine(
        self, handle: ChunkHandle, reason: str, is_same_replica: Callable[[Entry], bool] = lambda _: True
    ) -> None:
        """Move a replica to the quarantine and report it as damaged. If it cannot be moved, it stays where it is.

        `is_same_replica` checks that the current index entry is the corrupt replica, not an intact replacement.
        """
        with self._lock:
            entry = self._index.get(handle)
            if entry is None or handle in self._removing or not is_same_replica(entry):
                return
            self._removing.add(handle)
            disk = entry[1]
            volumes = self._volumes_of(handle, disk)
            if handle not in self._stranded:
                self._stranded.add(handle)
                disk.chunk_count -= 1
                self.changes.found_corrupt(handle)
                self.changes.removed(handle)
            self._report_damage(handle)
        is_moved = False
        try:
            if volumes is None:
                is_moved = disk.quarantine(disk.chunk_path(handle), reason)
            elif is_moved := volumes.copy_to_quarantine(handle, reason):
                volumes.delete(handle, self.clock.wall_ms())
        except DfsError:  # at worst it is found corrupt again after a restart
            self._volumes[disk].forget(handle)
        finally:
            with self._lock:
                if is_moved:
                    self._drop_entry(handle)
                self._removing.discard(handle)
            self._open.evict(handle)

    def _volumes_of(self, handle: ChunkHandle, disk: Disk) -> VolumeSet | None:
        """Return the set of volume files that holds a small replica, or None if the replica has its own file."""
        volumes = self._volumes[disk]
        return volumes if volumes.holds(handle) else None

    def forget_missing(self, disk: Disk) -> None:
        """List a disk's directories, and report every replica whose file or volume has vanished."""
        volumes = self._volumes[disk]
        unlisted = {entry[0].handle: entry for entry in self._entries_on(disk) if not volumes.holds(entry[0].handle)}

        def forget_record(handle: ChunkHandle) -> None:
            if (entry := self._index.get(handle)) is not None and entry[1] is disk:
                self._forget_vanished(handle, entry, volumes.directory)

        try:
            for handle in disk.list_files() if disk.is_usable() else ():
                unlisted.pop(handle, None)
            # The repair needs the directories. Without its identity file, the disk must fail at the next write instead.
            if disk.is_usable() and path_exists(disk.path / IDENTITY_FILE):
                disk.make_directories()
                volumes.make_directory()
            for handle, entry in unlisted.items():
                path = disk.chunk_path(handle)
                # The mount is checked last: the files of an unmounted disk are unreachable, not absent.
                if not (disk.has_failed or path_exists(path)) and disk.is_usable():
                    self._forget_vanished(handle, entry, path)
            if not disk.has_failed:
                volumes.forget_missing(forget_record)
        except OSError as error:
            log.warning("disk_not_listed", disk=disk.path, reason=disk.handle_error(error, "listing replicas").message)

    def _forget_vanished(self, handle: ChunkHandle, entry: Entry, path: Path) -> bool:
        """Drop a replica whose file is missing, and report it as corrupt. Return False if this server removed it."""
        with self._lock:
            if self._index.get(handle) is not entry or handle in self._removing:
                return False
            self.changes.found_corrupt(handle)
            self._drop_entry(handle)
            self._volumes[entry[1]].forget(handle)
        self._open.evict(handle)
        log.error("replica_vanished", path=path, handle=handle)
        return True

    def _drop_entry(self, handle: ChunkHandle) -> None:
        """Remove a replica from the index and report it as removed. The caller holds the lock."""
        entry = self._index.pop(handle, None)
        if entry is not None:
            if handle in self._stranded:  # its removal was reported when it was found corrupt
                self._stranded.remove(handle)
                self._report_damage(handle)
            else:
                entry[1].chunk_count -= 1
                self.changes.removed(handle)

    def _drop_disk(self, disk: Disk) -> None:
        """Report all replicas of a failed disk as removed."""
        with self._lock:
            lost = [handle for handle, (_, home) in self._index.items() if home is disk]
            for handle in lost:
                self._drop_entry(handle)
            disk.chunk_count = 0
        for handle in disk.damaged.handles():
            self._report_damage(handle)
        for handle in lost:
            self._open.evict(handle)

    def verify(self, handle: ChunkHandle, pace: Pace | None = None) -> bool:
        if self.replica(handle) is None and self._is_damaged(handle):
            return False
        _, disk = entry = self._entry(handle)
        self._open.evict(handle)  # a cached descriptor would hide a deleted file
        self._volumes[disk].reopen(handle)
        try:
            with self._open_indexed(handle) as opened:
                reason = disk.read(handle, lambda: find_corruption(opened, pace))
        except ChunkCorrupt as error:
            reason = error.message
        except OSError as error:
            raise disk.handle_error(error, f"verifying replica {id_text(handle)}") from None
        if reason:
            self.quarantine(handle, reason, lambda found: found is entry)
            return False
        with self._lock:  # an open file outlives its deletion, but another server must not rely on it
            if handle in self._deleting or handle not in self._index:
                raise ChunkNotFound(f"replica {id_text(handle)} is being deleted")
        return True

    def device_of(self, handle: ChunkHandle) -> int | None:
        disk = self._busy.get(handle) if (entry := self._index.get(handle)) is None else entry[1]
        return None if disk is None else disk.device

    def working_devices(self) -> set[int]:
        return {disk.device for disk in self.data_disks if not disk.has_failed and disk.drain is None}

    def usable_directories(self) -> list[Path]:
        """Return the data directories of the disks that are usable now."""
        return [disk.path for disk in self.data_disks if disk.is_usable()]

    def awake_directories(self) -> list[Path]:
        """Return the usable data directories, except those of idle disks."""
        return [disk.path for disk in self.data_disks if not disk.is_idle and disk.is_usable()]

    def disks(self) -> tuple[DiskReport, ...]:
        for disk in self.data_disks:
            disk.check_mounted()
        return tuple(disk.report() for disk in self.data_disks)

    def space(self) -> Space:
        working = [disk for disk in self.data_disks if not disk.has_failed]
        staying = [disk for disk in working if disk.drain is None]
        spaces = {disk.device: disk.space() for disk in staying or working}.values()  # registration needs a capacity
        return Space(sum(space.capacity for space in spaces), sum(space.free for space in spaces) if staying else 0)

    def save_index(self, disk: Disk) -> None:
        """Bring a disk's index file up to date, so that the next startup does not read the new replicas' footers."""
        if disk.is_usable():
            disk.index.save()
            disk.index.compact(lambda handle: (entry := self._index.get(handle)) is not None and entry[1] is disk)

    def close(self) -> None:
        """Close all files and unlock the data directories. All replicas are already durable."""
        self._open.close()
        for volumes in self._volumes.values():
            volumes.close()
        with contextlib.ExitStack() as stack:
            for disk in self.data_disks:
                stack.callback(disk.release)
                if disk.is_usable():
                    stack.callback(disk.index.save)


def _attempt(
    delete: Callable[[], None], handles: Sequence[ChunkHandle], on_error: Callable[[ChunkHandle, DfsError], None]
) -> int:
    """Run the deletion of `handles`, and return how many it has deleted."""
    try:
        delete()
    except DfsError as error:
        for handle in handles:
            on_error(handle, error)
        return 0
    return len(handles)
