"""What clients ask masters: about names, content, packs of small files, quotas, snapshots and puts in progress.

A `Mutation` is the command that goes into the log; all other calls change nothing that is replicated. The content of a
snapshot is read by path, below `DIRECTORY/.snapshot/NAME`, with the same calls as everything else.

Sizes and offsets are bytes, times are milliseconds since 1970.
"""

from __future__ import annotations

from typing import Final

from dfs.ids import ChunkHandle, ServerId
from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

# --- reads

LIST_LIMIT_MAX = 1000  # entries in a ListDirectoryReply or ListTrashReply
LOCATE_EXTENTS_MAX = 1000  # extents in a LocateReply
ALLOCATE_COUNT_MAX = 64  # chunks in one Allocate
EXCLUDE_MAX = 64  # servers that an Allocate may leave out
CHECKPOINT_PIECE_MAX = 1024 * 1024  # bytes of a checkpoint in one ReadCheckpointReply


@message(0x0100)
class GetMasterStatus(Message, frozen=True, array_like=True):
    """Answered by every master, leader or not."""


@message(0x0101)
class GetMasterStatusReply(Message, frozen=True, array_like=True):
    master: p.MasterStatus
    cluster: str


@message(0x0102)
class GetClusterStatus(Message, frozen=True, array_like=True):
    """Answered by the leader."""


@message(0x0103)
class GetClusterStatusReply(Message, frozen=True, array_like=True):
    servers: tuple[p.ServerStatus, ...]
    space: p.SpaceStatus
    replication: int  # the cluster's default
    chunk_size: int
    healing: p.HealingStatus = p.HealingStatus()
    level: int = 1  # of the replicated state (dfs.feature_level)
    stray_count: int = 0  # chunks that servers report and this state has never heard of: those of another state
    is_imported: bool = False  # this state began with an export, so that such chunks are to be expected


@message(0x0105)
class TransferLeadership(Message, frozen=True, array_like=True):
    """Hand the leadership over to the master `target`. Answered by the leader, also when it is `target` already."""

    target: str


@message(0x0106)
class TransferLeadershipReply(Message, frozen=True, array_like=True):
    """`leader` leads now, as far as the master that was asked knows."""

    leader: str


@message(0x0107)
class WriteCheckpoint(Message, frozen=True, array_like=True):
    """Write a checkpoint now and answer when it is on disk. Answered by every master, leader or not.

    `is_current`: the leader's alone, and the checkpoint holds all that was acknowledged before the call.
    """

    is_current: bool = False


@message(0x0108)
class WriteCheckpointReply(Message, frozen=True, array_like=True):
    checkpoint: p.CheckpointStatus


@message(0x0109)
class ReadCheckpoint(Message, frozen=True, array_like=True):
    """Read a piece of the asked master's own checkpoint `index`, at most CHECKPOINT_PIECE_MAX bytes from `offset`.

    `Conflict` when newer ones have replaced it."""

    index: int
    offset: int


@message(0x010A)
class ReadCheckpointReply(Message, frozen=True, array_like=True):
    data: bytes
    is_last: bool


@message(0x0110)
class Stat(Message, frozen=True, array_like=True):
    """`stale_ms`: a master that does not lead may answer, too, if its state is provably at most so old."""

    path: str
    stale_ms: int = 0
    is_itself: bool = False  # of a symbolic link, not of what it names
    with_xattrs: bool = False


@message(0x0111)
class StatReply(Message, frozen=True, array_like=True):
    status: p.FileStatus
    is_open: bool = False  # the file has an open tail: what was appended to it lately is not in `status.size` yet


@message(0x0112)
class ListDirectory(Message, frozen=True, array_like=True):
    """Entries sorted by name (code points), those after `after` only; at most `limit` (1..LIST_LIMIT_MAX)."""

    path: str
    after: str
    limit: int
    stale_ms: int = 0  # as in Stat
    with_xattrs: bool = False  # a page ends early then, before it is too large


