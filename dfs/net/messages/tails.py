"""Messages for record append: opening, writing, reading and sealing tails (docs/internals/record-append.md).

A tail is the open last chunk of a file, which receives appended records. Sizes are in bytes.
"""

from dfs.net import parts as p
from dfs.net.messages.base import Message, message
from dfs.rules.ids import ChunkHandle, ServerId

GROUP_RECORDS_MAX = 1024  # records in one AppendRecords
GROUP_SIZE_MAX = 4 * 1024 * 1024  # bytes in one AppendRecords of several records
RESULTS_MAX = 2048  # unacknowledged offsets kept for one appender
OFFSETS_MAX = 262_144  # offsets kept for all appenders of a file; each seal sends them in one message
APPENDERS_MAX = 1024  # appenders of one file that have neither closed nor been idle for a day
RECORDS_PER_CHUNK_MIN = 4  # the maximum record size is the chunk size divided by this
TAIL_WAIT_MAX_MS = 10_000  # the longest that a ReadTail may wait for new records
TAIL_CREATE_TIMEOUT_S = 5.0  # how long the leader waits for the whole chain to create a tail
TAIL_REPORT_MAX = 4096  # tails in one TailReport


# --- clients to masters


@message(0x0150)
class OpenTail(Message, frozen=True, array_like=True):
    """Return a file's tail, the last chunk, which accepts record appends. Create one if necessary.

    `broken` is a tail that failed for the client, and is sealed first. `failed` lists addresses to exclude from the new
    chain. If `inode` is not 0, the call fails with `Conflict` or `NotFound` unless the path has that inode. `room` is
    the number of bytes that the tail must be able to accept. `seen` is a version of the file or the serial number of an
    earlier tail; the call fails with `Conflict` if a restore has lost it.
    """

    path: str
    create: bool = False
    broken: ChunkHandle = ChunkHandle(b"")
    failed: tuple[str, ...] = ()
    inode: int = 0
    room: int = 0
    creator: tuple[int, int] | None = None  # UID and GID if the file is created
    seen: int = 0
    umask: int | None = None  # as in NewAttributes


@message(0x0151)
class OpenTailReply(Message, frozen=True, array_like=True):
    tail: p.LocatedTail
    servers: tuple[p.ServerInfo, ...]
    record_size_max: int
    inode: int = 0  # the file's inode; the client passes it on a retry, so that the record cannot reach another file
    serial: int = 0  # `CheckVersion` of this number tells whether the tail is lost


@message(0x0152)
class CloseTail(Message, frozen=True, array_like=True):
    """Seal this chunk if it is still the one that receives the file's record appends. Reply: Done."""

    path: str
    handle: ChunkHandle


# --- chunk servers to masters


@message(0x0308)
class TailReport(Message, frozen=True, array_like=True):
    """A chunk server's periodic report of its record append chunks (tails), whether already sealed or not."""

    server_id: ServerId
    tails: tuple[p.HeldTail, ...]


@message(0x0309)
class TailReportReply(Message, frozen=True, array_like=True):
    """`drops` lists record append chunks to delete: they can no longer be committed, or are already sealed."""

    drops: tuple[ChunkHandle, ...]


# --- to chunk servers


@message(0x0410)
class CreateTail(Message, frozen=True, array_like=True):
    """Create a chunk for record append (a tail) on this server and those in `chain`. Reply: CreateTailReply.

    A master sends this. If `is_head` is set, this server accepts records from clients and orders them. The other
    servers accept only ReplicateRecords.
    """

    handle: ChunkHandle
    token: bytes  # SEAL
    chain: tuple[str, ...]  # addresses of the downstream servers
    base: int  # file offset of its first byte
    size_max: int
    record_size_max: int
    appenders: tuple[p.AppenderState, ...]
    is_head: bool


@message(0x0411)
class CreateTailReply(Message, frozen=True, array_like=True):
    """The new, empty record append chunk is durable on all of `servers`, in replication chain order."""

    servers: tuple[ServerId, ...]


