"""Every tail that is due gets sealed, however many other tails are unreachable."""

import asyncio
from typing import cast
from unittest.mock import AsyncMock

from dfs.errors import NotEnoughServers
from dfs.master.files.sealing.calls import SEALS_PER_RUN
from dfs.master.files.tails import TailCoordinator, TailTask
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.state.tree.tails import TailRecord
from dfs.rules.ids import ChunkHandle, ServerId

LOST = 2 * SEALS_PER_RUN + 5
SERVERS = (ServerId(b"s" * 16),)


class Coordinator:
    """A fake coordinator with tails due for sealing. The first `LOST` of them are on unreachable servers."""

    def __init__(self) -> None:
        self.tails = [TailRecord(f"/{n}", ChunkHandle(b"%016d" % n), SERVERS, 0, 0) for n in range(LOST + 1)]
        self.asked: list[str] = []
        self.missed_seals = AsyncMock()

    def due(self) -> list[tuple[TailRecord, str]]:
        return [(tail, "idle") for tail in self.tails]

    async def seal(self, path: str, _handle: ChunkHandle) -> None:
        self.asked.append(path)
        if int(path[1:]) < LOST:
            raise NotEnoughServers("no server replies")
        self.tails = [tail for tail in self.tails if tail.path != path]


def test_tails_that_cannot_be_reached_do_not_keep_the_others_waiting() -> None:
    coordinator = Coordinator()
    task = TailTask(cast(TailCoordinator, coordinator), MasterState(), cast(Leadership, None))

    async def ticks(count: int) -> None:
        for _ in range(count):
            await task.run_once()

    asyncio.run(ticks(3))
    assert len(coordinator.tails) == LOST, "sealed within three runs"
    assert len(coordinator.asked) <= 3 * SEALS_PER_RUN
    asyncio.run(ticks(3))
    assert all(coordinator.asked.count(f"/{number}") >= 2 for number in range(LOST)), (
        "the unreachable tails keep being retried"
    )
