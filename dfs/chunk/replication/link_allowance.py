"""The bytes that a chunk server may send in link checks, because traffic between machines can be billed. Pure.

The allowance is a token bucket. Checks are charged after they have run, because that of a bad link sends very little.
"""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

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
# After these times, a link is checked with what the server can afford, whatever its last result was.
PRESUMED_AGE_MAX_S: Final = 60.0
MEASURED_AGE_MAX_S: Final = 900.0


class _Result(NamedTuple):
    at_s: float
    sample: LinkSample
    size_max: int


class LinkAllowance:
    def __init__(self, now_s: float) -> None:
        self._left_size, self._received_size, self._refilled_s = float(HOURLY_SIZE), 0, now_s
        self._held_size = 0.0
        self._results: dict[str, _Result] = {}  # the last check of each address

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
        return self._results[address].at_s if address in self._results else -math.inf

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
        useful = min(needed, self._useful_size(address, urgency))
        if urgency is LinkUrgency.CHANGING:  # it never waits, because the link may be dead
            affordable = max(affordable, min(useful, self._left_size))
        elif affordable < useful:
            return 0
        return int(min(affordable, needed))

    def _useful_size(self, address: str, urgency: LinkUrgency) -> float:
        """Return the size below which a sample would add nothing to the last one, so that it is better to save."""
        if (last := self._results.get(address)) is None:
            return 0
        age_s = self._refilled_s - last.at_s
        if last.sample.is_presumed:  # if the doubt remains, the sample may have been too small to show a slow link
            return 2 * last.size_max if urgency is LinkUrgency.DOUBTED and age_s < PRESUMED_AGE_MAX_S else 0
        is_recent = urgency is not LinkUrgency.ROUTINE and age_s < MEASURED_AGE_MAX_S
        return MARGIN * SAMPLE_S * last.sample.speed if is_recent else 0

    def spend(self, size: int) -> None:
        self._left_size -= size

    def record(self, sample: LinkSample, size_max: int) -> None:
        self._results[sample.address] = _Result(self._refilled_s, sample, size_max)
