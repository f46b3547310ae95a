"""The asyncio client, which multiplexes calls over one connection, and the base class it shares with the server.

A `FrameConnection` handles frames without payloads. It parses incoming frames, coalesces the writes of one event loop
iteration, and closes a stalled connection. It must be used from a single event loop, which may be uvloop.
"""

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, LimitExceeded, Overloaded, ProtocolError
from dfs.net.frames import FrameHead, FrameParser, encode_frame
from dfs.net.messages import ErrorReply, Message, decode, encode
from dfs.net.resolver import NAMES
from dfs.net.security.auth import ClusterKey
from dfs.net.security.handshake import HANDSHAKE_TIMEOUT_S, TLS_FIRST_BYTE, Handshake, Role
from dfs.net.sockets import (
    address_text,
    connect_error,
    connect_timeout_s,
    endpoint_text,
    is_self_connected,
    lost_error,
    name_error,
    tls_handshake_error,
    tune,
)
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline
lazy from dfs.net.security.tls import TlsSession, server_identity

CALLS_MAX: Final = 1024  # outstanding calls per channel
WRITE_BUFFER_HIGH: Final = 1024 * 1024  # unsent bytes above which no new request is started (backpressure)
WRITE_BUFFER_MAX: Final = 64 * 1024 * 1024  # unsent bytes above which the peer is disconnected
STALL_TIMEOUT_S: Final = 30.0  # disconnect a peer that reads nothing, or stops within a frame, for this long


