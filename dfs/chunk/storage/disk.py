"""A data directory: its subdirectories, its health and the classification of I/O errors.

`chunks/xx/<32 hex>` holds sealed replicas, where xx is the first two digits of the handle. `tmp/` holds replicas being
written and is emptied at startup. `quarantine/` holds damaged replicas (dfs.chunk.storage.quarantine). `ballast`
reserves space for deletions and compaction on a full disk. The empty file `draining` marks a disk that takes no new
data.
"""

import contextlib
import errno
import os
import stat
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs.chunk.storage.direct_io import DirectIo
from dfs.chunk.storage.identity import DRAINING_FILE, DataDirectory, check_returned
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, TRAILER_SIZE, Footer, data_length, decode_footer, file_size
from dfs.chunk.storage.quarantine import Quarantine
from dfs.chunk.storage.replica_index import INDEX_FILE, ReplicaIndex
from dfs.chunk.storage.replicas import Space, SpaceProbe
from dfs.errors import ChunkCorrupt, DfsError, DiskFailed, DiskFull, Overloaded
from dfs.net.parts import DiskReport
from dfs.rules.formatting import count_text, size_text
from dfs.rules.ids import ID_SIZE, ChunkHandle, id_text
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.runtime.log import get_logger
from dfs.system.files import opened_fd, sync_directory

CHUNK_DIRECTORY_COUNT = 256  # subdirectories of chunks/, named after the first byte of the handle
SPACE_AGE_MAX_S = 0.02  # lifetime of a cached statvfs result; the reserve covers what can be written in this time
FULL_RETRY_S = 10.0  # how long a disk counts as full after ENOSPC or EDQUOT, regardless of its free space
UNREADABLE_MAX = 16  # unreadable locations tolerated within UNREADABLE_S before the disk is marked failed
UNREADABLE_S = 86400.0
PROBE_SIZE = 4096  # bytes
PROBE_FILE = "probe"  # in tmp/, which is emptied at startup
IDLE_AFTER_S = 30.0  # without use; enough for the probes, the index, the mark and compaction to follow a write
STALLED_AFTER_S = 5.0  # without a finished write; new writes then prefer the other disks
EMPTY_PASSES_MIN = 2  # before a disk counts as drained; a write may have chosen it just before the first one

_FULL_ERRORS = frozenset({errno.ENOSPC, errno.EDQUOT})
_BUSY_ERRORS = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN})

log = get_logger(__name__)


def measure_space(path: Path) -> Space:
    """Return the space of the file system that holds `path`."""
    figures = os.statvfs(path)
    return Space(figures.f_blocks * figures.f_frsize, figures.f_bavail * figures.f_frsize)


class CachedSpaceProbe:
    """A space probe that caches each statvfs result for `SPACE_AGE_MAX_S`. Thread-safe."""

    def __init__(self) -> None:
        self._seen: dict[Path, tuple[float, Space]] = {}

    def __call__(self, path: Path) -> Space:
        now_s = SYSTEM_CLOCK.monotonic()
        seen = self._seen.get(path)
        if seen is not None and now_s < seen[0]:
            return seen[1]
        space = measure_space(path)
        self._seen[path] = now_s + SPACE_AGE_MAX_S, space
        return space


@dataclass(slots=True)
class DrainProgress:
    """What a draining disk still holds. Only the thread of dfs.chunk.drain changes it."""

    is_counted: bool = False
    left_count: int = 0  # replicas
    left_size: int = 0
    file_count: int = 0  # tails, metadata backups, quarantined files and replicas that are being written
    empty_passes: int = 0  # consecutive passes that found nothing
    problem: str = ""

    @property
    def is_done(self) -> bool:
        return self.empty_passes >= EMPTY_PASSES_MIN

    def text(self) -> str:
        if self.is_done:
            return "safe to remove; delete it from data_dirs and restart the server"
        if not self.is_counted:
            return "starting"
        files = f" and {count_text(self.file_count, 'other file')}" if self.file_count else ""
        left = f"{count_text(self.left_count, 'replica')} ({size_text(self.left_size)}){files} left to move"
        return f"{left}; {self.problem}" if self.problem else left


