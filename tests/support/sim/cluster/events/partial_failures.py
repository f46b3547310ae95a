"""Lasting faults of chunk servers that keep running: slow and hanging disks, and slow and one-way links.

They have their own random numbers, so a history without them does not depend on this module.
"""

import asyncio
from random import Random

from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.events.run import DURATION_S
from tests.support.sim.cluster.network import Node
from tests.support.sim.cluster.servers import SimServer

SHARE = 0.5  # of the histories


async def inject_partial_failures(cluster: SimCluster, seed: int) -> None:
    """Start faults, which may overlap, until the end of the history."""
    rng = Random(f"{seed} partial failures")
    gap_s = rng.choice((10, 25))
    if rng.random() >= SHARE:
        return
    while cluster.now + (wait_s := rng.expovariate(1 / gap_s)) < DURATION_S:
        await asyncio.sleep(wait_s)
        server = rng.choice([it for it in cluster.servers if not it.is_destroyed])
        until_s = min(DURATION_S, cluster.now + rng.choice((5, 15, 40)) * rng.uniform(0.5, 1.5))
        fault = rng.choice(
            (slow_disk, hanging_disk, slow_link, one_way_link_with_masters, one_way_link_between_servers)
        )
        cluster.count(fault.__name__.replace("_", " "), server, round(until_s, 3))
        fault(rng, server, until_s)


def slow_disk(rng: Random, server: SimServer, until_s: float) -> None:
    """Slow down one server's disk, or sometimes those of all servers."""
    for one in server.cluster.servers if rng.random() < 0.2 else [server]:
        one.slow_until_s = until_s


def hanging_disk(_rng: Random, server: SimServer, until_s: float) -> None:
    server.hangs_until_s = until_s


def slow_link(_rng: Random, server: SimServer, until_s: float) -> None:
    """Slow down the checks of a server's links, so that the leader writes without it."""
    server.slow_link_until_s = until_s


def one_way_link_with_masters(rng: Random, server: SimServer, until_s: float) -> None:
    """Affect the link with the current leader, or those with all masters."""
    cluster = server.cluster
    masters = [cluster.leader] if cluster.leader is not None and rng.random() < 0.5 else cluster.masters
    _block(rng, server, masters, until_s)


def one_way_link_between_servers(rng: Random, server: SimServer, until_s: float) -> None:
    others = [it for it in server.cluster.servers if it.address != server.address]
    _block(rng, server, others if rng.random() < 0.3 else [rng.choice(others)], until_s)


def _block(rng: Random, server: SimServer, others: list[Node], until_s: float) -> None:
    """Drop the requests in one direction, like a firewall, or all messages in that direction, including replies."""
    cluster, is_outgoing, drops_replies = server.cluster, rng.random() < 0.5, rng.random() < 0.5
    for other in others:
        source, target = (server, other) if is_outgoing else (other, server)
        cluster.trace("blocked", source, target, "with replies" if drops_replies else "only requests")
        cluster.links.drop_requests(source, target, until_s)
        if drops_replies:
            cluster.links.drop_replies(source, target, until_s)
