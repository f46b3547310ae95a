"""How many chunks may move at the same time, the memory that they move through, and what is counted meanwhile."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from dfs.checksum import BLOCK_SIZE
from dfs.errors import Overloaded
from dfs.metrics import Times, Totals

STREAMS_MAX = 64  # chunks being written here at the same time; more only make each other slower
READS_MAX = 256  # reads being answered at the same time; they cost a thread and a descriptor, no buffer
STREAM_WAIT_S = 1.0  # how long a request waits for its turn before it is refused
APPENDS_SIZE_MAX = 256 * 1024 * 1024  # bytes of records that wait for their round
RANGES_MEMORY_MAX = 64 * 1024 * 1024  # bytes of ranges being read: unlike blocks they pass through this process
BUFFER_SIZE = 16 * BLOCK_SIZE  # bytes of one stream's buffer; measured: 256 KiB to 1 MiB are equally fast


class ByteBudget:
    """Memory for payloads that wait: at most `size_max` bytes at a time, but always at least one payload."""

    def __init__(self, name: str, size_max: int) -> None:
        self._name = name
        self._size_max = size_max
        self._used = 0
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def lent(self, size: int) -> Iterator[None]:
        """Hold `size` bytes of the budget; raise `Overloaded` when they are not free within STREAM_WAIT_S."""
        with self._changed:
            if not self._changed.wait_for(lambda: not self._used or self._used + size <= self._size_max, STREAM_WAIT_S):
                raise Overloaded(f"this chunk server already holds {self._used} bytes of {self._name}; try again later")
            self._used += size
        try:
            yield
        finally:
            with self._changed:
                self._used -= size
                self._changed.notify_all()


class Turns:
    """Turns for at most `turns_max` things at a time, each for the length of a `with` block."""

    def __init__(self, name: str, turns_max: int) -> None:
        self._name = name
        self._turns_max = turns_max
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._waiting = 0
        self.active = 0

    def __enter__(self) -> None:
        """Wait for a turn; raise `Overloaded` when there is none within STREAM_WAIT_S."""
        with self._lock:
            if self.active >= self._turns_max:
                self._wait()
            self.active += 1

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self.active -= 1
            if self._waiting:
                self._changed.notify()

    def _wait(self) -> None:
        self._waiting += 1
        try:
            is_free = self._changed.wait_for(self._is_free, STREAM_WAIT_S)
        finally:
            self._waiting -= 1
        if not is_free:
            raise Overloaded(f"this chunk server already serves {self._turns_max} {self._name}; try again later")

    def _is_free(self) -> bool:
        return self.active < self._turns_max


class Streams(Turns):
    """Turns with a buffer of `buffer_size` bytes for each, used again by later ones."""

    def __init__(self, name: str, turns_max: int, buffer_size: int) -> None:
        super().__init__(name, turns_max)
        self._buffer_size = buffer_size
        self._buffers: list[memoryview] = []  # as many as ever were in use at once

    @contextlib.contextmanager
    def turn(self) -> Iterator[memoryview]:
        """Wait likewise, and lend a buffer."""
        with self:
            try:
                buffer = self._buffers.pop()
            except IndexError:
                buffer = memoryview(bytearray(self._buffer_size))
            try:
                yield buffer
            finally:
                self._buffers.append(buffer)


CLIENT_SEEN_S = 0.5  # how long after a client's request this server counts as serving clients


class ChunkMeter:
    """What is counted as it happens, from any thread."""

    def __init__(self) -> None:
        self.reads, self.writes = Times(), Times()
        self.bytes = Totals()  # in, out
        self.handed_over = Totals()  # replicas: to readers of this machine; what they read is not counted
        self.refused = Totals()  # by code
        self._client_seen_s = float("-inf")

    def note_client(self) -> None:
        """Hear that a client, and not another chunk server, was served."""
        self._client_seen_s = time.monotonic()

    def is_serving_clients(self) -> bool:
        """Whether clients have read or written here within the last moment."""
        return time.monotonic() - self._client_seen_s < CLIENT_SEEN_S

    def read(self, size: int, begun_s: float) -> None:
        """Count a range that was sent; `begun_s` is of time.perf_counter()."""
        self.reads.observe(time.perf_counter() - begun_s)
        self.bytes.add("out", size)

    def wrote(self, size: int, begun_s: float) -> None:
        """Count a chunk that was written here and along the rest of its chain."""
        self.writes.observe(time.perf_counter() - begun_s)
        self.bytes.add("in", size)
        self.note_client()
