"""Tests for the asyncio transport: multiplexing, the fast path, shutdown and per-connection limits."""

import asyncio
import gc
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dfs.errors import Conflict, ConnectionFailed, DeadlineExceeded, InternalError, Overloaded, ProtocolError
from dfs.net.aio import channel as aio_channel
from dfs.net.aio import server as aio_server
from dfs.net.aio.channel import WRITE_BUFFER_MAX, AioChannel, FrameConnection
from dfs.net.aio.server import AioLimits, AioServer, DirectFuture, FastPath, RequestContext, _ServerConnection
from dfs.net.frames import FrameParser, encode_frame
from dfs.net.messages import Done, ErrorReply, ListTrash, Message, Ping, Stat, decode, encode
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import Caller
from dfs.net.security.handshake import NONCE_SIZE, Handshake, Role
from dfs.net.sockets import endpoint_text
from dfs.rules.addresses import split_address
from dfs.runtime.clock import Deadline
from tests.support.waiting import until

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
TIMEOUT_S = 60.0
ALLOWED: frozenset[type[Message]] = frozenset({Ping, Stat})
Answer = Callable[[Message, RequestContext], Awaitable[Message]]


def long_deadline() -> Deadline:
    return Deadline.after(TIMEOUT_S)


def only_connection(server: AioServer) -> _ServerConnection:
    (connection,) = server._authenticated
    return connection


def serve(
    answer: Answer,
    work: Callable[[AioServer], Awaitable[None]],
    fast_paths: dict[int, FastPath] | None = None,
    **limits: Any,
) -> None:
    """Run `work` against a server whose handler is `answer`."""

    async def run() -> None:
        made = AioLimits(**{"drain_s": 1.0, **limits})
        server = await AioServer.start("127.0.0.1:0", KEY, answer, allowed=ALLOWED, limits=made, fast_paths=fast_paths)
        try:
            await work(server)
        finally:
            await server.close()
            assert server.connection_count == 0

    asyncio.run(run())


async def raw_client(address: str, *, receive_buffer: int = 0) -> socket.socket:
    """Return a raw socket that has completed the handshake."""
    loop = asyncio.get_running_loop()
    host, _, port = address.rpartition(":")
    sock = socket.socket()
    if receive_buffer:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
    sock.setblocking(False)
    await loop.sock_connect(sock, (host, int(port)))
    endpoints = endpoint_text(sock.getpeername()), address
    nonce = secrets.token_bytes(NONCE_SIZE)
    handshake = Handshake(Role.INITIATOR, KEY.handshake_key, KEY.cluster, nonce, endpoints=endpoints)
    await loop.sock_sendall(sock, handshake.start())
    reply = b""
    while not handshake.is_done:
        reply += await loop.sock_recv(sock, handshake.needed - len(reply))
        if len(reply) == handshake.needed:
            await loop.sock_sendall(sock, handshake.receive(reply))
            reply = b""
    return sock


def test_out_of_order_replies_reach_their_calls() -> None:
    async def answer(message: Message, context: RequestContext) -> Message:
        assert isinstance(message, Stat)
        for _ in range(int(message.path) % 5):  # reorder the replies
            await asyncio.sleep(0)
        return ErrorReply("conflict", message.path, {"request": str(context.request_id)})

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        calls = [channel.call(Stat(str(index)), long_deadline()) for index in range(300)]
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert [str(error) for error in errors] == [str(index) for index in range(300)]
        await channel.close()

    serve(answer, work)


