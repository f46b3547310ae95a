"""The asyncio client, which carries many calls at once over one connection, and what it shares with the server.

A FrameConnection speaks frames without payload: it cuts bytes into frames, gathers what is written in one turn of the
loop, and ends a connection that does not move. Used from one loop only; any will do, uvloop too.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import time
from functools import partial
from typing import Final, cast

from dfs.clock import Deadline
from dfs.config import split_address
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, LimitExceeded, Overloaded, ProtocolError
from dfs.net.auth import ClusterKey
from dfs.net.frames import FrameHead, FrameParser, encode_frame
from dfs.net.messages import ErrorReply, Message, decode, encode
from dfs.net.resolver import NAMES
from dfs.net.session import HANDSHAKE_TIMEOUT_S, Handshake, Role
from dfs.net.sockets import (
    address_text,
    connect_error,
    is_self_connected,
    lost_error,
    name_error,
    place_text,
    share_s,
    tune,
)

CALLS_MAX: Final = 1024  # of one channel that wait for their reply
WRITE_BUFFER_HIGH: Final = 1024 * 1024  # bytes not yet taken by the kernel: above this nothing new is begun
WRITE_BUFFER_MAX: Final = 64 * 1024 * 1024  # bytes: above this the peer is cut off
STALL_TIMEOUT_S: Final = 30.0  # a peer that takes nothing, or leaves a frame unfinished, for so long is cut off


class FrameConnection(asyncio.Protocol):
    """Base of both sides; used from its loop only. Subclasses fill in the hooks `ready`, `received` and `ended`."""

    def __init__(
        self,
        role: Role,
        key: ClusterKey,
        address: str,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        stall_timeout_s: float = STALL_TIMEOUT_S,
        *,
        is_old: bool = False,
    ) -> None:
        """`address`: of the accepting end, as configured, or as dialled. `is_old`: an initiator says the old hello."""
        self.peer = "unknown"
        self.failure: DfsError | None = None  # why this side gave the connection up
        self.loop = asyncio.get_running_loop()
        self.is_write_paused = False
        self.handshake: Handshake  # from `connection_made` on
        self._role, self._key, self._address, self._is_old = role, key, address, is_old
        self._handshake_timeout_s = handshake_timeout_s
        self._stall_timeout_s = stall_timeout_s
        self._early = bytearray()  # handshake bytes that came in pieces
        self._parser = FrameParser()
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._out_size = 0  # bytes of them
        self._is_read_paused = False
        self._partial_since_s: float | None = None  # when the unfinished frame last grew by a whole frame
        self._timers: dict[str, asyncio.TimerHandle] = {}

    # --- hooks ----------------------------------------------------------------------------------------

    def ready(self) -> None:
        """The peer has proved itself."""

    def received(self, frames: list[tuple[FrameHead, bytes]]) -> None:
        """Frames came; never empty."""

    def writable(self) -> None:
        """The peer takes bytes again."""

    def ended(self, error: DfsError) -> None:
        """The connection is gone. Called once, and only after `connection_made`."""

    # --- for subclasses -------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    def write(self, frame: bytes, *, is_alone: bool = False) -> None:
        """Send a frame at the end of this turn of the loop, together with all others of the turn; at once when it is
        known to be alone, or when they are so much that it must show whether the peer takes them."""
        transport = self._transport
        if is_alone and not self._out and transport is not None and not transport.get_write_buffer_size():
            if not transport.is_closing():
                transport.write(frame)
            return
        self._out_size += len(frame)
        is_due = is_alone or self._out_size > WRITE_BUFFER_HIGH
        if not self._out and not is_due:
            self.loop.call_soon(self._flush)
        self._out.append(frame)
        if is_due:
            self._flush()

    def pause_reading(self, is_paused: bool) -> None:
        """Stop or resume taking bytes from the peer."""
        if is_paused == self._is_read_paused or self._transport is None or self._transport.is_closing():
            return
        self._is_read_paused = is_paused
        if is_paused:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()
            if self._partial_since_s is not None:
                self._partial_since_s = self.loop.time()  # it was this side that did not read

    def fail(self, error: DfsError) -> None:
        """Give the connection up at once; what was not sent is dropped."""
        if self.failure is None:
            self.failure = error
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Send what was written, then end the connection."""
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
            place = place_text(sock.getsockname() if self._role is Role.ACCEPTOR else sock.getpeername())
        except OSError as error:  # the peer has gone already
            place = ""
            self.fail(lost_error(self.peer, error))
        self.handshake = self._key.handshake(self._role, (place, self._address), is_old=self._is_old)
        with contextlib.suppress(OSError):
            tune(sock, is_bulk=False)
            if is_self_connected(sock):
                why = f"cannot connect to {self.peer}: nobody listens there; is the daemon running?"
                self.fail(ConnectionFailed(why, address=self.peer))
                return
        self._after("handshake", self._handshake_timeout_s, "it did not prove itself in time")
        if hello := self.handshake.start():
            self._transport.write(hello)

    def data_received(self, data: bytes) -> None:
        try:
            if not self.handshake.is_done:
                data = self._shake_hands(data)
            if data and self.is_open:
                self._cut(data)
        except DfsError as error:
            self.fail(error)

    def pause_writing(self) -> None:
        self.is_write_paused = True
        self._after("write", self._stall_timeout_s, "it does not take our bytes")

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

    # --- inside ---------------------------------------------------------------------------------------

    def _shake_hands(self, data: bytes) -> bytes:
        """Take handshake bytes; return what came after them. Keeps less than one step of the handshake."""
        assert self._transport is not None
        self._early += data
        while len(self._early) >= self.handshake.needed:
            step = bytes(self._early[: self.handshake.needed])
            del self._early[: self.handshake.needed]
            if answer := self.handshake.receive(step):
                self._transport.write(answer)
            if self.handshake.is_done:
                self._cancel("handshake")
                self.ready()
                rest = bytes(self._early)
                self._early.clear()
                return rest
        return b""

    def _cut(self, data: bytes) -> None:
        frames = self._parser.feed(data)
        if not self._parser.has_partial:
            self._partial_since_s = None
        elif frames or self._partial_since_s is None:
            self._partial_since_s = self.loop.time()
            if "frame" not in self._timers:
                self._timers["frame"] = self.loop.call_later(self._stall_timeout_s, self._check_partial)
        if frames:
            self.received(frames)

    def _check_partial(self) -> None:
        """End a connection whose frame stays unfinished, unless it is this side that does not read."""
        del self._timers["frame"]
        if self._partial_since_s is None:
            return
        now = self.loop.time()
        if self._is_read_paused:
            self._partial_since_s = now
        left_s = self._partial_since_s + self._stall_timeout_s - now
        if left_s <= 0:
            self._expire("it left a frame unfinished")
        else:
            self._timers["frame"] = self.loop.call_later(left_s, self._check_partial)

    def _flush(self) -> None:
        if self._out and self._transport is not None and not self._transport.is_closing():
            self._transport.write(self._out[0] if len(self._out) == 1 else b"".join(self._out))
            if self._transport.get_write_buffer_size() > WRITE_BUFFER_MAX:
                self.fail(LimitExceeded(f"{self.peer} let more than {WRITE_BUFFER_MAX} bytes of replies pile up"))
        self._out.clear()
        self._out_size = 0

    def _after(self, name: str, seconds: float, why: str) -> None:
        self._timers[name] = self.loop.call_later(seconds, self._expire, why)

    def _cancel(self, name: str) -> None:
        if timer := self._timers.pop(name, None):
            timer.cancel()

    def _expire(self, why: str) -> None:
        self.fail(DeadlineExceeded(f"the connection to {self.peer} was given up: {why}", address=self.peer))


