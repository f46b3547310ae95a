"""Two availability checks on healthy masters at the end of a simulated run, which safety invariants cannot cover.

1. A partitioned follower that reconnects does not depose the leader (Raft thesis, 4.2.3 and 9.6).
2. A partitioned leader steps down, and another master is elected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from tests.support.sim.raft.invariants import InvariantViolation
from tests.support.sim.raft.world import Incarnation, RaftWorld

CALM_DELAY_S = 0.0002  # mean network delay; too short to trigger an election
CALM_AFTER_S = 1.0  # virtual; lets earlier, slower messages drain from the connections
RECOVERY_TIMEOUT_S = 10.0  # virtual


async def check_availability(
    world: RaftWorld, timeout_s: tuple[float, float], processes: Callable[[], list[Incarnation]]
) -> None:
    """Run both checks, raising `InvariantViolation` on a failure. No client may be active."""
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
