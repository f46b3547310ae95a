"""A token bucket rate limiter that takes the current time as an argument.

A request of any size is granted if the bucket is not in debt, and the next request waits until the debt is repaid.
Requests larger than the burst size therefore succeed, and the long-term rate is exact.
"""

from typing import Final

BURST_S: Final = 0.05  # burst size, in seconds at the configured rate


class TokenBucket:
    """Limits throughput to `rate` bytes per second (0 is unlimited). All times are seconds on one monotonic clock."""

    def __init__(self, rate: int = 0) -> None:
        self._rate = rate
        self._level = 0.0  # available bytes; negative means debt
        self._seen_s: float | None = None  # time of the last refill

    @property
    def rate(self) -> int:
        return self._rate

    def set_rate(self, rate: int, now_s: float) -> None:
        """Change the rate. Outstanding debt is repaid at the new rate."""
        self._refill(now_s)
        self._rate = rate
        if not rate:
            self._level = 0.0

    def take(self, size: int, now_s: float) -> float:
        """Take `size` bytes and return 0.0, or take nothing and return the seconds to wait before retrying."""
        if not self._rate:
            return 0.0
        self._refill(now_s)
        if self._level <= -1.0:  # ignore a debt below one byte, which float rounding might never clear
            return -self._level / self._rate
        self._level -= size
        return 0.0

    def _refill(self, now_s: float) -> None:
        if self._seen_s is not None and now_s > self._seen_s:
            self._level = min(self._level + (now_s - self._seen_s) * self._rate, BURST_S * self._rate)
        self._seen_s = now_s
