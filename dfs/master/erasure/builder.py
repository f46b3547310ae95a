"""Carry out one job of the conversion plan: form new erasure groups, which may replace old ones.

A job takes four steps:

1. Look up its chunks. The plan may be outdated, and a repair may be copying them.
2. Choose a *home* for each member: the server that will keep its only replica.
3. Have the chunk servers compute and verify the parity.
4. Check that the new groups are still safe, because step 3 can take minutes, and commit them with `FormGroups`.

The surplus replicas are *trimmed* later, by dfs.master.healing: they are first removed from the chunk map, and then
deleted from disk. A chunk whose `replication` is 0 is used by no file: it is parity, or a deleted member that its group
still needs for decoding.
"""

import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from dfs.errors import Conflict, DfsError, NotEnoughServers
from dfs.master.erasure.placement import Placement
from dfs.master.erasure.plan import Job, PlannedGroup
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.healing.group_encoder import Allowance, GroupEncoder
from dfs.master.healing.group_health import GroupHealth, can_leave
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView, Liveness, why_ineligible
from dfs.master.state.commands import FormGroups
from dfs.master.state.queries.groups import replicas_to_leave
from dfs.master.state.views import ChunkView, Group
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.rules.protection import Losses, group_losses, promised_losses, replica_losses
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class _PlacedJob(NamedTuple):
    homes: list[tuple[ServerId, ...]]  # for each new group: those of its data members, and then those of its parity
    allowance: Allowance


