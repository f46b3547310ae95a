"""The volumes of one disk: append-only files that pack small replicas (docs/internals/chunk-format.md).

A record becomes live once its group commit is durable. The in-memory locations are then updated under the lock, which
is never held during I/O. Files are written or removed only by the thread that is running the group commit, or while
commits are paused.

Startup copies the corrupt records that a scan finds to the quarantine. That includes a torn write before it is
truncated, because damage to the last record looks the same. A volume with a bad sector is compacted soon, because
drives remap a sector when it is next written. Small chunks that an older release stored as plain files stay so.
"""

import contextlib
import errno
import os
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from dfs.chunk.storage.descriptors import DescriptorCache, OpenFile, path_exists
from dfs.chunk.storage.disk import BALLAST_SIZE, Ballast, Disk, names_in
from dfs.chunk.storage.group_commit import GroupCommit
from dfs.chunk.storage.layout import Footer, decode_footer, file_size
from dfs.chunk.storage.progress import RESOLVING_SHARE, VOLUMES_SHARE, LoadProgress
from dfs.chunk.storage.replicas import Replica
from dfs.chunk.storage.volumes.records import (
    HEADER_SIZE,
    SALT_SIZE,
    RecordHeader,
    RecordKind,
    ScannedVolume,
    VolumeName,
    decode_index,
    encode_header,
    encode_index,
    read_skipping_bad_pages,
    read_volume,
)
from dfs.chunk.storage.writeback import rewrite_pages
from dfs.errors import ChunkNotFound, DiskFailed, DiskFull
from dfs.rules.checksum import BLOCK_SIZE, Buffer, EdgeChecksumCache
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.log import get_logger
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd, sync_directory

VOLUME_SIZE = 64 * 1024 * 1024  # size at which a volume is full; startup normally scans only one volume per disk
BATCH_SIZE_MAX = 8 * 1024 * 1024  # bytes in one group commit
GARBAGE_SHARE = 0.5  # garbage fraction at which a full volume is compacted
NEARLY_FULL_GARBAGE_SHARE = 1 / 16  # the same, while the disk is nearly full
OPEN_WASTE_MIN = 8 * 1024 * 1024  # garbage at which the volume that is open for appending is compacted too
OPEN_VOLUMES_MAX = 64  # per disk: 4 GiB of small chunks can be read without opening a file
WHOLE_SIZE_MAX = 16 * 1024  # replicas up to this size are read together with their footer, in one system call
DELETIONS_MAX = 10_000  # in one group commit
BUFFERS_MAX = 1000  # buffers per pwritev call; IOV_MAX is 1024

_VOLUME, _INDEX, _TEMPORARY = ".vol", ".idx", ".tmp"

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class Volume:
    """An append-only file that packs small replicas.

    `end` is its durable size. `live` is the size of its undeleted replicas and of the tombstones that are still needed.
    """

    name: VolumeName
    path: Path
    end: int = 0
    live: int = 0
    replica_count: int = 0
    is_full: bool = False
    has_outdated: bool = False  # contains a superseded record without a tombstone, so must be compacted first
    is_pinned: bool = False  # a damaged record could not be quarantined: leave the file as it is until the next startup
    has_bad_sector: bool = False  # has unreadable sectors, which the drive can remap once the volume is removed
    tombstones: Counter[int] = field(default_factory=Counter)  # tombstone count by target volume number
    headers: list[bytes] = field(default_factory=list)  # encoded headers, kept until the index is written

    @property
    def index_path(self) -> Path:
        return self.path.with_suffix(_INDEX)

    def is_worth_compacting(self, live_max: int) -> bool:
        return self.is_full and (self.has_outdated or self.has_bad_sector or self.is_wasteful(live_max))

    def is_wasteful(self, live_max: int) -> bool:
        """Whether it has enough garbage to be compacted. With fewer than `live_max` live bytes, less is enough."""
        share = NEARLY_FULL_GARBAGE_SHARE if self.live < live_max else GARBAGE_SHARE
        return self.end - self.live >= share * self.end


