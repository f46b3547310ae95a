"""Bounds for the size that the kernel has cached for a file (`i_size`), at which buffered reads stop.

The kernel discards a reply with attributes that a write, an invalidation or another reply has overtaken, and the daemon
cannot tell. So a reply only widens the bounds. They narrow with the events that the kernel always applies: a write, the
reply to SETATTR, O_TRUNC, and the updates of `dfs.mount.data.page_cache.refresh_size`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager


class SizeBounds:
    """The kernel's size is between `low` and `high`."""

    __slots__ = ("_is_setattr_pending", "_last_thread", "_pending_low", "_replacing_count", "high", "low")

    def __init__(self) -> None:
        self._is_setattr_pending = False  # the kernel may not have processed the reply to the last SETATTR yet
        self._last_thread = 0  # of the last write or SETATTR; the inode lock serializes them
        self._replacing_count = 0
        self._set(math.inf, 0)  # empty until the first reply, which creates the kernel's inode

    def _set(self, low: float, high: float) -> None:
        self.low, self.high = low, high
        self._pending_low = low  # `low` once the kernel has processed the reply to the last write

    def is_exactly(self, size: int) -> bool:
        """Return whether the kernel is certain to have this size."""
        return self.low == self.high == size and not self._replacing_count

    def include(self, size: int) -> None:
        """Record a size that the kernel may adopt."""
        self.may_shrink_to(size)
        self.high = max(self.high, size)

    def may_shrink_to(self, size: int) -> None:
        """Record a size that the kernel may adopt if it is smaller than its own, as after a short read."""
        self.low, self._pending_low = min(self.low, size), min(self._pending_low, size)

    def written(self, start: int, end: int, thread: int) -> None:
        """Record a write. If it leaves a gap, the kernel hides the gap until the thread has processed the reply."""
        if start <= self.low < end:
            self.low = end
        self._pending_low, self.high = max(self._pending_low, end), max(self.high, end)
        self._last_thread, self._is_setattr_pending = thread, False

    def begin_setattr(self, thread: int) -> None:
        """Record a SETATTR. Its reply overwrites any update that reaches the kernel before the thread processes it."""
        self._last_thread, self._is_setattr_pending = thread, True

    def take_pending_setattr(self) -> bool:
        """Return whether a SETATTR may still be running, and reset that state. The caller must wait for the SETATTR."""
        was_pending, self._is_setattr_pending = self._is_setattr_pending, False
        return was_pending

    def end_change(self, thread: int) -> None:
        """Record that a thread makes another request, which proves that its write or SETATTR has returned."""
        if thread and thread == self._last_thread:
            self.low, self._is_setattr_pending = self._pending_low, False

    def emptied(self) -> None:
        """Record an open with O_TRUNC."""
        self._set(0, 0)

    def forget(self) -> None:
        """Record that the kernel may have any size."""
        self._set(0, math.inf)

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Restart from the sizes that the block records. The kernel must adopt one, and discard all earlier replies."""
        self._replacing_count += 1
        self._set(math.inf, 0)
        try:
            yield
        except BaseException:
            self.forget()
            raise
        finally:
            self._replacing_count -= 1
