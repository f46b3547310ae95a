"""Client requests to masters: the namespace, file content, batched small files, quotas, snapshots and uploads.

A `Mutation` is appended to the Raft log; other requests do not modify files. A snapshot is read with the ordinary
requests, by paths below `DIRECTORY/.snapshot/NAME`. Every path except those of LocateFiles and of undeletes may be an
inode path (`dfs.paths.at_inode`).

Sizes and offsets are in bytes. Timestamps count from the Unix epoch.
"""

from typing import Final

from dfs.net import parts as p
from dfs.net.messages.backups import BackupStatus
from dfs.net.messages.base import Message, Mutation, message
from dfs.net.messages.compaction import CompactionStatus
from dfs.net.messages.erasure import ErasureStatus
from dfs.net.messages.members import MemberList
from dfs.net.messages.repair import RollbackStatus
from dfs.net.messages.write_back import RejectionStatus
from dfs.net.stamps import VersionLock
from dfs.rules.ids import ChunkHandle, ServerId

# --- reads

LIST_LIMIT_MAX = 1000  # entries in a ListDirectoryReply or ListTrashReply
LOCATE_EXTENTS_MAX = 1000  # extents in a LocateReply
ALLOCATE_COUNT_MAX = 64  # chunks in one Allocate
EXCLUDE_MAX = 64  # servers that an Allocate may exclude
CHECKPOINT_PIECE_MAX = 1024 * 1024  # bytes of a checkpoint in one ReadCheckpointReply


@message(0x0100)
class GetMasterStatus(Message, frozen=True, array_like=True):
    """Return the status of one master. Every master answers, not only the leader."""


@message(0x0101)
class GetMasterStatusReply(Message, frozen=True, array_like=True):
    master: p.MasterStatus
    cluster: str
    masters: MemberList | None = None  # as far as this master knows
    identity: int | None = None  # differs between clusters and survives a restore


@message(0x0102)
class GetClusterStatus(Message, frozen=True, array_like=True):
    """Return the status of the chunk servers, space usage and repair. Only the leader answers."""


class ExpiredTrash(p.Part, frozen=True, array_like=True, gc=False):
    """The trash entries of one access key that have expired early because the cluster was full."""

    key_name: str
    entry_count: int
    size: int
    time_ms: int  # of the latest


@message(0x0103)
class GetClusterStatusReply(Message, frozen=True, array_like=True):
    servers: tuple[p.ServerStatus, ...]
    space: p.SpaceStatus
    replication: int  # the cluster's default
    chunk_size: int
    healing: p.HealingStatus = p.HealingStatus()
    level: int = 1  # the feature level of the replicated state
    stray_count: int = 0  # chunks that servers report, but that were allocated by another incarnation of the state
    is_imported: bool = False  # the state was imported from an export, so stray chunks are expected
    backup: BackupStatus = BackupStatus()
    compaction: CompactionStatus = CompactionStatus()
    rollback: RollbackStatus | None = None  # the masters went back in time, so no replica is deleted
    time_ahead_ms: int = 0  # how far the time of the replicated state is ahead of the clocks
    lost_tail_count: int = 0  # tails of another incarnation that may hold records; `stray_count` omits them
    erasure: ErasureStatus = ErasureStatus()
    rejections: tuple[RejectionStatus, ...] = ()  # of deferred changes, oldest first
    delegation_count: int = 0  # mounts with directory delegations
    protection: p.ProtectionStatus = p.ProtectionStatus()
    has_foreign_mark: bool = False  # no file was ever created, but a chunk server has served masters that had some
    is_start_accepted: bool = False  # an administrator has decided to keep this state, or it has a long history
    orphan_count: int = 0  # the part of `stray_count` that this state has deleted or abandoned while a server was away
    is_unconfirmed: bool = False  # changes wait until the chunk servers have ruled out a rollback of the masters
    expired_trash: tuple[ExpiredTrash, ...] = ()  # within the last `trash_keep`
    is_audit_backlogged: bool = False  # the leader refuses changes, because it cannot write its audit log
    has_hard_mounts: bool = False  # `hard_mounts` in the leader's cluster.ini
    reached_limits: tuple[str, ...] = ()  # cluster-wide ones: entries, size, extents or sessions
    needs_compliance_consent: bool = False  # `compliance_consent` in the leader's cluster.ini
    created_level: int = 0  # the feature level at which the cluster was created; 0 if below 7, or for an access key

    @property
    def is_state_missing(self) -> bool:
        """Whether the masters seem to have lost their metadata.

        This is assumed if the chunk servers hold more unknown replicas than there are chunks in the metadata, or if
        they hold a metadata backup or a history mark although the masters have never stored a file.
        """
        has_only_foreign_backup = self.backup.state == "empty" and self.backup.foreign is not None
        has_many_strays = self.stray_count - self.orphan_count > self.space.chunk_count
        is_suspect = has_only_foreign_backup or self.has_foreign_mark or has_many_strays
        return is_suspect and not (self.is_imported or self.is_start_accepted)