@message(0x011A)
class ListTree(Message, frozen=True, array_like=True):
    """All below a directory, each directory before its content and names in order; those after the relative path
    `after` only, and at most `limit`, fewer where paths are long. Reply: ListDirectoryReply with relative paths."""

    path: str
    after: str
    limit: int
    stale_ms: int = 0  # as in Stat


@message(0x011B)
class ListDirectories(Message, frozen=True, array_like=True):
    """What a sync compares: whole directories at and below `path`, each before those in it and names in order, from the
    relative path `start` on. Where that has gone, what comes behind it."""

    path: str
    start: str = ""
    stale_ms: int = 0  # as in Stat


@message(0x011C)
class ListDirectoriesReply(Message, frozen=True, array_like=True):
    directories: tuple[p.ListedDirectory, ...]
    next: str  # where the next page starts; empty: there is none


@message(0x0113)
class ListDirectoryReply(Message, frozen=True, array_like=True):
    entries: tuple[p.FileStatus, ...]
    has_more: bool


@message(0x0114)
class Locate(Message, frozen=True, array_like=True):
    """Where the bytes of a file are, from extent number `first_extent` on.

    `version` 0 asks for the present one; another one must still be the file's version (`Conflict` otherwise).
    """

    path: str
    first_extent: int = 0
    version: int = 0
    stale_ms: int = 0  # as in Stat
    takes_inline: bool = False  # the caller takes the bytes of inline chunks; for others they are put on servers first
    knows_holes: bool = False  # the caller reads zeros where an extent has no chunk (`Unsupported` otherwise)


@message(0x0115)
class LocateReply(Message, frozen=True, array_like=True):
    status: p.FileStatus
    first_offset: int  # file offset of the first extent below
    extents: tuple[p.LocatedExtent, ...]
    servers: tuple[p.ServerInfo, ...]
    has_more: bool
    tail: tuple[p.LocatedTail, ...] = ()  # the open tail, if there is one, in every page; it follows the last extent


@message(0x0116)
class Allocate(Message, frozen=True, array_like=True):
    """Ask for fresh chunks to write. `replication` 0 = the cluster's default; `exclude` = servers that just failed."""

    count: int
    replication: int = 0
    exclude: tuple[ServerId, ...] = ()
    is_kept: bool = False  # the caller says in time that it goes on (KeepWrites), or is given up; else commits decide
    first: ChunkHandle = ChunkHandle(b"")  # the first chunk of the same put; without it each chunk begins its own


@message(0x0117)
class AllocateReply(Message, frozen=True, array_like=True):
    chunks: tuple[p.AllocatedChunk, ...]
    servers: tuple[p.ServerInfo, ...]
    chunk_size: int
    replication: int  # the goal; a chain may be shorter when servers are few
    commit_within_s: int  # uncommitted chunks are garbage after that
    write_within_s: int = 0  # the tokens are good for so long; 0 = not said
    keep_within_s: int = 0  # a put that is not heard of for so long is given up (KeepWrites); 0 = none is
    inline_size_max: int = 0  # bytes of a chunk that may travel in its commit, without a place to write it


@message(0x0118)
class ListTrash(Message, frozen=True, array_like=True):
    """Trash entries, oldest first, those with an id above `after` only."""

    after: int = 0


@message(0x0119)
class ListTrashReply(Message, frozen=True, array_like=True):
    entries: tuple[p.TrashEntry, ...]
    has_more: bool


# --- changes of names and files

COMMIT_CHUNKS_MAX = 65_536  # chunks or extents in one CommitFile or AppendExtents (4 TiB of 64 MiB chunks)
REPLICATION_MAX = 16  # replicas of one chunk, and servers in one chain
OUTSTANDING_CALLS_MAX = 1024  # unacknowledged calls of one session


