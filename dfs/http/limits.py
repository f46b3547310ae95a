"""The limits of the HTTP server, and the connection protocol that enforces those which uvicorn lacks."""

import asyncio
import math
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from dfs.http.protocol import StrictProtocol
from dfs.runtime.idle_queue import IdleQueue

# Bytes per timeout that keep a connection open. The documented limit is four times as much, because a client's kernel
# acknowledges data in steps, not as the program reads it.
PROGRESS_SIZE: Final = 64 * 1024
FLUSH_POLL_S: Final = 0.1  # between the checks of a TLS connection that is closed once its data is sent
_IDLE_QUEUE: Final = "dfs.idle_queue"
_TCP_INFO: Final = struct.Struct("=120xQ16xI")  # tcpi_bytes_acked and tcpi_notsent_bytes of Linux


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of one worker process. A share is the requests of one access key; it gets 2/3 of the connections."""

    connections: int = 4096
    requests: int = 256  # in progress; each needs a thread
    queued: int = 1536  # requests that wait for one of those slots
    share_requests: int = 128
    share_queued: int = 1024
    share_slow_downloads: int = 1536  # that wait for their clients without a slot; further ones keep theirs
    slow_reads: int = 128  # of pieces for those downloads at a time; each needs a thread
    share_slow_reads: int = 16  # more would compete with requests for the GIL
    slow_buffers: int = 128  # responses that wait without a slot, although they cannot free their large buffer
    queue_s: float = 50.0  # that a request may wait; below the response timeout of common clients and proxies
    head_size: int = 16 * 1024  # bytes of the request line and the headers
    head_s: float = 75.0  # to send a complete request head; above the idle timeout of common connection pools
    stall_s: float = 30.0  # without progress in sending a request body or in receiving a response
    body_rate: int = 1024  # bytes per second that a request body must average after `stall_s`


class Watchdog:
    """Calls `abort` after the first period of `period_s` in which `progress` grows by less than `PROGRESS_SIZE`."""

    def __init__(self, period_s: float, progress: Callable[[], int], abort: Callable[[], None]) -> None:
        self._period_s, self._progress, self._abort = period_s, progress, abort
        self.timer: asyncio.TimerHandle | None = None
        self._mark = 0

    def start(self) -> None:
        self.stop()
        self._mark, self.timer = self._progress(), asyncio.get_running_loop().call_later(self._period_s, self.check)

    def stop(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
        self.timer = None

    def check(self) -> None:
        if self._progress() - self._mark >= PROGRESS_SIZE:
            self.start()
        else:
            self._abort()


class LimitedProtocol(StrictProtocol):
    """The HTTP/1.1 protocol, with limits on connections, request heads and clients that stop reading."""

    def __init__(self, *arguments: Any, limits: Limits, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._limits = limits
        self._unparsed_size = 0  # bytes received since the parser last completed a head or produced body data
        self._unread_size = 0  # bytes of request bodies that arrived after their response

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        # Between requests, the last response may still be leaving the buffers, or an unread body may be arriving.
        self.idle = Watchdog(self._limits.head_s, lambda: self._delivery()[0] + self._unread_size, transport.abort)
        self.stalled = Watchdog(self._limits.stall_s, lambda: self._delivery()[0], transport.abort)
        self.idle.start()
        if len(self.connections) > self._limits.connections:
            self._make_room()

    def _delivery(self) -> tuple[int, int]:
        """Return a number that grows with each byte that the client receives, and the bytes that are not yet sent.

        The transport's buffer is a poor measure on Linux: it stays full until a megabyte has left the kernel's.
        """
        if sys.platform == "linux":
            with suppress(OSError, ValueError, struct.error):  # the socket is closed, or the kernel lacks the fields
                return _TCP_INFO.unpack(self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        buffered = 0 if self.transport.is_closing() else self.transport.get_write_buffer_size()
        return -buffered, buffered

    @property
    def waiting_since_s(self) -> float | None:
        """Since when the server has waited for a request head, or for a small body that precedes authentication."""
        if self.stalled.timer is not None:
            return None
        if self.idle.timer is not None:
            return self.idle.timer.when() - self._limits.head_s
        return None if self._receiving is None else self._receiving.prefetching_since_s

    def _make_room(self) -> None:
        """Close the connection that has waited longest for a request, so that idle peers cannot lock others out."""
        connections: set[Any] = self.connections  # those of the whole server, as is `app_state`

        def idle_since_s(one: LimitedProtocol) -> float:
            return (one in connections and one.waiting_since_s) or math.inf

        queue = self.app_state.setdefault(_IDLE_QUEUE, IdleQueue(lambda: connections, idle_since_s))
        connections.discard(self)  # times may be equal, and the new connection must be the last choice
        oldest = queue.pop() or self
        connections.add(self)
        self.connections.discard(oldest)
        oldest.transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self.idle.stop()
        self.stalled.stop()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        self._unparsed_size += len(data)
        if not self._owes_response and (self._receiving is not None or self._is_discarding):
            self._unread_size += len(data)
        super().data_received(data)
        if self._unparsed_size > self._limits.head_size:  # also bounds trailers, which the parser buffers
            self.refuse(self._too_large)

    @property
    def _too_large(self) -> str:
        return f"The request line and headers exceed {self._limits.head_size} bytes."

    def head_problem(self) -> str:
        size = len(self.url) + sum(len(name) + len(value) + 4 for name, value in self.headers)
        return self._too_large if size > self._limits.head_size else super().head_problem()

    def on_headers_complete(self) -> None:
        self._unparsed_size = 0
        super().on_headers_complete()
        self.idle.stop()

    def on_body(self, body: bytes) -> None:
        self._unparsed_size = 0
        super().on_body(body)

    def on_response_complete(self) -> None:
        if not self.pipeline:
            self.idle.start()
        super().on_response_complete()

    def close(self) -> None:
        if self.idle.timer is None and not self._peer.is_lost:
            self.idle.start()
        super().close()

    def close_transport(self) -> None:
        """Over TLS, first wait until the data is sent: asyncio drops what is left 30 s after `close`."""
        if self.transport.is_closing():
            return
        if self.scheme == "https" and self._delivery()[1]:
            self.loop.call_later(FLUSH_POLL_S, self.close_transport)
        else:
            self.transport.close()

    def shutdown(self) -> None:
        """Close the connection if it is idle. Over TLS, do not wait for `close_notify`, which idle peers never send."""
        is_flushed = not self.transport.is_closing() and not self.transport.get_write_buffer_size()
        super().shutdown()
        # uvicorn cancels the requests that outlast the shutdown, but then closes the loop with their connections open.
        self.loop.call_later(self.config.timeout_graceful_shutdown or 0, self.transport.abort)
        if is_flushed and self.transport.is_closing():
            with suppress(OSError), self._socket.dup() as duplicate:  # uvloop's socket object has no `shutdown`
                duplicate.shutdown(socket.SHUT_RD)  # unlike `abort`, this lets the buffer below TLS drain

    def pause_writing(self) -> None:
        self.stalled.start()
        super().pause_writing()

    def resume_writing(self) -> None:
        self.stalled.stop()
        super().resume_writing()
