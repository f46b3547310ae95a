"""The structs that messages contain: statuses, chunk locations, reports and call IDs.

Sizes are in bytes. A name ending in `_s`, `_ms`, `_us` or `_ns` gives the unit of a time; timestamps count from the
Unix epoch.
"""

import enum
from typing import Final

import msgspec

from dfs.rules.ids import ChunkHandle, ServerId, SessionId
lazy from dfs.rules.protection import Losses, Topology

BUCKET_XATTRS: Final = "trusted.dfs.s3."  # prefix of the attributes that hold the settings of an S3 bucket
CONTENT_XATTRS: Final = "system.dfs.content."  # prefix of the attributes that a change of content removes
DEVICE_XATTR: Final = "system.dfs.device"  # the device number of a special file, as "major:minor"; 0:0 if absent
MOUNT_XATTR: Final = "user.dfs.mount"  # of a Kubernetes volume, hidden by mounts (dfs.mount.succession)
PORTABLE_XATTR: Final = "user.dfs.s3"  # S3 metadata as mounts and local copies have it (dfs.client.object_metadata)
SYSTEM_XATTRS: Final = "system."  # prefix of the extended attributes that the kernel interprets, such as ACLs
TRUSTED_XATTRS: Final = "trusted."  # prefix of those that access keys cannot see, and that mirrors do not receive


class Part(msgspec.Struct, frozen=True, array_like=True):
    """Base class of the structs that messages contain."""


class CallId(Part, frozen=True, array_like=True, gc=False):
    """The unique ID of a replicated call, used to apply it exactly once.

    `sequence` starts at 1 and increases by 1 for each new call of a session; a retry repeats it. The masters may
    discard the stored results of calls before `first_unacked`. A call with a `fence` fails with `Fenced` if that lock
    holder's lease has expired, or its delegations were revoked (dfs.net.messages.delegations).
    """

    session: SessionId
    sequence: int
    first_unacked: int
    fence: bytes = b""
    under: bytes = b""  # the sender's directory delegations (dfs.net.messages.write_back)
    wants_versions: bool = False  # the reply may be a `VersionedReply`
    draft: bytes = b""  # a secret of one open file; successive changes with the same one are one file version
    uid: int | None = None  # the Unix user for whom a mount makes the call; only a claim, which grants nothing


class Kind(enum.IntEnum):
    FILE = 1
    DIRECTORY = 2


class FileStatus(Part, frozen=True, array_like=True, gc=False):
    """The result of `stat`. The counts of a directory cover its whole subtree, excluding the directory itself.

    Symbolic links, FIFOs, sockets and devices have the kind FILE; `mode` distinguishes them.
    """

    path: str  # the full path; in a ListDirectoryReply, relative to the listed directory
    kind: Kind
    size: int  # for a directory, the total of all files below it
    stored_size: int  # size times replication, summed in the same way
    mtime_ms: int
    inode: int  # a file in a snapshot keeps its inode; a restored file gets a new one
    version: int  # a file's revision; increases with each content change
    replication: int  # 0 for a directory
    extent_count: int  # 0 for a directory
    file_count: int = 0
    directory_count: int = 0
    mode: int = 0  # st_mode; 0 if the master predates attributes, and then the fields below are defaults
    uid: int = 0
    gid: int = 0
    mtime_us: int = 0  # the same time as `mtime_ms`, in microseconds
    ctime_us: int = 0  # the last change of content, attributes or name
    link: bytes = b""  # the target of a symbolic link; `size` is its length
    # Extended attributes, sorted by name: all of them if requested, otherwise only those under SYSTEM_XATTRS.
    xattrs: tuple[tuple[str, bytes], ...] = ()
    link_count: int = 1  # names of a file, including those in deleted directories in the trash; 0: it has no live name
    mtime_rest_ns: int = 0  # nanoseconds to add to `mtime_us`, 0 to 999
    hole_size: int = 0  # bytes of a file that are holes and take no space

    @property
    def mtime_ns(self) -> int:
        """The modification time in nanoseconds since 1970; negative for an earlier time."""
        return (self.mtime_us or self.mtime_ms * 1000) * 1000 + self.mtime_rest_ns