class _ClientConnection(FrameConnection):
    """The connection of an AioChannel: replies find their calls by request id."""

    def __init__(self, address: str, key: ClusterKey, handshake_timeout_s: float, *, is_old: bool) -> None:
        super().__init__(Role.INITIATOR, key, address, handshake_timeout_s, is_old=is_old)
        self.calls: dict[int, asyncio.Future[Message]] = {}
        self.authenticated: asyncio.Future[None] = self.loop.create_future()
        self.authenticated.add_done_callback(_retrieve)
        self.closed: asyncio.Future[None] = self.loop.create_future()
        self.may_write = asyncio.Event()
        self.may_write.set()

    def ready(self) -> None:
        is_past_old = self.handshake.is_past_old
        self._key.hellos.understood(self._address, time.monotonic(), is_old=self._is_old, is_past_old=is_past_old)
        if not self.authenticated.done():
            self.authenticated.set_result(None)

    def received(self, frames: list[tuple[FrameHead, bytes]]) -> None:
        for head, header in frames:
            call = self.calls.pop(head.request_id, None)
            if call is None or call.done():
                continue  # the caller has stopped waiting
            try:
                if head.payload_size:
                    raise ProtocolError(f"{self._address} answered with a payload where none was asked for")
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
    """One authenticated connection that carries many calls at once. Used from one loop."""

    def __init__(self, address: str, connection: _ClientConnection) -> None:
        self.address = address
        self._connection = connection
        self._request_id = 0

    @classmethod
    async def connect(cls, address: str, key: ClusterKey, deadline: Deadline) -> AioChannel:
        """Return an authenticated connection; raise `ConnectionFailed`, `AuthenticationFailed`, `VersionMismatch`,
        `ProtocolError` (not a dfs port) or `DeadlineExceeded`."""
        hellos = key.hellos.to_try(address, time.monotonic())
        while True:
            connection = await _dialled(address, key, deadline, is_old=hellos.pop(0))
            try:
                async with asyncio.timeout(deadline.remaining_s()):
                    await connection.authenticated
                return cls(address, connection)
            except DfsError:
                if not (hellos and connection.handshake.may_know_other_hello):
                    raise
            except TimeoutError as error:
                connection.fail(ConnectionFailed("given up"))
                raise connect_error(address, error) from None
            except BaseException:
                connection.fail(ConnectionFailed("given up"))
                raise

    async def call(self, message: Message, deadline: Deadline, *, payload: bytes = b"") -> Message:
        """Send a message, and a small payload with it; return its reply. An `ErrorReply` is raised as its error.

        Raise `ConnectionFailed`, `DeadlineExceeded`, or `Overloaded` when CALLS_MAX calls wait already. A call that is
        cancelled or late does no harm to the others.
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
                f"{CALLS_MAX} calls to {self.address} wait for their replies already; wait for some of them"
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
            raise DeadlineExceeded(f"the deadline passed while {doing}, which takes no more bytes") from None

    @property
    def is_broken(self) -> bool:
        """Whether the connection is gone."""
        return not self._connection.is_open

    async def close(self) -> None:
        """End the connection; calls that wait fail. Again is harmless."""
        self._connection.close()
        if not self._connection.closed.done():
            await asyncio.wait([self._connection.closed], timeout=1.0)
            self._connection.fail(ConnectionFailed("closed"))


async def _dialled(address: str, key: ClusterKey, deadline: Deadline, *, is_old: bool) -> _ClientConnection:
    """Return a connection that was made, at the first address of the name that takes one; raise as `connect`."""
    host, port = split_address(address)
    doing = f"connecting to {address}"
    try:
        places = await NAMES.places_soon(host, deadline.check(doing))
    except (OSError, UnicodeError) as error:
        raise name_error(address, error) from None
    failure: DfsError = ConnectionFailed(f"cannot connect to {address}: it has no network address", address=address)
    for left, place in zip(range(len(places), 0, -1), places, strict=True):
        seconds = deadline.check(doing)
        made = partial(_ClientConnection, address, key, seconds, is_old=is_old)
        try:
            async with asyncio.timeout(share_s(seconds, left)):
                return (await asyncio.get_running_loop().create_connection(made, place.host, port))[1]
        except OSError as error:
            NAMES.failed(host, place)
            failure = connect_error(address, error)
    raise failure


def _expire(call: asyncio.Future[Message], doing: str) -> None:
    if not call.done():
        call.set_exception(DeadlineExceeded(f"the deadline passed while {doing}; try again, or allow more time"))


def _retrieve(future: asyncio.Future[None]) -> None:
    """Mark the error of a future as seen: nobody may wait for it any more."""
    if not future.cancelled():
        future.exception()
