"""Real masters over an in-memory log and a fake clock, in one process and without sockets.

`MasterTrio` holds the masters of a test, and `FakeChunkServer` sends them a chunk server's messages.
"""

import math
import random
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any, cast

from dfs.config import ClusterConfig, MasterConfig
from dfs.errors import DfsError
from dfs.master.assembly import Master, build_master
from dfs.master.component import BackgroundTask
from dfs.master.state.commands import RaiseLevel
from dfs.net.aio.server import DirectFuture, RequestContext
from dfs.net.messages import (
    Allocate,
    AllocateReply,
    ChunkReport,
    ChunkReportReply,
    CommitFile,
    ErrorReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RegisterServer,
    StatReply,
    encode,
)
from dfs.net.parts import CallId, CopyFailure, CopyReplica, DiskReport, LinkSample, NewChunk, NewExtent, ReplicaReport
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import NODE
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, new_session_id
from dfs.runtime.clock import Deadline
from dfs.testing.clock import FakeClock
from tests.support.doubles.memory_log import MemoryGroup, MemoryLog

MIB = 1024 * 1024

# The background tasks that need no sockets, in the order in which simulations run them.
GENERAL_TASKS = ("liveness", "options", "trash", "sessions", "locks", "garbage", "reports")
HEALING_TASKS = ("repair", "salvage", "surplus", "balance", "eviction", "replaced", "history", "inline")


def tasks_of(master: Master, *names: str) -> list[BackgroundTask]:
    """Return some of the background tasks that the daemon would run."""
    return [master.runner.tasks[name] for name in names]


async def create_cluster(leader: Master, level: int) -> None:
    """Give a new cluster its feature level, as the daemon would. One below `LEVEL_PREVIOUS` is then converted."""
    if level < LEVEL:
        await leader.leadership.propose_or_raise(RaiseLevel(level))
    await leader.conversion.run_once()


async def serve(master: Master, message: Message, context: RequestContext) -> Message:
    """Pass a request to a master as its port does on an idle connection: first to the fast path, if it has one."""
    take = master.service.fast_paths.get(message.type_code)
    if take is not None and not context.deadline.has_passed:  # a frame's timeout is always positive
        reply = DirectFuture()
        if take(encode(message), context.deadline.remaining_s(), reply.set_result, context.caller):
            return await reply
    return await master.service.handle(message, context)


class MasterTrio:
    """Three masters, `m1` to `m3`; `await start()` makes m1 the leader. Keywords override the configuration.

    The masters do not wait for chunk servers, because most tests have none.
    """

    def __init__(self, names: Collection[str] = ("m1", "m2", "m3"), **overrides: Any) -> None:
        settings: dict[str, Any] = {"chunk_size": MIB, "replicas_min": 1, "wait_for_chunk_servers": False, **overrides}
        masters = tuple(
            MasterConfig(
                name=name,
                address=f"10.0.0.{index}:7400",
                raft_address=f"10.0.0.{index}:7410",
                data_dir=Path("/nowhere") / name,
            )
            for index, name in enumerate(names, 1)
        )
        self.config = ClusterConfig(
            source=Path("cluster.ini"),
            name="test",
            secret_file=Path("/nowhere/secret"),
            run_dir=Path("/nowhere"),
            masters=masters,
            chunk_servers=(),
            **settings,
        )
        self.clock = FakeClock()
        self.key = ClusterKey.from_secret(b"0" * 64, "test")
        self.group = MemoryGroup(tuple(names))
        self.masters: dict[str, Master] = {}
        self.logs: dict[str, MemoryLog] = {}
        self._session = new_session_id()
        self._sequence = 0

    async def start(self, level: int = LEVEL) -> MasterTrio:
        """Start all masters, elect the first, and create the cluster at a feature level."""
        for name in self.group.names:
            await self.start_master(name)
        self.group.elect(self.group.names[0])
        await create_cluster(self.leader, level)
        return self

    async def start_master(self, name: str) -> Master:
        """Start or restart a master with an empty state, which is rebuilt from the log."""
        open_log = partial(self.group.join, name)
        master = build_master(self.config, name, self.key, open_log, clock=self.clock, rng=random.Random(7))
        self.masters[name], self.logs[name] = master, cast(MemoryLog, master.log)
        await master.log.start()
        return master

    @property
    def leader(self) -> Master:
        assert self.group.leader is not None, "there is no leader"
        return self.masters[self.group.leader]

    async def ask(self, message: Message, *, to: str | None = None, timeout_s: float = 30.0) -> Message:
        """Send a request to a master, by default the leader. An `ErrorReply` is raised, as a channel would do."""
        master = self.leader if to is None else self.masters[to]
        reply = await serve(master, message, RequestContext("test:1", 1, Deadline.after(timeout_s), NODE))
        if isinstance(reply, ErrorReply):
            raise reply.error()
        return reply

    async def expect[ReplyT: Message](self, kind: type[ReplyT], message: Message, *, to: str | None = None) -> ReplyT:
        """Send a request and assert the type of the reply."""
        reply = await self.ask(message, to=to)
        assert isinstance(reply, kind), f"expected {kind.__name__}, got {reply!r}"
        return reply

    async def refused(self, message: Message, *, to: str | None = None, timeout_s: float = 30.0) -> DfsError:
        """Send a request that must fail, and return the error."""
        try:
            reply = await self.ask(message, to=to, timeout_s=timeout_s)
        except DfsError as error:
            return error
        raise AssertionError(f"{type(message).__name__} was answered with {reply!r}")

    def call(self) -> CallId:
        """Return a new call ID in the test's session, acknowledging all earlier calls."""
        self._sequence += 1
        return CallId(self._session, self._sequence, self._sequence)

    async def store(self, path: str, size: int = 1000, *, replication: int = 0, crc: int = 7) -> list[ChunkHandle]:
        """Allocate and commit a file as a client would, without writing data; return its chunks."""
        unit = self.config.chunk_size
        lengths = [min(unit, size - start) for start in range(0, size, unit)]
        allocated = await self.expect(AllocateReply, Allocate(len(lengths), replication))
        chunks = tuple(
            NewChunk(chunk.handle, length, crc, tuple(allocated.servers[place].server_id for place in chunk.chain))
            for chunk, length in zip(allocated.chunks, lengths, strict=True)
        )
        extents = tuple(NewExtent(index, 0, length) for index, length in enumerate(lengths))
        await self.expect(StatReply, CommitFile(self.call(), path, chunks, extents, replication))
        return [chunk.handle for chunk in chunks]

    def check_invariants(self) -> None:
        for name in self.group.reachable():
            self.masters[name].state.check_invariants()