class ListedDirectory(Part, frozen=True, array_like=True, gc=False):
    """The entries of a directory in columnar form, sorted by name.

    `is_long` means that the columns are empty: the directory has too many entries, or contains a file under record
    append, whose size only its chunk servers know.
    """

    path: str  # relative to the requested directory
    names: bytes = b""  # UTF-8, each name preceded by NUL
    sizes: tuple[int, ...] = ()  # the size of a regular file; -1 for a directory, -2 for any other type
    times_ms: tuple[int, ...] = ()  # the mtime of a regular file, otherwise 0
    undated: tuple[int, ...] = ()  # indexes of files unchanged since creation, whose mtime is the creation time
    links: tuple[bytes, ...] = ()  # for each entry of size -2, the symbolic link target or b""
    is_long: bool = False


class ServerInfo(Part, frozen=True, array_like=True, gc=False):
    """The identity, address and liveness of a chunk server, as reported to clients."""

    server_id: ServerId
    name: str
    address: str  # host:port
    rack: str
    is_alive: bool
    is_slow: bool = False  # readers on other machines should prefer any other replica


CRC_HIDDEN: Final = -1  # replaces the CRC of a chunk for an access key that may read only part of it


class LocatedExtent(Part, frozen=True, array_like=True, gc=False):
    """Bytes [`chunk_offset`, +`length`) of a sealed chunk. The extents of a reply are contiguous in the file.

    A hole has a handle of 16 zero bytes and no replicas, and is described as an all-zero chunk of the hole's length.
    """

    handle: ChunkHandle
    chunk_offset: int
    length: int
    chunk_length: int
    chunk_crc: int  # CRC32C of the whole chunk
    token: bytes  # READ token
    replicas: tuple[int, ...]  # indexes into `servers` of the reply, live ones first
    content: bytes = b""  # the data of an inline chunk
    decoders: tuple[int, ...] = ()  # like `replicas`: servers that decode the chunk if the reader asks them to


class AllocatedChunk(Part, frozen=True, array_like=True, gc=False):
    handle: ChunkHandle
    token: bytes  # WRITE token
    chain: tuple[int, ...]  # indexes into `servers` of the reply, in chain order
    receipt: bytes = b""  # for an access key: the proof of this allocation, which it presents with the handle


class NewChunk(Part, frozen=True, array_like=True, gc=False):
    """A chunk that `servers` have stored and acknowledged, and that this call registers with the masters."""

    handle: ChunkHandle
    length: int
    crc: int
    servers: tuple[ServerId, ...]
    content: bytes = b""  # the data of an inline chunk, which has no servers; the leader generates its handle
    receipt: bytes = b""  # as in AllocatedChunk; the leader removes it before logging


HOLE_NUMBER = -1
KEPT_NUMBER = -2  # like HOLE_NUMBER, in a `WriteRange`: these bytes of the file stay unchanged
KEPT_EXTENTS_MAX = 63  # in one `WriteRange`


class NewExtent(Part, frozen=True, array_like=True, gc=False):
    """A range of `chunks[chunk]` of the same message. For a hole, `chunk` is HOLE_NUMBER and `offset` is 0."""

    chunk: int
    offset: int
    length: int


class NewAttributes(Part, frozen=True, array_like=True, gc=False):
    """Attributes to set on a file or directory. None keeps the current value, or selects the default for a new entry.

    The default mode is `source_mode`, or else 0666 for a file and 0777 for a directory, less `umask`. The default owner
    is `creator`, or else 0:0. A setgid bit or default ACL of the parent directory overrides the group or the umask.
    """

    mode: int | None = None  # permissions; only `CreateFile` uses the file type bits
    uid: int | None = None
    gid: int | None = None
    mtime_us: int | None = None  # TIME_NOW selects the time of the call
    xattrs: tuple[tuple[str, bytes | None], ...] = ()  # attributes to set; the value None removes one
    drops_xattrs: bool = False  # remove all extended attributes that are not in `xattrs`
    xattr_flags: int = 0  # as in setxattr(2): 1 is XATTR_CREATE, 2 is XATTR_REPLACE
    creator: tuple[int, int] | None = None  # UID and GID for new entries; existing entries keep their owner
    mtime_rest_ns: int = 0  # nanoseconds to add to `mtime_us` (see `split_time`)
    umask: int | None = None  # for new entries and their missing parents; None: 022; dropped before feature level 8
    source_mode: int | None = None  # of the entry that is copied; from feature level 8 on, it overrides `mode`


