"""The leader's view of the chunk servers: who was heard when, who is alive or slow, and what each can be relied on for.

Nothing here is replicated: a new leader starts empty and presumes every registered server alive for `dead_after_s`, so
that reads go on, but places new chunks only on servers that it heard itself. Pure: moments are arguments, in seconds of
one monotonic clock.

A server is slow by the median of all, never by an absolute time: on a loaded machine all are slow alike, and nothing
would be won by avoiding all.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from statistics import median

from dfs.feature_level import LEVEL_FIRST
from dfs.ids import ChunkHandle, ServerId
from dfs.master.healing.garbage import Unclaimed
from dfs.master.state.views import RegisteredServer
from dfs.net.messages import Heartbeat
from dfs.net.parts import DiskReport, ScrubStatus

SMOOTHING = 0.2  # the weight of one heartbeat after a whole interval: about ten of them decide
SLOW_FACTOR = 5.0  # times the median: slow
RECOVERED_FACTOR = 2.0  # times the median: no longer
WAIT_FLOOR_MS = 100.0  # no synced write that is quicker is called slow
LATENESS_FLOOR_MS = 500.0  # likewise for the delay of heartbeats
ABSENCE_INTERVALS = 3  # so long between two heartbeats is no slowness: the server was late, dead or restarted
SERVERS_MIN = 3  # two alone cannot tell which of them is slow
SHARE_MAX = 3  # at most one of three is called slow: the others could not carry what all are kept from


class Pace:
    """How one server does lately. Rule 1: only `note` changes it."""

    __slots__ = ("_last_s", "lateness_ms", "wait_ms")

    def __init__(self) -> None:
        self.wait_ms = 0.0  # of a small synced write, as the server says
        self.lateness_ms = 0.0  # of its heartbeats
        self._last_s: float | None = None

    def note(self, wait_ms: int, now_s: float, interval_s: float) -> None:
        """Take a heartbeat in; one that comes early (there was much to tell) is not late, and weighs less."""
        gap_s = 0.0 if self._last_s is None else now_s - self._last_s
        if self._last_s is not None and gap_s <= ABSENCE_INTERVALS * interval_s:
            late_ms = max(0.0, gap_s - interval_s) * 1000
            weight = SMOOTHING * min(1.0, gap_s / interval_s)
            self.lateness_ms += weight * (late_ms - self.lateness_ms)
            self.wait_ms += weight * (wait_ms - self.wait_ms)
        elif self._last_s is None:
            self.wait_ms = float(wait_ms)
        self._last_s = now_s


def slow_ones(paces: Mapping[ServerId, Pace], before: Collection[ServerId]) -> frozenset[ServerId]:
    """Return the servers to avoid; those of `before` must come close to the others to be trusted again."""
    if len(paces) < SERVERS_MIN:
        return frozenset()
    wait_ms = median(pace.wait_ms for pace in paces.values())
    lateness_ms = median(pace.lateness_ms for pace in paces.values())
    scores: dict[ServerId, float] = {}
    for server_id, pace in paces.items():
        factor = RECOVERED_FACTOR if server_id in before else SLOW_FACTOR
        score = max(
            pace.wait_ms / max(WAIT_FLOOR_MS, factor * wait_ms),
            pace.lateness_ms / max(LATENESS_FLOOR_MS, factor * lateness_ms),
        )
        if score > 1:
            scores[server_id] = score
    worst = sorted(scores, key=lambda server_id: (-scores[server_id], server_id))
    return frozenset(worst[: len(paces) // SHARE_MAX])


LATE_INTERVALS = 3  # heartbeats missed in a row before a server gets no new chunks
RESTART_INTERVALS = 2  # heartbeats missed before another process may take over a server's identity
NOT_SCRUBBED = ScrubStatus()
NEVER_HEARD_S = -1.0  # the age of a heartbeat that never came


class Liveness(enum.Enum):
    """ALIVE servers get reads and new chunks, LATE ones reads only, DEAD ones nothing."""

    ALIVE = "alive"
    LATE = "late"
    DEAD = "dead"


@dataclass(slots=True)
class ServerView:
    """What one chunk server said last. `promised_*`: chunks handed out to writers that its `free` cannot show yet."""

    server_id: ServerId
    incarnation: bytes
    address: str
    heard_s: float
    capacity: int
    free: int = 0
    chunk_count: int = 0
    active_streams: int = 0
    disks: tuple[DiskReport, ...] = ()
    has_heartbeat: bool = False  # registered only: nothing is known of its disks yet
    is_replaced: bool = False  # another identity took its address: it cannot be running
    promised_size: int = 0
    promised_count: int = 0
    pace: Pace = field(default_factory=Pace)
    copying: tuple[ChunkHandle, ...] = ()
    disk_wait_ms: int = 0
    unexpected_count: int = 0
    scrub: ScrubStatus = NOT_SCRUBBED
    level: int = LEVEL_FIRST  # the newest that its program understands


@dataclass(frozen=True, slots=True)
class Transition:
    """A server's liveness changed. `before` is None when this leader judged it for the first time."""

    server_id: ServerId
    before: Liveness | None
    after: Liveness