class FrameConnection(asyncio.Protocol):
    """Base class of client and server connections. Subclasses implement the hooks `ready`, `received` and `ended`."""

    def __init__(
        self,
        role: Role,
        key: ClusterKey,
        address: str,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        stall_timeout_s: float = STALL_TIMEOUT_S,
    ) -> None:
        """Set up one side of a connection. `address` is the listening side's address, as configured or dialled.

        The listening side detects TLS from the first bytes.
        """
        self.peer = "unknown"
        self.failure: DfsError | None = None  # the reason why this side aborted the connection
        self.loop = asyncio.get_running_loop()
        self.is_write_paused = False
        self.handshake: Handshake  # set by `connection_made`
        self._role, self._key, self._address = role, key, address
        self._tls: TlsSession | None = None
        self._is_kind_known = role is Role.INITIATOR
        self._handshake_timeout_s = handshake_timeout_s
        self._stall_timeout_s = stall_timeout_s
        self._pending = bytearray()  # buffered handshake bytes
        self._parser = FrameParser()
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._out_size = 0  # total bytes in `_out`
        self._is_read_paused = False
        self._partial_since_s: float | None = None  # when the last bytes of an incomplete frame arrived
        self._timers: dict[str, asyncio.TimerHandle] = {}

    # --- hooks ----------------------------------------------------------------------------------------

    def ready(self) -> None:
        """Called when the peer has authenticated."""

    def received(self, frames: list[tuple[FrameHead, bytes]]) -> None:
        """Called with one or more received frames."""

    def receiving(self, head: FrameHead, size: int) -> None:
        """Called when `size` bytes have arrived that leave the frame with this prefix incomplete."""

    def writable(self) -> None:
        """Called when the write buffer has drained."""

    def ended(self, error: DfsError) -> None:
        """Called once when the connection has closed, and only after `connection_made`."""

    # --- for subclasses -------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    @property
    def has_tls(self) -> bool:
        """Whether the TLS handshake is complete."""
        return self._tls is not None and bool(self._tls.binding)

    def write(self, frame: bytes, *, is_alone: bool = False) -> None:
        """Queue a frame, to be sent with the others at the end of this event loop iteration.

        Send immediately if `is_alone` promises that no other frame follows, or if the queue is large enough that
        backpressure must take effect.
        """
        transport = self._transport
        if is_alone and not self._out and transport is not None and not transport.get_write_buffer_size():
            if not transport.is_closing():
                transport.write(frame if self._tls is None else self._encrypt(frame))
            return
        self._out_size += len(frame)
        is_due = is_alone or self._out_size > WRITE_BUFFER_HIGH
        if not self._out and not is_due:
            self.loop.call_soon(self._flush)
        self._out.append(frame)
        if is_due:
            self._flush()

    def pause_reading(self, is_paused: bool) -> None:
        """Pause or resume reading from the peer."""
        if is_paused == self._is_read_paused or self._transport is None or self._transport.is_closing():
            return
        self._is_read_paused = is_paused
        if is_paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()
            if self._partial_since_s is not None:
                self._partial_since_s = self.loop.time()  # the pause does not count against the peer

    def fail(self, error: DfsError) -> None:
        """Abort the connection and discard unsent data."""
        if self.failure is None:
            self.failure = error
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Send the queued frames, then close the connection."""
        if self._transport is not None:
            self._flush()
            self._transport.close()

    # --- asyncio.Protocol -----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH)
        self.peer = address_text(transport.get_extra_info("peername"))
        sock = cast(socket.socket, transport.get_extra_info("socket"))
        try:
            endpoint = endpoint_text(sock.getsockname() if self._role is Role.ACCEPTOR else sock.getpeername())
        except OSError as error:  # the peer has already disconnected
            endpoint = ""
            self.fail(lost_error(self.peer, error))
        self.handshake = self._new_handshake((endpoint, self._address))
        with contextlib.suppress(OSError):
            tune(sock, is_bulk=False)
            if is_self_connected(sock):
                why = f"cannot connect to {self.peer}: connection refused; is the daemon running?"
                self.fail(ConnectionFailed(why, address=self.peer))
                return
        self._after("handshake", self._handshake_timeout_s, "the peer did not authenticate in time")
        if self._role is Role.INITIATOR and self._key.encryption.dials_tls:
            self._start_tls(b"")
        elif hello := self.handshake.start():
            self._transport.write(hello)

    def data_received(self, data: bytes) -> None:
        if self._tls is not None:
            self._tls_received(self._tls, data)
        elif self._is_kind_known or data[0] != TLS_FIRST_BYTE:
            self._is_kind_known = True
            self.plaintext_received(data)
        else:
            self._start_tls(data)

    def plaintext_received(self, data: bytes) -> None:
        """Process received bytes, after any decryption."""
        try:
            if not self.handshake.is_done:
                data = self._run_handshake(data)
            if data and self.is_open:
                self._parse(data)
        except DfsError as error:
            self.fail(error)

    def pause_writing(self) -> None:
        self.is_write_paused = True
        self._check_reading(math.inf)

    def _check_reading(self, unsent_before: float) -> None:
        """Abort the connection if the write buffer has not shrunk since the last check; otherwise check again later."""
        assert self._transport is not None
        if (unsent := self._transport.get_write_buffer_size()) < unsent_before:
            self._timers["write"] = self.loop.call_later(self._stall_timeout_s, self._check_reading, unsent)
        else:
            self._expire("the peer stopped reading")

    def resume_writing(self) -> None:
        self.is_write_paused = False
        self._cancel("write")
        self.writable()

    def connection_lost(self, exc: Exception | None) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._out.clear()
        if self.failure is not None:
            error = self.failure
        elif not self.handshake.is_done:
            error = self.handshake.end_of_stream(self.peer)
        else:
            error = lost_error(self.peer, exc if isinstance(exc, OSError) else None)
        self.ended(error)

    # --- internals ------------------------------------------------------------------------------------

    def _new_handshake(self, endpoints: tuple[str, str]) -> Handshake:
        if self._role is Role.INITIATOR:
            return self._key.initiator(endpoints, is_encrypted=self._tls is not None)
        return self._key.acceptor(endpoints, is_encrypted=self._tls is not None)

    def _start_tls(self, data: bytes) -> None:
        self._tls = TlsSession(server_identity() if self._role is Role.ACCEPTOR else None)
        self._tls_received(self._tls, data)

    def _tls_received(self, tls: TlsSession, data: bytes) -> None:
        try:
            if not tls.binding:
                assert self._transport is not None
                self._transport.write(tls.negotiate(data))
                if not self.has_tls:
                    return
                self.handshake, data = self._new_handshake((tls.binding, tls.binding)), b""
                self._send(self.handshake.start())
            data = tls.decrypt(data)
        except OSError as error:
            self.fail(lost_error(self.peer, error) if tls.binding else tls_handshake_error(error))
            return
        if data:
            self.plaintext_received(data)

    def _encrypt(self, data: bytes) -> bytes:
        assert self._tls is not None
        try:
            return self._tls.encrypt(data)
        except OSError as error:
            self.loop.call_soon(self.fail, lost_error(self.peer, error))
            return b""

    def _send(self, data: bytes) -> None:
        if data and self._transport is not None and not self._transport.is_closing():
            self._transport.write(data if self._tls is None else self._encrypt(data))

    def _run_handshake(self, data: bytes) -> bytes:
        """Feed `data` to the handshake, buffering an incomplete step, and return the bytes after the handshake."""
        self._pending += data
        while self.is_open and len(self._pending) >= self.handshake.needed:
            step = bytes(self._pending[: self.handshake.needed])
            del self._pending[: self.handshake.needed]
            self._send(self.handshake.receive(step))
            if self.handshake.is_done:
                self._cancel("handshake")
                self.ready()
                rest = bytes(self._pending)
                self._pending.clear()
                return rest
        return b""

    def _parse(self, data: bytes) -> None:
        frames = self._parser.feed(data)
        if not self._parser.has_partial:
            self._partial_since_s = None
        else:
            self._partial_since_s = self.loop.time()
            if self._parser.head is not None:
                self.receiving(self._parser.head, len(data))
            if "frame" not in self._timers:
                self._timers["frame"] = self.loop.call_later(self._stall_timeout_s, self._check_partial)
        if frames:
            self.received(frames)

    def _check_partial(self) -> None:
        """Abort the connection if an incomplete frame has not grown for too long, unless reading is paused."""
        del self._timers["frame"]
        if self._partial_since_s is None:
            return
        now = self.loop.time()
        if self._is_read_paused:
            self._partial_since_s = now
        left_s = self._partial_since_s + self._stall_timeout_s - now
        if left_s <= 0:
            self._expire("the peer left a frame incomplete")
        else:
            self._timers["frame"] = self.loop.call_later(left_s, self._check_partial)

    def _flush(self) -> None:
        if self._out and self._transport is not None and not self._transport.is_closing():
            self._send(self._out[0] if len(self._out) == 1 else b"".join(self._out))
            if self._transport.get_write_buffer_size() > WRITE_BUFFER_MAX:
                self.fail(LimitExceeded(f"{self.peer} left more than {WRITE_BUFFER_MAX} bytes of replies unread"))
        self._out.clear()
        self._out_size = 0

    def _after(self, name: str, seconds: float, why: str) -> None:
        self._timers[name] = self.loop.call_later(seconds, self._expire, why)

    def _cancel(self, name: str) -> None:
        if timer := self._timers.pop(name, None):
            timer.cancel()

    def _expire(self, why: str) -> None:
        self.fail(DeadlineExceeded(f"the connection to {self.peer} timed out: {why}", address=self.peer))


class _ClientConnection(FrameConnection):
    """The connection of an `AioChannel`. It matches replies to calls by request ID."""

    def __init__(self, address: str, key: ClusterKey, handshake_timeout_s: float) -> None:
        super().__init__(Role.INITIATOR, key, address, handshake_timeout_s)
        self.calls: dict[int, asyncio.Future[Message]] = {}
        self.authenticated: asyncio.Future[None] = self.loop.create_future()
        self.authenticated.add_done_callback(_retrieve)
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self.may_write = asyncio.Event()
        self.may_write.set()

    def ready(self) -> None:
        if not self.authenticated.done():
            self.authenticated.set_result(None)

    def received(self, frames: list[tuple[FrameHead, bytes]]) -> None:
        for head, header in frames:
            call = self.calls.pop(head.request_id, None)
            if call is None or call.done():
                continue  # the caller has stopped waiting
            try:
                if head.payload_size:
                    raise ProtocolError(f"{self._address} replied with an unexpected payload")
                call.set_result(decode(head.type_code, header))
            except ProtocolError as error:
                call.set_exception(error)

    def pause_writing(self) -> None:
        super().pause_writing()
        self.may_write.clear()

    def writable(self) -> None:
        self.may_write.set()

    def ended(self, error: DfsError) -> None:
        if not self.authenticated.done():
            error.details.setdefault("address", self._address)
            self.authenticated.set_exception(error)
        for call in self.calls.values():
            if not call.done():
                call.set_exception(ConnectionFailed(error.message, address=self._address))
        self.calls.clear()
        self.may_write.set()
        self.closed.set_result(None)


class AioChannel:
    """An authenticated connection that multiplexes concurrent calls. Use it from a single event loop."""

    def __init__(self, address: str, connection: _ClientConnection) -> None:
        self.address = address
        self._connection = connection
        self._request_id = 0

    @classmethod
    async def connect(cls, address: str, key: ClusterKey, deadline: Deadline) -> AioChannel:
        """Return an authenticated connection; raise `ConnectionFailed`, `AuthenticationFailed`, `VersionMismatch`,
        `ProtocolError` (not a dfs port) or `DeadlineExceeded`."""
        while True:
            connection = await dial(address, deadline, partial(_ClientConnection, address, key))
            try:
                async with asyncio.timeout(deadline.remaining_s()):
                    await connection.authenticated
                return cls(address, connection)
            except DfsError:
                if not connection.handshake.is_tls_required:
                    raise
                key.encryption.dials_tls = True
            except TimeoutError as error:
                connection.fail(ConnectionFailed("connection attempt abandoned"))
                raise connect_error(address, error) from None
            except BaseException:
                connection.fail(ConnectionFailed("connection attempt abandoned"))
                raise

    async def call(self, message: Message, deadline: Deadline, *, payload: bytes = b"") -> Message:
        """Send a message with an optional small payload and return the reply. An `ErrorReply` is raised.

        Raise `ConnectionFailed`, `DeadlineExceeded`, or `Overloaded` if CALLS_MAX calls are outstanding. A call that is
        cancelled or times out does not affect the others.
        """
        connection = self._connection
        doing = f"waiting for {self.address}"
        if connection.is_write_paused:
            await self._wait_writable(deadline, doing)
        if not connection.is_open:
            why = f"lost the connection to {self.address}; the node may have stopped"
            raise ConnectionFailed(why, address=self.address)
        if len(connection.calls) >= CALLS_MAX:
            raise Overloaded(
                f"{CALLS_MAX} calls to {self.address} are already outstanding; wait for some of them to finish"
            )
        seconds = deadline.check(doing)
        self._request_id += 1
        request_id = self._request_id
        timeout_ms = math.ceil(seconds * 1000)
        frame = encode_frame(
            message.type_code, encode(message), request_id=request_id, timeout_ms=timeout_ms, payload_size=len(payload)
        )
        connection.write(frame + payload if payload else frame)
        call: asyncio.Future[Message] = connection.loop.create_future()
        connection.calls[request_id] = call
        timer = connection.loop.call_later(seconds, _expire, call, doing)
        try:
            reply = await call
        finally:
            timer.cancel()
            connection.calls.pop(request_id, None)
        if isinstance(reply, ErrorReply):
            raise reply.error()
        return reply

    async def _wait_writable(self, deadline: Deadline, doing: str) -> None:
        try:
            async with asyncio.timeout(deadline.check(doing)):
                await self._connection.may_write.wait()
        except TimeoutError:
            raise DeadlineExceeded(f"the deadline passed while {doing}, which has stopped reading") from None

    @property
    def is_broken(self) -> bool:
        """Whether the connection is closed or closing."""
        return not self._connection.is_open

    async def wait_closed(self) -> None:
        await asyncio.shield(self._connection.closed)

    def abort(self) -> None:
        """Close the connection at once, without sending what is queued. The outstanding calls fail."""
        self._connection.fail(ConnectionFailed(f"the connection to {self.address} was closed"))

    async def close(self) -> None:
        """Close the connection and fail the outstanding calls. This is idempotent."""
        self._connection.close()
        if not self._connection.closed.done():
            await asyncio.wait([self._connection.closed], timeout=1.0)
            self._connection.fail(ConnectionFailed("closed"))


async def dial[ProtocolT: asyncio.Protocol](
    address: str, deadline: Deadline, make: Callable[[float], ProtocolT]
) -> ProtocolT:
    """Connect to the first resolved address that accepts; raise `ConnectionFailed` or `DeadlineExceeded`.

    `make` returns the connection's protocol, given the seconds that are left.
    """
    host, port = split_address(address)
    doing = f"connecting to {address}"
    try:
        candidates = await NAMES.resolve_async(host, deadline.check(doing))
    except (OSError, UnicodeError) as error:
        raise name_error(address, error) from None
    failure: DfsError = ConnectionFailed(f"cannot connect to {address}: it has no network address", address=address)
    for left, resolved in zip(range(len(candidates), 0, -1), candidates, strict=True):
        seconds = deadline.check(doing)
        made = partial(make, seconds)
        try:
            async with asyncio.timeout(connect_timeout_s(seconds, left)):
                return (await asyncio.get_running_loop().create_connection(made, resolved.host, port))[1]
        except OSError as error:
            NAMES.failed(host, resolved)
            failure = connect_error(address, error)
    raise failure


def _expire(call: asyncio.Future[Message], doing: str) -> None:
    if not call.done():
        call.set_exception(DeadlineExceeded(f"the deadline passed while {doing}; try again, or allow more time"))


def _retrieve(future: asyncio.Future[None]) -> None:
    """Mark a future's exception as retrieved, because the future may no longer have a waiter."""
    if not future.cancelled():
        future.exception()
