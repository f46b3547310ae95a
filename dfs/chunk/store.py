"""The replicas of a chunk server on several disks: large ones as plain files, small ones in volumes.

A replica of more than VOLUME_CHUNK_MAX bytes is written under `tmp/`, synced, renamed into its folder, and the folder
synced; only then is it in the index. So a start after a kill needs no repair: what is under `tmp/` was never promised,
what is in a folder is whole or, by its checksums, known not to be. The store's lock guards the index only and is never
held over input or output.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path

from dfs.checksum import BLOCK_SIZE, Buffer, first_bad_block
from dfs.chunk.descriptors import FD_CACHE_MAX, DescriptorCache, OpenReplica, opened_fd
from dfs.chunk.disk import FOLDER_COUNT, Disk, measure_space, read_open_footer
from dfs.chunk.identity import claim, sync_directory
from dfs.chunk.layout import Footer, encode_footer, file_size
from dfs.chunk.replicas import BlockSequence, Pace, Replica, ReplicaChanges, ReplicaWriter, Space, SpaceProbe
from dfs.chunk.scrubber import find_damage
from dfs.chunk.volumes.compaction import Compactor
from dfs.chunk.volumes.volumes import VOLUME_CHUNK_MAX, VOLUME_SIZE, OpenRecord, VolumeSet
from dfs.chunk.writeback import start_writeback
from dfs.clock import SYSTEM_CLOCK, Clock
from dfs.errors import ChunkCorrupt, ChunkExists, ChunkNotFound, DfsError, DiskFailed, DiskFull
from dfs.ids import ChunkHandle, id_text
from dfs.log import get_logger
from dfs.metrics import Times
from dfs.net.parts import DiskReport
from dfs.system.file_handle import write_at

SCAN_THREADS = 8  # folders of a disk read at the same time at start
WRITEBACK_SIZE = 8 * 1024 * 1024  # bytes after which the kernel is told to start writing: the final sync is short then

Entry = tuple[Replica, Disk]

log = get_logger(__name__)


class FileStore:
    """The `ChunkStore` of a daemon (contract: dfs.chunk.replicas)."""

    def __init__(
        self,
        data_dirs: Sequence[Path],
        cluster: str,
        *,
        disk_reserve: int,
        fsync: bool = True,
        probe: SpaceProbe = measure_space,
        clock: Clock = SYSTEM_CLOCK,
        fd_cache_max: int = FD_CACHE_MAX,
        volume_chunk_max: int = VOLUME_CHUNK_MAX,
        volume_size: int = VOLUME_SIZE,
    ) -> None:
        """Claim the directories and read what they hold; raise `ConfigError` or `DiskFailed` (no usable one).

        Raise `VersionMismatch` when a newer program has written to one of them. The others do not serve without it: the
        masters would copy at once what is only waiting for the upgrade, while a server that is down is waited for.
        Chunks of up to `volume_chunk_max` bytes (0: none) go into volumes of about `volume_size` bytes.
        """
        self.server_id, claimed = claim(data_dirs, cluster)
        self.changes = ReplicaChanges()
        self.fsync = fsync
        self.syncs = Times()  # how long making a finished replica durable takes
        self.clock = clock
        self._lock = threading.Lock()
        self._index: dict[ChunkHandle, Entry] = {}
        self._busy: set[ChunkHandle] = set()  # being written
        self._ending: set[ChunkHandle] = set()  # being removed
        self._open: DescriptorCache[OpenReplica] = DescriptorCache(fd_cache_max)
        self._disks = tuple(
            Disk(found, reserve=disk_reserve, probe=probe, clock=clock, on_failed=self._drop_disk) for found in claimed
        )
        self.volume_chunk_max = volume_chunk_max
        self._volumes = {disk: VolumeSet(disk, fsync=fsync, volume_size=volume_size) for disk in self._disks}
        self.compactor = Compactor(tuple(self._volumes.values()), self.quarantine)
        for found in claimed:
            if found.failure:
                log.error("disk_failed", disk=found.path, reason=found.failure)
        try:
            self._load()
        except BaseException:
            self.close()
            raise

    # --- start ------------------------------------------------------------------------------------------

    def _load(self) -> None:
        working = [disk for disk in self._disks if not disk.has_failed]
        with ThreadPoolExecutor(SCAN_THREADS, thread_name_prefix="scan") as pool:
            list(pool.map(Disk.prepare, working))
            jobs = [(disk, start) for disk in working if not disk.has_failed for start in range(SCAN_THREADS)]
            files = list(chain.from_iterable(pool.map(lambda job: self._load_folders(*job), jobs)))
            volumes = [disk for disk in working if not disk.has_failed]
            records = list(chain.from_iterable(pool.map(self._load_volumes, volumes)))
        self._remove_spare(files, records)
        if all(disk.has_failed for disk in self._disks):
            raise DiskFailed("no data directory is usable: " + "; ".join(disk.report().reason for disk in self._disks))
        log.info("store_opened", server=self.server_id, replicas=len(self._index), disks=len(working))

    def _load_folders(self, disk: Disk, start: int) -> list[Entry]:
        """Take in what is in every SCAN_THREADS-th folder of a disk; return what another disk has as well."""
        found = chain.from_iterable(map(disk.scan_folder, range(start, FOLDER_COUNT, SCAN_THREADS)))
        return [(replica, disk) for replica in found if not self._take_in(replica, disk)]

    def _load_volumes(self, disk: Disk) -> list[Entry]:
        """Take in what is in the volumes of a disk; return what this server has as well elsewhere."""
        return [(replica, disk) for replica in self._volumes[disk].load() if not self._take_in(replica, disk)]

    def _remove_spare(self, files: Sequence[Entry], records: Sequence[Entry]) -> None:
        """Remove second copies, now that it is known which disks work; those of a disk that failed are needed."""
        counts: Counter[Disk] = Counter()
        for replica, disk in files:
            if not self._take_in(replica, disk):
                self._remove_spare_file(replica, disk)
                counts[disk] += 1
        handles: dict[Disk, list[ChunkHandle]] = defaultdict(list)
        for replica, disk in records:
            if not self._take_in(replica, disk):
                handles[disk].append(replica.handle)
        for disk, spare in handles.items():
            try:
                self._volumes[disk].delete_all(spare, self.clock.wall_ms())  # a disk may return with a million
            except DfsError:  # the next start finds them again
                for handle in spare:
                    self._volumes[disk].forget(handle)
            counts[disk] += len(spare)
        for disk, count in counts.items():
            log.info("spare_replicas_removed", disk=disk.path, count=count, reason="this server had them already")

    def _remove_spare_file(self, replica: Replica, disk: Disk) -> None:
        path, held = disk.chunk_path(replica.handle), self.replica(replica.handle)
        if held is not None and (held.length, held.crc) != (replica.length, replica.crc):
            disk.quarantine(path, "another disk of this server has other bytes of the same chunk")
            return
        with contextlib.suppress(OSError):  # the next start finds it again
            path.unlink()  # into a quarantine so many would drive out what is damaged, and maybe the last copy

    def _take_in(self, replica: Replica, disk: Disk) -> bool:
        """Put a replica found at start into the index; False when its chunk is there already."""
        with self._lock:
            if disk.has_failed:  # since it was read
                return True
            if replica.handle in self._index:
                return False
            self._index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            return True

    # --- reading ----------------------------------------------------------------------------------------

    def open(self, handle: ChunkHandle) -> OpenReplica | OpenRecord:
        if (kept := self._open.get(handle)) is not None:
            return kept
        replica, disk = entry = self._entry(handle)
        volumes = self._volumes[disk]
        is_record = volumes.holds(handle)
        path = volumes.folder if is_record else disk.chunk_path(handle)
        opened: OpenReplica | OpenRecord
        try:
            opened = disk.read(handle, lambda: volumes.open(handle) if is_record else self._open_file(path, entry))
        except FileNotFoundError:
            with self._lock:  # it was in the index a moment ago
                is_going = self._index.get(handle) is not entry or handle in self._ending
            if is_going:
                raise ChunkNotFound(f"the replica of chunk {id_text(handle)} is being removed") from None
            log.error("replica_vanished", path=path)
            self._forget_vanished(handle, entry)
            disk.check_place()
            raise ChunkNotFound(
                f"the file of replica {id_text(handle)} vanished from {disk.path}", vanished=id_text(handle)
            ) from None
        except ChunkCorrupt as error:
            self.quarantine(handle, error.message, lambda found: found is entry)
            raise self._corrupt(handle, error.message) from None
        except OSError as error:
            raise disk.judge(error, f"reading {path}") from None
        if (opened.footer.length, opened.footer.crc) != (replica.length, replica.crc):
            opened.__exit__()
            reason = f"the file of replica {id_text(handle)} was exchanged for another one"
            self.quarantine(handle, reason, lambda found: found is entry)
            raise self._corrupt(handle, reason)
        return opened

    def _open_file(self, path: Path, entry: Entry) -> OpenReplica:
        """Open a plain file and keep it open; raise `ChunkCorrupt`, `VersionMismatch` or `OSError`."""
        handle = entry[0].handle
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            footer = read_open_footer(fd, handle)[0]
        except BaseException:
            os.close(fd)
            raise
        return self._open.put(handle, OpenReplica(self._open, fd, footer), lambda: self._index.get(handle) is entry)

    def _entry(self, handle: ChunkHandle) -> Entry:
        with self._lock:
            entry = self._index.get(handle)
        if entry is None:
            raise ChunkNotFound(f"chunk server {id_text(self.server_id)} has no replica of chunk {id_text(handle)}")
        return entry

    def _corrupt(self, handle: ChunkHandle, text: str) -> ChunkCorrupt:
        return ChunkCorrupt(text, handle=id_text(handle), server=id_text(self.server_id))

    def replica(self, handle: ChunkHandle) -> Replica | None:
        with self._lock:
            entry = self._index.get(handle)
        return entry[0] if entry else None

    def handles(self) -> list[ChunkHandle]:
        with self._lock:
            held = list(self._index)
        held.sort()
        return held

    # --- writing ----------------------------------------------------------------------------------------

    def create(self, handle: ChunkHandle) -> FileReplicaWriter:
        disk = self._choose_disk()
        self._begin_writing(handle, disk)
        writer = FileReplicaWriter(self, disk, self._volumes[disk], handle)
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
            if handle in self._index or handle in self._busy or handle in self._ending:
                raise ChunkExists(f"chunk {id_text(handle)} exists here already; write under a new handle")
            self._busy.add(handle)
            disk.writers += 1

    def adopt(self, path: Path, footer: Footer, *, is_full: bool = False) -> bool:
        homes = [disk for disk in self._disks if path.parent.parent == disk.path]
        if not homes or (footer.length <= self.volume_chunk_max and not is_full):
            return False
        handle, disk = footer.handle, homes[0]
        self._begin_writing(handle, disk)
        try:
            self._adopt_file(disk, path, footer)
            self.add(Replica(handle, footer.length, footer.crc, self.clock.wall_ms()), disk)
        except FileNotFoundError:
            disk.check_place()
            raise ChunkNotFound(f"{path} vanished before it was chunk {id_text(handle)}") from None
        except OSError as error:
            raise disk.judge(error, f"publishing chunk {id_text(handle)}") from None
        finally:
            self.finish_writing(handle, disk)
        return True

    def _adopt_file(self, disk: Disk, path: Path, footer: Footer) -> None:
        """Cut the file to what a replica is, durably, and only then give it the name of one; raise OSError."""
        disk.check_room(0)
        with opened_fd(path, os.O_RDWR | os.O_NOFOLLOW) as fd:
            write_at(fd, encode_footer(footer.handle, footer.length, footer.crc, footer.checksums), footer.length)
            os.ftruncate(fd, file_size(footer.length))
            if self.fsync:
                os.fdatasync(fd)
        target = disk.chunk_path(footer.handle)
        path.rename(target)
        if not self.fsync:
            return
        try:
            sync_directory(target.parent)
            sync_directory(path.parent)
        except OSError:
            with contextlib.suppress(OSError):  # it is whole under either name; who tries again looks for the first
                target.rename(path)
            raise

    def _choose_disk(self) -> Disk:
        """Return the disk with the most free bytes per present writer, so that parallel writes use all of them."""
        scores = {disk: disk.space().free / (disk.writers + 1) for disk in self._disks}  # a failed one has no space
        best = max(self._disks, key=scores.__getitem__)
        if scores[best] > 0:
            return best
        reasons = "; ".join(f"{report.path}: {report.reason}" for report in self.disks())
        if all(disk.has_failed for disk in self._disks):
            raise DiskFailed(f"all disks of this chunk server are out of use ({reasons}); write elsewhere")
        raise DiskFull(f"no disk of this chunk server has room ({reasons}); write elsewhere")

    def finish_writing(self, handle: ChunkHandle, disk: Disk) -> None:
        """Hear from a writer that it is done, published or not."""
        with self._lock:
            self._busy.discard(handle)
            disk.writers -= 1

    def add(self, replica: Replica, disk: Disk) -> None:
        """Hear from a writer that its replica is in place; raise `DiskFailed` when the disk failed meanwhile."""
        with self._lock:
            if disk.has_failed:
                raise DiskFailed(f"disk {disk.path} failed while chunk {id_text(replica.handle)} was published")
            self._index[replica.handle] = (replica, disk)
            disk.chunk_count += 1
            self.changes.published(replica)  # under the lock: whoever removes it at once is heard after this

    # --- removing ---------------------------------------------------------------------------------------

    def delete(self, handle: ChunkHandle) -> bool:
        with self._lock:
            entry = self._index.get(handle)
            if handle in self._ending:
                return False
            if entry is None:
                if handle not in self._busy:  # else it comes or goes at this moment, and is told of then
                    self.changes.removed(handle)
                return False
            self._ending.add(handle)
            volumes = self._volumes_of(handle, entry[1])
            if volumes is None:
                self._drop_entry(handle)
        try:
            if volumes is None:
                self._remove_file(*entry)
            else:
                volumes.delete(handle, self.clock.wall_ms())
                with self._lock:
                    self._drop_entry(handle)  # not before its end is durable
        finally:
            with self._lock:
                self._ending.discard(handle)
        return True

    def _remove_file(self, replica: Replica, disk: Disk) -> None:
        self._open.evict(replica.handle)
        path = disk.chunk_path(replica.handle)
        try:
            path.unlink(missing_ok=True)
        except OSError as error:
            failure = disk.judge(error, f"removing {path}")
            if not disk.has_failed:  # some file systems need room to remove: it is still there, and has to be told
                self.add(replica, disk)
                raise failure from None

    def quarantine(self, handle: ChunkHandle, reason: str, is_meant: Callable[[Entry], bool] = lambda _: True) -> None:
        """Never serve this replica again, keep its file aside, and report it as corrupt.

        `is_meant` says of what is here now whether it is the replica that was found bad: a good one may have come.
        """
        with self._lock:
            entry = self._index.get(handle)
            if entry is None or handle in self._ending or not is_meant(entry):
                return
            self._ending.add(handle)
            self.changes.found_corrupt(handle)
            self._drop_entry(handle)
            disk = entry[1]
            volumes = self._volumes_of(handle, disk)
        self._open.evict(handle)
        try:
            if volumes is None:
                disk.quarantine(disk.chunk_path(handle), reason)
            else:
                volumes.copy_aside(handle, reason)
                volumes.delete(handle, self.clock.wall_ms())
        except DfsError:  # it is out of the index; at worst it is found bad once more
            self._volumes[disk].forget(handle)
        finally:
            with self._lock:
                self._ending.discard(handle)

    def _volumes_of(self, handle: ChunkHandle, disk: Disk) -> VolumeSet | None:
        """Return the volumes of a disk when they hold a replica, None when it is a file of its own."""
        volumes = self._volumes[disk]
        return volumes if volumes.holds(handle) else None

    def _forget_vanished(self, handle: ChunkHandle, entry: Entry) -> None:
        """Report a replica as corrupt whose file has gone."""
        with self._lock:
            if self._index.get(handle) is not entry:
                return
            self.changes.found_corrupt(handle)
            self._drop_entry(handle)
            self._volumes[entry[1]].forget(handle)
        self._open.evict(handle)

    def _drop_entry(self, handle: ChunkHandle) -> None:
        """Take a replica out of the index and report it as removed; the lock is held."""
        entry = self._index.pop(handle, None)
        if entry is not None:
            entry[1].chunk_count -= 1
            self.changes.removed(handle)

    def _drop_disk(self, disk: Disk) -> None:
        """Report all replicas of a failed disk as removed."""
        with self._lock:
            lost = [handle for handle, (_, home) in self._index.items() if home is disk]
            for handle in lost:
                del self._index[handle]
                self.changes.removed(handle)
            disk.chunk_count = 0
        for handle in lost:
            self._open.evict(handle)

    # --- health -----------------------------------------------------------------------------------------

    def verify(self, handle: ChunkHandle, pace: Pace | None = None) -> bool:
        _, disk = entry = self._entry(handle)
        self._open.evict(handle)  # a descriptor that is kept would hide that the file has gone
        self._volumes[disk].reopen(handle)
        try:
            with self.open(handle) as opened:
                reason = disk.read(handle, lambda: find_damage(opened, pace))
        except ChunkCorrupt as error:
            reason = error.message
        except OSError as error:
            raise disk.judge(error, f"verifying replica {id_text(handle)}") from None
        if reason:
            self.quarantine(handle, reason, lambda found: found is entry)
        return not reason

    @property
    def data_disks(self) -> tuple[Disk, ...]:
        """All data directories, failed ones included."""
        return self._disks

    def disks(self) -> tuple[DiskReport, ...]:
        for disk in self._disks:
            disk.check_place()
        return tuple(disk.report() for disk in self._disks)

    def space(self) -> Space:
        spaces = {disk.device: disk.space() for disk in self._disks if not disk.has_failed}.values()
        return Space(sum(space.capacity for space in spaces), sum(space.free for space in spaces))

    def close(self) -> None:
        """Let go of the disks; nothing needs to be written."""
        self._open.close()
        for volumes in self._volumes.values():
            volumes.close()
        for disk in self._disks:
            disk.release()


class FileReplicaWriter:
    """A replica on its way into one disk (contract: dfs.chunk.replicas.ReplicaWriter).

    It is kept in memory while it is small enough for a volume; the first byte too many makes a file of it.
    """

    def __init__(self, store: FileStore, disk: Disk, volumes: VolumeSet, handle: ChunkHandle) -> None:
        self._store = store
        self._disk = disk
        self._volumes = volumes
        self._handle = handle
        self._kept = bytearray()
        self._fd = -1
        self._path = disk.temporary  # of its file, when it needs one
        self._blocks = BlockSequence(handle)
        self._crc = 0
        self._flushed = 0  # bytes that the kernel was told to write
        self._is_open = True

    def begin_file(self) -> None:
        """Make a file of what there is so far."""
        self._path = self._disk.temporary / id_text(self._handle)
        try:
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            failure = self._disk.judge(error, f"making {self._path}")
            self._close()
            raise failure from None
        if self._kept:
            with self._errors_judged("writing"):
                write_at(self._fd, self._kept, 0)
            self._kept = bytearray()

    def write(self, data: memoryview, checksums: Buffer) -> None:
        self._blocks.check_next(len(data))
        if (bad := first_bad_block(data, checksums)) is not None:
            offset = self._blocks.length + bad * BLOCK_SIZE
            raise ChunkCorrupt(
                f"chunk {id_text(self._handle)}: the block at {offset} does not match its checksum on arrival; resend",
                handle=id_text(self._handle),
                server=id_text(self._store.server_id),
            )
        self._disk.check_room(len(data))
        if self._fd < 0:
            if self._blocks.length + len(data) <= self._store.volume_chunk_max:
                self._kept += data
                self._blocks.add(len(data), checksums)
                return
            self.begin_file()
        with self._errors_judged("writing"):
            write_at(self._fd, data, self._blocks.length)
            self._blocks.add(len(data), checksums)
            if self._store.fsync and self._blocks.length - self._flushed >= WRITEBACK_SIZE:
                start_writeback(self._fd, self._flushed, self._blocks.length - self._flushed)
                self._flushed = self._blocks.length

    def check(self, length: int, crc: int) -> None:
        self._blocks.check_finished(length, crc)
        self._crc = crc

    @property
    def volumes(self) -> VolumeSet | None:
        """Where the replica will be a record; None when it has a file already."""
        return self._volumes if self._fd < 0 else None

    def record(self) -> tuple[Replica, Buffer, bytes]:
        """Return the finished replica, its data as far as they are in memory, and its footer."""
        replica = Replica(self._handle, self._blocks.length, self._crc, self._store.clock.wall_ms())
        return replica, self._kept, encode_footer(self._handle, replica.length, self._crc, self._blocks.checksums)

    def publish(self) -> Replica:
        replica, data, footer = self.record()
        begun_s = time.perf_counter()
        if self._fd < 0:
            try:
                self._volumes.append([(replica, data, footer)])
            except DfsError:
                self.discard()
                raise
        else:
            self._publish_file(footer)
        self._store.syncs.observe(time.perf_counter() - begun_s)
        self.end(replica)
        return replica

    def end(self, replica: Replica) -> None:
        """Make the replica visible, which is durable."""
        try:
            self._store.add(replica, self._disk)
        except DiskFailed:
            self.discard()
            raise
        self._close()

    def _publish_file(self, footer: bytes) -> None:
        length, target = self._blocks.length, self._disk.chunk_path(self._handle)
        with self._errors_judged("publishing"):
            write_at(self._fd, footer, length)
            if self._store.fsync:
                os.fdatasync(self._fd)
            self._path.rename(target)
            self._path = target  # from here on this is what a failure has to remove
            if self._store.fsync:
                sync_directory(target.parent)

    def discard(self) -> None:
        if not self._is_open:
            return
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # a failed disk may not even remove; the next start empties tmp/
                self._path.unlink(missing_ok=True)
        self._close()

    def _close(self) -> None:
        self._is_open = False
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # what had to be on the disk was synced; the descriptor is free anyway
                os.close(self._fd)
        self._store.finish_writing(self._handle, self._disk)

    @contextlib.contextmanager
    def _errors_judged(self, doing: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            failure = self._disk.judge(error, f"{doing} chunk {id_text(self._handle)}")
            self.discard()
            raise failure from None
