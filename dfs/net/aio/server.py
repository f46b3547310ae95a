"""The asyncio server, which passes concurrent requests from many connections to one handler.

It rejects frames with payloads and discards the payloads. It must be used from a single event loop, which may be
uvloop.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, DfsError, FrameTooLarge, Overloaded, ProtocolError
from dfs.net.aio.channel import STALL_TIMEOUT_S, FrameConnection, dial
from dfs.net.aio.listening import ACCEPT_TURNS, stop_listening
from dfs.net.aio.relay import RelayEnd
from dfs.net.frames import PREFIX_SIZE, TYPE_CODE, FrameHead, encode_frame, whole_frame
from dfs.net.messages import Done, ErrorReply, Message, decode, encode, is_known, unknown
from dfs.net.messages.transport import PROGRESS_ID_MIN, GetTransportStatus, Progress, Relay
from dfs.net.security.auth import ClusterKey, RefusalLog
from dfs.net.security.caller import Caller, KeyGate
from dfs.net.security.handshake import HANDSHAKE_TIMEOUT_S, Role, admission
from dfs.net.security.port import BUSY, EVICTED, REVIEW_S, Eviction, Peer, Port
from dfs.net.sockets import BACKLOG, address_text, listening_socket
from dfs.runtime.clock import Deadline, StallTimeout
from dfs.runtime.log import get_logger

CONNECTIONS_MAX: Final = 8192  # per port; each takes about 40 KB with TLS
HANDSHAKES_MAX: Final = 256  # concurrent unauthenticated connections
REQUESTS_MAX: Final = 128  # requests of one connection in progress, or started in one loop iteration
REQUEST_TIMEOUT_S: Final = 30.0  # for a request that specifies no timeout
REQUEST_TIMEOUT_MAX_S: Final = 600.0  # the upper limit for a specified timeout
REQUEST_GRACE_S: Final = 1.0  # a handler is cancelled this long after its deadline
RELAY_CONNECT_S: Final = 2.0  # for connecting to the node that a `Relay` names

log = get_logger(__name__)


class DirectFuture:
    """A future for a reply that runs its callbacks synchronously, in registration order, when it completes.

    An asyncio future would defer them to a later loop iteration, and a coroutine would need a task. Complete it once,
    with `set_result` or `fail`. It is awaitable and must be used from a single event loop. `reply` is the result, or
    None if it failed.
    """

    __slots__ = ("_callbacks", "_error", "is_done", "reply")

    def __init__(self) -> None:
        self.is_done = False
        self.reply: Message | None = None
        self._error: Exception | None = None
        self._callbacks: list[Callable[[DirectFuture], None]] = []

    def set_result(self, reply: Message) -> None:
        self.reply, self.is_done = reply, True
        self._run_callbacks()

    def fail(self, error: Exception) -> None:
        self._error, self.is_done = error, True
        self._run_callbacks()

    def then(self, callback: Callable[[DirectFuture], None]) -> None:
        """Call `callback` with this future when it completes, or immediately if it already has."""
        if self.is_done:
            callback(self)
        else:
            self._callbacks.append(callback)

    def result(self) -> Message:
        """Return the reply of a completed future, or raise its error."""
        if self._error is not None:
            raise self._error
        assert self.reply is not None, "the future has not completed"
        return self.reply

    def __await__(self) -> Generator[Any, None, Message]:
        if not self.is_done:
            future = asyncio.get_running_loop().create_future()
            self.then(lambda _: None if future.done() else future.set_result(None))
            yield from future
        return self.result()

    def _run_callbacks(self) -> None:
        waiting, self._callbacks = self._callbacks, []
        for callback in waiting:
            try:
                callback(self)
            except Exception:  # a bug in one callback must not prevent the others from running
                log.exception("answer_not_taken")


def internal_error(what: str) -> ErrorReply:
    """Return the reply to a request whose handler raised an unexpected exception."""
    return ErrorReply("internal", f"{what} failed with an internal error on the server; see the server's log")


async def _end(answer: DirectFuture) -> None:
    """Wait for a future to complete. Ignore its error, which is sent to the client separately."""
    with contextlib.suppress(Exception):
        await answer


class RequestContext(msgspec.Struct, frozen=True, gc=False):
    """The metadata of a request. `deadline` is when the sender stops waiting."""

    peer: str
    request_id: int
    deadline: Deadline
    caller: Caller


Handler = Callable[[Message, RequestContext], Awaitable[Message]]
FastPath = Callable[[bytes, float, Callable[[Message], None], Caller], bool]
"""A request handler that bypasses normal dispatch (a fast path).

