"""Counters and latency histograms for daemons. dfs.net.metrics_port publishes them.

An observation costs a binary search and an uncontended lock, well under a microsecond, so metrics are always collected.
"""

import threading
from bisect import bisect_left
from dataclasses import dataclass
from itertools import accumulate

BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
LABELS_MAX = 200  # distinct values per label; further ones are counted under OTHER
OTHER = "other"


@dataclass(frozen=True, slots=True)
class HistogramSnapshot:
    """A histogram's values. `counts` is cumulative, as in Prometheus: one per bound in BOUNDS_S, then the total."""

    counts: tuple[int, ...]
    sum_s: float


class Histogram:
    """A histogram of seconds. Thread-safe."""

    __slots__ = ("_counts", "_lock", "_sum_s")

    def __init__(self) -> None:
        self._counts = [0] * (len(BOUNDS_S) + 1)
        self._sum_s = 0.0
        self._lock = threading.Lock()

    def observe(self, seconds: float) -> None:
        index = bisect_left(BOUNDS_S, seconds)
        with self._lock:
            self._counts[index] += 1
            self._sum_s += seconds

    def snapshot(self) -> HistogramSnapshot:
        with self._lock:
            counts, sum_s = list(self._counts), self._sum_s
        return HistogramSnapshot(tuple(accumulate(counts)), sum_s)


class HistogramsByLabel:
    """One histogram for each of at most LABELS_MAX label values. Thread-safe."""

    __slots__ = ("_lock", "_times")

    def __init__(self) -> None:
        self._times: dict[str, Histogram] = {}
        self._lock = threading.Lock()

    def observe(self, label: str, seconds: float) -> None:
        times = self._times.get(label)
        if times is None:
            with self._lock:
                kept = label if len(self._times) < LABELS_MAX else OTHER
                times = self._times.setdefault(kept, Histogram())
        times.observe(seconds)

    def snapshots(self) -> dict[str, HistogramSnapshot]:
        return {label: times.snapshot() for label, times in sorted(self._times.copy().items())}


class CountersByLabel:
    """One counter for each of at most LABELS_MAX label values. Thread-safe."""

    __slots__ = ("_lock", "_totals")

    def __init__(self) -> None:
        self._totals: dict[str, int] = {}
        self._lock = threading.Lock()

    def add(self, label: str, amount: int = 1) -> None:
        with self._lock:
            if label not in self._totals and len(self._totals) >= LABELS_MAX:
                label = OTHER
            self._totals[label] = self._totals.get(label, 0) + amount

    def values(self) -> dict[str, int]:
        with self._lock:
            return dict(sorted(self._totals.items()))
