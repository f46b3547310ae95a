"""Tests of the HTTP server's limits, with real sockets and a small application in this process."""

import asyncio
import socket
import ssl

import pytest

from dfs.http import server
from dfs.http.limits import LimitedProtocol
from dfs.http.server import SHUTDOWN_S
from dfs.testing.cluster import wait_until
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.http_server import LARGE_SIZE, WAIT_S, ask, is_closed, serving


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


@pytest.mark.parametrize(("path", "watchdog"), [("/endless", "stalled"), ("/large", "stalled"), ("/large", "idle")])
def test_a_download_lasts_while_the_client_reads_256_kib_per_period(path, watchdog):
    """The test ends each period itself. The kernel's buffer is too large for the transport to notice such reads."""

    async def end_period(timer):
        if timer is not None and timer is dog.timer:  # otherwise a new period has just begun
            dog.check()
        return protocol.transport.is_closing()

    def is_cut_after(size):
        timer = dog.timer
        assert len(response.read(size)) == size
        return asyncio.run_coroutine_threadsafe(end_period(timer), protocol.loop).result(WAIT_S)

    with serving(stall_s=1000, head_s=1000) as (application, connect):
        connection = connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
        connection.request("GET", path)
        response, (protocol,) = connection.getresponse(), application.connections
        dog = getattr(protocol, watchdog)
        wait_until(lambda: dog.timer is not None, WAIT_S, "the buffers are full")
        assert not any(is_cut_after(256 * 1024) for _ in range(10))
        wait_until(lambda: is_cut_after(0), WAIT_S, "a download that is not read is cut")
        response.close()


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_a_share_waits_for_its_slots_and_delays_no_other():
    with serving(requests=3, share_requests=2, share_queued=5) as (application, connect):
        connections = [connect() for _ in range(7)]
        for connection in connections:
            connection.request("PUT", "/wait", b"body", {"share": "busy"})
        wait_until(lambda: len(application.capacity.shares.queues.get("busy", ())) == 5, WAIT_S, "the queue is full")
        assert ask(connect(), "GET", "/", headers={"share": "busy"})[0] == 503
        assert ask(connect(), "GET", "/", headers={"share": "other"})[0] == 200
        application.released.set()
        assert [connection.getresponse().read() for connection in connections] == [b"4"] * 7
        assert ask(connect(), "GET", "/", headers={"share": "busy"})[0] == 200


def test_a_waiting_request_is_dropped_if_its_client_has_given_up():
    with serving(requests=1) as (application, connect):
        first, abandoned, last = connect(), connect(), connect()
        first.request("GET", "/wait")
        assert application.entered.acquire(timeout=WAIT_S)
        abandoned.request("PUT", "/", b"stale")
        abandoned.sock.shutdown(socket.SHUT_WR)
        last.request("PUT", "/", b"new")
        wait_until(lambda: len(application.capacity.slots.queues.get(None, ())) == 2, WAIT_S, "two requests wait")
        application.released.set()
        assert [connection.getresponse().status for connection in (first, abandoned, last)] == [200, 503, 200]
        assert [body for _, body in application.stored] == [b"", b"new"]


def test_requests_beyond_the_queue_are_refused_at_once():
    with serving(requests=2, queued=0) as (application, connect):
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


def test_making_room_does_not_examine_all_connections_each_time(monkeypatch):
    count, examined, original = 40, [], LimitedProtocol.waiting_since_s.fget
    monkeypatch.setattr(LimitedProtocol, "waiting_since_s", property(lambda it: examined.append(1) or original(it)))
    with serving(connections=count) as (_, connect):
        connections = []
        for _ in range(2 * count):
            connections.append(connect())
            assert ask(connections[-1], "GET", "/")[0] == 200
        assert is_closed(connections[count // 2])
    assert count <= len(examined) < 5 * count


def test_a_request_whose_small_body_does_not_come_makes_room_too():
    with serving(connections=1) as (application, connect):
        silent = connect()
        silent.request("PUT", "/", headers={"Content-Length": "5"})

        def is_awaited():
            return any(one.cycle and one.waiting_since_s is not None for one in list(application.connections))

        wait_until(is_awaited, WAIT_S, "the server waits for the body")
        assert ask(connect(), "GET", "/")[0] == 200
        assert is_closed(silent)


def test_a_body_that_outlasts_the_shutdown_is_incomplete(monkeypatch):
    monkeypatch.setattr(server, "SHUTDOWN_S", 0.01)
    with serving() as (application, connect):
        connection = connect()
        connection.request("PUT", "/", headers={"Transfer-Encoding": "chunked", "Expect": "100-continue"})
        assert connection.sock.recv(12) == b"HTTP/1.1 100"
        connection.send(b"1\r\na\r\n")
        application.stop()
        assert application.incomplete.wait(WAIT_S)
        assert not application.stored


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