@message(0x0105)
class TransferLeadership(Message, frozen=True, array_like=True):
    """Transfer leadership to the master `target`. The leader answers, and succeeds if it is already `target`."""

    target: str


@message(0x0106)
class TransferLeadershipReply(Message, frozen=True, array_like=True):
    """The name of the new leader, as far as the replying master knows."""

    leader: str


@message(0x0107)
class WriteCheckpoint(Message, frozen=True, array_like=True):
    """Write a checkpoint and reply when it is durable. Every master answers, not only the leader.

    With `is_current`, only the leader answers, and the checkpoint includes every change acknowledged before the call.
    """

    is_current: bool = False


@message(0x0108)
class WriteCheckpointReply(Message, frozen=True, array_like=True):
    checkpoint: p.CheckpointStatus


@message(0x0109)
class ReadCheckpoint(Message, frozen=True, array_like=True):
    """Read at most CHECKPOINT_PIECE_MAX bytes at `offset` of this master's checkpoint `index`.

    Fails with `Conflict` if newer checkpoints have replaced it.
    """

    index: int
    offset: int


@message(0x010A)
class ReadCheckpointReply(Message, frozen=True, array_like=True):
    data: bytes
    is_last: bool


@message(0x0110)
class Stat(Message, frozen=True, array_like=True):
    """Return the status of a file or directory.

    If `stale_ms` is not 0, a follower may answer, provided that its state is provably at most that stale.
    """

    path: str
    stale_ms: int = 0
    is_itself: bool = False  # do not follow a symbolic link in the last component
    with_xattrs: bool = False
    under: bytes = b""  # as in CallId
    without_totals: bool = False  # those of a directory may lack the unsent changes of mounts


@message(0x0111)
class StatReply(Message, frozen=True, array_like=True):
    status: p.FileStatus
    is_open: bool = False  # the file has an open tail, whose records are not included in `status.size`


@message(0x0112)
class ListDirectory(Message, frozen=True, array_like=True):
    """List at most `limit` (1..LIST_LIMIT_MAX) entries whose names sort after `after`, in code point order."""

    path: str
    after: str
    limit: int
    stale_ms: int = 0  # as in Stat
    with_xattrs: bool = False  # the page may then hold fewer entries, to bound the reply size
    under: bytes = b""  # as in CallId


@message(0x011A)
class ListTree(Message, frozen=True, array_like=True):
    """List a subtree in pre-order, sorted by name, resuming after the relative path `after`.

    A page has at most `limit` entries, and fewer if paths are long. Reply: ListDirectoryReply with relative paths.
    """

    path: str
    after: str
    limit: int
    stale_ms: int = 0  # as in Stat


@message(0x011B)
class ListDirectories(Message, frozen=True, array_like=True):
    """List whole directories at and below `path` in compact form, for `dfs sync`.

    Directories are returned in pre-order, sorted by name, starting at the relative path `start`, or at its successor if
    it no longer exists.
    """

    path: str
    start: str = ""
    stale_ms: int = 0  # as in Stat


@message(0x011C)
class ListDirectoriesReply(Message, frozen=True, array_like=True):
    directories: tuple[p.ListedDirectory, ...]
    next: str  # `start` for the next page; empty on the last page


