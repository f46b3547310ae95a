"""The leader's handler of `GetStatistics`."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final

from dfs.master.component import Component
from dfs.master.healing.servers import ClusterView
from dfs.master.leadership import Leadership
from dfs.master.meter import MasterMeter
from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext

# Periodic messages would hide an idle cluster, and long polls would dominate the mean latency.
_PERIODIC: Final = (m.Heartbeat, m.ChunkReport, m.TailReport, m.Ping, m.GetMasterStatus, m.GetClusterStatus)
_DASHBOARD: Final = (m.GetReport, m.GetStatistics, m.GetKey, m.SurveySpace)
_LONG: Final = (m.FollowChanges, m.FollowRecalls, m.FollowTurns, m.Compact, m.TakeBackup, m.WriteCheckpoint)
_NOT_COUNTED: Final = frozenset(kind.__name__ for kind in (*_PERIODIC, *_DASHBOARD, *_LONG))


@dataclass(frozen=True, slots=True)
class Statistics:
    state: MasterState
    view: ClusterView
    leadership: Leadership
    meter: MasterMeter

    def component(self) -> Component:
        return Component(handlers={m.GetStatistics: self.reply})

    async def reply(self, _message: m.GetStatistics, context: RequestContext) -> m.Message:
        await self.leadership.barrier(context.deadline)
        servers = (server.server_id for server in self.state.servers())
        live = self.view.offered(servers, self.leadership.clock.monotonic())
        counts, sizes = Counter[tuple[int, int]](), Counter[tuple[int, int]]()
        for _, live_count, wanted, count, size in self.state.replica_tallies(live):
            if wanted:  # otherwise the chunks are inline
                counts[wanted, live_count] += count
                sizes[wanted, live_count] += size
        groups = tuple(m.ChunkGroup(*key, counts[key], sizes[key]) for key in sorted(counts))
        times = [one for name, one in self.meter.requests.snapshots().items() if name not in _NOT_COUNTED]
        return m.GetStatisticsReply(
            groups, sum(one.counts[-1] for one in times), sum((one.sum_s for one in times), 0.0)
        )
