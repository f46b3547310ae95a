"""Move replicas from a draining disk to other servers, if their own server has no room for them (dfs.chunk.drain).

A move is a copy followed by the removal of a surplus replica, as in balancing, so no chunk loses redundancy.
"""

import asyncio
import random

from dfs.master.healing.group_repair import GroupRepairTask
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.orders import MOVE_SOURCES_MAX
from dfs.master.healing.repair import CopyCandidate, CopyLoad, plan_repairs
from dfs.master.healing.server_set import ServerSet
from dfs.master.healing.survey import Work, assess, may_move
from dfs.master.healing.tasks import PLANNED_PER_SLICE, CopyScheduler
from dfs.master.raft_state import MasterState
from dfs.rules.ids import ChunkHandle, ServerId


class EvictionTask:
    """Orders copies of the replicas that servers list in `Heartbeat.evicting`, while no repair is pending."""

    name = "eviction"

    def __init__(
        self,
        state: MasterState,
        monitor: ReplicationMonitor,
        scheduler: CopyScheduler,
        groups: GroupRepairTask,
        rng: random.Random,
    ) -> None:
        self.interval_s = monitor.config.heartbeat_interval_s
        self._state, self._monitor, self._scheduler, self._rng = state, monitor, scheduler, rng
        self._healing, self._clock, self._groups = monitor.healing, monitor.clock, groups

    async def run_once(self) -> None:
        offered, self._healing.evicting = self._healing.evicting, {}
        survey = self._monitor.survey
        if not offered or survey is None or survey.is_repairing:
            return
        async with self._scheduler.lock:
            server_set, load = self._monitor.server_set(), self._healing.copies.load()
            for source, handles in offered.items() if server_set.is_complete else ():
                for number, handle in enumerate(handles, 1):
                    if len(self._healing.move_sources) < MOVE_SOURCES_MAX // 2:
                        self._evict(source, handle, server_set, load)
                    if number % PLANNED_PER_SLICE == 0:
                        await asyncio.sleep(0)

    def _evict(self, source: ServerId, handle: ChunkHandle, server_set: ServerSet, load: CopyLoad) -> None:
        chunk, server, now_s = self._state.parts.chunks.view(handle), server_set.get(source), self._clock.monotonic()
        copies = self._healing.copies
        if chunk is None or server is None or source not in chunk.servers:
            return
        if handle in copies or copies.is_backing_off(handle, now_s):
            return
        if chunk.group is not None:
            self._groups.move(chunk.group, source, server_set, load)
            return
        if not server.is_staying:  # its replica does not count, so another server's surplus is not its to claim
            return
        if assess(chunk.servers, chunk.goal, server_set).surplus:  # copied under an earlier leader
            self._healing.move_sources[handle] = source
            return
        history = copies.failure_history(handle)
        avoided = history.targets if history else set()
        able = self._healing.move_targets(handle, server_set.eligible_servers)
        targets = [it for it in able if may_move(chunk.servers, server, it, server_set)]
        target = max(
            targets,
            key=lambda it: (it.server_id not in avoided, it.is_responsive, it.room - load.incoming_size[it.server_id]),
            default=None,
        )
        if target is not None:
            candidate = CopyCandidate(handle, chunk, Work.MOVE, source, target.server_id)
            for plan in plan_repairs([candidate], server_set, load, self._rng.random)[0]:
                copies.add(plan, now_s)