Its arguments are the encoded header, the sender's timeout in seconds, a reply function, and the caller.

It either returns True and calls the reply function exactly once, now or later, or returns False to select the slow
path.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class AioLimits:
    """The limits of one port. `drain_s` is how long `close` waits for requests in progress."""

    connections_max: int = CONNECTIONS_MAX
    handshakes_max: int = HANDSHAKES_MAX
    requests_max: int = REQUESTS_MAX
    handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S
    stall_timeout_s: float = STALL_TIMEOUT_S
    drain_s: float = 2.0


class AioServer:
    """A listening port. Create it with `start` and stop it with `close`."""

    def __init__(
        self,
        key: ClusterKey,
        handler: Handler,
        allowed: frozenset[type[Message]],
        limits: AioLimits,
        fast_paths: Mapping[int, FastPath],
        gate: KeyGate,
        relay_target: Callable[[], str | None] | None = None,
    ) -> None:
        self.gate = gate
        self.relay_target = relay_target
        self.key = key
        self.handler = handler
        self.allowed = allowed
        self.fast_paths = {type_code.to_bytes(2, "little"): take for type_code, take in fast_paths.items()}
        self.limits = limits
        self.refusals = RefusalLog(log)
        self.configured = ""  # the configured address, which clients dial
        self.address = ""  # the bound address
        self.tasks: set[asyncio.Task[Any]] = set()  # requests in progress, including those of closed connections
        self.answers: set[DirectFuture] = set()  # requests in progress that need no task
        self.port: Port[_ServerConnection]  # set by `start`
        self._review: asyncio.TimerHandle | None = None
        self._server: asyncio.Server | None = None
        self._authenticated: set[_ServerConnection] = set()
        self._unauthenticated: dict[_ServerConnection, None] = {}  # an ordered set, oldest first

    @classmethod
    async def start(
        cls,
        address: str,
        key: ClusterKey,
        handler: Handler,
        *,
        allowed: frozenset[type[Message]],
        limits: AioLimits | None = None,
        fast_paths: Mapping[int, FastPath] | None = None,
        gate: KeyGate | None = None,
        advertised: str = "",
        relay_target: Callable[[], str | None] | None = None,
    ) -> AioServer:
        """Listen on `host:port` (port 0 selects a free port); raise `ConfigError` on failure.

        `handler` is called only for messages of the `allowed` classes, and concurrently even within one connection. A
        `DfsError` that it raises becomes the reply; any other exception is logged and reported as an internal error. If
        it returns a `DirectFuture`, no task is created and no timeout applies, so the handler must complete it.

        `fast_paths` maps type codes to handlers that are tried first for a complete request on an idle connection.
        `gate` admits access keys; by default they are refused. `advertised` is the address that clients dial, if it
        differs. `relay_target` returns the only address that a `Relay` may name; by default all are refused.
        """
        server = cls(key, handler, allowed, limits or AioLimits(), fast_paths or {}, gate or KeyGate(), relay_target)
        sock = listening_socket(address, is_bulk=False)
        server.configured, server.address = advertised or address, address_text(sock.getsockname())
        server.port = Port(key, server.address, server.gate, server.limits.connections_max)
        loop = asyncio.get_running_loop()
        server._server = await loop.create_server(lambda: _ServerConnection(server), sock=sock, backlog=BACKLOG)
        server._close_invalid()
        return server

    def _close_invalid(self) -> None:
        """Close the connections that are no longer valid, and schedule the next check."""
        self._review = asyncio.get_running_loop().call_later(REVIEW_S, self._close_invalid)
        for connection in self.port.newly_invalid():
            connection.drain(self.limits.drain_s)

    @property
    def connection_count(self) -> int:
        return len(self._authenticated) + len(self._unauthenticated)

    async def close(self) -> None:
        """Stop listening, wait up to `limits.drain_s` for requests in progress, and close all connections."""
        if self._server is not None:
            stop_listening(self._server)
            for _ in range(ACCEPT_TURNS):
                await asyncio.sleep(0)
        if self._review is not None:
            self._review.cancel()
        for unauthenticated in list(self._unauthenticated):
            unauthenticated.fail(ConnectionFailed("this node is stopping"))
        for connection in self._authenticated:
            connection.stop_requests()
        in_progress = {*self.tasks, *(asyncio.ensure_future(_end(answer)) for answer in self.answers)}
        if in_progress:
            _, late = await asyncio.wait(in_progress, timeout=self.limits.drain_s)
            for task in late:
                task.cancel()
            if late:
                await asyncio.wait(late, timeout=self.limits.drain_s)
        left = list(self._authenticated)
        for connection in left:
            connection.finish()
        if left:
            _, open_still = await asyncio.wait([c.closed for c in left], timeout=self.limits.drain_s)
            for connection in left:
                if connection.closed in open_still:
                    connection.fail(ConnectionFailed("this node is stopping"))

    # --- called by connections ----------------------------------------------------------------------------

    def admit(self, connection: _ServerConnection) -> None:
        """Register a new connection. If too many are unauthenticated, drop the oldest of them."""
        if len(self._unauthenticated) >= self.limits.handshakes_max:
            oldest = next(iter(self._unauthenticated))
            del self._unauthenticated[oldest]
            oldest.fail(
                Overloaded(f"dropped as the oldest of {self.limits.handshakes_max} unauthenticated connections")
            )
        self._unauthenticated[connection] = None

    def trust(self, connection: _ServerConnection) -> None:
        """Register a connection as authenticated."""
        self._unauthenticated.pop(connection, None)
        self._authenticated.add(connection)

    def forget(self, connection: _ServerConnection, error: DfsError) -> None:
        """Unregister a closed connection and log the reason."""
        self.port.leave(connection)
        self._unauthenticated.pop(connection, None)
        if connection not in self._authenticated:
            self.refusals.record(connection.peer, error)
            return
        self._authenticated.discard(connection)
        if connection.failure is None:
            log.debug("connection_ended", peer=connection.peer, reason=error.message)
        else:
            log.warning("connection_dropped", peer=connection.peer, code=error.code, reason=error.message)


