"""Adaptive batching: decide whether the next log entry should wait briefly for more commands.

Every entry costs each master an fdatasync, a message and some CPU time, regardless of its size. Synchronous clients
receive their replies together but send their next requests one after another. If the first request started an entry
immediately, all the others would have to wait for the following one. The next entry therefore waits until it has as
many commands as were recently in progress, for at most `BATCH_WAIT_S`. A single client never waits.

The delay always applies after an entry that itself took at least `BATCH_WAIT_S`. After faster entries it backs off
exponentially whenever it times out, since the clients are evidently doing other work between requests.
"""

BATCH_WAIT_S = 0.001
BACKOFF_MAX = 63  # backoff limit: the number of delays skipped between two attempts


class BatchDelay:
    """Decides whether the next Raft log entry waits to batch more commands. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._begun_s: float | None = None  # creation time of the oldest entry in flight
        self._decided = 0  # commands completed since then
        self._enough = 0
        self._backoff = self._skips_left = 0  # delays to skip after a timeout: in total, and remaining

    def entry_made(self, now_s: float) -> None:
        if self._enough:
            self._backoff = 0  # the delay paid off
        self._enough = 0
        if self._begun_s is None:
            self._begun_s = now_s

    def decided(self, count: int) -> None:
        """Record that `count` commands have completed, so their clients may soon send more."""
        self._decided += count

    def all_applied(self, waiting: int, now_s: float) -> bool:
        """Record that all log entries are applied; return whether to delay the next one to batch more commands.

        `waiting` is the number of commands already queued. On True, the caller must call `waited` after `BATCH_WAIT_S`.
        """
        if self._begun_s is None:
            return False
        took_s, self._begun_s = now_s - self._begun_s, None
        known, self._decided = self._decided + waiting, 0
        self._enough = known if known > 1 and (took_s >= BATCH_WAIT_S or self._may_try()) else 0
        return not self.is_enough(waiting)

    def _may_try(self) -> bool:
        """Return whether to try a batching delay after an entry that committed quickly, subject to backoff."""
        if self._skips_left:
            self._skips_left -= 1
            return False
        return True

    def is_enough(self, waiting: int) -> bool:
        return waiting >= self._enough

    def waited(self) -> None:
        """Record that the batching delay expired before enough commands arrived, and increase its backoff."""
        self._enough = 0
        self._backoff = self._skips_left = min(2 * self._backoff + 1, BACKOFF_MAX)
