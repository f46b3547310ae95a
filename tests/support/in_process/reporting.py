"""Fake chunk servers that also keep damaged replicas and history marks, for the `Scene` harness."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from dfs.ids import ChunkHandle
from dfs.net import messages as m
from dfs.net.parts import CopyFailure, CopyReplica, DiskReport, ReplicaReport
from tests.support.in_process.healing import QUICK, Scene
from tests.support.in_process.masters import FakeChunkServer, MasterTrio


class ReportingServer(FakeChunkServer):
    """A fake chunk server. With `can_copy` false, every copy order fails; `ordered` records them all."""

    def __init__(self, trio: MasterTrio, number: int) -> None:
        super().__init__(trio, number)
        self.mark: m.HistoryMark | None = None
        self.damaged: set[ChunkHandle] = set()
        self.can_copy = True
        self.ordered: list[CopyReplica] = []
        self._failures: tuple[CopyFailure, ...] = ()
        self._deleted: list[ChunkHandle] = []

    def damage(self, handle: ChunkHandle) -> None:
        del self.replicas[handle]
        self._removed.append(handle)
        self.damaged.add(handle)

    async def beat(self, added: Collection[ReplicaReport] = (), removed: Collection[ChunkHandle] = ()) -> Any:
        disk = DiskReport("/data", 2 * self.free, self.free, len(self.replicas), "ok")
        heartbeat = m.Heartbeat(
            *(self.server_id, self.incarnation, 2 * self.free, self.free, len(self.replicas), 0, (disk,)),
            added=tuple(added),
            removed=tuple(removed),
            damaged=tuple(self.damaged),
            damaged_removed=tuple(self._deleted),
            mark=self.mark,
            copy_failures=self._failures,
        )
        reply = await self.trio.expect(m.HeartbeatReply, heartbeat)
        self.mark = reply.mark or self.mark
        self._deleted = [order.handle for order in reply.damaged_orders]
        self.damaged -= set(self._deleted)
        self.ordered += reply.copies
        failed = () if self.can_copy else reply.copies
        self._failures = tuple(CopyFailure(order.handle, "chunk_corrupt", "") for order in failed)
        return reply if self.can_copy else m.HeartbeatReply(reply.must_register, reply.must_report, reply.orders)


class ReportingScene(Scene):
    """A `Scene` at the newest feature level, with `ReportingServer`s and garbage collection."""

    servers: dict[str, ReportingServer]

    @classmethod
    async def start(cls, count: int, **settings: Any) -> ReportingScene:
        trio = await MasterTrio(**{**QUICK, **settings}).start()
        await trio.leader.upgrade.raise_level("a test")
        scene = cls(trio, [ReportingServer(trio, number) for number in range(1, count + 1)])
        for server in scene.servers.values():
            await server.join()
        await scene.pass_time(3)
        return scene

    async def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            await super().pass_time(1)
            await self.trio.leader.runner.tasks["garbage"].run_once()

    async def cluster(self) -> m.GetClusterStatusReply:
        return await self.trio.expect(m.GetClusterStatusReply, m.GetClusterStatus())
