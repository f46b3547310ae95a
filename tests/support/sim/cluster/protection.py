"""Computes from the simulated disks which losses each chunk survives. It shares no code with `GroupHealth`.

Faults may weaken a chunk, but an action of the leader must leave it as strong as it was or as it is promised to be. An
action is not blamed for a fault that the leader cannot have noticed: a stopped server counts until it can be declared
dead, and a lost replica until the leader has been told. A replica stops counting when its deletion is ordered. Nor is a
command blamed for a change of liveness or failure domains between its proposal and its commit.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import combinations
from typing import NamedTuple

from msgspec.structs import replace

from dfs.health.codes import Effect
from dfs.health.diagnosis import diagnose
from dfs.health.observation import Observation
from dfs.health.survival import survival
from dfs.master.state.commands import FormGroups
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle, ServerId
from tests.support.sim.cluster.domains import expected_domains
from tests.support.sim.cluster.servers import SimServer
lazy from tests.support.sim.cluster.cluster import SimCluster
lazy from tests.support.sim.cluster.oracle import Oracle

type Holders = Callable[[ChunkHandle], list[SimServer]]


class Tolerance(NamedTuple):
    """How many servers, or racks, may fail in the worst case; -1 if the chunk is unreadable."""

    servers: int
    racks: int


class Proposal(NamedTuple):
    """What a leader could know when it proposed a command. `before` is the tolerance of the affected chunks."""

    before: dict[ChunkHandle, Tolerance]
    dead: frozenset[SimServer]
    domains: tuple[dict[ServerId, object], bool]


def _decision_of(command: FormGroups | RelocateExtents) -> object:
    """All commands of a compaction job follow from one decision, because stopping would duplicate shared data."""
    return command.chunk.handle if isinstance(command, RelocateExtents) else command


@lru_cache(10_000)
def survived(own: frozenset[object], others: Sequence[frozenset[object]], parity_count: int) -> int:
    """A chunk is lost with all holders of itself and of `parity_count` other members. Try every such set."""
    return min(len(own.union(*lost)) for lost in combinations(others, parity_count)) - 1


def factor_of(chunks: ChunkMap, handle: ChunkHandle) -> int:
    chunk = chunks.view(handle)
    return chunk.replication if chunk is not None and chunk.reference_count else 0


def parity_count_of(chunks: ChunkMap, handle: ChunkHandle) -> int:
    return len(getattr(chunks.group_of(handle), "parity", ()))


def used_chunks(chunks: ChunkMap) -> list[ChunkHandle]:
    return [handle for handle, chunk in chunks.chunks() if chunk.reference_count]


def members_of(chunks: ChunkMap, handle: ChunkHandle) -> tuple[ChunkHandle, ...]:
    return getattr(chunks.group_of(handle), "members", (handle,))


class Protection:
    def __init__(self, cluster: SimCluster, oracle: Oracle) -> None:
        self._cluster, self._oracle = cluster, oracle
        self._proposals: dict[object, Proposal] = {}  # by decision
        self._recalled: Proposal | None = None  # replaces the current liveness and domains

    def is_known_dead(self, server: SimServer) -> bool:
        if self._recalled is not None:
            return server in self._recalled.dead
        cluster = self._cluster
        silent_s = cluster.now - max(server.heard_s, cluster.replication.elected_s)
        return silent_s > cluster.config.dead_after_s or server.server_id not in cluster.parts.servers

    def presumed_holders(self, handle: ChunkHandle) -> list[SimServer]:
        """Return the servers on which a leader may count for a chunk of the current state."""
        chunk, found = self._cluster.chunks.view(handle), []
        for server in self._cluster.servers:
            replica, is_listed = server.replicas.get(handle), server.server_id in chunk.servers
            is_held = (
                replica is not None and replica.length == chunk.length and (is_listed or handle not in server.doomed)
            )
            is_lost = handle in server.lost or server.is_destroyed  # its successor may have stored the chunk for it
            if (is_held or (is_listed and is_lost)) and not self.is_known_dead(server):
                found.append(server)
        return found

    def _registered_holders(self, handle: ChunkHandle) -> list[SimServer]:
        """A leader may or may not know yet that a server was wiped, so it need not count on that one."""
        listed = self._cluster.chunks.view(handle).servers
        return [it for it in self.presumed_holders(handle) if it.server_id in listed and not it.is_destroyed]

    def tolerance(self, chunks: ChunkMap, handle: ChunkHandle, holders_of: Holders) -> Tolerance:
        members, parity = members_of(chunks, handle), getattr(chunks.group_of(handle), "parity", ())
        holders = {
            it: holders_of(it) if it not in parity or self._oracle.decodes(it, members) else [] for it in members
        }

        def losses(domain: Callable[[SimServer], object]) -> int:
            domains = {it: frozenset(map(domain, holders[it])) for it in members}
            return survived(domains.pop(handle), tuple(domains.values()), len(parity))

        return Tolerance(losses(lambda it: it.server_id), losses(self.rack_of))

    def rack_of(self, server: SimServer) -> object:
        """Return a server's failure domain, as far as the masters can know it."""
        return self._domains()[0].get(server.server_id, server.label)

    def has_racks(self) -> bool:
        return self._domains()[1]

    def _domains(self) -> tuple[dict[ServerId, object], bool]:
        return self._recalled.domains if self._recalled else expected_domains(self._cluster.parts.servers.all())

    def weakest(self) -> int:
        """Return the server losses that all chunks of files survive, counting the disks of stopped servers too."""
        chunks = self._cluster.chunks
        found = (self.tolerance(chunks, it, self._cluster.holders).servers for it in used_chunks(chunks))
        return min(found, default=len(self._cluster.servers))

    def missing(self) -> set[ChunkHandle]:
        """Return the chunks of files that a leader must know to be unreadable."""
        chunks = self._cluster.chunks
        return {it for it in used_chunks(chunks) if self.tolerance(chunks, it, self.presumed_holders).servers < 0}

    def _measure(self, handles: Iterable[ChunkHandle]) -> dict[ChunkHandle, Tolerance]:
        """Return the tolerance of the used chunks among `handles` and the other members of their groups."""
        chunks = self._cluster.chunks
        related = [it for one in handles for it in members_of(chunks, one) if factor_of(chunks, it)]
        return {it: self.tolerance(chunks, it, self.presumed_holders) for it in related}

    # --- actions of the leader

    def check_order(self, server: SimServer, handle: ChunkHandle) -> None:
        """Check the order to delete a replica, at the moment of the decision."""
        chunks, before = self._cluster.chunks, self._measure([handle])
        group, action = chunks.group_of(handle), f"the order to delete {handle[:4].hex()} on {server}"
        for member in before.keys() - {handle}:  # the other members promise it no more than the code does
            before[member] = before[member]._replace(servers=min(before[member].servers, len(group.parity)))
        server.doomed.add(handle)
        if (chunk := chunks.view(handle)) is not None and server.server_id in chunk.servers:
            self._oracle.report(f"{action} concerns a registered replica")
        for member, old in before.items():
            if loss := self._loss(member, old, parity_count_of(chunks, handle)):
                self._oracle.report(f"{action} {loss}")
        is_alone = group is not None and handle in server.replicas and len(self.presumed_holders(handle)) < 2
        for claim in self._oracle.claims(self._cluster.now) if is_alone else ():
            kept = claim.image.parts.chunks
            if claim.name != "an export" and factor_of(kept, handle) > 1 and kept.group_of(handle) is None:
                self._oracle.report(f"{action} leaves one replica, although {claim.name} knows no parity")

    def record_proposal(self, command: m.Message) -> None:
        begins_job = isinstance(command, RelocateExtents) and _decision_of(command) not in self._proposals
        if begins_job or isinstance(command, FormGroups):
            dead = frozenset(filter(self.is_known_dead, self._cluster.servers))
            self._proposals[_decision_of(command)] = Proposal(self._affected(command)[0], dead, self._domains())

    @contextlib.contextmanager
    def command(self, command: m.Message) -> Iterator[None]:
        """Check that a command weakens no chunk, unless it would not have done so when it was proposed."""
        before, old_parity_count = self._affected(command)
        yield
        for handle, old in before.items():  # a policy may have asked for another code, or for none
            parity_count = old_parity_count or parity_count_of(self._cluster.chunks, handle)
            if (loss := self._loss(handle, old, parity_count)) and self._was_foreseeable(command, handle, parity_count):
                self._oracle.report(f"{type(command).__name__} {loss}")

    def _affected(self, command: m.Message) -> tuple[dict[ChunkHandle, Tolerance], int]:
        """Return the tolerance of the data that a command affects, by future chunk, and a copy's parity count."""
        chunks = self._cluster.chunks
        if isinstance(command, FormGroups):
            return self._measure([*command.replaced, *(it for new in command.groups for it in new.members)]), 0
        sources = command.sources if isinstance(command, RelocateExtents) else ()
        if used := [it.handle for it in sources if factor_of(chunks, it.handle)]:
            measured = [self.tolerance(chunks, it, self._registered_holders) for it in used]
            weakest = Tolerance(*map(min, zip(*measured, strict=True)))
            return {command.chunk.handle: weakest}, min(parity_count_of(chunks, it) for it in used)
        return {}, 0

    def _was_foreseeable(self, command: FormGroups | RelocateExtents, handle: ChunkHandle, parity_count: int) -> bool:
        self._recalled = proposal = self._proposals[_decision_of(command)]
        try:
            return handle not in proposal.before or bool(self._loss(handle, proposal.before[handle], parity_count))
        finally:
            self._recalled = None

    def _loss(self, handle: ChunkHandle, old: Tolerance, parity_count: int) -> str:
        """Describe the promised tolerance that a chunk has lost, or return "" if it has lost none."""
        chunks = self._cluster.chunks
        if factor := factor_of(chunks, handle):
            new, promised = self.tolerance(chunks, handle, self.presumed_holders), max(factor - 1, parity_count)
            if new.servers < min(old.servers, promised) or new.racks < min(old.racks, promised, self.has_racks()):
                return f"takes {handle[:4].hex()} (factor {factor}) from {old} to {new}"
        return ""

    # --- the verdict

    def check_verdict(self) -> None:
        """If the leader's status is healthy, remove every promised combination of servers, racks and machines."""
        cluster, parts = self._cluster, self._cluster.parts
        if cluster.leader is None:
            return
        seen = Observation(cluster=cluster.master.cluster_status.current())
        if any(it.effect is Effect.DEGRADED and it.topic != "quorum" for it in diagnose(seen).findings):
            return
        cluster.count("healthy verdict checked")
        machines = self._promised_machines(seen)
        for handle in used_chunks(parts.chunks):
            if not parts.chunks.view(handle).is_inline:
                members = {it: set(self.presumed_holders(it)) for it in members_of(parts.chunks, handle)}
                factor, parity_count = factor_of(parts.chunks, handle), parity_count_of(parts.chunks, handle)
                self._remove_all(handle, members, factor, parity_count, machines)
        for tail in parts.tails.all():
            chain = {it for it in map(cluster.server_of, tail.servers) if not self.is_known_dead(it)}
            self._remove_all(tail.handle, {tail.handle: chain}, stat_path(parts, tail.path).replication, 0, machines)

    def _promised_machines(self, seen: Observation) -> list[str]:
        """Return the real machines if the status promises one. Without any of them, the masters must have a quorum."""
        cluster = self._cluster
        masters = [it for it in cluster.masters if it.is_up and it.replication is cluster.replication]
        own = [replace(it.master.master_status.current(), boot_id="") for it in masters]
        seen = dataclasses.replace(seen, masters=own, members=cluster.master.leadership.member_list())
        if not survival(seen).machine_losses:
            return []
        cluster.count("promise of a machine checked")
        machines = sorted({it.computer for it in cluster.servers})
        for machine in machines:
            if 2 * len(set(masters).difference(cluster.nodes_on(machine))) <= len(cluster.masters):
                self._oracle.report(f"the status promises a machine, but the masters need {machine}")
        return machines

    def check_start_without(self, machine: str) -> None:
        """After a power cut, a leader that has heard all servers of the other machines must not wait for this one."""
        cluster = self._cluster
        elected_s, history = cluster.replication.elected_s, cluster.parts.history
        others = [it for it in cluster.servers if it.server_id in cluster.parts.servers and it.computer != machine]
        absent = [it for it in cluster.servers if it.server_id in cluster.parts.servers and it.computer == machine]
        if cluster.leader is None or cluster.now - elected_s <= cluster.config.dead_after_s or history.last is None:
            return
        are_witnesses = all(it.answered_s > elected_s and it.disk.mark and it.disk.mark in history for it in others)
        if are_witnesses and len(set(map(self.rack_of, others))) > 1 >= len(set(map(self.rack_of, absent))):
            cluster.count("start without a machine checked")
            if cluster.master.cluster_status.current().is_unconfirmed:
                self._oracle.report(f"the masters wait for machine {machine}")

    def _remove_all(
        self,
        handle: ChunkHandle,
        members: Mapping[ChunkHandle, set[SimServer]],
        factor: int,
        parity_count: int,
        machines: Sequence[str],
    ) -> None:
        servers, count = sorted(set().union(*members.values()), key=str), max(factor - 1, parity_count)
        failures = list(map(set, combinations(servers, min(count, len(servers)))))
        for rack in dict.fromkeys(map(self.rack_of, servers)) if count and self.has_racks() else ():
            failures.append({it for it in servers if self.rack_of(it) == rack})
        failures += [{it for it in servers if it.computer == machine} for machine in machines if count]
        for failed in failures:
            if members[handle] <= failed and sum(it <= failed for it in members.values()) > parity_count:
                self._oracle.report(f"the status is healthy, but {handle[:4].hex()} needs {sorted(map(str, failed))}")

    def check_status(self, status: m.ErasureStatus) -> None:
        """The n-th weakest group of the status must not be stronger than the n-th weakest on the disks."""
        chunks = self._cluster.chunks
        holders = {it: self.presumed_holders(it) for group in chunks.groups for it in group.members}
        groups = [
            [self.tolerance(chunks, it, holders.__getitem__) for it in one.data if factor_of(chunks, it)]
            for one in chunks.groups
        ]
        for index, field in enumerate(("server_losses", "rack_losses")):
            actual = sorted(min(it[index] for it in members) for members in groups if members)
            reported = sorted(getattr(row, field) for row in status.groups for _ in range(row.count))
            if len(reported) != len(actual) or any(map(int.__gt__, reported, actual, strict=False)):
                self._oracle.report(f"the status has {field} {reported}, but the disks have {actual}")
