"""The framing of HTTP/1.1 requests and the closing of connections, where uvicorn's protocol is not strict enough.

httptools ends a request that offers an upgrade at its headers, and uvicorn then reports an empty body. uvicorn also
abandons earlier responses at invalid input, queues any number of pipelined requests, and closes a socket that has
unread input, which resets the connection and destroys the response.
"""

import asyncio
import os
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import urlsplit

import httptools
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from dfs.http.direct import DirectSender
from dfs.http.inbox import Inbox
from dfs.http.send_queue import SendQueue

PIPELINE_MAX: Final = 64  # requests that wait behind the running one; the connection is closed after the last
WRITE_BUFFER_SIZE: Final = 32 * 1024  # bytes above which a response waits; the default for TLS is 512 KiB
RECEPTION: Final = "dfs.reception"  # the key of a request's `Reception` in the `state` of its ASGI scope
DISCONNECTED: Final = "the client disconnected before the end of the request body"
_FRAMING: Final = (b"content-length", b"transfer-encoding")
_STANDARD_NAME: Final = re.compile(rb"\n(?!x-amz-)[^:\r]+")  # with the line feed before it


@dataclass(slots=True)
class PeerState:
    """What is known about the client's end of a connection."""

    has_closed: bool = False  # it sends nothing more, but may still read
    is_lost: bool = False


@dataclass(slots=True)
class Reception:
    """The body of one request, and the connection on which it arrives."""

    peer: PeerState
    expects_continue: bool
    flow: FlowControl  # its `drain` waits until the connection's write buffer has room, or the peer is lost
    queue: SendQueue
    lend_socket: Callable[[], DirectSender | None]
    send_now: Callable[[memoryview], int]
    resume: Callable[[], None]
    inbox: Inbox
    prefetching_since_s: float | None = None  # the event loop's time, while the body is awaited before any handler


def _with_s3_spelling(head: bytes) -> bytes:
    """Capitalize the header names, which uvicorn sends in lower case. Some clients, such as htslib, need `ETag`."""
    return _STANDARD_NAME.sub(lambda name: name[0].title(), head).replace(b"\nEtag:", b"\nETag:")


class _ResponseTransport:
    """The part of a transport that uvicorn uses to send a response, with the protocol's own `close`.

    A head that announces content is sent with the first of it, which saves a packet and a wake-up of the client.
    """

    __slots__ = ("_cycle", "_head", "_transport", "close", "is_closing")

    def __init__(self, transport: asyncio.Transport, cycle: RequestResponseCycle, close: Callable[[], None]) -> None:
        self._transport, self.is_closing, self.close = transport, transport.is_closing, close
        self._cycle: RequestResponseCycle | None = cycle  # until the head is written
        self._head = b""

    def write(self, data: bytes) -> None:
        if (cycle := self._cycle) is not None and cycle.response_started:  # so this is not "100 Continue"
            self._cycle, data = None, _with_s3_spelling(data)
            if cycle.expected_content_length and cycle.scope["method"] != "HEAD":
                self._head = data
                return
        if self._head:
            # asyncio never removes an empty buffer, and its event loop spins.
            self._transport.writelines((self._head, data) if data else (self._head,))
            self._head = b""
        else:
            self._transport.write(data)


class _StopParsing(Exception):
    """Raised by a callback of the parser, which then reports an error."""


