"""Replica types, the chunk store interface, range reads and the queue of replica changes for the leader.

`FileStore` and the test double `MemoryStore` both implement the interface and pass tests/contract/test_chunk_store.py.
"""

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Protocol

from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, Footer
from dfs.errors import ChunkCorrupt, DiskFailed, InvalidArgument, LimitExceeded
from dfs.net.messages import RANGES_MAX, RANGES_SIZE_MAX
from dfs.net.parts import DiskReport, ReplicaReport
from dfs.rules.checksum import (
    BLOCK_SIZE,
    CRC_SIZE,
    Buffer,
    EdgeChecksumCache,
    block_count,
    combine_blocks,
    covering,
    edges_of,
)
from dfs.rules.ids import ChunkHandle, ServerId, id_text


@dataclass(frozen=True, slots=True)
class Replica:
    """A sealed chunk stored on this server: `length` bytes with CRC32C `crc`. `published_ms` is wall-clock time."""

    handle: ChunkHandle
    length: int
    crc: int
    published_ms: int

    def report(self) -> ReplicaReport:
        return ReplicaReport(self.handle, self.length, self.crc)


@dataclass(frozen=True, slots=True)
class Space:
    """The capacity and free space of one or more disks, in bytes. `free` excludes the `disk_reserve` setting."""

    capacity: int
    free: int


Pace = Callable[[int], None]  # throttle, called with the size of the next read; may block, or raise to abort
SpaceProbe = Callable[[Path], Space]  # space of a data directory, including the reserve; may raise OSError


class ReplicaWriter(Protocol):
    """A replica being written. Readers cannot see it until `publish` commits it. Not thread-safe."""

    def write(self, data: memoryview, checksums: Buffer) -> None:
        """Verify `data` against `checksums` and append it. Only the last block of a chunk may be partial.

        Raise `ChunkCorrupt`, `DiskFull`, `DiskFailed` or `LimitExceeded`, or `InvalidArgument` after a partial block.
        """

    def check(self, length: int, crc: int) -> None:
        """Raise `ChunkCorrupt` or `InvalidArgument` unless the data written has this length and CRC."""

    def publish(self) -> Replica:
        """Make the replica durable and readable, and queue it for the next heartbeat.

        Call `check` first. On `DiskFull` or `DiskFailed`, the replica is discarded.
        """

    def discard(self) -> None:
        """Remove all data of an incomplete replica. A no-op after `publish` has committed it."""


class ReplicaData(Protocol):
    """The data of a replica that is not read from a file, such as `bytes`."""

    def __getitem__(self, span: slice, /) -> bytes: ...


class ReplicaReader(Protocol):
    """An open replica. It stays readable until the `with` block ends, even if it is deleted concurrently."""

    fd: int  # the data is `footer.length` bytes at offset `start`; use only pread or sendfile
    start: int
    is_shared: bool  # whether the file also contains other replicas
    footer: Footer
    edges: EdgeChecksumCache | None  # cached partial-block checksums, shared by all readers while the replica is open

    @property
    def data(self) -> ReplicaData | None:
        """The complete data, if it was small enough to be read together with the footer, or is decoded."""

    def __enter__(self) -> ReplicaReader: ...

    def __exit__(self, *_error: object) -> None: ...


