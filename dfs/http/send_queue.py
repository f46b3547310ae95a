"""The limit on the unsent bytes that the kernel queues for a connection.

Without it, Linux queues up to 4 MiB for a client that reads slowly. A thousand such clients exhaust the memory for TCP,
which stalls all connections of the machine. A fast client needs the long queue, or its link would be idle while the
next piece is read.
"""

import socket
import sys
from contextlib import suppress
from typing import Final

from dfs.system.syscalls import TCP_NOTSENT_LOWAT

SHORT_SIZE: Final = 256 * 1024


class SendQueue:
    """Short until the client has kept up with a piece."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection, self.is_long = connection, True
        self.shorten()

    def shorten(self) -> None:
        if self.is_long:
            self.is_long = False
            _limit(self._connection, SHORT_SIZE)

    def lengthen(self, duplicate: socket.socket | None = None) -> None:
        """A thread must pass its own descriptor, because the event loop may close the connection's."""
        if not self.is_long:
            self.is_long = True
            _limit(duplicate or self._connection, 0)  # the system's default


def _limit(connection: socket.socket, size: int) -> None:
    if sys.platform == "linux":
        with suppress(OSError, ValueError):  # the connection is closed
            connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, size)
