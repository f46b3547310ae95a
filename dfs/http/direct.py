"""Sends a streamed response from the thread that produces it, which saves two thread switches for each piece.

The thread has the socket only while the client keeps up. The event loop sends the rest, which includes the last piece,
so it alone completes responses and enforces the limits on slow clients.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from dfs.clock import Deadline

PATIENCE_S: Final = 0.5  # for the client to accept one piece


class DirectSender:
    """Writes the body of the response `cycle` to a duplicate of its socket. The event loop must not write meanwhile."""

    def __init__(self, duplicate: socket.socket, cycle: RequestResponseCycle) -> None:
        duplicate.settimeout(PATIENCE_S)  # the descriptor, whose flags the event loop shares, stays non-blocking
        self._socket, self._cycle = duplicate, cycle
        self.sent_size = 0

    def send(self, pieces: Iterator[bytes]) -> memoryview | None:
        """Send pieces, and close the duplicate. Return the first unsent bytes, or None if the pieces have ended."""
        with self._socket:
            for piece in pieces:
                if rest := self._write(memoryview(piece)):
                    return rest
                del piece, rest  # so that the next piece reuses the memory
        return None

    def _write(self, data: memoryview) -> memoryview:
        """Return the part of `data` that is left to the event loop."""
        cycle, deadline = self._cycle, Deadline.after(PATIENCE_S)
        with suppress(OSError):  # a timeout, or a failure that the event loop will see too
            while 0 < len(data) < cycle.expected_content_length and not (cycle.disconnected or deadline.has_passed):
                size = self._socket.send(data)
                cycle.expected_content_length -= size
                self.sent_size, data = self.sent_size + size, data[size:]
        return data
