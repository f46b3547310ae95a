"""Replicas that do not fit on the other disks of their server move to other servers without losing redundancy."""

import pytest

from tests.support.in_process.healing import Scene, run


@pytest.mark.parametrize(
    ("count", "racks", "replication", "left"),
    [(3, "", 1, 0), (3, "", 2, 0), (3, "", 3, 12), (4, "abbc", 3, 0)],
    ids=["one replica", "two replicas", "no server lacks the chunks", "a crowded rack keeps its replicas"],
)
def test_replicas_leave_a_draining_disk_only_after_they_were_copied(
    count: int, racks: str, replication: int, left: int
) -> None:
    async def test() -> None:
        scene = await Scene.begin(3, racks=racks)
        handles = await scene.store("/a", 12, replication)
        source = max(scene.servers.values(), key=lambda server: len(server.replicas))
        held = len(source.replicas)
        source.disk_state = "draining"
        if count > 3:
            await scene.join(4, rack=racks[3])
        for _ in range(20):
            source.evicting = tuple(source.replicas)
            await scene.pass_time(1)
            for handle in handles:
                assert sum(handle in scene.servers[name].replicas for name in scene.holders(handle)) >= replication
        assert (len(source.replicas), scene.fetched()) == (left, held - left)
        assert {len(scene.holders(handle)) for handle in handles} == {replication}

    run(test())
