"""Appenders and other writers share a quota: neither exceeds it, and neither is refused while there is room."""

import asyncio
import contextlib

import pytest

from dfs.errors import ChunkNotFound, DfsError, NotEnoughServers, QuotaExceeded
from dfs.master.files.tails import TailCoordinator
from dfs.net import messages as m
from dfs.paths import is_below
from tests.support.sim.cluster.cluster import SimCluster
from tests.support.sim.cluster.scenarios import simulated, wait_until
from tests.support.sim.source_mutations import Mutations

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Quotas are exact")]

MUTATIONS = Mutations()
detects = MUTATIONS.detects

ROOM = 1_000_000  # bytes that fit in /q with three replicas


async def set_quota(cluster, path="/q", room=ROOM):
    await cluster.change(m.MakeDirectory, path)
    await cluster.change(m.SetQuota, path, -1, 3 * room)


def used(cluster, directory="/q"):
    """Return the bytes of the files in a directory, including the records that only the chunk servers know."""
    tails = cluster.parts.tails.below(directory)
    lengths = [cluster.server_of(tail.servers[0]).disk.tails[tail.handle].length for tail in tails]
    return cluster.parts.find(directory).size + sum(lengths)


async def append(cluster, path, size):
    """Append a record as a client does, which opens another tail if its own is full or sealed."""
    for _ in range(20):
        with contextlib.suppress(ChunkNotFound):
            return await cluster.clients.append(path, size)
    raise AssertionError(f"the appender of {path} starves")


@contextlib.asynccontextmanager
async def busy_logs(cluster, count):
    """Append to some logs at a high rate, and raise any error of their appenders. Yield the tail of each record."""
    records = []

    async def keep_appending(path):
        while True:
            records.append(await append(cluster, path, 1))
            await asyncio.sleep(0.002 + cluster.rng.random() / 100)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(keep_appending(f"/q/busy{number}")) for number in range(count)]
        await wait_until(cluster, lambda: len(set(records)) >= count)
        yield records
        for task in tasks:
            task.cancel()


