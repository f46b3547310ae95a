"""Tests that the blocking and asyncio transports interoperate, in every pairing of client and server.

Both servers must also treat misbehaving peers identically. All connections use loopback.
"""

import asyncio
import contextlib
import logging
import secrets
import socket
import struct
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

import pytest

from dfs.errors import (
    IDLE_CLOSED,
    AuthenticationFailed,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    NotFound,
    Overloaded,
    ProtocolError,
    Unsupported,
)
from dfs.net.aio.channel import AioChannel
from dfs.net.aio.server import AioLimits, AioServer, RequestContext
from dfs.net.blocking.channel import Channel, first_readable
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.frames import (
    HEADER_SIZE_MAX,
    MAGIC,
    PAYLOAD_SIZE_MAX,
    PREFIX_SIZE,
    VERSION,
    decode_prefix,
    encode_frame,
)
from dfs.net.messages import Done, ErrorReply, Message, Ping, Pong, Stat, decode, encode
from dfs.net.security.auth import ClusterKey
from dfs.net.security.handshake import ANSWER_SIZE, HELLO_SIZE, NONCE_SIZE, OLD_HELLO_SIZE, PROOF_SIZE, Handshake, Role
from dfs.net.sockets import endpoint_text
from dfs.rules.checksum import crc32c
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import wait_until

pytestmark = pytest.mark.long

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
OTHER_KEY = ClusterKey.from_secret(b"t" * 32, "demo")
TIMEOUT_S = 60.0  # generous for every operation here, but well below the test timeout
HANDSHAKE_TIMEOUT_S = 1.5  # for tests of the timeout; legitimate clients must meet it too, even under load
HANDSHAKES_MAX = 4
CONNECTIONS_MAX = 3


def long_deadline() -> Deadline:
    return Deadline.after(TIMEOUT_S)


class LoopThread:
    """An event loop running in its own thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(TIMEOUT_S)

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(TIMEOUT_S)
        self.loop.close()


class Service:
    """The request handler of both servers."""

    def __init__(self) -> None:
        self.seen: list[Message] = []
        self.release = threading.Event()

    def answer(self, message: Message) -> Message:
        self.seen.append(message)
        if message == Stat("/slow"):
            self.release.wait(TIMEOUT_S)
        if message == Stat("/missing"):
            raise NotFound("there is no /missing", path="/missing")
        if message == Stat("/bug"):
            raise RuntimeError("a bug in the handler")
        return Pong("n1", "test", "1") if isinstance(message, Ping) else Done()


@dataclass(frozen=True)
class ServerTimeouts:
    """A server's timeouts. The default handshake timeout outlasts every test, so that load cannot trigger it."""

    handshake_s: float = 10 * TIMEOUT_S
    drain_s: float = 1.0


class Server(Protocol):
    service: Service
    address: str

    def close(self) -> None: ...


class BlockingServer:
    def __init__(self, has: ServerTimeouts) -> None:
        self.service = Service()
        self.listener = Listener.bind("127.0.0.1:0")
        self.address = self.listener.address
        self.stop = threading.Event()
        limits = ServeLimits(
            connections_max=CONNECTIONS_MAX,
            handshakes_max=HANDSHAKES_MAX,
            handshake_timeout_s=has.handshake_s,
            drain_s=has.drain_s,
        )
        self.thread = threading.Thread(target=serve_forever, args=(self.listener, KEY, self._handle, limits, self.stop))
        self.thread.start()

    def _handle(self, channel: Channel) -> None:
        while True:
            request = channel.receive_request(long_deadline())
            try:
                reply = self.service.answer(request.message)
            except DfsError as error:
                reply = ErrorReply.of(error)
            channel.send(reply, long_deadline(), request_id=request.request_id)

    def close(self) -> None:
        self.service.release.set()
        self.stop.set()
        self.thread.join(TIMEOUT_S)
        assert not self.thread.is_alive()


