"""The one measure of protection: which servers fail together, and the losses that data is promised to survive. Pure.

Placement, repair, compaction, deletion, the status and `fsck` all use it (docs/internals/healing.md#protection).

The failure domains are a function of the replicated server registry, so a new leader knows them for servers that are
down. Machines are recognized by their boot ID, because containers lack a machine ID and cloned machines share one.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final, NamedTuple, Protocol

from dfs.rules.addresses import RACK_UNSET, is_loopback
from dfs.rules.erasure import UNREADABLE, Code, losses_tolerated
from dfs.rules.formatting import count_text
from dfs.rules.ids import ServerId

DOMAINS_PROMISED: Final = 1  # in a cluster with several failure domains

# --- which servers fail together


class Server(Protocol):
    """What a chunk server has told the masters about itself."""

    @property
    def server_id(self) -> ServerId: ...

    @property
    def address(self) -> str: ...

    @property
    def rack(self) -> str: ...

    @property
    def boot_id(self) -> str: ...

    @property
    def devices(self) -> tuple[int, ...]: ...

    @property
    def is_leaving(self) -> bool: ...


class Location(NamedTuple):
    """What a server fails together with. Servers that share a file system have the same `disk`."""

    server_id: ServerId
    domain: str
    machine: str = ""
    disk: str = ""


class Topology(NamedTuple):
    """What a cluster's failure domains are, rack or machine, and whether one machine has them all."""

    domain_kind: str = "rack"
    is_one_machine: bool = False


@dataclass(frozen=True, slots=True)
class Layout:
    """The location of each chunk server, and the number of staying servers in each failure domain."""

    locations: Mapping[ServerId, Location]
    domain_sizes: Sequence[int]
    topology: Topology

    def __getitem__(self, server_id: ServerId) -> Location:
        return self.locations[server_id]

    def of(self, server_ids: Iterable[ServerId]) -> list[Location]:
        """Return the locations of those of these servers that are registered."""
        return list(filter(None, map(self.locations.get, server_ids)))

    @property
    def domain_count(self) -> int:
        return len(self.domain_sizes)


UNKNOWN_LAYOUT: Final = Layout({}, (), Topology())  # promises no failure domain


def staying_servers[ServerT: Server](servers: Iterable[ServerT]) -> list[ServerT]:
    """Return the servers that are not draining. A server that got a new ID with new disks counts once."""
    return list({server.address: server for server in servers if not server.is_leaving}.values())


def layout_of(servers: Collection[Server]) -> Layout:
    """Return the failure domains of these servers, which are in registration order.

    The domains are the racks, and no machine is in two. With only one rack, they are the machines. With only one
    machine, they are the rack labels as given, so that a trial cluster behaves like a larger one.

    The replicated state depends on the result from feature level 6 on.
    """
    current = {server.address: server for server in servers}.values()  # a replaced server is where its successor is
    staying = [server.address for server in staying_servers(servers)]

    def count(names: Mapping[str, str]) -> int:
        return len({names[address] for address in staying})

    machines = machines_of({it.address: it.boot_id for it in current})
    is_one_machine = count(machines) == 1
    if is_one_machine:  # containers or virtual addresses on one machine still stand for several
        machines = machines_of({it.address: "" for it in current})
    domains, kind = {it.address: it.rack for it in current}, "rack"
    if count(machines) > 1:
        racks = _racks_of(current, machines)
        domains = {address: racks.get(machine) or f"machine {machine}" for address, machine in machines.items()}
        if count(domains) == 1:
            domains = {address: f"machine {machine}" for address, machine in machines.items()}
        if count(domains) == count(machines) or any(machines[address] not in racks for address in staying):
            kind = "machine"
    disks = _joined({it.address: [(it.boot_id, device) for device in it.devices if it.boot_id] for it in current})
    return Layout(
        {it.server_id: Location(it.server_id, *(x[it.address] for x in (domains, machines, disks))) for it in servers},
        list(Counter(domains[address] for address in staying).values()),
        Topology(kind, is_one_machine),
    )


