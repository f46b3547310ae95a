"""The leader's view of the chunk servers: last heartbeat, liveness, slowness and free space.

None of this is replicated. A new leader starts with an empty view and presumes every registered server alive for
`dead_after_s`, so that reads continue, but places new chunks only on servers that have sent it a heartbeat. The module
is pure; times are arguments, in seconds of one monotonic clock.
"""

import enum
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from dfs.master.servers.damage import DamagedReplicas
from dfs.master.servers.links import Links
from dfs.master.servers.starts import Starts
from dfs.master.servers.suspects import WAIT_HANGING_MS, CatchUp, Verdict, Vitals
from dfs.master.servers.twins import Twins
from dfs.master.servers.unclaimed import Unclaimed
from dfs.master.state.views import RegisteredServer
from dfs.net.messages import LINK_SAMPLES_MAX, Heartbeat, LinkUrgency
from dfs.net.parts import ClientTraffic, DiskReport, ScrubStatus
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import Layout

SMOOTHING = 0.2  # weight of a heartbeat after a full interval; the average spans about ten heartbeats
ABSENCE_INTERVALS = 3  # a longer gap between heartbeats is an outage or restart, not slowness
COPY_SHARE = 0.75  # of the speed of a bad link
ABSENCE_MIN_S = 1.0  # a heartbeat that is later than this, and than one interval, counts as an absence
SERIES_GAP_S = 15.0  # a series of absences or exclusions has ended after this long without another


class LatencyStats:
    """Moving averages of one server's disk latency and heartbeat delay."""

    __slots__ = ("_last_s", "lateness_ms", "wait_ms")

    def __init__(self) -> None:
        self.wait_ms = 0.0  # latency of a small synchronous write, as reported by the server
        self.lateness_ms = 0.0  # heartbeat delay
        self._last_s: float | None = None

    def record(self, wait_ms: int, now_s: float, interval_s: float) -> None:
        """Add a heartbeat sample. An early heartbeat, sent when there is much to report, has less weight."""
        gap_s = 0.0 if self._last_s is None else now_s - self._last_s
        if self._last_s is not None and gap_s <= ABSENCE_INTERVALS * interval_s:
            late_ms = max(0.0, gap_s - interval_s) * 1000
            weight = SMOOTHING * min(1.0, gap_s / interval_s)
            self.lateness_ms += weight * (late_ms - self.lateness_ms)
            self.wait_ms += weight * (wait_ms - self.wait_ms)
        elif self._last_s is None:
            self.wait_ms = float(wait_ms)
        self._last_s = now_s


@dataclass(slots=True)
class Series:
    """The latest series of events that have followed each other closely."""

    _first_s: float = -math.inf
    _last_s: float = -math.inf
    _count: int = 0

    def record(self, began_s: float, ended_s: float) -> None:
        if not self.count(began_s):
            self._first_s, self._count = began_s, 0
        self._last_s, self._count = ended_s, self._count + 1

    def count(self, now_s: float) -> int:
        return self._count if now_s - self._last_s <= SERIES_GAP_S else 0

    def duration_s(self, now_s: float) -> float:
        return self._last_s - self._first_s if self.count(now_s) else 0.0


PROBE_INTERVAL_S = 5.0  # between probes of a server that answers them
PROBE_FAILURES_MIN = 3  # consecutive failures that make a server unreachable; a busy machine causes isolated ones


@dataclass(slots=True)
class ProbeHistory:
    """The results of the leader's probes of one server. `failure` is why it is unreachable, or "" if it is not.

    A failure counts only if the server has sent a heartbeat since the previous probe. A server that has stopped or
    stalled is late, not unreachable.
    """

    failure: str = ""
    failure_count: int = 0
    has_new_heartbeat: bool = False
    due_s: float = 0.0

    def record(self, failure: str, now_s: float) -> None:
        self.failure_count = self.failure_count + self.has_new_heartbeat if failure else 0
        self.failure = failure if self.failure_count >= PROBE_FAILURES_MIN else ""
        self.has_new_heartbeat = False
        self.due_s = now_s if failure else now_s + PROBE_INTERVAL_S


