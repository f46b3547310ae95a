"""The blocking transport, for bulk data and simple calls. One thread at a time uses a connection.

A channel is broken after an error, and while a payload is only partly sent or read. A broken channel must not be reused
for another call.
"""

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, Self

from dfs.errors import ConnectionFailed, DfsError, InternalError, NotFound, ProtocolError
from dfs.net.blocking.pacing import Bandwidth
from dfs.net.blocking.stream import KERNEL_WAIT_MAX_S, SocketStream
from dfs.net.frames import PREFIX_SIZE, TYPE_CODE, FrameHead, decode_prefix, encode_frame, whole_frame
from dfs.net.messages import Done, ErrorReply, Message, decode, encode, is_known, unknown
from dfs.net.messages.transport import PROGRESS_ID_MIN, GetTransportStatus, Progress, Relay
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import NODE, Caller
from dfs.net.security.handshake import Handshake, admission
from dfs.net.security.port import BUSY, EVICTED, Eviction, Peer, Port
from dfs.net.sockets import is_own_address
from dfs.rules.checksum import Buffer
from dfs.runtime.clock import NOW, Deadline, StallTimeout
from dfs.system.sockets import MSG_MORE, wait_ready
lazy from dfs.net.blocking.unix_stream import UnixStream, port_name

SKIP_PIECE_SIZE = 64 * 1024  # bytes discarded per read
CLOSE_REASON_TIMEOUT_S = 1.0  # for sending the reason why a connection is closed
PROGRESS_TIMEOUT_S = 30.0  # for sending a `Progress`, which waits only if the peer has left thousands unread
UNIX_TIMEOUT_S = 0.5  # for the handshake on a Unix socket, before falling back to TCP
UNIX_RETRY_S = 10.0  # delay before a Unix socket whose handshake has failed is tried again
NOTHING: Final = memoryview(b"")
_PROGRESS: Final = Progress.type_code.to_bytes(2, "little")
_unix_retry_s: dict[str, float] = {}  # by an address of this machine: when that delay ends


class Received(NamedTuple):
    """A received message, followed on the stream by `payload_size` bytes.

    `timeout_ms` is how long the sender will wait for the reply; 0 means unspecified.
    """

    message: Message
    request_id: int
    timeout_ms: int
    payload_size: int

    def deadline(self, seconds_max: float) -> Deadline:
        """Return the sender's deadline, capped at `seconds_max` from now. It restarts while the reply is being sent."""
        seconds = min(self.timeout_ms / 1000 or seconds_max, seconds_max)
        return StallTimeout(time.monotonic() + seconds, seconds)


def expect[T: Message](reply: Message, cls: type[T]) -> T:
    """Return the reply if it is a `cls`. Otherwise raise the error that it carries, or `ProtocolError`."""
    if isinstance(reply, cls):
        return reply
    if isinstance(reply, ErrorReply):
        raise reply.error()
    raise ProtocolError(f"expected {cls.__name__}, received {type(reply).__name__}; do both sides run one release?")