@message(0x0113)
class ListDirectoryReply(Message, frozen=True, array_like=True):
    entries: tuple[p.FileStatus, ...]
    has_more: bool


@message(0x0114)
class Locate(Message, frozen=True, array_like=True):
    """Return the extents and replica locations of a file, for a byte range or from an extent index.

    An `offset` of 0 or more selects the extents that overlap [`offset`, +`length`), and further ones up to `count` in
    all. Otherwise the reply starts at extent number `first_extent`. If `version` is not 0, the call fails with
    `Conflict` unless the file has that version.
    """

    path: str
    first_extent: int = 0
    version: int = 0
    stale_ms: int = 0  # as in Stat
    takes_inline: bool = False  # the client accepts inline data; otherwise such a file fails with `Unsupported`
    knows_holes: bool = False  # the client supports holes; otherwise a file with holes fails with `Unsupported`
    offset: int = -1
    length: int = 0
    count: int = 0
    retain: bool = False  # keep this version of a long file available after the file changes
    takes_retained: bool = False  # answer from a retained `version` instead of failing with `Conflict`
    under: bytes = b""  # as in CallId


@message(0x0115)
class LocateReply(Message, frozen=True, array_like=True):
    status: p.FileStatus
    first_offset: int  # the file offset of `extents[0]`
    extents: tuple[p.LocatedExtent, ...]
    servers: tuple[p.ServerInfo, ...]
    has_more: bool
    tail: tuple[p.LocatedTail, ...] = ()  # the open tail, if any, in every page; it follows the file's last extent
    first_extent: int = -1  # the index of `extents[0]`; -1 if the request's byte range was ignored


@message(0x0116)
class Allocate(Message, frozen=True, array_like=True):
    """Allocate handles for new chunks, and choose the chunk servers to write each one to.

    `replication` 0 selects the cluster default. `exclude` lists servers that recently failed for this client.
    """

    count: int
    replication: int = 0
    exclude: tuple[ServerId, ...] = ()
    is_kept: bool = False  # the client will send KeepWrites, and the upload is abandoned if it stops
    first: ChunkHandle = ChunkHandle(b"")  # the first chunk of this upload; if empty, each chunk is its own upload
    receipt: bytes = b""  # of `first`, from an access key
    is_write_back: bool = False  # an access key has a separate limit on such uncommitted chunks


@message(0x0117)
class AllocateReply(Message, frozen=True, array_like=True):
    chunks: tuple[p.AllocatedChunk, ...]
    servers: tuple[p.ServerInfo, ...]
    chunk_size: int
    replication: int  # the goal; a chain is shorter if too few servers are available
    commit_within_s: int  # uncommitted chunks become garbage after this time
    write_within_s: int = 0  # the lifetime of the tokens; 0 = unspecified
    keep_within_s: int = 0  # an upload is abandoned after this long without KeepWrites; 0 = never
    inline_size_max: int = 0  # the largest chunk that may be sent inline in the commit, without allocation


@message(0x0118)
class ListTrash(Message, frozen=True, array_like=True):
    """List the trash entries whose ID is greater than `after`, oldest first."""

    after: int = 0
    newest_of: str = ""  # if set, list only the newest entry of this path
    containing: str = ""  # otherwise, if set, list only the entries that are this path or contain it


@message(0x0119)
class ListTrashReply(Message, frozen=True, array_like=True):
    entries: tuple[p.TrashEntry, ...]
    has_more: bool
    after: int = 0  # if not 0, the `after` of the next page; a page for an access key may be empty
    statuses: tuple[p.FileStatus, ...] = ()  # of `containing` in each entry, as in ListSnapshotsReply


# --- namespace and file mutations

COMMIT_CHUNKS_MAX = 65_536  # chunks or extents in one CommitFile or AppendExtents (4 TiB of 64 MiB chunks)
REPLICATION_MAX = 16  # replicas of one chunk, and servers in one chain
OUTSTANDING_CALLS_MAX = 1024  # unacknowledged calls of one session