class _ServerConnection(FrameConnection):
    """One client connection of an `AioServer`. It runs at most `requests_max` requests concurrently."""

    def __init__(self, server: AioServer) -> None:
        limits = server.limits
        super().__init__(
            Role.ACCEPTOR, server.key, server.configured, limits.handshake_timeout_s, limits.stall_timeout_s
        )
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self._server = server
        self._caller: Caller  # set by `ready`
        self._waiting: deque[tuple[FrameHead, bytes]] = deque()  # bounded by the size of one read
        self._arriving: tuple[FrameHead, StallTimeout] | None = None  # paces the `Progress` frames of a request
        self._in_progress = 0
        self._used_s = BUSY  # when the last reply was sent, or the handshake ended
        self._has_yielded = False  # yielded to other connections until the next loop iteration
        self._is_stopping = self._is_finishing = self._is_draining = False
        self._is_on_fast_path = False  # at most one request, which the server does not track
        self._fast_paths: Mapping[bytes, FastPath] = {}  # empty until the peer has authenticated
        self._relay: RelayEnd | None = None  # the dialled end, once this connection is relayed

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._server.admit(self)

    def ready(self) -> None:
        self._caller = self.handshake.caller
        peer = Peer(self.peer, self.handshake.identity, self.handshake.is_encrypted)
        try:
            self._server.port.enter(self, peer, self._abort_key, Eviction(self._idle_since_s, self._evict))
        except DfsError as error:
            refusal = ErrorReply.of(error)
            self._send(encode_frame(refusal.type_code, encode(refusal)) if self._caller.is_node else admission(error))
            raise
        self._server.trust(self)
        self._used_s = time.monotonic()
        if not self._caller.is_node:
            self._send(admission(None))
        self._fast_paths = self._server.fast_paths

    def _abort_key(self) -> None:
        self._is_stopping = True
        self.fail(ConnectionFailed("its access key is no longer valid, or exceeds its share of the connections"))

    def _idle_since_s(self) -> float:
        if self._relay is not None:
            return self._relay.idle_since_s()
        return BUSY if self._in_progress or self._waiting else self._used_s

    def _evict(self) -> None:
        if self._relay is None:
            self._reply(0, EVICTED)
        self.drain(self._server.limits.drain_s)

    def plaintext_received(self, data: bytes) -> None:
        """Dispatch a single complete request on an idle connection to its fast path, if it has one.

        The cost of a small call is dominated by CPU cache misses after each wait, so the fast path runs little code.
        Everything else, including invalid input, takes the slow path.
        """
        take = self._fast_paths.get(data[TYPE_CODE])
        if take is not None and self._partial_since_s is None:
            is_busy = self._in_progress or self._waiting or self._is_stopping or self.is_write_paused
            frame = None if is_busy else whole_frame(data)
            if frame is not None and not frame[3] and len(data) == PREFIX_SIZE + len(frame[4]):
                _, request_id, timeout_ms, _, header = frame
                self._in_progress, self._is_on_fast_path = 1, True
                wait_s = timeout_ms / 1000 or REQUEST_TIMEOUT_S
                if take(header, wait_s, lambda reply: self._answer(request_id, reply), self._caller):
                    return
                self._in_progress, self._is_on_fast_path = 0, False
        super().plaintext_received(data)

    def _answer(self, request_id: int, reply: Message) -> None:
        """Send the reply to a fast-path request."""
        self._in_progress -= 1
        self._is_on_fast_path = False
        self._reply(request_id, reply)
        if self._waiting:
            self._start_queued()
        if self._is_finishing or (self._is_draining and not self._in_progress):
            self.close()

    def finish(self) -> None:
        """Close the connection as soon as any request that a fast-path handler is serving has been answered."""
        self._is_finishing = True
        if not self._is_on_fast_path:
            self.close()

    def drain(self, timeout_s: float) -> None:
        """Start no further request, and close the connection when those in progress have been answered."""
        self.stop_requests()
        self._is_draining = True
        self._after("drain", timeout_s, "it is no longer valid")
        if not self._in_progress:
            self.close()

    def received(self, frames: list[tuple[FrameHead, bytes]]) -> None:
        self._waiting.extend(frames)
        self._start_queued()

    def receiving(self, head: FrameHead, size: int) -> None:
        if head.request_id >= PROGRESS_ID_MIN:
            if self._arriving is None or self._arriving[0] is not head:
                self._arriving = head, StallTimeout(0.0, 0.0, self._send_progress)
            self._arriving[1].received(size)

    def _send_progress(self, size: int, seconds: float) -> None:
        self._reply(0, Progress(size, round(seconds * 1000)))

    def writable(self) -> None:
        self._start_queued()

    def ended(self, error: DfsError) -> None:
        self._waiting.clear()
        self._server.forget(self, error)
        self.closed.set_result(None)
        # Running tasks are not cancelled: a client disconnect must not interrupt a mutation.

    def stop_requests(self) -> None:
        """Stop reading and starting new requests."""
        self._is_stopping = True
        self.pause_reading(True)

    def _start_queued(self) -> None:
        """Start queued requests up to the limits, and pause reading while any remain queued."""
        left = 0 if self._has_yielded else self._server.limits.requests_max
        while (
            left
            and self._waiting
            and self._in_progress < self._server.limits.requests_max
            and not (self.is_write_paused or self._is_stopping)
        ):
            left -= 1
            head, header = self._waiting.popleft()
            try:
                message = decode(head.type_code, header)
                if type(message) not in self._server.allowed:
                    if type(message) is GetTransportStatus and self._caller.is_node:
                        self._reply(head.request_id, self._server.port.status())
                        continue
                    if type(message) is Relay and self._server.relay_target is not None:
                        self._start_relay(head, message.address, self._server.relay_target())
                        continue
                    raise ProtocolError(f"{type(message).__name__} is not accepted at this port")
                if head.payload_size:
                    raise ProtocolError(f"{type(message).__name__} has a payload, which this port does not accept")
            except ProtocolError as error:  # the frame was intact, so the connection remains usable
                self._reply(
                    head.request_id, ErrorReply.of(error if is_known(head.type_code) else unknown(head.type_code))
                )
                continue
            self._start(head, message)
        if not left and self._waiting and not self._has_yielded:
            self._has_yielded = True
            self.loop.call_soon(self._resume)
        if self._waiting or self._is_stopping or self._is_read_paused:
            self.pause_reading(bool(self._waiting) or self._is_stopping)

    def _start_relay(self, head: FrameHead, address: str, target: str | None) -> None:
        if self._in_progress or self._waiting or head.payload_size:
            raise ProtocolError("Relay must be the only request in progress on its connection, and has no payload")
        self.stop_requests()
        if address != target:
            self._reply(head.request_id, ErrorReply.of(Conflict("this master relays only to the leader it follows")))
            self.close()
            return
        self._in_progress += 1
        task = self.loop.create_task(self._open_relay(head.request_id, address))
        self._server.tasks.add(task)
        task.add_done_callback(self._server.tasks.discard)

    async def _open_relay(self, request_id: int, address: str) -> None:
        """Connect to `address`, reply, and hand this connection over. It stays registered at the port."""
        try:
            relay = await dial(address, Deadline.after(RELAY_CONNECT_S), lambda _: RelayEnd())
        except DfsError as error:
            self._reply(request_id, ErrorReply.of(error))
            self.close()
            return
        finally:
            self._in_progress -= 1
        self._reply(request_id, Done())
        self._flush()
        if self._transport is None or not self.is_open or self.is_write_paused or relay.transport.is_closing():
            relay.transport.abort()
            self.close()
            return
        self._relay, self._is_read_paused = relay, False
        relay.join(self._transport)
        seen_as = address_text(relay.transport.get_extra_info("sockname"))  # in the other node's logs and audit log
        log.info("connection_relayed", peer=self.peer, to=address, seen_as=seen_as)

    def _resume(self) -> None:
        self._has_yielded = False
        self._start_queued()

    def _start(self, head: FrameHead, message: Message) -> None:
        seconds = min(head.timeout_ms / 1000 or REQUEST_TIMEOUT_S, REQUEST_TIMEOUT_MAX_S)
        context = RequestContext(self.peer, head.request_id, Deadline.after(seconds), self._caller)
        answer = self._server.handler(message, context)
        if isinstance(answer, DirectFuture):
            if answer.is_done:
                self._reply(head.request_id, self._outcome(answer, head, message))
                return
            self._server.answers.add(answer)
            self._in_progress += 1
            answer.then(lambda known: self._ended(known, head, message))
            return
        task = self.loop.create_task(self._with_timeout(answer, message, seconds))
        self._server.tasks.add(task)
        self._in_progress += 1
        task.add_done_callback(lambda ended: self._ended(ended, head, message))

    async def _with_timeout(self, answer: Awaitable[Message], message: Message, seconds: float) -> Message:
        """Await a handler's reply, and cancel the handler REQUEST_GRACE_S after the request's timeout."""
        try:
            async with asyncio.timeout(seconds + REQUEST_GRACE_S) as scope:
                return await answer
        except TimeoutError:
            if not scope.expired():
                raise
            what = type(message).__name__
            log.error("request_cancelled", peer=self.peer, request=what, after_s=round(seconds, 3))
            raise DeadlineExceeded(f"{what} exceeded its timeout of {seconds:.1f} s and was cancelled") from None

    def _ended(self, answer: DirectFuture | asyncio.Task[Message], head: FrameHead, message: Message) -> None:
        self._in_progress -= 1
        if isinstance(answer, DirectFuture):
            self._server.answers.discard(answer)
            self._reply(head.request_id, self._outcome(answer, head, message))
        else:
            self._server.tasks.discard(answer)
            if not answer.cancelled():
                self._reply(head.request_id, self._outcome(answer, head, message))
        if self._waiting:
            self._start_queued()
        if self._is_draining and not self._in_progress:
            self.close()

    def _outcome(self, answer: DirectFuture | asyncio.Task[Message], head: FrameHead, message: Message) -> Message:
        try:
            return answer.result()
        except DfsError as error:
            return ErrorReply.of(error)
        except Exception:  # a bug; the client still needs a reply
            what = type(message).__name__
            log.exception("request_failed", peer=self.peer, request=what, request_id=head.request_id)
            return internal_error(what)

    def _reply(self, request_id: int, reply: Message) -> None:
        if not self.is_open:
            return
        self._used_s = time.monotonic()
        try:
            frame = encode_frame(reply.type_code, encode(reply), request_id=request_id)
        except FrameTooLarge as error:
            log.error("reply_too_large", peer=self.peer, reply=type(reply).__name__)
            reply = ErrorReply.of(error)
            frame = encode_frame(reply.type_code, encode(reply), request_id=request_id)
        self.write(frame, is_alone=not (self._in_progress or self._waiting))