class Channel:
    """An authenticated connection. Use it from one thread at a time; any thread may call `interrupt` and `close`.

    Every blocking method takes a deadline and raises `DeadlineExceeded` or `ConnectionFailed` (details: `address`).
    """

    def __init__(
        self, stream: SocketStream, caller: Caller | None = None, port: Port[SocketStream] | None = None
    ) -> None:
        """Wrap a stream that has completed the handshake. Most callers should use `connect`."""
        self.address = stream.address
        self.caller = caller  # the authenticated initiator of an accepted connection
        self.key: ClusterKey | None = None  # the credential of a dialled connection
        self.peer_level = 0  # the highest feature level that the peer of a dialled connection supports
        self.via = ""  # the address of the master that relays a dialled connection
        self._stream = stream
        self._port = port  # the listening port of an accepted connection
        self._payload_left = 0  # bytes announced by the peer, not yet read
        self._send_left = 0  # bytes announced to the peer, not yet sent
        self._request_id = 0
        self._gets_progress = False  # the last frame that was sent has asked for `Progress` frames
        self._is_broken = False
        self._idle_since_s = BUSY  # when an accepted connection began to wait for a request
        self._is_evicted = False
        self._undecoded: FrameHead | None = None  # the prefix of an intact frame whose header could not be decoded

    @classmethod
    def connect(
        cls,
        address: str,
        key: ClusterKey,
        deadline: Deadline,
        *,
        bulk: bool = False,
        via: str = "",
        bandwidth: Bandwidth | None = None,
        local: bool = True,
    ) -> Channel:
        """Return an authenticated connection. `bulk` tunes it for throughput.

        A direct bulk connection that would use TLS uses the server's Unix socket instead, if this machine has it and
        `local` permits. Loopback TCP without TLS is just as fast.

        With `via`, the follower at that address relays the connection, and its refusal is raised. Authentication and
        TLS remain end to end.

        Raise `ConnectionFailed`, `AuthenticationFailed`, `VersionMismatch`, `ProtocolError` (not a dfs port) or
        `DeadlineExceeded`.
        """
        dial = partial(SocketStream.connect, address, deadline, is_bulk=bulk, proxy=key.proxy, bandwidth=bandwidth)
        if via:
            dial = partial(cls._dial_through, via, address, key, deadline, bandwidth)
        may_be_local = local and bulk and key.encryption.dials_tls and not (via or key.proxy or bandwidth)
        found = _dial_locally(address, key, deadline) if may_be_local else None
        stream, peer_level = found or dialled_stream(dial, address, key, deadline)
        channel = cls(stream)
        channel.key, channel.via, channel.peer_level = key, via, peer_level
        return channel

    @classmethod
    def _dial_through(
        cls, via: str, address: str, key: ClusterKey, deadline: Deadline, bandwidth: Bandwidth | None = None
    ) -> SocketStream:
        with cls.connect(via, key, deadline, bandwidth=bandwidth) as follower:
            expect(follower.call(Relay(address), deadline), Done)
            deadline.restart()
            return follower._stream.relayed_to(address)

    # --- sending ------------------------------------------------------------------------------------

    def send(
        self,
        message: Message,
        deadline: Deadline,
        *,
        request_id: int = 0,
        payload: Buffer | None = None,
        payload_size: int | None = None,
    ) -> None:
        """Send a message, and its `payload` in the same system call.

        If only `payload_size` is given, the caller must send that many bytes next with `send_bytes` or `send_file`.
        """
        if self._send_left:
            raise self._misused(f"{self._send_left} bytes of the declared payload were not sent")
        body = None if payload is None else memoryview(payload).cast("B")
        size = (payload_size or 0) if body is None else len(body)
        if payload_size not in (None, size):
            raise ValueError(f"payload_size is {payload_size}, the payload has {size} bytes")
        timeout_ms = max(0, math.ceil((deadline.at_s - time.monotonic()) * 1000))
        head = encode_frame(
            message.type_code, encode(message), request_id=request_id, timeout_ms=timeout_ms, payload_size=size
        )
        self._gets_progress = request_id >= PROGRESS_ID_MIN and self.caller is None
        poll = self.wait_reply if self._gets_progress else None
        if body:
            self._stream.send_pair(head, body, deadline, poll)
        else:
            self._stream.send(head, deadline, MSG_MORE if size else 0, poll)
            self._send_left = size

    def send_bytes(self, data: Buffer, deadline: Deadline) -> None:
        """Send the next part of a payload whose size was declared in `send`."""
        view = memoryview(data).cast("B")
        left = self._remaining_after(len(view))
        self._stream.send(view, deadline, MSG_MORE if left else 0, self.wait_reply if self._gets_progress else None)
        self._send_left = left

    def send_descriptor(self, message: Message, fd: int, deadline: Deadline, *, request_id: int = 0) -> None:
        """Send a message without a payload over a Unix socket, with the file descriptor `fd` attached."""
        if self._send_left:
            raise self._misused(f"{self._send_left} bytes of the declared payload were not sent")
        self._stream.send_descriptor(
            encode_frame(message.type_code, encode(message), request_id=request_id), fd, deadline
        )

    def send_file(self, fd: int, offset: int, size: int, deadline: Deadline) -> None:
        """Send the next `size` bytes of the declared payload from a file, using sendfile unless TLS is in use.

        Raise `DiskFailed` if the file is unreadable or too short.
        """
        left = self._remaining_after(size)
        self._stream.send_file(fd, offset, size, deadline)
        self._send_left = left

    def _remaining_after(self, size: int) -> int:
        """Return how much of the declared payload remains after `size` more bytes; raise if they exceed it."""
        left = self._send_left - size
        if left < 0:
            raise self._misused(f"cannot send {size} bytes, only {self._send_left} remain in the payload")
        return left

    # --- receiving ----------------------------------------------------------------------------------

    def receive(self, deadline: Deadline) -> Received:
        """Wait for the next message. The caller must then consume its payload with `receive_into` or `skip_payload`.

        `Progress` frames are passed to the deadline. Raise `ProtocolError` for an invalid frame; the connection must
        then be closed.
        """
        if self._payload_left:
            raise self._misused(f"{self._payload_left} bytes of the last payload were not read")
        whole: FrameHead | None = None
        try:
            if (frame := whole_frame(self._stream.peek(deadline))) is not None:
                type_code, request_id, timeout_ms, payload_size, header = frame
                if is_known(type_code) and type_code != Progress.type_code:
                    self._stream.drop(PREFIX_SIZE + len(header))
                    self._payload_left = payload_size
                    return Received(decode(type_code, header), request_id, timeout_ms, payload_size)
            while self.caller is None and self._take_progress(deadline):
                pass
            head = decode_prefix(self._stream.take(PREFIX_SIZE, deadline))
            header = self._stream.take(head.header_size, deadline)
            head.check_header(header)
            whole = head
            message = decode(head.type_code, header)
        except ProtocolError as error:
            self._is_broken, self._undecoded = True, whole
            raise _with_address(error, self.address) from None
        self._payload_left = head.payload_size
        return Received(message, head.request_id, head.timeout_ms, head.payload_size)

    def wait_reply(self, until: Deadline, deadline: Deadline) -> bool:
        """Return whether a reply has begun to arrive by `until`. `Progress` frames are passed to `deadline`."""
        while self._stream.wait_readable(until, deadline):
            if not self._take_progress(deadline):
                return True
        return False

    def _take_progress(self, deadline: Deadline) -> bool:
        """Wait for the next frame; if it is a `Progress`, consume it and return True."""
        prefix = self._stream.take(PREFIX_SIZE, deadline)
        if prefix[TYPE_CODE] != _PROGRESS:
            self._stream.drop(-PREFIX_SIZE)
            return False
        head = decode_prefix(prefix)
        head.check_header(header := self._stream.take(head.header_size, deadline))
        progress = expect(decode(head.type_code, header), Progress)
        deadline.delivered(progress.size, max(1, progress.elapsed_ms) / 1000)
        return True

    def payload_timeout(self, request: Received, stall_s: float) -> StallTimeout:
        """Return the timeout for receiving a request's payload. It reports progress to a sender that asks for that."""
        now_s, on_slow = time.monotonic(), self._send_progress if request.request_id >= PROGRESS_ID_MIN else None
        return StallTimeout(now_s + stall_s, stall_s, on_slow, since_s=now_s)

    def _send_progress(self, size: int, seconds: float) -> None:
        self.send(Progress(size, round(seconds * 1000)), Deadline.after(PROGRESS_TIMEOUT_S))

    def receive_request(self, deadline: Deadline) -> Received:
        """Wait for the next request. Unlike `receive`, answer an unknown message type with `unsupported` and go on.

        A node's `GetTransportStatus` is also answered here.
        """
        while True:
            try:
                request = self._receive_while_idle(deadline)
            except ProtocolError:
                head = self._undecoded
                if head is None or is_known(head.type_code):
                    raise
            else:
                if type(request.message) is not GetTransportStatus or self._port is None or self.caller != NODE:
                    return request
                self.skip_payload(request.payload_size, deadline)
                self.send(self._port.status(), deadline, request_id=request.request_id)
                continue
            self._is_broken, self._payload_left = False, head.payload_size  # the frame was intact, so continue after it
            if (fd := self._stream.take_descriptor()) is not None:
                os.close(fd)
            self.skip_payload(head.payload_size, deadline)
            self.send(ErrorReply.of(unknown(head.type_code)), deadline, request_id=head.request_id)

    def _receive_while_idle(self, deadline: Deadline) -> Received:
        """Wait for the next message, unless the port evicts this connection first."""
        self._idle_since_s = time.monotonic()
        try:
            return self.receive(deadline)
        finally:
            self._idle_since_s = BUSY
            if self._is_evicted:  # not `send_close_reason`, because the EOF has marked the stream as broken
                self.send(EVICTED, Deadline.after(CLOSE_REASON_TIMEOUT_S))
                raise ConnectionFailed(EVICTED.text, address=self.address)

    def eviction(self) -> Eviction:
        """Return the functions with which a port evicts this accepted connection from another thread."""

        def close() -> None:
            self._is_evicted = True
            self.interrupt(reads_only=True)

        return Eviction(lambda: self._idle_since_s, close)

    def receive_into(self, buffer: memoryview, deadline: Deadline) -> None:
        """Fill `buffer` with the next bytes of the payload."""
        view = buffer.cast("B")
        if len(view) > self._payload_left:
            raise self._misused(f"cannot read {len(view)} bytes, only {self._payload_left} remain in the payload")
        self._stream.fill(view, deadline)
        self._payload_left -= len(view)

    def receive_bytes(self, size: int, deadline: Deadline) -> bytes:
        """Return the next `size` bytes of the payload."""
        if size > self._payload_left:
            raise self._misused(f"cannot read {size} bytes, only {self._payload_left} remain in the payload")
        data = self._stream.receive(size, deadline)
        self._payload_left -= size
        return data

    def skip_payload(self, size: int, deadline: Deadline) -> None:
        """Discard the next `size` bytes of the payload."""
        scratch = memoryview(bytearray(min(size, SKIP_PIECE_SIZE)))
        while size > 0:
            piece = scratch[: min(size, SKIP_PIECE_SIZE)]
            self.receive_into(piece, deadline)
            size -= len(piece)
            deadline.received(0)

    def take_descriptor(self) -> int:
        """Return the file descriptor attached to the last message (Unix sockets only). The caller then owns it."""
        fd = self._stream.take_descriptor()
        if fd is None:
            self._is_broken = True
            raise ProtocolError(
                f"did not receive the expected file descriptor from {self.address}; check the limit (ulimit -n)"
            )
        return fd

    def wait_readable(self, deadline: Deadline) -> bool:
        """Return whether data or EOF arrived before the deadline."""
        return self._stream.wait_readable(deadline)

    def fileno(self) -> int:
        """Return the socket's file descriptor for polling, or -1 if it is closed."""
        return self._stream.fileno()

    # --- calling ------------------------------------------------------------------------------------

    def ask[T: Message](
        self,
        message: Message,
        kind: type[T],
        deadline: Deadline,
        *,
        wait_s: float,
        request_id: int = 0,
        payload: memoryview = NOTHING,
    ) -> T | None:
        """Make a small call on the fast path, with one send and one receive.

        Return the reply if it is a `kind` and its payload exactly fills `payload`. `Message` matches any reply except
        an error other than `NotFound`, which is the ordinary answer to many lookups.

        Return None if no such reply arrived within the socket timeout, which is at most `wait_s`. The caller must then
        read the reply with `receive`, which reports any error. Raise a `DfsError` if the request or the payload could
        not be transferred completely.
        """
        timeout_ms = max(0, math.ceil((deadline.at_s - time.monotonic()) * 1000))
        request = encode_frame(message.type_code, encode(message), request_id=request_id, timeout_ms=timeout_ms)
        frame = whole_frame(self._stream.exchange(request, deadline, wait_s))
        if frame is None:
            return None
        type_code, answered_id, _, payload_size, header = frame  # a `Progress` fails the next checks by its ID
        is_kind = kind is Message or type_code == kind.type_code
        if not is_kind or answered_id != request_id or payload_size != len(payload):
            return None
        try:
            answer = decode(type_code, header)
        except ProtocolError:
            return None
        if type(answer) is ErrorReply and answer.code != NotFound.code:
            return None
        self._stream.drop(PREFIX_SIZE + len(header))
        if payload_size:
            self._stream.fill(payload, deadline)
        return answer  # type: ignore[return-value]  # the type code determines the class

    def call(self, message: Message, deadline: Deadline) -> Message:
        """Send a message and return its reply, which must have no payload. An `ErrorReply` is raised."""
        self._request_id += 1
        self.send(message, deadline, request_id=self._request_id)
        reply, request_id, _, payload_size = self.receive(deadline)
        if request_id != self._request_id or payload_size:
            self._is_broken = True
            if isinstance(reply, ErrorReply) and not request_id:
                raise reply.error()  # the peer's reason for closing the connection
            raise ProtocolError(
                f"{self.address} replied to request {request_id} with a payload of {payload_size} bytes; "
                f"expected a reply to request {self._request_id} without a payload"
            )
        if isinstance(reply, ErrorReply):
            raise reply.error()
        return reply

    def send_close_reason(self, error: DfsError, deadline: Deadline) -> None:
        """Send the reason for closing the connection, if the stream is still usable."""
        if not (self._send_left or self._stream.is_broken):
            with contextlib.suppress(DfsError):
                self.send(ErrorReply.of(error), deadline)
        self._is_broken = True

    # --- state --------------------------------------------------------------------------------------

    @property
    def is_encrypted(self) -> bool:
        return self._stream.is_encrypted

    @property
    def is_broken(self) -> bool:
        """Whether the stream is closed, lost or in the middle of a payload, and cannot be used for another call."""
        stream = self._stream
        if stream.is_encrypted and self.caller is None and stream.is_worn:  # the initiator decides when to reconnect
            return True
        return self._is_broken or stream.is_broken or stream.is_closed or bool(self._payload_left or self._send_left)

    def interrupt(self, *, reads_only: bool = False) -> None:
        """Shut the connection down, so that another thread that is blocked on it sees EOF."""
        self._stream.interrupt(reads_only=reads_only)

    def close(self) -> None:
        """Close the connection. This is idempotent."""
        self._stream.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _misused(self, reason: str) -> InternalError:
        self._is_broken = True
        return InternalError(f"a connection to {self.address} was misused: {reason}; this is a bug in dfs")


