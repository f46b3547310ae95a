"""Sends a streamed response from the thread that produces it, which saves two thread switches for each piece.

The thread has the socket only while the client keeps up. The event loop sends the rest, which includes the last piece,
so it alone completes responses and enforces the limits on slow clients.

There is no readahead, because a slow client would then occupy a stream of a chunk server. `splice` from a local replica
is not used, because it cannot refuse to wait for a disk that hangs. Smaller pieces and reused buffers were both slower:
each piece is a request to a chunk server.
"""

import socket
from collections.abc import Callable, Iterator
from contextlib import suppress

from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from dfs.http.send_queue import SendQueue
from dfs.runtime.clock import Deadline


class DirectSender:
    """Writes the body of the response `cycle` to a duplicate of its socket. The event loop must not write meanwhile."""

    def __init__(self, duplicate: socket.socket, cycle: RequestResponseCycle, queue: SendQueue) -> None:
        self._socket, self._cycle, self._queue = duplicate, cycle, queue
        self.sent_size = 0
        self.deadline: Deadline | None = None  # for the client to accept the current piece

    def send(self, pieces: Iterator[bytes], patience_s: Callable[[], float]) -> memoryview | None:
        """Send pieces, and close the duplicate. Return the first unsent bytes, or None if the pieces have ended."""
        with self._socket:
            for piece in pieces:
                if rest := self._write(memoryview(piece), patience_s()):
                    return rest
                del piece, rest  # so that the next piece reuses the memory
                self._queue.lengthen(self._socket)
        return None

    def _write(self, data: memoryview, patience_s: float) -> memoryview:
        """Return the part of `data` that is left to the event loop."""
        if self._socket.gettimeout() != patience_s:
            self._socket.settimeout(patience_s)  # the descriptor, whose flags the event loop shares, stays non-blocking
        cycle = self._cycle
        deadline = self.deadline = Deadline.after(patience_s)
        with suppress(OSError):  # a timeout, or a failure that the event loop will see too
            while 0 < len(data) < cycle.expected_content_length and not (cycle.disconnected or deadline.has_passed):
                size = self._socket.send(data)
                cycle.expected_content_length -= size
                self.sent_size, data = self.sent_size + size, data[size:]
        return data