TIME_NOW = -1
TIME_MS_MIN = -30_610_224_000_000  # the start of the year 1000, the first with four digits
TIME_MS_MAX = 253_402_300_799_999  # the end of the year 9999


def split_time(time_ns: int) -> tuple[int, int]:
    """Return a time as `mtime_us` and `mtime_rest_ns` of `NewAttributes`.

    The rest is 0 to 999, except in the last microsecond of 1969. Its number is TIME_NOW, so it is sent as the
    microsecond before it and a rest of 1,000 to 1,999.
    """
    time_us, rest_ns = divmod(time_ns, 1000)
    return (time_us - 1, rest_ns + 1000) if time_us == TIME_NOW else (time_us, rest_ns)


class PackedFile(Part, frozen=True, array_like=True, gc=False):
    """One file of a CommitMany or CommitTogether. Its extents refer to the call's chunks, which the files share.

    If `version` is 0, the call's `overwrite` decides whether an existing file is replaced. Otherwise the file must
    still have that version; in a CommitMany without `attributes` it then keeps its mtime and replication.
    """

    path: str
    extents: tuple[NewExtent, ...]
    mtime_ms: int = 0  # 0 = the time of the call
    version: int = 0
    attributes: NewAttributes | None = None


class FileFailure(Part, frozen=True, array_like=True, gc=False):
    """The error that prevented `files[index]` of a call from being stored. `code` is the error code."""

    index: int
    code: str
    text: str
    directory: str = ""  # the directory whose quota was exceeded


class LocatedChunk(Part, frozen=True, array_like=True, gc=False):
    """A sealed chunk, shared by the files of one LocateManyReply."""

    handle: ChunkHandle
    length: int
    crc: int
    token: bytes  # READ token
    replicas: tuple[int, ...]  # indexes into `servers` of the reply, live ones first
    content: bytes = b""  # the data of an inline chunk
    decoders: tuple[int, ...] = ()  # like `replicas`: servers that decode the chunk if the reader asks them to


class LocatedFile(Part, frozen=True, array_like=True, gc=False):
    """A file or directory in a LocateManyReply.

    `is_partial` means that the file has too many extents for the reply, or is open for record append. The client must
    then send a separate Locate for it.
    """

    path: str  # relative to the requested directory
    kind: Kind
    size: int
    mtime_ms: int
    version: int
    replication: int
    extents: tuple[NewExtent, ...]  # ranges of the reply's chunks
    is_partial: bool = False
    mode: int = 0  # this field and the following ones are as in FileStatus
    uid: int = 0
    gid: int = 0
    mtime_us: int = 0
    link: bytes = b""
    inode: int = 0
    link_count: int = 1
    mtime_rest_ns: int = 0


class TrashEntry(Part, frozen=True, array_like=True, gc=False):
    trash_id: int
    path: str  # the original path, to which undelete restores the entry
    kind: Kind
    size: int
    deleted_ms: int
    expires_ms: int
    key: str | None = None  # the access key that deleted or replaced the entry; a key sees only its own name
    uid: int | None = None  # the Unix user who did so on a mount


class SnapshotStatus(Part, frozen=True, array_like=True):
    """A snapshot of a directory. The sizes cover all its files, although data shared with live files uses no space."""

    directory: str
    name: str
    created_ms: int
    file_count: int
    directory_count: int
    size: int
    stored_size: int


class QuotaStatus(Part, frozen=True, array_like=True):
    """The quota limits of a directory (0 = unlimited) and their use by all live entries below it."""

    path: str
    names: int  # files and directories
    stored_size: int  # bytes, size times replication
    names_used: int
    stored_size_used: int


class ReplicaReport(Part, frozen=True, array_like=True, gc=False):
    """A replica stored on a chunk server."""

    handle: ChunkHandle
    length: int
    crc: int


class DiskReport(Part, frozen=True, array_like=True):
    """One data directory. `state` is ok, full, failed, draining or drained.

    `quarantined_*` count its quarantined corrupt files.
    """

    path: str
    capacity: int
    free: int
    chunk_count: int
    state: str
    reason: str = ""
    quarantined_count: int = 0
    quarantined_size: int = 0  # bytes
    left_count: int = 0  # replicas that a draining disk still holds
    left_size: int = 0
    is_blocked: bool = False  # a draining disk cannot move something to the other disks; `reason` says why
    reserved_size: int = 0  # free bytes that `free` omits because of disk_reserve
    device: int = 0  # the file system's device number, comparable within one machine; 0 if unknown

    @property
    def is_leaving(self) -> bool:
        return self.state in ("draining", "drained")