class ChunkStore(Protocol):
    """The replicas of one chunk server. Thread-safe."""

    server_id: ServerId
    changes: ReplicaChanges  # added and removed replicas, for the heartbeats

    def create(
        self, handle: ChunkHandle, *, uses_reserve: bool = False, may_bypass_cache: bool = False
    ) -> ReplicaWriter:
        """Start writing a new replica. Raise `ChunkExists`, `DiskFull`, `DiskFailed` or `Overloaded`.

        With `uses_reserve`, the replica may use half of `disk_reserve`. With `may_bypass_cache`, it may be written with
        direct I/O, so the data must be in page-aligned buffers.
        """

    def publish(self, writers: Sequence[ReplicaWriter]) -> None:
        """Make several written replicas durable and readable. Small replicas on the same disk share one fsync.

        Raise like `ReplicaWriter.publish`. Some replicas may be published by then; the caller must discard the rest.
        """

    def adopt(self, path: Path, footer: Footer, *, is_full: bool = False) -> bool:
        """Turn an existing file into a replica without copying its data, and drop any bytes after the data.

        Return False and change nothing if the store cannot keep the replica in this file; the caller must then copy the
        data. With `is_full` (there was no space for a copy), a replica of any size is accepted. Raise `ChunkExists`,
        `DiskFull` or `DiskFailed`; after any failure, the file still contains the data.
        """

    def open(self, handle: ChunkHandle) -> ReplicaReader:
        """Open a replica for reading, or a damaged one if there is no other; the reader must verify the data.

        Raise `ChunkNotFound`, `ChunkCorrupt` (if the checksum list is damaged) or `DiskFailed`.
        """

    def replica(self, handle: ChunkHandle) -> Replica | None:
        """Return a replica that is not known to be damaged. `handles` and `delete` also ignore damaged replicas."""

    def damaged_files(self, handle: ChunkHandle) -> list[Path]:
        """Return the quarantined files of a chunk."""

    def delete_damaged(self, handle: ChunkHandle, *, is_replaced: bool) -> None:
        """Delete the damaged replicas of a chunk on the leader's order. Raise like `delete`.

        With `is_replaced`, nothing is deleted unless this server has another replica and finds it intact.
        """

    def handles(self) -> list[ChunkHandle]:
        """Return the handles of all stored replicas in ascending order."""

    def delete(self, handle: ChunkHandle) -> bool:
        """Delete a replica and return whether it existed. The leader is notified of the removal in either case.

        Raise `DiskFull`, `DiskFailed` or `Overloaded` if the deletion cannot be made durable; the replica then remains.
        """

    def verify(self, handle: ChunkHandle, pace: Pace | None = None) -> bool:
        """Verify every block of a replica, quarantine it if it is corrupt, and return whether it is intact.

        Raise `ChunkNotFound` if the replica is unknown or its file has vanished. With `pace`, reads are throttled, come
        from the disk rather than the page cache, and are not left in the cache.
        """

    def device_of(self, handle: ChunkHandle) -> int | None:
        """Return the device number of the disk that holds a replica or is receiving it, or None."""

    def working_devices(self) -> set[int]:
        """Return the device numbers of the disks that have not failed and are not draining. Does no I/O."""

    def disks(self) -> tuple[DiskReport, ...]: ...

    def space(self) -> Space:
        """Return the total space of the disks in service, counting a device with several data directories once."""

    def close(self) -> None: ...


class BlockSequence:
    """Accumulates the block checksums of a replica being written and validates each append."""

    def __init__(self, handle: ChunkHandle) -> None:
        self._handle = handle
        self.length = 0
        self.checksums = bytearray()

    def check_next(self, size: int) -> None:
        """Raise unless `size` more bytes may be appended."""
        if self.length % BLOCK_SIZE:
            raise InvalidArgument(f"chunk {id_text(self._handle)}: data follows a short block at offset {self.length}")
        if self.length + size > CHUNK_SIZE_MAX:
            raise LimitExceeded(f"chunk {id_text(self._handle)} would exceed the limit of {CHUNK_SIZE_MAX} bytes")

    def add(self, size: int, checksums: Buffer) -> None:
        self.checksums += checksums
        self.length += size

    def check_finished(self, length: int, crc: int) -> None:
        """Raise unless the data written so far is exactly `length` bytes with CRC32C `crc`."""
        name = id_text(self._handle)
        if length == 0:
            raise InvalidArgument(f"chunk {name} is empty; a chunk must contain at least one byte")
        if length != self.length:
            raise InvalidArgument(f"chunk {name}: expected {length} bytes, but {self.length} were written")
        if combine_blocks(self.checksums, length) != crc:
            raise ChunkCorrupt(
                f"chunk {name}: the block checksums are valid but do not combine to the expected chunk CRC"
            )


def ranges_size(handle: ChunkHandle, offsets: Sequence[int], lengths: Sequence[int]) -> int:
    """Return the total size of the ranges in a ReadRanges request; raise `InvalidArgument` if they are invalid."""
    size = sum(lengths)
    is_valid = len(offsets) == len(lengths) and 0 < len(offsets) <= RANGES_MAX and 0 < size <= RANGES_SIZE_MAX
    if not is_valid or min(offsets) < 0 or min(lengths) <= 0:
        raise InvalidArgument(
            f"invalid read of {len(offsets)} ranges ({size} bytes) of chunk {id_text(handle)}: expected 1 to "
            f"{RANGES_MAX} non-empty ranges of at most {RANGES_SIZE_MAX} bytes in total"
        )
    return size


