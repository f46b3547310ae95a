"""What administrators do in a generated history."""

import asyncio
import contextlib
from functools import partial

from dfs.errors import Conflict, DfsError
from dfs.net import messages as m
from dfs.rules.ids import id_text
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.events.run import (
    DIRECTORIES,
    SERVERS_MAX,
    Events,
    Run,
)
from tests.support.sim.cluster.protection import used_chunks

EVENTS = Events()
event = EVENTS.event


@event(2)
async def policy(run: Run) -> None:
    path = run.rng.choice(DIRECTORIES[:2])
    if run.rng.random() < 0.25:
        await run.cluster.change(m.UnsetErasure, path)
    else:
        await run.cluster.change(m.SetErasure, path, run.rng.choice(run.codes), 0)


@event(2)
async def drain(run: Run) -> None:
    cluster, server, is_cancel = run.cluster, run.server(), run.rng.random() < 0.3
    reply = await cluster.ask(m.DecommissionServer(id_text(server.server_id), is_cancel=is_cancel))
    while reply.mode == "draining" and not run.has_ended:
        await asyncio.sleep(2)
        reply = await cluster.ask(m.DecommissionServer(id_text(server.server_id), is_plan=True))
    if reply.mode == "drained":
        cluster.count("server drained", server)
        cluster.oracle.check_drained(server)


@event(1)
async def evict(run: Run) -> None:
    server = run.server()
    server.evicting = tuple(server.replicas)[::2]


@event(1)
async def balance(run: Run) -> None:
    await run.cluster.ask(m.BalanceServers("start", 0.03))


@event(1)
async def maintenance(run: Run) -> None:
    await run.cluster.ask(m.SetMaintenance(run.server().name, run.rng.choice((5.0, 20.0))))


@event(2)
async def remove(run: Run) -> None:
    if stopped := [it for it in run.cluster.servers if not it.is_up]:
        await run.cluster.ask(m.RemoveServer(id_text(run.rng.choice(stopped).server_id)))


@event(2)
async def give_up_servers(run: Run) -> None:
    """Remove all servers of a chunk or a tail by force, and delete its file. The servers return later."""
    cluster = run.cluster
    tails = [tail.handle for tail in cluster.parts.tails.all()]
    for handle in run.some(tails if tails and run.rng.random() < 0.5 else used_chunks(cluster.chunks)):
        servers = [it for it in cluster.servers if it.disk.copies(handle)]
        for server in servers:
            server.stop()
        await asyncio.sleep(cluster.config.dead_after_s + 1)
        for request in [m.RemoveServer(id_text(it.server_id), is_forced=True) for it in servers] * 2:
            with contextlib.suppress(DfsError):
                await cluster.ask(request)
        for directory in DIRECTORIES if run.rng.random() < 0.5 else ():
            with contextlib.suppress(DfsError):
                await cluster.change(m.Delete, directory, recursive=True, skip_trash=True)
        await run.start_later(servers, 1, 5)


@event(1)
async def add(run: Run) -> None:
    """Add a machine, or where machines are shared, a server whose label was forgotten."""
    cluster = run.cluster
    if len(cluster.servers) < SERVERS_MAX:
        rack, place = ("-", run.rng.choice(cluster.machines)) if cluster.machines else (run.rng.choice(run.racks), "")
        cluster.add_server(rack, place=place)


@event(4)
async def backup(run: Run) -> None:
    await run.cluster.ask(m.TakeBackup())


@event(2)
async def export(run: Run) -> None:
    await run.cluster.recovery.export()


@event(1)
async def accept(run: Run) -> None:
    await run.cluster.ask(m.AcceptRollback())


@event(2)
async def delete_strays(run: Run) -> None:
    servers = run.rng.sample(run.cluster.servers, len(run.cluster.servers))
    try:
        await run.cluster.recovery.delete_strays(servers, is_forced=False, confirm=partial(_confirm, run))
    except Conflict:
        if run.rng.random() < 0.5:
            await run.cluster.recovery.delete_strays(servers, is_forced=True)


async def _confirm(run: Run) -> None:
    """Between the count of the strays and their deletion, a server may restart without a file's only replica."""
    if run.rng.random() < 0.5 and not run.has_ended:
        (handle,) = await run.cluster.put("/hot/single", [MIB], 1)
        run.happen("slow_masters")
        await run.wait(2)
        for server in run.cluster.holders(handle):
            server.stop()
            server.lose(handle)
            server.start()
        await run.wait(1)


@event(0)
async def delete_strays_later(run: Run) -> None:
    await run.wait(5)
    await delete_strays(run)