class StrictProtocol(HttpToolsProtocol):
    """uvicorn's HTTP/1.1 protocol, which here ignores upgrade offers and closes connections gracefully."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._peer = PeerState()
        self._receiving: Reception | None = None  # from the end of a request's head to the end of its body
        self._running: RequestResponseCycle | None = None  # `cycle` is the last request, which may be queued
        self._is_discarding = False  # no further input is parsed
        self._has_discarded = self._is_closing = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._socket = transport.get_extra_info("socket")
        self._queue = SendQueue(self._socket)
        transport.set_write_buffer_limits(WRITE_BUFFER_SIZE)

    @property
    def _owes_response(self) -> bool:
        return not (self._is_closing or self._running is None or self.cycle.response_complete)

    @property
    def body_window(self) -> int:
        return 0 if self._receiving is None else self._receiving.inbox.window

    # --- parsing ----------------------------------------------------------------------------------------

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        while not self._is_discarding:
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as offer:
                data = self._restart_parser() + data[offer.args[0] :]
            except httptools.HttpParserError:
                self.refuse("The request is not valid HTTP.")
            else:
                return
        self._has_discarded = True

    def _restart_parser(self) -> bytes:
        """Replace the parser, and return a head that makes it expect the body of the request that offered an upgrade.

        The callbacks ignore that head, as they ignore trailers, because the request is still being received.
        """
        self.parser = httptools.HttpRequestParser(self)
        framing = [b"%s: %s\r\n" % header for header in self.headers if header[0] in _FRAMING]
        return b"".join([b"PUT / HTTP/1.1\r\n", *framing, b"\r\n"])

    def on_message_begin(self) -> None:
        if self._is_discarding:
            raise _StopParsing
        if self._receiving is None:
            super().on_message_begin()

    def on_headers_complete(self) -> None:
        if self._receiving is not None:
            return
        if problem := self.head_problem():
            self.refuse(problem)
            raise _StopParsing
        if not self.url.startswith(b"/") and (authority := urlsplit(self.url).netloc):  # RFC 9112, section 3.2.2
            self.headers[:] = [(b"host", authority), *(header for header in self.headers if header[0] != b"host")]
        if b"host" not in dict(self.headers):  # uvicorn would refuse it, but health probes often omit it
            self.headers.append((b"host", b""))
        self.expect_100_continue &= self.parser.get_http_version() == "1.1"
        calls = self.lend_socket, self.send_now, self.resume_body
        reception = Reception(self._peer, self.expect_100_continue, self.flow, self._queue, *calls, Inbox(self.flow))
        self.scope["state"][RECEPTION] = reception
        super().on_headers_complete()
        if self.parser.should_upgrade() and self.scope["method"] != "CONNECT":  # uvicorn assumes that the body is lost
            self.cycle.keep_alive = self.scope["http_version"] == "1.1" and self.parser.should_keep_alive()
        self._receiving = reception
        if len(self.pipeline) >= PIPELINE_MAX:
            self.cycle.keep_alive = False

    def head_problem(self) -> str:
        """Return why the request whose head was just parsed is refused, or ""."""
        codings = [value.lower() for name, value in self.headers if name == b"transfer-encoding"]
        if codings and (codings != [b"chunked"] or self.parser.get_http_version() != "1.1"):
            return "Transfer-Encoding must be chunked, and needs HTTP/1.1."
        if sum(name == b"host" for name, _ in self.headers) > 1:
            return "The request has more than one Host header."
        return "A # in the request target must be percent-encoded." if b"#" in self.url else ""

    def on_body(self, body: bytes) -> None:
        if self._receiving is not None and not self.cycle.response_complete:
            self._receiving.inbox.add(body)
            self.cycle.message_event.set()

    def resume_body(self) -> None:
        """Continue to receive the body of the running request, and send "100 Continue" if its client waits for that."""
        if (cycle := self._running) is None or self.transport.is_closing():
            return
        if cycle.waiting_for_100_continue:
            cycle.waiting_for_100_continue = False
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self.flow.resume_reading()

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade() or self._receiving is None:  # httptools has skipped the body
            return
        self._receiving.inbox.end()
        self._receiving = None
        self._is_discarding = not self.cycle.keep_alive
        super().on_message_complete()

    # --- sending ----------------------------------------------------------------------------------------

    def _direct_cycle(self) -> RequestResponseCycle | None:
        """Return the response in progress if its next bytes may bypass the transport."""
        cycle, transport = self._running, self.transport
        if cycle is None or not cycle.expected_content_length or self.scheme != "http" or transport.is_closing():
            return None
        if cycle.scope["method"] == "HEAD":
            return None
        cycle.transport.write(b"")  # the head
        return None if transport.is_closing() or transport.get_write_buffer_size() else cycle

    def lend_socket(self) -> DirectSender | None:
        """Return a sender for the body of the response that has just started, or None if the transport must send it."""
        if (cycle := self._direct_cycle()) is None:
            return None
        try:
            return DirectSender(self._socket.dup(), cycle, self._queue)
        except OSError:  # no descriptor is free
            return None

    def send_now(self, data: memoryview) -> int:
        """Send as much of the body as the kernel accepts at once, and return that size. The rest is not referenced."""
        if (cycle := self._direct_cycle()) is None or len(data) > cycle.expected_content_length:
            return 0
        try:
            size = os.write(self._socket.fileno(), data)
        except OSError:  # the queue is full, or a failure that the transport will see too
            return 0
        cycle.expected_content_length -= size
        return size

    # --- closing ----------------------------------------------------------------------------------------

    def refuse(self, message: str) -> None:
        """Stop at invalid input. Earlier requests are still answered, and a request whose body is invalid fails."""
        if self._is_discarding:
            return
        self._has_discarded = True
        self._end_input("the request body is not valid HTTP")
        if self._owes_response:
            return
        if self._receiving is None:
            head = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
            self.transport.write(f"{head}Content-Length: {len(message)}\r\n\r\n{message}".encode())
        self.close()

    def _end_input(self, failure: str) -> None:
        """Make the last request end the connection, and fail its body if that is incomplete."""
        if self._receiving is not None and not self._is_discarding:
            self._receiving.inbox.end(failure)
            self.cycle.message_event.set()
        self._is_discarding = True
        if self.cycle is not None:
            self.cycle.keep_alive = False

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open for the responses that are due, which asyncio cannot do over TLS."""
        self._peer.has_closed = True
        self._end_input(DISCONNECTED)
        return self._owes_response and self.scheme == "http"

    def close(self) -> None:
        """Close the connection. If the client may still be sending, discard its input until it closes its own end."""
        is_sending = self._receiving is not None or self._has_discarded or bool(self.pipeline)
        self._is_discarding = self._is_closing = True
        self.pipeline.clear()
        if self.transport.is_closing():
            return
        if self._peer.has_closed or not is_sending:
            self.close_transport()
            return
        self.flow.resume_reading()
        if self.transport.can_write_eof():
            with suppress(OSError):  # the client has reset the connection
                self.transport.write_eof()

    def close_transport(self) -> None:
        self.transport.close()

    def timeout_keep_alive_handler(self) -> None:
        self.close()

    def shutdown(self) -> None:
        if self._is_closing:
            self.transport.close()
        else:
            super().shutdown()

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        transport: Any = _ResponseTransport(self.transport, cycle, self.close)
        self._running, cycle.transport = cycle, transport
        super()._start_asgi_task(cycle, app)

    def connection_lost(self, exc: Exception | None) -> None:
        self._peer.has_closed = self._peer.is_lost = True
        self._unset_keepalive_if_required()
        if self._receiving is not None:
            self._receiving.inbox.end(DISCONNECTED)
        if self._running is not None:  # uvicorn tells only the last request
            self._running.disconnected = True
            self._running.message_event.set()
        super().connection_lost(exc)
