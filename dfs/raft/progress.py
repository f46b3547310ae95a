"""Log the progress of a master that loads its checkpoint and replays its log at startup.

`dfs up` shows these events, and waits for as long as they advance (dfs.admin.local.progress).
"""

import time
from collections.abc import Iterable, Iterator

from dfs.runtime.log import get_logger

INTERVAL_S = 1.0  # between two events, and before the first, so that a fast start logs nothing

_log = get_logger(__name__)


class Progress:
    """The progress of one stage of the startup, which is complete at `total`."""

    def __init__(self, stage: str, total: int) -> None:
        self._stage, self._total = stage, total
        self._logged_s: float | None = None

    def reach(self, done: int) -> None:
        """Record that `done` of the total is complete. Values from the total on are ignored."""
        if done >= self._total:
            return
        now_s = time.monotonic()
        if self._logged_s is None:
            self._logged_s = now_s
        if now_s - self._logged_s >= INTERVAL_S:
            self._logged_s = now_s
            _log.info("startup_progress", stage=self._stage, done=done, total=self._total)

    def through(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Yield `pieces`, counting their bytes."""
        done = 0
        for piece in pieces:
            self.reach(done)
            yield piece
            done += len(piece)
