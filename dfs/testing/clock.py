"""A fake clock that advances only when a test advances it."""


class FakeClock:
    """A clock that starts at `monotonic` 1000 s and `wall_ms` 1,700,000,000,000 (November 2023). Not thread-safe."""

    def __init__(self, *, monotonic_s: float = 1000.0, wall_ms: int = 1_700_000_000_000) -> None:
        self._monotonic_s = monotonic_s
        self._wall_ms = wall_ms

    def monotonic(self) -> float:
        return self._monotonic_s

    def wall_ms(self) -> int:
        return self._wall_ms

    def advance(self, seconds: float) -> None:
        """Advance both the monotonic clock and the wall clock."""
        if seconds < 0:
            raise ValueError("monotonic time cannot go backward; use step_wall to change the wall clock")
        self._monotonic_s += seconds
        self._wall_ms += round(seconds * 1000)

    def step_wall(self, seconds: float) -> None:
        """Step the wall clock forward or backward without changing the monotonic clock."""
        self._wall_ms += round(seconds * 1000)