class GroupBuilder:
    """Runs one job at a time. An interrupted job leaves only uncommitted parity and surplus replicas."""

    def __init__(
        self,
        state: MasterState,
        view: ClusterView,
        monitor: ReplicationMonitor,
        locator: ChunkLocator,
        leadership: Leadership,
        encoder: GroupEncoder,
        rng: random.Random,
    ) -> None:
        self._state = state
        self._view = view
        self._monitor = monitor
        self._locator = locator
        self._leadership = leadership
        self._encoder = encoder
        self._rng = rng
        self._healing = monitor.healing
        self._clock = monitor.clock

    async def run(self, job: Job) -> int | None:
        """Return the number of data bytes that were coded, or None if the job is outdated or must wait."""
        server_set = self._monitor.server_set()
        involved = self._involved_chunks(job, server_set)
        if involved is None:
            return None
        placed = self._place(job, involved, server_set)
        if placed is None:
            return None
        parity_handles = [self._new_parity_handles(group) for group in job.groups]

        self._healing.converting = set(involved)  # none of their replicas is trimmed meanwhile
        try:
            command = await self._encode(job, involved, parity_handles, placed)
            self._check_homes(home for group in command.groups for home in group.homes)
            self._check_departures(job)
            self._check_protection(job, placed.homes)
            await self._leadership.propose_or_raise(command)
        except DfsError:
            await self._encoder.abandon([handle for handles in parity_handles for handle in handles])
            if self._involved_chunks(job, server_set) is None:
                return None  # the job has become outdated, so this is no failure
            raise
        finally:
            self._healing.converting = set()

        size = sum([involved[handle].length for group in job.groups for handle in group.data])
        log.info("groups_formed", count=len(command.groups), replaced=len(job.replaced), size=size)
        return size

    # --- step 1: the chunks

    def _involved_chunks(self, job: Job, server_set: ServerSet) -> dict[ChunkHandle, ChunkView] | None:
        """Return the members of the replaced groups and the data of the new ones, or None if the job cannot run now."""
        chunk_map = self._state.parts.chunks
        involved: dict[ChunkHandle, ChunkView] = {}
        for old_group in self._replaced_groups(job):
            involved |= chunk_map.member_views(old_group)

        # The old parity and the deleted members become garbage, which is deleted from the servers that the chunk map
        # lists. That would miss a replica that is half trimmed, so the job waits until it is gone from the disk too.
        unused_handles = [handle for handle, chunk in involved.items() if not chunk.replication]
        if self._healing.awaits_trim(unused_handles, server_set):
            return None

        for group in job.groups:
            for handle in group.data:
                chunk = chunk_map.view(handle)
                if chunk is None or not chunk.replication:
                    return None  # no file uses it any more
                if not group.code.covers(chunk.replication):
                    return None  # a file now asks for more protection than the code gives
                involved[handle] = chunk

        if any(handle in self._healing.copies for handle in involved):
            return None
        return involved

    def _replaced_groups(self, job: Job) -> list[Group]:
        """Return those of the groups that a job replaces which still exist."""
        groups = [self._state.parts.chunks.groups.get(group_id) for group_id in job.replaced]
        return [group for group in groups if group is not None]

    # --- step 2: the homes

    def usable_servers(self, server_set: ServerSet) -> list[ServerSnapshot]:
        """Return the servers that can be homes, if they have the space."""
        parts = self._state.parts
        now_s = self._clock.monotonic()
        now_ms = parts.clock_at(self._clock.wall_ms())
        eligible_ids = [
            server.server_id
            for server in parts.servers.all()
            if not why_ineligible(server, self._view, now_s, now_ms, size=0)
        ]
        return [
            server
            for server in server_set.members_of(eligible_ids)
            if server.is_confirmed and server.is_reachable and server.has_codec
        ]

    def _place(self, job: Job, involved: Mapping[ChunkHandle, ChunkView], server_set: ServerSet) -> _PlacedJob | None:
        """Choose the homes. Return None if the job must wait for the space that earlier jobs will free.

        A server's free space has three tiers, from the first to be used to the last:

        1. The room above the *low watermark*, which any job may use.
        2. The room below it, which is left to users, to repair, and to jobs that free more parity than they write.
        3. The disk's *reserve*. `Placement` uses it only on a server where the job frees about as much.
        """
        servers = self.usable_servers(server_set)
        awaiting_space: set[ServerId] = set()
        if not _frees_space(job, involved):
            # This job may not use tier 2. Nor may it use tier 3 of a server whose surplus replicas exceed its room,
            # because that server will soon delete them. If the groups then fit nowhere, the job waits for that space.
            surplus_sizes = self._surplus_sizes()
            awaiting_space = {server.server_id for server in servers if surplus_sizes[server.server_id] > server.room}
            servers = [self._without_promised_room(server).above_watermark() for server in servers]
        staying = [  # the servers that are to remain in the cluster, even if they are down for now
            server for server in server_set if server.is_staying and server.availability is not Availability.LOST
        ]
        placement = Placement(
            servers=servers,
            domain_sizes=server_set.domain_sizes,
            involved=involved.values(),
            rand=self._rng.random,
            staying=staying,
            awaiting_space=awaiting_space,
        )

        homes_by_group = []
        for group in job.groups:
            chunks = [involved[handle] for handle in group.data]
            deleting_servers = [self._healing.trims.servers_of(handle) for handle in group.data]
            homes = placement.homes(group.code, chunks, barred=deleting_servers)
            if homes is None:
                if awaiting_space:
                    return None
                raise NotEnoughServers(f"too few running chunk servers have room for a member of a {group.code} group")
            homes_by_group.append(homes)

        allowance = Allowance(  # the size sets the timeouts of step 3
            size=sum([chunk.length for chunk in involved.values()]),
            reserves={server.server_id for server in servers if placement.may_use_reserve(server.server_id)},
        )
        return _PlacedJob(homes_by_group, allowance)

    def _without_promised_room(self, server: ServerSnapshot) -> ServerSnapshot:
        """Subtract what was written to a server since its last heartbeat."""
        seen = self._view.get(server.server_id)
        return server if seen is None else replace(server, room=server.room - seen.promised_size)

    def _surplus_sizes(self) -> Counter[ServerId]:
        """Return about how many bytes each server will free without further conversion."""
        parts = self._state.parts
        sizes = Counter({server_id: self._healing.trims.size_on(server_id) for server_id in parts.servers})
        for replica_set in parts.chunks.coded_sets():
            server_count = len(replica_set.servers)
            if server_count > 1:  # only the home keeps its replica; assume that each server is home to an equal share
                kept_size = replica_set.size // server_count
                for server_id in replica_set.servers:
                    sizes[server_id] += replica_set.size - kept_size
        return sizes

    # --- step 3: the parity

    def _new_parity_handles(self, group: PlannedGroup) -> list[ChunkHandle]:
        return [self._locator.new_handle() for _ in range(group.code.parity_count)]

    async def _encode(
        self,
        job: Job,
        involved: Mapping[ChunkHandle, ChunkView],
        parity_handles: Sequence[Sequence[ChunkHandle]],
        placed: _PlacedJob,
    ) -> FormGroups:
        """Have the parity of each group stored and verified, and return the command that commits the job."""
        new_groups = []
        parity_chunks = []
        for group, handles, homes in zip(job.groups, parity_handles, placed.homes, strict=True):
            new_group, parity = await self._encoder.build(
                code=group.code,
                chunks={handle: involved[handle] for handle in group.data},
                handles=handles,
                homes=homes,
                allowance=placed.allowance,
            )
            new_groups.append(new_group)
            parity_chunks += parity
        return FormGroups(groups=tuple(new_groups), chunks=tuple(parity_chunks), replaced=job.replaced)

    # --- step 4: the checks that the state machine cannot make, because it does not know which servers are alive

    def _check_homes(self, homes: Iterable[ServerId]) -> None:
        """Raise `Conflict` if a home has failed. A degraded group could be weaker than the one that it replaces."""
        usable_ids = {server.server_id for server in self.usable_servers(self._monitor.server_set())}
        if not usable_ids.issuperset(homes):
            raise Conflict("a chunk server failed or restarted while an erasure group was being formed")

    def _check_departures(self, job: Job) -> None:
        """Raise `Conflict` if an old member that joins no new group has too few live replicas."""
        parts = self._state.parts
        server_set = self._monitor.server_set()
        now_s = self._clock.monotonic()
        regrouped = {handle for group in job.groups for handle in group.data}
        for old_group in self._replaced_groups(job):
            for handle, chunk in parts.chunks.member_views(old_group).items():
                if handle in regrouped:
                    continue
                alive_ids = [
                    server_id for server_id in chunk.servers if self._view.liveness(server_id, now_s) is Liveness.ALIVE
                ]
                if not can_leave(alive_ids, replicas_to_leave(parts, chunk), server_set):
                    raise Conflict(f"chunk {id_text(handle)} has too few live replicas to leave its erasure group")

    def _check_protection(self, job: Job, homes_by_group: Sequence[Sequence[ServerId]]) -> None:
        """Raise `Conflict` if a chunk would lose protection that it has now, and that it was promised.

        Protection is the number of servers and of failure domains whose loss the chunk survives (dfs.rules.protection).
        A new group can be weaker than the old one: if the failure domains cannot hold a group, the extra replicas of
        the old parity may be what protects its data, and the new parity has only one replica.
        """
        server_set = self._monitor.server_set()
        for group, homes in zip(job.groups, homes_by_group, strict=True):
            chunks = [self._require_chunk(handle) for handle in group.data]
            parity_count = group.code.parity_count
            data_replicas = [_live_replicas(chunk, server_set) for chunk in chunks]
            parity_replicas = [[server_set[home]] for home in homes[-parity_count:]]
            survived_by_group = group_losses(data_replicas + parity_replicas, parity_count)
            for handle, chunk, replicas in zip(group.data, chunks, data_replicas, strict=True):
                survived = survived_by_group.at_least(replica_losses(replicas))
                if not survived.covers(self._required_losses(handle, chunk, parity_count, server_set)):
                    raise Conflict(f"chunk {id_text(handle)} would survive fewer losses in a new {group.code} group")

    def _require_chunk(self, handle: ChunkHandle) -> ChunkView:
        chunk = self._state.parts.chunks.view(handle)
        if chunk is None:
            raise Conflict("a chunk was deleted while its erasure group was being formed")
        return chunk

    def _required_losses(
        self, handle: ChunkHandle, chunk: ChunkView, parity_count: int, server_set: ServerSet
    ) -> Losses:
        """Return the losses that a chunk must survive in its new group.

        These are as many as it survives now, but no more than it is promised. A replicated chunk is promised only what
        its replication factor gives. A coded one is also promised what the new group's `parity_count` gives, and not
        the old group's, so that a policy can change to a code with less parity.
        """
        domain_count = len(server_set.domain_sizes)
        old_group = chunk.group
        if old_group is None:
            survived_now = replica_losses(_live_replicas(chunk, server_set))
            promised = promised_losses(chunk.replication, parity_count=0, domain_count=domain_count)
        else:
            health = GroupHealth(old_group.code, self._state.parts.chunks.slots(old_group), server_set)
            survived_now = health.losses_of(old_group.members.index(handle))
            promised = promised_losses(chunk.replication, parity_count, domain_count)
        return survived_now.at_most(promised)


def _live_replicas(chunk: ChunkView, server_set: ServerSet) -> list[ServerSnapshot]:
    return [server for server in server_set.members_of(chunk.servers) if server.availability.is_live]


def _frees_space(job: Job, involved: Mapping[ChunkHandle, ChunkView]) -> bool:
    """Return whether a job replaces groups whose parity and deleted members are at least as large as its own parity."""
    if not job.replaced:
        return False
    freed_size = sum([chunk.length for chunk in involved.values() if not chunk.replication])
    parity_size = 0
    for group in job.groups:
        longest = max([involved[handle].length for handle in group.data])
        parity_size += group.code.parity_count * longest
    return freed_size >= parity_size