def first_readable(channels: Sequence[Channel], deadline: Deadline) -> Channel | None:
    """Return the first connection with data or EOF, or None at the deadline."""
    while True:  # a readable socket may hold only part of a TLS record, and an unreadable one may have buffered data
        for channel in channels:
            if channel.wait_readable(NOW):
                return channel
        if deadline.has_passed:
            return None
        with contextlib.suppress(OSError, ValueError):  # closed by another thread, which counts as EOF
            wait_ready([channel.fileno() for channel in channels], min(deadline.remaining_s(), KERNEL_WAIT_MAX_S))


# --- the handshake --------------------------------------------------------------------------------------------


def accept_stream(
    stream: SocketStream, key: ClusterKey, deadline: Deadline, address: str = "", port: Port[SocketStream] | None = None
) -> Channel:
    """Authenticate an accepted stream and return its channel. The stream is closed on any error.

    `address` is the configured address of the listening port. The caller must remove the stream from `port` later.
    """
    port = port or Port(key, address)
    handshake = key.acceptor(stream.endpoints(address, is_ours=True), is_encrypted=False, is_local=stream.is_local)
    with _closing_on_error(stream, handshake):
        is_encrypted = stream.starts_with_tls(deadline)
        binding = stream.start_tls(deadline, is_server=True) if is_encrypted else ""
    if is_encrypted:
        handshake = key.acceptor((binding, binding), is_encrypted=True)
    with _closing_on_error(stream, handshake):
        _run_handshake(stream, handshake, deadline)
        peer = Peer(stream.address, handshake.identity, is_private=is_encrypted or stream.is_local)
        channel = Channel(stream, handshake.caller, port)
        try:
            port.enter(stream, peer, stream.interrupt, channel.eviction())
        except DfsError as error:
            if handshake.caller.is_node:
                channel.send_close_reason(error, deadline)
            else:
                stream.send(admission(error), deadline)
            raise
        if not handshake.caller.is_node:
            stream.send(admission(None), deadline)
    return channel


