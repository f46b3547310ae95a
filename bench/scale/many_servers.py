"""Measure the leader's CPU time with many chunk servers: placement, heartbeats, reports and the loss of a rack.

One real master service runs on an in-memory log and a simulated clock. The chunk servers are simulated, and exchange
message objects with it directly, so the figures exclude the network, encoding and Raft. Only the time spent in the
master is counted, as CPU time, so other load on the machine hardly matters.
Usage: python -m bench scale many_servers [servers] [chunks per server]

Results for 1,000 servers in 50 racks, and 100,000 chunks with three replicas each:

    Allocating one chunk                                                       0.25 ms
    One heartbeat                                                              0.08 ms
    One run of all background tasks                                            0.29 s
    A new leader: all registrations and chunk reports, and their comparison    3.0 s
    The loss of a rack: 6,073 copies, complete after 14 simulated seconds      7.8 s
"""

import asyncio
import sys
import time
from collections.abc import Awaitable

from bench.harness.machine import noise_checked
from dfs.master.daemon import settle_memory
from dfs.master.state.queries.space import space_status
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.ids import ServerId
from dfs.runtime.log import configure
from tests.support.in_process.masters import GENERAL_TASKS, HEALING_TASKS, MIB, FakeChunkServer, MasterTrio, tasks_of

RACK_SIZE = 20
CHUNKS_PER_FILE = 50
ALLOCATIONS = 2000
STEADY_S = 10
REPAIR_MAX_S = 600


class TimedMaster(MasterTrio):
    """A single master that adds up the CPU time that it spends on requests and background tasks."""

    cpu_s = 0.0

    async def timed[T](self, work: Awaitable[T]) -> T:
        begun_s = time.thread_time()
        try:
            return await work
        finally:
            self.cpu_s += time.thread_time() - begun_s

    async def ask(self, message: m.Message, *, to: str | None = None, timeout_s: float = 30.0) -> m.Message:
        return await self.timed(super().ask(message, to=to, timeout_s=timeout_s))

    def lap(self) -> float:
        """Return the CPU seconds since the last call."""
        cpu_s, self.cpu_s = self.cpu_s, 0.0
        return cpu_s


class Cluster:
    """The master and its simulated chunk servers."""

    def __init__(self, master: TimedMaster, count: int) -> None:
        self.master = master
        self.servers: dict[ServerId, FakeChunkServer] = {}
        for number in range(count):
            server = FakeChunkServer(master, 1, rack=f"r{number // RACK_SIZE}", free=10**7 * MIB)
            server.server_id = ServerId((number + 1).to_bytes(16, "big"))
            server.name, server.address = f"c{number}", f"10.1.{number // 250}.{number % 250}:7500"
            self.servers[server.server_id] = server
        self.tasks = tasks_of(master.leader, *GENERAL_TASKS, *HEALING_TASKS)
        self._due_s = dict.fromkeys((task.name for task in self.tasks), 0.0)

    async def heartbeats(self) -> None:
        """Simulate one second in which every server sends a heartbeat."""
        master = self.master
        for server in self.servers.values():
            await server.work()
            master.clock.advance(1 / len(self.servers))

    async def background(self) -> None:
        now_s = self.master.clock.monotonic()
        for task in self.tasks:
            if now_s >= self._due_s[task.name]:
                self._due_s[task.name] = now_s + task.interval_s - 0.5
                await self.master.timed(task.run_once())

    async def second(self) -> None:
        await self.heartbeats()
        await self.background()

    async def store(self, path: str) -> None:
        allocated = await self.master.expect(m.AllocateReply, m.Allocate(CHUNKS_PER_FILE))
        chunks = []
        for chunk in allocated.chunks:
            chain = tuple(allocated.servers[index].server_id for index in chunk.chain)
            chunks.append(NewChunk(chunk.handle, MIB, 7, chain))
            for server_id in chain:
                self.servers[server_id].put(chunk.handle, MIB, 7)
        extents = tuple(NewExtent(index, 0, MIB) for index in range(len(chunks)))
        await self.master.ask(m.CommitFile(self.master.call(), path, tuple(chunks), extents, 0))

    def is_healed(self) -> bool:
        return not space_status(self.master.leader.state.parts, self.servers.keys()).under_replicated_live


async def measure(count: int = 1000, chunks_per_server: int = 100) -> None:
    master = TimedMaster(("m1",), repair_after_s=10.0)
    await master.start()
    await master.leader.upgrade.raise_level("a benchmark")
    cluster = Cluster(master, count)
    for server in cluster.servers.values():
        await server.join()
    files = count * chunks_per_server // CHUNKS_PER_FILE
    for number in range(files):
        await cluster.store(f"/f{number}")
    settle_memory()
    print(f"{count} servers in {-(-count // RACK_SIZE)} racks, {files * CHUNKS_PER_FILE} chunks with 3 replicas")

    master.leader.on_leadership(True)
    master.lap()
    while len(master.leader.reports.confirmed()) < count:
        await cluster.second()
    print(f"new leader, until all reports are compared: {master.lap():.2f} s")

    for _ in range(ALLOCATIONS):
        await master.ask(m.Allocate(1))
    print(f"allocation of one chunk: {1000 * master.lap() / ALLOCATIONS:.3f} ms")

    heartbeats_s = background_s = 0.0
    for _ in range(STEADY_S):
        await cluster.heartbeats()
        heartbeats_s += master.lap()
        await cluster.background()
        background_s += master.lap()
    print(f"one heartbeat: {1000 * heartbeats_s / STEADY_S / count:.3f} ms")
    print(f"one run of all background tasks: {1000 * background_s / STEADY_S:.0f} ms")

    cluster.servers = {server_id: server for server_id, server in cluster.servers.items() if server.rack != "r0"}
    for seconds in range(1, REPAIR_MAX_S + 1):
        await cluster.second()
        if cluster.is_healed():
            copied = master.leader.healing.repairs.count
            print(f"loss of a rack: {copied} copies in {seconds} simulated seconds, {master.lap():.2f} s")
            return
    sys.exit(f"the loss of a rack was not repaired in {REPAIR_MAX_S} simulated seconds")


if __name__ == "__main__":
    configure("bench", "many-servers", "critical", None)
    with noise_checked("many_servers"):
        asyncio.run(measure(*map(int, sys.argv[1:])))
