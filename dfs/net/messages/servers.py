"""Messages that every daemon handles, and requests to the leader from chunk servers and administrators.

Administrative requests are idempotent, so they need no call ID. They identify a chunk server by name, or by its ID in
hex if several servers have the same name.

Sizes are in bytes. Timestamps count from the Unix epoch.
"""

import enum

import msgspec

from dfs.errors import DfsError, from_code
from dfs.net import parts as p
from dfs.net.messages.base import Message, message
from dfs.net.messages.repair import DeleteDamaged, HistoryMark
from dfs.rules.ids import ChunkHandle, ServerId

# --- chunk servers to the leader

REPORT_PAGE_MAX = 5000  # replicas in one ChunkReport
HEARTBEAT_CHANGES_MAX = 5000  # added and removed replicas in one Heartbeat
COPIES_WAITING_MAX = 512  # copy orders queued on one chunk server; enough small ones to outlast a heartbeat
ORDERS_MAX = 1000  # orders in one reply
LINK_SAMPLES_MAX = 32  # in one Heartbeat


@message(0x0300)
class RegisterServer(Message, frozen=True, array_like=True):
    """Register a chunk server with the leader. `incarnation` is generated each time the daemon starts.

    The leader rejects a `capacity` of 0, and an ID that another live server uses (a copied data directory). If both
    have run at the same time, the error has the detail `twin`, and the sender sets `is_twin` from then on.
    """

    server_id: ServerId
    name: str
    address: str
    rack: str
    incarnation: bytes
    capacity: int
    level: int = 1  # the highest feature level that the daemon supports
    boot_id: str = ""  # of the kernel, which all servers of a machine share; "" if unknown
    has_masked_boot_id: bool = False  # a container has replaced it with its own
    is_twin: bool = False


@message(0x0301)
class RegisterServerReply(Message, frozen=True, array_like=True):
    cluster: str


@message(0x0302)
class Heartbeat(Message, frozen=True, array_like=True):
    """A chunk server's status, sent every `heartbeat_interval`.

    `added` and `removed` are the changes since the last acknowledged heartbeat. Together they hold at most
    HEARTBEAT_CHANGES_MAX replicas; later heartbeats carry the rest.
    """

    server_id: ServerId
    incarnation: bytes
    capacity: int
    free: int
    chunk_count: int
    active_streams: int
    disks: tuple[p.DiskReport, ...]
    added: tuple[p.ReplicaReport, ...] = ()
    removed: tuple[ChunkHandle, ...] = ()
    copying: tuple[ChunkHandle, ...] = ()  # queued or running copy orders, at most COPIES_WAITING_MAX
    copy_failures: tuple[p.CopyFailure, ...] = ()  # at most COPIES_WAITING_MAX; resent until acknowledged
    corrupt: tuple[ChunkHandle, ...] = ()  # replicas in `removed` that were corrupt or missing, not deleted
    disk_wait_ms: int = 0  # recent latency of a small write and fsync on the slowest working disk
    scrub: p.ScrubStatus = p.ScrubStatus()
    unexpected_count: int = 0  # unexpected exceptions logged since the daemon started
    clock_ms: int = 0  # the server's wall-clock time
    damaged: tuple[ChunkHandle, ...] = ()  # newly damaged replicas; all of them again after a registration
    damaged_removed: tuple[ChunkHandle, ...] = ()  # with `damaged`, at most DAMAGE_CHANGES_MAX
    mark: HistoryMark | None = None  # the last mark that any leader sent to this server
    evicting: tuple[ChunkHandle, ...] = ()  # on a draining disk, and to be moved to other servers; at most EVICTING_MAX
    traffic: p.ClientTraffic = p.ClientTraffic()  # since the daemon started
    codec_error: str = ""  # why the server cannot encode or decode; checked only if the cluster uses erasure coding
    link_samples: tuple[p.LinkSample, ...] = ()  # since the last heartbeat; not resent
    link_traffic: int = 0  # bytes per second on the network interface through which it reaches other servers


class LinkUrgency(enum.IntEnum):
    """How much of its allowance a chunk server may use for a link check."""

    ROUTINE = 0
    DOUBTED = 1  # the link looks bad, or can tell which end of a changing link is at fault
    CHANGING = 2  # the link has failed or has had a bad check, and further checks must confirm that