@message(0x0200)
class MakeDirectory(Mutation, frozen=True, array_like=True):
    """Create a directory. Reply: StatReply.

    With `parents`, missing ancestors are created and an existing directory is not an error.
    """

    path: str
    parents: bool = False
    attributes: p.NewAttributes | None = None  # missing ancestors belong to the same owner


@message(0x0201)
class RemoveDirectory(Mutation, frozen=True, array_like=True):
    """Remove an empty directory. Reply: Done."""

    path: str


@message(0x0202)
class Delete(Mutation, frozen=True, array_like=True):
    """Move a file or directory to the trash, or with `skip_trash` delete it permanently. Reply: DeleteReply.

    A directory requires `recursive`.
    """

    path: str
    recursive: bool = False
    skip_trash: bool = False
    inode: int = 0  # if not 0, fail with `Conflict` unless the entry has this inode
    version: int = 0  # the same precondition on the version
    yields_to: str = ""  # the name of an access key, for whose writes the entry expires early on a full cluster


@message(0x0203)
class DeleteReply(Message, frozen=True, array_like=True):
    kind: p.Kind
    file_count: int  # files removed: 1 for a file, or 0 if it remains under another hard link
    size: int
    expires_ms: int  # when the trash entry expires; 0 = released immediately
    trash_id: int  # 0 when it skipped the trash
    changed_us: int = 0  # the new mtime and ctime of the parent directory; 0 if unknown


@message(0x0204)
class Rename(Mutation, frozen=True, array_like=True):
    """Rename `source` to the full path `target` atomically. Reply: StatReply.

    With `overwrite`, a file replaces a file at `target`, and a directory replaces an empty directory. A replaced file
    does not go to the trash. A directory cannot be moved into itself. Renaming a file to its own path, or to another of
    its hard links, has no effect.

    With `whiteout`, a whiteout replaces `source` in the same step, as with RENAME_WHITEOUT: a character device without
    a device number, which hides the name in the lower layers of overlayfs.
    """

    source: str
    target: str
    overwrite: bool = False
    inode: int = 0  # a precondition on the source, as in Delete
    version: int = 0  # a precondition on the source, as in Delete
    target_version: int = 0  # if not 0, the target must be a file with this version, and is replaced
    whiteout: tuple[int, int] | None = None  # the UID and GID of the whiteout


@message(0x0205)
class Copy(Mutation, frozen=True, array_like=True):
    """Copy a file, or with `recursive` a directory, by sharing its chunks. Reply: StatReply of the copy.

    With `preserve`, the copy keeps the modification times and the hard links within `source`, and inherits nothing.
    """

    source: str
    target: str
    recursive: bool = False
    overwrite: bool = False
    preserve: bool = False


@message(0x0206)
class CommitFile(Mutation, frozen=True, array_like=True):
    """Create a file with these extents, or with `overwrite` replace one, atomically. Reply: StatReply.

    With `version`, the file is updated in place for all its hard links. Without it, or with `root_depth`, only `path`
    is replaced.

    With `emptied_version`, only the bytes of that version are removed. Bytes that were written since stay where the
    extents have no data, and bytes that were appended follow. If the masters cannot tell these apart, the error is
    `Conflict` with the detail `too_late`.
    """

    path: str
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    replication: int  # 0 = the cluster default, filled in by the leader
    overwrite: bool = False
    parents: bool = False  # create missing ancestor directories
    mtime_ms: int = 0  # 0 = now
    attributes: p.NewAttributes | None = None  # a replaced file keeps the attributes that are not given
    version: int = 0  # if not 0, replace the file only if it exists with this version (else `Conflict`)
    root_depth: int | None = None  # confines the request to an object tree (dfs.net.messages.objects)
    accepts_later: bool = False  # as in `WriteRange`
    emptied_version: int = 0  # requires `version`
    lock: VersionLock | None = None  # of the new version; without a mode, the default retention applies
    trashes_replaced: bool = False  # from level 8, a replaced file goes to the trash unless versioning is enabled