LATE_INTERVALS = 3  # consecutive missed heartbeats after which a server gets no new chunks
RESTART_INTERVALS = 2  # missed heartbeats after which another process may take over a server's ID
NOT_SCRUBBED = ScrubStatus()
NEVER_SEEN_S = -1.0  # heartbeat age of a server that has not contacted this leader


class Liveness(enum.Enum):
    """ALIVE servers get reads and new chunks, LATE ones reads only, DEAD ones nothing."""

    ALIVE = "alive"
    LATE = "late"
    DEAD = "dead"


@dataclass(slots=True)
class ServerView:
    """A chunk server's last reported status.

    `promised_size` and `promised_count` cover chunks that were allocated on it but that `free` does not reflect yet.
    """

    server_id: ServerId
    incarnation: bytes
    address: str
    last_seen_s: float
    capacity: int
    free: int = 0
    chunk_count: int = 0
    active_streams: int = 0
    disks: tuple[DiskReport, ...] = ()
    has_heartbeat: bool = False  # False after registration, while its disks are still unknown
    is_replaced: bool = False  # a different server ID registered at its address, so it cannot be running
    promised_size: int = 0
    promised_count: int = 0
    latency: LatencyStats = field(default_factory=LatencyStats)
    copying: tuple[ChunkHandle, ...] = ()
    disk_wait_ms: int = 0
    unexpected_count: int = 0
    codec_error: str = ""
    scrub: ScrubStatus = NOT_SCRUBBED
    traffic: ClientTraffic | None = None  # what the totals already include; None until the first heartbeat sets it
    level: int = LEVEL_PREVIOUS  # the newest feature level that the server supports
    probes: ProbeHistory = field(default_factory=ProbeHistory)
    boot_id: str = ""
    has_masked_boot_id: bool = False
    absences: Series = field(default_factory=Series)
    link_checks: dict[str, LinkUrgency] = field(default_factory=dict)  # by address, for its next heartbeat reply
    exclusions: Series = field(default_factory=Series)  # from the allocations of clients


@dataclass(frozen=True, slots=True)
class Transition:
    """A change in a server's liveness. `before` is None the first time this leader evaluates the server."""

    server_id: ServerId
    before: Liveness | None
    after: Liveness


