"""The on-disk chunk store, across several disks: one file per large replica, and shared files for small ones.

The shared, append-only files are called volumes. A damaged replica leaves the catalog for the disk's quarantine, from
where its good blocks are still served.
"""

import contextlib
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from dfs.chunk.storage.catalog import Entry, ReplicaCatalog
from dfs.chunk.storage.descriptors import FD_CACHE_MAX, DescriptorCache, OpenReplica, path_exists
from dfs.chunk.storage.disk import Disk, measure_space, read_open_footer
from dfs.chunk.storage.disk_choice import DiskChoice
from dfs.chunk.storage.identity import IDENTITY_FILE, claim
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, Footer
from dfs.chunk.storage.progress import StoreProgress
from dfs.chunk.storage.replicas import Pace, Replica, ReplicaWriter, Space, SpaceProbe, checksums_of, read_bytes
from dfs.chunk.storage.scan import load_disks
from dfs.chunk.storage.scrubber import find_corruption
from dfs.chunk.storage.volumes.compaction import Compactor
from dfs.chunk.storage.volumes.volumes import VOLUME_SIZE, OpenRecord, VolumeSet
from dfs.chunk.storage.writer import FileReplicaWriter, adopt_file
from dfs.errors import ChunkCorrupt, ChunkNotFound, DfsError, DiskFailed, DiskFull
from dfs.net.parts import DiskReport
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, id_text
from dfs.rules.small_data import VOLUME_CHUNK_MAX
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger
from dfs.runtime.metrics import Histogram