def test_direct_future_replies_reach_their_calls() -> None:
    waiting: list[DirectFuture] = []

    def answer(message: Message, context: RequestContext) -> DirectFuture:
        assert isinstance(message, Stat)
        promise = DirectFuture()
        match int(message.path) % 3:
            case 0:
                promise.set_result(Done())
            case 1:
                promise.fail(Conflict(message.path))
            case _:
                waiting.append(promise)
        return promise

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        count = 3 * aio_server.REQUESTS_MAX
        calls = [asyncio.ensure_future(channel.call(Stat(str(index)), long_deadline())) for index in range(count)]
        await until(lambda: len(waiting) == count // 3 and sum(call.done() for call in calls) == 2 * count // 3)
        for number, promise in enumerate(reversed(waiting)):
            if number % 2:
                promise.set_result(Done())
            else:
                promise.fail(ZeroDivisionError("a bug"))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert outcomes[0::3] == [Done()] * (count // 3)
        assert [str(error) for error in outcomes[1::3]] == [str(index) for index in range(1, count, 3)]
        late = list(reversed(outcomes[2::3]))
        assert late[1::2] == [Done()] * (count // 6)
        assert all(isinstance(error, InternalError) for error in late[0::2])
        assert not server.answers
        await channel.close()

    serve(answer, work)


async def _slow_path(message: Message, context: RequestContext) -> Message:
    return ErrorReply("conflict", "the slow path")


def test_only_a_single_complete_request_takes_the_fast_path() -> None:
    taken: list[tuple[bytes, float]] = []

    def take(header: bytes, wait_s: float, reply: Callable[[Message], None], _caller: Caller) -> bool:
        if header == encode(Stat("/odd")):
            return False
        taken.append((header, wait_s))
        reply(Done())
        return True

    async def work(server: AioServer) -> None:
        sock = await raw_client(server.address)
        loop = asyncio.get_running_loop()

        async def answers(count: int) -> list[tuple[int, type[Message]]]:
            parser, found = FrameParser(), list[tuple[int, type[Message]]]()
            while len(found) < count:
                frames = parser.feed(await loop.sock_recv(sock, 4096))
                found += [(head.request_id, type(decode(head.type_code, header))) for head, header in frames]
            return sorted(found, key=lambda one: one[0])

        def asked(path: str, request_id: int) -> bytes:
            return encode_frame(Stat.type_code, encode(Stat(path)), request_id=request_id, timeout_ms=1500)

        await loop.sock_sendall(sock, asked("/odd", 1))  # may arrive together with the end of the handshake
        assert await answers(1) == [(1, ErrorReply)]
        await loop.sock_sendall(sock, asked("/a", 2))
        assert await answers(1) == [(2, Done)]
        assert taken == [(encode(Stat("/a")), 1.5)]
        await loop.sock_sendall(sock, asked("/a", 3) + asked("/a", 4))
        assert await answers(2) == [(3, ErrorReply), (4, ErrorReply)]
        await loop.sock_sendall(sock, asked("/a", 5)[:40])
        await until(lambda: only_connection(server)._parser.has_partial)
        await loop.sock_sendall(sock, asked("/a", 5)[40:])
        assert await answers(1) == [(5, ErrorReply)]
        assert len(taken) == 1
        await loop.sock_sendall(sock, asked("/a", 6))
        assert await answers(1) == [(6, Done)]
        sock.close()

    serve(_slow_path, work, {Stat.type_code: take})


def test_close_answers_the_pending_fast_path_request() -> None:
    waiting: list[Callable[[Message], None]] = []

    def take(_header: bytes, _wait_s: float, reply: Callable[[Message], None], _caller: Caller) -> bool:
        waiting.append(reply)
        return True

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        await until(
            lambda: bool(server._authenticated)
        )  # a request that arrives with the handshake takes the slow path
        call = asyncio.ensure_future(channel.call(Stat("/a"), long_deadline()))
        await until(lambda: bool(waiting))
        with pytest.raises(Conflict, match="slow path"):
            await channel.call(Ping(), long_deadline())
        connection = only_connection(server)
        closing = asyncio.ensure_future(server.close())
        await until(lambda: connection._is_finishing)
        assert connection.is_open
        assert not closing.done()
        waiting[0](Done())
        assert await call == Done()
        await closing
        await channel.close()

    serve(_slow_path, work, {Stat.type_code: take}, drain_s=TIMEOUT_S)


def test_many_immediate_replies_do_not_overflow_the_stack() -> None:
    def answer(message: Message, context: RequestContext) -> DirectFuture:
        promise = DirectFuture()
        promise.set_result(Done())
        return promise

    async def work(server: AioServer) -> None:
        sock, count = await raw_client(server.address), 5_000
        sock.setblocking(True)
        frame = encode_frame(Ping.type_code, encode(Ping()), request_id=7)
        reply = encode_frame(Done.type_code, encode(Done()), request_id=7)
        loop = asyncio.get_running_loop()
        sending = loop.run_in_executor(None, sock.sendall, frame * count)
        got = await loop.run_in_executor(None, sock.recv, count * len(reply), socket.MSG_WAITALL)
        await sending
        assert got == reply * count
        sock.close()

    serve(answer, work)


def test_immediate_replies_respect_backpressure_and_yield_to_the_loop() -> None:
    given = of_turn = most = 0
    reply = ErrorReply("conflict", "x" * 50_000)

    def end_turn() -> None:
        nonlocal most, of_turn
        most, of_turn = max(most, of_turn), 0

    def answer(message: Message, context: RequestContext) -> DirectFuture:
        nonlocal given, of_turn
        if not of_turn:
            asyncio.get_running_loop().call_soon(end_turn)
        given += 1
        of_turn += 1
        promise = DirectFuture()
        promise.set_result(reply)
        return promise

    async def work(server: AioServer) -> None:
        loop = asyncio.get_running_loop()
        sock, count = await raw_client(server.address), 1_500
        sock.setblocking(True)
        frame = encode_frame(Ping.type_code, encode(Ping()), request_id=7)
        expected = encode_frame(reply.type_code, encode(reply), request_id=7)
        assert count * len(expected) > WRITE_BUFFER_MAX
        await loop.run_in_executor(None, sock.sendall, frame * count)
        await until(lambda: given > 0 and only_connection(server).is_write_paused)
        for _ in range(count):  # without backpressure, each loop iteration would start more requests
            await asyncio.sleep(0)
        assert given < count, "requests were started although the peer is not reading"
        got = await loop.run_in_executor(None, sock.recv, count * len(expected), socket.MSG_WAITALL)
        assert got == expected * count
        assert given == count
        assert 0 < most <= 8, "one connection monopolized the loop"
        sock.close()

    serve(answer, work, requests_max=8)


def test_error_during_close_is_reported_only_to_the_caller() -> None:
    promise, is_asked = DirectFuture(), asyncio.Event()
    stray: list[dict[str, Any]] = []

    def answer(message: Message, context: RequestContext) -> DirectFuture:
        is_asked.set()
        return promise

    async def work(server: AioServer) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: stray.append(context))
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        call = asyncio.ensure_future(channel.call(Ping(), long_deadline()))
        async with asyncio.timeout(TIMEOUT_S):
            await is_asked.wait()
        connection = only_connection(server)
        closing = asyncio.ensure_future(server.close())
        await until(lambda: connection._is_stopping)
        promise.fail(Conflict("no longer the leader"))
        with pytest.raises(Conflict, match="no longer"):
            await call
        await closing
        await channel.close()
        del closing
        gc.collect()

    serve(answer, work, drain_s=TIMEOUT_S)
    assert stray == []


def test_close_waits_for_pending_replies() -> None:
    promise, is_asked = DirectFuture(), asyncio.Event()

    def answer(message: Message, context: RequestContext) -> DirectFuture:
        is_asked.set()
        return promise

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        call = asyncio.ensure_future(channel.call(Ping(), long_deadline()))
        async with asyncio.timeout(TIMEOUT_S):
            await is_asked.wait()
        connection = only_connection(server)
        closing = asyncio.ensure_future(server.close())
        await until(lambda: connection._is_stopping)
        assert connection.is_open
        assert not closing.done()
        promise.set_result(Done())
        assert await call == Done()
        await closing
        await channel.close()

    serve(answer, work, drain_s=TIMEOUT_S)


def test_requests_in_progress_are_bounded_per_connection() -> None:
    running = most = 0
    gate = asyncio.Event()

    async def answer(message: Message, context: RequestContext) -> Message:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await gate.wait()
        running -= 1
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        calls = [asyncio.create_task(channel.call(Ping(), long_deadline())) for _ in range(50)]
        await until(lambda: running == 3)
        other = await AioChannel.connect(server.address, KEY, long_deadline())
        call = asyncio.create_task(other.call(Ping(), long_deadline()))
        await until(lambda: running == 4)  # a saturated connection does not block another one
        gate.set()
        assert await asyncio.gather(*calls, call) == [Done()] * 51
        assert most <= 6
        await channel.close()
        await other.close()

    serve(answer, work, requests_max=3)


def test_peer_that_stops_reading_is_disconnected() -> None:
    async def answer(message: Message, context: RequestContext) -> Message:
        return ErrorReply("conflict", "x" * 500_000)

    async def work(server: AioServer) -> None:
        loop = asyncio.get_running_loop()
        sock = await raw_client(server.address, receive_buffer=4096)
        with sock:
            asking = b"".join(encode_frame(Ping.type_code, encode(Ping()), request_id=n) for n in range(400))
            await loop.sock_sendall(sock, asking)
            await until(lambda: server.connection_count == 1)
            await until(lambda: server.connection_count == 0)
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        with pytest.raises(Conflict, match="xxx"):
            await channel.call(Ping(), long_deadline())
        await channel.close()

    serve(answer, work, stall_timeout_s=1.5, requests_max=8)  # the well-behaved client must meet this timeout too


@pytest.mark.parametrize("size", [1, 35, 36, 40])
def test_peer_that_leaves_a_frame_incomplete_is_disconnected(size: int) -> None:
    async def answer(message: Message, context: RequestContext) -> Message:
        return Done()

    async def work(server: AioServer) -> None:
        loop = asyncio.get_running_loop()
        frame = encode_frame(Stat.type_code, encode(Stat("/" + "a" * 100)), request_id=1)
        with await raw_client(server.address) as sock:
            await loop.sock_sendall(sock, frame + frame[:size])
            async with asyncio.timeout(TIMEOUT_S):
                while await loop.sock_recv(sock, 4096):  # until the server disconnects
                    pass
            await until(lambda: server.connection_count == 0)

    serve(answer, work, stall_timeout_s=0.2)


def test_oldest_unauthenticated_connection_is_evicted() -> None:
    async def answer(message: Message, context: RequestContext) -> Message:
        return Done()

    async def work(server: AioServer) -> None:
        unauthenticated = [await asyncio.open_connection(*split_address(server.address)) for _ in range(3)]
        async with asyncio.timeout(TIMEOUT_S):
            assert await unauthenticated[0][0].read() == b""
        assert server.connection_count == 2
        assert server.refusals.total == 1
        for _, writer in unauthenticated:
            writer.close()
        await until(lambda: server.connection_count == 0)

    serve(answer, work, handshakes_max=2, handshake_timeout_s=10 * TIMEOUT_S)


def test_replies_of_one_loop_iteration_are_coalesced() -> None:
    class FakeTransport(asyncio.Transport):
        def __init__(self) -> None:
            super().__init__()
            self.written: list[bytes] = []
            self.socket, self.other = socket.socketpair()

        def get_extra_info(self, name: str, default: Any = None) -> Any:
            return self.socket if name == "socket" else ("10.0.0.1", 7)

        def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
            pass

        def get_write_buffer_size(self) -> int:
            return 0

        def is_closing(self) -> bool:
            return False

        def write(self, data: bytes | bytearray | memoryview) -> None:
            self.written.append(bytes(data))

    async def run() -> None:
        connection, transport = FrameConnection(Role.ACCEPTOR, KEY, "m1:7400"), FakeTransport()
        connection.connection_made(transport)
        for index in range(10):
            connection.write(b"%d" % index)
        assert transport.written == []
        await asyncio.sleep(0)
        assert transport.written == [b"0123456789"]
        connection.write(b"later")
        await asyncio.sleep(0)
        assert transport.written == [b"0123456789", b"later"]
        connection.write(b"first")
        connection.write(b"alone", is_alone=True)  # sent immediately, but in order
        assert transport.written[2:] == [b"firstalone"]
        await asyncio.sleep(0)
        assert transport.written[3:] == []
        connection.connection_lost(None)
        transport.socket.close()
        transport.other.close()

    asyncio.run(run())


def test_disallowed_message_is_rejected_and_the_connection_stays_open() -> None:
    seen: list[Message] = []

    async def answer(message: Message, context: RequestContext) -> Message:
        seen.append(message)
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        for refused in (ListTrash(), Done()):
            with pytest.raises(ProtocolError, match=f"{type(refused).__name__} is not accepted"):
                await channel.call(refused, long_deadline())
        assert await channel.call(Ping(), long_deadline()) == Done()
        assert seen == [Ping()]
        await channel.close()

    serve(answer, work)


def test_handler_that_outlives_its_deadline_is_cancelled_and_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_server, "REQUEST_GRACE_S", 0.05)
    cancelled = asyncio.Event()

    async def answer(message: Message, context: RequestContext) -> Message:
        try:
            await asyncio.sleep(TIMEOUT_S)
        except asyncio.CancelledError:
            cancelled.set()
            raise
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        async with asyncio.timeout(TIMEOUT_S):
            while not cancelled.is_set():  # a deadline can pass before the handler starts
                with pytest.raises(DeadlineExceeded, match=channel.address):
                    await channel.call(Ping(), Deadline.after(0.1))
        await channel.close()

    serve(answer, work)
    assert "request_cancelled" in caplog.text


def test_timed_out_and_cancelled_calls_do_not_affect_others() -> None:
    gate = asyncio.Event()

    async def answer(message: Message, context: RequestContext) -> Message:
        if isinstance(message, Stat):
            await gate.wait()
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        with pytest.raises(DeadlineExceeded):
            await channel.call(Stat("/late"), Deadline.after(0.05))
        task = asyncio.create_task(channel.call(Stat("/cancelled"), long_deadline()))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        gate.set()
        assert await channel.call(Ping(), long_deadline()) == Done()
        await channel.close()

    serve(answer, work)


def test_lost_connection_fails_outstanding_calls_with_the_address() -> None:
    started = 0

    async def answer(message: Message, context: RequestContext) -> Message:
        nonlocal started
        started += 1
        await asyncio.sleep(TIMEOUT_S)
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        calls = [asyncio.create_task(channel.call(Ping(), long_deadline())) for _ in range(3)]
        await until(lambda: started == 3)
        await server.close()
        for call in calls:
            with pytest.raises(ConnectionFailed) as caught:
                await call
            assert caught.value.details == {"address": server.address}
        assert channel.is_broken
        await channel.close()

    serve(answer, work, drain_s=0.1)


def test_too_many_outstanding_calls_raise_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aio_channel, "CALLS_MAX", 2)
    gate = asyncio.Event()

    async def answer(message: Message, context: RequestContext) -> Message:
        await gate.wait()
        return Done()

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        calls = [asyncio.create_task(channel.call(Ping(), long_deadline())) for _ in range(2)]
        await asyncio.sleep(0)
        with pytest.raises(Overloaded, match="2 calls"):
            await channel.call(Ping(), long_deadline())
        gate.set()
        assert await asyncio.gather(*calls) == [Done(), Done()]
        await channel.close()

    serve(answer, work)