@message(0x0200)
class MakeDirectory(Mutation, frozen=True, array_like=True):
    """mkdir; with `parents` missing ancestors are made and an existing directory is fine. Reply: StatReply."""

    path: str
    parents: bool = False
    attributes: p.NewAttributes | None = None  # missing ancestors belong to the same owner


@message(0x0201)
class RemoveDirectory(Mutation, frozen=True, array_like=True):
    """rmdir: the directory must be empty. Reply: Done."""

    path: str


@message(0x0202)
class Delete(Mutation, frozen=True, array_like=True):
    """rm: move to the trash, or with `skip_trash` release at once. Directories need `recursive`. Reply: DeleteReply."""

    path: str
    recursive: bool = False
    skip_trash: bool = False
    inode: int = 0  # another one than 0 must be that of what is there (`Conflict` otherwise)
    version: int = 0  # likewise


@message(0x0203)
class DeleteReply(Message, frozen=True, array_like=True):
    kind: p.Kind
    file_count: int  # files removed, 1 for a file
    size: int
    expires_ms: int  # when the trash gives the space back; 0 = released now
    trash_id: int  # 0 when it skipped the trash


@message(0x0204)
class Rename(Mutation, frozen=True, array_like=True):
    """mv: atomic. `target` is the full new path. A file at `target` is replaced by a file with `overwrite` (its old
    content is released at once, as by put and cp: only delete goes to the trash), a directory never. A directory cannot
    move into itself. Same path: no change. Reply: StatReply."""

    source: str
    target: str
    overwrite: bool = False
    inode: int = 0  # of the source, as in Delete
    version: int = 0  # of the source
    target_version: int = 0  # the target must be a file of this version, which is replaced


@message(0x0205)
class Copy(Mutation, frozen=True, array_like=True):
    """cp: the copy shares the chunks; no byte moves. Directories need `recursive`. Reply: StatReply of the copy."""

    source: str
    target: str
    recursive: bool = False
    overwrite: bool = False


@message(0x0206)
class CommitFile(Mutation, frozen=True, array_like=True):
    """put: create or, with `overwrite`, replace a file with these extents, at once. Reply: StatReply."""

    path: str
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    replication: int  # 0 = the cluster's default, drawn by the leader
    overwrite: bool = False
    parents: bool = False  # make missing ancestor directories
    mtime_ms: int = 0  # 0 = now
    attributes: p.NewAttributes | None = None  # of a file that is replaced, what is not given stays
    version: int = 0  # another one than 0: the file must be there and have it (`Conflict` otherwise), and is replaced


@message(0x0207)
class AppendExtents(Mutation, frozen=True, array_like=True):
    """append: add extents at the end of a file, at once; with `create` a missing file is made. Reply: StatReply."""

    path: str
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    create: bool = False
    attributes: p.NewAttributes | None = None  # of a file that is made
    inode: int = 0  # only if the path is still that file (`Conflict`, or `NotFound`)
    mtime_ns: int = 0  # the time of the write; 0, or before feature level 3: the time of the commit


@message(0x0208)
class Touch(Mutation, frozen=True, array_like=True):
    """touch: set the time (0 = now); create an empty file when missing unless `no_create`. Reply: StatReply."""

    path: str
    mtime_ms: int = 0
    no_create: bool = False
    attributes: p.NewAttributes | None = None  # of a file that is made


@message(0x0209)
class SetReplication(Mutation, frozen=True, array_like=True):
    """setrep: new replication goal of a file, or of all files below a directory with `recursive`."""

    path: str
    replication: int
    recursive: bool = False


@message(0x020A)
class SetReplicationReply(Message, frozen=True, array_like=True):
    file_count: int


@message(0x020B)
class Undelete(Mutation, frozen=True, array_like=True):
    """Put a trash entry back to its path (`trash_id` 0: the newest one deleted from `path`). Reply: StatReply."""

    path: str
    trash_id: int = 0