def read_ranges(opened: ReplicaReader, offsets: Sequence[int], lengths: Sequence[int]) -> tuple[Buffer, bytes, bytes]:
    """Read byte ranges of a replica and return the (data, checksums, edges) fields of a `ReadRangesReply`.

    Raise `InvalidArgument` or `DiskFailed`.
    """
    if len(offsets) == 1:
        return _read_range(opened, offsets[0], lengths[0])
    data, checksums, edges = bytearray(), bytearray(), bytearray()
    for offset, length in zip(offsets, lengths, strict=True):
        # The view keeps whole blocks alive, so copy the requested bytes and let the blocks be freed.
        found = _read_range(opened, offset, length)
        data += found[0]
        checksums += found[1]
        edges += found[2]
    return data, bytes(checksums), bytes(edges)


def _read_range(opened: ReplicaReader, offset: int, length: int) -> tuple[memoryview, bytes, bytes]:
    start, end = covering(offset, length, opened.footer.length)
    checksums = checksums_of(opened.footer, start, max(end, offset + length) - start)
    known = opened.edges
    edges = None if known is None else known.of(offset, length)
    if edges is not None:
        return memoryview(read_bytes(opened, offset, length)), checksums, edges
    blocks, skip = memoryview(read_bytes(opened, start, end - start)), offset - start
    if known is not None and len(blocks) == BLOCK_SIZE:
        known.record(start, blocks)
        edges = known.of(offset, length)
    return blocks[skip : skip + length], checksums, edges or edges_of(blocks, skip, length)


def read_bytes(opened: ReplicaReader, offset: int, length: int) -> bytes:
    """Read exactly `length` bytes of a replica at `offset`; raise `DiskFailed` on an error or a short read."""
    if opened.data is not None:
        return opened.data[offset : offset + length]
    try:
        data = os.pread(opened.fd, length, opened.start + offset)
    except OSError as error:
        raise DiskFailed(f"cannot read the replica: {error.strerror}") from None
    if len(data) != length:
        raise DiskFailed(f"the replica file is truncated: it ends before byte {opened.start + offset + length}")
    return data


