"""Everything that the health checks know about a running cluster. dfs.admin.health_collector gathers it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dfs.config import ClusterConfig
from dfs.errors import AuthenticationFailed, DfsError, TokenInvalid, VersionMismatch
from dfs.net import messages as m
from dfs.net.lock_coverage import LockCoverage
from dfs.net.parts import MasterStatus, ServerStatus
from dfs.net.probes import NodeAnswer
from dfs.rules.formatting import names_text


@dataclass(frozen=True, slots=True)
class UnresponsiveMaster:
    """A master that did not respond; `name` falls back to its address."""

    name: str
    address: str
    error: DfsError

    @property
    def is_refusal(self) -> bool:
        """Whether the master is reachable but rejected this client."""
        return isinstance(self.error, AuthenticationFailed | TokenInvalid | VersionMismatch)


@dataclass(frozen=True, slots=True)
class Encryption:
    """The nodes that accept plaintext, and those that did not answer."""

    plaintext_nodes: tuple[str, ...]
    unknown_nodes: tuple[str, ...]
    node_count: int

    @property
    def text(self) -> str:
        unknown = f"; unknown for {names_text(self.unknown_nodes)}" if self.unknown_nodes else ""
        if len(self.plaintext_nodes) == self.node_count:
            return "all nodes accept plaintext (encrypt = no)"
        if self.plaintext_nodes:
            return f"plaintext is accepted by {names_text(self.plaintext_nodes)}{unknown}"
        return f"TLS is required by all nodes that answered{unknown}" if unknown else "TLS is required by all nodes"


@dataclass(frozen=True, slots=True)
class BucketSetting:
    """A policy or lifecycle configuration (`kind`) of an S3 bucket, and the access key that set it, if that exists."""

    bucket: str  # the path of its directory
    kind: str
    key: m.KeyRecord | None
    now_ms: int  # the time by which the masters expire keys
    allows_writes: bool = False  # the policy lets everyone write or delete objects
    expires_versions: bool = False  # a lifecycle rule deletes old versions


@dataclass(frozen=True, slots=True)
class Observation:
    """The replies of a cluster's nodes at one time. A part that was not collected is empty and yields no finding."""

    masters: Sequence[MasterStatus] = ()  # those that responded, sorted by name
    unresponsive: Sequence[UnresponsiveMaster] = ()
    cluster: m.GetClusterStatusReply | None = None  # None if no leader responded
    error: DfsError | None = None  # why a request to the leader failed
    config: ClusterConfig | None = None  # cluster.ini, if the observer has one
    uses_key: bool = False  # the observer has an access key, from which the masters withhold the health of the data
    members: m.MemberList | None = None  # the masters, as the leader lists them
    asked_ms: tuple[int, int] = (0, 0)  # the observer's wall-clock time before and after it asked the masters
    log_reasons: Mapping[str, str] = field(default_factory=dict)  # why local daemons exited or cannot join
    probe_failures: Mapping[str, str] = field(default_factory=dict)  # of the observer's probes, by chunk server
    pings: Mapping[str, NodeAnswer] = field(default_factory=dict)  # by node name
    raft_errors: Mapping[str, DfsError] = field(default_factory=dict)  # from connecting to the masters' Raft ports
    report: m.GetReportReply | None = None
    schedules: Sequence[m.ScheduleStatus] = ()
    mirrors: Sequence[m.MirrorStatus] | None = None  # None if unknown
    encryption: Encryption | None = None
    bucket_settings: Sequence[BucketSetting] = ()  # from dfs.s3.setting_survey
    versioned: Sequence[m.VersioningStatus] = ()
    lock_coverage: Sequence[LockCoverage] = ()
    keys: Sequence[m.KeyRecord] = ()  # only of a cluster that supports object lock
    relays: Mapping[str, str] = field(default_factory=dict)  # the relaying follower's address, by the leader's

    @property
    def leader(self) -> MasterStatus | None:
        """The master that reports itself as the leader; if several do, the one with the highest term."""
        leaders = [master for master in self.masters if master.role == "leader"]
        return max(leaders, key=lambda master: master.term, default=None)

    @property
    def is_converting(self) -> bool:
        """Whether the leader serves no requests yet, because it is converting the data of an earlier release."""
        return self.error is not None and "old_level" in self.error.details

    @property
    def named_leader(self) -> str:
        """The name of the leader according to the follower with the highest term; "" if no follower has one."""
        followers = [master for master in self.masters if master.role == "follower" and master.leader]
        return max(followers, key=lambda master: master.term).leader if followers else ""

    @property
    def now_ms(self) -> int:
        """The leader's wall-clock time, so that all observers agree on an age; without it, the observer's."""
        return leader.clock_ms if (leader := self.leader) and leader.clock_ms else self.asked_ms[0]

    @property
    def servers(self) -> Sequence[ServerStatus]:
        return () if self.cluster is None else self.cluster.servers


def is_running(server: ServerStatus) -> bool:
    """Whether the leader receives the server's heartbeats."""
    return server.state in ("alive", "slow")


def is_starting(server: ServerStatus) -> bool:
    """Whether the server is loading its disks, for so long that its heartbeats are missed."""
    return server.start is not None and not is_running(server)


def start_text(server: ServerStatus) -> str:
    """Return the state of a starting server, such as `starting: 40% loaded`."""
    return f"starting: {0 if server.start is None else server.start.fraction:.0%} loaded"


def may_be_offline(server: ServerStatus) -> bool:
    return server.mode in ("maintenance", "drained")


def is_intentionally_offline(server: ServerStatus) -> bool:
    """Whether the server is offline while in maintenance or drained."""
    return may_be_offline(server) and not is_running(server)
