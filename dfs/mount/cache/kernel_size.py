"""Tracks the size that the kernel has cached for a file, and decides when an open must be retried to refresh it.

`copy_file_range`, `sendfile` and `splice` stop at that size, even after it has been invalidated. Only a reply with
attributes raises it, and the kernel discards a reply that an invalidation overtakes. So an open fails with ESTALE if
the kernel may lack the size. The kernel looks the file up again and retries once, and gets no invalidations meanwhile.

Opens by overlayfs and fanotify are not always retried, so only another client's change may cause a refusal.
"""

from __future__ import annotations

import math
from typing import Final

RACE_S: Final = 2.0  # how long after a change or a refusal an invalidation or a retry may still be under way


class KernelSize:
    """The state of one regular file. Times are those of `time.monotonic`."""

    __slots__ = ("_is_confirmed", "_refused_s", "_resent_s", "_size", "_wanted")

    def __init__(self) -> None:
        self._size: int | None = None  # unless a reply was discarded; None until this daemon's first reply
        self._is_confirmed = True  # no reply that raised the size can have been discarded
        self._refused_s = -math.inf  # when an open was last refused
        self._wanted = 0  # the size at the refusal that began the last refresh
        self._resent_s = -math.inf  # when a reply first had that size

    def replied(self, size: int, now_s: float) -> None:
        """Record a reply with attributes."""
        if self._size is not None and size > self._size:
            self._is_confirmed = False
        if size >= self._wanted:
            self._resent_s = min(self._resent_s, now_s)
        self._size = size

    def written(self, end: int) -> None:
        """Record a local write, with which the kernel extends the size by itself."""
        if self._size is not None and end > self._size:
            self._size = end

    def emptied(self) -> None:
        """Record an open with O_TRUNC."""
        self._size, self._is_confirmed = 0, True

    def is_refreshing(self, now_s: float) -> bool:
        """Return whether a retry may be running. Attributes are then fetched on each use, and never invalidated."""
        return now_s - self._refused_s < RACE_S

    def admit(self, size: int, asked_s: float, *, is_disturbed: bool, is_retry: bool, has_thread_id: bool) -> bool:
        """Return whether a file of `size` bytes may be opened for reading, and otherwise record the refusal.

        `asked_s`: when the request arrived. `is_disturbed`: the change feed has reported the file within `RACE_S`.
        Without that, the permission check of this open has replaced any discarded reply.

        Callers outside the daemon's PID namespace have no thread ID, so their retries cannot be recognized. During a
        refresh, they are admitted once the size has been sent: each permission check then fetches the current one.
        """
        is_behind, is_refreshing = self._size is not None and self._size < size, self.is_refreshing(asked_s)
        if not has_thread_id and is_refreshing:
            is_retry = self._resent_s < asked_s or size < self._wanted
        if is_retry or not (is_behind or (not self._is_confirmed and (is_disturbed or is_refreshing))):
            self._is_confirmed |= has_thread_id or not is_refreshing
            return True
        if not is_refreshing:
            self._wanted, self._resent_s = size, math.inf
        self._refused_s, self._is_confirmed = asked_s, False
        return False
