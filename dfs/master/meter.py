"""A master's runtime counters. They do not need the metrics library, which is loaded only for a metrics port."""

import asyncio
import time
from typing import Final

from dfs.errors import Overloaded
from dfs.runtime.metrics import CountersByLabel, Histogram, HistogramsByLabel

LAG_INTERVAL_S: Final = 0.1  # sampling interval for event loop lag


class MasterMeter:
    """Request and event loop statistics, updated only from the master's event loop."""

    def __init__(self) -> None:
        self.requests = HistogramsByLabel()  # by message
        self.errors = CountersByLabel()  # by code
        self.in_progress: dict[str, int] = {}  # by message
        self.served_s: dict[str, float] = {}  # by message: the monotonic time of the last reply except `Overloaded`
        self.loop_lag = Histogram()
        self.leaderships = 0  # number of times this master became the leader

    def begin(self, name: str) -> float:
        """Count a request as in progress, and return the start time to pass to `end`."""
        self.in_progress[name] = self.in_progress.get(name, 0) + 1
        return time.perf_counter()

    def end(self, name: str, begun_s: float, error_code: str = "") -> None:
        self.in_progress[name] -= 1
        self.requests.observe(name, time.perf_counter() - begun_s)
        if error_code != Overloaded.code:
            self.served_s[name] = time.monotonic()
        if error_code:
            self.errors.add(error_code)

    async def watch_loop(self) -> None:
        """Measure event loop lag, as the delay in waking from a sleep, until cancelled."""
        while True:
            begun_s = time.perf_counter()
            await asyncio.sleep(LAG_INTERVAL_S)
            self.loop_lag.observe(max(0.0, time.perf_counter() - begun_s - LAG_INTERVAL_S))
