"""Makes new replicas durable.

A large replica is written in `tmp/`, fsynced and renamed into `chunks/`. It enters the catalog only after the directory
is fsynced too. No repair is needed after a crash: files in `tmp/` were never acknowledged, and a file in `chunks/` is
either complete or fails its checksums.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.chunk.storage.catalog import ReplicaCatalog
from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.layout import Footer, encode_footer, file_size
from dfs.chunk.storage.replicas import BlockSequence, Replica
from dfs.chunk.storage.volumes.volumes import VolumeSet
from dfs.chunk.storage.writeback import start_writeback
from dfs.errors import ChunkCorrupt, DfsError, DiskFailed
from dfs.rules.checksum import BLOCK_SIZE, Buffer, first_bad_block
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.metrics import Histogram
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd, sync_directory

WRITEBACK_SIZE = 8 * 1024 * 1024  # start writeback after this many bytes, to keep the final fsync short


class FileReplicaWriter:
    """Writes one replica to a disk (implements dfs.chunk.storage.replicas.ReplicaWriter).

    The data is buffered in memory up to `kept_max` bytes, for a volume (a file shared by small replicas), and spills
    to a file of its own beyond that.
    """

    def __init__(
        self, catalog: ReplicaCatalog, disk: Disk, handle: ChunkHandle, *, fsync: bool, kept_max: int, syncs: Histogram
    ) -> None:
        self._catalog, self._fsync, self._kept_max, self._syncs = catalog, fsync, kept_max, syncs
        self._disk = disk
        self._volumes = catalog.volumes[disk]
        self._handle = handle
        self._kept = bytearray()
        self._fd = -1
        self._path = disk.temporary  # set to the replica's file by `begin_file`
        self._blocks = BlockSequence(handle)
        self._crc = 0
        self._flushed = 0  # bytes for which writeback has been started
        self._is_open = True
        self._direct_size = 0  # bytes that bypassed the page cache
        self.uses_reserve = False
        self.may_bypass_cache = False

    def begin_file(self) -> None:
        """Create the temporary file and write the buffered data to it."""
        self._path = self._disk.temporary / id_text(self._handle)
        try:
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as error:
            failure = self._disk.handle_error(error, f"creating {self._path}")
            self._close()
            raise failure from None
        if self._kept:
            with self._translate_errors("writing"):
                write_at(self._fd, self._kept, 0)
            self._kept = bytearray()

    def write(self, data: memoryview, checksums: Buffer) -> None:
        self._blocks.check_next(len(data))
        if (bad := first_bad_block(data, checksums)) is not None:
            offset = self._blocks.length + bad * BLOCK_SIZE
            raise ChunkCorrupt(
                f"chunk {id_text(self._handle)}: the block at {offset} does not match its checksum on arrival; resend",
                handle=id_text(self._handle),
                server=id_text(self._catalog.server_id),
            )
        self._disk.check_space(len(data), uses_reserve=self.uses_reserve)
        if self._fd < 0:
            if self._blocks.length + len(data) <= self._kept_max:
                self._kept += data
                self._blocks.add(len(data), checksums)
                return
            self.begin_file()
        with self._translate_errors("writing"):
            written = self._disk.direct.write(self._fd, data, self._blocks.length) if self.may_bypass_cache else 0
            self._direct_size += written
            write_at(self._fd, data[written:], self._blocks.length + written)
            self._blocks.add(len(data), checksums)
            if self._fsync and self._blocks.length - self._flushed >= WRITEBACK_SIZE:
                start_writeback(self._fd, self._flushed, self._blocks.length - self._flushed)
                self._flushed = self._blocks.length

    def check(self, length: int, crc: int) -> None:
        self._blocks.check_finished(length, crc)
        self._crc = crc

    @property
    def volumes(self) -> VolumeSet | None:
        """The set of shared volume files that this small replica will be appended to; None if it has its own file."""
        return self._volumes if self._fd < 0 else None

    def record(self) -> tuple[Replica, Buffer, bytes]:
        """Return the finished replica's metadata, its data (empty if already in a file) and its encoded footer."""
        replica = Replica(self._handle, self._blocks.length, self._crc, self._catalog.clock.wall_ms())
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
        self._syncs.observe(time.perf_counter() - begun_s)
        self.end(replica)
        return replica

    def end(self, replica: Replica) -> None:
        """Make a replica visible after it has become durable."""
        try:
            self._catalog.add(replica, self._disk)
        except DiskFailed:
            self.discard()
            raise
        self._close()

    def _publish_file(self, footer: bytes) -> None:
        length, target = self._blocks.length, self._disk.chunk_path(self._handle)
        with self._translate_errors("publishing"):
            write_at(self._fd, footer, length)
            if self._fsync:
                os.fdatasync(self._fd)
            self._path.rename(target)
            self._path = target  # a failure from here on must remove the renamed file
            if self._fsync:
                sync_directory(target.parent)
            self._disk.index.add(self._handle, os.fstat(self._fd), self._crc)
        if self._direct_size > length // 2:
            self._disk.direct.add_unread(self._handle)

    def discard(self) -> None:
        if not self._is_open:
            return
        if self._fd >= 0:
            with contextlib.suppress(OSError):  # unlink may fail on a failed disk; the next startup empties tmp/
                self._path.unlink(missing_ok=True)
        self._close()

    def _close(self) -> None:
        self._is_open = False
        if self._fd >= 0:
            # Published data is already fsynced, and close always frees the descriptor.
            with contextlib.suppress(OSError):
                os.close(self._fd)
        self._catalog.finish_writing(self._handle, self._disk)

    @contextlib.contextmanager
    def _translate_errors(self, operation: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            failure = self._disk.handle_error(error, f"{operation} chunk {id_text(self._handle)}")
            self.discard()
            raise failure from None


def adopt_file(disk: Disk, path: Path, footer: Footer, *, fsync: bool) -> None:
    """Turn a file with a chunk's data into a replica: add the footer, truncate, fsync, then move to `chunks/`.

    May raise `OSError`.
    """
    disk.check_space(0)
    with opened_fd(path, os.O_RDWR | os.O_NOFOLLOW) as fd:
        write_at(fd, encode_footer(footer.handle, footer.length, footer.crc, footer.checksums), footer.length)
        os.ftruncate(fd, file_size(footer.length))
        if fsync:
            os.fdatasync(fd)
    target = disk.chunk_path(footer.handle)
    path.rename(target)
    if not fsync:
        return
    try:
        sync_directory(target.parent)
        sync_directory(path.parent)
    except OSError:
        # The file is complete under either name, but a retry looks for the old one.
        with contextlib.suppress(OSError):
            target.rename(path)
        raise
