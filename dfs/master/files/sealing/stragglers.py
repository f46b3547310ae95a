"""Wait for concurrent requests to chunk servers, but not for a server that is much slower than the others.

A dead server delays appends by a few tenths of a second, until the next tail is open. One whose disk hangs delays them
by several seconds, until the seal leaves it out.
"""

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Final

from dfs.runtime.clock import Clock

WAIT_MIN_S: Final = 5.0  # for the other requests, after the first has succeeded
WAIT_FACTOR: Final = 3  # times the duration of that request, if that is longer


async def gather_without_stragglers[T](requests: Iterable[Awaitable[T | None]], clock: Clock) -> list[T | None]:
    """Return the results in order. None stands for a request that failed, or was cancelled for its slowness."""
    begun_s, tasks = clock.monotonic(), [asyncio.ensure_future(request) for request in requests]
    pending = set(tasks)
    try:
        while pending and not any(task.done() and task.result() is not None for task in tasks):
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=max(WAIT_MIN_S, WAIT_FACTOR * (clock.monotonic() - begun_s)))
        return [task.result() if task.done() else None for task in tasks]
    finally:
        for task in tasks:
            task.cancel()