@message(0x0303)
class HeartbeatReply(Message, frozen=True, array_like=True):
    """The leader's orders for a chunk server.

    `must_register` means that the leader does not know the server, which must register and report all its replicas.
    `must_report` requests only that report.
    """

    must_register: bool
    must_report: bool
    orders: tuple[p.DeleteReplica, ...] = ()
    copies: tuple[p.CopyReplica, ...] = ()  # idempotent; `copying` in later heartbeats acknowledges them
    copy_rate_max: int = 0  # the limit for non-urgent copies in bytes per second; 0 = unlimited
    level: int = 1  # the cluster's feature level; the server writes no newer format to disk
    clock_ms: int = 0  # the cluster time, against which tokens expire
    revoked: tuple[tuple[bytes, int], ...] = ()  # recently revoked or rotated access keys: ID, lowest valid generation
    damaged_orders: tuple[DeleteDamaged, ...] = ()
    mark: HistoryMark | None = None  # for the server to store and to present in later heartbeats
    masters: tuple[str, ...] = ()  # the client addresses of all masters, once the membership has changed
    has_groups: bool = False  # erasure coding is in use, so the server may be asked for chunks that it must decode
    activated: tuple[tuple[bytes, int, int], ...] = ()  # keys that were recently enabled: ID, generation, time in ms
    link_checks: tuple[str, ...] = ()  # the addresses of chunk servers to which to send test transfers
    is_new: bool = False  # the cluster has neither stored a file nor chosen its feature level, so `level` says nothing
    link_urgencies: tuple[tuple[str, LinkUrgency], ...] = ()  # of `link_checks`, by address
    link_speed: int = 0  # the usual speed of a link in bytes per second, if it is known
    reduced: tuple[tuple[bytes, int], ...] = ()  # keys that recently lost rights: ID, lowest valid token generation


@message(0x0304)
class ChunkReport(Message, frozen=True, array_like=True):
    """One page of a full replica report, sorted by handle. The pages of a `report_id` are sent in order from 0."""

    server_id: ServerId
    incarnation: bytes
    report_id: int
    page: int
    is_last: bool
    replicas: tuple[p.ReplicaReport, ...]


@message(0x0305)
class ChunkReportReply(Message, frozen=True, array_like=True):
    orders: tuple[p.DeleteReplica, ...] = ()


@message(0x0306)
class ReportStart(Message, frozen=True, array_like=True):
    """A chunk server that is still loading its disks, sent every `heartbeat_interval` until it registers. Reply: Done.

    The leader postpones repairs that are not urgent for as long as `progress` changes.
    """

    name: str
    address: str
    progress: p.StartProgress


@message(0x0307)
class CheckLink(Message, frozen=True, array_like=True):
    """A test transfer from another chunk server, whose payload is discarded. Reply: Done."""


# --- administrators to the leader

MAINTENANCE_MAX_S = 7 * 86400.0  # a server that is away for longer is unlikely to return
MOVES_SHOWN_MAX = 1000  # planned moves in one BalanceServersReply


@message(0x0120)
class DecommissionServer(Message, frozen=True, array_like=True):
    """Drain a chunk server by re-replicating all its chunks on other servers.

    `is_plan` requests a dry run, and `is_cancel` returns the server to service. Fails with `Conflict` if the remaining
    servers would be too few or too full.
    """

    name: str
    is_plan: bool = False
    is_cancel: bool = False
    run: bytes = b""  # as in TakeBackup


@message(0x0121)
class DecommissionServerReply(Message, frozen=True, array_like=True):
    name: str
    mode: str  # as in ServerStatus
    left_count: int  # chunks that need a replica elsewhere
    left_size: int
    servers_left: int  # servers that can accept them
    eta_s: float  # at the repair rate; -1.0 if unknown


@message(0x0122)
class SetMaintenance(Message, frozen=True, array_like=True):
    """Suspend repair of a server's chunks for `duration_s`, even if it is unresponsive. 0 ends the maintenance."""

    name: str
    duration_s: float
    run: bytes = b""  # as in TakeBackup


@message(0x0123)
class SetMaintenanceReply(Message, frozen=True, array_like=True):
    name: str
    until_ms: int  # 0: no maintenance
    single_count: int  # chunks that have no other live replica, and are unreadable while this server is down


@message(0x0124)
class RemoveServer(Message, frozen=True, array_like=True):
    """Remove a stopped chunk server from the cluster.

    Fails with `Conflict` if it has the only registered replica of a chunk, unless `is_forced` is set.
    """

    name: str
    is_forced: bool = False
    run: bytes = b""  # as in TakeBackup


@message(0x0125)
class RemoveServerReply(Message, frozen=True, array_like=True):
    name: str
    server_id: str  # hex
    replica_count: int  # replicas removed from the chunk map
    lost_count: int  # chunks that have no replica now