class AioServerInThread:
    def __init__(self, has: ServerTimeouts) -> None:
        self.service = Service()
        self.loop = LoopThread()
        self.server = self.loop.run(self._start(has))
        self.address = self.server.address

    async def _start(self, has: ServerTimeouts) -> AioServer:
        limits = AioLimits(
            connections_max=CONNECTIONS_MAX,
            handshakes_max=HANDSHAKES_MAX,
            handshake_timeout_s=has.handshake_s,
            stall_timeout_s=has.handshake_s,
            drain_s=has.drain_s,
        )
        allowed: frozenset[type[Message]] = frozenset({Ping, Stat})
        return await AioServer.start("127.0.0.1:0", KEY, self._handle, allowed=allowed, limits=limits)

    async def _handle(self, message: Message, context: RequestContext) -> Message:
        if message == Stat("/slow"):
            return await asyncio.to_thread(self.service.answer, message)
        return self.service.answer(message)

    def close(self) -> None:
        self.service.release.set()
        if not self.loop.loop.is_closed():
            self.loop.run(self.server.close())
            self.loop.close()


class Client(Protocol):
    def call(self, message: Message, deadline: Deadline) -> Message: ...
    def close(self) -> None: ...


class AioClient:
    """A blocking wrapper that gives an `AioChannel` the interface of a `Channel`."""

    def __init__(self, address: str, key: ClusterKey, deadline: Deadline) -> None:
        self.loop = LoopThread()
        try:
            self.channel = self.loop.run(AioChannel.connect(address, key, deadline))
        except BaseException:
            self.loop.close()
            raise

    def call(self, message: Message, deadline: Deadline) -> Message:
        return self.loop.run(self.channel.call(message, deadline))

    def close(self) -> None:
        if not self.loop.loop.is_closed():
            self.loop.run(self.channel.close())
            self.loop.close()


Connect = Callable[[str, ClusterKey, Deadline], Client]


@pytest.fixture
def server_timeouts() -> ServerTimeouts:
    return ServerTimeouts()


short_handshake_timeout = pytest.mark.parametrize(
    "server_timeouts", [ServerTimeouts(HANDSHAKE_TIMEOUT_S)], ids=["soon"]
)


@pytest.fixture(params=[BlockingServer, AioServerInThread], ids=["to_blocking", "to_aio"])
def server(request: pytest.FixtureRequest, server_timeouts: ServerTimeouts) -> Iterator[Server]:
    started: Server = request.param(server_timeouts)
    yield started
    started.close()


