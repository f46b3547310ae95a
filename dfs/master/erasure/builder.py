"""Carry out one job: place its groups, have chunk servers compute and verify the parity, and commit the groups."""

import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from dfs.errors import Conflict, DfsError, NotEnoughServers
from dfs.master.erasure.placement import Placement
from dfs.master.erasure.plan import Job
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
from dfs.master.state.views import ChunkView
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from dfs.rules.protection import group_losses, promised_losses, replica_losses
from dfs.runtime.log import get_logger

log = get_logger(__name__)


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
        self._state, self._view, self._monitor, self._locator = state, view, monitor, locator
        self._leadership, self._encoder, self._rng = leadership, encoder, rng
        self._healing, self._clock = monitor.healing, monitor.clock

    def usable_servers(self, server_set: ServerSet) -> list[ServerSnapshot]:
        """Return the servers that can be homes, if they have the space."""
        parts, now_s = self._state.parts, self._clock.monotonic()
        now_ms = parts.clock_at(self._clock.wall_ms())
        able = (it.server_id for it in parts.servers.all() if not why_ineligible(it, self._view, now_s, now_ms, 0))
        return [it for it in server_set.members_of(able) if it.is_confirmed and it.is_reachable and it.has_codec]

    async def run(self, job: Job) -> int | None:
        """Return the number of data bytes that were coded, or None if the job is outdated or must wait."""
        server_set = self._monitor.server_set()
        if (involved := self._involved(job, server_set)) is None:
            return None
        if (placed := self._place(job, involved, server_set)) is None:
            return None
        homes, allowance = placed
        parity = [[self._locator.new_handle() for _ in range(group.code.parity_count)] for group in job.groups]
        self._healing.converting = set(involved)
        try:
            built = [
                await self._encoder.build(
                    group.code, {it: involved[it] for it in group.data}, handles, servers, allowance
                )
                for group, handles, servers in zip(job.groups, parity, homes, strict=True)
            ]
            groups, chunks = tuple([it for it, _ in built]), tuple([it for _, stored in built for it in stored])
            self._check_homes(home for group in groups for home in group.homes)
            self._check_departures(job)
            self._check_protection(job, homes)
            await self._leadership.propose_or_raise(FormGroups(groups, chunks, job.replaced))
        except DfsError:
            await self._encoder.abandon([handle for handles in parity for handle in handles])
            if self._involved(job, server_set) is None:
                return None
            raise
        finally:
            self._healing.converting = set()
        size = sum([involved[handle].length for group in job.groups for handle in group.data])
        log.info("groups_formed", count=len(groups), replaced=len(job.replaced), size=size)
        return size

    def _involved(self, job: Job, server_set: ServerSet) -> dict[ChunkHandle, ChunkView] | None:
        """Return the chunks of the new and the replaced groups, or None if the job cannot run now."""
        chunks, involved = self._state.parts.chunks, dict[ChunkHandle, ChunkView]()
        for old in filter(None, map(chunks.groups.get, job.replaced)):
            involved |= chunks.member_views(old)
        if self._healing.awaits_trim([handle for handle, it in involved.items() if not it.replication], server_set):
            return None
        for group in job.groups:
            for handle in group.data:
                chunk = chunks.view(handle)
                if chunk is None or not (chunk.replication and group.code.covers(chunk.replication)):
                    return None
                involved[handle] = chunk
        return None if any(handle in self._healing.copies for handle in involved) else involved

    def _place(
        self, job: Job, involved: Mapping[ChunkHandle, ChunkView], server_set: ServerSet
    ) -> tuple[list[tuple[ServerId, ...]], Allowance] | None:
        """Return the homes of each group, or None if the job must wait for the space that earlier ones will free.

        Unless the job replaces groups to free space, it leaves the room below the low watermarks to the users.
        """
        servers, placed, waiting = self.usable_servers(server_set), [], set[ServerId]()
        if not _frees_space(job, involved):
            surplus = self._surplus_sizes()
            waiting = {it.server_id for it in servers if surplus[it.server_id] > it.room}
            servers = [self._unpromised(it).above_watermark() for it in servers]
        staying = [it for it in server_set if it.is_staying and it.availability is not Availability.LOST]
        placement = Placement(servers, server_set.domain_sizes, involved.values(), self._rng.random, staying, waiting)
        for group in job.groups:
            deleting = [self._healing.trims.servers_of(handle) for handle in group.data]
            if (homes := placement.homes(group.code, [involved[it] for it in group.data], deleting)) is None:
                if waiting:
                    return None
                raise NotEnoughServers(f"too few running chunk servers have room for a member of a {group.code} group")
            placed.append(homes)
        reserves = {server.server_id for server in servers if placement.may_use_reserve(server.server_id)}
        return placed, Allowance(sum([chunk.length for chunk in involved.values()]), reserves)

    def _unpromised(self, server: ServerSnapshot) -> ServerSnapshot:
        """Subtract what was written to a server since its last heartbeat."""
        seen = self._view.get(server.server_id)
        return server if seen is None else replace(server, room=server.room - seen.promised_size)

    def _surplus_sizes(self) -> Counter[ServerId]:
        """Return about how many bytes each server will free without further conversion."""
        sizes = Counter({it: self._healing.trims.size_on(it) for it in self._state.parts.servers})
        for row in self._state.parts.chunks.coded_sets():
            if len(row.servers) > 1:
                sizes.update(dict.fromkeys(row.servers, row.size - row.size // len(row.servers)))
        return sizes

    def _check_homes(self, homes: Iterable[ServerId]) -> None:
        """A new group that is degraded from the start could be weaker than the one that it replaces."""
        if not {it.server_id for it in self.usable_servers(self._monitor.server_set())}.issuperset(homes):
            raise Conflict("a chunk server failed or restarted while an erasure group was being formed")

    def _check_departures(self, job: Job) -> None:
        """The state machine counts the replicas of a leaving member, but does not know which of them are alive."""
        parts, server_set, now_s = self._state.parts, self._monitor.server_set(), self._clock.monotonic()
        regrouped = {handle for group in job.groups for handle in group.data}
        for old in filter(None, map(parts.chunks.groups.get, job.replaced)):
            for handle, chunk in parts.chunks.member_views(old).items():
                alive = [it for it in chunk.servers if self._view.liveness(it, now_s) is Liveness.ALIVE]
                if not (handle in regrouped or can_leave(alive, replicas_to_leave(parts, chunk), server_set)):
                    raise Conflict(f"chunk {id_text(handle)} has too few live replicas to leave its erasure group")

    def _check_protection(self, job: Job, homes: Sequence[Sequence[ServerId]]) -> None:
        """If the domains cannot hold a group, the extra replicas of the old parity may be what protects its data."""
        chunks, server_set = self._state.parts.chunks, self._monitor.server_set()
        for group, servers in zip(job.groups, homes, strict=True):
            views, count = list(filter(None, map(chunks.view, group.data))), group.code.parity_count
            if len(views) < len(group.data):
                raise Conflict("a chunk was deleted while its erasure group was being formed")
            live = [[it for it in server_set.members_of(view.servers) if it.availability.is_live] for view in views]
            together = group_losses([*live, *([server_set[it]] for it in servers[-count:])], count)
            for handle, view, own in zip(group.data, views, live, strict=False):
                before = replica_losses(own)
                if (old := view.group) is not None:
                    before = GroupHealth(old.code, chunks.slots(old), server_set).losses_of(old.members.index(handle))
                promise = promised_losses(view.replication, count if old else 0, len(server_set.domain_sizes))
                if not together.at_least(replica_losses(own)).covers(before.at_most(promise)):
                    raise Conflict(f"chunk {id_text(handle)} would survive fewer losses in a new {group.code} group")


def _frees_space(job: Job, involved: Mapping[ChunkHandle, ChunkView]) -> bool:
    """Whether a job replaces groups whose parity and deleted members are at least as large as its own parity."""
    freed = sum([chunk.length for chunk in involved.values() if not chunk.replication])
    parity = (group.code.parity_count * max([involved[it].length for it in group.data]) for group in job.groups)
    return bool(job.replaced) and freed >= sum(parity)
