"""The faults of chunk servers in a generated history."""

import asyncio
import contextlib
from collections.abc import Iterator

from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.disk import BLOCKS, WHOLE, Copy
from tests.support.sim.cluster.events.run import (
    DURATION_S,
    LOGS,
    SERVERS_MAX,
    Events,
    Run,
)
from tests.support.sim.cluster.protection import members_of, used_chunks
from tests.support.sim.cluster.servers import CAPACITY, SimServer

EVENTS = Events()
event = EVENTS.event


@event(4)
async def stop(run: Run) -> None:
    server, shared = run.server(), run.rng.choices(("server_id", "computer", "rack"), (6, 2, 2))[0]
    servers = [it for it in run.cluster.servers if getattr(it, shared) == getattr(server, shared)]
    for server in servers:
        server.stop()
    await run.start_later(servers, 1, 3, 8, 20)


@event(1)
async def slow_start(run: Run) -> None:
    server = run.server()
    server.stop()
    await server.start_slowly(run.rng.choice((5, 15, 25)), advances=run.rng.random() < 0.8)


@event(2)
async def stop_two(run: Run) -> None:
    await asyncio.gather(stop(run), stop(run))


@event(1)
async def stop_backup_servers(run: Run) -> None:
    """Stop every server that has a backup, and replace the leader that knows of them."""
    servers = [it for it in run.cluster.servers if it.disk.backups]
    for server in servers:
        server.stop()
    await asyncio.gather(run.happen("kill_leader"), run.start_later(servers, 8, 20))


@event(2)
async def cut_off(run: Run) -> None:
    run.server().cut_s = min(DURATION_S, run.cluster.now + run.rng.uniform(1, 12))


@event(1)
async def fill(run: Run) -> None:
    servers = [run.server()] if run.rng.random() < 0.7 else list(run.cluster.servers)
    run.cluster.recovery.was_space_short = True
    for server in servers:
        server.capacity = server.used + MIB // 2
    run.spawn(_write_at_the_cost_of_the_trash(run))
    await run.wait(10, 30)
    for server in servers:
        server.capacity = CAPACITY


async def _write_at_the_cost_of_the_trash(run: Run) -> None:
    clients = run.cluster.clients
    key_id = await clients.create_key("app", "/")
    for _ in range(3):
        with contextlib.suppress(DfsError):
            path = run.path()
            await (clients.delete_as(key_id, path) if run.rng.random() < 0.5 else clients.delete_for("app", path))
    await clients.wait_for_room(key_id, 15)


@event(2)
async def slow(run: Run) -> None:
    server = run.server()
    server.disk_s, server.delay_s = run.rng.choice((0.001, 0.3, 1.5)), run.rng.choice((0, 0.2, 0.7))
    await run.wait(10, 30)
    server.disk_s, server.delay_s = 0.001, 0


@event(2)
async def hang(run: Run) -> None:
    run.server().hangs_until_s = min(DURATION_S, run.cluster.now + run.rng.choice((3, 10, 25)))


def _may_lose(run: Run, losses: dict[SimServer, list[ChunkHandle]], *, keeps_tails: bool = True) -> bool:
    """Return whether every chunk of a file could still be recovered from some copy, even an unregistered one."""
    cluster = run.cluster

    def copies(handle: ChunkHandle) -> Iterator[Copy]:
        for server in cluster.servers:
            is_lost = handle in losses.get(server, ())
            yield from (it for it in server.disk.copies(handle) if not is_lost or (it.is_tail and keeps_tails))

    related = {it for handles in losses.values() for handle in handles for it in members_of(cluster.chunks, handle)}
    needed = (it for it in related if it in cluster.chunks or cluster.parts.tails.of_handle(it))
    return run.may_destroy_data or all(cluster.oracle.blocks(cluster.parts, it, copies) == WHOLE for it in needed)


def _replace_disk(run: Run, server: SimServer) -> None:
    server.destroy()
    run.cluster.add_server(server.home_rack, server.number, server.place)


@event(1)
async def wipe(run: Run) -> None:
    server = run.server()
    if len(run.cluster.servers) < 2 * SERVERS_MAX and _may_lose(
        run, {server: server.disk.handles()}, keeps_tails=False
    ):
        _replace_disk(run, server)