class DeleteReplica(Part, frozen=True, array_like=True):
    """An order to delete a replica. The chunk server confirms it in `Heartbeat.removed`.

    `keeper` is set for a surplus replica: the server at that address must first find its replica intact.
    """

    handle: ChunkHandle
    keeper: str = ""
    token: bytes = b""  # READ token, for VerifyReplica


class GroupMember(Part, frozen=True, array_like=True):
    """A chunk of an erasure group, and the addresses of the servers that have it and are not known to be dead."""

    handle: ChunkHandle
    length: int = 0
    crc: int = 0
    token: bytes = b""  # READ token
    sources: tuple[str, ...] = ()  # responsive servers with a registered replica
    fallbacks: tuple[str, ...] = ()  # late or unreachable servers, and those with a damaged replica


class GroupLayout(Part, frozen=True, array_like=True):
    """An erasure group with the code `data_count`+len(`parity`). A short group has fewer data members."""

    data_count: int
    data: tuple[GroupMember, ...]
    parity: tuple[GroupMember, ...]


class CopyReplica(Part, frozen=True, array_like=True):
    """An order to fetch a sealed chunk from one of the chunk servers in `sources`, verify it and store it.

    The chunk server reports the result in `Heartbeat.added` or `Heartbeat.copy_failures`.
    """

    handle: ChunkHandle
    length: int
    crc: int  # CRC32C of the whole chunk
    sources: tuple[str, ...]  # addresses of servers that have a replica, the preferred one first
    token: bytes  # READ token
    is_urgent: bool = False  # only one live replica is left: copy it first, without a rate limit
    group: GroupLayout | None = None  # the chunk is computed from the other members if no source has it intact


COPY_PREEMPTED = "gave_way"  # the order was preempted by an urgent one; this is not a failure or an error code


class CopyFailure(Part, frozen=True, array_like=True):
    """A failed order to copy a chunk from another server. `code` is an error code or COPY_PREEMPTED."""

    handle: ChunkHandle
    code: str
    text: str


class ScrubStatus(Part, frozen=True, array_like=True):
    """The progress of a chunk server's scrubber."""

    verified_count: int = 0  # replicas verified since the daemon started
    verified_size: int = 0  # bytes
    corrupt_count: int = 0  # replicas that the scrubber or a reader found corrupt or missing since then
    lap_progress: float = 0.0  # of the current pass over all replicas, 0.0 to 1.0
    last_lap_ms: int = 0  # when the last complete pass ended; 0 = never
    overdue_s: float = 0.0  # the time for which some replica may have gone unverified, if that is too long; otherwise 0


class StartProgress(Part, frozen=True, array_like=True):
    """How far a starting chunk server has loaded its disks."""

    loaded_count: int  # replicas found so far
    fraction: float  # an estimate, 0.0 to 1.0


class CheckpointStatus(Part, frozen=True, array_like=True):
    """A master's checkpoint. `index` is the last log entry that it includes."""

    index: int
    size: int  # bytes
    age_s: float  # since it was written
    duration_s: float = 0.0  # time taken to write it, if it was written on request


class MasterStatus(Part, frozen=True, array_like=True):
    """A master's view of itself.

    `role` is leader, follower, candidate, joining (it started with an empty data directory), learner (it is being
    added), removed or stopped.
    """

    name: str
    role: str
    term: int
    applied: int  # log index
    commit: int
    leader: str  # name of the leader it follows, "" when none
    version: str
    uptime_s: float
    checkpoint_index: int = 0  # log index of the newest checkpoint on its disk, 0 when there is none
    checkpoint_size: int = 0  # bytes
    checkpoint_age_s: float = -1.0
    stale_s: float = -1.0  # upper bound on the staleness of its state; -1.0 if unknown
    unexpected_count: int = 0  # unexpected exceptions logged since the daemon started
    level: int = 1  # the highest feature level that the daemon supports
    state_level: int = 1  # the feature level of its replicated state
    clock_ms: int = 0  # its wall-clock time when it replied
    excluded: str = ""  # why it serves nothing, if its origin or state checksum differs from the other masters'
    disk_capacity: int = 0  # of the disk that holds its data directory; 0 if unknown
    disk_free: int = 0
    checksum_index: int = 0  # log index of its latest state checksum, 0 when there is none
    checksum: str = ""
    checksum_pending: int = 0  # log index of the checksum that it is computing, 0 when there is none
    checksum_dispute: str = ""  # set if the masters' checksums differ and no quorum agrees
    is_checksum_unconfirmed: bool = False  # the state is a copy of a leader's, so `checksum` cannot outvote another
    disk_wait_ms: int = 0  # for how long the journal write in progress has been waiting for the disk
    boot_id: str = ""  # of its machine's kernel; "" if unknown
    has_masked_boot_id: bool = False  # as in ServerStatus


