"""Copies bytes in both directions between an accepted connection and another node, without interpreting them."""

import asyncio
import contextlib
import time
from typing import cast

from dfs.net.security.port import BUSY
from dfs.net.sockets import tune


class RelayEnd(asyncio.Protocol):
    """One of the two connections of a relay. It reads only while the other can write, and ends with the other."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport  # set by `connection_made`
        self._other: RelayEnd | None = None
        self._replaced: asyncio.BaseProtocol | None = None  # the former protocol of an accepted connection
        self._received_s = 0.0

    def join(self, accepted: asyncio.Transport) -> None:
        """Take over an accepted connection as the other end. Its former protocol gets only `connection_lost`."""
        other = self._other = RelayEnd()
        other.transport, other._other, other._replaced = accepted, self, accepted.get_protocol()
        accepted.set_protocol(other)
        accepted.resume_reading()

    def idle_since_s(self) -> float:
        """Return when the dialled node last sent bytes, or `BUSY` if the client has sent some since then."""
        assert self._other is not None
        return self._received_s if self._received_s > self._other._received_s else BUSY

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        with contextlib.suppress(OSError):
            tune(transport.get_extra_info("socket"), is_bulk=False)

    def data_received(self, data: bytes) -> None:
        self._received_s = time.monotonic()
        if self._other is None:  # a dfs port never sends first
            self.transport.abort()
        elif not self._other.transport.is_closing():
            self._other.transport.write(data)

    def eof_received(self) -> None:
        self.transport.abort()  # `close` would wait for a peer that may never read

    def pause_writing(self) -> None:
        if self._other is not None and not self._other.transport.is_closing():
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self._other is not None and not self._other.transport.is_closing():
            self._other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._other is not None:
            self._other.transport.abort()
        if self._replaced is not None:
            self._replaced.connection_lost(exc)