def dialled_stream[StreamT: SocketStream](
    dial: Callable[[], StreamT], address: str, key: ClusterKey, deadline: Deadline
) -> tuple[StreamT, int]:
    """Connect to `address` by calling `dial`, authenticate, and return the stream and the peer's feature level.

    A peer that refuses plaintext is dialled again with TLS. A Unix socket has no TLS.
    """
    while True:
        stream = dial()
        handshake = key.initiator(stream.endpoints(address, is_ours=False), is_encrypted=False)
        if key.encryption.dials_tls and not stream.is_local:
            with _closing_on_error(stream, handshake):
                binding = stream.start_tls(deadline, is_server=False)
            handshake = key.initiator((binding, binding), is_encrypted=True)
        try:
            with _closing_on_error(stream, handshake):
                _run_handshake(stream, handshake, deadline)
        except DfsError:
            if stream.is_local or not handshake.is_tls_required:
                raise
            key.encryption.dials_tls = True
        else:
            return stream, handshake.peer_level


def _dial_locally(address: str, key: ClusterKey, deadline: Deadline) -> tuple[SocketStream, int] | None:
    """Connect to the Unix socket of a port on this machine, as `dialled_stream` does, or return None.

    No error is reported, because any process may own the socket. If the server has refused, it does so again over TCP.
    """
    if time.monotonic() < _unix_retry_s.get(address, 0.0) or not is_own_address(address):
        return None
    attempt = Deadline.after(min(UNIX_TIMEOUT_S, deadline.remaining_s() / 4))
    try:
        stream = UnixStream.dial(port_name(address), address, attempt)
    except DfsError:
        return None
    try:
        return dialled_stream(lambda: stream, address, key, attempt)
    except DfsError:
        _unix_retry_s[address] = time.monotonic() + UNIX_RETRY_S
        return None