@pytest.mark.parametrize("seed", range(8))
def test_concurrent_writers_are_refused_only_by_a_full_quota_and_fill_it_exactly(seed):
    rooms = {"/q": ROOM, "/q/inner": ROOM // 3}

    async def write(cluster, path, is_log):
        """Write until three writes are refused. Nothing is deleted, so a refused write cannot fit afterwards."""
        refusal_count = number = 0
        while refusal_count < 3:
            size, number = cluster.rng.choice((1, 500, 5_000, 30_000, 150_000)), number + 1
            try:
                await (cluster.clients.append(path, size) if is_log else cluster.put(f"{path}.{number}", [size]))
            except QuotaExceeded:
                assert any(used(cluster, it) + size > room for it, room in rooms.items() if is_below(path, it))
                refusal_count += 1
            except DfsError:
                pass  # a tail was closed, or the leader has changed
            assert all(used(cluster, it) <= room for it, room in rooms.items())
            if cluster.rng.random() < 0.02:
                cluster.elect()
            await asyncio.sleep(cluster.rng.random() / 20)

    async def scenario(cluster):
        for path, room in rooms.items():
            await set_quota(cluster, path, room)
        await asyncio.gather(*(write(cluster, f"{it}/{n}", is_log=n > 0) for it in rooms for n in range(4)))
        await cluster.step(5)
        while left := ROOM - used(cluster):
            await append(cluster, "/q/last", min(left, 100_000))
        with pytest.raises(QuotaExceeded):
            await append(cluster, "/q/last", 1)

    SimCluster("abc", seed).run(scenario)


@detects(TailCoordinator.propose_sealed, "[*paths, *limits]", "paths")
@simulated("abc")
async def test_a_write_that_needs_almost_all_room_is_not_starved_by_appenders(cluster):
    await set_quota(cluster)
    async with busy_logs(cluster, 8):
        await cluster.put("/q/large", [ROOM - 10_000])
    assert cluster.commands["CommitFile"] <= 6


@detects(TailCoordinator._allowed_size, "max(wanted, share)", "left")
@simulated("abc")
async def test_small_writes_beside_many_logs_seal_no_tail(cluster):
    await set_quota(cluster)
    for number in range(30):
        await append(cluster, f"/q/log{number}", 100)
    for number in range(20):
        await cluster.put(f"/q/file{number}", [5_000])
    assert (len(cluster.parts.tails), cluster.commands["CommitTail"]) == (30, 0)


@detects(TailCoordinator._release_quota, "-it.reserved", "it.reserved")
@simulated("abc")
async def test_a_write_seals_only_the_largest_tails_and_none_if_it_cannot_fit(cluster):
    await set_quota(cluster)
    await set_quota(cluster, "/q/inner", ROOM // 2)
    for number in range(5):
        await append(cluster, f"/q/log{number}", 100)
    with pytest.raises(QuotaExceeded):
        await cluster.put("/q/inner/file", [ROOM - 1000])
    assert len(cluster.parts.tails) == 5
    tails = cluster.parts.tails
    await cluster.put("/q/file", [ROOM - (tails.reserved("/q") - tails.reserved("/q/log0")) // 3 - 100])
    assert [tail.path for tail in cluster.parts.tails.all()] == [f"/q/log{number}" for number in range(1, 5)]


@detects(TailCoordinator.propose_sealed, "if not limits:", "if False:")
@simulated("abcdef")
async def test_an_unreachable_tail_delays_only_the_writes_that_need_its_room(cluster):
    await set_quota(cluster)
    handle = await append(cluster, "/q/log", 100)
    chain = [cluster.server_of(it) for it in cluster.parts.tails.of_handle(handle).servers]
    for server in chain:
        server.hangs_until_s = server.cut_s = cluster.now + 100
    await cluster.step(10)

    async def put_in_vain(delay_s):
        await asyncio.sleep(delay_s)
        for _ in range(8):
            with pytest.raises(NotEnoughServers, match=r"quota is reserved.*'/q/log'"):
                await cluster.put("/q/large", [ROOM - 50_000])

    async with busy_logs(cluster, 2) as records:
        await cluster.put("/q/medium", [ROOM * 8 // 10])
        await cluster.change(m.Delete, "/q/medium")
        with pytest.raises(QuotaExceeded):
            await cluster.put("/q/huge", [ROOM + 1])
        waiting = asyncio.gather(put_in_vain(0), put_in_vain(0.7), put_in_vain(1.4))
        for number in range(10):
            await cluster.step()
            async with asyncio.timeout(0.5):  # of virtual time, and shorter than an attempt to seal
                await append(cluster, f"/q/new{number}", 1)
        await waiting
    assert records
    await cluster.settle(lambda: cluster.parts.tails.of_handle(handle))
    await cluster.put("/q/large", [ROOM - 50_000])


@simulated("abcdef")
async def test_an_appender_is_not_told_that_the_room_of_an_unreachable_tail_is_used(cluster):
    await set_quota(cluster, room=1000)
    handle = await append(cluster, "/q/log", 1)
    for server_id in cluster.parts.tails.of_handle(handle).servers:
        cluster.server_of(server_id).stop()
    await cluster.step(10)
    with pytest.raises(NotEnoughServers, match="quota is reserved"):
        await append(cluster, "/q/other", 999)
    with pytest.raises(QuotaExceeded):
        await append(cluster, "/q/other", 1001)


@simulated("abc")
async def test_a_lost_tail_is_saved_in_reserved_room(cluster):
    await cluster.put("/file", [1000])
    await cluster.step(0.1)
    backup = (await cluster.ask(m.TakeBackup())).status.newest
    handle = await append(cluster, "/lost", 1000)
    await cluster.recovery.restore(backup)
    await cluster.step(8)
    await cluster.change(m.SetQuota, "/", -1, 3 * 2001)
    await append(cluster, "/log", 1)
    await cluster.recovery.delete_strays(cluster.servers[:1], is_forced=False)
    assert getattr(cluster.chunks.view(handle), "length", None) == 1000


@pytest.mark.full
@pytest.mark.parametrize("mutation", MUTATIONS, ids=str)
def test_the_scenarios_detect_the_fault(mutation):
    with mutation.mutation.installed(), pytest.raises((AssertionError, DfsError, ExceptionGroup)):
        mutation.test()
