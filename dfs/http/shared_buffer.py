"""Receives the input of all connections into one buffer, from which the parser copies it at once.

Otherwise the event loop copies each read into a new object first, and with TLS each record as well.
"""

import asyncio
from typing import Final

from dfs.http.protocol import StrictProtocol

BUFFER_SIZE: Final = 1024 * 1024  # bytes read at a time of a body that its handler consumes
READ_SIZE: Final = 256 * 1024  # of any other input, whose sender may not be authenticated


class SharedBufferProtocol(asyncio.BufferedProtocol):
    """Wraps a protocol. uvloop ignores `get_buffer` on a subclass of `asyncio.Protocol`, such as uvicorn's."""

    def __init__(self, protocol: StrictProtocol, buffer: memoryview) -> None:
        self._protocol, self._buffer = protocol, buffer
        for name in ("connection_made", "connection_lost", "pause_writing", "resume_writing", "eof_received"):
            setattr(self, name, getattr(protocol, name))

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        return self._buffer[: max(READ_SIZE, self._protocol.body_window)]

    def buffer_updated(self, nbytes: int) -> None:
        self._protocol.data_received(self._buffer[:nbytes])