@message(0x0207)
class AppendExtents(Mutation, frozen=True, array_like=True):
    """Append extents to a file atomically. With `create`, a missing file is created. Reply: StatReply."""

    path: str
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    create: bool = False
    attributes: p.NewAttributes | None = None  # used only if the file is created
    inode: int = 0  # if not 0, fail with `Conflict` or `NotFound` unless the path has this inode
    mtime_ns: int = 0  # the time of the write; 0: the time of the commit
    seen: tuple[int, int] | None = None  # a version and its size; `Conflict` if a restore lost them


@message(0x0208)
class Touch(Mutation, frozen=True, array_like=True):
    """Set the mtime (0 = now). A missing file is created empty, unless `no_create` is set. Reply: StatReply."""

    path: str
    mtime_ms: int = 0
    no_create: bool = False
    attributes: p.NewAttributes | None = None  # used only if the file is created


@message(0x0209)
class SetReplication(Mutation, frozen=True, array_like=True):
    """Set the replication goal of a file, or with `recursive` of all files below a directory."""

    path: str
    replication: int
    recursive: bool = False


@message(0x020A)
class SetReplicationReply(Message, frozen=True, array_like=True):
    file_count: int


@message(0x020B)
class Undelete(Mutation, frozen=True, array_like=True):
    """Restore a trash entry to its original path. Reply: StatReply.

    `trash_id` 0 selects the entry that was most recently deleted from `path`. From feature level 8 on, `path` may
    lie inside the entry `trash_id`, whose rest then stays in the trash.
    """

    path: str
    trash_id: int = 0


UNDELETE_ENTRIES_MAX: Final = 1000


class UndeletedEntry(p.Part, frozen=True, array_like=True, gc=False):
    """A trash entry, and the path from which it was deleted."""

    path: str
    trash_id: int


@message(0x0268)
class UndeleteMany(Mutation, frozen=True, array_like=True):
    """Restore trash entries in order, without following symbolic links. Reply: CommitManyReply.

    An entry whose name is in use fails independently. After any other failure, or once the work budget is spent, the
    remaining entries fail with `Overloaded`. Needs feature level 8.
    """

    entries: tuple[UndeletedEntry, ...]


@message(0x020C)
class EmptyTrash(Mutation, frozen=True, array_like=True):
    """Permanently delete the trash entry `trash_id`, or all current entries if it is 0. Reply: EmptyTrashReply."""

    trash_id: int = 0


@message(0x020D)
class EmptyTrashReply(Message, frozen=True, array_like=True):
    entry_count: int
    size: int
    has_more: bool  # each call releases a bounded number of entries; call again


# --- attributes


@message(0x0217)
class SetAttributes(Mutation, frozen=True, array_like=True):
    """Change the given attributes atomically (chmod, chown, utime, setxattr). Reply: StatReply."""

    path: str
    attributes: p.NewAttributes
    is_itself: bool = False  # do not follow a symbolic link in the last component
    inode: int = 0  # `inode` and `version` are preconditions, as in Delete
    version: int = 0


@message(0x0218)
class CreateFile(Mutation, frozen=True, array_like=True):
    """Create an empty file, or a FIFO, socket, device or symbolic link, according to the mode. Reply: StatReply.

    An existing file is left unchanged. With `is_exclusive`, which is implied for every type except regular files, the
    call fails with `AlreadyExists` instead.
    """

    path: str
    attributes: p.NewAttributes | None = None
    is_exclusive: bool = False
    parents: bool = False  # create missing ancestor directories
    link: bytes = b""  # the target of a symbolic link


# --- hard links and files without a name

LINKS_MAX: Final = 1000  # names of one file


@message(0x0219)
class Link(Mutation, frozen=True, array_like=True):
    """link(2): make `target` another name of the file `source`. Reply: StatReply of `target`.

    With `overwrite`, a file at `target` is replaced atomically."""

    source: str
    target: str
    overwrite: bool = False
    is_itself: bool = False  # link to a symbolic link at `source`, not to its target


@message(0x021A)
class Exchange(Mutation, frozen=True, array_like=True):
    """Swap two existing files or directories atomically. Reply: StatReply of the entry that is now at `target`."""

    source: str
    target: str


@message(0x021B)
class CreateTemporary(Mutation, frozen=True, array_like=True):
    """Create an empty file without a name, under the quotas of the directory `path`. Reply: StatReply.

    The file is addressed by inode. It exists while `KeepOpen` reports it, or until `Link` gives it a name."""

    path: str
    attributes: p.NewAttributes | None = None


