"""Admission control for chunk I/O: concurrency limits, memory budgets, stream buffers and request counters."""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from dfs.errors import Overloaded
from dfs.net.parts import ClientTraffic
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle
from dfs.runtime.metrics import CountersByLabel, Histogram
from dfs.system.memory import map_memory
from dfs.system.waits import Condition

STREAMS_MAX = 64  # concurrent chunk writes; more would only slow each other down
READS_MAX = 256  # concurrent reads; each needs a thread and a descriptor, but no buffer
DIRECT_READS_MAX = 16  # concurrent reads with direct I/O, which need a buffer; further ones use the page cache
STREAM_WAIT_S = 1.0  # how long a request waits for a slot before it is rejected
APPENDS_SIZE_MAX = 256 * 1024 * 1024  # bytes of appended records waiting to be committed
RANGES_MEMORY_MAX = 64 * 1024 * 1024  # bytes of range reads in progress, which are buffered instead of using sendfile
BUFFER_SIZE = 16 * BLOCK_SIZE  # bytes per stream buffer; 256 KiB to 1 MiB measured equally fast
KEY_SHARE = 1 / 2  # of each of these limits, for one access key
KEYS_SHARE = 5 / 8  # for all keys together; beyond it, a key is admitted only if it has no request in progress
KEYS_SHARE_MAX = 7 / 8  # including those requests; the rest is reserved for the cluster secret


class ByteBudget:
    """Limits buffered payloads to `size_max` bytes in total, but always admits at least one payload."""

    def __init__(self, name: str, size_max: int, *, may_wait: bool = True) -> None:
        self._name = name
        self._may_wait = may_wait
        self._size_max = size_max
        self._used = 0
        self._changed = Condition()

    @contextlib.contextmanager
    def reserved(self, size: int) -> Iterator[None]:
        """Reserve `size` bytes; raise `Overloaded` if they are not available within STREAM_WAIT_S, or at once."""
        wait_s = STREAM_WAIT_S if self._may_wait else 0.0
        with self._changed:
            if not self._changed.wait_for(lambda: not self._used or self._used + size <= self._size_max, wait_s):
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

    def __init__(self, name: str, slots_max: int, wait_s: float | None = None) -> None:
        """A request waits `wait_s` for a slot, by default STREAM_WAIT_S."""
        self._name = name
        self._wait_s = wait_s
        self._slots_max = slots_max
        self._lock = threading.Lock()
        self._changed = Condition(self._lock)
        self._waiting = 0
        self.active = 0

    def __enter__(self) -> None:
        """Wait for a slot; raise `Overloaded` if none is free in time."""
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
            is_free = self._changed.wait_for(self._is_free, STREAM_WAIT_S if self._wait_s is None else self._wait_s)
        finally:
            self._waiting -= 1
        if not is_free:
            raise Overloaded(f"this chunk server already serves {self._slots_max} {self._name}; try again later")

    def _is_free(self) -> bool:
        return self.active < self._slots_max


class KeyShares:
    """Divides a limit of `capacity` among access keys, so that a few keys cannot exhaust it for the other clients."""

    def __init__(self, name: str, capacity: int, own_max: int | None = None) -> None:
        self._name, self._capacity = name, capacity
        self._own_max = int(capacity * KEY_SHARE) if own_max is None else own_max
        self._changed = Condition()
        self._used: Counter[bytes] = Counter()  # by key ID; only for keys with requests in progress
        self.total = 0

    def _refusal(self, key_id: bytes, amount: int) -> str:
        """Return whose share has no room for `amount`, or "". The only request of all keys always fits."""
        own = self._used[key_id]
        if own and own + amount > self._own_max:
            return f"{own} {self._name} in progress for this access key"
        if self.total and self.total + amount > self._capacity * (KEYS_SHARE if own else KEYS_SHARE_MAX):
            return f"{self.total} {self._name} in progress for access keys"
        return ""

    @contextlib.contextmanager
    def reserved(self, key_id: bytes, amount: int) -> Iterator[None]:
        """Reserve `amount` for a key; raise `Overloaded` if it is not available within STREAM_WAIT_S."""
        with self._changed:
            if not self._changed.wait_for(lambda: not self._refusal(key_id, amount), STREAM_WAIT_S):
                raise Overloaded(f"this chunk server already has {self._refusal(key_id, amount)}; try again later")
            self._add(key_id, amount)
        try:
            yield
        finally:
            with self._changed:
                self._add(key_id, -amount)
                self._changed.notify_all()

    def _add(self, key_id: bytes, amount: int) -> None:
        self.total += amount
        self._used[key_id] += amount
        if not self._used[key_id]:
            del self._used[key_id]


class Streams(Slots):
    """Limits concurrent chunk transfers, and gives each a reusable buffer of `buffer_size` bytes."""

    def __init__(self, name: str, slots_max: int, buffer_size: int, wait_s: float | None = None) -> None:
        super().__init__(name, slots_max, wait_s)
        # One mapping aligns the buffers for direct I/O, and gets huge pages. Only those that are used take memory.
        memory = memoryview(map_memory(slots_max * buffer_size))
        self._buffers = [memory[start : start + buffer_size] for start in range(0, len(memory), buffer_size)]

    @contextlib.contextmanager
    def slot(self) -> Iterator[memoryview]:
        """Wait until the concurrency limit admits another transfer, and yield a buffer for it."""
        with self:
            buffer = self._buffers.pop()
            try:
                yield buffer
            finally:
                self._buffers.append(buffer)


CLIENT_SEEN_S = 0.5  # how long after a client request this server counts as serving clients


class ChunkMeter:
    """Request counters and latency histograms. Thread-safe."""

    def __init__(self, device_of: Callable[[ChunkHandle], int | None]) -> None:
        self._device_of = device_of
        self.reads, self.writes = Histogram(), Histogram()
        self.bytes = CountersByLabel()  # in, out
        self.handed_over = CountersByLabel()  # descriptors passed to local clients, whose reads are not in `bytes`
        self.client_bytes = CountersByLabel()  # read, written; a write counts on only one of its servers
        self.decoded = CountersByLabel()  # bytes computed from other members of erasure groups: read, repair
        self.refused = CountersByLabel()  # by error code
        self._client_seen_s: dict[int | None, float] = {}  # by device

    def received_size(self) -> int:
        return self.bytes.values().get("in", 0)

    def client_traffic(self) -> ClientTraffic:
        sizes = self.client_bytes.values()
        return ClientTraffic(sizes.get("read", 0), sizes.get("written", 0))

    def record_client_request(self, handle: ChunkHandle) -> None:
        """Record that a request for a chunk from a client, rather than from another chunk server, was served."""
        self._client_seen_s[self._device_of(handle)] = time.monotonic()

    def is_serving_clients(self, device: int | None) -> bool:
        """Return whether a client has used a disk within the last CLIENT_SEEN_S.

        A request that has no disk here, such as a degraded read, counts for all disks.
        """
        since_s = time.monotonic() - CLIENT_SEEN_S
        return any(self._client_seen_s.get(key, since_s) > since_s for key in (device, None))

    def read(self, size: int, begun_s: float) -> None:
        """Record a completed read. `begun_s` is a time.perf_counter() value."""
        self.reads.observe(time.perf_counter() - begun_s)
        self.bytes.add("out", size)

    def wrote(self, size: int, begun_s: float, handles: Iterable[ChunkHandle] = ()) -> None:
        """Record a chunk write that this server and all downstream servers completed."""
        self.writes.observe(time.perf_counter() - begun_s)
        self.bytes.add("in", size)
        for handle in handles:
            self.record_client_request(handle)
