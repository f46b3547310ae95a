"""The metadata backups on a chunk server's disks (docs/internals/recovery.md).

A backup is a master's checkpoint file, stored unchanged in `backups/` under a name that holds its time, incarnation,
size and checksum. It is written to `backups/draft`, verified, and renamed when the leader publishes it.

A backup must fit on a full disk, because the space that the previous one pins is freed only afterwards. Backups may
therefore use `disk_reserve`, and the draft stays allocated between backups in case another program takes the reserve.
"""

import contextlib
import os
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from dfs.chunk.storage.disk import Disk
from dfs.errors import ChunkCorrupt, Conflict, DfsError, DiskFailed, DiskFull, InvalidArgument, NotFound
from dfs.net import messages as m
from dfs.net.parts import ReplicaReport
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ServerId
from dfs.runtime.log import get_logger
from dfs.system.descriptors import write_at
from dfs.system.files import opened_fd, sync_directory

BACKUP_MESSAGES: Final = (m.WriteBackup, m.PublishBackup, m.ListBackups, m.ReadBackup, m.DeleteBackup, m.FindChunks)
DIRECTORY: Final = "backups"
DRAFT: Final = "draft"
HEADROOM_MIN: Final = 1024 * 1024  # bytes by which the preallocated draft exceeds the last backup; else half its size
_NAME: Final = re.compile(r"([1-9]\d{0,14})-([0-9a-f]{8})-([1-9]\d{0,14})-([0-9a-f]{8})(-imported)?\.backup")

log = get_logger(__name__)


def backup_path(data_dir: Path, backup: m.BackupFile) -> Path:
    suffix = "-imported" if backup.is_imported else ""
    return data_dir / DIRECTORY / f"{backup.id}-{backup.size}-{backup.crc:08x}{suffix}.backup"


def backups_in(data_dir: Path) -> list[m.BackupFile]:
    """Return the published backups in a chunk server's data directory. May raise `OSError`."""
    try:
        names = [_NAME.fullmatch(path.name) for path in (data_dir / DIRECTORY).iterdir()]
    except FileNotFoundError:
        return []
    return [m.BackupFile(int(it[1]), int(it[2], 16), int(it[3]), int(it[4], 16), bool(it[5])) for it in names if it]


def is_intact(path: Path, backup: m.BackupFile) -> bool:
    """Return whether a file has the size and checksum of a backup. May raise `OSError`."""
    crc = size = 0
    with path.open("rb") as file:
        while data := file.read(m.BACKUP_PIECE_MAX):
            crc, size = crc32c(data, crc), size + len(data)
    return (size, crc) == (backup.size, backup.crc)


def has_intact_copy(data_dir: Path, path: Path) -> bool:
    """Return whether a data directory durably holds an intact copy of the backup that is stored at `path`."""
    with contextlib.suppress(OSError):  # an unreadable copy is a damaged copy
        for backup in backups_in(data_dir):
            if (copy := backup_path(data_dir, backup)).name == path.name and is_intact(copy, backup):
                sync_directory(copy.parent)  # an interrupted move may have renamed it without an fsync
                return True
    return False


class _Listing(NamedTuple):
    change_count: int  # of its disk, when the listing began
    backups: list[m.BackupFile]
    draft_size: int


