"""The HTTP server hands a body to the application only as the client framed it, and answers each request in order."""

import ipaddress
import re
import socket
import ssl

import pytest

from dfs.http.protocol import PIPELINE_MAX
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.http_server import LARGE_SIZE, WAIT_S, ask, serving

H2C = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
WEBSOCKET = b"Connection: upgrade\r\nUpgrade: websocket\r\n"
SIZED = b"Content-Length: 5\r\n\r\n", b"hello"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n", b"2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n"
PUT = b"PUT / HTTP/1.1\r\nHost: a\r\n"
LAST = b"GET /last HTTP/1.1\r\nConnection: close\r\n\r\n"


@pytest.fixture(scope="module", params=["auto", "asyncio"])  # the first is uvloop, if that is installed
def shared_server(request):
    with serving(loop=request.param) as served:
        yield served


@pytest.fixture
def server(shared_server):
    shared_server[0].stored.clear()
    return shared_server


def read_all(sock):
    return b"".join(iter(lambda: sock.recv(2**20), b""))


def statuses(sock):
    """Return the status of each response up to the end of the connection."""
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d+)", read_all(sock))]


def bodies(application):
    return [body for _, body in application.stored]


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize("offer", [H2C, WEBSOCKET], ids=["h2c", "websocket"])
@pytest.mark.parametrize("framing", [SIZED, CHUNKED], ids=["sized", "chunked"])
def test_an_upgrade_offer_is_ignored(server, offer, framing):
    application, connect = server
    sock, (head, body) = connect().sock, framing
    sock.sendall(PUT + offer + b"Expect: 100-continue\r\n" + head)
    assert sock.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
    sock.sendall(body + (PUT + offer + head + body) * 2 + b"GET / HTTP/1.1\r\n" + offer + b"\r\n" + LAST)
    assert statuses(sock) == [200] * 5
    assert bodies(application) == [b"hello"] * 3 + [b""] * 2


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize("offer", [b"", H2C], ids=["plain", "h2c"])
@pytest.mark.parametrize("framing", [SIZED, CHUNKED], ids=["sized", "chunked"])
def test_only_a_whole_body_is_accepted_from_a_client_that_stops_sending(server, offer, framing):
    application, connect = server
    head, body = framing
    for size in range(len(body) + 1):
        sock = connect().sock
        sock.sendall(PUT + offer + head + body[:size])
        sock.shutdown(socket.SHUT_WR)
        assert statuses(sock) == [200 if size == len(body) else 408]
    assert bodies(application) == [b"hello"]


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize("offer", [b"", H2C], ids=["plain", "h2c"])
@pytest.mark.parametrize(
    "rest",
    [
        b"Transfer-Encoding: gzip, chunked\r\n\r\n" + CHUNKED[1],
        b"Transfer-Encoding: identity\r\n\r\nhello",
        b"Transfer-Encoding:\r\n\r\nhello",
        b"Content-Length: 5\r\n" + b"".join(CHUNKED),
        b"Content-Length: 0\r\n" + b"".join(SIZED),
        b"Host: b\r\n" + b"".join(SIZED),
    ],
)
def test_an_ambiguous_request_is_refused(server, offer, rest):
    application, connect = server
    sock = connect().sock
    sock.sendall(PUT + offer + rest + LAST)
    assert statuses(sock) == [400]
    assert not application.stored


@pytest.mark.parametrize("line", [b"PUT /a#b HTTP/1.1", b"PUT / HTTP/1.0", b"CONNECT a:443 HTTP/1.1"])
def test_an_unusable_request_line_is_refused(server, line):
    application, connect = server
    sock = connect().sock
    sock.sendall(line + b"\r\n" + b"".join(CHUNKED))
    assert statuses(sock) == [400]
    assert not application.stored


def test_a_malformed_chunk_fails_its_own_request_only(server):
    application, connect = server
    sock = connect().sock
    sock.sendall(PUT + b"".join(SIZED) + PUT + CHUNKED[0] + b"2\r\nhe\r\nzz\r\n" + LAST)
    assert statuses(sock) == [200, 408]
    assert bodies(application) == [b"hello"]


def test_malformed_input_does_not_replace_the_response_before_it(server):
    sock = server[1]().sock
    sock.sendall(b"GET /large HTTP/1.1\r\n\r\n\0\r\n")
    assert read_all(sock).partition(b"\r\n\r\n")[2] == bytes(LARGE_SIZE)