def test_reply_that_is_too_large_becomes_an_error_reply() -> None:
    async def answer(message: Message, context: RequestContext) -> Message:
        return ErrorReply("conflict", "x" * 9_000_000)

    async def work(server: AioServer) -> None:
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        with pytest.raises(ProtocolError, match="use smaller requests"):
            await channel.call(Ping(), long_deadline())
        await channel.close()

    serve(answer, work)


def test_payload_is_discarded_and_the_connection_stays_open() -> None:
    seen: list[Message] = []

    async def answer(message: Message, context: RequestContext) -> Message:
        seen.append(message)
        return Done()

    async def work(server: AioServer) -> None:
        loop = asyncio.get_running_loop()
        with await raw_client(server.address) as sock:
            parser, size = FrameParser(), 3_000_000
            sent = encode_frame(Ping.type_code, encode(Ping()), request_id=1, payload_size=size) + bytes(size)
            await loop.sock_sendall(sock, sent + encode_frame(Stat.type_code, encode(Stat("/")), request_id=2))
            replies: list[tuple[int, Message]] = []
            async with asyncio.timeout(TIMEOUT_S):
                while len(replies) < 2:
                    frames = parser.feed(await loop.sock_recv(sock, 1000))
                    replies += [(head.request_id, decode(head.type_code, header)) for head, header in frames]
        (_, refusal), served = replies
        assert isinstance(refusal, ErrorReply)
        assert isinstance(refusal.error(), ProtocolError)
        assert served == (2, Done())
        assert seen == [Stat("/")]

    serve(answer, work)


def test_context_has_the_callers_deadline_or_the_default() -> None:
    left: list[float] = []

    async def answer(message: Message, context: RequestContext) -> Message:
        left.append(context.deadline.remaining_s())
        assert context.peer.startswith("127.0.0.1:")
        return Done()

    async def work(server: AioServer) -> None:
        loop = asyncio.get_running_loop()
        channel = await AioChannel.connect(server.address, KEY, long_deadline())
        await channel.call(Ping(), Deadline.after(5))
        await channel.call(Ping(), Deadline.after(10_000))
        with await raw_client(server.address) as sock:
            await loop.sock_sendall(sock, encode_frame(Ping.type_code, encode(Ping())))
            await until(lambda: len(left) == 3)
        await channel.close()

    serve(answer, work)
    assert 0 < left[0] <= 5
    assert 5 < left[1] <= aio_server.REQUEST_TIMEOUT_MAX_S
    assert 5 < left[2] <= aio_server.REQUEST_TIMEOUT_S
