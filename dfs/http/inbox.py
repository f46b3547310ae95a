"""The queue through which the event loop passes a request body to the handler's thread.

It replaces the body events of ASGI, each of which copies its data twice, runs a task and pauses the connection.
"""

import time
from queue import SimpleQueue
from typing import Final

from uvicorn.protocols.http.flow_control import FlowControl

PIECE_SIZE_MIN: Final = 64 * 1024  # smaller pieces are joined, so that the thread does not wake for every packet


class Inbox:
    """The received pieces of one body. An empty piece follows the last one, and `failure` then says if any are missing.

    The event loop calls `add` and `end`. It stops reading while more than `window` bytes wait, and the consumer must
    then resume it. Reading stops before a piece is queued, so the consumer of that piece always notices.
    """

    def __init__(self, flow: FlowControl) -> None:
        self._flow = flow
        self._small = bytearray()
        self.pieces: SimpleQueue[bytes] = SimpleQueue()
        self.window = PIECE_SIZE_MIN
        self.size = 0  # bytes received
        self.taken_size = 0  # bytes consumed
        self.added_s = 0.0  # the monotonic time of the last arrival
        self.has_ended = False
        self.failure = ""

    def add(self, piece: bytes) -> None:
        self.size, self.added_s = self.size + len(piece), time.monotonic()
        if len(piece) >= PIECE_SIZE_MIN:
            self._flush()
            self._put(piece)
            return
        self._small += piece
        if len(self._small) >= PIECE_SIZE_MIN:
            self._flush()

    def end(self, failure: str = "") -> None:
        """Mark the end of the body, or with `failure` the end of its reception. Only the first call counts."""
        if not self.has_ended:
            self.failure, self.has_ended = failure, True
            self._flush()
            self.pieces.put(b"")

    def _flush(self) -> None:
        if self._small:
            self._put(bytes(self._small))
            self._small.clear()

    def _put(self, piece: bytes) -> None:
        if self.size - self.taken_size > self.window and not self.has_ended:
            self._flow.pause_reading()
        self.pieces.put(piece)