@message(0x020C)
class EmptyTrash(Mutation, frozen=True, array_like=True):
    """expunge: release trash entries now: one (`trash_id`) or all deleted until now (0). Reply: EmptyTrashReply."""

    trash_id: int = 0


@message(0x020D)
class EmptyTrashReply(Message, frozen=True, array_like=True):
    entry_count: int
    size: int
    has_more: bool  # a bounded number goes per call: call again


# --- attributes


@message(0x0217)
class SetAttributes(Mutation, frozen=True, array_like=True):
    """chmod, chown, utime, setxattr: change what is given, at once. Reply: StatReply."""

    path: str
    attributes: p.NewAttributes
    is_itself: bool = False  # of a symbolic link, not of what it names
    inode: int = 0  # as in Delete
    version: int = 0


@message(0x0218)
class CreateFile(Mutation, frozen=True, array_like=True):
    """Make an empty file, or by the type in its mode a pipe, a socket, a device or a symbolic link. Reply: StatReply.

    A file that is there stays as it is, unless it `is_exclusive` (`AlreadyExists`), as all but plain files are.
    """

    path: str
    attributes: p.NewAttributes | None = None
    is_exclusive: bool = False
    parents: bool = False  # make missing ancestor directories
    link: bytes = b""  # what a symbolic link names


# --- hard links and files without a name (feature level 3)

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


# --- many small files at once, in shared chunks

ABSENT: Final = -1  # the version of a file that must not be there yet
PACKED_FILES_MAX: Final = 1000  # files in one CommitMany: about 20 ms of a master's time
LOCATE_FILES_MAX: Final = 1000  # entries in one LocateManyReply
LOCATE_FILE_EXTENTS_MAX: Final = 64  # extents of a file in a LocateManyReply; one with more is located by itself


@message(0x0160)
class LocateMany(Message, frozen=True, array_like=True):
    """Where the bytes of all files below the directory `path` are, in pages: the entries after `after` only (the
    relative path of the last entry of the page before), each directory before its content, by name."""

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
    """Where the bytes of these files are (1 to LOCATE_FILES_MAX paths). Reply: LocateManyReply with the paths as asked,
    in their order, without those where nothing is; `has_more`: ask anew for what comes behind the last one."""

    paths: tuple[str, ...]
    stale_ms: int = 0  # as in Stat


@message(0x0230)
class CommitMany(Mutation, frozen=True, array_like=True):
    """put -r: create or, with `overwrite`, replace many files, each at once and by itself: what one of them meets does
    not touch the others. Bad chunks or extents fail the call as a whole. Reply: CommitManyReply.

    A chunk that no file came to use is garbage at once."""

    chunks: tuple[p.NewChunk, ...]
    files: tuple[p.PackedFile, ...]
    replication: int  # 0 = the cluster's default, drawn by the leader
    overwrite: bool = False
    parents: bool = False  # make missing ancestor directories


@message(0x0232)
class CommitTogether(Mutation, frozen=True, array_like=True):
    """As CommitMany, but all files appear at one instant, or none does: what one of them meets is the call's error. A
    file of version ABSENT must not be there yet. Reply: CommitManyReply without failures."""

    chunks: tuple[p.NewChunk, ...]
    files: tuple[p.PackedFile, ...]
    replication: int
    overwrite: bool = False
    parents: bool = False


@message(0x0231)
class CommitManyReply(Message, frozen=True, array_like=True):
    """All files but those in `failures` are stored."""

    failures: tuple[p.FileFailure, ...]


# --- quotas

QUOTAS_PAGE_MAX = 1000  # entries in a ListQuotasReply


@message(0x0214)
class SetQuota(Mutation, frozen=True, array_like=True):
    """Limit what may be below a directory: files and directories, and bytes with their replicas.

    0 lifts a limit, -1 leaves it as it is. A limit below the present use only stops growth. Reply: QuotaReply.
    """

    path: str
    names: int = -1
    stored_size: int = -1