MOVE_PIECE_SIZE = 16 * BLOCK_SIZE  # bytes read at a time when a replica moves to another disk
DELETION_WAIT_S = 1.0  # for more deletions to share an fsync; the checks that allowed the first must stay recent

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
        self.fsync = fsync
        self.syncs = Histogram()  # latency of making a finished replica durable
        self.clock = clock
        self._choice: DiskChoice[Disk] = DiskChoice()
        self._choice_lock = threading.Lock()
        self._open: DescriptorCache[OpenReplica] = DescriptorCache(fd_cache_max)
        self.data_disks = tuple(  # including the failed ones
            Disk(found, reserve=disk_reserve, probe=probe, clock=clock, on_failed=self._drop_disk, may_sleep=disk_sleep)
            for found in claimed
        )
        self.volume_chunk_max = volume_chunk_max
        self._volumes = {disk: VolumeSet(disk, fsync=fsync, volume_size=volume_size) for disk in self.data_disks}
        self.catalog = ReplicaCatalog(self.server_id, self._volumes, clock)
        self.changes, self.replica, self.handles = self.catalog.changes, self.catalog.replica, self.catalog.handles
        self.damaged_files, self.device_of = self.catalog.damaged_files, self.catalog.device_of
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
        load_disks(self.catalog, working, progress, self.verify)
        if all(disk.has_failed for disk in self.data_disks):
            reasons = "; ".join(disk.report().reason for disk in self.data_disks)
            raise DiskFailed(f"no data directory is usable: {reasons}")
        for disk in working:
            self.save_index(disk)
            disk.record_use()  # its first probes follow
        log.info("store_opened", server=self.server_id, replicas=len(self.catalog.index), disks=len(working))

    def open(self, handle: ChunkHandle) -> OpenReplica | OpenRecord:
        if (kept := self._open.get(handle)) is not None:
            if (entry := self.catalog.index.get(handle)) is not None:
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
        raise self._corrupt(handle, f"the replica of chunk {id_text(handle)} is damaged: {reason}")

    def _open_indexed(self, handle: ChunkHandle) -> OpenReplica | OpenRecord:
        while True:
            entry = self.catalog.entry(handle)
            try:
                return self._open_entry(entry)
            except ChunkNotFound:
                if self.catalog.index.get(handle, entry) is entry:  # otherwise it has just moved to another disk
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
            raise self._corrupt(handle, error.message) from None
        except OSError as error:
            raise disk.handle_error(error, f"reading {path}") from None
        if (opened.footer.length, opened.footer.crc) != (replica.length, replica.crc):
            opened.__exit__()
            reason = f"the file of replica {id_text(handle)} was replaced by a different file"
            self.quarantine(handle, reason, lambda found: found is entry)
            raise self._corrupt(handle, reason)
        return opened

    def _open_file(self, path: Path, entry: Entry) -> OpenReplica:
        """Open and cache the file of a large replica; raise `ChunkCorrupt`, `VersionMismatch` or `OSError`."""
        handle = entry[0].handle
        opened = self._read_footer(path, handle)
        if entry[1].direct.take_unread(handle):
            opened.unread_size = opened.footer.length
        return self._open.put(handle, opened, lambda: self.catalog.index.get(handle) is entry)

    def _read_footer(self, path: Path, handle: ChunkHandle) -> OpenReplica:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            footer = read_open_footer(fd, handle)[0]
        except BaseException:
            os.close(fd)
            raise
        return OpenReplica(self._open, fd, footer)

    def _corrupt(self, handle: ChunkHandle, text: str) -> ChunkCorrupt:
        return ChunkCorrupt(text, handle=id_text(handle), server=id_text(self.server_id))

    def create(
        self, handle: ChunkHandle, *, uses_reserve: bool = False, may_bypass_cache: bool = False
    ) -> FileReplicaWriter:
        with self._choice_lock:  # so that the next choice counts this writer
            disk = self._choose_disk(uses_reserve=uses_reserve)
            if handle in self.catalog.stranded:
                self.quarantine(handle, "it was found corrupt while the disk was full")
            self.catalog.begin_writing(handle, disk)
        writer = self._new_writer(disk, handle)
        writer.uses_reserve = uses_reserve
        writer.may_bypass_cache = may_bypass_cache and self.fsync  # without fsync, no write waits for the disk
        if not self.volume_chunk_max:
            writer.begin_file()
        return writer

    def _new_writer(self, disk: Disk, handle: ChunkHandle) -> FileReplicaWriter:
        return FileReplicaWriter(
            self.catalog, disk, handle, fsync=self.fsync, kept_max=self.volume_chunk_max, syncs=self.syncs
        )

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

    def adopt(self, path: Path, footer: Footer, *, is_full: bool = False) -> bool:
        homes = [disk for disk in self.data_disks if path.parent.parent == disk.path]
        if not homes or (footer.length <= self.volume_chunk_max and not is_full):
            return False
        handle, disk = footer.handle, homes[0]
        self.catalog.begin_writing(handle, disk)
        try:
            adopt_file(disk, path, footer, fsync=self.fsync)
            with contextlib.suppress(OSError):
                disk.index.add(handle, disk.chunk_path(handle).lstat(), footer.crc)
            self.catalog.add(Replica(handle, footer.length, footer.crc, self.clock.wall_ms()), disk)
        except FileNotFoundError:
            disk.check_mounted()
            raise ChunkNotFound(f"{path} vanished before it was published as chunk {id_text(handle)}") from None
        except OSError as error:
            raise disk.handle_error(error, f"publishing chunk {id_text(handle)}") from None
        finally:
            self.catalog.finish_writing(handle, disk)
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

    def replicas_on(self, disk: Disk) -> list[Replica]:
        """Return the replicas on a disk, including damaged ones that could not be quarantined."""
        return [replica for replica, _ in self.catalog.entries_on(disk)]

    def has_unsaved_damage(self, disk: Disk) -> bool:
        """Return whether startup found a damaged record on the disk, and could not copy it to the quarantine."""
        return self._volumes[disk].has_pinned

    def move(self, handles: Sequence[ChunkHandle], source: Disk, target: Disk) -> list[Replica]:
        """Move replicas to another disk, and return those that moved. Raise like `publish`.

        They stay readable. A deletion is ignored meanwhile, and the leader repeats it. A corrupt replica is
        quarantined instead of being moved.
        """
        for handle in self.catalog.stranded.intersection(handles):
            self.quarantine(handle, "it was found corrupt while the disk was full")
        entries = self.catalog.begin_move(handles, source)
        writers: list[FileReplicaWriter] = []
        suspects: list[ChunkHandle] = []
        try:
            for entry in entries:
                try:
                    writers.append(self._copy_to(target, entry))
                except ChunkCorrupt, ChunkNotFound, DiskFailed:
                    suspects.append(entry[0].handle)
            self.publish(writers)
        finally:
            for writer in writers:
                writer.discard()
            try:
                moved = self._remove_originals([replica for replica, _ in entries], source, target)
            finally:
                self.catalog.end_removal([replica.handle for replica, _ in entries])
            for handle in suspects:
                with contextlib.suppress(ChunkNotFound):
                    self.verify(handle)
        return moved

    def _copy_to(self, target: Disk, entry: Entry) -> FileReplicaWriter:
        """Return a writer on `target` that holds a verified copy of a replica and is ready to be published."""
        replica = entry[0]
        self.catalog.begin_copy(target)
        writer = self._new_writer(target, replica.handle)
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
        moved = self.catalog.arrived(replicas, target)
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
        if handle in self.catalog.stranded:
            self._delete(handle)
        for disk in self.data_disks:
            try:
                if disk.damaged.paths(handle) and disk.is_usable():
                    disk.record_use()
                    disk.damaged.remove(handle)
                    log.info("damaged_replica_deleted", handle=handle, disk=disk.path)
            except OSError as error:
                raise disk.handle_error(error, f"removing the damaged replica {id_text(handle)}") from None
        self.catalog.report_damage(handle)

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
                if not self._refuses_deletion(handle) and (begun := self.catalog.begin_deletion(handle)) is not None:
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
                self.catalog.end_removal(cancelled)
                ordered = [handle for handle in waiting if handle not in cancelled]
                count += _attempt(partial(self._delete_records, volumes, ordered), ordered, on_error)
        return count

    def _refuses_deletion(self, handle: ChunkHandle) -> bool:
        """Return whether a replica is damaged, so that only `delete_damaged` removes it. It is reported as removed."""
        if is_stranded := handle in self.catalog.stranded:
            self.changes.removed(handle)
        return is_stranded

    def _delete(self, handle: ChunkHandle) -> bool:
        if (begun := self.catalog.begin_deletion(handle)) is None:
            return False
        entry, volumes = begun
        if volumes is None:
            self._delete_file(entry)
        else:
            self._delete_records(volumes, [handle])
        return True

    def _delete_file(self, entry: Entry) -> None:
        try:
            self._remove_file(*entry)
        finally:
            self.catalog.end_removal([entry[0].handle])

    def _delete_records(self, volumes: VolumeSet, handles: Sequence[ChunkHandle]) -> None:
        try:
            volumes.delete_all(handles, self.clock.wall_ms())
            self.catalog.drop_all(handles)  # only after the tombstones are durable
        finally:
            self.catalog.end_removal(handles)

    def _remove_file(self, replica: Replica, disk: Disk) -> None:
        self._open.evict(replica.handle)
        path = disk.chunk_path(replica.handle)
        disk.record_use()
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            failure = disk.handle_error(error, f"removing {path}")
            if not disk.has_failed:  # unlink can fail with ENOSPC; the replica remains and must be reported
                self.catalog.add(replica, disk)
                raise failure from None

    def quarantine(
        self, handle: ChunkHandle, reason: str, is_same_replica: Callable[[Entry], bool] = lambda _: True
    ) -> None:
        """Move a replica to the quarantine and report it as damaged. If it cannot be moved, it stays where it is.

        `is_same_replica` checks that the current index entry is the corrupt replica, not an intact replacement.
        """
        if (begun := self.catalog.begin_quarantine(handle, is_same_replica)) is None:
            return
        disk, volumes = begun
        is_moved = False
        try:
            if volumes is None:
                is_moved = disk.quarantine(disk.chunk_path(handle), reason)
            elif is_moved := volumes.copy_to_quarantine(handle, reason):
                volumes.delete(handle, self.clock.wall_ms())
        except DfsError:  # at worst it is found corrupt again after a restart
            self._volumes[disk].forget(handle)
        finally:
            self.catalog.end_quarantine(handle, is_moved=is_moved)
            self._open.evict(handle)

    def forget_missing(self, disk: Disk) -> None:
        """List a disk's directories, and report every replica whose file or volume has vanished."""
        volumes = self._volumes[disk]
        unlisted = {it[0].handle: it for it in self.catalog.entries_on(disk) if not volumes.holds(it[0].handle)}

        def forget_record(handle: ChunkHandle) -> None:
            if (entry := self.catalog.index.get(handle)) is not None and entry[1] is disk:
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
        if not self.catalog.drop_vanished(handle, entry):
            return False
        self._open.evict(handle)
        log.error("replica_vanished", path=path, handle=handle)
        return True

    def _drop_disk(self, disk: Disk) -> None:
        for handle in self.catalog.drop_disk(disk):
            self._open.evict(handle)

    def verify(self, handle: ChunkHandle, pace: Pace | None = None) -> bool:
        if self.replica(handle) is None and self.catalog.is_damaged(handle):
            return False
        _, disk = entry = self.catalog.entry(handle)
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
        self.catalog.check_kept(handle)  # an open file outlives its deletion, but another server must not rely on it
        return True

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
            disk.index.compact(
                lambda handle: (entry := self.catalog.index.get(handle)) is not None and entry[1] is disk
            )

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