def _run_handshake(stream: SocketStream, handshake: Handshake, deadline: Deadline) -> None:
    if hello := handshake.start():
        stream.send(hello, deadline)
    while not handshake.is_done:
        answer = handshake.receive(bytes(stream.take(handshake.needed, deadline)))
        deadline.restart()
        if answer:
            stream.send(answer, deadline)


@contextlib.contextmanager
def _closing_on_error(stream: SocketStream, handshake: Handshake) -> Iterator[None]:
    """Close the stream if a step of the handshake fails, and explain a lost connection."""
    try:
        yield
    except DfsError as error:
        is_lost = isinstance(error, ConnectionFailed) and stream.is_broken
        stream.close()
        if not is_lost:
            raise _with_address(error, stream.address) from None
        error = handshake.end_of_stream(stream.address)
        if stream.proxy and handshake.is_unanswered:
            why = f"the proxy {stream.proxy} cannot reach it; is the daemon running?"
            error = ConnectionFailed(f"cannot connect to {stream.address}: {why}", address=stream.address)
        raise error from None
    except BaseException:
        stream.close()
        raise


def _with_address(error: DfsError, address: str) -> DfsError:
    """Add the peer's address to the message and details of an error, and return it."""
    error.details.setdefault("address", address)
    if address not in error.message:
        error.message = f"{address}: {error.message}"
    return error
