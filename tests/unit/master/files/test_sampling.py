"""Tests that placement in a large cluster keeps the rack and space rules, and examines a bounded number of servers."""

import random
from collections import Counter
from collections.abc import Callable

import pytest

from dfs.errors import NotEnoughServers
from dfs.master.files import sampling
from dfs.master.healing.placement import DomainIndex
from dfs.net import messages as m
from dfs.rules.ids import ServerId
from tests.support.in_process.healing import Scene, run
from tests.support.in_process.masters import MIB, FakeChunkServer, MasterTrio

COUNT = 200


async def cluster(rack_of: Callable[[int], str], free_of: Callable[[int], int] = lambda _: 10**6 * MIB) -> Scene:
    trio = await MasterTrio(("m1",), balance=False).start()
    servers = [FakeChunkServer(trio, n, rack=rack_of(n), free=free_of(n)) for n in range(1, COUNT + 1)]
    for server in servers:
        await server.join()
    return Scene(trio, servers)


async def chains(scene: Scene, count: int, exclude: tuple[ServerId, ...] = ()) -> list[list[FakeChunkServer]]:
    found = []
    for _ in range(count):
        reply = await scene.trio.expect(m.AllocateReply, m.Allocate(1, 3, exclude))
        found.append([scene.servers[reply.servers[index].name] for index in reply.chunks[0].chain])
    return found


@pytest.mark.parametrize(
    ("rack_of", "racks"),
    [(lambda _: "a", 1), (lambda n: "ab"[n == 1], 2), (lambda n: str(min(n, 3)), 3), (lambda n: str(n % 20), 3)],
    ids=["one rack", "one server in a second rack", "two lone servers", "twenty racks"],
)
def test_chains_span_as_many_racks_as_possible_at_a_bounded_cost(
    monkeypatch: pytest.MonkeyPatch, rack_of: Callable[[int], str], racks: int
) -> None:
    async def test() -> None:
        scene = await cluster(rack_of)
        await chains(scene, 1)
        examined, check = [], sampling.why_ineligible
        for module in ("dfs.master.files.sampling", "dfs.master.files.chunk_locator"):
            monkeypatch.setattr(f"{module}.why_ineligible", lambda *args: examined.append(args) or check(*args))
        for chain in await chains(scene, 50):
            assert (len(set(chain)), len({server.rack for server in chain})) == (3, racks)
        assert 50 < len(examined) <= 50 * 25

    run(test())


def test_full_and_excluded_servers_get_nothing_and_emptier_ones_get_more() -> None:
    async def test() -> None:
        scene = await cluster(lambda n: str(n % 7), lambda n: (MIB // 2, 10**5 * MIB, 10**6 * MIB)[n % 3])
        excluded = scene.servers["c2"]
        used = [server for chain in await chains(scene, 100, (excluded.server_id,)) for server in chain]
        assert excluded not in used
        counts = Counter(server.free // MIB for server in used)
        assert counts[0] == 0
        assert counts[10**6] > 2 * counts[10**5] > 0
        for server in scene.servers.values():
            server.free = 0
            await server.beat()
        with pytest.raises(NotEnoughServers):  # although the index is stale
            await chains(scene, 1)

    run(test())


def test_repair_finds_the_only_other_racks() -> None:
    async def test() -> None:
        scene = await cluster(lambda n: str(min(n, 3)))
        handles = await scene.store("/f", 10, replication=1)
        await scene.trio.ask(m.SetReplication(scene.trio.call(), "/f", 3, False))
        await scene.pass_time(8)
        for handle in handles:
            assert {scene.servers[name].rack for name in scene.holders(handle)} == {"1", "2", "3"}

    run(test())


def test_samples_are_uniform() -> None:
    index = DomainIndex((ServerId(bytes([n])), str(n)) for n in range(50))
    rand = random.Random(1).random
    counts = Counter(server for _ in range(1000) for server in index.sample(3, rand))
    assert len(counts) == 50
    assert max(counts.values()) < 1.4 * min(counts.values())
