"""An in-memory ChunkStore for tests and simulations.

Replicas are memfd files, so sendfile works on them.
"""

import os
import threading
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import TracebackType

from dfs.chunk.storage.layout import Footer
from dfs.chunk.storage.replicas import BlockSequence, Pace, Replica, ReplicaChanges, ReplicaWriter, Space
from dfs.errors import ChunkCorrupt, ChunkExists, ChunkNotFound, DfsError, DiskFull
from dfs.net.parts import DiskReport
from dfs.rules.checksum import Buffer, EdgeChecksumCache, first_bad_block
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.system.syscalls import memfd_create


def delete_each(
    delete: Callable[[ChunkHandle], bool],
    handles: Iterable[ChunkHandle],
    _is_ordered: Callable[[ChunkHandle], bool],
    on_error: Callable[[ChunkHandle, DfsError], None],
) -> int:
    """`FileStore.delete_all` for a store whose deletions take effect at once, so that none waits to be cancelled."""
    count = 0
    for handle in handles:
        try:
            count += delete(handle)
        except DfsError as error:
            on_error(handle, error)
    return count


class MemoryReader:
    """A reader with its own descriptor for a replica's memory file."""

    def __init__(self, fd: int, footer: Footer) -> None:
        self.fd = fd
        self.start = 0
        self.is_shared = False
        self.data = None
        self.edges: EdgeChecksumCache | None = None
        self.footer = footer

    def __enter__(self) -> MemoryReader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        os.close(self.fd)


class MemoryStore:
    """An implementation of dfs.chunk.storage.replicas.ChunkStore with `capacity` bytes."""

    def __init__(self, server_id: ServerId, capacity: int, clock: Clock = SYSTEM_CLOCK) -> None:
        self.server_id = server_id
        self.changes = ReplicaChanges()
        self._clock = clock
        self._capacity = capacity
        self._used = 0
        self._lock = threading.RLock()
        self._held: dict[ChunkHandle, tuple[Replica, int, Footer]] = {}
        self._being_written: set[ChunkHandle] = set()

    def create(
        self, handle: ChunkHandle, *, uses_reserve: bool = False, may_bypass_cache: bool = False
    ) -> MemoryReplicaWriter:
        with self._lock:
            if handle in self._held or handle in self._being_written:
                raise ChunkExists(f"chunk {id_text(handle)} already exists on this server; retry with a new handle")
            self.allocate(1, reserve_only=True)
            self._being_written.add(handle)
        return MemoryReplicaWriter(self, handle, memfd_create(id_text(handle)))

    def publish(self, writers: Sequence[ReplicaWriter]) -> None:
        for writer in writers:
            writer.publish()

    def adopt(
        self,
        path: Path,
        footer: Footer,
        *,
        is_full: bool = False,
    ) -> bool:
        return False

    def allocate(self, size: int, *, reserve_only: bool = False) -> None:
        """Allocate `size` bytes, or release them if `size` is negative; raise `DiskFull`."""
        with self._lock:
            if self._used + size > self._capacity:
                raise DiskFull(f"memory store of {self._capacity} bytes is full; write elsewhere")
            if not reserve_only:
                self._used += size

    def finish_writing(self, handle: ChunkHandle, fd: int, footer: Footer | None) -> Replica | None:
        """Release a writer's handle. If a footer is given, make the replica visible."""
        with self._lock:
            self._being_written.discard(handle)
            if footer is None:
                os.close(fd)
                return None
            replica = Replica(handle, footer.length, footer.crc, self._clock.wall_ms())
            self._held[handle] = (replica, fd, footer)
            self.changes.published(replica)  # under the lock, so that an immediate removal is reported after this
        return replica

    def open(self, handle: ChunkHandle) -> MemoryReader:
        with self._lock:
            entry = self._held.get(handle)
            if entry is None:
                raise ChunkNotFound(f"chunk server {id_text(self.server_id)} has no replica of chunk {id_text(handle)}")
            return MemoryReader(os.dup(entry[1]), entry[2])

    def replica(self, handle: ChunkHandle) -> Replica | None:
        with self._lock:
            entry = self._held.get(handle)
        return entry[0] if entry else None

    def damaged_files(self, handle: ChunkHandle) -> list[Path]:
        return []  # this store has no quarantine

    def delete_damaged(self, handle: ChunkHandle, *, is_replaced: bool) -> None:
        pass

    def handles(self) -> list[ChunkHandle]:
        with self._lock:
            return sorted(self._held)

    def delete(self, handle: ChunkHandle) -> bool:
        with self._lock:
            entry = self._held.pop(handle, None)
            if entry is not None:
                os.close(entry[1])
                self._used -= entry[2].length
            self.changes.removed(handle)
        return entry is not None

    def delete_all(
        self,
        handles: Iterable[ChunkHandle],
        is_ordered: Callable[[ChunkHandle], bool],
        on_error: Callable[[ChunkHandle, DfsError], None],
    ) -> int:
        return delete_each(self.delete, handles, is_ordered, on_error)

    def verify(self, handle: ChunkHandle, pace: Pace | None = None) -> bool:
        with self.open(handle) as opened:
            if pace is not None:
                pace(opened.footer.length)
            data = os.pread(opened.fd, opened.footer.length, 0)
            is_good = len(data) == opened.footer.length and first_bad_block(data, opened.footer.checksums) is None
        if not is_good:
            self.changes.found_corrupt(handle)
            self.delete(handle)
        return is_good

    def device_of(self, handle: ChunkHandle) -> int | None:
        return 0 if handle in self._held or handle in self._being_written else None

    def working_devices(self) -> set[int]:
        return {0}

    def disks(self) -> tuple[DiskReport, ...]:
        with self._lock:
            free, count = self._capacity - self._used, len(self._held)
        state, reason = ("ok", "") if free else ("full", "the capacity is used up")
        return (DiskReport("memory", self._capacity, free, count, state, reason),)

    def space(self) -> Space:
        with self._lock:
            return Space(self._capacity, self._capacity - self._used)

    def close(self) -> None:
        with self._lock:
            for _, fd, _ in self._held.values():
                os.close(fd)
            self._held.clear()


class MemoryReplicaWriter:
    """Writes one replica to a `MemoryStore`."""

    def __init__(self, store: MemoryStore, handle: ChunkHandle, fd: int) -> None:
        self._store = store
        self._handle = handle
        self._fd = fd
        self._blocks = BlockSequence(handle)
        self._crc = 0
        self._is_open = True

    def write(self, data: memoryview, checksums: Buffer) -> None:
        self._blocks.check_next(len(data))
        if first_bad_block(data, checksums) is not None:
            raise ChunkCorrupt(
                f"chunk {id_text(self._handle)}: a block does not match its checksum on arrival; resend",
                handle=id_text(self._handle),
                server=id_text(self._store.server_id),
            )
        self._store.allocate(len(data))
        os.pwrite(self._fd, data, self._blocks.length)
        self._blocks.add(len(data), checksums)

    def check(self, length: int, crc: int) -> None:
        self._blocks.check_finished(length, crc)
        self._crc = crc

    def publish(self) -> Replica:
        footer = Footer(self._handle, self._blocks.length, self._crc, bytes(self._blocks.checksums))
        self._is_open = False
        replica = self._store.finish_writing(self._handle, self._fd, footer)
        assert replica is not None
        return replica

    def discard(self) -> None:
        if self._is_open:
            self._is_open = False
            self._store.allocate(-self._blocks.length)
            self._store.finish_writing(self._handle, self._fd, None)