# --- batches of small files in shared chunks

ABSENT: Final = -1  # as a version precondition: the file must not exist
PACKED_FILES_MAX: Final = 1000  # files in one CommitMany: about 20 ms of a master's time
LOCATE_FILES_MAX: Final = 1000  # entries in one LocateManyReply
LOCATE_FILE_EXTENTS_MAX: Final = 64  # extents of one file in a LocateManyReply; more require a Locate


@message(0x0160)
class LocateMany(Message, frozen=True, array_like=True):
    """Locate all files below the directory `path`, in pre-order and sorted by name, one page at a time.

    `after` is the relative path of the last entry of the previous page.
    """

    path: str
    after: str = ""
    limit: int = LOCATE_FILES_MAX
    stale_ms: int = 0  # as in Stat
    takes_inline: bool = False  # as in Locate


@message(0x0161)
class LocateManyReply(Message, frozen=True, array_like=True):
    files: tuple[p.LocatedFile, ...]
    chunks: tuple[p.LocatedChunk, ...]
    servers: tuple[p.ServerInfo, ...]
    has_more: bool


@message(0x0162)
class LocateFiles(Message, frozen=True, array_like=True):
    """Locate the given files (1 to LOCATE_FILES_MAX paths). Reply: LocateManyReply.

    The reply has the paths as requested and in the same order, and omits those that do not exist. If `has_more` is set,
    the client requests the paths after the last returned one again.
    """

    paths: tuple[str, ...]
    stale_ms: int = 0  # as in Stat
    under: bytes = b""  # as in CallId


@message(0x0230)
class CommitMany(Mutation, frozen=True, array_like=True):
    """Create many files, or with `overwrite` replace them. Reply: CommitManyReply.

    Each file is committed atomically and fails independently of the others. Invalid chunks or extents fail the whole
    call. A chunk that no committed file uses becomes garbage immediately.
    """

    chunks: tuple[p.NewChunk, ...]
    files: tuple[p.PackedFile, ...]
    replication: int  # 0 = the cluster default, filled in by the leader
    overwrite: bool = False
    parents: bool = False  # create missing ancestor directories


@message(0x0232)
class CommitTogether(Mutation, frozen=True, array_like=True):
    """Commit many files in one transaction: like CommitMany, but a failure of any file fails the whole call.

    A file whose version is ABSENT must not exist. Reply: CommitManyReply without failures.
    """

    chunks: tuple[p.NewChunk, ...]
    files: tuple[p.PackedFile, ...]
    replication: int
    overwrite: bool = False
    parents: bool = False


@message(0x0231)
class CommitManyReply(Message, frozen=True, array_like=True):
    """Every file that is not in `failures` was stored."""

    failures: tuple[p.FileFailure, ...]


# --- quotas

QUOTAS_PAGE_MAX = 1000  # entries in a ListQuotasReply


@message(0x0214)
class SetQuota(Mutation, frozen=True, array_like=True):
    """Limit the number of entries below a directory, and their size including replicas. Reply: QuotaReply.

    0 removes a limit and -1 leaves it unchanged. A limit below the current usage only prevents growth.
    """

    path: str
    names: int = -1
    stored_size: int = -1


@message(0x0216)
class QuotaReply(Message, frozen=True, array_like=True):
    quota: p.QuotaStatus


@message(0x0142)
class ListQuotas(Message, frozen=True, array_like=True):
    """List the quotas of `path` and its descendants, or with `is_effective` of `path` and its ancestors.

    Entries are sorted by path and start after `after`.
    """

    path: str
    after: str = ""
    is_effective: bool = False
    under: bytes = b""  # as in CallId


@message(0x0143)
class ListQuotasReply(Message, frozen=True, array_like=True):
    entries: tuple[p.QuotaStatus, ...]
    has_more: bool


# --- truncation, concatenation and range writes

CONCAT_SOURCES_MAX = 1000  # files that one Concat joins