def machines_of(boot_ids: Mapping[str, str]) -> dict[str, str]:
    """Return the machine of each address, given the boot ID of the kernel there, or "" if that is unknown.

    Nodes share a machine if they have the same host or the same kernel. A machine is named after one of its hosts.

    Virtual machines and LXC containers on one host are not recognized; they need a common rack label.
    """
    hosts = {address: _host(address) for address in boot_ids}
    joined = _joined(
        {address: [host, (boot_ids[address],)] if boot_ids[address] else [host] for address, host in hosts.items()}
    )
    return {address: hosts[first] for address, first in joined.items()}


def _host(address: str) -> str:
    """Unlike `host_of`, this accepts any text, as the replicated state does."""
    host = (address.rpartition(":")[0] or address).strip("[]").lower()
    return "localhost" if is_loopback(host) else host


def _joined(parts: Mapping[str, Sequence[Hashable]]) -> dict[str, str]:
    """Map each name to the lowest one that it shares a part with, directly or through others."""
    users = defaultdict[Hashable, list[str]](list)
    for name, own in parts.items():
        for part in own:
            users[part].append(name)
    found: dict[str, str] = {}
    for first in sorted(parts):
        waiting = [first]
        while waiting:
            if (name := waiting.pop()) not in found:
                found[name] = first
                waiting += [other for part in parts[name] for other in users.pop(part, ())]
    return found


def _racks_of(servers: Iterable[Server], machines: Mapping[str, str]) -> dict[str, str]:
    """Return the rack of each machine: that of most of its labelled servers. Omit a machine that has no majority."""
    labelled: dict[str, list[Server]] = {machine: [] for machine in machines.values()}
    for server in servers:
        if server.rack != RACK_UNSET:
            labelled[machines[server.address]].append(server)
    found = {}
    for machine, own in labelled.items():
        labels = [it.rack for it in staying_servers(own) or own] or [RACK_UNSET]
        ((rack, count),) = Counter(labels).most_common(1)
        if 2 * count > len(labels):
            found[machine] = rack
    return found


class Located(Protocol):
    """A chunk server that has a replica, or may get one."""

    @property
    def server_id(self) -> ServerId: ...

    @property
    def domain(self) -> str: ...

    @property
    def machine(self) -> str: ...

    @property
    def disk(self) -> str: ...


class Occupancy:
    """Counts the replicas of a chunk, or the members of a group, by what they fail together with."""

    __slots__ = ("_disks", "_machines", "domains")

    def __init__(self, places: Iterable[Located] = ()) -> None:
        self.domains: dict[str, int] = {}
        self._machines: dict[str, int] = {}
        self._disks: dict[str, int] = {}
        for place in places:
            self.add(place)

    def add(self, place: Located) -> None:
        for counts, name in (self.domains, place.domain), (self._machines, place.machine), (self._disks, place.disk):
            counts[name] = counts.get(name, 0) + 1

    def beside(self, place: Located) -> tuple[int, int, int]:
        """Return how many share a server's failure domain, its machine and its disk. Placement prefers the lowest."""
        return self.domains.get(place.domain, 0), self._machines.get(place.machine, 0), self._disks.get(place.disk, 0)


# --- what data survives


class Losses(NamedTuple):
    """How many servers, or else how many failure domains, may fail in the worst case; `UNREADABLE` if too many have."""

    servers: int
    domains: int

    def covers(self, other: Losses) -> bool:
        return self.servers >= other.servers and self.domains >= other.domains

    def at_most(self, other: Losses) -> Losses:
        return Losses(min(self.servers, other.servers), min(self.domains, other.domains))

    def at_least(self, other: Losses) -> Losses:
        return Losses(max(self.servers, other.servers), max(self.domains, other.domains))

    def machines(self, topology: Topology) -> int:
        """Return how many machines may fail. A failure domain consists of whole machines, unless there is only one."""
        return min(0, self.domains) if topology.is_one_machine else self.domains

    def text(self, topology: Topology) -> str:
        """Return a predicate such as `survives the loss of 2 servers or 1 rack`."""
        if self.servers == UNREADABLE:
            return "cannot be decoded"
        if not self.servers:
            return "survives no further loss"
        servers = f"survives the loss of {count_text(self.servers, 'server')}"
        if self.machines(topology) > 0:
            return f"{servers} or {count_text(self.domains, topology.domain_kind)}"
        return f"{servers}, but not of {'their machine' if topology.is_one_machine else f'a {topology.domain_kind}'}"


