"""The bytes that a chunk server may send in link checks, because traffic between machines can be billed. Pure.

The allowance is a token bucket. Checks are charged after they have run, because that of a bad link sends very little.
"""

import math
from collections.abc import Mapping
from typing import Final

from dfs.chunk.link_meter import SAMPLE_S
from dfs.config import KIB, MIB
from dfs.net.messages import LinkUrgency
from dfs.net.parts import LinkSample

HOURLY_SIZE: Final = 8 * MIB  # that the bucket gains in an hour; it starts with as much, and time adds no more
RECEIVED_SHARE: Final = 1 / 15  # of the received chunks; with three replicas, a tenth of the replication traffic
SAVED_SIZE_MAX: Final = 56 * MIB
# Some of that share enters the bucket gradually, so that it keeps coming while a bad link stops the writes.
HELD_SIZE_MAX: Final = 8 * MIB
HELD_LIFE_S: Final = 60.0
RESERVE_SIZE: Final = 3 * MIB  # that only the checks of a changing link may use, to confirm a new fault
ROUTINE_SIZE_MIN: Final = 7 * MIB  # with what is held; without writes, routine checks thus leave enough for a doubt
# Of the bucket, for one sample.
AFFORDABLE_SHARES: Final = {LinkUrgency.ROUTINE: 1 / 16, LinkUrgency.DOUBTED: 1 / 4, LinkUrgency.CHANGING: 1 / 4}
AFFORDABLE_SIZE_MIN: Final = MIB  # enough to measure a link that has fallen back to 100 Mbit/s
SAMPLE_SIZE_MIN: Final = 128 * KIB  # a traffic shaper lets smaller bursts pass at any speed
MARGIN: Final = 1.25  # of a sample over the least that measures a link's last speed
RESULT_AGE_MAX_S: Final = 900.0  # after which a slow link is checked with what the server can afford


class LinkAllowance:
    def __init__(self, now_s: float) -> None:
        self._left_size, self._received_size, self._refilled_s = float(HOURLY_SIZE), 0, now_s
        self._held_size = 0.0
        self._results: dict[str, tuple[float, LinkSample]] = {}  # the last check of each address, with its time

    def refill(self, received_size: int, now_s: float) -> None:
        """Add the gain since the last call. `received_size` is the running total of the server's received chunks."""
        elapsed_s = now_s - self._refilled_s
        hourly_size = min(HOURLY_SIZE * elapsed_s / 3600, max(0, HOURLY_SIZE - self._left_size))
        earned_size = self._held_size + RECEIVED_SHARE * (received_size - self._received_size)
        self._held_size = min(HELD_SIZE_MAX, earned_size) * math.exp(-elapsed_s / HELD_LIFE_S)
        self._left_size = min(SAVED_SIZE_MAX, self._left_size + hourly_size + earned_size - self._held_size)
        self._received_size, self._refilled_s = received_size, now_s

    def choose(self, orders: Mapping[str, LinkUrgency], usual_speed: int) -> tuple[str, int] | None:
        """Return the address to check next with the size limit of its sample, if any check is affordable.

        The links take turns, so that one that is always in doubt cannot starve the others.
        """
        sizes = ((it, self._sample_size(it, orders[it], usual_speed)) for it in sorted(orders, key=self._checked_s))
        return next(((address, size) for address, size in sizes if size), None)

    def _checked_s(self, address: str) -> float:
        return self._results[address][0] if address in self._results else -math.inf

    def _sample_size(self, address: str, urgency: LinkUrgency, usual_speed: int) -> int:
        """Return the most bytes that a check may send to measure a speed, or 0 if it must wait.

        A link that has half of `usual_speed` is good, so there is no need to know more. That speed is 0 if unknown.
        """
        if self._left_size <= (0 if urgency is LinkUrgency.CHANGING else RESERVE_SIZE):
            return 0
        if urgency is LinkUrgency.ROUTINE and self._left_size + self._held_size <= ROUTINE_SIZE_MIN:
            return 0
        affordable = max(AFFORDABLE_SIZE_MIN, AFFORDABLE_SHARES[urgency] * self._left_size)
        needed = max(SAMPLE_SIZE_MIN, SAMPLE_S * usual_speed / 2) if usual_speed else affordable
        if self._refilled_s - self._checked_s(address) < RESULT_AGE_MAX_S:
            _, last = self._results[address]
            if not last.is_presumed and affordable < MARGIN * SAMPLE_S * last.speed < needed:
                return 0  # the link was slow, and a check of this size would clear it without evidence
        return int(min(affordable, needed))

    def spend(self, size: int) -> None:
        self._left_size -= size

    def record(self, sample: LinkSample) -> None:
        self._results[sample.address] = self._refilled_s, sample
