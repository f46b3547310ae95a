"""Sends large appended records down the replication chain while they arrive, before the head has ordered them.

This separates the data flow from the control flow, as in GFS (SOSP 2003) section 3.2. Each server keeps the records of
a push in memory, and the batch that orders them refers to the push by its number. A push changes no file. If it fails
for any reason, the batch carries the data instead, so only a batch can break a tail.

A server that has lost a push which it confirmed rejects the batch. Access keys have no separate shares of the slots and
memory for pushes, so stalled appenders can occupy them until their requests time out. Without a push, each server
receives a whole batch before it forwards it, and a chain of three uses about a third of a link.

Forwarding each batch while it arrives would give one appender at most half of a link. The head must have a whole
request before it assigns offsets, so the transfer to the head and the transfer down the chain would remain in series.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from dfs import errors
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.streams import APPENDS_SIZE_MAX, ByteBudget
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, Received, expect
from dfs.net.parts import RecordGroup
from dfs.net.sockets import is_own_address
from dfs.rules.checksum import Buffer
from dfs.rules.ids import ChunkHandle, id_text
from dfs.runtime.clock import Deadline, StallTimeout
from dfs.runtime.log import get_logger

PUSH_SIZE_MIN: Final = 128 * 1024  # bytes; smaller records cross a link faster than the additional messages
PIECE_SIZE_MIN: Final = 64 * 1024  # bytes that a server receives before it forwards them
PIECES_MAX: Final = 16  # per push; each server of the chain adds the transfer time of one piece
PUSHES_MAX: Final = 64  # that a server sends at a time; each needs a connection
PUSH_TIMEOUT_S: Final = 2.5  # without progress; with the timeout of a batch, less than an appender waits
STEP_TIME_MAX_S: Final = 10.0  # for a piece or the reply, despite progress; a batch then finds the slow server
HOLD_TIMEOUT_S: Final = 60.0  # how long a server keeps pushed records if the previous server does not release them

log = get_logger(__name__)


@dataclass(slots=True)
class Route:
    """Where the pushes of one tail go."""

    chain: tuple[str, ...] = ()  # the addresses of the downstream servers
    is_futile: bool = False  # only on the head: a downstream server is too slow


def is_on_this_machine(chain: Iterable[str]) -> bool:
    """Return whether data crosses no link on its way to these servers, so that a push would only cost CPU time."""
    return all(map(is_own_address, chain))


class Pushes:
    """The pushes that one server sends, and those that it holds. Thread-safe."""

    def __init__(self, peers: PeerConnections) -> None:
        self._peers = peers
        self._slots = threading.Semaphore(PUSHES_MAX)
        self._budget = ByteBudget("pushed records", APPENDS_SIZE_MAX, may_wait=False)
        self._numbers = itertools.count(1)
        self._held: dict[tuple[ChunkHandle, int], tuple[RecordGroup, Buffer]] = {}

    @contextlib.contextmanager
    def sending(self, request: m.AppendRecords | m.PushRecords, route: Route) -> Iterator[Push]:
        """Begin to push the records of a request to the next server, if any. Those servers drop them on exit."""
        number = request.number if isinstance(request, m.PushRecords) else next(self._numbers)
        push = Push(self._peers, m.PushRecords(request.handle, request.token, number, request.group))
        is_futile = isinstance(request, m.AppendRecords) and (route.is_futile or is_on_this_machine(route.chain))
        if not route.chain or is_futile or not self._slots.acquire(blocking=False):
            yield push
            return
        try:
            push.begin(route.chain[0])
            yield push
        finally:
            self._slots.release()
            push.release()
            if push.failure is not None and isinstance(request, m.AppendRecords):
                route.is_futile |= isinstance(push.failure.error(), errors.DeadlineExceeded)

    def serve(self, channel: Channel, received: Received, route: Route, receive: Callable[[Push], Buffer]) -> None:
        """Serve `PushRecords`: forward the records, reply, and hold them until the previous server releases them."""
        request = expect(received.message, m.PushRecords)
        with self._budget.reserved(received.payload_size), self.sending(request, route) as push:
            data = receive(push)
            if route.chain and not push.wait():
                if push.failure is not None:
                    raise push.failure.error()
                raise errors.Overloaded(f"this chunk server already forwards {PUSHES_MAX} pushes")
            self._held[request.handle, request.number] = request.group, data
            try:
                channel.send(m.Done(), Deadline.after(PUSH_TIMEOUT_S), request_id=received.request_id)
                expect(channel.receive(Deadline.after(HOLD_TIMEOUT_S)).message, m.Done)
            finally:
                self._held.pop((request.handle, request.number), None)

    def data_of(self, batch: m.ReplicateRecords, payload: Buffer) -> list[Buffer]:
        """Return the data of a batch in order, from its payload and its pushes. Raise if a push is missing."""
        parts: list[Buffer] = []
        rest = memoryview(payload)
        for group, number in zip(batch.groups, batch.pushes, strict=True):
            if not number:
                size = sum(group.lengths)
                parts.append(rest[:size])
                rest = rest[size:]
            elif (held := self._held.get((batch.handle, number))) is not None and held[0] == group:
                parts.append(held[1])
            else:
                raise errors.ChainBroken(f"the records of push {number} to tail {id_text(batch.handle)} are not here")
        return parts


class Push:
    """The records of one request on their way to the next server. A downstream error only sets `failure`."""

    def __init__(self, peers: PeerConnections, request: m.PushRecords) -> None:
        self.number = request.number
        self.failure: m.ErrorReply | None = None  # an exception's traceback would keep the data in a reference cycle
        self._peers, self._request = peers, request
        self._channel: Channel | None = None
        self._is_held = False
        self._report: Callable[[int, float], object] | None = None  # passes downstream progress to the sender

    def _timeout(self) -> StallTimeout:
        began_s = time.monotonic()

        def on_slow(size: int, seconds: float) -> None:
            if time.monotonic() - began_s > STEP_TIME_MAX_S:
                raise errors.DeadlineExceeded("a downstream server receives pushed records too slowly")
            if self._report is not None:
                with contextlib.suppress(errors.DfsError):  # a dead sender is no failure of the push
                    self._report(size, seconds)

        return StallTimeout(began_s + PUSH_TIMEOUT_S, PUSH_TIMEOUT_S, on_slow)

    def begin(self, address: str) -> None:
        deadline = Deadline.after(PUSH_TIMEOUT_S)
        try:
            self._channel = self._peers.take(address, deadline)
            size = sum(self._request.group.lengths)
            self._channel.send(self._request, deadline, request_id=m.PROGRESS_ID_MIN, payload_size=size)
        except errors.DfsError as error:
            self._fail(error)

    def relay(self, upstream: Channel, data: memoryview, timeout: StallTimeout) -> None:
        """Fill `data` with the payload that arrives from `upstream`, and forward it meanwhile."""
        self._report = timeout.on_slow
        step = len(data) if self._channel is None else max(PIECE_SIZE_MIN, len(data) // PIECES_MAX)
        for start in range(0, len(data), step or 1):
            piece = data[start : start + step]
            upstream.receive_into(piece, timeout)
            if self._channel is not None:
                try:
                    self._channel.send_bytes(piece, self._timeout())
                except errors.DfsError as error:
                    self._fail(error)
            timeout.received(start + len(piece) - timeout.size)

    def wait(self) -> bool:
        """Return whether all downstream servers hold the records."""
        if self._channel is not None:
            try:
                expect(self._channel.receive(self._timeout()).message, m.Done)
                self._is_held = True
            except errors.DfsError as error:
                self._fail(error)
        return self._is_held

    def release(self) -> None:
        """Tell the downstream servers to drop the records. Closing the connection has the same effect."""
        if self._channel is not None and self._is_held:
            with contextlib.suppress(errors.DfsError):
                self._channel.send(m.Done(), Deadline.after(PUSH_TIMEOUT_S))
            self._peers.give(self._channel)
        elif self._channel is not None:
            self._channel.close()

    def _fail(self, error: errors.DfsError) -> None:
        log.debug("records_not_pushed", handle=self._request.handle, code=error.code, reason=error.message)
        if self._channel is not None:
            self._channel.close()
        self._channel, self.failure = None, m.ErrorReply.of(error)
