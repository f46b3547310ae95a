"""A request body reaches its handler intact, as it arrives, and with bounded memory."""

import socket
import ssl
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest

from dfs.http.body import AHEAD_SIZE
from dfs.http.inbox import PIECE_SIZE_MIN, Inbox
from dfs.http.messages import Response
from dfs.http.shared_buffer import BUFFER_SIZE, READ_SIZE
from dfs.testing.cluster import wait_until
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.http_server import PATTERN, WAIT_S, ask, serving

pytestmark = pytest.mark.long

MIB = 2**20
transports = pytest.mark.parametrize("is_tls", [False, True], ids=["http", "https"])
loops = pytest.mark.parametrize("loop", ["auto", "asyncio"])


@contextmanager
def served(tmp_path, is_tls, **options):
    files = write_certificate(tmp_path) if is_tls else ()
    context = ssl.create_default_context(cafile=files[0]) if is_tls else None
    with serving(*files, **options) as (application, connect_plainly):

        def connect():
            connection = connect_plainly()
            if context:
                connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
            return connection

        yield application, connect


def head(size):
    return b"PUT / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % size


@transports
@loops
def test_concurrent_bodies_of_either_framing_stay_apart(tmp_path, is_tls, loop):
    sizes = (1, PIECE_SIZE_MIN - 1, PIECE_SIZE_MIN, 3, 3 * MIB, 5000)
    pieces = [[PATTERN[client + size :][:size] for size in sizes] for client in range(4)]
    with served(tmp_path, is_tls, loop=loop) as (application, connect), ThreadPoolExecutor(4) as pool:

        def upload(connection, own):
            return [ask(connection, "PUT", "/", body)[0] for body in (iter(own), b"".join(own))]

        assert list(pool.map(upload, [connect() for _ in pieces], pieces)) == [[200, 200]] * 4
        assert sorted(body for _, body in application.stored) == sorted(map(b"".join, pieces * 2))


@transports
def test_the_handler_gets_the_start_of_a_body_before_the_rest_is_sent(tmp_path, is_tls):
    with served(tmp_path, is_tls) as (application, connect):
        application.handle = lambda request: Response(200 if next(request.body) else 500)
        sock = connect().sock
        sock.sendall(head(MIB) + bytes(PIECE_SIZE_MIN))
        assert sock.recv(12) == b"HTTP/1.1 200"


@pytest.mark.guarantee("A bad S3 request stores nothing")
@transports
@loops
@pytest.mark.parametrize("is_reset", [False, True], ids=["closed", "reset"])
def test_a_large_body_without_its_last_byte_is_incomplete(tmp_path, is_tls, loop, is_reset):
    with served(tmp_path, is_tls, loop=loop, stall_s=10 * WAIT_S) as (application, connect):
        connection = connect()
        connection.sock.sendall(head(3 * MIB + 1) + PATTERN[: 3 * MIB])
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
        connection.close()
        assert application.incomplete.wait(WAIT_S)
        assert not application.stored


@pytest.mark.parametrize(
    ("is_read", "size_max"), [(False, PIECE_SIZE_MIN + READ_SIZE), (True, AHEAD_SIZE + BUFFER_SIZE)]
)
def test_64_uploads_whose_handlers_wait_have_bounded_buffers_and_delay_no_other(is_read, size_max):
    with serving() as (application, connect), ThreadPoolExecutor(64) as pool, ExitStack() as stack:
        stack.callback(application.released.set)
        inboxes, usual = [], application.handle

        def handle(request):
            if request.path != "/held":
                return usual(request)
            size = len(next(request.body)) if is_read else 0
            inboxes.append(request.body._inbox)
            application.released.wait(WAIT_S)
            return Response(body=b"%d" % (size + sum(map(len, request.body))))

        application.handle, data = handle, PATTERN[: size_max + (MIB if is_read else 2 * READ_SIZE) + 1]
        uploads = [pool.submit(ask, connect(), "PUT", "/held", data) for _ in range(64)]
        wait_until(lambda: sum(inbox._flow.read_paused for inbox in inboxes) == 64, WAIT_S, "reading has stopped")
        assert ask(connect(), "PUT", "/", data) == (200, b"%d" % len(data))
        assert max(inbox.size - inbox.taken_size for inbox in inboxes) <= size_max + PIECE_SIZE_MIN
        application.released.set()
        assert {upload.result() for upload in uploads} == {(200, b"%d" % len(data))}


def test_a_body_below_the_minimum_rate_fails_although_it_never_stalls():
    with serving(stall_s=0.3, body_rate=MIB) as (application, connect):
        sock = connect().sock
        sock.sendall(head(MIB))
        for _ in range(20 * WAIT_S):
            sock.sendall(b"x")
            if application.incomplete.wait(0.05):
                break
        assert application.incomplete.is_set()


def test_tiny_pieces_are_joined():
    inbox = Inbox(mock.Mock())
    for _ in range(PIECE_SIZE_MIN // 16 + 1):
        inbox.add(bytes(16))
    inbox.end()
    assert [len(piece) for piece in iter(inbox.pieces.get_nowait, b"")] == [PIECE_SIZE_MIN, 16]


def test_an_unread_body_is_freed_while_its_connection_stays_open():
    with serving() as (application, connect):
        requests, has_arrived = [], threading.Event()

        def refuse(request):
            next(request.body)
            requests.append(request)
            has_arrived.wait(WAIT_S)
            return Response(403)

        application.handle, sock = refuse, connect().sock
        sock.sendall(head(MIB) + PATTERN[:MIB])
        wait_until(lambda: requests and requests[0].body._inbox.has_ended, WAIT_S, "the body has arrived")
        has_arrived.set()
        assert sock.recv(12) == b"HTTP/1.1 403"
        assert requests[0].body._inbox.pieces.get_nowait() == b""