class BalanceStatus(Part, frozen=True, array_like=True):
    """The status of rebalancing.

    `state` is off, even, running, waiting (repair has priority), settled (uneven, but no single move would improve it)
    or stopped. A server's utilization is its replica bytes divided by replica bytes plus free space.
    """

    state: str = "off"
    threshold: float = 0.0  # the leader rebalances when `spread` exceeds this
    spread: float = 0.0  # difference in utilization between the fullest and the emptiest server, 0.0 to 1.0
    left_size: int = 0  # bytes to move
    rate: int = 0  # recent throughput in bytes per second
    eta_s: float = -1.0  # -1.0 if unknown


class HealingStatus(Part, frozen=True, array_like=True):
    """The leader's progress in re-replicating chunks. Counts are chunks; sizes are bytes to copy."""

    waiting: tuple[int, ...] = (0, 0, 0)  # queued chunks with zero, one, and several live replicas
    waiting_size: int = 0
    deferred_count: int = 0  # chunks on an unresponsive server, deferred until repair_after or the end of maintenance
    blocked_count: int = 0  # chunks in `waiting` for which no server can accept a replica
    blocked_reason: str = ""
    copying_count: int = 0  # copy orders in progress on chunk servers
    copied_count: int = 0  # since this master became leader
    copied_size: int = 0
    failed_count: int = 0
    rate: int = 0  # recent throughput in bytes per second
    eta_s: float = -1.0  # until the queue is empty; -1.0 if unknown
    safe_eta_s: float = -1.0  # until no chunk is down to one live replica
    surplus_count: int = 0  # chunks with more live replicas than their goal
    misplaced_count: int = 0  # chunks whose replicas are all in one rack, but could span several
    is_surveyed: bool = False  # whether this leader has scanned the whole chunk map once
    balance: BalanceStatus = BalanceStatus()
    damaged_count: int = 0  # under-replicated chunks that have a damaged replica on a live server
    salvage_count: int = 0  # those of them without an intact live replica; `SpaceStatus.missing` includes them


class ProtectionStatus(Part, frozen=True, array_like=True):
    """How the data compares with its promised protection (dfs.rules.protection), beyond the counts in `SpaceStatus`.

    The losses are those that all data with redundancy survives now, up to its promise; None if there is no such data.
    """

    server_losses: int | None = None
    rack_losses: int | None = None
    single_rack_count: int = 0  # replicated chunks that have all their replicas, but only in one of several racks
    weak_tail_count: int = 0  # open tails whose chain is too short, or in one of several racks
    single_copy_count: int = 0  # chunks whose files ask for one replica, although the cluster's default is higher
    single_copy_size: int = 0
    is_current: bool = True  # false if an erasure group may have lost protection since it was assessed
    unchecked_servers: tuple[str, ...] = ()  # may have lost replicas in a restart or an election, and are reporting
    domain_kind: str = "rack"  # what the failure domains are, which `rack_losses` counts: rack or machine
    is_one_machine: bool = False  # all chunk servers are on one machine
    disk_losses: int | None = None  # lower than `server_losses` if servers that share a disk have the same data

    @property
    def topology(self) -> Topology:
        return Topology(self.domain_kind, self.is_one_machine)

    @property
    def machine_losses(self) -> int | None:
        """The machine losses that the chunks survive, whatever becomes of the masters."""
        if self.server_losses is None or self.rack_losses is None:
            return None
        return Losses(self.server_losses, self.rack_losses).machines(self.topology)


