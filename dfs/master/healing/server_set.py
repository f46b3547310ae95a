"""A snapshot of the chunk servers and their availability for replication, for the planners. Pure."""

import enum
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, replace

from dfs.master.deletion.garbage import headroom
from dfs.master.healing.placement import Candidate, DomainIndex
from dfs.master.servers.view import ClusterView, Liveness, ServerView, room_of, why_ineligible, working_disk_count
from dfs.master.state.cluster.server_registry import ServerRegistry
from dfs.master.state.views import RegisteredServer
from dfs.rules.ids import ServerId


class Availability(enum.Enum):
    """Whether a server's replicas can be read, and whether they count toward a chunk's replication factor."""

    PRESENT = "present"  # readable, and counts toward the goal
    LEAVING = "leaving"  # readable, but does not count because the server is draining
    AWAITED = "awaited"  # dead, or stalled in its start, for no longer than `repair_after`; may still return
    EXCUSED = "excused"  # dead during maintenance; counts until the maintenance ends
    LOST = "lost"  # not expected to return

    @property
    def is_live(self) -> bool:
        return self in (Availability.PRESENT, Availability.LEAVING)


@dataclass(frozen=True, slots=True)
class ServerSnapshot:
    """A snapshot of one registered server. `room` is the size of the largest replica it can accept, or 0."""

    server_id: ServerId
    name: str
    domain: str
    availability: Availability
    room: int = 0
    free: int = 0
    load: int = 0  # active streams plus chunks allocated to writers
    is_responsive: bool = True  # alive, reachable and not slow
    is_confirmed: bool = False  # this leader has processed its full report
    is_staying: bool = True  # neither draining nor replaced, so it should hold replicas even if it is dead now
    is_known: bool = True  # this leader has received a heartbeat from it or has declared it dead
    is_verified: bool = True  # a full report since its last start has been reconciled with the chunk map
    is_reachable: bool = True  # see `ClusterView.is_unreachable`
    kept_free: int = 0  # the part of `room` below the low watermark, which is left to users and to repair
    has_codec: bool = True  # it can encode and decode erasure groups
    machine: str = ""  # with `domain` and `disk`, see dfs.rules.protection
    disk: str = ""
    disk_count: int = 1  # of those that accept replicas

    def candidate(self, promised: int, load: int) -> Candidate:
        """Return this server as the target of a copy, with the bytes and the number of those that it already has."""
        place = self.server_id, self.domain, self.room, promised, self.load + load, self.machine, self.disk
        return Candidate(*place, other_free=max(0, self.free - self.room - self.kept_free), disk_count=self.disk_count)

    def above_watermark(self) -> ServerSnapshot:
        """Return this server with only the room that optional copies may use."""
        room = max(0, self.room - self.kept_free)
        return replace(self, room=room, free=self.free - (self.room - room), kept_free=0)


class ServerSet:
    """A snapshot of all registered servers."""

    def __init__(self, members: Iterable[ServerSnapshot]) -> None:
        self._members = {member.server_id: member for member in members}
        self.eligible_servers = tuple(member for member in self._members.values() if member.room > 0)
        self.eligible_index = DomainIndex((member.server_id, member.domain) for member in self.eligible_servers)
        self.staying_count = sum(member.is_staying for member in self._members.values())
        self.domain_sizes = list(Counter(it.domain for it in self._members.values() if it.is_staying).values())
        self.domains_with_room = frozenset(member.domain for member in self.eligible_servers)
        self.unknown = tuple(member for member in self._members.values() if not member.is_known)

    @property
    def is_complete(self) -> bool:
        """Whether this leader knows the liveness of every server.

        A new leader presumes that all servers are alive, including dead ones. That is enough to postpone repair, but
        not to remove or move a replica, or to report a server as drained.
        """
        return not self.unknown

    def fingerprint(self) -> object:
        """Return a value that changes with the state of a server, but not with its load or its exact free space."""
        return [
            replace(member, room=min(1, member.room), free=0, kept_free=0, load=0, is_responsive=True)
            for member in self
        ]

    def topology(self) -> object:
        """Return a value that changes whenever the protection of unchanged chunks may."""
        return [(it.server_id, it.domain, it.availability.is_live, it.is_staying) for it in self]

    def get(self, server_id: ServerId) -> ServerSnapshot | None:
        return self._members.get(server_id)

    def __getitem__(self, server_id: ServerId) -> ServerSnapshot:
        return self._members[server_id]

    def __iter__(self) -> Iterator[ServerSnapshot]:
        return iter(self._members.values())

    def members_of(self, server_ids: Iterable[ServerId]) -> list[ServerSnapshot]:
        """Return the snapshots of `server_ids`, skipping servers that are not registered."""
        return [member for server_id in server_ids if (member := self._members.get(server_id)) is not None]


def make_server_set(
    servers: ServerRegistry,
    view: ClusterView,
    now_s: float,
    wall_ms: int,
    repair_after_s: float,
    confirmed: Collection[ServerId],
    unverified: Collection[ServerId] = (),
    chunk_size: int = 0,
) -> ServerSet:
    """Return the current status of all registered servers, for planning repairs.

    `confirmed` are the servers whose full chunk report this leader has processed. `unverified` are those whose replicas
    may differ from the chunk map.
    """
    members, layout = [], servers.layout
    for server in servers.values():
        seen, location = view.get(server.server_id), layout[server.server_id]
        liveness = view.replica_liveness(server, now_s)
        is_replaced, is_reachable = view.is_replaced(server), not view.is_unreachable(server.server_id)
        if is_replaced:  # a different server ID runs at its address, so its data is gone
            availability = Availability.LOST
        else:
            idle_s = min(view.idle_s(server.server_id, now_s), view.starts.stalled_s(server.address, now_s))
            availability = _availability(server, liveness, idle_s, wall_ms, repair_after_s)
        members.append(
            ServerSnapshot(
                server.server_id,
                server.name,
                location.domain,
                availability,
                room=room_of(seen) if seen is not None and not why_ineligible(server, view, now_s, wall_ms) else 0,
                free=seen.free if seen is not None else 0,
                load=seen.active_streams + seen.promised_count if seen is not None else 0,
                is_responsive=liveness is Liveness.ALIVE and is_reachable and not view.is_slow(server.server_id),
                is_confirmed=server.server_id in confirmed,
                is_staying=not (server.is_leaving or is_replaced),
                is_known=liveness is Liveness.DEAD or (seen is not None and seen.has_heartbeat),
                is_verified=server.server_id not in unverified,
                is_reachable=is_reachable,
                kept_free=0 if seen is None else _kept_free(seen, chunk_size),
                has_codec=not view.codec_error(server.server_id),
                machine=location.machine,
                disk=location.disk,
                disk_count=working_disk_count(seen),
            )
        )
    return ServerSet(members)


def _kept_free(seen: ServerView, chunk_size: int) -> int:
    room = room_of(seen)
    return room - headroom(seen.capacity, seen.free, room, chunk_size)


def _availability(
    server: RegisteredServer, liveness: Liveness, idle_s: float, wall_ms: int, repair_after_s: float
) -> Availability:
    if liveness is not Liveness.DEAD:
        return Availability.LEAVING if server.is_leaving else Availability.PRESENT
    if server.is_leaving:
        return Availability.LOST
    if wall_ms < server.maintenance_until_ms:
        return Availability.EXCUSED
    return Availability.AWAITED if idle_s <= repair_after_s else Availability.LOST