def _lose_half(run: Run, server: SimServer) -> None:
    for handle in list(server.replicas):
        if run.rng.random() < 0.5 and _may_lose(run, {server: [handle]}):
            server.lose(handle)


@event(2)
async def lose(run: Run) -> None:
    _lose_half(run, run.server())


@event(2)
async def restart_without_disk(run: Run) -> None:
    """Only the server's full report reveals what it has lost."""
    server = run.server()
    server.stop()
    _lose_half(run, server)
    server.start()


@event(3)
async def corrupt(run: Run) -> None:
    """Corrupt one block in some or all replicas of a chunk. No server notices before it reads its replica."""
    cluster = run.cluster
    for handle in run.some(used_chunks(cluster.chunks)):
        holders, blocks = cluster.holders(handle), run.rng.sample(BLOCKS, len(BLOCKS))
        for number, server in enumerate(run.rng.sample(holders, run.rng.randint(0, len(holders)))):
            if len(holders) > 1 or _may_lose(run, {server: [handle]}):
                server.corrupt(handle, blocks[number % len(blocks)])


@event(2)
async def scrub(run: Run) -> None:
    for server in run.cluster.responsive():
        for handle in list(server.replicas) if run.rng.random() < 0.5 else ():
            server.verify(handle)


@event(3)
async def lose_listed(run: Run) -> None:
    """Destroy all registered replicas of a chunk at once, preferably while it has a copy that is not registered."""
    cluster = run.cluster

    def has_other_copy(handle: ChunkHandle) -> bool:
        listed = cluster.chunks.view(handle).servers
        return any(it.disk.copies(handle) for it in cluster.servers if it.server_id not in listed)

    used = used_chunks(cluster.chunks)
    for handle in run.some(list(filter(has_other_copy, used)) or used):
        _destroy_listed(run, handle)


def _destroy_listed(run: Run, handle: ChunkHandle) -> None:
    listed = [it for it in run.cluster.holders(handle) if it.server_id in run.cluster.chunks.view(handle).servers]
    if _may_lose(run, {server: [handle] for server in listed}):
        run.cluster.count("all registered replicas lost", handle)
        is_silent = run.rng.random() < 0.5
        for server in listed:
            server.corrupt(handle, WHOLE) if is_silent else server.lose(handle)
            if not is_silent and run.rng.random() < 0.5:
                server.stop()
                run.spawn(run.start_later([server], 5, 10))


@event(2)
async def missed_seal(run: Run) -> None:
    """Seal a tail while one of its servers is down. The sealed replicas may fail before it returns."""
    cluster, path = run.cluster, run.rng.choice(LOGS)
    if (handle := await cluster.clients.append(path, 100)) is None:
        return
    server = run.rng.choice([it for it in cluster.servers if handle in it.disk.tails] or cluster.servers)
    server.stop()
    with contextlib.suppress(DfsError):
        await cluster.ask(m.EndTail(path))
    await run.wait(0.5, 3, 12)
    if handle in cluster.chunks and run.rng.random() < 0.7:
        _destroy_listed(run, handle)
    await run.start_later([server], 0.1)


@event(2)
async def break_group(run: Run) -> None:
    """Lose as many members of a group as it has parity, and one block of another."""
    cluster = run.cluster
    for group in run.some(list(cluster.chunks.groups)) if run.may_destroy_data else ():
        damaged, *lost = run.rng.sample(group.members, len(group.parity) + 1)
        for handle in lost:
            for server in cluster.holders(handle):
                server.lose(handle)
        block = run.rng.choice(BLOCKS)
        for server in cluster.holders(damaged):
            server.corrupt(damaged, block)


@event(1)
async def change_rack(run: Run) -> None:
    """Give a server another rack label, or none, for a while, so that the racks may not be able to hold a group."""
    server, rack = run.server(), run.rng.choice(run.racks + "-")
    if server.rack == server.home_rack:
        for new_rack, wait_s in ((rack, 25), (server.home_rack, 0)):
            server.rack = new_rack
            if server.is_up:
                server.stop()
                server.start()
            await run.wait(wait_s)
