"""The bytes that link checks may send, because traffic between machines can be billed. Pure.

The allowance is a token bucket for the whole cluster, since a machine that is avoided has little traffic of its own.
In any hour, checks send at most `BASE_SIZE + HOURLY_SIZE` for each machine, plus `WRITTEN_SHARE` of what clients write
in that hour or have written in the minutes before it. Each new leader starts with a full bucket.

Credit for writes enters the bucket gradually, so that it keeps coming while a bad link stops the writes.
"""

import math
from typing import Final

BASE_SIZE: Final = 12 * 1024 * 1024  # bytes for each machine that the bucket holds without writes
HOURLY_SIZE: Final = 8 * 1024 * 1024  # bytes for each machine that it gains in an hour
WRITTEN_SHARE: Final = 0.2  # a tenth of what the servers send each other for three replicas
WRITTEN_LIFE_S: Final = 150.0  # the time constant with which credit for writes enters the bucket
CHECKS_PER_MACHINE: Final = 16  # that a full bucket pays for; six can judge a machine's links


class Allowance:
    """Empty until the first `refill`, which fills it."""

    def __init__(self) -> None:
        self._machine_count, self._refilled_s = 0, -math.inf
        self._written_size, self._credit_size, self._left_size = 0, 0.0, 0.0

    @property
    def _capacity(self) -> float:
        return BASE_SIZE * self._machine_count + self._credit_size

    @property
    def check_size(self) -> int:
        """The bytes that one check may send. The more clients write, the faster the links that it can measure."""
        return int(self._capacity / (CHECKS_PER_MACHINE * self._machine_count))

    def refill(self, machine_count: int, written_size: int, now_s: float) -> None:
        """Add the gain since the last call. `written_size` is the running total of what clients have written."""
        elapsed_s = now_s - self._refilled_s
        decay = math.exp(-elapsed_s / WRITTEN_LIFE_S)
        credit_size = self._credit_size + WRITTEN_SHARE * (written_size - self._written_size)
        self._machine_count, self._written_size, self._refilled_s = machine_count, written_size, now_s
        self._credit_size = decay * credit_size
        self.give(credit_size - self._credit_size + HOURLY_SIZE * machine_count * elapsed_s / 3600)

    def take(self, size: int, reserve: float) -> bool:
        """Take `size` bytes, unless that would leave less than the share `reserve` of a full bucket."""
        is_available = self._left_size - size >= reserve * self._capacity
        if is_available:
            self._left_size -= size
        return is_available

    def give(self, size: float) -> None:
        self._left_size = min(self._capacity, self._left_size + size)
