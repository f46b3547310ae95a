"""What every daemon answers, what chunk servers tell the leader, and what administrators ask of it.

Administrators' calls need no exactly-once: each says what shall be, and saying it twice is saying it once. A server is
named by its name, or by its id in hex where several have one name.

Sizes are bytes, times are milliseconds since 1970 unless a name ends in `_s`.
"""

from __future__ import annotations

import msgspec

from dfs.errors import DfsError, from_code
from dfs.ids import ChunkHandle, ServerId
from dfs.net import parts as p
from dfs.net.messages.base import Message, message, unknown_to_first_release

# --- chunk servers to the leader

REPORT_PAGE_MAX = 5000  # replicas in one ChunkReport
HEARTBEAT_CHANGES_MAX = 5000  # added and removed replicas in one Heartbeat
COPIES_WAITING_MAX = 512  # orders to copy that one chunk server holds at a time: small ones for more than one heartbeat
ORDERS_MAX = 1000  # orders in one reply


@message(0x0300)
class RegisterServer(Message, frozen=True, array_like=True):
    """First words of a chunk server to a leader. `incarnation` is drawn at each start of the daemon.

    `capacity` 0 is refused. Another live server with the same id is refused (a copied data directory).
    """

    server_id: ServerId
    name: str
    address: str
    rack: str
    incarnation: bytes
    capacity: int
    level: int = 1  # the newest that its program understands (dfs.feature_level)


@message(0x0301)
class RegisterServerReply(Message, frozen=True, array_like=True):
    cluster: str


@message(0x0302)
class Heartbeat(Message, frozen=True, array_like=True):
    """Each second. `added` and `removed` are changes since the last acknowledged heartbeat (at most
    HEARTBEAT_CHANGES_MAX together; the rest waits for the next one)."""

    server_id: ServerId
    incarnation: bytes
    capacity: int
    free: int
    chunk_count: int
    active_streams: int
    disks: tuple[p.DiskReport, ...]
    added: tuple[p.ReplicaReport, ...] = ()
    removed: tuple[ChunkHandle, ...] = ()
    copying: tuple[ChunkHandle, ...] = ()  # orders to copy that wait or are under way, at most COPIES_WAITING_MAX
    copy_failures: tuple[p.CopyFailure, ...] = ()  # at most COPIES_WAITING_MAX, told again until acknowledged
    corrupt: tuple[ChunkHandle, ...] = ()  # those of `removed` that were found damaged or gone, not deleted
    disk_wait_ms: int = 0  # how long a small synced write took lately on the slowest working disk
    scrub: p.ScrubStatus = p.ScrubStatus()
    unexpected_count: int = 0  # errors since its start that its code did not expect; each is in its log
    clock_ms: int = 0  # its time of day; 0: a program that does not tell


@message(0x0303)
class HeartbeatReply(Message, frozen=True, array_like=True):
    """`must_register`: this leader does not know the server: register and report. `must_report`: send a full report."""

    must_register: bool
    must_report: bool
    orders: tuple[p.DeleteReplica, ...] = ()
    copies: tuple[p.CopyReplica, ...] = ()  # `copying` of the next heartbeats confirms them; a repeated one is the same
    copy_rate_max: int = 0  # bytes per second that this server may fetch for copies that are not urgent; 0 = no limit
    level: int = 1  # of the replicated state: nothing newer is written to a disk (dfs.feature_level)
    clock_ms: int = 0  # the cluster's time, by which tokens expire; 0: a leader that does not tell


@message(0x0304)
class ChunkReport(Message, frozen=True, array_like=True):
    """A page of a full report, handles ascending. Pages of one `report_id` are sent in order, `page` from 0."""

    server_id: ServerId
    incarnation: bytes
    report_id: int
    page: int
    is_last: bool
    replicas: tuple[p.ReplicaReport, ...]


@message(0x0305)
class ChunkReportReply(Message, frozen=True, array_like=True):
    orders: tuple[p.DeleteReplica, ...] = ()


# --- administrators to the leader

MAINTENANCE_MAX_S = 7 * 86400.0  # a longer one is a server that nobody will bring back
MOVES_SHOWN_MAX = 1000  # planned moves in one BalanceServersReply


@message(0x0120)
class DecommissionServer(Message, frozen=True, array_like=True):
    """Drain a chunk server: copy all it holds elsewhere. `is_plan`: only tell; `is_cancel`: let it serve on.

    `Conflict` when the servers left would be too few or too full."""

    name: str
    is_plan: bool = False
    is_cancel: bool = False


@message(0x0121)
class DecommissionServerReply(Message, frozen=True, array_like=True):
    name: str
    mode: str  # as in ServerStatus
    left_count: int  # chunks that need a copy elsewhere
    left_size: int
    servers_left: int  # that can take them
    eta_s: float  # at the repair rate; -1.0 when it cannot be told


@message(0x0122)
class SetMaintenance(Message, frozen=True, array_like=True):
    """Do not repair what this server holds for `duration_s`, though it may be silent; 0 ends that."""

    name: str
    duration_s: float


