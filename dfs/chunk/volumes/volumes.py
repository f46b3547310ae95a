"""The small replicas of one disk, together in a few append-only files. Why and how: docs/internals/small-files.md.

A record counts from the moment at which its group commit is on the disk; places change then, under the lock, which is
never held over input or output. Whoever writes or removes files has the commit's turn.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dfs.checksum import BLOCK_SIZE, Buffer, KnownEdges
from dfs.chunk.descriptors import DescriptorCache, OpenFile, is_there, opened_fd
from dfs.chunk.disk import Ballast, Disk
from dfs.chunk.group_commit import GroupCommit
from dfs.chunk.identity import sync_directory
from dfs.chunk.layout import Footer, decode_footer, file_size
from dfs.chunk.replicas import Replica
from dfs.chunk.volumes.records import (
    HEADER_SIZE,
    SALT_SIZE,
    RecordHeader,
    RecordKind,
    ScannedVolume,
    VolumeName,
    decode_index,
    encode_header,
    encode_index,
    read_around,
    read_volume,
)
from dfs.chunk.writeback import write_anew
from dfs.errors import ChunkNotFound, DiskFailed, DiskFull
from dfs.ids import ChunkHandle, id_text
from dfs.log import get_logger
from dfs.system.file_handle import write_at

VOLUME_CHUNK_MAX = 256 * 1024  # bytes of a chunk that goes into a volume; above it a file of its own costs little more
VOLUME_SIZE = 64 * 1024 * 1024  # bytes after which one is full; a start reads at most one per disk record by record
BATCH_SIZE_MAX = 8 * 1024 * 1024  # bytes in one group commit
GARBAGE_SHARE = 0.5  # of a full volume, from which on it is compacted
OPEN_VOLUMES_MAX = 64  # of one disk: 4 GiB of small chunks that are read without opening a file
WHOLE_SIZE_MAX = 16 * 1024  # bytes of a replica whose data are read with its footer, in one call of the system
DELETIONS_MAX = 10_000  # in one group commit
BUFFERS_MAX = 1000  # in one call of the system, which takes 1024

_VOLUME, _INDEX, _DRAFT = ".vol", ".idx", ".tmp"

log = get_logger(__name__)


@dataclass(slots=True, eq=False)
class Volume:
    """One volume. `end`: its durable bytes; `live`: those of records that count or are needed."""

    name: VolumeName
    path: Path
    end: int = 0
    live: int = 0
    replica_count: int = 0
    is_full: bool = False
    has_outdated: bool = False  # an outdated copy without a tombstone: must go before any other
    has_bad_place: bool = False  # some of it cannot be read: the drive can use another place once it has gone
    tombstones: Counter[int] = field(default_factory=Counter)  # how many are here, by the number of their volume
    headers: list[bytes] = field(default_factory=list)  # until its index has them

    @property
    def index_path(self) -> Path:
        return self.path.with_suffix(_INDEX)

    @property
    def is_worth_compacting(self) -> bool:
        is_bad = self.has_outdated or self.has_bad_place
        return self.is_full and (is_bad or self.end - self.live >= GARBAGE_SHARE * self.end)


class Place(NamedTuple):
    """Where a small replica is."""

    volume: Volume
    offset: int
    length: int


class OpenRecord:
    """A small replica that is being read (contract: dfs.chunk.replicas.ReplicaReader)."""

    __slots__ = ("_file", "_files", "data", "edges", "fd", "footer", "is_shared", "start")

    def __init__(
        self, files: DescriptorCache[OpenFile], file: OpenFile, start: int, footer: Footer, data: bytes | None
    ) -> None:
        self._files, self._file = files, file
        self.fd, self.start, self.footer, self.data = file.fd, start, footer, data
        self.is_shared = True
        self.edges: KnownEdges | None = None

    def __enter__(self) -> OpenRecord:
        return self

    def __exit__(self, *_error: object) -> None:
        self._files.release(self._file)


@dataclass(frozen=True, slots=True)
class _Write:
    """What somebody wants in the log: a replica with its body, or (`body` empty) the deletion of one."""

    handle: ChunkHandle
    moment_ms: int
    length: int = 0
    crc: int = 0
    body: tuple[Buffer, ...] = ()


class VolumeSet:
    """All volumes of one disk. Thread-safe; the store sees to it that one handle is not put and deleted at once."""

    def __init__(self, disk: Disk, *, fsync: bool, volume_size: int = VOLUME_SIZE) -> None:
        self.disk = disk
        self.folder = disk.path / "volumes"
        self._fsync = fsync
        self._volume_size = volume_size
        self._lock = threading.Lock()
        self._places: dict[ChunkHandle, Place] = {}
        self._volumes: dict[int, Volume] = {}
        self._present: tuple[Volume, int] | None = None  # the volume that is written to, and its descriptor
        self._is_closed = False
        self._last_number = 0  # of any volume that was begun: none is used twice
        self._files: DescriptorCache[OpenFile] = DescriptorCache(OPEN_VOLUMES_MAX)
        self._ballast = Ballast(disk)
        self._turns: GroupCommit[_Write] = GroupCommit(self._commit, batch_size_max=BATCH_SIZE_MAX)
        disk.place_of = self._place_of

    # --- start --------------------------------------------------------------------------------------------

    def load(self) -> list[Replica]:
        """Read all volumes; return the replicas that count. A disk that cannot be read is failed."""
        try:
            replicas = self._load()
            return [] if self.disk.has_failed else replicas  # it may have failed while damaged ones were set aside
        except OSError as error:
            self.disk.fail(f"reading the volumes in {self.folder} failed: {error.strerror or error}")
            return []

    def _load(self) -> list[Replica]:
        if not is_there(self.folder):
            self.folder.mkdir(mode=0o700)
            sync_directory(self.folder.parent)
        scans: list[tuple[Volume, ScannedVolume]] = []
        found = self._tidy()
        if self._fsync:
            sync_directory(self.folder)  # the process may have died before that; what is reported must be durable
        for name, path in found:
            volume = Volume(name, path)
            scan = self._read(volume)
            volume.end, volume.is_full, volume.has_bad_place = scan.end, scan.has_index, bool(scan.bad_pages)
            self._volumes[name.number] = volume
            self._last_number = name.number
            scans.append((volume, scan))
        if scans:
            self._resume(*scans[-1])
        replicas = self._resolve(scans)
        for volume, scan in scans:
            self._finish_scanned(volume, scan)
        return replicas

    def _read(self, volume: Volume) -> ScannedVolume:
        """Return what a volume holds, also when there are places that cannot be read; raise as `read_volume`."""
        read = partial(read_volume, volume.path, volume.index_path, volume.name)
        try:
            return read()
        except OSError as error:
            if error.errno != errno.EIO or not self.disk.can_write():
                raise
        return read(is_patient=True)

    def _tidy(self) -> list[tuple[VolumeName, Path]]:
        """Return the volumes by number; remove what a crash left of unfinished and outlived indexes."""
        names = sorted(entry.name for entry in os.scandir(self.folder))
        found: list[tuple[VolumeName, Path]] = []
        for text in names:
            path = self.folder / text
            name = VolumeName.parse(path.stem) if path.suffix == _VOLUME else None
            if name is not None:
                found.append((name, path))
            elif path.suffix == _DRAFT or (path.suffix == _INDEX and f"{path.stem}{_VOLUME}" not in names):
                path.unlink()
            elif path.suffix != _INDEX:
                log.warning("volume_ignored", path=path, reason="it is not named like a volume")
        return sorted(found, key=lambda item: item[0].number)

    def _resume(self, volume: Volume, scan: ScannedVolume) -> None:
        """Go on writing where the last volume's sound part ends."""
        if volume.is_full or volume.end >= self._volume_size:
            return
        fd = os.open(volume.path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        self._present = volume, fd
        if os.fstat(fd).st_size > volume.end:
            os.ftruncate(fd, volume.end)
        self._sync_found(fd, volume.end, scan)
        if is_there(volume.index_path):  # of a volume that was cut off: it would hide what is appended from here on
            volume.index_path.unlink()
            if self._fsync:
                sync_directory(self.folder)
        volume.headers = [encode_header(header, volume.name.salt) for header in scan.headers]

    def _resolve(self, scans: Sequence[tuple[Volume, ScannedVolume]]) -> list[Replica]:
        """Find the copy of each handle that counts: the last in log order, unless a tombstone names it."""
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
                self._places[handle] = Place(volume, header.offset, header.length)
                volume.live += header.size
                volume.replica_count += 1
                replicas.append(Replica(handle, header.length, header.crc, header.moment_ms))
        for volume in self._volumes.values():
            volume.live += HEADER_SIZE * sum(
                count for target, count in volume.tombstones.items() if target in self._volumes
            )
        return replicas

    def _finish_scanned(self, volume: Volume, scan: ScannedVolume) -> None:
        """Set damaged records aside; give a volume that is not written any more its index, which leaves them out."""
        for header, reason in scan.damaged:
            self._copy_aside(volume, header, reason)
        is_present = self._present is not None and self._present[0] is volume
        if is_present and (volume.has_outdated or scan.damaged or scan.bad_pages):
            self._retire()
        elif not is_present and not scan.has_index:
            with opened_fd(volume.path, os.O_RDWR | os.O_NOFOLLOW) as fd:
                self._sync_found(fd, volume.end, scan)
            volume.headers = [encode_header(header, volume.name.salt) for header in scan.headers]
            self._finish(volume)

    def _sync_found(self, fd: int, end: int, scan: ScannedVolume) -> None:
        """Make the last batch durable, which an earlier process may not have synced; those before it were."""
        if self._fsync:
            write_anew(fd, max(0, end - 2 * BATCH_SIZE_MAX), end, scan.bad_pages)
            os.fdatasync(fd)

    # --- reading ------------------------------------------------------------------------------------------

    def holds(self, handle: ChunkHandle) -> bool:
        return handle in self._places

    def _place_of(self, handle: ChunkHandle) -> Hashable:
        """Return what small replicas have in common that one bad place may hit."""
        place = self._places.get(handle)
        return handle if place is None else (place.volume.name.number, place.offset // BLOCK_SIZE)

    def open(self, handle: ChunkHandle) -> OpenRecord:
        """Open a replica; raise `ChunkNotFound`, `ChunkCorrupt` or `VersionMismatch` (for its footer), or `OSError`."""
        while True:
            place = self._places.get(handle)
            if place is None:
                raise ChunkNotFound(f"the volumes of {self.disk.path} hold no replica of chunk {id_text(handle)}")
            try:
                file = self._opened(place.volume)
            except FileNotFoundError:
                if self._places.get(handle) is place:
                    raise
                continue  # its volume was compacted at this moment: look again
            start, size, whole = place.offset + HEADER_SIZE, file_size(place.length), b""
            try:
                if place.length <= WHOLE_SIZE_MAX:
                    with contextlib.suppress(OSError):  # the footer is read, and judged, by itself then
                        whole = os.pread(file.fd, size, start)
                if len(whole) == size:
                    data, end = whole[: place.length], whole[place.length :]
                else:
                    data, end = None, os.pread(file.fd, size - place.length, start + place.length)
                return OpenRecord(self._files, file, start, decode_footer(end, place.length, handle), data)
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
        """Let the next reader of a replica open its volume anew."""
        place = self._places.get(handle)
        if place is not None:
            self._files.evict(place.volume.name.number)

    # --- writing ------------------------------------------------------------------------------------------

    def append(self, records: Sequence[tuple[Replica, Buffer, bytes]]) -> None:
        """Make replicas durable, all with one sync or none; they can be opened when this returns.

        `records`: replica, data, footer. Raise `DiskFull`, `DiskFailed`, `Overloaded`.
        """
        writes = tuple(
            _Write(replica.handle, replica.published_ms, replica.length, replica.crc, (data, footer))
            for replica, data, footer in records
        )
        self._turns.submit(writes, sum(HEADER_SIZE + len(data) + len(footer) for _, data, footer in records))

    def delete(self, handle: ChunkHandle, now_ms: int) -> None:
        """Make the end of a replica durable; its bytes are garbage from then on. Raise as `append`."""
        self._turns.submit((_Write(handle, now_ms),), HEADER_SIZE)

    def delete_all(self, handles: Sequence[ChunkHandle], now_ms: int) -> None:
        """Likewise for many, with a sync for each DELETIONS_MAX of them."""
        for start in range(0, len(handles), DELETIONS_MAX):
            writes = tuple(_Write(handle, now_ms) for handle in handles[start : start + DELETIONS_MAX])
            self._turns.submit(writes, HEADER_SIZE * len(writes))

    def _check_usable(self) -> None:
        if self._is_closed:  # a writer that outlived its daemon: the directory may be another's already
            raise DiskFailed(f"the volumes of {self.disk.path} are closed; this chunk server is stopping")
        self.disk.check_room(0)

    def _commit(self, batch: list[_Write]) -> None:
        """Append a batch and sync once; then, and not before, it counts."""
        self._find_room(partial(self._append_all, batch), are_deletions=not any(write.body for write in batch))

    def _find_room(self, append: Callable[[], None], *, are_deletions: bool) -> None:
        """Append; on a full disk there is room for deletions, too."""
        while True:
            try:
                append()
            except DiskFull:
                if not are_deletions or not self._ballast.release():
                    raise
            else:
                return

    def _append_all(self, batch: list[_Write]) -> None:
        self._check_usable()
        with self._errors_judged("appending to a volume"):
            records = [(header, write.body) for write in batch if (header := self._header(write)) is not None]
            self._append_records(*self._writable(), records)

    def _header(self, write: _Write) -> RecordHeader | None:
        """Return the header of a write, its offset still open; None when there is nothing to delete any more."""
        handle = write.handle
        if write.body:
            return RecordHeader(RecordKind.REPLICA, 0, handle, write.length, write.crc, write.moment_ms)
        place = self._places.get(handle)
        if place is None:
            return None
        number = place.volume.name.number
        return RecordHeader(RecordKind.TOMBSTONE, 0, handle, 0, 0, write.moment_ms, number, place.offset)

    def _append_records(
        self, volume: Volume, fd: int, records: Sequence[tuple[RecordHeader, tuple[Buffer, ...]]]
    ) -> None:
        """Append to the present volume, durably, and let the records count; raise `OSError`."""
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
                    place = self._places.get(header.handle)
                    target = header.target_volume, header.target_offset
                    if place is not None and (place.volume.name.number, place.offset) == target:  # no later life of it
                        self._discount(self._places.pop(header.handle))
                    volume.tombstones[header.target_volume] += 1
                else:
                    if (moved := self._places.get(header.handle)) is not None:
                        self._discount(moved)
                    self._places[header.handle] = Place(volume, header.offset, header.length)
                    volume.replica_count += 1
                volume.live += header.size
                volume.headers.append(head)
            volume.end = end

    @staticmethod
    def _discount(place: Place) -> None:
        place.volume.live -= HEADER_SIZE + file_size(place.length)
        place.volume.replica_count -= 1

    def _write_durably(self, volume: Volume, fd: int, buffers: list[Buffer]) -> None:
        """Append behind the durable end; after a failure nothing of it is left there, or the volume is given up."""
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
            if is_written:  # what is on the disk now is not known: not one more byte goes into this volume
                self._retire()
            raise

    def _sync(self, fd: int) -> None:
        if self._fsync:
            os.fdatasync(fd)

    # --- the life of a volume -------------------------------------------------------------------------------

    def _writable(self) -> tuple[Volume, int]:
        """Return the present volume and its descriptor, a new one when the last is full; raise `OSError`."""
        if self._present is not None and self._present[0].end >= self._volume_size:
            self._retire()
        if self._present is None:
            self._last_number += 1
            name = VolumeName(self._last_number, os.urandom(SALT_SIZE))
            path = self.folder / f"{name.text}{_VOLUME}"
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            try:
                if self._fsync:
                    sync_directory(self.folder)
            except OSError:
                os.close(fd)
                path.unlink(missing_ok=True)
                raise
            volume = Volume(name, path)
            with self._lock:
                self._volumes[name.number] = volume
            self._present = volume, fd
        return self._present

    def _retire(self) -> None:
        """Write no more into the present volume."""
        if self._present is None:
            return
        volume, fd = self._present
        self._present = None
        with contextlib.suppress(OSError):  # what had to be on the disk was synced
            os.close(fd)
        self._finish(volume)

    def _finish(self, volume: Volume) -> None:
        """Write the index of a full volume; without one the next start reads the volume itself."""
        draft = volume.path.with_suffix(_DRAFT)
        try:
            self._write_private(draft, encode_index(volume.headers, volume.end))
            draft.rename(volume.index_path)
            volume.headers = []
        except OSError as error:
            log.warning("volume_index_not_written", volume=volume.path, reason=error.strerror or str(error))
        with self._lock:
            volume.is_full = True

    def _write_private(self, path: Path, data: bytes) -> None:
        """Write a file anew, durably, that only the daemon's user may read."""
        with opened_fd(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW) as fd:
            _write_all(fd, [data], 0)
            self._sync(fd)

    # --- compaction (dfs.chunk.volumes.compaction decides when) -----------------------------------------------------

    def worst(self) -> Volume | None:
        """Return the volume that is to be compacted next."""
        with self._lock:
            worth = [volume for volume in self._volumes.values() if volume.is_worth_compacting]
            return max(worth, key=self._urgency, default=None)

    def _urgency(self, volume: Volume) -> tuple[bool, bool, int, int]:
        """Return what is greatest for the volume to be compacted next; the lock is held.

        A full disk has little room for what must outlive a volume: no replica, then, and few tombstones.
        """
        number, is_empty = volume.name.number, not volume.replica_count
        tombstones = sum(n for target, n in volume.tombstones.items() if target != number and target in self._volumes)
        return volume.has_outdated, is_empty, -tombstones if is_empty else 0, volume.end - volume.live

    def restore_ballast(self) -> None:
        """Take the room for deletions on a full disk again."""
        with self._turns.paused():
            if not self._is_closed:
                self._ballast.restore()

    def headers(self, volume: Volume) -> list[RecordHeader]:
        """Return the headers of a full volume; raise as `read_volume`."""
        if volume.headers:  # there was no room for its index, and to read all of it may fail
            return list(decode_index(encode_index(volume.headers, volume.end))[0])
        return self._read(volume).headers

    def is_needed(self, volume: Volume, header: RecordHeader) -> bool:
        """Whether a record of `volume` must outlive it."""
        if header.offset >= volume.end:  # it was not synced, and could not be cut off: it never counted
            return False
        if header.kind is RecordKind.TOMBSTONE:
            return header.target_volume != volume.name.number and header.target_volume in self._volumes
        place = self._places.get(header.handle)
        return place is not None and place.volume is volume and place.offset == header.offset

    def move(self, source: Volume, records: Sequence[tuple[RecordHeader, bytes]]) -> None:
        """Append what is still needed of some records of `source` to the present volume, durably."""
        are_deletions = all(header.kind is RecordKind.TOMBSTONE for header, _ in records)
        with self._turns.paused():
            self._find_room(partial(self._move, source, records), are_deletions=are_deletions)

    def _move(self, source: Volume, records: Sequence[tuple[RecordHeader, bytes]]) -> None:
        self._check_usable()
        with self._errors_judged("compacting a volume"):
            present = self._writable()
            needed = [(header, (body,)) for header, body in records if self.is_needed(source, header)]
            if not needed:
                return
            had_outdated = source.has_outdated
            source.has_outdated = True  # from here on it holds copies that only their copies hide
            try:
                self._append_records(*present, needed)
            except OSError:
                if self._present is not None:  # nothing of them was left there
                    source.has_outdated = had_outdated
                raise

    def remove(self, volume: Volume) -> bool:
        """Remove a volume of which nothing counts any more; whether that was so."""
        with self._turns.paused():
            self._check_usable()
            if volume.replica_count:
                return False
            with self._errors_judged("removing a volume"):
                self._writable()  # the highest number stays in use: an old tombstone must not name a new record
                with opened_fd(self.folder, os.O_RDONLY | os.O_DIRECTORY) as folder:
                    volume.path.unlink(missing_ok=True)
                    volume.index_path.unlink(missing_ok=True)
                    if self._fsync:
                        os.fsync(folder)  # before any tombstone that names this volume may go
            with self._lock:
                del self._volumes[volume.name.number]
                for other in self._volumes.values():
                    other.live -= HEADER_SIZE * other.tombstones.pop(volume.name.number, 0)
        self._files.evict(volume.name.number)
        return True

    # --- damage -----------------------------------------------------------------------------------------------

    def held_by(self, volume: Volume) -> list[RecordHeader]:
        """Return where the replicas are that count and are in `volume`: headers without CRC and moment."""
        with self._lock:
            return [_header_at(handle, place) for handle, place in self._places.items() if place.volume is volume]

    def forget(self, handle: ChunkHandle) -> None:
        """Count a replica as garbage whose end could not be made durable: until its volume goes, a start finds it."""
        with self._lock:
            place = self._places.pop(handle, None)
            if place is not None:
                self._discount(place)
                place.volume.has_outdated = True

    def copy_aside(self, handle: ChunkHandle, reason: str) -> None:
        """Put a copy of a damaged replica into the quarantine; `delete` takes the replica itself away."""
        place = self._places.get(handle)
        if place is None:
            return
        self._copy_aside(place.volume, _header_at(handle, place), reason)
        if place.volume.has_bad_place:
            with self._turns.paused():
                if self._present is not None and self._present[0] is place.volume:
                    self._retire()  # with an index no start has to read all of it

    def _copy_aside(self, volume: Volume, header: RecordHeader, reason: str) -> None:
        draft = self.disk.temporary / id_text(header.handle)
        try:
            with opened_fd(volume.path, os.O_RDONLY) as fd:
                data, bad_pages = read_around(fd, header.start, header.size - HEADER_SIZE)
            volume.has_bad_place = volume.has_bad_place or bool(bad_pages)
            self._write_private(draft, data)
        except OSError as error:
            volume.has_bad_place = volume.has_bad_place or error.errno == errno.EIO
            log.warning("damaged_replica_not_kept", handle=header.handle, reason=error.strerror or str(error))
            with contextlib.suppress(OSError):  # the next start empties tmp/
                draft.unlink(missing_ok=True)
            return
        self.disk.quarantine(draft, reason)

    def close(self) -> None:
        """Let go of all files; nothing needs to be written."""
        with self._turns.paused():
            self._is_closed = True
            if self._present is not None:
                with contextlib.suppress(OSError):  # what had to be on the disk was synced
                    os.close(self._present[1])
                self._present = None
        self._files.close()

    @contextlib.contextmanager
    def _errors_judged(self, doing: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise self.disk.judge(error, doing) from None


def _header_at(handle: ChunkHandle, place: Place) -> RecordHeader:
    return RecordHeader(RecordKind.REPLICA, place.offset, handle, place.length)


def _write_all(fd: int, buffers: Sequence[Buffer], offset: int) -> None:
    for first in range(0, len(buffers), BUFFERS_MAX):
        part = buffers[first : first + BUFFERS_MAX]
        size = sum(map(len, part))
        written = os.pwritev(fd, part, offset)
        if written < size:
            write_at(fd, b"".join(part)[written:], offset + written)
        offset += size
