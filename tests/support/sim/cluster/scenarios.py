"""The first steps of directed tests on a simulated cluster."""

from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

from dfs.master.files import writers
from dfs.master.state.views import Group
from dfs.master.write_guard import WriteGuard
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.cluster import STEPS_MAX, SimCluster
from tests.support.sim.cluster.masters import SimMaster
from tests.support.sim.cluster.metadata import Image
from tests.support.sim.cluster.servers import SimServer

type Scenario = Callable[[SimCluster], Awaitable[None]]
POLL_S = 0.02


def simulated(racks: str, **settings: Any) -> Callable[[Scenario], Callable[[], None]]:
    """Turn a scenario into a test, which also fails if the oracle finds a violation."""

    def decorate(scenario: Scenario) -> Callable[[], None]:
        def test() -> None:  # pytest cannot mark a lambda
            SimCluster(racks, **settings).run(scenario)

        return test

    return decorate


async def wait_until(cluster: SimCluster, condition: Callable[[], object]) -> None:
    """Advance in steps much shorter than a heartbeat interval, so that a test can act before the leader's next task."""
    until_s = cluster.now + STEPS_MAX
    while not condition():
        assert cluster.now < until_s, f"the condition does not hold after {STEPS_MAX} s"
        await cluster.step(POLL_S)


async def wait_for_leader(cluster: SimCluster) -> None:
    await wait_until(cluster, lambda: cluster.leader)


async def wait_until_idle(cluster: SimCluster) -> None:
    """Let the records of past writers expire, and stop the periodic command that only advances the state's clock."""
    await cluster.step(writers.KEEP_WITHIN_S + 10)
    cluster.paused.add("options")
    await cluster.step(5)


def step_wall_clock(cluster: SimCluster, seconds: int) -> None:
    """Step the wall clocks of all machines."""
    wall_ms = cluster.clock.wall_ms
    cluster.clock.wall_ms = lambda: wall_ms() + 1000 * seconds


async def restart_masters(cluster: SimCluster) -> None:
    await cluster.recovery.restart_masters()
    await wait_for_leader(cluster)


async def restore_newest(cluster: SimCluster, *, absent: SimMaster | None = None) -> None:
    """Restore the newest backup on all masters except `absent`, which stays stopped."""
    await cluster.recovery.restore(cluster.parts.backups.newest, absent=absent)
    await wait_for_leader(cluster)


async def roll_back(cluster: SimCluster, image: Image) -> None:
    await cluster.recovery.roll_back(image)
    await wait_for_leader(cluster)


async def rollback_status(cluster: SimCluster) -> m.RollbackStatus | None:
    return (await cluster.ask(m.GetClusterStatus())).rollback


def stored_replicas(cluster: SimCluster) -> dict[SimServer, set[ChunkHandle]]:
    return {server: set(server.replicas) for server in cluster.servers}


async def put_cold(cluster: SimCluster, code: str = "2+2", count: int = 2, replication: int = 3) -> list[ChunkHandle]:
    """Write the files /cold/0, /cold/1 and so on, of one chunk each, and set a policy for them."""
    handles = [(await cluster.put(f"/cold/{number}", [MIB], replication))[0] for number in range(count)]
    await cluster.change(m.SetErasure, "/cold", code, 0)
    return handles


async def convert(cluster: SimCluster, code: str = "2+2", count: int = 2, replication: int = 3) -> Group:
    """Write files, wait until each has one replica, and return the first group."""
    handles = await put_cold(cluster, code, count, replication)
    await cluster.settle(lambda: [it for it in handles if len(cluster.holders(it)) > 1])
    await cluster.step()
    return next(iter(cluster.chunks.groups))


def homes_of(cluster: SimCluster, group: Group) -> list[SimServer]:
    servers = {server.server_id: server for server in cluster.servers}
    return [servers[member.home] for member in cluster.chunks.members(group)]


def unguarded():
    """Let the masters accept changes in a wrong state, as they do before any chunk server has revealed it."""
    return patch.object(WriteGuard, "_require_writable")
