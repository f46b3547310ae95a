"""The gateway's metrics. Each worker counts in its own rows of shared memory, and the supervisor publishes the sums."""

import multiprocessing
import threading
import time
from bisect import bisect_left
from collections.abc import Iterator, MutableSequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Final

from dfs.net import metrics_port
from dfs.runtime.metrics import BOUNDS_S, OTHER, HistogramSnapshot
from dfs.s3.operations import OPERATIONS, PREFLIGHT

NAMES: Final = (*(operation.name for operation in OPERATIONS), PREFLIGHT, OTHER)
_CLASSES: Final = ("2xx", "3xx", "4xx", "5xx")
# The columns of a row: a count per status class, three sums, and a count per histogram bucket.
_SECONDS, _RECEIVED, _SENT, _BUCKETS = range(len(_CLASSES), len(_CLASSES) + 4)
_ROW_SIZE: Final = _BUCKETS + len(BOUNDS_S) + 1
_WORKER_SIZE: Final = len(NAMES) * _ROW_SIZE
_ROWS: Final = {name: index * _ROW_SIZE for index, name in enumerate(NAMES)}
_LOCK: Final = threading.Lock()


@dataclass(frozen=True, slots=True)
class Counters:
    """The counters of all workers. They can be passed to a child process when it starts."""

    values: MutableSequence[float]

    @classmethod
    def allocate(cls, workers: int) -> Counters:
        values: Any = multiprocessing.RawArray("d", workers * _WORKER_SIZE)
        return cls(values)

    def record(self, worker: int, operation: str, status: int, seconds: float, received: int, sent: int) -> None:
        row, values = worker * _WORKER_SIZE + _ROWS[operation], self.values
        with _LOCK:
            values[row + status // 100 - 2] += 1
            values[row + _SECONDS] += seconds
            values[row + _RECEIVED] += received
            values[row + _SENT] += sent
            values[row + _BUCKETS + bisect_left(BOUNDS_S, seconds)] += 1

    def families(self) -> Iterator[metrics_port.Family]:
        sums = [sum(self.values[index::_WORKER_SIZE]) for index in range(_WORKER_SIZE)]
        rows = {name: sums[start : start + _ROW_SIZE] for name, start in _ROWS.items()}
        counts: metrics_port.Labelled = {
            (name, kind): row[index] for name, row in rows.items() for index, kind in enumerate(_CLASSES)
        }
        yield metrics_port.counter("dfs_s3_requests", "Requests answered.", counts, ("operation", "status"))
        times = {
            name: HistogramSnapshot(tuple(accumulate(map(int, row[_BUCKETS:]))), row[_SECONDS])
            for name, row in rows.items()
        }
        text = "Time from a request to the start of its response."
        yield metrics_port.histogram("dfs_s3_request_seconds", text, times, "operation")
        for name, column, text in (("received", _RECEIVED, "request"), ("sent", _SENT, "response")):
            total = sum(row[column] for row in rows.values())
            yield metrics_port.counter(f"dfs_s3_{name}_bytes", f"Bytes of {text} bodies.", total)


@dataclass(slots=True)
class ExpiryCounters:
    """The results of the expiry passes, which run in the supervisor."""

    objects: int = 0
    uploads: int = 0
    failures: int = 0
    last_pass_ms: int = field(default_factory=lambda: int(time.time() * 1000))

    def families(self) -> Iterator[metrics_port.Family]:
        yield metrics_port.counter("dfs_s3_expired_objects", "Objects deleted by lifecycle rules.", self.objects)
        yield metrics_port.counter("dfs_s3_expired_uploads", "Uploads aborted by lifecycle rules.", self.uploads)
        yield metrics_port.counter("dfs_s3_expiry_failures", "Failures to apply lifecycle rules.", self.failures)
        text = "End of the last complete expiry pass over the bucket that has waited longest."
        yield metrics_port.gauge("dfs_s3_expiry_last_pass_timestamp_seconds", text, self.last_pass_ms / 1000)
