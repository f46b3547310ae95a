"""The HTTP server with a small application, in this process and on a real socket."""

import http.client
import random
import socket
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest
import uvicorn

from dfs.http.bridge import Bridge
from dfs.http.limits import Limits
from dfs.http.messages import BodyIncomplete, Response
from dfs.http.pieces import Pieces
from dfs.http.server import ServerOptions, uvicorn_config

WAIT_S = 30
LARGE_SIZE = 32 * 2**20  # more than the socket buffers hold
PIECE_COUNT = 16
PATTERN = random.Random(0).randbytes(LARGE_SIZE // 2)


class Application:
    def __init__(self):
        self.entered, self.released, self.stream_closed = threading.Semaphore(0), threading.Event(), threading.Event()
        self.incomplete = threading.Event()
        self.producers = []  # the thread of each piece
        self.reads = []  # the offset and size of each piece of /range
        self.may_read = threading.Event()
        self.may_read.set()
        self.stored = []  # the requests that were read to their end, with their bodies

    def handle(self, request):
        if "share" in request.headers:
            request.claim(request.headers["share"])
        if request.path == "/wait":
            self.entered.release()
            self.released.wait(WAIT_S)
        if request.path in ("/endless", "/failing"):
            return Response(200, {"Content-Length": str(2**40)}, self._stream(request.path))
        if request.path.startswith("/pieces/"):  # the number of pieces, which may contradict the length
            return Response(200, {"Content-Length": str(len(PATTERN))}, self._pieces(int(request.path[8:])))
        if request.path.startswith("/range/"):  # the start of the range
            selected = range(int(request.path[7:]), len(PATTERN))
            pieces = Pieces(self._read, selected, lambda: self.may_read.wait(WAIT_S), self.stream_closed.set)
            return Response(200, {"Content-Length": str(len(selected))}, pieces)
        if request.path == "/large":
            return Response(body=bytes(LARGE_SIZE))
        if request.path == "/headers":
            return Response(200, {"etag": "1", "x-amz-meta-etag": "etag: 2"}, b"\r\netag: 3")
        if request.path == "/refuse":
            return Response(403)
        try:
            body = b"".join(request.body)
        except BodyIncomplete:
            with pytest.raises(BodyIncomplete):  # a second read must not look like the end
                next(request.body, b"")
            self.incomplete.set()
            return Response(408)
        self.stored.append((request, body))
        return Response(body=b"%d" % len(body))

    def _read(self, offset, size):
        self.reads.append((offset, size))
        return PATTERN[offset : offset + size]

    def _stream(self, path):
        try:
            while True:
                yield bytes(2**20)
                if path == "/failing":
                    raise OSError("the cluster is gone")
        finally:
            self.stream_closed.set()

    def _pieces(self, count):
        size = len(PATTERN) // PIECE_COUNT
        for number in range(count):
            self.producers.append(threading.get_ident())
            yield PATTERN[number % PIECE_COUNT * size :][:size]

    def overloaded(self, _request):
        return Response(503)


@contextmanager
def serving(certificate=None, private_key=None, proxies=(), loop="auto", **limits):
    """Yield the application, and a function that opens a connection. `application.stop` begins a graceful shutdown."""
    application = Application()
    options = ServerOptions(
        role="test", address="", certificate=certificate, private_key=private_key, limits=Limits(**limits)
    )
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Bridge(application, options.limits, proxies)) as bridge,
    ):
        config = uvicorn_config(bridge, options)
        config.loop = loop
        server, port = uvicorn.Server(config), listener.getsockname()[1]
        application.capacity, application.connections = bridge.capacity, server.server_state.connections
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
            application.may_read.set()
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
