"""The first steps of directed tests on a simulated cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from dfs.ids import ChunkHandle
from dfs.master.state.views import Group
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.erasure.cluster import SimCluster
from tests.support.sim.erasure.servers import SimServer

Scenario: TypeAlias = Callable[[SimCluster], Awaitable[None]]


def simulated(racks: str, **settings: Any) -> Callable[[Scenario], Callable[[], None]]:
    """Turn a scenario into a test, which also fails if the oracle finds a violation."""
    return lambda scenario: lambda: SimCluster(racks, **settings).run(scenario)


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