class PlannedMove(Part, frozen=True, array_like=True):
    """Bytes that rebalancing will move from one server to another. Both are given by name."""

    source: str
    target: str
    size: int


class ServerStatus(Part, frozen=True, array_like=True):
    """The leader's view of a chunk server. `state` is alive, slow, late or dead.

    `mode` is the administrative state: "", draining, drained (safe to power off) or maintenance.
    """

    info: ServerInfo
    state: str
    heartbeat_age_s: float  # -1.0 if this leader has received no heartbeat from it
    capacity: int
    free: int
    chunk_count: int
    disks: tuple[DiskReport, ...]
    mode: str = ""
    mode_until_ms: int = 0  # when maintenance ends
    left_count: int = 0  # chunks on a draining server that still need a replica elsewhere
    left_size: int = 0  # total size of those chunks
    stored_size: int = 0  # total size of its replicas according to the chunk map
    disk_wait_ms: int = 0  # latency of a small write and fsync on its slowest disk
    unexpected_count: int = 0  # unexpected exceptions logged since the daemon started
    level: int = 1  # the highest feature level that the daemon supports
    clock_ahead_ms: int = 0  # how far its clock is ahead of the cluster's; negative if behind
    probe_failure: str = ""  # why the leader cannot reach it despite its heartbeats: connection or large_packets
    codec_error: str = ""  # why it cannot encode or decode erasure groups
    surplus_size: int = 0  # of its replicas that have left the chunk map, and await deletion
    domain: str = ""  # its failure domain (dfs.rules.protection)
    machine: str = ""
    start: StartProgress | None = None  # while it loads its disks
    scrub_overdue_s: float = 0.0  # as in ScrubStatus
    slow_cause: str = ""  # disk, link, loss or delay, if it limps; also while its state is late
    slow_reason: str = ""  # the evidence for that
    is_left_out: bool = False  # new chunks may get fewer copies rather than one on it
    twin: str = ""  # the name and address of a refused server that has its ID
    has_masked_boot_id: bool = False  # it runs in a container that hides which machine it is on
    is_avoided: bool = False  # clients keep excluding it from their allocations, because their writes to it fail


class SpaceStatus(Part, frozen=True, array_like=True):
    """Space usage according to the replicated state. `stored` sizes count every replica; other sizes are logical."""

    file_count: int
    directory_count: int
    live_size: int
    trash_size: int
    trash_count: int
    chunk_count: int
    chunk_stored_size: int
    garbage_count: int
    garbage_stored_size: int
    under_replicated: int  # chunks with fewer registered replicas than their goal
    under_replicated_live: int  # the same, counting live servers only
    missing: int  # chunks without any live replica
    snapshot_count: int = 0
    snapshot_size: int = 0  # total size of all snapshots, including data shared with live files
    single: int = 0  # chunks with exactly one live replica whose goal is higher
    unclaimed_count: int = 0  # chunks on servers that belong to no file: uploads in progress or never completed
    unclaimed_stored_size: int = 0
    inline_count: int = 0  # chunks whose data is still in the replicated state, not on chunk servers
    inline_size: int = 0
    unlinked_count: int = 0  # deleted files that are kept because a mount may have them open
    unlinked_size: int = 0
    inode_count: int = 0  # files and directories that count towards `inode_limit`, including deleted ones
    inode_limit: int = 0


class SurveyedExtent(Part, frozen=True, array_like=True, gc=False):
    """An extent of a file in a SurveyFilesReply: bytes [`chunk_offset`, +`length`) of its `chunks[chunk]`."""

    chunk: int
    chunk_offset: int
    length: int


class SurveyedFile(Part, frozen=True, array_like=True):
    """A file in a SurveyFilesReply, or the part of it that starts at extent number `first_extent`."""

    path: str  # relative to the surveyed path; "" if that path is the file itself
    size: int
    replication: int
    version: int
    extent_count: int  # of the whole file
    first_extent: int
    extents: tuple[SurveyedExtent, ...]


class SurveyedMember(Part, frozen=True, array_like=True):
    """A member of an erasure group. `replicas` are indexes into `servers` of the reply, the home first."""

    handle: ChunkHandle
    replicas: tuple[int, ...]
    token: bytes = b""


