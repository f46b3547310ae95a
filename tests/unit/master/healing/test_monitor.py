"""Chunk map scans that stop early and resume later still find the most urgent chunks."""

import asyncio

import pytest

from dfs.master.healing import monitor
from dfs.master.healing.survey import Work
from dfs.master.state.commands import ChangeReplicas, ReplicaChange
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.master_workloads import CRC, SIZE, Filled

KEPT = 10


@pytest.fixture(autouse=True)
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "BUCKET_MAX", KEPT)
    monkeypatch.setattr(monitor, "LOW_WATER", KEPT)


async def after_a_loss(endangered: int) -> tuple[Filled, list[ChunkHandle]]:
    """Return a cluster that lost c1, and the last chunks in the map, which have only one replica left."""
    filled = await Filled.fill(300)
    lost, rest = filled.servers[0], filled.servers[1:]
    handles = sorted(lost.replicas)[-endangered:]
    state, now_ms = filled.trio.leader.state, filled.trio.clock.wall_ms()
    for handle in handles:
        other = next(server for server in rest if handle in server.replicas)
        del other.replicas[handle]
        state.apply(now_ms, ChangeReplicas(other.server_id, (ReplicaChange(handle, False),)))
    for _ in range(15):
        filled.trio.clock.advance(1)
        for server in rest:
            await server.beat()
    return filled, handles


def test_urgent_chunk_at_the_end_of_the_map_is_found_with_a_full_backlog() -> None:
    async def scenario() -> None:
        filled, (endangered,) = await after_a_loss(1)
        replication_monitor = filled.trio.leader.monitor
        await replication_monitor.refresh()
        first, *others = replication_monitor.waiting(Work.COPY)
        assert first.rank[0] == 1
        assert replication_monitor.take(first, KEPT) == [endangered]
        assert [len(replication_monitor.take(bucket, 2 * KEPT)) for bucket in others] == [KEPT]

    asyncio.run(scenario())


def test_backlog_is_kept_when_a_scan_resumes() -> None:
    """Backlog chunks have waited longest, so they stay first unless they no longer need work."""

    async def scenario() -> None:
        filled, _ = await after_a_loss(1)
        replication_monitor = filled.trio.leader.monitor
        await replication_monitor.refresh()
        bucket = replication_monitor.waiting(Work.COPY)[-1]
        known = replication_monitor.take(bucket, KEPT)[: KEPT // 2][::-1]  # not in the order of the map
        replication_monitor.requeue(bucket, known)
        healed = known[0]
        state, healthy = filled.trio.leader.state, filled.servers[1:]
        server = next(server for server in healthy if healed not in server.replicas)
        now_ms = filled.trio.clock.wall_ms()
        state.apply(now_ms, ChangeReplicas(server.server_id, (ReplicaChange(healed, True, SIZE, CRC),)))
        filled.trio.clock.advance(1)
        for server in healthy:
            await server.beat()
        await replication_monitor.refresh()
        again = replication_monitor.take(bucket, KEPT)
        assert len(again) == KEPT
        assert again[: len(known) - 1] == known[1:]
        assert healed not in again

    asyncio.run(scenario())