class ClusterView:
    """All chunk servers as this leader knows them. Rule 1: only the methods below change it."""

    def __init__(self, *, heartbeat_interval_s: float, dead_after_s: float) -> None:
        self._interval_s = heartbeat_interval_s
        self._late_after_s = min(LATE_INTERVALS * heartbeat_interval_s, dead_after_s)
        self._restart_after_s = RESTART_INTERVALS * heartbeat_interval_s
        self._dead_after_s = dead_after_s
        self.began_s = 0.0  # when this leadership began
        self.unclaimed = Unclaimed()
        self._servers: dict[ServerId, ServerView] = {}
        self._judged: dict[ServerId, Liveness] = {}
        self._slow: frozenset[ServerId] = frozenset()

    def reset(self, now_s: float) -> None:
        """Forget everything: this master has just become the leader."""
        self.began_s = now_s
        self.unclaimed.clear()
        self._servers.clear()
        self._judged.clear()
        self._slow = frozenset()

    def is_young(self, now_s: float) -> bool:
        """Whether this leader began so recently that servers in good health may not have been heard yet."""
        return now_s - self.began_s <= self._late_after_s

    def touch(self, server: ServerView, now_s: float) -> None:
        """Take any other message of a known server as a sign of life."""
        server.heard_s = now_s

    def forgive(self, pause_s: float, now_s: float) -> None:
        """This master itself stood still for `pause_s`: that is no silence of the servers."""
        self.began_s = min(now_s, self.began_s + pause_s)
        for server in self._servers.values():
            server.heard_s = min(now_s, server.heard_s + pause_s)

    # --- what servers say ---------------------------------------------------------------------------

    def twin_of(self, server_id: ServerId, incarnation: bytes, address: str, now_s: float) -> ServerView | None:
        """Return the live server that stands against this registration: the same id at another address, not silent.

        The same address is a restart of the same daemon (a port has one owner) and stands against nothing.
        """
        old = self._servers.get(server_id)
        if old is None or old.incarnation == incarnation or old.address == address or old.is_replaced:
            return None
        return old if now_s - old.heard_s <= self._restart_after_s else None

    def register(
        self,
        server_id: ServerId,
        incarnation: bytes,
        address: str,
        capacity: int,
        now_s: float,
        level: int = LEVEL_FIRST,
    ) -> None:
        """Take a server in, or a new incarnation of it; any other identity at its address is no longer running."""
        for other in self._servers.values():
            if other.address == address and other.server_id != server_id:
                other.is_replaced = True
        old = self._servers.get(server_id)
        if old is not None and old.incarnation == incarnation and old.address == address:
            old.heard_s = now_s
            old.is_replaced = False
        else:
            self._servers[server_id] = ServerView(server_id, incarnation, address, now_s, capacity, level=level)

    def heard(self, heartbeat: Heartbeat, now_s: float) -> bool:
        """Take a heartbeat in; False when its sender must register first."""
        server = self.known(heartbeat.server_id, heartbeat.incarnation)
        if server is None:
            return False
        server.pace.note(heartbeat.disk_wait_ms, now_s, self._interval_s)
        server.heard_s = now_s
        server.capacity, server.free = heartbeat.capacity, heartbeat.free
        server.chunk_count, server.active_streams = heartbeat.chunk_count, heartbeat.active_streams
        server.disks = heartbeat.disks
        server.copying, server.disk_wait_ms, server.scrub = heartbeat.copying, heartbeat.disk_wait_ms, heartbeat.scrub
        server.unexpected_count = heartbeat.unexpected_count
        server.has_heartbeat = True
        server.promised_size //= 2  # a chunk takes a few heartbeats until `free` shows it
        server.promised_count //= 2
        return True

    def promise(self, server_id: ServerId, size: int) -> None:
        """Count a chunk that a writer was sent away with."""
        server = self._servers.get(server_id)
        if server is not None:
            server.promised_size += size
            server.promised_count += 1

    # --- what follows -------------------------------------------------------------------------------

    def known(self, server_id: ServerId, incarnation: bytes) -> ServerView | None:
        """Return the registered server when this is still its running incarnation."""
        server = self._servers.get(server_id)
        return server if server is not None and server.incarnation == incarnation and not server.is_replaced else None

    def get(self, server_id: ServerId) -> ServerView | None:
        return self._servers.get(server_id)

    def age_s(self, server_id: ServerId, now_s: float) -> float:
        """Return the seconds since the last sign of life, `NEVER_HEARD_S` when this leader saw none."""
        server = self._servers.get(server_id)
        return NEVER_HEARD_S if server is None else max(0.0, now_s - server.heard_s)

    def liveness(self, server_id: ServerId, now_s: float) -> Liveness:
        """Judge one server; one that this leader never heard is LATE while it is presumed to be on its way."""
        server = self._servers.get(server_id)
        if server is None:
            return Liveness.LATE if now_s - self.began_s <= self._dead_after_s else Liveness.DEAD
        silence_s = now_s - server.heard_s
        if server.is_replaced or silence_s > self._dead_after_s:
            return Liveness.DEAD
        return Liveness.LATE if silence_s > self._late_after_s else Liveness.ALIVE

    def silence_s(self, server_id: ServerId, now_s: float) -> float:
        """Return the seconds of silence; one that this leader never heard is silent since the leadership began."""
        server = self._servers.get(server_id)
        return max(0.0, now_s - (self.began_s if server is None else server.heard_s))

    def judge_paces(self, now_s: float) -> tuple[frozenset[ServerId], frozenset[ServerId]]:
        """Compare the paces of all live servers; return those that have become slow, and those that no longer are."""
        paces = {
            server_id: server.pace
            for server_id, server in self._servers.items()
            if self.liveness(server_id, now_s) is Liveness.ALIVE
        }
        before, self._slow = self._slow, slow_ones(paces, self._slow)
        return self._slow - before, before - self._slow

    def is_slow(self, server_id: ServerId) -> bool:
        """Whether it stood out among the others when they were last compared."""
        return server_id in self._slow

    def forget(self, server_id: ServerId) -> None:
        """Drop a server that was taken out of the registry."""
        self._servers.pop(server_id, None)
        self._judged.pop(server_id, None)

    def offered(self, server_ids: Iterable[ServerId], now_s: float) -> set[ServerId]:
        """Return those of `server_ids` that a reader should try."""
        return {server_id for server_id in server_ids if self.liveness(server_id, now_s) is not Liveness.DEAD}

    def transitions(self, server_ids: Iterable[ServerId], now_s: float) -> list[Transition]:
        """Return what changed since the last call among `server_ids` (the registry)."""
        changes = []
        for server_id in server_ids:
            after = self.liveness(server_id, now_s)
            before = self._judged.get(server_id)
            if after is not before:
                self._judged[server_id] = after
                changes.append(Transition(server_id, before, after))
        return changes


