"""Pace the leader's long-running work on the replicated state, so that it leaves time for clients' requests.

A master answers nothing while it applies a command. Short steps limit that delay, and pauses its frequency.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from dfs.master.meter import MasterMeter
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.net.messages import Mutation

BUSY_STEP_MAX: Final = 10  # entries per step while clients are active, which takes about as long as a small write
ACTIVE_S: Final = 0.5  # clients count as active for this long after a request
PAUSE_FACTOR: Final = 2.0  # the pause after a step, relative to its CPU time


class Pacer:
    """Admits one step at a time, in the order of arrival."""

    def __init__(self, meter: MasterMeter) -> None:
        self._meter, self._lock = meter, asyncio.Lock()
        self._requests = {kind.__name__ for kind, it in OPERATIONS.items() if it.paths or issubclass(kind, Mutation)}

    @asynccontextmanager
    async def step(self, limit: int) -> AsyncIterator[int]:
        """Enclose one step, and yield how many entries it may visit: `limit`, or fewer while clients are active."""
        async with self._lock:
            began_s = time.process_time()
            yield min(limit, BUSY_STEP_MAX) if self.has_active_clients() else limit
            has_pause = self.has_active_clients()
            await asyncio.sleep(PAUSE_FACTOR * (time.process_time() - began_s) if has_pause else 0)

    def has_active_clients(self) -> bool:
        """Heartbeats and status queries do not count, nor do the requests that wait for the paced work."""
        since_s = time.monotonic() - ACTIVE_S
        return any(at_s > since_s and name in self._requests for name, at_s in self._meter.served_s.items())
