"""Metadata backups: requests to the chunk servers that store them, and to the masters.

Every request to a chunk server carries a token with `Rights.SEAL` for `BACKUPS_HANDLE`. Masters never give such a token
to a client, so only a holder of the cluster secret can list, read or change backups. All requests are idempotent.
"""

from typing import Final

from dfs.net.messages.base import Message, message
from dfs.net.parts import Part, ReplicaReport
from dfs.rules.ids import ChunkHandle, ServerId

BACKUPS_HANDLE: Final = ChunkHandle(b"metadata backups")  # the subject of backup tokens; no chunk has this handle
BACKUP_PIECE_MAX: Final = 1024 * 1024  # bytes in one WriteBackup or ReadBackupReply
BACKUPS_LISTED_MAX: Final = 1000  # backups in one ListBackupsReply
FIND_CHUNKS_MAX: Final = 20_000  # replicas in one FindChunks: about 0.6 MiB


class NewerCopy(Part, frozen=True, array_like=True):
    """A backup, data directory or export that holds a newer state than the one that the masters were restored to."""

    description: str  # what and where it is, such as "backup 1773478802114-5c1f09ab"
    time_ms: int  # of its state; for a backup, `taken_ms`


class BackupFile(Part, frozen=True, array_like=True):
    """A metadata backup: a checkpoint file that includes every change acknowledged before `taken_ms`."""

    taken_ms: int
    incarnation: int  # of the masters' state
    size: int
    crc: int  # CRC32C of the whole file
    is_imported: bool = False  # the incarnation began with an import or a restore

    @property
    def id(self) -> str:
        return f"{self.taken_ms}-{self.incarnation:08x}"

    def as_newer_copy(self) -> NewerCopy:
        return NewerCopy(f"backup {self.id}", self.taken_ms)


class NewerBackup(Part, frozen=True, array_like=True):
    """The backup that a `NewerCopy` stands for."""

    copy: NewerCopy
    backup: BackupFile


class KeptBackup(Part, frozen=True, array_like=True):
    """A backup on the chunk servers, as the leader knows it.

    `chunks` is "pinned" (its chunks are not collected), "complete" (not pinned, but none was collected so far),
    "collected" (some were) or "unknown" (another incarnation may have collected some).
    """

    backup: BackupFile
    servers: tuple[str, ...]  # names of the live servers with a copy
    chunks: str

    @property
    def is_restorable(self) -> bool:
        """Whether a copy is available and garbage collection is known to have deleted none of its chunks."""
        return bool(self.servers) and self.chunks in ("pinned", "complete")


class BackupStatus(Part, frozen=True, array_like=True):
    """The leader's view of the newest metadata backup.

    `state` is "ok", "overdue", "waiting" (the first backup is not due yet), "empty" (no file was ever created), "off"
    (`backup_interval` is 0), or "" if the leader or the feature level does not support backups.
    """

    state: str = ""
    newest: BackupFile | None = None
    age_s: float = 0.0  # of `newest`; without one, how long this leader has had metadata to back up
    interval_s: float = 0.0
    servers: tuple[str, ...] = ()  # names of the live servers with an intact copy of `newest`
    copies_wanted: int = 0  # 0 until this leader has asked every live server
    pinned_size: int = 0  # stored bytes of garbage that is kept because a backup or an export references it
    error: str = ""  # why the last attempt failed
    foreign: BackupFile | None = None  # the newest backup of another incarnation of the masters' state
    newer_copies: tuple[NewerCopy, ...] = ()  # kept until `AcceptRollback`; newest first
    kept: tuple[KeptBackup, ...] = ()  # the backups of all incarnations, newest first


@message(0x0720)
class WriteBackup(Message, frozen=True, array_like=True):
    """Write part of a backup to the server's draft file. Offset 0 starts a new draft. Reply: Done.

    After the last part the server fsyncs the draft, reads it back and verifies its checksum.
    """

    token: bytes
    backup: BackupFile
    offset: int
    data: bytes


@message(0x0721)
class PublishBackup(Message, frozen=True, array_like=True):
    """Durably rename the verified draft, which makes the backup visible to a restore. Reply: Done."""

    token: bytes
    backup: BackupFile


@message(0x0722)
class ListBackups(Message, frozen=True, array_like=True):
    """List the server's backups. If it has the backup `verify`, it also verifies that file's checksum."""

    token: bytes
    verify: BackupFile | None = None


@message(0x0723)
class ListBackupsReply(Message, frozen=True, array_like=True):
    server_id: ServerId
    backups: tuple[BackupFile, ...]  # newest first
    is_verified: bool = False  # the server has an intact copy of `verify`


@message(0x0724)
class ReadBackup(Message, frozen=True, array_like=True):
    """Read up to BACKUP_PIECE_MAX bytes of a backup. The reader verifies the checksums."""

    token: bytes
    backup: BackupFile
    offset: int


@message(0x0725)
class ReadBackupReply(Message, frozen=True, array_like=True):
    data: bytes  # empty at the end of the file


@message(0x0726)
class DeleteBackup(Message, frozen=True, array_like=True):
    """Delete a backup, if the server has it. Reply: Done."""

    token: bytes
    backup: BackupFile


@message(0x0728)
class TakeBackup(Message, frozen=True, array_like=True):
    """Ask the leader for a backup that includes every change acknowledged so far, and wait until it is durable."""

    run: bytes = b""  # random, and the same in every repetition; makes the request a task (dfs.master.admin.tasks)


@message(0x0729)
class TakeBackupReply(Message, frozen=True, array_like=True):
    status: BackupStatus


@message(0x072A)
class KeepExport(Message, frozen=True, array_like=True):
    """Ask the leader to pin the chunks of an export that was made without it at `exported_ms`. Reply: Done."""

    since_ms: int  # the clock of the exported state
    allocated_max_ms: int  # the latest allocation time among its chunks
    exported_ms: int


@message(0x0A40)
class ListNewerCopies(Message, frozen=True, array_like=True):
    """Ask any master for the newer copies that the restore or import of its data directory found."""


@message(0x0A41)
class ListNewerCopiesReply(Message, frozen=True, array_like=True):
    copies: tuple[NewerCopy, ...]
    examined: tuple[BackupFile, ...] = ()  # loaded and compared; newer only if they are in `copies`
    backups: tuple[NewerBackup, ...] = ()  # those of `copies` that are backups


@message(0x0A42)
class FindChunks(Message, frozen=True, array_like=True):
    """Ask a chunk server which of these replicas it lacks. Length 0 stands for a tail, whether open or sealed."""

    token: bytes
    replicas: tuple[ReplicaReport, ...]


@message(0x0A43)
class FindChunksReply(Message, frozen=True, array_like=True):
    server_id: ServerId
    absent: tuple[int, ...]  # indexes into `replicas`
    has_failed_disk: bool = False  # an absent replica may be on that disk


@message(0x0A44)
class RemoveBackup(Message, frozen=True, array_like=True):
    """Ask the leader to delete a backup from all chunk servers. Reply: Done."""

    backup_id: str
    is_forced: bool = False  # even if it may be the last copy of a namespace that the masters lost
    run: bytes = b""  # as in TakeBackup