class RecordLocation(NamedTuple):
    """The volume file that holds a small replica, and the replica's position in it."""

    volume: Volume
    offset: int
    length: int


class OpenRecord:
    """An open small replica within a shared volume file (implements dfs.chunk.storage.replicas.ReplicaReader)."""

    __slots__ = ("_file", "_files", "data", "edges", "fd", "footer", "is_shared", "start")

    def __init__(
        self, files: DescriptorCache[OpenFile], file: OpenFile, start: int, footer: Footer, data: bytes | None
    ) -> None:
        self._files, self._file = files, file
        self.fd, self.start, self.footer, self.data = file.fd, start, footer, data
        self.is_shared = True
        self.edges: EdgeChecksumCache | None = None

    def __enter__(self) -> OpenRecord:
        return self

    def __exit__(self, *_error: object) -> None:
        self._files.release(self._file)


@dataclass(frozen=True, slots=True)
class _Write:
    """A record waiting to be appended to a volume file: a replica, or a tombstone if `body` is empty."""

    handle: ChunkHandle
    moment_ms: int
    length: int = 0
    crc: int = 0
    body: tuple[Buffer, ...] = ()


class VolumeSet:
    """The volumes of one disk: append-only files that each pack many small replicas.

    Thread-safe, but the caller must not append and delete the same chunk concurrently.
    """

    def __init__(self, disk: Disk, *, fsync: bool, volume_size: int = VOLUME_SIZE) -> None:
        self.disk = disk
        self.directory = disk.path / "volumes"
        self._fsync = fsync
        self._volume_size = volume_size
        self._lock = threading.Lock()
        self._locations: dict[ChunkHandle, RecordLocation] = {}
        self._volumes: dict[int, Volume] = {}
        self._active: tuple[Volume, int] | None = None  # the active volume and its descriptor
        self._is_closed = False
        self._last_number = 0  # highest volume number allocated; numbers are never reused
        self._files: DescriptorCache[OpenFile] = DescriptorCache(OPEN_VOLUMES_MAX)
        self._ballast = Ballast(disk)
        self._ballast_size = BALLAST_SIZE  # wanted; grows to cover the compaction of the largest volume
        self._group_commit: GroupCommit[_Write] = GroupCommit(self._commit, batch_size_max=BATCH_SIZE_MAX)
        disk.location_key = self._location_key

    # --- start --------------------------------------------------------------------------------------------

    def load(self, progress: LoadProgress) -> list[Replica]:
        """Load the disk's volume files and return the undeleted replicas. A read error marks the disk failed."""
        try:
            replicas = self._load(progress)
            return [] if self.disk.has_failed else replicas  # quarantining a corrupt record can fail the disk
        except OSError as error:
            self.disk.fail(f"reading the volumes in {self.directory} failed: {error.strerror or error}")
            return []

    def make_directory(self) -> None:
        """Durably create `volumes/` if it is missing. May raise `OSError`."""
        if not path_exists(self.directory):
            self.directory.mkdir(mode=0o700)
            sync_directory(self.directory.parent)

    def _load(self, progress: LoadProgress) -> list[Replica]:
        self.make_directory()
        scans: list[tuple[Volume, ScannedVolume]] = []
        found = self._clean_directory()
        if self._fsync:
            sync_directory(self.directory)  # reported replicas must be durable, even after a crash before this fsync
        for name, path in progress.track(found, VOLUMES_SHARE):
            volume = Volume(name, path)
            scan = self._read(volume)
            volume.end, volume.is_full, volume.has_bad_sector = scan.end, scan.has_index, bool(scan.bad_pages)
            self._volumes[name.number] = volume
            self._last_number = name.number
            self._ballast_size = max(self._ballast_size, _ballast_for(volume))
            kept = [self._copy_to_quarantine(volume, *record) for record in (*scan.damaged, *scan.torn)]
            volume.is_pinned = not all(kept)
            scans.append((volume, scan))
            progress.found_count += len(scan.headers)
        if scans and not scans[-1][0].is_pinned:
            self._resume(*scans[-1])
        replicas = self._resolve(progress.track(scans, RESOLVING_SHARE / 2))
        progress.found_count += len(replicas) - sum(len(scan.headers) for _, scan in scans)  # some were deleted
        for volume, scan in progress.track(scans, RESOLVING_SHARE / 2):
            if not volume.is_pinned:
                self._finish_scanned(volume, scan)
        return replicas

    def _read(self, volume: Volume) -> ScannedVolume:
        """List a volume file's records, skipping unreadable pages if the disk is still writable.

        Raise like `read_volume`.
        """
        read = partial(read_volume, volume.path, volume.index_path, volume.name)
        try:
            return read()
        except OSError as error:
            if error.errno != errno.EIO or not self.disk.can_write():
                raise
        return read(skip_bad_pages=True)

    def _clean_directory(self) -> list[tuple[VolumeName, Path]]:
        """Remove incomplete and orphaned index files, and return the volume files in order of number."""
        names = {entry.name for entry in os.scandir(self.directory)}
        found: list[tuple[VolumeName, Path]] = []
        for text in sorted(names):
            path = self.directory / text
            name = VolumeName.parse(path.stem) if path.suffix == _VOLUME else None
            if name is not None:
                found.append((name, path))
            elif path.suffix == _TEMPORARY or (path.suffix == _INDEX and f"{path.stem}{_VOLUME}" not in names):
                path.unlink()
            elif path.suffix != _INDEX:
                log.warning("volume_ignored", path=path, reason="not a valid volume file name")
        return sorted(found, key=lambda item: item[0].number)

    def _resume(self, volume: Volume, scan: ScannedVolume) -> None:
        """Reopen the newest volume file for appending, truncated after its last valid record."""
        if volume.is_full or volume.end >= self._volume_size:
            return
        fd = os.open(volume.path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        self._active = volume, fd
        if os.fstat(fd).st_size > volume.end:
            os.ftruncate(fd, volume.end)
        self._sync_recovered(fd, volume.end, scan)
        if path_exists(volume.index_path):  # the stale index of a truncated volume would hide new records
            volume.index_path.unlink()
            if self._fsync:
                sync_directory(self.directory)
        volume.headers = [encode_header(header, volume.name.salt) for header in scan.headers]

    def _resolve(self, scans: Iterable[tuple[Volume, ScannedVolume]]) -> list[Replica]:
        """Find the current record of each chunk: the last one appended, unless a tombstone deletes it."""
        latest: dict[ChunkHandle, tuple[Volume, RecordHeader]] = {}
        outdated: list[tuple[Volume, int]] = []
        ended: set[tuple[int, int]] = set()
        for volume, scan in scans:
            for header in scan.headers:
                if header.kind is RecordKind.TOMBSTONE:
                    ended.add((header.target_volume, header.target_offset))
                    volume.tombstones[header.target_volume] += 1
                    continue
                if (before := latest.get(header.handle)) is not None:
                    outdated.append((before[0], before[1].offset))
                latest[header.handle] = volume, header
        for volume, offset in outdated:
            volume.has_outdated = volume.has_outdated or (volume.name.number, offset) not in ended
        replicas = []
        for handle, (volume, header) in latest.items():
            if (volume.name.number, header.offset) not in ended:
                self._locations[handle] = RecordLocation(volume, header.offset, header.length)
                volume.live += header.size
                volume.replica_count += 1
                replicas.append(Replica(handle, header.length, header.crc, header.moment_ms))
        for volume in self._volumes.values():
            volume.live += HEADER_SIZE * sum(
                count for target, count in volume.tombstones.items() if target in self._volumes
            )
        return replicas

    def _finish_scanned(self, volume: Volume, scan: ScannedVolume) -> None:
        """Write the index file of a scanned volume that no longer accepts appends. It omits the corrupt records."""
        is_active = self._active is not None and self._active[0] is volume
        if is_active and (volume.has_outdated or scan.damaged or scan.bad_pages):
            self._retire()
        elif not is_active and not scan.has_index:
            with opened_fd(volume.path, os.O_RDWR | os.O_NOFOLLOW) as fd:
                self._sync_recovered(fd, volume.end, scan)
            volume.headers = [encode_header(header, volume.name.salt) for header in scan.headers]
            self._finish(volume)

    def _sync_recovered(self, fd: int, end: int, scan: ScannedVolume) -> None:
        """Rewrite and fsync the last group commit in a volume file, which a crash may have left unsynced."""
        if self._fsync:
            rewrite_pages(fd, max(0, end - 2 * BATCH_SIZE_MAX), end, scan.bad_pages)
            os.fdatasync(fd)

    # --- reading ------------------------------------------------------------------------------------------

    def holds(self, handle: ChunkHandle) -> bool:
        return handle in self._locations

    def _location_key(self, handle: ChunkHandle) -> Hashable:
        """Return a key shared by the small replicas that a single bad sector can affect."""
        location = self._locations.get(handle)
        return handle if location is None else (location.volume.name.number, location.offset // BLOCK_SIZE)

    def open(self, handle: ChunkHandle) -> OpenRecord:
        """Open a replica; raise `ChunkNotFound`, `ChunkCorrupt`, `VersionMismatch` (for its footer) or `OSError`."""
        while True:
            location = self._locations.get(handle)
            if location is None:
                raise ChunkNotFound(f"the volume files on {self.disk.path} hold no replica of chunk {id_text(handle)}")
            try:
                file = self._opened(location.volume)
            except FileNotFoundError:
                if self._locations.get(handle) is location:
                    raise
                continue  # the volume was compacted concurrently; look up the new location
            start, size, whole = location.offset + HEADER_SIZE, file_size(location.length), b""
            try:
                if location.length <= WHOLE_SIZE_MAX:
                    with contextlib.suppress(OSError):  # on an error, fall back to reading only the footer
                        whole = os.pread(file.fd, size, start)
                if len(whole) == size:
                    data, end = whole[: location.length], whole[location.length :]
                else:
                    data, end = None, os.pread(file.fd, size - location.length, start + location.length)
                return OpenRecord(self._files, file, start, decode_footer(end, location.length, handle), data)
            except BaseException:
                self._files.release(file)
                raise

    def _opened(self, volume: Volume) -> OpenFile:
        number = volume.name.number
        if (file := self._files.get(number)) is not None:
            return file
        file = OpenFile(os.open(volume.path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW))
        return self._files.put(number, file, partial(self._volumes.__contains__, number))

    def reopen(self, handle: ChunkHandle) -> None:
        """Evict the cached descriptor of the volume file that holds a replica, so that the next read reopens it."""
        location = self._locations.get(handle)
        if location is not None:
            self._files.evict(location.volume.name.number)

    # --- writing ------------------------------------------------------------------------------------------

    def append(self, records: Sequence[tuple[Replica, Buffer, bytes]]) -> None:
        """Append replicas with a single fsync. On success all can be opened; on failure none can.

        Each record is (replica, data, footer). Raise `DiskFull`, `DiskFailed` or `Overloaded`.
        """
        writes = tuple(
            _Write(replica.handle, replica.published_ms, replica.length, replica.crc, (data, footer))
            for replica, data, footer in records
        )
        self._group_commit.submit(writes, sum(HEADER_SIZE + len(data) + len(footer) for _, data, footer in records))

    def delete(self, handle: ChunkHandle, now_ms: int) -> None:
        """Delete a replica by durably appending a tombstone; compaction frees the space. Raise like `append`."""
        self._group_commit.submit((_Write(handle, now_ms),), HEADER_SIZE)

    def delete_all(self, handles: Sequence[ChunkHandle], now_ms: int) -> None:
        """Delete many replicas, with one fsync per DELETIONS_MAX tombstones."""
        for batch in batched(handles, DELETIONS_MAX):
            writes = tuple(_Write(handle, now_ms) for handle in batch)
            self._group_commit.submit(writes, HEADER_SIZE * len(writes))

    def _check_usable(self) -> None:
        if self._is_closed:  # a writer outlived the shutdown; another daemon may own the directory by now
            raise DiskFailed(f"the volume files on {self.disk.path} are closed; this chunk server is stopping")
        self.disk.check_space(0)

    def _commit(self, batch: list[_Write]) -> None:
        """Append a batch of replicas and tombstones with one fsync. They take effect only after the fsync."""
        if not any(write.body for write in batch):
            self._with_ballast(partial(self._append_all, batch))
            return
        self._append_all(batch)
        if self._active is not None and (wanted := _ballast_for(self._active[0])) > self._ballast_size:
            self._ballast_size = wanted  # grown with the volume, because the disk may fill at any moment
            self._ballast.restore(wanted)

    def _with_ballast(self, write: Callable[[], None], size: int = 0) -> None:
        """Call `write`, which writes `size` bytes of replicas. While the disk is full, shrink the ballast and retry."""
        while True:
            try:
                write()
            except DiskFull:
                if not self._ballast.release(size):
                    raise
            else:
                return

    def _append_all(self, batch: list[_Write]) -> None:
        self._check_usable()
        with self._translate_errors("appending to a volume"):
            records = [(header, write.body) for write in batch if (header := self._header(write)) is not None]
            self._append_records(*self._writable(), records)

    def _header(self, write: _Write) -> RecordHeader | None:
        """Return the record header for a pending append, with offset 0 as a placeholder.

        Return None for a tombstone whose replica is already deleted.
        """
        handle = write.handle
        if write.body:
            return RecordHeader(RecordKind.REPLICA, 0, handle, write.length, write.crc, write.moment_ms)
        location = self._locations.get(handle)
        if location is None:
            return None
        number = location.volume.name.number
        return RecordHeader(RecordKind.TOMBSTONE, 0, handle, 0, 0, write.moment_ms, number, location.offset)

    def _append_records(
        self, volume: Volume, fd: int, records: Sequence[tuple[RecordHeader, tuple[Buffer, ...]]]
    ) -> None:
        """Append records to the current volume file, fsync it and record their locations. May raise `OSError`."""
        heads: list[tuple[RecordHeader, bytes]] = []
        buffers: list[Buffer] = []
        end = volume.end
        for header, body in records:
            placed = header._replace(offset=end)
            heads.append((placed, encode_header(placed, volume.name.salt)))
            buffers += (heads[-1][1], *body)
            end += placed.size
        self._write_durably(volume, fd, buffers)
        with self._lock:
            for header, head in heads:
                if header.kind is RecordKind.TOMBSTONE:
                    location = self._locations.get(header.handle)
                    target = header.target_volume, header.target_offset
                    if (
                        location is not None and (location.volume.name.number, location.offset) == target
                    ):  # not a newer record
                        self._discount(self._locations.pop(header.handle))
                    volume.tombstones[header.target_volume] += 1
                else:
                    if (moved := self._locations.get(header.handle)) is not None:
                        self._discount(moved)
                    self._locations[header.handle] = RecordLocation(volume, header.offset, header.length)
                    volume.replica_count += 1
                volume.live += header.size
                volume.headers.append(head)
            volume.end = end

    @staticmethod
    def _discount(location: RecordLocation) -> None:
        location.volume.live -= HEADER_SIZE + file_size(location.length)
        location.volume.replica_count -= 1

    def _write_durably(self, volume: Volume, fd: int, buffers: list[Buffer]) -> None:
        """Append to a volume file and fsync it. On an error, truncate the file to its previous size.

        If the fsync or the truncation failed, the file is never written again.
        """
        is_written = False
        try:
            _write_all(fd, buffers, volume.end)
            is_written = True
            self._sync(fd)
        except OSError:
            try:
                os.ftruncate(fd, volume.end)
            except OSError:
                is_written = True
            if is_written:  # the on-disk state is unknown, so never write to this volume again
                self._retire()
            raise

    def _sync(self, fd: int) -> None:
        if self._fsync:
            os.fdatasync(fd)

    # --- volume lifecycle -----------------------------------------------------------------------------------

    def _writable(self) -> tuple[Volume, int]:
        """Return the volume file open for appending and its descriptor, creating one if needed. May raise `OSError`."""
        if self._active is not None and self._active[0].end >= self._volume_size:
            self._retire()
        if self._active is None:
            self._last_number += 1
            name = VolumeName(self._last_number, os.urandom(SALT_SIZE))
            path = self.directory / f"{name.text}{_VOLUME}"
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                if self._fsync:
                    sync_directory(self.directory)
            except OSError:
                os.close(fd)
                path.unlink(missing_ok=True)
                raise
            volume = Volume(name, path)
            with self._lock:
                self._volumes[name.number] = volume
            self._active = volume, fd
        return self._active

    def _retire(self) -> None:
        """Stop appending to the current volume file, and write its index file."""
        if self._active is not None:
            volume = self._active[0]
            self._close_active()
            self._finish(volume)

    def _close_active(self) -> None:
        active, self._active = self._active, None
        if active is not None:
            with contextlib.suppress(OSError):  # all committed data is already fsynced
                os.close(active[1])

    def _finish(self, volume: Volume) -> None:
        """Mark a volume file as full and write its index file. Without the index, the next startup scans it."""
        temporary = volume.path.with_suffix(_TEMPORARY)
        try:
            self._write_private(temporary, encode_index(volume.headers, volume.end))
            temporary.rename(volume.index_path)
            volume.headers = []
        except OSError as error:
            log.warning("volume_index_not_written", volume=volume.path, reason=error.strerror or str(error))
        with self._lock:
            volume.is_full = True

    def _write_private(self, path: Path, data: bytes) -> None:
        """Create or overwrite a file with mode 0600, and fsync it."""
        with opened_fd(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW) as fd:
            _write_all(fd, [data], 0)
            self._sync(fd)

    # --- compaction (dfs.chunk.storage.volumes.compaction decides when) ---------------------------------------------

    def compaction_candidate(self) -> Volume | None:
        """Return the volume file that should be compacted next, or None if none qualifies. May raise `OSError`."""
        live_max = self._early_live_max()
        with self._lock:
            worth = [volume for volume in self._volumes.values() if volume.is_worth_compacting(live_max)]
            return max(worth, key=self._urgency, default=None)

    def _early_live_max(self) -> int:
        """Return how many live bytes a volume may have to be compacted early; 0 unless the disk is nearly full.

        This counts only space that no writer can take, because a half-moved volume blocks all other compactions.
        """
        if not self.disk.is_nearly_full():
            return 0
        return self.disk.free_for_volumes() + self._spare_ballast()

    def _spare_ballast(self) -> int:
        return max(0, self._ballast.size() - BALLAST_SIZE)

    def _urgency(self, volume: Volume) -> tuple[bool, bool, int, int]:
        """Return a volume file's compaction priority; the greatest goes first.

        Volumes with superseded records come first, then those without live replicas and with the fewest tombstones to
        move, because a full disk has little space for moved records.
        """
        assert self._lock.locked()
        number, is_empty = volume.name.number, not volume.replica_count
        tombstones = sum(n for target, n in volume.tombstones.items() if target != number and target in self._volumes)
        return volume.has_outdated, is_empty, -tombstones if is_empty else 0, volume.end - volume.live

    def restore_ballast(self) -> None:
        """Regrow the ballast file, which reserves space for tombstones and compaction on a full disk."""
        with self._group_commit.paused():
            if not self._is_closed:
                self._ballast.restore(self._ballast_size)

    def check_room_to_move(self, size: int) -> None:
        """Raise `DiskFull` unless `size` bytes fit, using `disk_reserve` and the ballast. May raise `OSError`."""
        if (free := self.disk.free_with_reserve() + self._spare_ballast()) < size:
            raise DiskFull(f"disk {self.disk.path} has {free} free bytes, {size} are needed; free up space on it")

    def retire_if_wasteful(self) -> None:
        """Close the volume that is open for appending if compacting it would free enough space."""
        waste_min, live_max = BALLAST_SIZE if self.disk.is_nearly_full() else OPEN_WASTE_MIN, self._early_live_max()
        with self._group_commit.paused():
            volume = None if self._active is None else self._active[0]
            if volume is not None and volume.is_wasteful(live_max) and volume.end - volume.live >= waste_min:
                self._retire()

    def headers(self, volume: Volume) -> list[RecordHeader]:
        """Return the record headers of a full volume file; raise like `read_volume`."""
        if volume.headers:  # the index could not be written, and scanning the volume may fail
            return list(decode_index(encode_index(volume.headers, volume.end))[0])
        return self._read(volume).headers

    def is_needed(self, volume: Volume, header: RecordHeader) -> bool:
        """Return whether compaction must preserve a record: a live replica, or a tombstone that is still needed."""
        if header.offset >= volume.end:  # never committed: both its fsync and the truncation failed
            return False
        if header.kind is RecordKind.TOMBSTONE:
            return header.target_volume != volume.name.number and header.target_volume in self._volumes
        location = self._locations.get(header.handle)
        return location is not None and location.volume is volume and location.offset == header.offset

    def move(self, source: Volume, records: Sequence[tuple[RecordHeader, bytes]]) -> None:
        """Durably copy the still needed `records` from the volume file `source` to the one open for appending."""
        size = sum(header.size for header, _ in records if header.kind is RecordKind.REPLICA)
        with self._group_commit.paused():
            self._with_ballast(partial(self._move, source, records), size)

    def _move(self, source: Volume, records: Sequence[tuple[RecordHeader, bytes]]) -> None:
        self._check_usable()
        with self._translate_errors("compacting a volume"):
            present = self._writable()
            needed = [(header, (body,)) for header, body in records if self.is_needed(source, header)]
            if not needed:
                return
            had_outdated = source.has_outdated
            source.has_outdated = True  # the originals are now superseded, with no tombstones
            try:
                self._append_records(*present, needed)
            except OSError:
                if self._active is not None:  # the failed write was truncated completely
                    source.has_outdated = had_outdated
                raise

    def remove(self, volume: Volume) -> bool:
        """Delete a volume file if it has no live replicas, and return whether it was deleted."""
        with self._group_commit.paused():
            self._check_usable()
            if volume.replica_count:
                return False
            with self._translate_errors("removing a volume"):
                self._writable()  # keep the highest number in use, or an old tombstone could match a new record
                with opened_fd(self.directory, os.O_RDONLY | os.O_DIRECTORY) as directory:
                    volume.path.unlink(missing_ok=True)
                    volume.index_path.unlink(missing_ok=True)
                    if self._fsync:
                        os.fsync(directory)  # must be durable before tombstones for this volume are dropped
            self._drop(volume)
        return True

    def _drop(self, volume: Volume) -> None:
        """Forget a volume that has no file and no replicas. Commits are paused."""
        with self._lock:
            self._volumes.pop(volume.name.number, None)
            for other in self._volumes.values():
                other.live -= HEADER_SIZE * other.tombstones.pop(volume.name.number, 0)
        self._files.evict(volume.name.number)

    # --- damage -----------------------------------------------------------------------------------------------

    def forget_missing(self, on_lost: Callable[[ChunkHandle], None]) -> None:
        """Forget the volumes whose files have vanished, and call `on_lost` for each replica. May raise `OSError`.

        Nothing is written, so a file that is put back is loaded at the next startup.
        """
        with self._lock:
            known = list(self._volumes.values())
        names = set(names_in(self.directory))
        if not (unlisted := [volume for volume in known if volume.path.name not in names]):
            return
        with self._group_commit.paused():  # so that no record enters or leaves these volumes
            gone = {volume for volume in unlisted if not path_exists(volume.path)}
            if not self.disk.is_usable():
                return
            if self._active is not None and self._active[0] in gone:
                self._close_active()
            with self._lock:
                lost = [handle for handle, location in self._locations.items() if location.volume in gone]
            for handle in lost:
                on_lost(handle)
                self.forget(handle)
            for volume in gone:
                self._drop(volume)

    def held_by(self, volume: Volume) -> list[RecordHeader]:
        """Return record headers, without CRC and timestamp, for the live replicas in a volume file."""
        with self._lock:
            return [
                _header_at(handle, location)
                for handle, location in self._locations.items()
                if location.volume is volume
            ]

    @property
    def has_pinned(self) -> bool:
        """Whether a volume holds a damaged record that could not be copied to the quarantine."""
        with self._lock:
            return any(volume.is_pinned for volume in self._volumes.values())

    def forget(self, handle: ChunkHandle) -> None:
        """Drop a replica from memory only, because its tombstone could not be written.

        The replica reappears after a restart, unless its volume file has been compacted by then.
        """
        with self._lock:
            location = self._locations.pop(handle, None)
            if location is not None:
                self._discount(location)
                location.volume.has_outdated = True

    def copy_to_quarantine(self, handle: ChunkHandle, reason: str) -> bool:
        """Copy a corrupt replica to the quarantine; return whether the caller may now remove it with `delete`."""
        with self._group_commit.paused():  # compaction must not move the record meanwhile
            location = self._locations.get(handle)
            if location is None:
                return True
            is_kept = self._copy_to_quarantine(location.volume, _header_at(handle, location), reason)
            if location.volume.has_bad_sector and self._active is not None and self._active[0] is location.volume:
                self._retire()  # with an index, startup does not have to scan the bad sectors
        return is_kept

    def _copy_to_quarantine(self, volume: Volume, header: RecordHeader, reason: str) -> bool:
        """Copy what can be read of a record to the quarantine; return False if the record is still the only copy."""
        temporary, data = self.disk.temporary / id_text(header.handle), b""
        try:
            with opened_fd(volume.path, os.O_RDONLY) as fd:
                data, bad_pages = read_skipping_bad_pages(fd, header.start, header.size - HEADER_SIZE, gives_up=False)
            volume.has_bad_sector = volume.has_bad_sector or bool(bad_pages)
            if not data.strip(b"\0") and bad_pages:
                log.warning("damaged_replica_not_kept", handle=header.handle, reason="no part of it can be read")
                return True
            self._write_using_ballast(temporary, data)
            if self.disk.quarantine(temporary, reason):
                return True
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not data:
                return True  # the volume has vanished
            log.error("replica_not_quarantined", handle=header.handle, reason=error.strerror or str(error))
        with contextlib.suppress(OSError):  # the next startup empties tmp/
            temporary.unlink(missing_ok=True)
        return False

    def _write_using_ballast(self, path: Path, data: bytes) -> None:
        while True:
            try:
                return self._write_private(path, data)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not self._ballast.release(len(data)):
                    raise

    def close(self) -> None:
        """Close all files. Nothing needs to be flushed."""
        with self._group_commit.paused():
            self._is_closed = True
            self._close_active()
        self._files.close()

    @contextlib.contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self.disk.handle_error(error, operation) from None


def _ballast_for(volume: Volume) -> int:
    """Return the ballast size that covers the live records of a volume at the time when it qualifies for compaction."""
    steps = int(volume.end * (1 - GARBAGE_SHARE)) // BALLAST_SIZE
    return BALLAST_SIZE + (steps + bool(steps)) * BALLAST_SIZE


def _header_at(handle: ChunkHandle, location: RecordLocation) -> RecordHeader:
    return RecordHeader(RecordKind.REPLICA, location.offset, handle, location.length)


def _write_all(fd: int, buffers: Sequence[Buffer], offset: int) -> None:
    for part in batched(buffers, BUFFERS_MAX):
        size = sum(map(len, part))
        written = os.pwritev(fd, part, offset)
        if written < size:
            write_at(fd, b"".join(part)[written:], offset + written)
        offset += size