def promised_losses(replication: int, parity_count: int, domain_count: int) -> Losses:
    """Return the promise for data with this replication factor, and this much parity if it is coded."""
    servers = max(replication - 1, parity_count)
    return Losses(servers, max(0, min(DOMAINS_PROMISED, servers, domain_count - 1)))


def replica_losses(places: Collection[Located]) -> Losses:
    """Return what a chunk survives through its own replicas."""
    return Losses(len(places) - 1, len({it.domain for it in places}) - 1)


def group_losses(members: Sequence[Collection[Located]], parity_count: int) -> Losses:
    """Return what an erasure group survives, given the replicas of each member."""
    return Losses(
        _survived([{it.server_id for it in places} for places in members], parity_count),
        _survived([{it.domain for it in places} for places in members], parity_count),
    )


def disk_losses(members: Sequence[Collection[Located]], parity_count: int) -> int:
    """Return how many disks an erasure group can lose. A replicated chunk is a group of one member without parity."""
    return _survived([{it.disk for it in places} for places in members], parity_count)


def _survived(members: Sequence[Collection[Hashable]], parity_count: int) -> int:
    """A group fails once `parity_count` + 1 members have lost all their replicas."""
    if all(len(domains) <= 1 for domains in members):
        return losses_tolerated([it for domains in members for it in domains], len(members) - parity_count)
    return min(len(set[Hashable]().union(*lost)) for lost in combinations(members, parity_count + 1)) - 1


# --- what the metadata survives


def quorum_losses(domains: Collection[Hashable], voter_count: int) -> int:
    """Return how many domains may fail before the masters lose their quorum, given that of each working master."""
    return losses_tolerated(list(domains), voter_count // 2 + 1)


def is_enough_to_start(witnesses: Collection[Located], absent: Collection[Located], masters: Collection[str]) -> bool:
    """Whether started masters may trust their state although some chunk servers are absent, as after a power cut.

    The `witnesses` have confirmed the state, and `masters` are addresses. The cluster does without what it would
    survive while running: one failure domain. The rest must not be a single one, because a machine whose snapshot was
    put back confirms its own state.
    """
    machines = machines_of(dict.fromkeys(masters, "")).values()
    is_independent = len({it.domain for it in witnesses}) > 1 or quorum_losses(machines, len(masters)) > 0
    return bool(witnesses) and is_independent and len({it.domain for it in absent}) <= DOMAINS_PROMISED


# --- which erasure codes the servers can hold


def domain_limit(sizes: Iterable[int], parity_count: int, width: int) -> int:
    """Return how many of a group's `width` members one failure domain may hold, given the number of servers in each.

    There is no limit if no placement survives the loss of a domain.
    """
    return parity_count if sum([min(size, parity_count) for size in sizes]) >= width else width


def why_unplaceable(code: Code, layout: Layout) -> str:
    """Return why these servers cannot hold a full group safely, or "" if they can."""
    sizes, kind = layout.domain_sizes, layout.topology.domain_kind
    if sum(sizes) < code.width:
        return (
            f"{code} needs {code.width} chunk servers, but the cluster has {sum(sizes)}; add servers, run one for "
            "each disk (dfs init --server-per-disk), or choose a smaller code"
        )
    if len(sizes) > 1 and domain_limit(sizes, code.parity_count, code.width) > code.parity_count:
        return (
            f"{code} survives the loss of a {kind} only if no {kind} holds more than {code.parity_count} of the "
            f"{code.width} chunks of a group, but the {kind}s have {', '.join(map(str, sorted(sizes, reverse=True)))} "
            f"servers; add servers in other {kind}s, or choose another code"
        )
    return ""