@pytest.mark.parametrize(("method", "body"), [(b"GET", b"\r\netag: 3"), (b"HEAD", b"")])
def test_header_names_are_spelled_as_in_s3(server, method, body):
    sock = server[1]().sock
    sock.sendall(method + b" /headers HTTP/1.1\r\nConnection: close\r\n\r\n")
    head, _, rest = read_all(sock).partition(b"\r\n\r\n")
    assert {b"ETag: 1", b"x-amz-meta-etag: etag: 2", b"Connection: close"} <= set(head.splitlines())
    assert rest == body


def test_trailers_do_not_become_headers(server):
    application, connect = server
    sock = connect().sock
    sock.sendall(PUT + CHUNKED[0] + b"1\r\na\r\n0\r\nContent-Type: text/html\r\n\r\n" + LAST)
    assert statuses(sock) == [200, 200]
    assert application.stored[0][0].headers == {"host": "a", "transfer-encoding": "chunked"}


def test_an_absolute_target_names_the_host(server):
    application, connect = server
    assert ask(connect(), "GET", "http://b:1/path?query", headers={"Host": "a"})[0] == 200
    request = application.stored[0][0]
    assert (request.headers["host"], request.path, request.query) == ("b:1", "/path", "query")


def test_http_1_0_gets_no_100_continue(server):
    sock = server[1]().sock
    sock.sendall(b"PUT / HTTP/1.0\r\nExpect: 100-continue\r\n" + b"".join(SIZED))
    assert statuses(sock) == [200]


@pytest.mark.parametrize("size", [1, 1_000_000])
def test_a_refusal_comes_instead_of_100_continue(server, size):
    sock = server[1]().sock
    sock.sendall(b"PUT /refuse HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % size)
    assert statuses(sock) == [403]


@pytest.mark.parametrize("headers", [{}, {"Connection": "close"}, {"Expect": "100-continue"}, {"a": "x" * 20_000}])
def test_a_client_that_is_still_sending_receives_the_refusal(server, headers):
    assert ask(server[1](), "PUT", "/refuse", bytes(LARGE_SIZE), headers)[0] == (400 if "a" in headers else 403)


def test_a_pipeline_is_bounded(server):
    sock = server[1]().sock
    sock.sendall(b"GET / HTTP/1.1\r\n\r\n" * 3 * PIPELINE_MAX)
    assert statuses(sock) == [200] * (1 + PIPELINE_MAX)


def test_a_download_ends_with_its_connection_although_a_request_follows_it():
    with serving() as (application, connect):
        connection = connect()
        connection.send(b"GET /endless HTTP/1.1\r\n\r\n" + LAST)
        assert connection.sock.recv(12) == b"HTTP/1.1 200"
        connection.close()
        assert application.stream_closed.wait(WAIT_S)


@pytest.mark.parametrize(
    ("trusted", "forwarded", "expected"),
    [
        ("10.0.0.0/8", "192.0.2.1", "127.0.0.1"),
        ("127.0.0.1", "192.0.2.9, 192.0.2.1", "192.0.2.1"),
        ("127.0.0.0/8", "192.0.2.9, 2001:db8::1, 127.0.0.2", "2001:db8::1"),
        ("127.0.0.1", "192.0.2.9, text", "127.0.0.1"),
    ],
)
def test_only_a_trusted_proxy_names_the_client(trusted, forwarded, expected):
    with serving(proxies=(ipaddress.ip_network(trusted),)) as (application, connect):
        assert ask(connect(), "GET", "/", headers={"X-Forwarded-For": forwarded})[0] == 200
        assert application.stored[0][0].peer == expected


@pytest.mark.parametrize("loop", ["auto", "asyncio"])
def test_responses_that_end_a_tls_connection_arrive_whole(tmp_path, loop):
    certificate, private_key = write_certificate(tmp_path)
    context, closing = ssl.create_default_context(cafile=certificate), {"Connection": "close"}
    with serving(certificate, private_key, loop=loop) as (_, connect):
        upload, download = connect(), connect()
        for connection in upload, download:
            connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
        assert ask(upload, "PUT", "/refuse", bytes(LARGE_SIZE), closing)[0] == 403
        download.sock.sendall(b"GET /large HTTP/1.1\r\nConnection: close\r\n\r\n")
        assert read_all(download.sock).partition(b"\r\n\r\n")[2] == bytes(LARGE_SIZE)