@message(0x0412)
class AppendRecords(Message, frozen=True, array_like=True):
    """Append the records of `group` to an open chunk. The payload is their data.

    The receiver must be the first server of the replication chain. An empty group with `first_sequence` 1 only queries
    the client's `last_sequence`.
    """

    handle: ChunkHandle
    token: bytes  # APPEND
    group: p.RecordGroup


@message(0x0413)
class AppendRecordsReply(Message, frozen=True, array_like=True):
    """The records are durable on all replicas. `offsets` are file offsets; a retried record gets its first one."""

    offsets: tuple[int, ...]
    last_sequence: int


@message(0x0414)
class ReplicateRecords(Message, frozen=True, array_like=True):
    """Forward a batch of appended records to the next server in the replication chain.

    The payload is the data of the groups that were not pushed.
    """

    handle: ChunkHandle
    token: bytes  # APPEND
    offset: int  # within the chunk; must equal the length of the receiver's tail
    groups: tuple[p.RecordGroup, ...]
    pushes: tuple[int, ...] = ()  # for each group, the number of its `PushRecords`, or 0; empty if all are 0


@message(0x0415)
class ReplicateRecordsReply(Message, frozen=True, array_like=True):
    """The record append chunk is durable up to `length` on this server and all downstream servers."""

    length: int


@message(0x0416)
class ReadTail(Message, frozen=True, array_like=True):
    """Read whole committed records from an open chunk, starting with the one that contains `offset`.

    The receiver must be the first server of the replication chain, and `offset` is relative to the chunk. If there is
    no such record yet, the server waits up to `wait_ms`. The reply holds at most `size_max` bytes, except that a single
    larger record is returned whole.
    """

    handle: ChunkHandle
    token: bytes  # READ
    offset: int
    size_max: int  # 0: return only the committed length
    wait_ms: int = 0


@message(0x0417)
class ReadTailReply(Message, frozen=True, array_like=True):
    """The payload holds records, the first at chunk offset `start`. The reader verifies each against `crcs`."""

    committed: int
    start: int
    lengths: tuple[int, ...]
    crcs: tuple[int, ...]


@message(0x0418)
class FenceTail(Message, frozen=True, array_like=True):
    """Permanently stop accepting record appends to a chunk. The request is idempotent. Reply: FenceTailReply."""

    handle: ChunkHandle
    token: bytes  # SEAL


@message(0x0419)
class FenceTailReply(Message, frozen=True, array_like=True):
    server_id: ServerId
    length: int  # the durable length on this server
    is_fresh: bool  # this server has not restarted since the tail was created
    published_length: int = -1  # the length of the sealed replica, if the tail was already published
    is_copy: bool = False  # the data directory is a copy, so the original may have received more records


@message(0x041A)
class PublishTail(Message, frozen=True, array_like=True):
    """Seal the first `length` bytes of a fenced record append chunk as a replica. Reply: PublishTailReply."""

    handle: ChunkHandle
    token: bytes  # SEAL
    length: int


@message(0x041B)
class PublishTailReply(Message, frozen=True, array_like=True):
    """The length and CRC of a newly sealed record append chunk, and the state needed to detect retried appends.

    `appenders` has the new state of each client that appended to the chunk; `closed` lists the clients to forget.
    """

    server_id: ServerId
    length: int
    crc: int
    appenders: tuple[p.AppenderState, ...]
    closed: tuple[bytes, ...]


@message(0x041C)
class PushRecords(Message, frozen=True, array_like=True):
    """Keep records in memory for a later `ReplicateRecords`, on this server and downstream. The payload is their data.

    The reply is Done. The sender then sends Done, which has no reply, or closes the connection, to release the records.
    """

    handle: ChunkHandle
    token: bytes  # APPEND
    number: int  # from 1; unique within the tail
    group: p.RecordGroup
