"""The task that rebuilds chunks of which only damaged replicas can be read.

Ordinary repair starts from an intact replica. If a chunk has none, the leader orders a chunk server to rebuild it block
by block from the damaged replicas (dfs.chunk.replication.salvage). The leader prefers a server that holds one of them.

If that fails, a block is lost, and with it the same block of every lost member of the erasure group. These chunks are
*partly lost*: they cannot be copied, so the compactor moves their readable bytes to new chunks.

That happens even with `compaction = no`. Coded files that ask for fewer than m + 1 replicas need m + 1 servers for
it, or a replica on each live one.
"""

import asyncio
from collections.abc import Sequence

from dfs.master.healing.group_health import GroupHealth
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import FailureHistory
from dfs.master.healing.repair import CLUSTER_COPIES_MAX, CopyPlan
from dfs.master.healing.server_set import ServerSet, ServerSnapshot
from dfs.master.healing.survey import Work
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.views import ChunkView
from dfs.rules.erasure import UNREADABLE
from dfs.rules.ids import ChunkHandle

EXAMINED_PER_SLICE = 300  # chunks between two yields to the event loop: about 3 ms
SALVAGES_MAX = 64  # outstanding copies per target, beyond which a damaged chunk waits


class SalvageTask:
    """Orders the block-by-block repair of chunks without an intact live replica, and counts damaged chunks."""

    name = "salvage"

    def __init__(self, state: MasterState, view: ClusterView, monitor: ReplicationMonitor) -> None:
        self.interval_s = monitor.config.heartbeat_interval_s
        self._state, self._damaged, self._monitor = state, view.damaged, monitor
        self._healing, self._clock = monitor.healing, monitor.clock

    async def run_once(self) -> None:
        damaged_count = salvage_count = 0
        partly_lost: set[ChunkHandle] = set()
        if handles := self._damaged.handles():
            server_set = self._monitor.server_set()
            for number, handle in enumerate(handles, 1):
                if number % EXAMINED_PER_SLICE == 0:
                    await asyncio.sleep(0)
                chunk = self._state.parts.chunks.view(handle)
                if chunk is None or chunk.is_inline:
                    continue
                intact = _live(server_set.members_of(chunk.servers))
                holders = _live(server_set.members_of(self._damaged.extra_servers(handle, chunk)))
                damaged_count += bool(holders) and len(intact) < chunk.goal
                if holders and not intact and not self._is_decodable(chunk, server_set):
                    salvage_count += bool(chunk.replication)
                    self._order(handle, chunk, holders, server_set)
                    if self._healing.copies.failure_history(handle) is not None:
                        partly_lost.update(self._affected(handle, chunk, server_set))
        self._healing.partly_lost = frozenset(partly_lost)
        self._healing.damaged_count, self._healing.salvage_count = damaged_count, salvage_count

    def _affected(self, handle: ChunkHandle, chunk: ChunkView, server_set: ServerSet) -> list[ChunkHandle]:
        """Return the chunks of files that are only partly readable because this one cannot be rebuilt."""
        views = {handle: chunk}
        if chunk.group is not None:
            members = self._state.parts.chunks.member_views(chunk.group)
            holders = ((*view.servers, *self._damaged.servers_of(it)) for it, view in members.items())
            if sum([bool(_live(server_set.members_of(it))) for it in holders]) >= len(chunk.group.data):
                views = members
        return [it for it, view in views.items() if view.replication and not _live(server_set.members_of(view.servers))]

    def _is_decodable(self, chunk: ChunkView, server_set: ServerSet) -> bool:
        """Whether the repair of erasure groups computes the chunk from intact members."""
        if (group := chunk.group) is None:
            return False
        return GroupHealth(group.code, self._state.parts.chunks.slots(group), server_set).losses.servers != UNREADABLE

    def _order(
        self, handle: ChunkHandle, chunk: ChunkView, holders: Sequence[ServerSnapshot], server_set: ServerSet
    ) -> None:
        copies, now_s = self._healing.copies, self._clock.monotonic()
        if handle in copies or copies.is_backing_off(handle, now_s) or len(copies) >= CLUSTER_COPIES_MAX:
            return
        target = choose_salvage_target(chunk, holders, server_set, copies.failure_history(handle) or FailureHistory())
        if target is not None and len(copies.of(target.server_id)) < SALVAGES_MAX:
            sources = tuple(holder.server_id for holder in holders)
            copies.add(CopyPlan(handle, chunk, Work.COPY, target.server_id, sources, is_urgent=True), now_s)


def choose_salvage_target(
    chunk: ChunkView, holders: Sequence[ServerSnapshot], server_set: ServerSet, failures: FailureHistory
) -> ServerSnapshot | None:
    """Choose the server that rebuilds a chunk, or None if no server has room.

    The holders take turns, because only its own server can use a replica that has lost its checksum list.
    """
    for servers, avoided in (
        (holders, failures.targets),
        (server_set.eligible_servers, failures.targets),
        (server_set.eligible_servers, set()),
    ):
        able = [server for server in servers if server.room >= chunk.length and server.server_id not in avoided]
        if able := [server for server in able if server.is_reachable] or able:
            return able[failures.count % len(able)]
    return None


def _live(servers: Sequence[ServerSnapshot]) -> list[ServerSnapshot]:
    return [server for server in servers if server.availability.is_live]
