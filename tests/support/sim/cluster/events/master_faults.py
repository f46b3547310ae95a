"""The faults of masters in a generated history, and the recoveries of their state."""

import asyncio
import contextlib

from dfs.errors import DfsError
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.events.run import Events, Run
from tests.support.sim.cluster.masters import SimMaster

EVENTS = Events()
event = EVENTS.event


@event(2)
async def kill_leader(run: Run) -> None:
    if (leader := run.cluster.leader) is not None:
        leader.stop()
        await _start_master_later(run, leader, 0.5, 5)


async def _start_master_later(run: Run, node: SimMaster, *choices_s: float) -> None:
    stopped = node.replication, run.cluster.replication
    await run.wait(*choices_s)
    if not node.is_up and stopped == (node.replication, run.cluster.replication) and not run.is_recovering:
        node.start()


@event(1)
async def partition_leader(run: Run) -> None:
    """Cut the leader off from the other masters, but not from the chunk servers."""
    if (leader := run.cluster.leader) is not None:
        log, replication = leader.log, leader.replication
        log.is_partitioned = True
        replication.update()
        await run.wait(2, 6)
        log.is_partitioned = False
        replication.update()


@event(1)
async def slow_masters(run: Run) -> None:
    run.cluster.commit_s = run.rng.choice((0.1, 0.4))
    await run.wait(10, 20)
    run.cluster.commit_s = 0.005


@event(1)
async def restart_masters(run: Run) -> None:
    if not run.is_recovering:
        with run.recovering():
            await run.cluster.recovery.restart_masters()


@event(1)
async def power_cut(run: Run) -> None:
    """Cut the power of all machines. One stays down for a while, and the others must do without it."""
    cluster, lost = run.cluster, run.server().computer
    if run.is_recovering:
        return
    with run.recovering():
        down = await cluster.cut_power(lost)
        await run.wait(8, 20)
        cluster.oracle.protection.check_start_without(lost)
        for node in down:
            if not (node.is_up or getattr(node, "is_destroyed", False)):
                node.start()


async def recover(run: Run) -> None:
    """Take copies of the metadata, later return to one, and continue with the usual next steps."""
    cluster, rng = run.cluster, run.rng
    for _ in range(rng.choice((0, 1, 1, 1, 2))):
        for name in ("backup", "export", "put", "append", "backup", "put", "append"):
            if rng.random() < 0.8:
                run.happen(name)
            if name == "export":
                cluster.recovery.snapshots.append(cluster.replication.image())
            await run.wait(0.5, 2, 5)
        if run.is_recovering or run.has_ended:
            continue
        recovery = rng.choices((restore, import_export, roll_back, start_empty), (3, 2, 2, 2))[0]
        for _ in range(rng.choice((0, 0, 1))):
            run.happen("stop_backup_servers")
        await asyncio.sleep(0)
        with run.recovering():
            await recovery(run)
        for name in rng.sample(("delete_all", "accept", "delete_strays") * 2, 5):
            await run.wait(0.5, 2, 6)
            run.happen(name)


def _how(run: Run) -> dict[str, object]:
    """Choose what becomes of the lost state: it is destroyed, set aside, or stays on a master that returns later."""
    absent = run.rng.choice(run.cluster.masters) if run.rng.random() < 0.4 else None
    if absent is not None:
        run.spawn(_return_master(run, absent))
    return {"absent": absent, "keeps_old": absent is None and run.rng.random() < 0.5}


async def _return_master(run: Run, node: SimMaster) -> None:
    await asyncio.sleep(2)
    for _ in range(run.rng.randint(1, 2)):
        await _start_master_later(run, node, 3, 10)
        if node.is_up and node.replication is not run.cluster.replication:
            run.cluster.count("master returned with another state")
            await run.wait(1, 30)
            if node.replication is not run.cluster.replication:
                node.stop()


async def restore(run: Run) -> None:
    if backups := run.cluster.recovery.stored_backups():
        run.cluster.count("restore")
        await run.cluster.recovery.restore(run.rng.choice(backups[-3:]), **_how(run))


async def import_export(run: Run) -> None:
    if exports := run.cluster.recovery.exports:
        run.cluster.count("import")
        await run.cluster.recovery.import_export(run.rng.choice(exports[-2:]), **_how(run))


async def roll_back(run: Run) -> None:
    run.cluster.count("rollback")
    await run.cluster.recovery.roll_back(run.rng.choice(run.cluster.recovery.snapshots[-2:]))


async def start_empty(run: Run) -> None:
    run.cluster.count("start without disks")
    await run.cluster.recovery.start_empty()
    await asyncio.sleep(3)
    with contextlib.suppress(DfsError):
        await run.cluster.put("/large", [MIB // 8] * run.rng.choice((1, 40, 40)), 2)
    if run.rng.random() < 0.7:
        run.happen("stop_backup_servers")
        run.happen("delete_strays_later")