@message(0x0216)
class QuotaReply(Message, frozen=True, array_like=True):
    quota: p.QuotaStatus


@message(0x0142)
class ListQuotas(Message, frozen=True, array_like=True):
    """Quotas of `path` and of directories below it (`is_effective`: of it and of those above it instead), by path,
    those after `after` only."""

    path: str
    after: str = ""
    is_effective: bool = False


@message(0x0143)
class ListQuotasReply(Message, frozen=True, array_like=True):
    entries: tuple[p.QuotaStatus, ...]
    has_more: bool


# --- ranges of files: cut, join, overwrite

CONCAT_SOURCES_MAX = 1000  # files that one Concat joins


@message(0x020E)
class Truncate(Mutation, frozen=True, array_like=True):
    """Cut a file to its first `size` bytes, or make it so long by a hole, which is read as zeros. Reply: StatReply."""

    path: str
    size: int
    version: int = 0  # another one than 0 must be the file's (`Conflict` otherwise)
    mtime_ns: int = 0  # the time of the write; 0, or before feature level 3: the time of the commit


@message(0x020F)
class Concat(Mutation, frozen=True, array_like=True):
    """Add the content of `sources`, in order, at the end of `target`, at once; no byte moves. The sources go (their
    content lives on in the target) unless `keep_sources`. Reply: StatReply of the target."""

    target: str
    sources: tuple[str, ...]
    keep_sources: bool = False


@message(0x0210)
class WriteRange(Mutation, frozen=True, array_like=True):
    """Put new bytes over those from `offset` on, at once; what reaches over the end makes the file longer.

    Between the end and an `offset` behind it there will be a hole. `version` 0 takes any; another one must be the
    file's (`Conflict` otherwise).
    `is_same_content`: only the extents change, and the file's time stays (merging). Reply: StatReply.
    """

    path: str
    offset: int
    chunks: tuple[p.NewChunk, ...]
    extents: tuple[p.NewExtent, ...]
    version: int = 0
    is_same_content: bool = False
    mtime_ns: int = 0  # the time of the write; 0, or before feature level 3: the time of the commit


# --- snapshots

SNAPSHOTS_PAGE_MAX = 1000  # entries in a ListSnapshotsReply


@message(0x0211)
class CreateSnapshot(Mutation, frozen=True, array_like=True):
    """Keep a directory and all below it as it is now, under `.snapshot/NAME` in it. Reply: SnapshotReply."""

    path: str
    name: str


@message(0x0212)
class RemoveSnapshot(Mutation, frozen=True, array_like=True):
    """Give a snapshot up; what only it held is released. Reply: SnapshotReply."""

    path: str
    name: str


@message(0x0213)
class RestoreSnapshot(Mutation, frozen=True, array_like=True):
    """Make a directory, or what is at `inner` in it, what it was in a snapshot, at once.

    `inner`: relative path, "" = the whole directory. `safety_name`: the snapshot that is made of the directory just
    before; "" = none, and what is there now and in no snapshot is released. Reply: StatReply of what was restored.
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
    """Snapshots of `path` and of directories below it, by directory and name, those after the given pair only."""

    path: str
    after_directory: str = ""
    after_name: str = ""


@message(0x0141)
class ListSnapshotsReply(Message, frozen=True, array_like=True):
    entries: tuple[p.SnapshotStatus, ...]
    has_more: bool


# --- puts in progress: their chunks are on servers, and in no file yet


@message(0x0180)
class KeepWrites(Message, frozen=True, array_like=True):
    """The put that began with the chunk `first` goes on: its chunks are kept. Reply: Done.

    `Conflict`: it was given up meanwhile, and what it has stored cannot be committed any more."""

    first: ChunkHandle


@message(0x0181)
class AbandonWrites(Message, frozen=True, array_like=True):
    """The put that began with the chunk `first` is over: what is in no file by now can go at once. Reply: Done."""

    first: ChunkHandle