class BackupStore:
    """Answers the backup requests of one chunk server, after `Admission` has authorized them. Thread-safe."""

    def __init__(self, server_id: ServerId, disks: Sequence[Disk], holds: Callable[[ReplicaReport], bool]) -> None:
        """`holds` returns whether the server has a replica, as `FindChunks` describes it."""
        self._server_id, self._disks, self._holds = server_id, disks, holds
        self._lock = threading.Lock()  # guards the draft
        self._draft: tuple[m.BackupFile, Disk] | None = None
        self._is_verified = False
        # The leader asks for the backups every few seconds. These are the answers for an idle disk.
        self._listings: dict[Disk, _Listing] = {}
        self._intact: dict[Disk, m.BackupFile] = {}
        self._change_counts: Counter[Disk] = Counter()

    def answer(
        self, request: m.WriteBackup | m.PublishBackup | m.ListBackups | m.ReadBackup | m.DeleteBackup | m.FindChunks
    ) -> m.Message:
        if isinstance(request, m.ListBackups):
            return self._list(request.verify)
        if isinstance(request, m.FindChunks):
            return self._find(request.replicas)
        if not _NAME.fullmatch(backup_path(Path(), request.backup).name):
            raise InvalidArgument("the time, incarnation, size or checksum of the backup is out of range")
        if isinstance(request, m.ReadBackup):
            return m.ReadBackupReply(self._read(request.backup, request.offset))
        with self._lock:
            if isinstance(request, m.WriteBackup):
                self._write(request.backup, request.offset, request.data)
            elif isinstance(request, m.PublishBackup):
                self._publish(request.backup)
            else:
                self._delete(request.backup)
        return m.Done()

    def _find(self, replicas: Sequence[ReplicaReport]) -> m.FindChunksReply:
        if len(replicas) > m.FIND_CHUNKS_MAX:
            raise InvalidArgument(f"a request can look up at most {m.FIND_CHUNKS_MAX} replicas")
        absent = tuple(index for index, replica in enumerate(replicas) if not self._holds(replica))
        return m.FindChunksReply(self._server_id, absent, not all(disk.is_usable() for disk in self._disks))

    def _stored(self) -> Iterator[tuple[m.BackupFile, Disk]]:
        for disk in self._disks:
            if disk.is_usable():
                with contextlib.suppress(DfsError), _translated(disk, "listing backups"):
                    yield from [(backup, disk) for backup in self._listing(disk).backups]

    def _listing(self, disk: Disk) -> _Listing:
        """List a disk's backups, unless it is idle and they are known. May raise `OSError`."""
        known, change_count = self._listings.get(disk), self._change_counts[disk]
        if known is None or known.change_count != change_count or not disk.is_idle:
            known = self._listings[disk] = _Listing(change_count, backups_in(disk.path), _draft_size(disk))
        return known

    def _is_intact(self, disk: Disk, backup: m.BackupFile) -> bool:
        if disk.is_idle and self._intact.get(disk) == backup:
            return True
        self._intact.pop(disk, None)
        with contextlib.suppress(OSError):  # an unreadable copy is a damaged copy
            if is_intact(backup_path(disk.path, backup), backup):
                self._intact[disk] = backup
                return True
        return False

    @contextlib.contextmanager
    def _changing(self, disk: Disk, operation: str) -> Iterator[None]:
        disk.record_use()
        try:
            with _translated(disk, operation):
                yield
        finally:
            self._change_counts[disk] += 1

    def _list(self, verify: m.BackupFile | None) -> m.ListBackupsReply:
        stored, is_verified = list(self._stored()), False
        for backup, disk in stored:
            is_verified = is_verified or (backup == verify and self._is_intact(disk, backup))
        backups = sorted({backup for backup, _ in stored}, key=lambda backup: -backup.taken_ms)
        return m.ListBackupsReply(self._server_id, tuple(backups[: m.BACKUPS_LISTED_MAX]), is_verified)

    def _read(self, backup: m.BackupFile, offset: int) -> bytes:
        if not 0 <= offset <= backup.size:
            raise InvalidArgument(f"offset {offset} is outside backup {backup.id}, which has {backup.size} bytes")
        disk = next((disk for found, disk in self._stored() if found == backup), None)
        if disk is None:
            raise NotFound(f"this chunk server has no backup {backup.id}")
        disk.record_use()
        try:
            with opened_fd(backup_path(disk.path, backup), os.O_RDONLY | os.O_NOFOLLOW) as fd:
                return os.pread(fd, m.BACKUP_PIECE_MAX, offset)
        except OSError as error:
            raise ChunkCorrupt(f"backup {backup.id} cannot be read from disk {disk.path}: {error.strerror}") from None

    def _write(self, backup: m.BackupFile, offset: int, data: bytes) -> None:
        if not 0 <= offset < offset + len(data) <= backup.size:
            raise InvalidArgument(f"{len(data)} bytes at offset {offset} are outside backup {backup.id}")
        if offset == 0:
            self._draft, self._is_verified = None, False
            self._draft = backup, self._choose_disk(backup.size)
        if self._draft is None or self._draft[0] != backup:
            raise Conflict(f"backup {backup.id} is not being written to this chunk server; start again at offset 0")
        disk, self._is_verified = self._draft[1], False
        path = disk.path / DIRECTORY / DRAFT
        with self._changing(disk, f"writing backup {backup.id}"):
            path.parent.mkdir(mode=0o700, exist_ok=True)
            with opened_fd(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as fd:
                write_at(fd, data, offset)
                if offset + len(data) < backup.size:
                    return
                os.ftruncate(fd, backup.size)
                os.fsync(fd)
            self._is_verified = is_intact(path, backup)
        if not self._is_verified:
            raise ChunkCorrupt(f"backup {backup.id} does not match its checksum after it was written to {disk.path}")

    def _choose_disk(self, size: int) -> Disk:
        """Return a disk on which `size` bytes fit, preferring the one with a preallocated draft."""
        known = {disk: it.draft_size for disk, it in dict(self._listings).items() if disk.is_idle}
        drafts = {it: known[it] if it in known else _draft_size(it) for it in self._disks if it.takes_data()}
        if not drafts:
            raise DiskFailed("all disks of this chunk server have failed or are draining")
        for disk in sorted(drafts, key=lambda disk: (drafts[disk], disk.space().free), reverse=True):
            with contextlib.suppress(DfsError), _translated(disk, "querying free space"):
                if size <= drafts[disk] + disk.free_with_reserve():
                    return disk
        raise DiskFull(f"no disk of this chunk server has {size} bytes free for a metadata backup")

    def _publish(self, backup: m.BackupFile) -> None:
        if self._draft is None or self._draft[0] != backup or not self._is_verified or self._draft[1].drain is not None:
            if any(found == backup for found, _ in self._stored()):
                return
            raise Conflict(f"backup {backup.id} was not completely written to this chunk server")
        disk, self._draft = self._draft[1], None
        with self._changing(disk, f"publishing backup {backup.id}"):
            (disk.path / DIRECTORY / DRAFT).rename(backup_path(disk.path, backup))
            sync_directory(disk.path / DIRECTORY)
            sync_directory(disk.path)
        log.info("backup_stored", backup=backup.id, size=backup.size, disk=disk.path)
        _preallocate(disk, backup.size)

    def _delete(self, backup: m.BackupFile) -> None:
        stored = list(self._stored())
        for disk in [disk for found, disk in stored if found == backup]:
            path, others = backup_path(disk.path, backup), [it.size for it, at in stored if at is disk and it != backup]
            is_draft_free = self._draft is None or self._draft[1] is not disk
            with self._changing(disk, f"deleting backup {backup.id}"):
                if others and is_draft_free and _draft_size(disk) < backup.size:
                    path.rename(path.with_name(DRAFT))  # on a full disk, another program could take freed space
                    sync_directory(path.parent)
                else:
                    path.unlink(missing_ok=True)
                if not others and is_draft_free:
                    path.with_name(DRAFT).unlink(missing_ok=True)
            if others and is_draft_free:
                _preallocate(disk, max(others))


def _draft_size(disk: Disk) -> int:
    try:
        return (disk.path / DIRECTORY / DRAFT).stat().st_size
    except OSError:
        return 0


def _preallocate(disk: Disk, last_size: int) -> None:
    """Grow the draft to hold the next backup, if the disk has space."""
    wanted = last_size + max(HEADROOM_MIN, last_size // 2)
    zeros = memoryview(bytes(m.BACKUP_PIECE_MAX))  # not every file system honours fallocate
    with (
        contextlib.suppress(OSError),
        opened_fd(disk.path / DIRECTORY / DRAFT, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as fd,
    ):
        start = os.fstat(fd).st_size
        if wanted - start > disk.free_with_reserve():
            return
        for offset in range(start, wanted, len(zeros)):
            write_at(fd, zeros[: wanted - offset], offset)


@contextlib.contextmanager
def _translated(disk: Disk, operation: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise disk.handle_error(error, operation) from None
