"""The machines of the simulation, and the calls between them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import Any, NamedTuple

from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError
from dfs.master.connections import Connections
from dfs.net import messages as m
from dfs.runtime.clock import Deadline
from tests.support.doubles.virtual_loop import Machine
lazy from tests.support.sim.cluster.cluster import SimCluster

LATENCY_S = 0.002  # in each direction


class FromKey(NamedTuple):
    """A request to a master, on the connection of an access key."""

    key_id: bytes
    request: m.Message


class Node:
    """A daemon at an address. A kill ends its tasks at once, and breaks its connections."""

    def __init__(self, cluster: SimCluster, name: str, address: str) -> None:
        self.cluster, self.name, self.address = cluster, name, address
        self.is_up = False
        self.cut_s = -1.0  # until when its packets are dropped
        self.delay_s = 0.0  # added to each of its messages
        self.started_s = cluster.now
        self._replies: dict[asyncio.Future[m.Message], None] = {}

    def __repr__(self) -> str:
        return self.name

    @property
    def is_cut_off(self) -> bool:
        return self.cluster.now < self.cut_s

    def boot(self) -> None:
        self.stop()
        self.cluster.trace("START", self)
        self.is_up, self.started_s, self.machine = True, self.cluster.now, Machine(self.cluster.loop, self.name)
        self.cluster.nodes[self.address] = self

    def stop(self) -> None:
        if self.is_up:
            self.cluster.trace("STOP", self)
            self.is_up = False
            self.machine.kill()
            for reply in list(self._replies):
                _resolve(reply, ConnectionFailed(f"{self} closed the connection"))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self.cluster.watch(self.machine.spawn(work))

    async def serve(self, request: m.Message, timeout_s: float) -> m.Message:
        raise NotImplementedError

    async def _answer(
        self, caller: Node | None, request: m.Message, timeout_s: float, reply: asyncio.Future[m.Message]
    ) -> None:
        delay_s = LATENCY_S + self.delay_s + (0 if caller is None else caller.delay_s)
        await asyncio.sleep(delay_s)
        try:
            result = await self.serve(request, timeout_s)
        except DfsError as error:
            result = m.ErrorReply.of(error)
        outcome = result.error() if isinstance(result, m.ErrorReply) else result
        if self.cluster.links.delivers_reply(caller, self):
            self.cluster.loop.call_later(delay_s, _resolve, reply, outcome)


class Links:
    """The one-way faults between addresses. A client, which is `None`, has none."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._requests: dict[tuple[str, str], float] = {}  # until when they are dropped, by sender and receiver
        self._replies: dict[tuple[str, str], float] = {}

    def drop_requests(self, sender: Node, receiver: Node, until_s: float) -> None:
        self._requests[sender.address, receiver.address] = until_s

    def drop_replies(self, sender: Node, receiver: Node, until_s: float) -> None:
        self._replies[sender.address, receiver.address] = until_s

    def delivers_request(self, caller: Node | None, target: Node) -> bool:
        return caller is None or self._requests.get((caller.address, target.address), 0) <= self._cluster.now

    def delivers_reply(self, caller: Node | None, target: Node) -> bool:
        return caller is None or self._replies.get((target.address, caller.address), 0) <= self._cluster.now

    def can_call(self, caller: Node | None, target: Node) -> bool:
        return self.delivers_request(caller, target) and self.delivers_reply(caller, target)


def _resolve(reply: asyncio.Future[m.Message], outcome: m.Message | DfsError) -> None:
    if not reply.done():
        reply.set_exception(outcome) if isinstance(outcome, DfsError) else reply.set_result(outcome)


async def call(cluster: SimCluster, source: Node | None, address: str, request: m.Message, timeout_s: float) -> Any:
    """Send a request from a node or a client. It may take effect although the call fails."""
    target = cluster.nodes.get(address)
    if target is None or not target.is_up:
        await asyncio.sleep(LATENCY_S)
        raise ConnectionFailed(f"{address} refused the connection")
    is_connected = not (target.is_cut_off or (source is not None and source.is_cut_off))
    is_connected &= cluster.links.delivers_request(source, target)
    if isinstance(request, m.Ping) and is_connected and cluster.links.delivers_reply(source, target):
        return m.Pong(target.name, "", "", cluster.clock.wall_ms())
    reply: asyncio.Future[m.Message] = cluster.loop.create_future()
    timer = cluster.loop.call_later(timeout_s, _resolve, reply, DeadlineExceeded(f"{address} did not answer"))
    if is_connected and not isinstance(request, m.Ping):
        target.spawn(target._answer(source, request, timeout_s, reply))
    target._replies[reply] = None
    try:
        return await reply
    finally:
        timer.cancel()
        del target._replies[reply]


class SimConnections(Connections):
    """The connections of one master."""

    def __init__(self, source: Node) -> None:
        super().__init__(source.cluster.key)
        self._source = source

    @contextlib.asynccontextmanager
    async def open(self, address: str, deadline: Deadline) -> AsyncIterator[Any]:
        yield _Channel(self._source, address)


class _Channel:
    def __init__(self, source: Node, address: str) -> None:
        self._source, self._address = source, address

    async def call(self, request: m.Message, deadline: Deadline, payload: bytes = b"") -> m.Message:
        cluster = self._source.cluster
        cluster.oracle.record_request(self._address, request)
        reply = await call(cluster, self._source, self._address, request, deadline.remaining_s())
        await cluster.after_request(request)
        return reply
