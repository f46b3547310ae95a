"""Availability checks on healthy masters at the end of a round of faults, which safety invariants cannot cover.

1. A partitioned follower that reconnects does not depose the leader (Raft thesis, 4.2.3 and 9.6).
2. A partitioned leader steps down, and another master is elected.
3. A leader whose disk hangs is replaced, so that commits soon resume.
4. If all disks are equally slow, the leader stays.
"""

import asyncio
import math
from collections.abc import Callable

from dfs.admin.chaos.linearizability import UNKNOWN
from dfs.raft.fitness import SYNCS_KEPT
from tests.support.sim.raft.clients import Client
from tests.support.sim.raft.invariants import InvariantViolation
from tests.support.sim.raft.world import Incarnation, RaftWorld

CALM_DELAY_S = 0.0002  # mean network delay; too short to trigger an election
CALM_AFTER_S = 1.0  # virtual; lets earlier, slower messages drain from the connections
RECOVERY_TIMEOUT_S = 10.0  # virtual
CALM_DISK_S = 0.001  # mean latency of a disk without a fault
STALL_MAX_S = 10.0  # virtual; for how long a hanging disk on the leader may stop commits
OBSERVED_S = 15.0  # virtual; long enough for a slow disk to fill a master's record of recent syncs


async def check_availability(
    world: RaftWorld, timeout_s: tuple[float, float], processes: Callable[[], list[Incarnation]]
) -> None:
    """Run the checks with partitions, raising `InvariantViolation` on a failure. No client may be active."""
    usual_s, world.net.delay_s = world.net.delay_s, CALM_DELAY_S
    await asyncio.sleep(CALM_AFTER_S)
    longest_s = timeout_s[1]
    await _check_follower_reconnect(world, longest_s, processes)
    await _check_leader_steps_down(world, longest_s, processes)
    world.net.delay_s = usual_s


async def _check_follower_reconnect(
    world: RaftWorld, longest_s: float, processes: Callable[[], list[Incarnation]]
) -> None:
    leader = await stable_leader(processes)
    follower = next(process for process in processes() if process is not leader)
    isolate(world, follower)
    await asyncio.sleep(4 * longest_s)
    term, is_leader = leader.engine.journal.term, leader.log.is_leader
    world.net.heal()
    await asyncio.sleep(2 * longest_s)
    if not is_leader or not leader.log.is_leader or leader.engine.journal.term != term:
        raise InvariantViolation(
            f"{follower.host.name} reconnected and deposed {leader.host.name}, the leader of term {term}"
        )


async def _check_leader_steps_down(
    world: RaftWorld, longest_s: float, processes: Callable[[], list[Incarnation]]
) -> None:
    leader = await stable_leader(processes)
    isolate(world, leader)
    await asyncio.sleep(3 * longest_s)
    if leader.log.is_leader:
        raise InvariantViolation(f"{leader.host.name} did not step down after {3 * longest_s:.2f} s of partition")
    await stable_leader(processes)
    world.net.heal()


async def check_disk_availability(world: RaftWorld, client: Client, processes: Callable[[], list[Incarnation]]) -> None:
    """Run the checks with disk faults, which need the default election timeouts. No other client may be active."""
    world.net.delay_s = CALM_DELAY_S
    for host in world.hosts.values():
        host.slowness = CALM_DISK_S / world.limits.disk_delay_s
    await _check_hanging_leader(world, client, processes)
    await _check_equally_slow_disks(world, client, processes)


async def _check_hanging_leader(world: RaftWorld, client: Client, processes: Callable[[], list[Incarnation]]) -> None:
    host = (await stable_leader(processes)).host
    host.hangs_until_s = math.inf
    if await _longest_stall_s(world, client) > STALL_MAX_S:
        raise InvariantViolation(f"the hanging disk of the leader {host.name} stopped commits for over {STALL_MAX_S} s")
    host.hangs_until_s = 0.0


async def _check_equally_slow_disks(
    world: RaftWorld, client: Client, processes: Callable[[], list[Incarnation]]
) -> None:
    await _forget_faults(client)
    leader = await stable_leader(processes)
    term = leader.engine.journal.term
    for host in world.hosts.values():
        host.slow_until_s = world.loop.time() + OBSERVED_S
    await _longest_stall_s(world, client)
    if not leader.log.is_leader or leader.engine.journal.term != term:
        raise InvariantViolation(f"{leader.host.name} lost the leadership although all disks were equally slow")


async def _forget_faults(client: Client) -> None:
    """Replace the syncs by which the masters judge their disks."""
    for _ in range(2 * SYNCS_KEPT):
        await client.call("/k0", "touch", client.done, timeout_s=RECOVERY_TIMEOUT_S)
        await asyncio.sleep(0.1)


async def _longest_stall_s(world: RaftWorld, client: Client) -> float:
    """Make changes for `OBSERVED_S`, and return the longest time without an acknowledged one."""
    began_s = acknowledged_s = world.loop.time()
    longest_s = 0.0
    while world.loop.time() < began_s + OBSERVED_S:
        result = await client.call("/k0", "touch", client.done, timeout_s=OBSERVED_S)
        longest_s = max(longest_s, world.loop.time() - acknowledged_s)
        acknowledged_s = acknowledged_s if result is UNKNOWN else world.loop.time()
        await asyncio.sleep(0.3)
    return longest_s


async def stable_leader(processes: Callable[[], list[Incarnation]]) -> Incarnation:
    """Wait until there is one stable leader and all journals are fsynced, and return the leader."""
    for _ in range(int(RECOVERY_TIMEOUT_S / 0.1)):
        leaders = [process for process in processes() if process.log.is_leader]
        if len(leaders) == 1:
            await asyncio.sleep(0.1)
            if leaders[0].log.is_leader and all(_is_quiet(process) for process in processes()):
                return leaders[0]
        await asyncio.sleep(0.1)
    raise InvariantViolation(f"no leader was elected within {RECOVERY_TIMEOUT_S} s although there were no faults")


def _is_quiet(process: Incarnation) -> bool:
    """Return whether the journal is fsynced; a reply delayed by a slow disk can cost a leader its quorum."""
    return process.engine.journal.durable == process.engine.journal.sequence


def isolate(world: RaftWorld, process: Incarnation) -> None:
    for other in world.hosts:
        if other != process.host.name:
            world.net.block(other, process.host.name)
            world.net.block(process.host.name, other)