class Disk:
    """One data directory of a running chunk server, with its health and free space. Thread-safe.

    `on_failed` is called at most once, with no lock held.
    """

    def __init__(
        self,
        claimed: DataDirectory,
        *,
        reserve: int,
        probe: SpaceProbe,
        clock: Clock,
        on_failed: Callable[[Disk], None],
        may_sleep: bool = False,
    ) -> None:
        self.path = claimed.path
        self.temporary = claimed.path / "tmp"
        self.damaged = Quarantine(claimed.path / "quarantine")
        self.chunks = claimed.path / "chunks"
        self.index = ReplicaIndex(claimed.path / INDEX_FILE, draft=self.temporary / INDEX_FILE)
        self.direct = DirectIo(clock)
        self.writers = 0  # replicas being written; maintained by the store
        self.advanced_s = 0.0  # when a write last ended, or began on the idle disk; maintained by the store
        self.chunk_count = 0  # maintained by the store
        self.has_lost_file = False  # a replica has vanished since the last listing
        self.was_unmounted = claimed.is_unmounted  # the disk appeared to be unmounted at startup
        self.drain = DrainProgress() if claimed.is_draining else None
        self._claimed = claimed
        self._reserve = reserve
        self._probe = probe
        self._clock = clock
        self._on_failed = on_failed
        self._lock = threading.Lock()
        self._failure = claimed.failure
        self._full_until_s = 0.0
        self._may_sleep = may_sleep
        self._used_s = clock.monotonic()
        # Maps a chunk to a key for its disk location. Chunks that one bad sector can affect share a key.
        self.location_key: Callable[[ChunkHandle], Hashable] = lambda handle: handle
        self._unreadable_s: dict[Hashable, float] = {}  # time of the last read error, by location
        self._identity = self._stat_identity() if not claimed.failure else None

    # --- health ---------------------------------------------------------------------------------------

    @property
    def has_failed(self) -> bool:
        return bool(self._failure)

    @property
    def is_idle(self) -> bool:
        """Whether the disk may be asleep. Periodic work must not access it then. Never true without `disk_sleep`."""
        return self._may_sleep and self._clock.monotonic() - self._used_s > IDLE_AFTER_S

    @property
    def is_stalled(self) -> bool:
        """Whether the disk has writers, none of which has finished for a while. It may hang."""
        return self.writers > 0 and self._clock.monotonic() - self.advanced_s > STALLED_AFTER_S

    def record_use(self) -> None:
        """Record that data is read, written or deleted. Work that `is_idle` suspends must not call this."""
        self._used_s = self._clock.monotonic()

    def fail(self, reason: str) -> None:
        """Mark the disk failed until the server restarts."""
        with self._lock:
            if self._failure:
                return
            self._failure = reason
        log.error("disk_failed", disk=self.path, reason=reason, action="mount it, or repair it and restart the server")
        self._on_failed(self)

    def handle_error(self, error: OSError, operation: str) -> DfsError:
        """Translate an `OSError` into a `DfsError`, and mark the disk full or failed if the error calls for it."""
        text = f"{operation} on disk {self.path} failed: {error.strerror or error}"
        if error.errno in _BUSY_ERRORS:
            return Overloaded(f"{text}; the server is out of memory or file descriptors (see ulimit -n)")
        if error.errno in _FULL_ERRORS:
            self._full_until_s = self._clock.monotonic() + FULL_RETRY_S
            return DiskFull(f"{text}; retry on another server")
        self.check_mounted()  # if the directory has vanished, record that as the reason
        self.fail(text)
        return DiskFailed(f"{text}; the disk is marked failed")

    def read[T](self, handle: ChunkHandle, call: Callable[[], T]) -> T:
        """Run `call`, which reads a chunk, and return its result.

        After EIO on a disk that is still writable, retry once, because the error may be transient (cable, controller).
        A second EIO counts as a bad sector and raises `ChunkCorrupt`, unless the disk has exceeded UNREADABLE_MAX. All
        other errors propagate.
        """
        self.record_use()
        try:
            return call()
        except OSError as error:
            if error.errno != errno.EIO or not self.can_write():
                raise
        finally:
            self.record_use()  # a scrub of one replica can take longer than IDLE_AFTER_S
        try:
            return call()
        except OSError as error:
            if error.errno != errno.EIO or not self._tolerate_bad_sector(handle):
                raise
            text = f"chunk {id_text(handle)} cannot be read from disk {self.path}: {error.strerror}"
            raise ChunkCorrupt(text) from None

    def can_write(self) -> bool:
        """Return whether a small write and fsync complete without a device error."""
        try:
            self.test_write()
        except OSError as error:
            return error.errno in _FULL_ERRORS | _BUSY_ERRORS  # these errors do not indicate a faulty disk
        return True

    def _tolerate_bad_sector(self, handle: ChunkHandle) -> bool:
        now_s = self._clock.monotonic()
        with self._lock:
            recent = {known: seen_s for known, seen_s in self._unreadable_s.items() if now_s - seen_s < UNREADABLE_S}
            self._unreadable_s = recent | {self.location_key(handle): now_s}
            count = len(self._unreadable_s)
        if count > UNREADABLE_MAX:
            self.fail(f"disk {self.path} had read errors at {count} locations within 24 hours")
        return count <= UNREADABLE_MAX

    def test_write(self) -> None:
        """Write and fsync a small probe file in `tmp/`; raise `OSError` on failure."""
        path = self.temporary / PROBE_FILE
        with opened_fd(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW) as fd:
            try:
                os.write(fd, bytes(PROBE_SIZE))
                os.fdatasync(fd)
            finally:
                with contextlib.suppress(OSError):
                    path.unlink()

    def is_usable(self) -> bool:
        """Return whether the disk is safe to write: not failed, and not unmounted or replaced since startup."""
        self.check_mounted()
        return not self._failure

    def takes_data(self) -> bool:
        """Return whether new data may be placed on the disk. Writes in progress may finish on a draining disk."""
        return self.drain is None and self.is_usable()

    def set_draining(self, is_draining: bool) -> None:
        """Durably start or stop draining the disk; raise `DfsError` if that cannot be recorded."""
        if is_draining == (self.drain is not None):
            return
        self.record_use()
        marker = self.path / DRAINING_FILE
        try:
            if is_draining:
                marker.touch(mode=0o600)
            else:
                marker.unlink(missing_ok=True)
            sync_directory(self.path)
        except OSError as error:
            raise self.handle_error(error, f"changing {marker}") from None
        self.drain = DrainProgress() if is_draining else None
        log.info("disk_draining_begins" if is_draining else "disk_draining_cancelled", disk=self.path)

    def check_mounted(self) -> None:
        """Mark the disk failed if its data directory was unmounted, replaced or removed since startup."""
        if not self._failure and self._stat_identity() != self._identity:
            self.fail(f"data directory {self.path} vanished or was replaced while in use")

    def check_returned(self, disks: Iterable[Disk]) -> None:
        """Check a data directory that has become available again, before the server restarts to use it.

        Raise `ConfigError` if startup would reject it alongside `disks`. May raise `OSError`.
        """
        check_returned(self.path, [disk._claimed for disk in disks])

    def _stat_identity(self) -> tuple[int, int] | None:
        try:
            seen = self.path.stat()
        except OSError:
            return None
        return seen.st_dev, seen.st_ino

    @property
    def device(self) -> int:
        """The device number, which data directories on the same file system share."""
        return self._identity[0] if self._identity else -1

    def space(self, *, uses_reserve: bool = False) -> Space:
        """Return the capacity and the space available for chunks; both are zero for a failed disk."""
        if self._failure:
            return Space(0, 0)
        try:
            whole = self._probe(self.path)
        except OSError as error:
            self.handle_error(error, "querying free space")
            return Space(0, 0)
        is_full = self._clock.monotonic() < self._full_until_s
        reserve = self._reserve // 2 if uses_reserve else self._reserve  # compaction needs space to free space
        return Space(whole.capacity, 0 if is_full else max(0, whole.free - reserve))

    def check_space(self, size: int, *, uses_reserve: bool = False) -> None:
        """Raise `DiskFull` if writing `size` bytes would leave less than `disk_reserve` free.

        Raise `DiskFailed` if the disk has failed.
        """
        self.record_use()
        free = self.space(uses_reserve=uses_reserve).free
        if self._failure:
            raise DiskFailed(f"disk {self.path} is marked failed: {self._failure}")
        if free < size:
            raise DiskFull(
                f"disk {self.path} has only {free} bytes free above its disk_reserve of {self._reserve} bytes; "
                "retry on another server"
            )

    def free_with_reserve(self) -> int:
        """Return the free bytes including `disk_reserve`. May raise `OSError`."""
        return self._probe(self.path).free

    def free_for_volumes(self) -> int:
        """Return the free part of `disk_reserve` that only volume compaction uses. May raise `OSError`."""
        return min(self.free_with_reserve(), self._reserve // 2)

    def is_nearly_full(self) -> bool:
        """Return whether the masters may soon stop placing chunks here, because the largest one would not fit."""
        return self.spare_size() < 0

    def spare_size(self) -> int:
        """Return how many bytes the disk can take before it is nearly full; negative if it already is."""
        space = self.space()
        return space.free - min(CHUNK_SIZE_MAX, space.capacity // 4)

    def report(self) -> DiskReport:
        space = self.space()
        state = "failed" if self._failure else "ok" if space.free else "full"
        reason = self._failure or ("" if space.free else f"less than disk_reserve ({self._reserve} bytes) is free")
        kept, drain = self.damaged.usage, None if self._failure else self.drain
        left = (0, 0, False)
        if drain is not None:
            state, reason = "drained" if drain.is_done else "draining", drain.text()
            left = drain.left_count, drain.left_size, bool(drain.problem)
        reserved = self._reserve if space.free else min(self._reserve, 2 * self.space(uses_reserve=True).free)
        counts = self.chunk_count, state, reason, kept.count, kept.size
        return DiskReport(str(self.path), space.capacity, space.free, *counts, *left, reserved, max(0, self.device))

    # --- files ------------------------------------------------------------------------------------------

    def chunk_path(self, handle: ChunkHandle) -> Path:
        name = id_text(handle)
        return self.chunks / name[:2] / name

    def chunk_directories(self) -> list[Path]:
        return [self.chunks / f"{number:02x}" for number in range(CHUNK_DIRECTORY_COUNT)]

    def list_files(self) -> Iterator[ChunkHandle]:
        """Yield the chunks that have a file in `chunks/`. A missing subdirectory has none. May raise `OSError`."""
        for directory in self.chunk_directories():
            prefix = directory.name
            yield from filter(None, (handle_of_file(name, prefix) for name in names_in(directory)))

    def make_directories(self) -> None:
        """Durably create the subdirectories that are missing. The disk must be mounted. May raise `OSError`."""
        for directory in (self.temporary, self.damaged.directory, self.chunks, *self.chunk_directories()):
            directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self.chunks)
        sync_directory(self.path)

    def prepare(self) -> None:
        """Create the subdirectories and remove incomplete replicas from `tmp/`. An error marks the disk failed."""
        try:
            self.make_directories()
            self.damaged.scan()
            for entry in os.scandir(self.temporary):
                if entry.is_dir(follow_symlinks=False):
                    self.quarantine(Path(entry.path), "unexpected directory in tmp/")
                else:
                    Path(entry.path).unlink()
        except OSError as error:
            self.fail(f"preparing data directory {self.path} failed: {error.strerror or error}")

    def quarantine(self, path: Path, reason: str) -> bool:
        """Move a corrupt file to the quarantine directory; return False if that failed and the file was not moved."""
        if self._stat_identity() != self._identity:
            self.check_mounted()  # creating quarantine/ on the bare mount point would block the next startup
            return False
        try:
            target = self.damaged.take(path)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not os.path.lexists(path):
                return True  # the file was already removed
            self.handle_error(error, f"moving {path} to the quarantine")
            return False
        log.warning("replica_quarantined", path=target, reason=reason)
        return True

    def scan_quarantine(self) -> None:
        """Notice the files that an operator has added to or removed from the quarantine directory."""
        try:
            if self.is_usable():
                self.damaged.scan()
        except OSError as error:
            self.handle_error(error, "listing the quarantine")

    def release(self) -> None:
        """Release the lock on the data directory."""
        self.index.close()
        self._claimed.release()


def read_open_footer(fd: int, handle: ChunkHandle) -> tuple[Footer, os.stat_result]:
    """Return the verified footer and the fstat result of an open replica file.

    Raise like `decode_footer`, or `OSError`.
    """
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or status.st_size <= TRAILER_SIZE:
        raise ChunkCorrupt(f"the file of replica {id_text(handle)} ({status.st_size} bytes) is not a sealed replica")
    length = data_length(status.st_size)
    return decode_footer(os.pread(fd, file_size(length) - length, length), length, handle), status


def names_in(directory: Path) -> list[str]:
    """Return the names in a directory, or none if it does not exist. May raise `OSError`."""
    try:
        return os.listdir(directory)  # noqa: PTH208 - names are enough
    except FileNotFoundError:
        return []


def handle_of_file(name: str, directory: str) -> ChunkHandle | None:
    """Return the chunk of a file in the subdirectory `directory` of `chunks/`, or None if it is misnamed."""
    try:
        handle = bytes.fromhex(name)
    except ValueError:
        return None
    return ChunkHandle(handle) if len(handle) == ID_SIZE and name == handle.hex() and name[:2] == directory else None


BALLAST_NAME: Final = "ballast"
BALLAST_SIZE: Final = 1024 * 1024  # minimum bytes, for tombstones; also the size of one write when the ballast grows
STEP_SIZE: Final = 64 * 1024  # released per step: enough for 1,000 tombstones, and all that another writer can take


class Ballast:
    """A file that reserves space for the writes that free space: tombstones, and the records that compaction moves.

    `disk_reserve` only stops dfs from filling a disk. Logs, other programs and quotas ignore it, so this space is
    really allocated. Not thread-safe.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._path: Path = disk.path / BALLAST_NAME

    def size(self) -> int:
        """Return the current size in bytes. May raise `OSError`."""
        try:
            return self._path.stat().st_size
        except FileNotFoundError:
            return 0

    def release(self, data_size: int = 0) -> bool:
        """Shrink the ballast file for a write; return whether any space was freed.

        `data_size` is the size of the replicas in that write. Only tombstones may use the last BALLAST_SIZE bytes.
        """
        try:
            size = self.size()
            left = max(BALLAST_SIZE if data_size else 0, size - max(data_size, STEP_SIZE))
            if left >= size:
                return False
            os.truncate(self._path, left)
        except OSError as error:
            if not isinstance(error, FileNotFoundError):
                self._disk.handle_error(error, f"shrinking {self._path}")
            return False
        log.warning("ballast_released", disk=self._disk.path, left=left)
        return True

    def restore(self, wanted: int) -> None:
        """Grow the ballast file to `wanted` bytes, as far as possible while leaving BALLAST_SIZE free.

        This may use `disk_reserve`: the space that compaction has just freed must not be left to other programs.
        """
        try:
            size = self.size()
            if size >= wanted or not self._disk.is_usable():
                return
            end = min(wanted, size + self._disk.free_with_reserve() - BALLAST_SIZE)
            if end <= size:
                return
            with opened_fd(self._path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as fd:
                for start in range(size, end, BALLAST_SIZE):  # write zeros: not every file system honours fallocate
                    os.pwrite(fd, bytes(min(BALLAST_SIZE, end - start)), start)
        except OSError as error:
            failure: DfsError = self._disk.handle_error(error, f"writing {self._path}")
            log.warning("ballast_not_restored", disk=self._disk.path, reason=failure.message)