@message(0x020E)
class Truncate(Mutation, frozen=True, array_like=True):
    """Truncate a file to `size` bytes, or extend it to that size with a hole. Reply: StatReply."""

    path: str
    size: int
    version: int = 0  # if not 0, fail with `Conflict` unless the file has this version
    mtime_ns: int = 0  # the time of the write; 0: the time of the commit
    accepts_later: bool = False  # as in `WriteRange`


@message(0x020F)
class Concat(Mutation, frozen=True, array_like=True):
    """Append the extents of `sources`, in order, to `target` atomically. Reply: StatReply of the target.

    No data is copied. The sources are removed unless `keep_sources` is set.
    """

    target: str
    sources: tuple[str, ...]
    keep_sources: bool = False


@message(0x0210)
class WriteRange(Mutation, frozen=True, array_like=True):
    """Overwrite a file at `offset` with these extents atomically, extending it if necessary. Reply: StatReply.

    An `offset` beyond the end of the file leaves a hole. If `version` is not 0, the call fails with `Conflict` unless
    the file has that version. `is_same_content` marks a compaction: only the extents change, and the mtime is kept.
    """

    path: str
    offset: int
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    version: int = 0
    is_same_content: bool = False
    mtime_ns: int = 0  # the time of the write; 0: the time of the commit
    filled: tuple[tuple[int, int], ...] = ()  # the offset and length of each range that is only stored again, in order
    accepts_later: bool = False  # also accept a later version than `version`, unless a restore has lost that one


# --- snapshots

SNAPSHOTS_PAGE_MAX = 1000  # entries in a ListSnapshotsReply


@message(0x0211)
class CreateSnapshot(Mutation, frozen=True, array_like=True):
    """Create a snapshot of a directory tree, visible as `.snapshot/NAME` in the directory. Reply: SnapshotReply."""

    path: str
    name: str


@message(0x0212)
class RemoveSnapshot(Mutation, frozen=True, array_like=True):
    """Remove a snapshot and release the chunks that only it references. Reply: SnapshotReply."""

    path: str
    name: str


@message(0x0213)
class RestoreSnapshot(Mutation, frozen=True, array_like=True):
    """Restore a directory, or the entry at the relative path `inner` below it, from a snapshot atomically.

    An empty `inner` selects the whole directory. `safety_name` names a snapshot to create just before the restore; if
    it is empty, current content that is in no snapshot is released. Reply: StatReply of the restored entry.
    """

    path: str
    name: str
    inner: str = ""
    safety_name: str = ""


@message(0x0215)
class SnapshotReply(Message, frozen=True, array_like=True):
    snapshot: p.SnapshotStatus


@message(0x0140)
class ListSnapshots(Message, frozen=True, array_like=True):
    """List the snapshots of `path` and its descendants, sorted by directory and name, after the given pair.

    With `inner`, list only those of `path` itself, and look `inner` up in each. Its `/` is the root of the snapshot.
    """

    path: str
    after_directory: str = ""
    after_name: str = ""
    inner: str = ""


@message(0x0141)
class ListSnapshotsReply(Message, frozen=True, array_like=True):
    """`statuses` has the status of `inner` in each snapshot, with an empty path, or None if it is absent.

    The lookup ends at a symbolic link on the way, and gives the status of that link, with the rest of `inner` as path.
    """

    entries: tuple[p.SnapshotStatus, ...]
    has_more: bool
    statuses: tuple[p.FileStatus | None, ...] = ()


# --- uploads in progress, whose chunks are on chunk servers but not yet in a file


@message(0x0180)
class KeepWrites(Message, frozen=True, array_like=True):
    """Renew the lease on the uncommitted chunks of the upload that started with chunk `first`. Reply: Done.

    Fails with `Conflict` if the upload was already abandoned; its chunks can then no longer be committed.
    """

    first: ChunkHandle
    receipt: bytes = b""  # of `first`, from an access key


@message(0x0181)
class AbandonWrites(Message, frozen=True, array_like=True):
    """End the upload that started with chunk `first`, so that its uncommitted chunks can be deleted. Reply: Done."""

    first: ChunkHandle
    receipt: bytes = b""  # of `first`, from an access key
