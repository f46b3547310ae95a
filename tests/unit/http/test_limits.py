"""Tests of the HTTP server's limits, with real sockets and a small application in this process."""

from __future__ import annotations

import http.client
import socket
import ssl
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import uvicorn

from dfs.http.bridge import Bridge
from dfs.http.limits import Limits
from dfs.http.messages import BodyIncomplete, Response
from dfs.http.server import SHUTDOWN_S, ServerOptions, uvicorn_config
from tests.support.certificate import write_certificate

WAIT_S = 30
LARGE_SIZE = 32 * 2**20  # more than the socket buffers hold


class Application:
    def __init__(self):
        self.entered, self.released, self.stream_closed = threading.Semaphore(0), threading.Event(), threading.Event()

    def handle(self, request):
        if request.path == "/wait":
            self.entered.release()
            self.released.wait(WAIT_S)
        if request.path in ("/endless", "/failing"):
            return Response(200, {"Content-Length": str(2**40)}, self._stream(request.path))
        if request.path == "/large":
            return Response(body=bytes(LARGE_SIZE))
        if request.path == "/refuse":
            return Response(403)
        try:
            return Response(body=b"%d" % sum(map(len, request.body)))
        except BodyIncomplete:
            return Response(408)

    def _stream(self, path):
        try:
            while True:
                yield bytes(2**20)
                if path == "/failing":
                    raise OSError("the cluster is gone")
        finally:
            self.stream_closed.set()

    def overloaded(self):
        return Response(503)


@contextmanager
def serving(certificate=None, private_key=None, **limits):
    """Yield the application, and a function that opens a connection. `application.stop` begins a graceful shutdown."""
    application = Application()
    options = ServerOptions(
        role="test", address="", certificate=certificate, private_key=private_key, limits=Limits(**limits)
    )
    with socket.create_server(("127.0.0.1", 0)) as listener, closing(Bridge(application, options.limits)) as bridge:
        server, port = uvicorn.Server(uvicorn_config(bridge, options)), listener.getsockname()[1]
        application.stop = lambda: setattr(server, "should_exit", True)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            with ExitStack() as stack:

                def connect():
                    connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, WAIT_S)))
                    connection.connect()
                    return connection

                yield application, connect
        finally:
            application.released.set()
            application.stop()
            thread.join()


def ask(connection, *arguments, **keywords):
    connection.request(*arguments, **keywords)
    response = connection.getresponse()
    return response.status, response.read()


def is_closed(connection):
    """Return whether the server closes the connection within the socket's timeout."""
    try:
        with suppress(ConnectionResetError):
            while connection.sock.recv(2**20):
                pass
    except TimeoutError:
        return False
    return True


@pytest.mark.parametrize("size", [0, 1, 70_000, 5_000_000])
def test_a_connection_survives_read_and_unread_bodies(size):
    with serving() as (_, connect):
        connection = connect()
        assert ask(connection, "PUT", "/refuse", bytes(size)) == (403, b"")
        assert ask(connection, "PUT", "/", bytes(size)) == (200, b"%d" % size)
        assert ask(connection, "PUT", "/", iter([bytes(size), b"x"])) == (200, b"%d" % (size + 1))


def test_a_refusal_before_100_continue_closes_the_connection():
    with serving() as (_, connect):
        connection = connect()
        connection.request("PUT", "/refuse", headers={"Expect": "100-continue", "Content-Length": "1000000"})
        response = connection.getresponse()
        assert (response.status, response.getheader("Connection"), response.read()) == (403, "close", b"")


def test_an_empty_body_gets_100_continue_too():
    with serving() as (_, connect):
        connection = connect()
        connection.request("PUT", "/refuse", headers={"Expect": "100-continue", "Content-Length": "0"})
        assert connection.sock.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 100"
        response = connection.getresponse()
        assert (response.status, response.getheader("Connection"), response.read()) == (403, None, b"")


def test_a_large_head_is_refused_even_if_it_never_ends():
    with serving(head_size=1000) as (_, connect):
        assert ask(connect(), "GET", "/", headers={"a": "x" * 900})[0] == 200
        assert ask(connect(), "GET", "/", headers={"a": "x" * 1000})[0] == 400
        endless = connect()
        endless.send(b"GET / HTTP/1.1\r\na: " + b"x" * 1000)
        assert endless.sock.recv(12) == b"HTTP/1.1 400"


def test_an_unfinished_head_times_out():
    with serving(head_s=0.1) as (_, connect):
        silent, unfinished = connect(), connect()
        unfinished.send(b"GET / HTT")
        assert is_closed(silent)
        assert is_closed(unfinished)


@pytest.mark.parametrize("size", [100, 1_000_000])
def test_a_stalled_body_times_out(size):
    with serving(stall_s=0.1) as (_, connect):
        assert ask(connect(), "PUT", "/", b"some", {"Content-Length": str(size)})[0] == 408


def test_a_stream_ends_with_its_reader_or_with_an_error():
    for path, options in (("/endless", {"stall_s": 0.1}), ("/failing", {})):
        with serving(**options) as (application, connect):
            connection = connect()
            connection.request("GET", path)
            assert path == "/endless" or is_closed(connection)
            assert application.stream_closed.wait(WAIT_S)


def test_requests_beyond_the_limit_are_refused_at_once():
    with serving(requests=2) as (application, connect):
        waiting = [connect(), connect()]
        for connection in waiting:
            connection.request("GET", "/wait")
            assert application.entered.acquire(timeout=WAIT_S)
        assert ask(connect(), "GET", "/")[0] == 503
        application.released.set()
        assert [connection.getresponse().read() for connection in waiting] == [b"0", b"0"]


def test_idle_connections_make_room_for_new_ones():
    with serving(connections=2) as (application, connect):
        busy, idle = connect(), connect()
        busy.request("GET", "/wait")
        assert application.entered.acquire(timeout=WAIT_S)
        assert ask(connect(), "GET", "/")[0] == 200
        assert is_closed(idle)
        application.released.set()
        assert busy.getresponse().read() == b"0"


def test_shutdown_closes_idle_tls_connections_at_once_and_completes_the_responses_of_others(tmp_path):
    certificate, private_key = write_certificate(tmp_path)
    context = ssl.create_default_context(cafile=certificate)
    with serving(certificate, private_key) as (application, connect):
        idle, busy, slow = connect(), connect(), connect()
        with idle.sock.dup() as tcp:
            for connection in idle, busy, slow:
                connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
            assert ask(idle, "GET", "/") == (200, b"0")
            slow.request("GET", "/large")
            unread = slow.getresponse()
            busy.request("GET", "/wait")
            assert application.entered.acquire(timeout=WAIT_S)
            application.stop()
            tcp.settimeout(SHUTDOWN_S / 2)
            while tcp.recv(4096):  # close_notify, which a connection pool neither reads nor answers
                pass
        application.released.set()
        assert busy.getresponse().read() == b"0"
        assert len(unread.read()) == LARGE_SIZE
