"""The background tasks and the soft state of healing, as one component of the master."""

import random
from functools import partial

from dfs.master.component import Component
from dfs.master.connections import Connections
from dfs.master.deletion.orders import Deletions
from dfs.master.deletion.pins import Pins
from dfs.master.healing.eviction import EvictionTask
from dfs.master.healing.group_repair import GroupRepairTask
from dfs.master.healing.monitor import ReplicationMonitor
from dfs.master.healing.probes import ProbeTask, probe
from dfs.master.healing.reports import Reports
from dfs.master.healing.salvage import SalvageTask
from dfs.master.healing.server_tasks import GarbageTask, LivenessTask, ReportsTask
from dfs.master.healing.tasks import BalanceTask, CopyScheduler, Removal, RepairTask, ReplacedServersTask, SurplusTask
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.servers.view import ClusterView


def healing_component(
    state: MasterState,
    view: ClusterView,
    reports: Reports,
    monitor: ReplicationMonitor,
    deletions: Deletions,
    pins: Pins,
    removal: Removal,
    leadership: Leadership,
    connections: Connections,
    rng: random.Random,
) -> Component:
    config, clock = leadership.config, leadership.clock
    scheduler = CopyScheduler(state, monitor, rng)
    surplus = SurplusTask(state, monitor, reports, deletions, leadership)
    groups = GroupRepairTask(state, monitor, leadership, surplus.unlist, rng)

    def reset() -> None:
        view.reset(clock.monotonic())
        reports.reset()
        monitor.healing.reset()
        monitor.reset()

    return Component(
        tasks=[
            LivenessTask(config, state, view, clock),
            GarbageTask(config, state, view, reports, pins, clock),
            ReportsTask(reports),
            groups,
            RepairTask(state, monitor, scheduler),
            SalvageTask(state, view, monitor),
            surplus,
            BalanceTask(state, monitor, leadership, scheduler, groups),
            EvictionTask(state, monitor, scheduler, groups, rng),
            ReplacedServersTask(config, state, view, removal, clock),
            ProbeTask(state, view, clock, partial(probe, connections)),
        ],
        on_leadership=reset,
    )
