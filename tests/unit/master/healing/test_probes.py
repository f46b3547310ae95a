"""The leader finds chunk servers that send heartbeats but cannot be reached, and uses them last."""

import asyncio
from collections import Counter
from collections.abc import Collection
from dataclasses import replace

import pytest

from dfs.master.healing.probes import PROBES_MAX, ProbeTask
from dfs.master.healing.server_set import ServerSet
from dfs.master.healing.survey import assess, choose_surplus_replica
from dfs.master.servers.view import PROBE_FAILURES_MIN, PROBE_INTERVAL_S
from dfs.net import messages as m
from dfs.net.probes import CONNECTION, LARGE_PACKETS
from tests.support.in_process.masters import FakeChunkServer, MasterTrio


class World:
    """Masters and chunk servers whose probes fail as `failures` says, by server name."""

    def __init__(self, count: int = 4) -> None:
        self.trio = MasterTrio(replicas_min=0)
        self.servers = [FakeChunkServer(self.trio, number) for number in range(1, count + 1)]
        self.failures: dict[str, str] = {}
        self.probed: Counter[str] = Counter()

    async def start(self) -> World:
        await self.trio.start()
        for server in self.servers:
            await server.join()
        return self

    async def run(self, seconds: float = PROBE_INTERVAL_S + PROBE_FAILURES_MIN, silent: Collection[str] = ()) -> None:
        async def send(address: str) -> str:
            (name,) = [server.name for server in self.servers if server.address == address]
            self.probed[name] += 1
            return self.failures.get(name, "")

        task = ProbeTask(self.trio.leader.state, self.trio.leader.view, self.trio.clock, send)
        for _ in range(round(seconds)):
            self.trio.clock.advance(1)
            for server in self.servers:
                if server.name not in silent:
                    await server.beat()
            await task.run_once()

    def marked(self) -> dict[str, str]:
        return {
            it.info.name: it.probe_failure
            for it in self.trio.leader.cluster_status.current().servers
            if it.probe_failure
        }

    async def chains(self) -> set[frozenset[str]]:
        reply = await self.trio.expect(m.AllocateReply, m.Allocate(16, 3))
        return {frozenset(reply.servers[index].name for index in chunk.chain) for chunk in reply.chunks}


@pytest.mark.guarantee("Unreachable servers are reported and avoided")
def test_server_is_marked_after_consecutive_failures_and_cleared_by_one_success() -> None:
    async def test() -> None:
        world = await World().start()
        world.failures = {"c2": CONNECTION, "c3": LARGE_PACKETS}
        await world.run(PROBE_FAILURES_MIN - 1)
        assert world.marked() == {}
        await world.run(1)
        assert world.marked() == world.failures
        assert world.probed["c1"] == 1
        world.failures = {}
        await world.run(1)
        assert world.marked() == {}

    asyncio.run(test())


def test_isolated_failures_mark_no_server() -> None:
    async def test() -> None:
        world = await World().start()
        for _ in range(PROBE_FAILURES_MIN):
            world.failures = {"c1": CONNECTION}
            await world.run(PROBE_FAILURES_MIN - 1)
            assert world.marked() == {}
            world.failures = {}
            await world.run(PROBE_INTERVAL_S)

    asyncio.run(test())


def test_server_that_stalls_is_not_unreachable() -> None:
    async def test() -> None:
        world = await World().start()
        world.failures = {"c1": CONNECTION}
        await world.run(PROBE_FAILURES_MIN, silent={"c1"})
        assert world.probed["c1"] == PROBE_FAILURES_MIN
        assert world.marked() == {}

    asyncio.run(test())


@pytest.mark.guarantee("Unreachable servers are reported and avoided")
def test_new_chunks_avoid_unreachable_servers_while_enough_others_remain() -> None:
    async def test() -> None:
        world = await World().start()
        for unreachable, expected in (("c1", "c2 c3 c4"), ("c1 c2", "c3 c4")):
            world.failures = dict.fromkeys(unreachable.split(), CONNECTION)
            await world.run()
            assert await world.chains() == {frozenset(expected.split())}
        world.failures = {server.name: CONNECTION for server in world.servers}
        await world.run()
        assert len(world.marked()) == 4
        assert {len(chain) for chain in await world.chains()} == {3}, "clients may reach what the leader cannot"

    asyncio.run(test())


def test_large_cluster_is_probed_in_turns_and_avoids_unreachable_servers() -> None:
    async def test() -> None:
        world = await World(PROBES_MAX + 20).start()
        await world.run(1)
        assert len(world.probed) == PROBES_MAX
        await world.run(1)
        assert len(world.probed) == len(world.servers)
        world.failures = {f"c{number}": CONNECTION for number in range(1, 16)}
        await world.run(2 * PROBE_INTERVAL_S)
        assert world.marked() == world.failures
        assert all(chain.isdisjoint(world.failures) for chain in await world.chains())

    asyncio.run(test())


def test_replica_on_an_unreachable_server_is_read_last_and_removed_first() -> None:
    async def test() -> None:
        world = await World(3).start()
        await world.trio.store("/f", replication=3)
        world.failures = {"c2": LARGE_PACKETS}
        await world.run()
        for _ in world.servers:  # the order rotates
            reply = await world.trio.expect(m.LocateReply, m.Locate("/f"))
            assert reply.servers[reply.extents[0].replicas[-1]].name == "c2"
        server_set = world.trio.leader.monitor.server_set()
        assert [server.name for server in server_set if not server.is_responsive] == ["c2"], "repair prefers others"
        confirmed = ServerSet(replace(server, is_confirmed=True) for server in server_set)
        surplus = choose_surplus_replica(assess([it.server_id for it in world.servers], 1, confirmed), {}, None)
        assert surplus is not None
        assert surplus.name == "c2"

    asyncio.run(test())
