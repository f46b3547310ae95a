"""A streamed response is the same whichever part of it a thread sends, and whichever part the event loop."""

import socket

import pytest

from dfs.http import capacity, direct
from dfs.testing.cluster import wait_until
from tests.support.frontends.http_server import PATTERN, PIECE_COUNT, WAIT_S, ask, serving

pytestmark = pytest.mark.long

WHOLE = f"/pieces/{PIECE_COUNT}"


@pytest.fixture(params=["auto", "asyncio"])  # the first is uvloop, if that is installed
def server(request):
    with serving(loop=request.param) as served:
        yield served


@pytest.fixture
def senders(monkeypatch):
    found, send = [], direct.DirectSender.send
    monkeypatch.setattr(direct.DirectSender, "send", lambda self, *rest: found.append(self) or send(self, *rest))
    return found


def bodies(connection, *paths):
    """Send pipelined requests, and return what follows the head of each response."""
    heads = [f"GET {path} HTTP/1.1\r\n" for path in paths]
    connection.sock.sendall(("\r\n".join(heads) + "Connection: close\r\n\r\n").encode())
    received = b"".join(iter(lambda: connection.sock.recv(2**20), b""))
    return [response.partition(b"\r\n\r\n")[2] for response in received.split(b"HTTP/1.1 200 OK\r\n")[1:]]


def test_one_thread_produces_and_sends_all_pieces_but_the_last(server, senders, monkeypatch):
    monkeypatch.setattr(capacity, "PATIENCE_S", WAIT_S)
    application, connection = server[0], server[1]()
    assert ask(connection, "GET", WHOLE) == (200, PATTERN)
    assert len(set(application.producers)) == 1
    assert [sender.sent_size for sender in senders] == [len(PATTERN) - len(PATTERN) // PIECE_COUNT]
    assert ask(connection, "PUT", "/", b"next") == (200, b"4")


def test_the_event_loop_continues_at_the_byte_where_a_client_has_paused(server, senders, monkeypatch):
    monkeypatch.setattr(capacity, "PATIENCE_S", 0.01)
    application, connection = server[0], server[1]()
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 * 1024)
    connection.request("GET", WHOLE)
    response, (protocol,) = connection.getresponse(), application.connections
    wait_until(lambda: protocol.stalled.timer is not None, WAIT_S, "the event loop waits for the client")
    assert senders[0].sent_size < len(PATTERN) // 2
    assert response.read() == PATTERN


def test_pipelined_responses_do_not_overtake_each_other(server):
    large, *streamed = bodies(server[1](), "/large", WHOLE, WHOLE)
    assert (large.count(0), streamed) == (len(large), [PATTERN, PATTERN])


def test_a_short_body_ends_the_connection(server):
    assert bodies(server[1](), f"/pieces/{PIECE_COUNT // 2}", WHOLE) == [PATTERN[: len(PATTERN) // 2]]


def test_nothing_is_sent_beyond_the_declared_length(server):
    assert bodies(server[1](), f"/pieces/{PIECE_COUNT + 1}", WHOLE) == [PATTERN]


def test_a_response_to_head_has_no_body(server):
    connection = server[1]()
    assert ask(connection, "HEAD", WHOLE) == (200, b"")
    assert ask(connection, "PUT", "/", b"next") == (200, b"4")
