"""A disk's `replicas.idx`: a cache of the chunk CRCs in the footers of its replica files.

The directories say which replicas exist; the index only saves reading their footers at startup. A record applies to a
file only if the handle, inode number, change time and size all match, so it never has to be invalidated: deletions are
not recorded, and a record that is stale, corrupt or missing costs one read.

The file is a sequence of 44-byte records, of which the last intact one of each handle counts. Integers are
little-endian.

    offset  size  field
    0       16    chunk handle
    16      8     inode number of the replica file
    24      8     its change time (`st_ctime`), in nanoseconds
    32      4     its size
    36      4     CRC32C of the data
    40      4     CRC32C of the preceding 40 bytes, seeded with 65536 * INDEX_VERSION + the replica format version

Records are appended outside the write path, without an fsync. After a copy or `chown -R` of the data directory, one
start reads all footers.

A listing alone would give the inode number without lstat(2), but file systems reuse inode numbers. A chunk that was
deleted and stored again could then be reported with its old length, and the leader deletes mismatched replicas.
"""

import contextlib
import os
import struct
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from dfs.chunk.storage import layout
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.runtime.log import get_logger
from dfs.system.descriptors import write_at
from dfs.system.files import Sync, opened_fd, replace_file

INDEX_FILE: Final = "replicas.idx"
INDEX_VERSION: Final = 1
SAVE_EVERY_S: Final = 5.0  # after a crash, the footers of the replicas written in this time are read
PENDING_MAX: Final = 100_000  # unsaved records; further ones are dropped
SLACK_COUNT: Final = 1024  # records beyond twice the live ones at which the file is rewritten
READ_COUNT: Final = 25_000  # records per read, about 1 MiB

_FILE: Final = struct.Struct("<16sQqI")  # handle, inode number, change time in ns, file size
_CRC: Final = struct.Struct("<I")
_BODY_SIZE: Final = _FILE.size + _CRC.size  # the chunk CRC follows the file's identity
RECORD_SIZE: Final = _BODY_SIZE + _CRC.size

Records = dict[bytes, bytes]  # by handle

log = get_logger(__name__)


def encode_record(handle: ChunkHandle, status: os.stat_result, crc: int) -> bytes:
    body = _file_identity(handle, status) + _CRC.pack(crc)
    return body + _CRC.pack(_record_crc(body))


def recorded_crc(record: bytes, handle: ChunkHandle, status: os.stat_result) -> int | None:
    """Return the chunk CRC in a record, or None unless the record describes exactly this file."""
    return _CRC.unpack_from(record, _FILE.size)[0] if record.startswith(_file_identity(handle, status)) else None


def _file_identity(handle: ChunkHandle, status: os.stat_result) -> bytes:
    return _FILE.pack(handle, status.st_ino, status.st_ctime_ns, min(status.st_size, 0xFFFFFFFF))


def _record_crc(body: bytes) -> int:
    """Return a CRC that depends on both formats, so that after a downgrade the footers are read and recognized."""
    return crc32c(body, INDEX_VERSION << 16 | layout.FORMAT_VERSION)


def _intact_records(data: bytes) -> Iterator[bytes]:
    for start in range(0, len(data) - RECORD_SIZE + 1, RECORD_SIZE):
        record = data[start : start + RECORD_SIZE]
        if _record_crc(record[:_BODY_SIZE]) == _CRC.unpack_from(record, _BODY_SIZE)[0]:
            yield record


class ReplicaIndex:
    """The index file of one disk. Thread-safe. No method raises: other code detects a full or broken disk."""

    def __init__(self, path: Path, draft: Path) -> None:
        self._path, self._draft = path, draft
        self._pending_lock = threading.Lock()
        self._pending: list[bytes] = []
        self._file_lock = threading.Lock()  # held during I/O
        self._count = 0  # records in the file, including useless ones
        self._count_max = SLACK_COUNT
        self._is_closed = False

    def load(self, track: Callable[[range], Iterable[int]] = iter) -> Records:
        """Return the last intact record of each handle. `track` wraps the offsets that are read, to show progress."""
        records: Records = {}
        self._count, piece_size = 0, READ_COUNT * RECORD_SIZE
        try:
            with opened_fd(self._path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK) as fd:
                size = os.fstat(fd).st_size
                for offset in track(range(0, size, piece_size)):
                    data = os.pread(fd, min(piece_size, size - offset), offset)
                    records.update((record[:ID_SIZE], record) for record in _intact_records(data))
                    self._count += len(data) // RECORD_SIZE  # the next append overwrites a torn or unreadable end
        except FileNotFoundError:
            list(track(range(0)))  # this step is complete
        except OSError as error:
            log.warning("replica_index_unreadable", path=self._path, reason=error.strerror or str(error))
        return records

    def set_live_count(self, count: int) -> None:
        """Set the size at which `compact` rewrites the file, given the number of replica files."""
        self._count_max = 2 * count + SLACK_COUNT

    def add(self, handle: ChunkHandle, status: os.stat_result, crc: int) -> None:
        """Queue the record of a replica file, without any I/O. `status` must be from after its last rename."""
        record = encode_record(handle, status, crc)
        with self._pending_lock:
            if len(self._pending) < PENDING_MAX:
                self._pending.append(record)

    def save(self) -> None:
        """Append the queued records, without an fsync. If there are none, the disk is not accessed."""
        with self._file_lock:
            with self._pending_lock:
                records, self._pending = self._pending, []
            if not records or self._is_closed:
                return
            try:
                with opened_fd(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK) as fd:
                    self._count = min(self._count, os.fstat(fd).st_size // RECORD_SIZE)  # it may have been deleted
                    write_at(fd, b"".join(records), self._count * RECORD_SIZE)
                self._count += len(records)
            except OSError as error:
                self._log_failure(error)

    def compact(self, is_live: Callable[[ChunkHandle], bool]) -> None:
        """Rewrite the file without the records of deleted replicas, if it has grown enough."""
        with self._file_lock:
            if self._count <= self._count_max or self._is_closed:
                return
            live = [record for handle, record in self.load().items() if is_live(ChunkHandle(handle))]
            try:
                # Without the fsync, a power failure could lose the whole index.
                replace_file(self._path, b"".join(live), Sync.CONTENT, mode=0o600, draft=self._draft)
            except OSError as error:
                self._log_failure(error)
                self._count_max = self._count + SLACK_COUNT
                with contextlib.suppress(OSError):
                    self._draft.unlink()
                return
            self._count = len(live)
            self.set_live_count(len(live))

    def close(self) -> None:
        """Stop writing the file, because another daemon may own the directory next."""
        with self._file_lock:
            self._is_closed = True

    def _log_failure(self, error: OSError) -> None:
        log.warning("replica_index_not_written", path=self._path, reason=error.strerror or str(error))