class FakeChunkServer:
    """The master-facing side of a fake chunk server. `replicas` holds its replicas by handle."""

    def __init__(self, trio: MasterTrio, number: int, *, rack: str = "", free: int = 1000 * MIB) -> None:
        self.trio = trio
        self.server_id = ServerId(bytes([number]) * 16)
        self.incarnation = bytes([number]) * 8
        self.name = f"c{number}"
        self.address = f"10.0.1.{number}:7500"
        self.rack = rack or f"r{number}"
        self.free = free
        self.level = LEVEL  # the highest that it supports
        self.disk_state = "ok"
        self.disk_wait_ms = 0
        self.evicting: tuple[ChunkHandle, ...] = ()
        self.link_samples: list[LinkSample] = []  # for the next heartbeat
        self.link_traffic = self.active_streams = 0
        self.check_link: Callable[[str], LinkSample] | None = None  # answers the leader's orders
        self.copies_max = math.inf  # per heartbeat
        self.replicas: dict[ChunkHandle, ReplicaReport] = {}
        self.fetched: list[CopyReplica] = []  # copy orders that `work` has executed
        self._added: list[ReplicaReport] = []
        self._removed: list[ChunkHandle] = []
        self._report_id = 0

    def put(self, handle: ChunkHandle, length: int, crc: int) -> ReplicaReport:
        """Add a replica without reporting it."""
        self.replicas[handle] = ReplicaReport(handle, length, crc)
        return self.replicas[handle]

    async def register(self) -> None:
        """Register with the leader."""
        await self.trio.ask(
            RegisterServer(
                self.server_id, self.name, self.address, self.rack, self.incarnation, 2 * self.free or 1, self.level
            )
        )

    async def join(self) -> None:
        """Register, send a full report, and send one heartbeat."""
        await self.register()
        await self.report()
        await self.beat()

    async def beat(
        self,
        added: Collection[ReplicaReport] = (),
        removed: Collection[ChunkHandle] = (),
        copying: Collection[ChunkHandle] = (),
        copy_failures: Collection[CopyFailure] = (),
    ) -> HeartbeatReply:
        """Send a heartbeat to the leader."""
        disk = DiskReport("/data", 2 * self.free, self.free, len(self.replicas), self.disk_state)
        samples, self.link_samples = tuple(self.link_samples), []
        return await self.trio.expect(
            HeartbeatReply,
            Heartbeat(
                self.server_id,
                self.incarnation,
                2 * self.free,
                self.free,
                len(self.replicas),
                self.active_streams,
                (disk,),
                tuple(added),
                tuple(removed),
                tuple(copying),
                tuple(copy_failures),
                disk_wait_ms=self.disk_wait_ms,
                evicting=self.evicting,
                link_samples=samples,
                link_traffic=self.link_traffic,
            ),
        )

    async def work(self) -> HeartbeatReply:
        """Send a heartbeat with the results of the previous orders, and execute the orders in the reply."""
        added, removed, self._added, self._removed = self._added, self._removed, [], []
        reply = await self.beat(added, removed)
        if reply.must_register:
            await self.register()
        elif reply.must_report:
            await self.report()
        if self.check_link is not None:
            self.link_samples += map(self.check_link, reply.link_checks)
        for order in reply.copies[: min(len(reply.copies), self.copies_max)]:
            self._added.append(self.put(order.handle, order.length, order.crc))
            self.fetched.append(order)
        for handle in (order.handle for order in reply.orders):
            if self.replicas.pop(handle, None) is not None:
                self._removed.append(handle)
        return reply

    def pages(self, page_size: int = 5000) -> list[ChunkReport]:
        """Return the pages of a new full report of the current replicas."""
        self._report_id += 1
        replicas = [self.replicas[handle] for handle in sorted(self.replicas)]
        starts = range(0, max(1, len(replicas)), page_size)
        return [
            ChunkReport(
                self.server_id,
                self.incarnation,
                self._report_id,
                page,
                start == starts[-1],
                tuple(replicas[start : start + page_size]),
            )
            for page, start in enumerate(starts)
        ]

    async def report(self, page_size: int = 5000) -> list[ChunkReportReply]:
        """Send a full report to the leader."""
        return [await self.trio.expect(ChunkReportReply, page) for page in self.pages(page_size)]
