"""The cluster's wall-clock time, which governs token and trash expiry and tolerates one wrong clock.

Masters poll each other's clocks. Chunk servers send their time in heartbeats and receive the cluster time in the
replies. Offsets are stored relative to a monotonic clock that keeps running during suspend (`boot_s`).
"""

import asyncio
import math
from collections.abc import Callable, Iterable

from dfs.config import MasterConfig
from dfs.errors import DfsError
from dfs.master.connections import Connections
from dfs.net.messages import Ping, Pong
from dfs.rules.ids import ServerId
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline, boot_s
from dfs.runtime.log import get_logger

TOLERANCE_MS = 5_000  # smaller differences are ignored, because they may be message delay
EAGER_COMPARISON_MAX = 100  # up to this many clocks are compared on every sample; more only every COMPARED_EVERY_S
COMPARED_EVERY_S = 1.0
MEMORY_S = 3_600.0  # samples older than this are discarded
ALONE_AFTER_S = 10.0  # a master that has not sampled two other clocks by then trusts its own
POLL_INTERVAL_S = 30.0  # interval for polling another master's clock
POLL_TIMEOUT_S = 2.0

log = get_logger(__name__)


def bounds_of(others: Iterable[float]) -> tuple[float, float]:
    """Return the earliest and latest plausible time for one clock, given the readings of the `others`.

    A clock is implausible if a majority of all clocks, counting itself, are ahead of it, or a majority are behind it.
    """
    shown = sorted(others)
    spare = len(shown) // 2 - 1
    return (shown[spare], shown[-1 - spare]) if spare >= 0 else (-math.inf, math.inf)


class ClusterClock:
    """A `Clock` that uses the local wall-clock time, clamped to the range that a majority of known clocks accepts."""

    def __init__(self, own: Clock) -> None:
        self._own = own
        self._steady_s = boot_s if own is SYSTEM_CLOCK else own.monotonic  # a simulated clock is never suspended
        self._began_s = self._steady_s()
        self._samples: dict[str | ServerId, tuple[float, float]] = {}  # node -> (offset from steady clock, sample time)
        self._bounds_ms = bounds_of(())
        self._compared_s = self._began_s

    def monotonic(self) -> float:
        return self._own.monotonic()

    def own_ms(self) -> int:
        """Return the local machine's wall-clock time."""
        return self._own.wall_ms()

    def wall_ms(self) -> int:
        """Return the cluster's wall-clock time."""
        own_ms, (least_ms, greatest_ms) = self._own.wall_ms(), self._bounds_ms
        if least_ms == -math.inf:
            return own_ms
        steady_ms = self._steady_s() * 1000
        return round(min(max(own_ms, steady_ms + least_ms), steady_ms + greatest_ms))

    @property
    def is_trusted(self) -> bool:
        """Whether enough clocks were sampled to detect a wrong local clock, or the wait for them has timed out."""
        return len(self._samples) >= 2 or self._steady_s() - self._began_s > ALONE_AFTER_S

    def record(self, node: str | ServerId, clock_ms: int) -> None:
        """Record a sample of another node's clock. 0 means that it has not reported its time."""
        now_s = self._steady_s()
        if clock_ms > 0:
            self._samples[node] = clock_ms - now_s * 1000, now_s
        if len(self._samples) > EAGER_COMPARISON_MAX and now_s - self._compared_s < COMPARED_EVERY_S:
            return
        self._compare(now_s)

    def forget_ahead(self) -> None:
        """Discard the samples that are ahead of the local clock. A clock that is still ahead is sampled again."""
        kept = (node for node in self._samples if self.ahead_of_own_ms(node) <= TOLERANCE_MS)
        self._samples = {node: self._samples[node] for node in kept}
        self._compare(self._steady_s())

    def _compare(self, now_s: float) -> None:
        self._compared_s = now_s
        self._samples = {known: sample for known, sample in self._samples.items() if now_s - sample[1] <= MEMORY_S}
        least_ms, greatest_ms = bounds_of(ahead_ms for ahead_ms, _ in self._samples.values())
        self._bounds_ms = least_ms - TOLERANCE_MS, greatest_ms + TOLERANCE_MS

    def ahead_ms(self, node: str | ServerId) -> int:
        """Return how far a node's clock is ahead of the cluster time: negative if behind, 0 if unknown."""
        return self._ahead_of_ms(node, self.wall_ms())

    def ahead_of_own_ms(self, node: str | ServerId) -> int:
        """Like `ahead_ms`, but relative to the local machine's clock."""
        return self._ahead_of_ms(node, self.own_ms())

    def _ahead_of_ms(self, node: str | ServerId, time_ms: int) -> int:
        sample = self._samples.get(node)
        return 0 if sample is None else round(sample[0] + self._steady_s() * 1000) - time_ms


async def poll_clock(name: str, address: str, connections: Connections, clock: ClusterClock) -> None:
    """Sample the clock of another master; raise `DfsError`."""
    answer = await connections.call(address, Ping(), Deadline.after(POLL_TIMEOUT_S))
    if isinstance(answer, Pong):
        clock.record(name, answer.now_ms)


class ClocksTask:
    """Polls the other masters' clocks. Runs on followers too, because a new leader needs the time immediately."""

    name = "clocks"
    interval_s = 1.0

    def __init__(
        self, masters: Callable[[], Iterable[MasterConfig]], name: str, connections: Connections, clock: ClusterClock
    ) -> None:
        self._masters, self._name = masters, name
        self._connections, self._clock = connections, clock
        self._due_s: dict[str, float] = {}  # master -> time of the next poll
        self._was_wrong = False

    async def run_once(self) -> None:
        now_s = self._clock.monotonic()
        others = {master.name: master for master in self._masters() if master.name != self._name}
        self._due_s = {name: due_s for name, due_s in self._due_s.items() if name in others}
        due = [master for master in others.values() if self._due_s.get(master.name, now_s) <= now_s]
        self._due_s.update((master.name, now_s + POLL_INTERVAL_S) for master in due)
        await asyncio.gather(*map(self._poll, due))
        self._log_transition()

    async def _poll(self, master: MasterConfig) -> None:
        try:
            await poll_clock(master.name, master.address, self._connections, self._clock)
        except DfsError as error:
            self._due_s[master.name] = self._clock.monotonic() + POLL_TIMEOUT_S
            log.debug("clock_not_heard", master=master.name, code=error.code)

    def _log_transition(self) -> None:
        ahead_ms = self._clock.own_ms() - self._clock.wall_ms()
        is_wrong = abs(ahead_ms) > TOLERANCE_MS
        if is_wrong != self._was_wrong:
            log.warning("clock_wrong" if is_wrong else "clock_right_again", ahead_s=round(ahead_ms / 1000))
        self._was_wrong = is_wrong
