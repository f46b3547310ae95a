"""Admission control for chunk I/O: concurrency limits, memory budgets, stream buffers and request counters."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from dfs.checksum import BLOCK_SIZE
from dfs.errors import Overloaded
from dfs.metrics import CountersByLabel, Histogram

STREAMS_MAX = 64  # concurrent chunk writes; more would only slow each other down
READS_MAX = 256  # concurrent reads; each needs a thread and a descriptor, but no buffer
STREAM_WAIT_S = 1.0  # how long a request waits for a slot before it is rejected
APPENDS_SIZE_MAX = 256 * 1024 * 1024  # bytes of appended records waiting to be committed
RANGES_MEMORY_MAX = 64 * 1024 * 1024  # bytes of range reads in progress, which are buffered instead of using sendfile
BUFFER_SIZE = 16 * BLOCK_SIZE  # bytes per stream buffer; 256 KiB to 1 MiB measured equally fast


class ByteBudget:
    """Limits buffered payloads to `size_max` bytes in total, but always admits at least one payload."""

    def __init__(self, name: str, size_max: int) -> None:
        self._name = name
        self._size_max = size_max
        self._used = 0
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def reserved(self, size: int) -> Iterator[None]:
        """Reserve `size` bytes; raise `Overloaded` if they are not available within STREAM_WAIT_S."""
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


class Slots:
    """A semaphore with `slots_max` slots. A `with` block holds one slot."""

    def __init__(self, name: str, slots_max: int) -> None:
        self._name = name
        self._slots_max = slots_max
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._waiting = 0
        self.active = 0

    def __enter__(self) -> None:
        """Wait for a slot; raise `Overloaded` if none is free within STREAM_WAIT_S."""
        with self._lock:
            if self.active >= self._slots_max:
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
            raise Overloaded(f"this chunk server already serves {self._slots_max} {self._name}; try again later")

    def _is_free(self) -> bool:
        return self.active < self._slots_max


class Streams(Slots):
    """Limits concurrent chunk transfers, and gives each a reusable buffer of `buffer_size` bytes."""

    def __init__(self, name: str, slots_max: int, buffer_size: int) -> None:
        super().__init__(name, slots_max)
        self._buffer_size = buffer_size
        self._buffers: list[memoryview] = []  # free buffers; the pool grows to the peak concurrency

    @contextlib.contextmanager
    def slot(self) -> Iterator[memoryview]:
        """Wait until the concurrency limit admits another transfer, and yield a buffer for it."""
        with self:
            try:
                buffer = self._buffers.pop()
            except IndexError:
                buffer = memoryview(bytearray(self._buffer_size))
            try:
                yield buffer
            finally:
                self._buffers.append(buffer)


CLIENT_SEEN_S = 0.5  # how long after a client request this server counts as serving clients


class ChunkMeter:
    """Request counters and latency histograms. Thread-safe."""

    def __init__(self) -> None:
        self.reads, self.writes = Histogram(), Histogram()
        self.bytes = CountersByLabel()  # in, out
        self.handed_over = CountersByLabel()  # descriptors passed to local clients, whose reads are not counted
        self.refused = CountersByLabel()  # by error code
        self._client_seen_s = float("-inf")

    def record_client_request(self) -> None:
        """Record that a request from a client, rather than from another chunk server, was served."""
        self._client_seen_s = time.monotonic()

    def is_serving_clients(self) -> bool:
        """Return whether a client has read or written here within the last CLIENT_SEEN_S."""
        return time.monotonic() - self._client_seen_s < CLIENT_SEEN_S

    def read(self, size: int, begun_s: float) -> None:
        """Record a completed read. `begun_s` is a time.perf_counter() value."""
        self.reads.observe(time.perf_counter() - begun_s)
        self.bytes.add("out", size)

    def wrote(self, size: int, begun_s: float) -> None:
        """Record a chunk write that this server and all downstream servers completed."""
        self.writes.observe(time.perf_counter() - begun_s)
        self.bytes.add("in", size)
        self.record_client_request()
