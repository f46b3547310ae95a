"""The leader's handler of `GetStatistics`."""

from collections import Counter
from dataclasses import dataclass

from dfs.master.component import Component
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.leadership import Leadership
from dfs.master.meter import MasterMeter
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView
from dfs.master.state.operations.declarations import OPERATIONS, request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import ClientTraffic


@dataclass(frozen=True, slots=True)
class Statistics:
    state: MasterState
    view: ClusterView
    leadership: Leadership
    meter: MasterMeter
    monitor: ReplicationMonitor

    def component(self) -> Component:
        return Component(handlers={m.GetStatistics: self.reply})

    @request(m.GetStatistics, paths={}, rights=NODE_ONLY, is_audited=False, is_counted=False)
    async def reply(self, _message: m.GetStatistics, context: RequestContext) -> m.Message:
        await self.leadership.barrier(context.deadline)
        live = self.view.counted(self.state.parts.servers.all(), self.leadership.clock.monotonic())
        counts, sizes = Counter[tuple[int, int]](), Counter[tuple[int, int]]()
        for _, live_count, wanted, count, size in self.monitor.tallies(live):
            if wanted:  # otherwise the chunks are inline
                counts[wanted, live_count] += count
                sizes[wanted, live_count] += size
        groups = tuple(m.ChunkGroup(*key, counts[key], sizes[key]) for key in sorted(counts))
        counted = {kind.__name__ for kind, operation in OPERATIONS.items() if operation.is_counted}
        times = [one for name, one in self.meter.requests.snapshots().items() if name in counted]
        traffic = ClientTraffic(self.view.client_read_size, self.view.client_written_size)
        return m.GetStatisticsReply(
            groups, sum(one.counts[-1] for one in times), sum((one.sum_s for one in times), 0.0), traffic
        )