class ClusterView:
    """This leader's soft state about all chunk servers."""

    def __init__(self, *, heartbeat_interval_s: float, dead_after_s: float) -> None:
        self._interval_s = heartbeat_interval_s
        self._late_after_s = min(LATE_INTERVALS * heartbeat_interval_s, dead_after_s)
        self._restart_after_s = RESTART_INTERVALS * heartbeat_interval_s
        self._dead_after_s = dead_after_s
        self.began_s = 0.0  # when this leadership began
        self.client_read_size = self.client_written_size = 0  # totals of the heartbeats and of inline chunks
        self.unclaimed = Unclaimed()
        self.damaged = DamagedReplicas()
        self.starts = Starts()
        self._servers: dict[ServerId, ServerView] = {}
        self._by_address: dict[str, ServerId] = {}  # the server that registered last at each address
        self._last_liveness: dict[ServerId, Liveness] = {}
        self.links, self.verdict, self.catch_up, self.twins = Links(self._interval_s), Verdict(), CatchUp(), Twins()

    def reset(self, now_s: float) -> None:
        """Forget all heartbeat information about the chunk servers after a leadership change."""
        self.began_s = now_s
        self.unclaimed.clear()
        self.damaged.clear()
        self.starts.clear()
        self._servers.clear()
        self._by_address.clear()
        self._last_liveness.clear()
        self.links, self.verdict, self.catch_up, self.twins = Links(self._interval_s), Verdict(), CatchUp(), Twins()

    def is_new_leader(self, now_s: float) -> bool:
        """Return whether this leader is so new that healthy servers may not have sent it a heartbeat yet."""
        return now_s - self.began_s <= self._late_after_s

    def touch(self, server: ServerView, now_s: float) -> None:
        """Count a message other than a heartbeat as evidence that the server is alive."""
        server.last_seen_s = now_s

    def discount_pause(self, pause_s: float, now_s: float) -> None:
        """Discount `pause_s` seconds in which this master was paused, so that servers do not appear unresponsive."""
        self.began_s = min(now_s, self.began_s + pause_s)
        for server in self._servers.values():
            server.last_seen_s = min(now_s, server.last_seen_s + pause_s)

    # --- updates from servers -------------------------------------------------------------------------

    def duplicate_of(self, server_id: ServerId, incarnation: bytes, address: str, now_s: float) -> ServerView | None:
        """Return the live server that conflicts with this registration by having the same ID at another address.

        A registration from the same address is a restart, since only one process can own a port, and is no conflict.
        """
        old = self._servers.get(server_id)
        if old is None or old.incarnation == incarnation or old.address == address or old.is_replaced:
            return None
        return old if now_s - old.last_seen_s <= self._restart_after_s else None

    def register(
        self,
        server_id: ServerId,
        incarnation: bytes,
        address: str,
        capacity: int,
        now_s: float,
        level: int = LEVEL_PREVIOUS,
        boot_id: str = "",
    ) -> ServerView:
        """Register a server or a new incarnation of it, and mark any other server at its address as replaced."""
        other = self._servers.get(self._by_address.get(address, server_id))
        if other is not None and other.address == address and other.server_id != server_id:
            other.is_replaced = True
        self._by_address[address] = server_id
        old = self._servers.get(server_id)
        if old is not None and old.incarnation == incarnation and old.address == address:
            old.last_seen_s = now_s
            old.is_replaced = False
        else:
            new = ServerView(server_id, incarnation, address, now_s, capacity, level=level, boot_id=boot_id)
            self._servers[server_id] = new
            if old is not None and old.incarnation != incarnation:  # restarted in this term, so all its traffic is new
                new.traffic, new.absences = ClientTraffic(), old.absences
                new.absences.record(old.last_seen_s, now_s)
        return self._servers[server_id]

    def record_heartbeat(self, heartbeat: Heartbeat, now_s: float) -> bool:
        """Record a heartbeat; return False if the sender must register first."""
        server = self.known(heartbeat.server_id, heartbeat.incarnation)
        if server is None:
            return False
        self.starts.end(server.address)  # not only at the registration, which the last report may follow
        if now_s - server.last_seen_s > self._interval_s + max(self._interval_s, ABSENCE_MIN_S):
            server.absences.record(server.last_seen_s, now_s)
        self.twins.record_heartbeat(server.server_id, server.incarnation)
        server.latency.record(heartbeat.disk_wait_ms, now_s, self._interval_s)
        server.last_seen_s = now_s
        server.capacity, server.free = heartbeat.capacity, heartbeat.free
        started = max(0, heartbeat.active_streams - server.active_streams)  # these must not count twice
        server.chunk_count, server.active_streams = heartbeat.chunk_count, heartbeat.active_streams
        server.disks = heartbeat.disks
        server.copying, server.disk_wait_ms, server.scrub = heartbeat.copying, heartbeat.disk_wait_ms, heartbeat.scrub
        server.unexpected_count, server.codec_error = heartbeat.unexpected_count, heartbeat.codec_error
        self._add_traffic(server, heartbeat.traffic)
        server.has_heartbeat = server.probes.has_new_heartbeat = True
        server.promised_size //= 2  # decay, because a new chunk takes a few heartbeats to show up in `free`
        server.promised_count = max(0, server.promised_count - started) // 2
        return True

    def record_links(self, heartbeat: Heartbeat, layout: Layout, now_s: float) -> None:
        """Record the link samples of a registered server. A transfer to a server that is away tests no link."""
        machine = layout[heartbeat.server_id].machine
        self.links.record_traffic(machine, heartbeat.link_traffic, now_s)
        for sample in heartbeat.link_samples[:LINK_SAMPLES_MAX]:
            peer = self._by_address.get(sample.address)
            if peer and peer in layout.locations and self.liveness(peer, now_s) is Liveness.ALIVE:
                self.links.record(machine, layout[peer].machine, sample, now_s)

    def _add_traffic(self, server: ServerView, now: ClientTraffic) -> None:
        """Add the growth of a server's counters to the totals. A heartbeat that was overtaken adds nothing."""
        before = server.traffic or now
        server.traffic = ClientTraffic(max(now.read_size, before.read_size), max(now.written_size, before.written_size))
        self.client_read_size += server.traffic.read_size - before.read_size
        self.client_written_size += server.traffic.written_size - before.written_size

    def take_link_checks(self, server_id: ServerId) -> dict[str, LinkUrgency]:
        """Return the addresses that a server should check now."""
        if (server := self._servers.get(server_id)) is None:
            return {}
        checks, server.link_checks = server.link_checks, {}
        return checks

    def promise(self, server_id: ServerId, size: int) -> None:
        """Account for a chunk that was allocated on this server but may not be written yet."""
        server = self._servers.get(server_id)
        if server is not None:
            server.promised_size += size
            server.promised_count += 1

    # --- queries --------------------------------------------------------------------------------------

    def known(self, server_id: ServerId, incarnation: bytes) -> ServerView | None:
        """Return a server's last reported status, or None if `incarnation` is not its currently registered process."""
        server = self._servers.get(server_id)
        return server if server is not None and server.incarnation == incarnation and not server.is_replaced else None

    def get(self, server_id: ServerId) -> ServerView | None:
        return self._servers.get(server_id)

    def age_s(self, server_id: ServerId, now_s: float) -> float:
        """Return the seconds since the server's last message, or `NEVER_SEEN_S` if this leader received none."""
        server = self._servers.get(server_id)
        return NEVER_SEEN_S if server is None else max(0.0, now_s - server.last_seen_s)

    def liveness(self, server_id: ServerId, now_s: float) -> Liveness:
        """Return a server's liveness. One that has not contacted a new leader is LATE until `dead_after_s` passes."""
        server = self._servers.get(server_id)
        if server is None:
            return Liveness.LATE if now_s - self.began_s <= self._dead_after_s else Liveness.DEAD
        idle_s = now_s - server.last_seen_s
        if server.is_replaced or idle_s > self._dead_after_s:
            return Liveness.DEAD
        return Liveness.LATE if idle_s > self._late_after_s else Liveness.ALIVE

    def idle_s(self, server_id: ServerId, now_s: float) -> float:
        """Return the seconds since the server's last message, or since this leadership began if there was none."""
        server = self._servers.get(server_id)
        return max(0.0, now_s - (self.began_s if server is None else server.last_seen_s))

    def vitals(self, layout: Layout, now_s: float) -> list[Vitals]:
        """Return the evidence about the registered servers that have reported or restarted, and are not dead."""
        found = []
        for location in layout.of(self._servers):
            server = self._servers[location.server_id]
            absence_count = server.absences.count(now_s)
            if (server.has_heartbeat or absence_count) and self.liveness(server.server_id, now_s) is not Liveness.DEAD:
                wait_ms = min(server.latency.wait_ms, server.disk_wait_ms)  # the average is slow to forget a hang
                wait_ms = server.disk_wait_ms if server.disk_wait_ms >= WAIT_HANGING_MS else wait_ms
                found.append(Vitals(location, wait_ms, server.latency.lateness_ms, absence_count))
        return found

    def is_slow(self, server_id: ServerId) -> bool:
        """Return whether the server limped at the last evaluation."""
        return server_id in self.verdict.limping

    def is_failing(self, server_id: ServerId) -> bool:
        """Return whether writes to the server are expected to fail although it sends heartbeats."""
        limp = self.verdict.limping.get(server_id)
        return self.is_unreachable(server_id) or (limp is not None and limp.is_failing)

    def is_left_out(self, server_id: ServerId) -> bool:
        """Return whether a new chunk should rather have fewer copies than one on this server."""
        return self.is_failing(server_id) or (server_id in self.verdict.suspects and not self.catch_up.is_behind)

    def copy_rate(self, server_id: ServerId, rate: int) -> int:
        """Return the limit for copies to a server, where 0 is none. They leave part of a bad link to the writes."""
        limp = self.verdict.limping.get(server_id)
        if limp is None or not limp.speed:
            return rate
        return math.ceil(min(rate or math.inf, COPY_SHARE * limp.speed))

    def is_unreachable(self, server_id: ServerId) -> bool:
        """Return whether the leader's probes of the server fail although it sends heartbeats.

        Clients may still reach it, so it is used last rather than never.
        """
        server = self._servers.get(server_id)
        return server is not None and bool(server.probes.failure)

    def codec_error(self, server_id: ServerId) -> str:
        """Return why a server cannot encode or decode erasure groups, or "" if it can."""
        server = self._servers.get(server_id)
        return "" if server is None else server.codec_error

    def forget(self, server_id: ServerId) -> None:
        """Drop a server that was removed from the registry."""
        self._servers.pop(server_id, None)
        self._last_liveness.pop(server_id, None)

    def offered(self, server_ids: Iterable[ServerId], now_s: float) -> set[ServerId]:
        """Return the servers among `server_ids` that are not dead. To count replicas, use `counted`."""
        return {server_id for server_id in server_ids if self.liveness(server_id, now_s) is not Liveness.DEAD}

    def is_replaced(self, server: RegisteredServer) -> bool:
        """Return whether a different server ID now uses this server's address."""
        if (seen := self._servers.get(server.server_id)) is not None:
            return seen.is_replaced
        successor = self._servers.get(self._by_address.get(server.address, server.server_id))
        return successor is not None and successor.address == server.address

    def replica_liveness(self, server: RegisteredServer, now_s: float) -> Liveness:
        """Return the liveness by which a server's replicas are read and counted. A replaced server is DEAD at once.

        For a new leader, `liveness` still awaits such a server, which may only have moved to another address.
        """
        return Liveness.DEAD if self.is_replaced(server) else self.liveness(server.server_id, now_s)

    def counted(self, servers: Iterable[RegisteredServer], now_s: float) -> set[ServerId]:
        """Return the servers whose replicas count as protection."""
        return {it.server_id for it in servers if self.replica_liveness(it, now_s) is not Liveness.DEAD}

    def transitions(self, server_ids: Iterable[ServerId], now_s: float) -> list[Transition]:
        """Return the liveness changes of `server_ids` (the registered servers) since the last call."""
        changes = []
        for server_id in server_ids:
            after = self.liveness(server_id, now_s)
            before = self._last_liveness.get(server_id)
            if after is not before:
                self._last_liveness[server_id] = after
                changes.append(Transition(server_id, before, after))
        return changes