class Availability(enum.Enum):
    """What a replica on a server is worth."""

    PRESENT = "present"  # can be read, counts for the goal
    LEAVING = "leaving"  # can be read, does not count: the server is being drained
    AWAITED = "awaited"  # silent, not for long enough to be given up
    EXCUSED = "excused"  # silent in its maintenance: counts, until that ends
    LOST = "lost"  # given up

    @property
    def is_live(self) -> bool:
        return self in (Availability.PRESENT, Availability.LEAVING)


@dataclass(frozen=True, slots=True)
class ServerSnapshot:
    """One registered server at one moment. `room`: bytes of the largest replica that it can take now, 0 for none."""

    server_id: ServerId
    name: str
    rack: str
    availability: Availability
    room: int = 0
    free: int = 0
    load: int = 0  # streams, and chunks promised to writers
    is_prompt: bool = True  # alive and not slow
    is_confirmed: bool = False  # what it holds was reported in full to this leader
    is_staying: bool = True  # neither being drained nor replaced: dead or not, replicas belong there
    is_known: bool = True  # this leader heard a heartbeat of it, or has waited long enough to call it dead
    is_explored: bool = True  # it has told this leader once all that it holds, since it began


class ServerSet:
    """All registered servers at one moment."""

    def __init__(self, members: Iterable[ServerSnapshot]) -> None:
        self._members = {member.server_id: member for member in members}
        self.takers = tuple(member for member in self._members.values() if member.room > 0)
        self.staying_count = sum(member.is_staying for member in self._members.values())
        self.racks_with_room = frozenset(member.rack for member in self.takers)
        self.unknown = tuple(member for member in self._members.values() if not member.is_known)

    @property
    def is_complete(self) -> bool:
        """Whether this leader knows of each server if it runs.

        A new one presumes them all alive, the dead ones too: good enough for not copying in haste, but no reason to
        remove a replica, to move one, or to say that a server is not needed.
        """
        return not self.unknown

    def get(self, server_id: ServerId) -> ServerSnapshot | None:
        return self._members.get(server_id)

    def __getitem__(self, server_id: ServerId) -> ServerSnapshot:
        return self._members[server_id]

    def __iter__(self) -> Iterator[ServerSnapshot]:
        return iter(self._members.values())

    def members_of(self, server_ids: Iterable[ServerId]) -> list[ServerSnapshot]:
        """Return the registered ones of these."""
        return [member for server_id in server_ids if (member := self._members.get(server_id)) is not None]