@pytest.fixture(params=[Channel.connect, AioClient], ids=["from_blocking", "from_aio"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    made: list[Client] = []

    def opened(address: str, key: ClusterKey, deadline: Deadline) -> Client:
        made.append(request.param(address, key, deadline))
        return made[-1]

    yield opened
    for client in made:
        client.close()


# --- well-behaved peers


def test_calls_are_answered_in_all_pairs(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    assert client.call(Ping(), long_deadline()) == Pong("n1", "test", "1")
    asked: list[Message] = [Stat("/" + "x" * size) for size in (0, 1, 16_384, 1_000_000)]
    for message in asked:
        assert client.call(message, long_deadline()) == Done()
    assert server.service.seen == [Ping(), *asked]


def test_handler_error_reaches_the_client_unchanged(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    with pytest.raises(NotFound, match="there is no /missing") as caught:
        client.call(Stat("/missing"), long_deadline())
    assert caught.value.details == {"path": "/missing"}
    assert client.call(Ping(), long_deadline()) == Pong("n1", "test", "1")


def test_handler_exception_affects_only_its_caller(
    server: Server, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    client, other = connect(server.address, KEY, long_deadline()), connect(server.address, KEY, long_deadline())
    with pytest.raises(DfsError):
        client.call(Stat("/bug"), long_deadline())
    assert other.call(Ping(), long_deadline()) == Pong("n1", "test", "1")
    wait_until(lambda: any(record.exc_info for record in caplog.records), TIMEOUT_S, "the exception is logged")
    assert "a bug in the handler" in caplog.text


def test_unanswered_call_times_out(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    with pytest.raises(DeadlineExceeded, match=r"127\.0\.0\.1"):
        client.call(Stat("/slow"), Deadline.after(0.2))


def test_call_after_its_deadline_is_not_sent(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    with pytest.raises(DeadlineExceeded):
        client.call(Ping(), Deadline.after(0))
    assert server.service.seen == []


def test_call_after_server_shutdown_is_a_connection_error(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    client.call(Ping(), long_deadline())
    server.close()
    with pytest.raises(ConnectionFailed, match="lost the connection") as caught:
        client.call(Ping(), long_deadline())
    assert caught.value.details["address"] == server.address


@pytest.mark.parametrize("server_timeouts", [ServerTimeouts(drain_s=TIMEOUT_S)], ids=["long_drain"])
def test_request_in_progress_is_answered_before_the_server_stops(server: Server, connect: Connect) -> None:
    client = connect(server.address, KEY, long_deadline())
    replies: list[Message] = []
    asking = threading.Thread(target=lambda: replies.append(client.call(Stat("/slow"), long_deadline())))
    asking.start()
    wait_until(lambda: server.service.seen == [Stat("/slow")], TIMEOUT_S, "the request arrives")
    server.close()  # unblocks the handler, then stops
    asking.join(TIMEOUT_S)
    assert replies == [Done()]


def test_refused_connection_error_names_the_address(connect: Connect) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(ConnectionFailed, match="is the daemon running") as caught:
            connect(address, KEY, long_deadline())
    assert caught.value.details == {"address": address}


def test_connect_to_an_unresponsive_peer_times_out(connect: Connect) -> None:
    with socket.create_server(("127.0.0.1", 0)) as unresponsive, pytest.raises(DeadlineExceeded):
        connect(f"127.0.0.1:{unresponsive.getsockname()[1]}", KEY, Deadline.after(0.2))


def test_connect_to_another_service_is_a_protocol_error(connect: Connect) -> None:
    with socket.create_server(("127.0.0.1", 0)) as web:

        def greet() -> None:
            sock, _ = web.accept()
            with sock:
                sock.sendall(b"HTTP/1.1 400 Bad Request\r\nServer: not dfs\r\nConnection: close\r\n\r\n" * 2)
                sock.recv(1000)

        thread = threading.Thread(target=greet)
        thread.start()
        with pytest.raises(ProtocolError, match="another service's port"):
            connect(f"127.0.0.1:{web.getsockname()[1]}", KEY, long_deadline())
        thread.join(TIMEOUT_S)


# --- unauthenticated peers


def raw(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=TIMEOUT_S)


def read_to_end(sock: socket.socket) -> bytes:
    """Read until the peer closes or resets the connection; time out if it does not."""
    data = b""
    with contextlib.suppress(ConnectionError):
        while piece := sock.recv(65536):
            data += piece
    return data


def initiator(endpoint: str, key: ClusterKey = KEY) -> Handshake:
    """Return an initiator's handshake for a connection to `endpoint`."""
    nonce = secrets.token_bytes(NONCE_SIZE)
    endpoints = endpoint, ""
    return Handshake(Role.INITIATOR, key.handshake_key, key.cluster, nonce, endpoints=endpoints)


def handshake_proof(sock: socket.socket, handshake: Handshake) -> bytes:
    """Exchange hellos and return the initiator's proof without sending it."""
    sock.sendall(handshake.start())
    proof = b""
    while not handshake.is_done:
        proof = handshake.receive(sock.recv(handshake.needed, socket.MSG_WAITALL))
    return proof


def authenticated_raw(address: str) -> socket.socket:
    """Return a raw socket that has completed the handshake."""
    sock = raw(address)
    sock.sendall(handshake_proof(sock, initiator(endpoint(sock))))
    return sock


def endpoint(sock: socket.socket) -> str:
    return endpoint_text(sock.getpeername())


def assert_unharmed(server: Server, connect: Connect) -> None:
    """Assert that no request reached the handler and that the server still works."""
    assert server.service.seen == []
    assert connect(server.address, KEY, long_deadline()).call(Ping(), long_deadline()) == Pong("n1", "test", "1")


def test_wrong_secret_is_explained_to_the_client_and_logged_by_the_server(
    server: Server, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(AuthenticationFailed, match="compare the secret file and the cluster name") as caught:
        connect(server.address, OTHER_KEY, long_deadline())
    assert caught.value.details == {"address": server.address}
    wait_until(lambda: "connection_refused" in caplog.text, TIMEOUT_S, "the refusal is logged")
    (record,) = [record for record in caplog.records if record.getMessage() == "connection_refused"]
    assert record.levelno == logging.WARNING
    assert "127.0.0.1:" in str(vars(record))
    assert_unharmed(server, connect)


@pytest.mark.parametrize(
    "words",
    [
        encode_frame(Ping.type_code, encode(Ping()), request_id=1),
        encode_frame(Ping.type_code, encode(Ping()), request_id=1) * 1000,
        b"GET / HTTP/1.1\r\nHost: dfs\r\n\r\n" + b"x" * 100,
        bytes(4096),
        b"DFSh\x01\x01\x01\x00" + bytes(NONCE_SIZE) + bytes(PROOF_SIZE) + encode_frame(Ping.type_code, b"\x90"),
        b"DFSk\x01\x01\x01\x00" + bytes(HELLO_SIZE - 8 + PROOF_SIZE) + encode_frame(Ping.type_code, b"\x90"),
    ],
    ids=["a_frame", "many_frames", "http", "zeros", "old_hello_and_guessed_proof", "hello_and_guessed_proof"],
)
@short_handshake_timeout
def test_unauthenticated_peer_never_reaches_a_handler(server: Server, connect: Connect, words: bytes) -> None:
    with raw(server.address) as sock:
        with contextlib.suppress(ConnectionError):
            sock.sendall(words)
        answer = read_to_end(sock)
    assert len(answer) in (0, OLD_HELLO_SIZE + PROOF_SIZE, ANSWER_SIZE)  # at most a challenge
    assert_unharmed(server, connect)


def test_random_bytes_never_crash_or_hang_a_server(server: Server, connect: Connect) -> None:
    for size in (1, 39, 40, 41, 72, 5000):
        with raw(server.address) as sock:
            with contextlib.suppress(ConnectionError):
                sock.sendall(secrets.token_bytes(size))
                sock.shutdown(socket.SHUT_WR)
            assert read_to_end(sock) == b""
    assert_unharmed(server, connect)


@short_handshake_timeout
def test_stalled_handshake_times_out(server: Server, connect: Connect) -> None:
    sizes = 0, 1, HELLO_SIZE - 1, HELLO_SIZE
    assert len(sizes) <= HANDSHAKES_MAX, "only the timeout may close these connections"
    with contextlib.ExitStack() as stack:
        stalled = []
        for sent in sizes:
            stalled.append(sock := stack.enter_context(raw(server.address)))
            sock.sendall(initiator(endpoint(sock), OTHER_KEY).start()[:sent])
        assert [len(read_to_end(sock)) for sock in stalled] == [0, 0, 0, ANSWER_SIZE]
    assert_unharmed(server, connect)


@short_handshake_timeout
def test_slow_handshake_times_out_despite_progress(server: Server, connect: Connect) -> None:
    with raw(server.address) as sock:
        started = time.monotonic()
        sock.settimeout(0.1)
        dripped = 0
        with contextlib.suppress(ConnectionError):
            for byte in b"DFSh" + bytes(10_000):
                sock.sendall(bytes([byte]))
                dripped += 1
                try:
                    if not sock.recv(1):
                        break
                except TimeoutError:
                    pass
                assert time.monotonic() - started < TIMEOUT_S
        assert 0 < dripped < HELLO_SIZE
    assert_unharmed(server, connect)


@short_handshake_timeout
def test_idle_unauthenticated_connections_do_not_lock_out_clients(server: Server, connect: Connect) -> None:
    with contextlib.ExitStack() as stack:
        held = [stack.enter_context(raw(server.address)) for _ in range(HANDSHAKES_MAX * 3)]
        assert connect(server.address, KEY, long_deadline()).call(Ping(), long_deadline()) == Pong("n1", "test", "1")
        for sock in held:
            assert read_to_end(sock) == b""


def test_connection_limit_rejects_only_new_connections(
    server: Server, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.net.security.port.IDLE_MIN_S", 3600.0)
    clients = [connect(server.address, KEY, long_deadline()) for _ in range(CONNECTIONS_MAX)]
    for client in clients:
        client.call(Ping(), long_deadline())
    with pytest.raises(DfsError):
        connect(server.address, KEY, long_deadline()).call(Ping(), long_deadline())
    for client in clients:
        assert client.call(Ping(), long_deadline()) == Pong("n1", "test", "1")
    clients[0].close()
    wait_until(lambda: can_call(server, connect), TIMEOUT_S, "the server accepts calls")


def test_idle_connection_is_evicted_at_the_limit(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.net.security.port.IDLE_MIN_S", 0.0)
    with contextlib.ExitStack() as stack:
        busy, *idle = [
            stack.enter_context(Channel.connect(server.address, KEY, long_deadline())) for _ in range(CONNECTIONS_MAX)
        ]
        busy.send(Stat("/slow"), long_deadline(), request_id=1)
        wait_until(lambda: Stat("/slow") in server.service.seen, TIMEOUT_S, "the request is in progress")
        for channel in idle:
            channel.call(Ping(), long_deadline())
        with Channel.connect(server.address, KEY, long_deadline()) as newcomer:
            assert newcomer.call(Ping(), long_deadline())
        evicted = first_readable(idle, long_deadline())
        assert evicted is not None
        with pytest.raises(Overloaded, match="idle connection") as caught:
            evicted.call(Ping(), long_deadline())
        assert IDLE_CLOSED in caught.value.details
        assert all(channel.call(Ping(), long_deadline()) for channel in idle if channel is not evicted)
        server.service.release.set()
        assert busy.receive(long_deadline()).request_id == 1


def can_call(server: Server, connect: Connect) -> bool:
    try:
        return connect(server.address, KEY, long_deadline()).call(Ping(), long_deadline()) == Pong("n1", "test", "1")
    except DfsError:
        return False


# --- authenticated peers that send invalid frames


def test_oversized_frame_is_refused_from_its_prefix(server: Server, connect: Connect) -> None:
    fields = struct.pack("<4sBBHQIIII", MAGIC, VERSION, 0, Stat.type_code, 1, 0, HEADER_SIZE_MAX + 1, 0, 0)
    with authenticated_raw(server.address) as sock:
        sock.sendall(fields + struct.pack("<I", crc32c(fields)))
        read_to_end(sock)  # returns: the server did not wait for the declared bytes
    assert_unharmed(server, connect)


def test_corrupt_frame_closes_the_connection(server: Server, connect: Connect) -> None:
    frame = encode_frame(Ping.type_code, encode(Ping()), request_id=1)
    for position in (0, 5, 8, 20, PREFIX_SIZE - 1, PREFIX_SIZE):
        damaged = bytearray(frame)
        damaged[position] ^= 0x10
        with authenticated_raw(server.address) as sock:
            sock.sendall(damaged)
            read_to_end(sock)
    assert_unharmed(server, connect)


@pytest.mark.parametrize("payload_size", [0, 5, 200_000])
def test_unknown_message_is_unsupported_and_the_connection_stays_open(server: Server, payload_size: int) -> None:
    """A newer client can then fall back to an older request on the same connection."""
    newer = encode_frame(0x7FF0, b"\x91\x01", request_id=1, payload_size=payload_size) + bytes(payload_size)
    with authenticated_raw(server.address) as sock:
        sock.sendall(newer + encode_frame(Ping.type_code, encode(Ping()), request_id=2))
        (first, refusal), (second, pong) = next_reply(sock), next_reply(sock)
    assert isinstance(refusal, ErrorReply)
    assert isinstance(refusal.error(), Unsupported)
    assert "message type 0x7ff0" in refusal.text
    assert (first, second, pong) == (1, 2, Pong("n1", "test", "1"))
    assert server.service.seen == [Ping()]


def next_reply(sock: socket.socket) -> tuple[int, Message]:
    """Return the request id and the message of the next frame."""
    head = decode_prefix(sock.recv(PREFIX_SIZE, socket.MSG_WAITALL))
    return head.request_id, decode(head.type_code, sock.recv(head.header_size, socket.MSG_WAITALL))


def test_frame_limits_apply_to_unknown_messages(server: Server, connect: Connect) -> None:
    fields = struct.pack("<4sBBHQIIII", MAGIC, VERSION, 0, 0x7FF0, 1, 0, 0, PAYLOAD_SIZE_MAX + 1, 0)
    with authenticated_raw(server.address) as sock:
        sock.sendall(fields + struct.pack("<I", crc32c(fields)))
        read_to_end(sock)  # returns: the server did not wait for the declared bytes
    assert_unharmed(server, connect)


def test_frames_sent_with_the_proof_are_served(server: Server) -> None:
    """The initiator may send requests together with its proof, without another round trip."""
    sock = raw(server.address)
    with sock:
        proof = handshake_proof(sock, initiator(endpoint(sock)))
        sock.sendall(proof + encode_frame(Ping.type_code, encode(Ping()), request_id=5))
        expected = encode_frame(Pong.type_code, encode(Pong("n1", "test", "1")), request_id=5)
        answer = sock.recv(len(expected), socket.MSG_WAITALL)
    assert answer[8:16] == expected[8:16]
    assert answer[PREFIX_SIZE:] == expected[PREFIX_SIZE:]