def checksums_of(footer: Footer, offset: int, length: int) -> bytes:
    """Return the block checksums of a range; raise `InvalidArgument` unless it is block-aligned and in bounds."""
    end = offset + length
    is_aligned = offset % BLOCK_SIZE == 0 and (end % BLOCK_SIZE == 0 or end == footer.length)
    if offset < 0 or length <= 0 or end > footer.length or not is_aligned:
        raise InvalidArgument(
            f"bytes [{offset}, {end}) of chunk {id_text(footer.handle)} are not whole {BLOCK_SIZE}-byte blocks "
            f"within its {footer.length} bytes"
        )
    return footer.checksums[offset // BLOCK_SIZE * CRC_SIZE : block_count(end) * CRC_SIZE]


CHANGES_MAX = 50_000  # unacknowledged changes; beyond this, a full report is cheaper


@dataclass(frozen=True, slots=True)
class ChangeBatch:
    """Replica changes for one heartbeat. Each entry holds the added replica, or None for a removal."""

    entries: tuple[tuple[ChunkHandle, Replica | None], ...]
    corrupt: tuple[ChunkHandle, ...] = ()  # the subset of `removed` that was found corrupt or missing

    @property
    def added(self) -> tuple[Replica, ...]:
        return tuple(replica for _, replica in self.entries if replica is not None)

    @property
    def removed(self) -> tuple[ChunkHandle, ...]:
        return tuple(handle for handle, replica in self.entries if replica is None)


class DamageChanges:
    """The chunks of which this server has a damaged replica, and the changes that the leader has not acknowledged.

    Any thread may add changes; one thread sends and acknowledges batches.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._damaged: set[ChunkHandle] = set()
        self._pending: dict[ChunkHandle, bool] = {}

    def update(self, handle: ChunkHandle, is_damaged: Callable[[ChunkHandle], bool]) -> None:
        """Record a chunk's state. `is_damaged` is called under the lock, so concurrent updates end with the latest."""
        with self._lock:
            self._pending[handle] = is_damaged(handle)
            (self._damaged.add if self._pending[handle] else self._damaged.discard)(handle)

    def __contains__(self, handle: ChunkHandle) -> bool:
        return handle in self._damaged

    def handles(self) -> list[ChunkHandle]:
        with self._lock:
            return list(self._damaged)

    def restart(self) -> None:
        """Queue all damaged replicas again, for a leader that knows none of them."""
        with self._lock:
            self._pending = dict.fromkeys(self._damaged, True)

    def batch(self, limit: int) -> dict[ChunkHandle, bool]:
        """Return the oldest `limit` changes: for each chunk, whether this server now has a damaged replica."""
        with self._lock:
            return dict(islice(self._pending.items(), limit))

    def acknowledge(self, batch: Mapping[ChunkHandle, bool]) -> None:
        with self._lock:
            for handle, is_damaged in batch.items():
                if self._pending.get(handle) is is_damaged:
                    del self._pending[handle]


class ReplicaChanges:
    """The added and removed replicas that the leader has not yet acknowledged in a heartbeat reply.

    Any thread may add changes; one thread sends and acknowledges batches.
    """

    def __init__(self, changes_max: int = CHANGES_MAX) -> None:
        self.damage = DamageChanges()
        self._changes_max = changes_max
        self._lock = threading.Lock()
        self._pending: dict[ChunkHandle, Replica | None] = {}
        self._must_report = False
        self._suspect: set[ChunkHandle] = set()  # found corrupt and about to be removed
        self._corrupt: set[ChunkHandle] = set()  # pending removals that were caused by corruption
        self._corrupt_count = 0

    def published(self, replica: Replica) -> None:
        self._record(replica.handle, replica)

    def found_corrupt(self, handle: ChunkHandle) -> None:
        """Mark a replica as corrupt or missing, so that the leader can tell its removal from an ordered deletion."""
        with self._lock:
            if len(self._suspect) < self._changes_max:
                self._suspect.add(handle)

    def removed(self, handle: ChunkHandle) -> None:
        self._record(handle, None)

    @property
    def corrupt_count(self) -> int:
        """The number of replicas removed as corrupt since startup."""
        with self._lock:
            return self._corrupt_count

    def _record(self, handle: ChunkHandle, replica: Replica | None) -> None:
        with self._lock:
            self._pending.pop(handle, None)  # a new state goes to the end of the queue
            self._corrupt.discard(handle)
            if len(self._pending) >= self._changes_max:
                self._pending.clear()
                self._corrupt.clear()
                self._must_report = True
            self._pending[handle] = replica
            if handle in self._suspect:
                self._suspect.discard(handle)
                if replica is None:
                    self._corrupt.add(handle)
                    self._corrupt_count += 1

    def batch(self, limit: int) -> ChangeBatch:
        """Return the oldest `limit` replica changes. They stay queued until the leader acknowledges them."""
        with self._lock:
            entries = tuple(islice(self._pending.items(), limit))
            corrupt = tuple(handle for handle, _ in entries if handle in self._corrupt) if self._corrupt else ()
            return ChangeBatch(entries, corrupt)

    def acknowledge(self, batch: ChangeBatch) -> None:
        """Drop the replica changes that the leader has acknowledged, unless the replica has changed again since."""
        with self._lock:
            for handle, replica in batch.entries:
                if handle in self._pending and self._pending[handle] is replica:
                    del self._pending[handle]
                    self._corrupt.discard(handle)

    def must_report(self) -> bool:
        """Return whether the leader needs the full replica list: the change queue overflowed or a report failed."""
        with self._lock:
            return self._must_report

    def report_begins(self) -> None:
        """Clear the flag that requests a full replica report to the leader.

        Call this before listing the replicas, so that a later overflow of the change queue sets the flag again.
        """
        with self._lock:
            self._must_report = False

    def report_failed(self) -> None:
        """Request another full replica report, because the leader did not acknowledge all of the last one."""
        with self._lock:
            self._must_report = True

    def __len__(self) -> int:
        with self._lock:
            return len(self._pending)