def make_server_set(
    servers: Collection[RegisteredServer],
    view: ClusterView,
    now_s: float,
    wall_ms: int,
    repair_after_s: float,
    confirmed: Collection[ServerId],
    unexplored: Collection[ServerId] = (),
) -> ServerSet:
    """Judge every registered server. `confirmed`, `unexplored`: as `Reports` has them."""
    replaced = replaced_ones(servers, view)
    members = []
    for server in servers:
        seen = view.get(server.server_id)
        liveness = view.liveness(server.server_id, now_s)
        is_replaced = server.server_id in replaced
        if is_replaced:  # another identity runs at its address: its data is not there any more
            availability = Availability.LOST
        else:
            availability = _availability(
                server, liveness, view.silence_s(server.server_id, now_s), wall_ms, repair_after_s
            )
        members.append(
            ServerSnapshot(
                server.server_id,
                server.name,
                server.rack,
                availability,
                room=room_of(seen) if seen is not None and not why_no_chunk(server, view, now_s, wall_ms) else 0,
                free=seen.free if seen is not None else 0,
                load=seen.active_streams + seen.promised_count if seen is not None else 0,
                is_prompt=liveness is Liveness.ALIVE and not view.is_slow(server.server_id),
                is_confirmed=server.server_id in confirmed,
                is_staying=not (server.is_leaving or is_replaced),
                is_known=is_replaced or liveness is Liveness.DEAD or (seen is not None and seen.has_heartbeat),
                is_explored=server.server_id not in unexplored,
            )
        )
    return ServerSet(members)


def replaced_ones(servers: Collection[RegisteredServer], view: ClusterView) -> set[ServerId]:
    """Return those at whose address another identity runs."""
    seen = {server.server_id: view.get(server.server_id) for server in servers}
    running = {known.address for known in seen.values() if known is not None}
    return {
        server.server_id
        for server in servers
        if ((known := seen[server.server_id]) is None and server.address in running)
        or (known is not None and known.is_replaced)
    }


def why_no_chunk(server: RegisteredServer, view: ClusterView, now_s: float, wall_ms: int, size: int = 1) -> str:
    """Return why a server gets no new replica of `size` bytes, in words that follow its name; "" when it may."""
    seen = view.get(server.server_id)
    if seen is None or not seen.has_heartbeat:
        return "has not been heard by this leader yet"
    liveness = view.liveness(server.server_id, now_s)
    if liveness is not Liveness.ALIVE:
        return f"is {liveness.value}: silent for {now_s - seen.heard_s:.0f} s"
    if server.is_leaving:
        return "is being drained"
    if wall_ms < server.maintenance_until_ms:
        return "is in maintenance"  # it may be away soon, and what it got with it
    if room_of(seen) < size:
        states = ", ".join(f"{disk.path} {disk.state}" for disk in seen.disks) or "no disks"
        return f"is full: its best disk takes {room_of(seen)} more bytes, a chunk may need {size} ({states})"
    return ""


def room_of(seen: ServerView) -> int:
    """Return the bytes of the largest replica that a server can take: one disk has to hold it whole."""
    if not seen.has_heartbeat:
        return 0
    best = max((disk.free for disk in seen.disks if disk.state == "ok"), default=0)
    return max(0, min(best, seen.free))


def _availability(
    server: RegisteredServer, liveness: Liveness, silence_s: float, wall_ms: int, repair_after_s: float
) -> Availability:
    if liveness is not Liveness.DEAD:
        return Availability.LEAVING if server.is_leaving else Availability.PRESENT
    if server.is_leaving:
        return Availability.LOST
    if wall_ms < server.maintenance_until_ms:
        return Availability.EXCUSED
    return Availability.AWAITED if silence_s <= repair_after_s else Availability.LOST
