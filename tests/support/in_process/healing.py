"""A test harness in which a leader heals fake chunk servers under a fake clock."""

import asyncio
from collections.abc import Collection, Coroutine
from typing import Any

from dfs.master.healing.server_tasks import LivenessTask
from dfs.net.messages import (
    GetClusterStatus,
    GetClusterStatusReply,
)
from dfs.net.parts import HealingStatus, ServerStatus
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.masters import HEALING_TASKS, MIB, FakeChunkServer, MasterTrio, tasks_of

QUICK: dict[str, Any] = {"dead_after_s": 3.0, "repair_after_s": 10.0, "garbage_grace_s": 5.0, "balance": False}


def run(test: Coroutine[Any, Any, None]) -> None:
    asyncio.run(test)


class Scene:
    """Three masters and fake chunk servers. `pass_time` runs the tasks and heartbeats, except of servers in `away`."""

    def __init__(self, trio: MasterTrio, servers: list[FakeChunkServer]) -> None:
        self.trio = trio
        self.servers = {server.name: server for server in servers}
        self.away: set[str] = set()
        self.interval_s = 1  # interval between heartbeats and between task runs

    @classmethod
    async def begin(cls, servers: int, *, racks: str = "", **settings: Any) -> Scene:
        trio = await MasterTrio(**{**QUICK, **settings}).start()
        scene = cls(trio, [])
        for number in range(1, servers + 1):
            await scene.join(number, rack=racks[number - 1 : number])
        await scene.pass_time(3)  # so that their first reports are compared
        return scene

    async def join(self, number: int, *, rack: str = "", free: int = 1000 * MIB) -> FakeChunkServer:
        server = FakeChunkServer(self.trio, number, rack=rack, free=free)
        await server.join()
        self.servers[server.name] = server
        return server

    async def store(self, path: str, count: int = 1, replication: int = 0) -> list[ChunkHandle]:
        handles = await self.trio.store(path, count * MIB, replication=replication)
        for handle in handles:
            chunk = self.trio.leader.state.parts.chunks.view(handle)
            assert chunk is not None
            for server in self.servers.values():
                if server.server_id in chunk.servers:
                    server.put(handle, chunk.length, chunk.crc)
        return handles

    async def pass_time(self, seconds: int) -> None:
        leader = self.trio.leader
        # The leader's own liveness task would take time that the test has skipped for a pause of the master.
        liveness = LivenessTask(leader.config, leader.state, leader.view, leader.clock)
        background_tasks = [liveness, *tasks_of(leader, "suspicion", "reports", "writers", *HEALING_TASKS)]
        for _ in range(0, seconds, self.interval_s):
            self.trio.clock.advance(self.interval_s)
            for name, server in self.servers.items():
                if name not in self.away:
                    await server.work()
            for task in background_tasks:
                await task.run_once()
            leader.healing.copies.check_invariants()
        self.trio.check_invariants()

    def holders(self, handle: ChunkHandle) -> set[str]:
        chunk = self.trio.leader.state.parts.chunks.view(handle)
        assert chunk is not None
        names = {server.server_id: name for name, server in self.servers.items()}
        return {names.get(server, "?") for server in chunk.servers}

    def alive_holders(self, handle: ChunkHandle) -> set[str]:
        return self.holders(handle) - self.away

    def fetched(self, names: Collection[str] = ()) -> int:
        return sum(len(server.fetched) for name, server in self.servers.items() if not names or name in names)

    async def status(self) -> tuple[HealingStatus, dict[str, ServerStatus]]:
        reply = await self.trio.expect(GetClusterStatusReply, GetClusterStatus())
        return reply.healing, {server.info.name: server for server in reply.servers}