class SurveyedGroup(Part, frozen=True, array_like=True):
    """The erasure group of a chunk, and the further losses that the chunk survives; -1 if it is unreadable."""

    code: str
    server_losses: int
    rack_losses: int
    replication: int  # the highest of all files that use the chunk
    members: tuple[SurveyedMember, ...] = ()  # data, then parity; empty for an access key


class SurveyedChunk(Part, frozen=True, array_like=True):
    """A chunk with its registered replicas. `goal` is the highest replication of all files that use it.

    If `is_open`, the chunk is open for record append: `replicas` is its replication chain, and its length and CRC are
    not final. If `is_inline`, the masters hold its data and will move it to chunk servers later.
    """

    handle: ChunkHandle
    length: int
    crc: int
    goal: int
    replicas: tuple[int, ...]  # indexes into `servers` of the reply
    token: bytes = b""
    is_open: bool = False
    is_inline: bool = False
    damaged: tuple[int, ...] = ()  # servers that have only a damaged replica, as indexes like `replicas`
    group: SurveyedGroup | None = None  # `goal` is then 1, unless the chunk is returning to replication


class ClientTraffic(Part, frozen=True, array_like=True):
    """Cumulative bytes that clients have transferred, without replication, repair and compaction."""

    read_size: int = 0
    written_size: int = 0


class LinkSample(Part, frozen=True, array_like=True):
    """How a transfer to the chunk server at `address` went. `speed` is in bytes per second, or 0 if it failed."""

    address: str
    speed: int
    segment_count: int = 0  # TCP segments sent
    resent_count: int = 0  # those of them that were retransmissions
    is_check: bool = False  # a test transfer that the leader has ordered
    is_presumed: bool = False  # the check found nothing wrong within its size limit, so `speed` is not measured


class ServerLoad(Part, frozen=True, array_like=True):
    """The load of a chunk server at its last heartbeat."""

    server_id: ServerId
    active_streams: int
    disk_wait_ms: int  # recent latency of a small write and fsync on its slowest working disk
    copying: int  # copy orders queued or running on the server
    deleting: int  # delete orders that the leader has queued for it
    scrub: ScrubStatus
    heartbeat_count: int = -1  # answered since it last registered


class HealingRules(Part, frozen=True, array_like=True):
    """The configured intervals that control failure detection, repair and garbage collection."""

    heartbeat_interval_s: float
    dead_after_s: float
    repair_after_s: float
    garbage_grace_s: float
    trash_keep_s: float


class AppenderState(Part, frozen=True, array_like=True):
    """The state that detects a client's retried appends: its last sequence number and latest record offsets."""

    appender: bytes  # a 16-byte ID generated by the appender
    last_sequence: int
    offsets: tuple[int, ...]  # file offsets of the last len(offsets) records


class RecordGroup(Part, frozen=True, array_like=True):
    """Consecutive records from one appending client. Their data is concatenated in order in the payload."""

    appender: bytes
    first_sequence: int  # of the first record; an appender counts from 1
    first_unacked: int  # the offsets of earlier records may be discarded
    lengths: tuple[int, ...]
    crcs: tuple[int, ...]  # CRC32C of each record, computed by its writer
    is_closing: bool = False  # the appender has received all earlier acknowledgements and is closing


class LocatedTail(Part, frozen=True, array_like=True):
    """The open tail of a file: the chunk that receives appended records, starting at file offset `base`."""

    handle: ChunkHandle
    base: int
    token: bytes  # READ token, or APPEND token for an appender
    chain: tuple[int, ...]  # indexes into `servers` of the reply, head first


class HeldTail(Part, frozen=True, array_like=True):
    """A record append chunk (tail) on a chunk server, and its durable length there."""

    handle: ChunkHandle
    length: int


SIZE_TOTAL_MAX = 1 << 59  # stored bytes of a file
LOCK_END = 1 << 63  # the `end` of a lock that extends to the end of the file, however large it grows


class FileLock(Part, frozen=True, array_like=True, gc=False):
    """A lock on bytes [start, end) of a file. flock and fcntl locks do not conflict with each other."""

    inode: int
    owner: int  # identifies a process or an open file within the lock holder
    is_flock: bool
    is_exclusive: bool
    start: int
    end: int
    pid: int = 0  # of the locking process on the holder's machine


def saturated(total: int) -> int:
    """Limit a sum of file sizes to the 64 bits of a message or checkpoint field. Sparse files can exceed them."""
    return min(total, (1 << 64) - 1)
