"""A response that waits for its client holds no slot and little memory, and still arrives whole."""

import random
import socket
import ssl
import sys
import tracemalloc

import pytest

from dfs.http import capacity, sender
from dfs.http.pieces import PIECE_SIZE, PIECE_SIZE_MIN, Pace
from dfs.testing.cluster import wait_until
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.http_server import PATTERN, WAIT_S, ask, serving

KEY = {"share": "a"}


@pytest.fixture(autouse=True)
def _little_patience(monkeypatch):
    monkeypatch.setattr(capacity, "PATIENCE_S", 0.01)
    monkeypatch.setattr(capacity, "BUSY_PATIENCE_S", 0.01)


@pytest.fixture(params=["http", "https"])
def tls(request, tmp_path):
    """The arguments for `serving`."""
    return write_certificate(tmp_path) if request.param == "https" else ()


def begin(connect, path, tls=(), headers=KEY):
    """Return the response to a request, of which only the head has been read."""
    connection = connect()
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
    if tls:
        context = ssl.create_default_context(cafile=tls[0])
        connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
    connection.request("GET", path, headers=headers)
    return connection.getresponse()


@pytest.mark.guarantee("Slow downloads delay no other request")
@pytest.mark.parametrize("path", ["/range/0", "/endless", "/large"])
def test_more_responses_than_slots_wait_for_their_clients(path, tls):
    with serving(*tls, requests=1, share_requests=1) as (_, connect):
        waiting = [begin(connect, path, tls) for _ in range(3)]
        assert [response.status for response in waiting] == [200] * 3
        assert begin(connect, "/", tls).read() == b"0"
        for response in waiting:
            response.close()


@pytest.mark.parametrize(
    ("path", "limit"), [("/range/0", "share_slow_downloads"), ("/endless", "slow_buffers"), ("/large", "slow_buffers")]
)
def test_beyond_the_limit_a_slow_response_keeps_the_slot_of_its_share(path, limit):
    with serving(share_requests=1, queue_s=0.05, **{limit: 0}) as (application, connect):
        with begin(connect, path):
            assert ask(connect(), "GET", "/", headers=KEY)[0] == 503
            assert ask(connect(), "GET", "/", headers={"share": "other"})[0] == 200
        assert not application.capacity.shares.queues


def test_a_download_that_ends_frees_its_place():
    with serving(share_requests=1, share_slow_downloads=1) as (_, connect):
        for _ in range(3):
            response = begin(connect, "/range/0")
            assert ask(connect(), "GET", "/", headers=KEY)[0] == 200
            assert response.read() == PATTERN


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_slow_downloads_whose_reads_hang_delay_no_request_and_no_other_share():
    with serving(requests=1, share_slow_reads=1) as (application, connect):
        other = begin(connect, "/pieces/16", headers={"share": "other"})
        hanging = [begin(connect, "/range/0") for _ in range(3)]
        assert ask(connect(), "GET", "/", headers=KEY)[0] == 200
        application.may_read.clear()

        def have_asked_for_a_piece():
            for response in hanging:
                response.fp.raw._sock.setblocking(False)
                response.fp.raw.read(2**20)
            return len(application.capacity.slow_reads.queues.get("a", ())) == 2

        wait_until(have_asked_for_a_piece, WAIT_S, "one read hangs, and two wait for it")
        assert ask(connect(), "GET", "/", headers=KEY)[0] == 200
        assert other.read() == PATTERN
        for response in hanging:
            response.close()


@pytest.mark.parametrize("fast_size", [0, 3 * PIECE_SIZE])
def test_a_paused_download_holds_no_whole_piece(tls, fast_size, monkeypatch):
    monkeypatch.setattr(sender, "SLOW_PATIENCE_S", 0.01)
    with serving(*tls, requests=1) as (_, connect):
        tracemalloc.start()
        try:
            response = begin(connect, "/range/0", tls)
            assert response.read(fast_size) == PATTERN[:fast_size]
            assert begin(connect, "/", tls).read() == b"0"
            wait_until(lambda: tracemalloc.get_traced_memory()[0] < 0.8 * PIECE_SIZE, WAIT_S, "the piece is freed")
        finally:
            tracemalloc.stop()
        assert response.read() == PATTERN[fast_size:]


@pytest.mark.skipif(sys.platform != "linux", reason="reads TCP_INFO")
def test_the_kernel_queues_little_for_a_client_that_never_kept_up():
    with serving(requests=1) as (application, connect), begin(connect, "/range/0"):
        (protocol,) = application.connections
        assert ask(connect(), "GET", "/")[0] == 200
        assert 0 < protocol._delivery()[1] < 2 * PIECE_SIZE_MIN


@pytest.mark.parametrize("loop", ["auto", "asyncio"])
@pytest.mark.parametrize("seed", range(2))
def test_a_client_that_is_late_again_and_again_gets_every_byte(tls, loop, seed, monkeypatch):
    monkeypatch.setattr(sender, "SLOW_PATIENCE_S", 1e-6)
    monkeypatch.setattr(capacity, "PATIENCE_S", 1e-3)
    start = random.Random(seed).randrange(len(PATTERN) // 2)
    with serving(*tls, loop=loop, requests=1) as (application, connect):
        response = begin(connect, f"/range/{start}", tls)
        assert begin(connect, "/", tls).read() == b"0"
        assert response.read() == PATTERN[start:]
        assert application.stream_closed.wait(WAIT_S)
    sizes = [size for _, size in application.reads]
    assert sizes[:2] == [PIECE_SIZE, PIECE_SIZE_MIN]
    assert sum(sizes) > len(PATTERN) - start


def test_a_request_that_is_pipelined_behind_an_unread_response_holds_no_slot():
    with serving(requests=1) as (application, connect):
        pipelining = connect()
        pipelining.sock.sendall(b"GET /large HTTP/1.1\r\n\r\nGET /range/5 HTTP/1.1\r\nConnection: close\r\n\r\n")
        wait_until(lambda: application.reads, WAIT_S, "the second request is handled")
        assert ask(connect(), "GET", "/")[0] == 200
        received = b"".join(iter(lambda: pipelining.sock.recv(2**20), b""))
        assert received.endswith(b"\r\n\r\n" + PATTERN[5:])


@pytest.mark.parametrize(
    ("rate", "burst", "size"),
    [(1000, 1, PIECE_SIZE_MIN), (64 * 1024, 3, PIECE_SIZE_MIN), (1_100_000, 1, 2**20), (10**9, 3, PIECE_SIZE)],
)
def test_a_piece_is_what_the_client_reads_in_a_second(rate, size, burst):
    """The buffers accept `burst` pieces at once, and the client then has to read all of them."""
    pace, unread_size = Pace(), 0
    for number in range(1, 60 * burst + 1):
        unread_size += pace.piece_size
        waited_s, unread_size = (0, unread_size) if number % burst else (unread_size / rate, 0)
        pace.record(pace.piece_size, waited_s)
    assert pace.piece_size == size