@message(0x0123)
class SetMaintenanceReply(Message, frozen=True, array_like=True):
    name: str
    until_ms: int  # 0: no maintenance
    single_count: int  # chunks of which every other replica is gone: a failure of this server makes them unreadable


@message(0x0124)
class RemoveServer(Message, frozen=True, array_like=True):
    """Forget a server that does not run. `Conflict` when a chunk has its only registered replica there, unless
    `is_forced`."""

    name: str
    is_forced: bool = False


@message(0x0125)
class RemoveServerReply(Message, frozen=True, array_like=True):
    name: str
    server_id: str  # hex
    replica_count: int  # replicas that the map forgot
    lost_count: int  # chunks that have no replica now


@message(0x0126)
class BalanceServers(Message, frozen=True, array_like=True):
    """`action`: plan (only tell), start, stop. `threshold`: the spread of fills that is left, as a share (0.1)."""

    action: str
    threshold: float = 0.1


@message(0x0127)
class BalanceServersReply(Message, frozen=True, array_like=True):
    status: p.BalanceStatus
    moves: tuple[p.PlannedMove, ...]
    eta_s: float  # at the balance rate; -1.0 when it cannot be told


@message(0x0128)
class FinishUpgrade(Message, frozen=True, array_like=True):
    """Raise the cluster's level to the newest that all masters and chunk servers can follow. `is_plan`: only tell."""

    is_plan: bool = False


@message(0x0129)
class FinishUpgradeReply(Message, frozen=True, array_like=True):
    level: int  # of the replicated state now
    newest: int  # that the leader's program understands
    missing: tuple[str, ...]  # nodes that run an older program, or were not heard: "master m2", "chunk server c3"


@message(0x0170)
class EndTail(Message, frozen=True, array_like=True):
    """Seal the open tail of a file now; with `gives_up` end it without its bytes when no server of its chain has it.

    `Conflict` when one may have it, being silent, unless `is_forced`."""

    path: str
    gives_up: bool = False
    is_forced: bool = False


@message(0x0171)
class EndTailReply(Message, frozen=True, array_like=True):
    outcome: str  # none, sealed, given_up
    length: int  # bytes that became part of the file
    reported_length: int  # bytes that its head told this leader last; 0: nothing was heard
    servers: tuple[str, ...]  # names of its chain


# --- every daemon


@message(0x0001)
class ErrorReply(Message, frozen=True, array_like=True):
    """Any call may end in this instead of its reply."""

    code: str
    text: str
    details: dict[str, str] = msgspec.field(default_factory=dict)

    def error(self) -> DfsError:
        return unknown_to_first_release(self.code, self.text) or from_code(self.code, self.text, self.details)

    @classmethod
    def of(cls, error: DfsError) -> ErrorReply:
        return cls(error.code, error.message, error.details)


@message(0x0002)
class Ping(Message, frozen=True, array_like=True):
    """Answered by every daemon, whatever its state."""


@message(0x0003)
class Pong(Message, frozen=True, array_like=True):
    node: str
    role: str  # master, chunk
    version: str
    now_ms: int = 0  # the time of day there; 0 = not told


@message(0x0004)
class Done(Message, frozen=True, array_like=True):
    """A call succeeded and has nothing to tell."""


# --- surveys, for `dfs fsck`, `dfs admin report`, `dfs explain` and `dfs doctor`

SURVEY_STEPS_MAX = 1000  # entries and extents in one SurveyFilesReply: a page holds the master up for milliseconds


@message(0x0130)
class SurveyFiles(Message, frozen=True, array_like=True):
    """The files at and below `path` with their chunks, in the order of their paths' components, a page at a time.

    `after` and `extents_told` are those of the page before, "" and 0 to begin; `limit` is 1..SURVEY_STEPS_MAX. Each
    page is of one instant; what is moved between two pages may be told twice or not at all. Answered by the leader.
    """

    path: str
    after: str
    extents_told: int
    limit: int
    with_tokens: bool = False  # READ tokens, to have replicas verified
    with_tails: bool = False  # the open tail of a file that is appended to, as its last extent with length 0
    takes_inline: bool = False  # as in Locate


@message(0x0131)
class SurveyFilesReply(Message, frozen=True, array_like=True):
    files: tuple[p.SurveyedFile, ...]
    chunks: tuple[p.SurveyedChunk, ...]
    servers: tuple[p.ServerInfo, ...]
    directory_count: int  # directories met, `path` itself not counted
    after: str
    extents_told: int
    has_more: bool


@message(0x0132)
class GetReport(Message, frozen=True, array_like=True):
    """What the chunk servers are busy with, and the times that decide what happens next. Answered by the leader."""


@message(0x0133)
class GetReportReply(Message, frozen=True, array_like=True):
    now_ms: int
    leading_s: float  # how long the master that answers has led
    rules: p.HealingRules
    loads: tuple[p.ServerLoad, ...]  # of servers that this leader has heard
