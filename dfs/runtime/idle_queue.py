"""Finds the connection that has been idle longest, without examining all connections each time."""

import heapq
import math
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

BATCH_COUNT: Final = 256  # connections that one scan selects; the queue keeps them in memory even after they close


class IdleQueue[T]:
    """Remembers the oldest connections of the last scan. Any that becomes idle after it is younger than those.

    `idle_since_s` returns when a connection became idle, or infinity if it is busy or closed.
    """

    def __init__(self, connections: Callable[[], Iterable[T]], idle_since_s: Callable[[T], float]) -> None:
        self._connections, self._idle_since_s = connections, idle_since_s
        self._oldest: list[tuple[float, T]] = []  # the oldest is last

    def pop(self, latest_s: float = math.inf) -> T | None:
        """Return the connection that has been idle longest, if it was already idle at `latest_s`."""
        while self._oldest and self._idle_since_s(self._oldest[-1][1]) != self._oldest[-1][0]:
            self._oldest.pop()
        if not self._oldest:
            idle = [(since_s, it) for it in self._connections() if (since_s := self._idle_since_s(it)) < math.inf]
            self._oldest = heapq.nsmallest(BATCH_COUNT, idle, key=itemgetter(0))[::-1]
        return self._oldest.pop()[1] if self._oldest and self._oldest[-1][0] <= latest_s else None