def replaced_servers(servers: Collection[RegisteredServer], view: ClusterView) -> set[ServerId]:
    """Return the servers whose address is now used by a different server ID."""
    return {server.server_id for server in servers if view.is_replaced(server)}


def why_ineligible(server: RegisteredServer, view: ClusterView, now_s: float, wall_ms: int, size: int = 1) -> str:
    """Return why a server cannot accept `size` bytes, as a phrase to follow its name, or "" if it can."""
    seen = view.get(server.server_id)
    if seen is None or not seen.has_heartbeat:
        return "has not sent this leader a heartbeat yet"
    liveness = view.liveness(server.server_id, now_s)
    if liveness is not Liveness.ALIVE:
        return f"is {liveness.value}: no heartbeat for {now_s - seen.last_seen_s:.0f} s"
    if server.is_leaving:
        return "is being drained"
    if wall_ms < server.maintenance_until_ms:
        return "is in maintenance"  # it may go offline soon, taking new replicas with it
    if room_of(seen) < size:
        states = ", ".join(f"{disk.path} {disk.state}" for disk in seen.disks) or "no disks"
        return f"is full: its emptiest disk has {room_of(seen)} bytes free, a chunk may need {size} ({states})"
    return ""


def working_disk_count(seen: ServerView | None) -> int:
    """Return the number of disks that take new replicas, at least 1.

    Data directories on one file system are one disk.
    """
    return 1 if seen is None else max(1, len({disk.device for disk in seen.disks if disk.state == "ok"}))


def room_of(seen: ServerView) -> int:
    """Return the size of the largest replica that a server can accept. A replica must fit on one disk."""
    if not seen.has_heartbeat:
        return 0
    best = max((disk.free for disk in seen.disks if disk.state == "ok"), default=0)
    return max(0, min(best, seen.free))
