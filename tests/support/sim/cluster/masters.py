"""A real master with all its background tasks, on a simulated machine."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import msgspec

from dfs.config import MasterConfig
from dfs.errors import DfsError
from dfs.master.assembly import build_master
from dfs.master.component import BackgroundTask
from dfs.master.host import Host
from dfs.master.raft_state import MasterState
from dfs.master.state.queries.lineage import summarize
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.copy_orders import CopyOrder
from dfs.net.security.caller import NODE, Caller
from dfs.runtime.clock import Deadline
from tests.support.in_process.masters import serve
from tests.support.sim.cluster.log import Replication, SimLog
from tests.support.sim.cluster.network import FromKey, Node, SimConnections
lazy from tests.support.sim.cluster.cluster import SimCluster

FORK_S = 0.05  # for a child process to make a plan


class SimMaster(Node):
    """`replication` stands for the Raft directory on its disk. The other files in its data directory are real."""

    def __init__(self, cluster: SimCluster, config: MasterConfig, replication: Replication) -> None:
        super().__init__(cluster, config.name, config.address)
        self.config, self.replication = config, replication
        self.install(replication)

    def install(self, replication: Replication) -> None:
        """Stop the master, and replace the contents of its data directory."""
        self.stop()
        self.replication = replication
        shutil.rmtree(self.config.data_dir, ignore_errors=True)
        (self.config.data_dir / "raft").mkdir(parents=True)

    def start(self) -> None:
        self.boot()
        self.machine.run(self._start)

    def _start(self) -> None:
        cluster, state = self.cluster, MasterState()
        if self.replication.base:
            state.load(self.replication.base)
        self.master = master = build_master(
            cluster.config,
            self.name,
            cluster.key,
            partial(SimLog, self),
            state=state,
            clock=cluster.clock,
            rng=Random(cluster.rng.random()),
            host=Host(SimConnections(self), self._fork_state, self._start_worker),
        )
        self.log: SimLog = master.log
        self.replication.logs[self.name] = self.log
        self.replication.start_count += 1
        self.replication.update()
        tasks, master.runner.tasks = master.runner.tasks, {}  # `_run` replaces `run_periodically`
        master.runner.start()
        master.runner.tasks = tasks
        for task in tasks.values():
            self.spawn(self._run(task))

    def stop(self) -> None:
        if self.is_up:
            super().stop()
            del self.replication.logs[self.name]
            self.replication.update()

    async def _run(self, task: BackgroundTask) -> None:
        """Run a task like the daemon does, but sleep while this master follows, and let a test pause the task."""
        cluster, log = self.cluster, self.log
        while True:
            if log.is_leader:
                await asyncio.sleep(task.interval_s)
            else:
                await log.elected.wait()
                await asyncio.sleep(cluster.rng.random() * task.interval_s)
            if self.master.runner.may_run() and task.name not in cluster.paused:
                cluster.running[task.name] += 1
                try:
                    with contextlib.suppress(DfsError), cluster.oracle.task(self, task.name):
                        await task.run_once()
                finally:
                    cluster.running -= {task.name: 1}

    async def serve(self, request: m.Message, timeout_s: float) -> m.Message:
        if isinstance(request, m.SummarizeState):  # the real handler reads the Raft directory
            await asyncio.sleep(FORK_S)
            return m.SummarizeStateReply(summarize(self.replication.parts))
        caller = NODE
        if isinstance(request, FromKey):
            caller, request = Caller(request.key_id, 1), request.request
        is_sign_of_life = isinstance(request, m.Heartbeat | m.RegisterServer | m.ChunkReport)
        sender = self.cluster.server_of(request.server_id) if is_sign_of_life else None
        is_registration = isinstance(request, m.RegisterServer)  # it may wait for a commit, and counts only afterwards
        if sender is not None and not is_registration:
            previous_s, sender.heard_s = sender.heard_s, self.cluster.now
        reply = await serve(self.master, request, RequestContext("sim:1", 1, Deadline.after(timeout_s), caller))
        if isinstance(reply, m.HeartbeatReply) and sender is not None and self.replication.leader is self.log:
            sender.answered_s = self.cluster.now
        if is_registration:
            if isinstance(reply, m.RegisterServerReply):
                sender.heard_s = self.cluster.now
        elif isinstance(reply, m.HeartbeatReply) and reply.must_register:  # a server is live only once it is registered
            sender.heard_s = previous_s
        elif (
            sender is not None and self.replication.leader is self.log
        ):  # a deposed leader cannot know of a new replication factor
            sender.heard_s = self.cluster.now
            for order in getattr(reply, "orders", ()):
                self.cluster.oracle.protection.check_order(sender, order.handle)
        return reply

    # --- child processes

    @contextlib.asynccontextmanager
    async def _fork_state(self, _leadership: object, produce: Callable[[], Iterable[bytes]]) -> AsyncIterator[Any]:
        frames = iter(list(produce()))
        await asyncio.sleep(FORK_S)
        await self.cluster.after_request("plan")
        yield SimpleNamespace(receive=lambda: asyncio.sleep(0, next(frames, None)))

    @contextlib.asynccontextmanager
    async def _start_worker(self, *_: object) -> AsyncIterator[Any]:
        results = []

        async def send(frame: bytes) -> None:
            order = msgspec.msgpack.decode(frame, type=CopyOrder)
            results.append(msgspec.msgpack.encode(await self.cluster.clients.compact(order)))
            await self.cluster.after_request(order)

        yield SimpleNamespace(send=send, receive=lambda: asyncio.sleep(0, results.pop()))
