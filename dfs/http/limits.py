"""The limits of the HTTP server, and the connection protocol that enforces those which uvicorn lacks."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of one worker process."""

    connections: int = 1024
    requests: int = 256  # in progress; each needs a thread
    head_size: int = 16 * 1024  # bytes of the request line and the headers
    head_s: float = 75.0  # to send a complete request head; above the idle timeout of common connection pools
    stall_s: float = 30.0  # without progress in sending a request body or in receiving a response
    body_rate: int = 1024  # bytes per second that a request body must average after `stall_s`


class LimitedProtocol(HttpToolsProtocol):
    """uvicorn's HTTP/1.1 protocol, with limits on connections, request heads and clients that stop reading."""

    def __init__(self, *arguments: Any, limits: Limits, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._limits = limits
        self._unparsed_size = 0  # bytes received since the parser last completed a head or produced body data
        self._head_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expect_head()
        if len(self.connections) > self._limits.connections:
            self._make_room()

    def _make_room(self) -> None:
        """Close the connection that has waited longest for a request, so that idle peers cannot lock others out."""
        timers = [(one._head_timer, one) for one in self.connections if isinstance(one, LimitedProtocol)]
        waiting = [(timer.when(), one) for timer, one in timers if timer is not None]
        oldest = min(waiting, key=lambda entry: (entry[1] is self, entry[0]))[1]  # timers may be equal
        self.connections.discard(oldest)
        oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._head_timer = _cancelled(self._head_timer)
        self._write_timer = _cancelled(self._write_timer)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._unparsed_size += len(data)
        super().data_received(data)
        if self._unparsed_size > self._limits.head_size:  # also bounds trailers, which the parser buffers
            self._refuse_head()

    def on_headers_complete(self) -> None:
        self._unparsed_size = 0
        if len(self.url) + sum(len(name) + len(value) + 4 for name, value in self.headers) > self._limits.head_size:
            self._refuse_head()
            raise ValueError("request head too large")  # stops the parser
        self._head_timer = _cancelled(self._head_timer)
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._unparsed_size = 0
        super().on_body(body)

    def send_400_response(self, msg: str) -> None:
        if not self.transport.is_closing():
            super().send_400_response(msg)

    def _refuse_head(self) -> None:
        self.send_400_response(f"The request line and headers exceed {self._limits.head_size} bytes.")

    def on_response_complete(self) -> None:
        if not self.pipeline:
            self._expect_head()
        super().on_response_complete()

    def _expect_head(self) -> None:
        _cancelled(self._head_timer)
        self._head_timer = self.loop.call_later(self._limits.head_s, self.transport.abort)

    def shutdown(self) -> None:
        """Close the connection if it is idle. Over TLS, do not wait for `close_notify`, which idle peers never send."""
        sock = self.transport.get_extra_info("socket")
        is_flushed = not self.transport.is_closing() and not self.transport.get_write_buffer_size()
        super().shutdown()
        if is_flushed and self.transport.is_closing():
            with suppress(OSError), sock.dup() as duplicate:  # uvloop's socket object has no `shutdown`
                duplicate.shutdown(socket.SHUT_RD)  # unlike `abort`, this lets the buffer below TLS drain

    def pause_writing(self) -> None:
        self._write_timer = self.loop.call_later(self._limits.stall_s, self.transport.abort)
        super().pause_writing()

    def resume_writing(self) -> None:
        self._write_timer = _cancelled(self._write_timer)
        super().resume_writing()


def _cancelled(timer: asyncio.TimerHandle | None) -> asyncio.TimerHandle | None:
    if timer is not None:
        timer.cancel()
    return None