@message(0x0126)
class BalanceServers(Message, frozen=True, array_like=True):
    """Control rebalancing. `action` is plan (a dry run), start or stop.

    `threshold` is the acceptable difference in utilization between servers, as a fraction.
    """

    action: str
    threshold: float = 0.1
    run: bytes = b""  # as in TakeBackup


@message(0x0127)
class BalanceServersReply(Message, frozen=True, array_like=True):
    status: p.BalanceStatus
    moves: tuple[p.PlannedMove, ...]
    eta_s: float  # at the balance rate; -1.0 if unknown


@message(0x0128)
class FinishUpgrade(Message, frozen=True, array_like=True):
    """Raise the feature level to the highest that all masters and chunk servers support. `is_plan` is a dry run."""

    is_plan: bool = False


@message(0x0129)
class FinishUpgradeReply(Message, frozen=True, array_like=True):
    level: int  # the current feature level of the replicated state
    newest: int  # the highest feature level that the leader supports
    missing: tuple[str, ...]  # nodes that run an older release or did not respond, such as "master m2"


@message(0x0170)
class EndTail(Message, frozen=True, array_like=True):
    """Seal a file's tail, the last chunk, which is open for record append.

    With `gives_up`, discard the chunk if no server in its replication chain has it.

    Fails with `Conflict` if an unresponsive server may still have it, unless `is_forced` is set.
    """

    path: str
    gives_up: bool = False
    is_forced: bool = False


@message(0x0171)
class EndTailReply(Message, frozen=True, array_like=True):
    outcome: str  # none, sealed, given_up
    length: int  # bytes that became part of the file
    reported_length: int  # the length that the head last reported to this leader; 0 if it never did
    servers: tuple[str, ...]  # names of the servers of its chain, including those that missed the seal


# --- every daemon

PING_PADDING_MAX = 20_000  # bytes that a Pong returns; fills two jumbo frames


@message(0x0001)
class ErrorReply(Message, frozen=True, array_like=True):
    """The reply to any request that fails."""

    code: str
    text: str
    details: dict[str, str] = msgspec.field(default_factory=dict)

    def error(self) -> DfsError:
        return from_code(self.code, self.text, self.details)

    @classmethod
    def of(cls, error: DfsError) -> ErrorReply:
        return cls(error.code, error.message, error.details)


@message(0x0002)
class Ping(Message, frozen=True, array_like=True):
    """Check that a daemon is running. Every daemon answers in every state. Reply: Pong."""

    padding: bytes = b""  # tests whether the network passes large packets


@message(0x0003)
class Pong(Message, frozen=True, array_like=True):
    node: str
    role: str  # master, chunk
    version: str
    now_ms: int = 0  # the daemon's wall-clock time
    padding: bytes = b""  # from a chunk server: the padding of the Ping, at most PING_PADDING_MAX bytes


@message(0x0004)
class Done(Message, frozen=True, array_like=True):
    """The reply to a successful call that has no result."""


# --- surveys, for `dfs fsck`, `dfs admin report`, `dfs explain` and `dfs doctor`

SURVEY_STEPS_MAX = 1000  # entries and extents in one SurveyFilesReply, so that a page blocks the master briefly


@message(0x0130)
class SurveyFiles(Message, frozen=True, array_like=True):
    """List the files at and below `path` with their chunks, sorted by path components, one page at a time.

    `after` and `extents_told` come from the previous page, or are "" and 0 for the first. `limit` is
    1..SURVEY_STEPS_MAX. Each page is consistent, but a file that is renamed between pages may be returned twice or not
    at all. Only the leader answers.
    """

    path: str
    after: str
    extents_told: int
    limit: int
    with_tokens: bool = False  # include READ tokens, for VerifyReplica
    with_tails: bool = False  # include an open tail as the file's last extent, with length 0
    takes_inline: bool = False  # masters of 0.7.0 first move inline data to chunk servers unless this is set


@message(0x0131)
class SurveyFilesReply(Message, frozen=True, array_like=True):
    files: tuple[p.SurveyedFile, ...]
    chunks: tuple[p.SurveyedChunk, ...]
    servers: tuple[p.ServerInfo, ...]
    directory_count: int  # directories visited, excluding `path`
    after: str
    extents_told: int
    has_more: bool


@message(0x0132)
class GetReport(Message, frozen=True, array_like=True):
    """Return the load of the chunk servers and the configured repair intervals. Only the leader answers."""


@message(0x0133)
class GetReportReply(Message, frozen=True, array_like=True):
    now_ms: int
    leading_s: float  # how long this master has been the leader
    rules: p.HealingRules
    loads: tuple[p.ServerLoad, ...]  # of the servers from which this leader has received a heartbeat
