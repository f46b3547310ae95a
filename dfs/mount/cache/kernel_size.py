"""What the daemon knows about the size that the kernel has cached for a file (`i_size`).

The kernel discards a reply with attributes that a write, an invalidation or another reply has overtaken, and the daemon
cannot tell. After replies with the sizes 10 and 20, the kernel may have either. Two decisions depend on that size, and
each has its own state:

**Is it exact?** Buffered reads stop at it, so it must be exact when a lock is granted (`is_exactly`). It lies between
`low` and `high`. A reply only widens these bounds. They narrow with the events that the kernel always applies: a write,
the reply to SETATTR, O_TRUNC, and the updates of `dfs.mount.data.page_cache.refresh_size`.

**May it be too small?** `copy_file_range`, `sendfile` and `splice` stop at it even after it has been invalidated. So
`admit` *refuses* an open in that case, with ESTALE, and the kernel looks the file up again and *retries* once. This
starts a *refresh*, which lasts until `RACE_S` after the last refusal. Meanwhile the kernel gets no invalidations of the
file, which would make it discard the new size. Opens by overlayfs and fanotify are not always retried, so only another
client's change may cause a refusal.
"""

import math
from contextlib import AbstractContextManager
from typing import Final

RACE_S: Final = 2.0  # how long after a change or a refusal an invalidation or a retry may still be under way


class KernelSize:
    """The kernel's size of one regular file. Times are those of `time.monotonic`."""

    __slots__ = (
        "_is_confirmed",
        "_is_setattr_pending",
        "_last_thread",
        "_pending_low",
        "_refused_s",
        "_replacing_count",
        "_resent_s",
        "_size",
        "_wanted_size",
        "high",
        "low",
    )

    def __init__(self) -> None:
        # For `is_exactly`. The range is empty until the first reply, which creates the kernel's inode.
        self.low: float = math.inf
        self.high: float = 0
        self._pending_low = self.low  # `low` once the kernel has processed the reply to the last write
        self._is_setattr_pending = False  # the kernel may not have processed the reply to the last SETATTR yet
        self._last_thread = 0  # of the last write or SETATTR; the inode lock serializes them
        self._replacing_count = 0  # running blocks of `replacing`

        # For `admit`
        self._size: int | None = None  # the kernel's size unless it discarded a reply; None until this daemon's first
        self._is_confirmed = True  # no reply that raised `_size` can have been discarded
        self._refused_s = -math.inf  # when an open was last refused
        self._wanted_size = 0  # the file's size at the refusal that began the last refresh
        self._resent_s = -math.inf  # when a reply first had at least that size; `inf` from the refusal until then

    def _reset(self, *, low: float, high: float) -> None:
        self.low = low
        self.high = high
        self._pending_low = low

    # --- events ---------------------------------------------------------------------------------------------

    def replied(self, size: int, now_s: float) -> None:
        """Record a reply with attributes."""
        if self._size is not None and size > self._size:
            self._is_confirmed = False
        if size >= self._wanted_size:
            self._resent_s = min(self._resent_s, now_s)
        self._size = size
        self.include(size)

    def include(self, size: int) -> None:
        """Record a size that the kernel may adopt."""
        self.may_shrink_to(size)
        self.high = max(self.high, size)

    def may_shrink_to(self, size: int) -> None:
        """Record a size that the kernel may adopt if it is smaller than its own, as after a short read."""
        if size < self.low:  # noqa: PLR1730 - without calls, no thread switch separates the two updates
            self.low = size
        if size < self._pending_low:  # noqa: PLR1730
            self._pending_low = size

    def written(self, start: int, end: int, thread: int) -> None:
        """Record a request after which the kernel extends the size by itself, such as a write.

        The kernel does so only once the thread has processed the reply. If the write begins beyond the kernel's size,
        readers miss the bytes before it until then, so `low` rises only with `end_change`.
        """
        if start <= self.low < end:
            self.low = end
        if end > self._pending_low:  # noqa: PLR1730 - as in `may_shrink_to`
            self._pending_low = end
        if end > self.high:  # noqa: PLR1730
            self.high = end
        self._last_thread = thread
        self._is_setattr_pending = False
        if self._size is not None and end > self._size:
            self._size = end

    def begin_setattr(self, thread: int) -> None:
        """Record a SETATTR. Its reply overwrites any update that reaches the kernel before the thread processes it."""
        self._last_thread = thread
        self._is_setattr_pending = True

    def take_pending_setattr(self) -> bool:
        """Return whether a SETATTR may still be running, and reset that state. The caller must wait for the SETATTR."""
        was_pending = self._is_setattr_pending
        self._is_setattr_pending = False
        return was_pending

    def end_change(self, thread: int) -> None:
        """Record that a thread makes another request, which proves that its write or SETATTR has returned."""
        if thread and thread == self._last_thread:
            self.low = self._pending_low
            self._is_setattr_pending = False

    def emptied(self) -> None:
        """Record an open with O_TRUNC."""
        self._reset(low=0, high=0)
        self._size = 0
        self._is_confirmed = True

    def forget(self) -> None:
        """Record that the kernel may have any size."""
        self._reset(low=0, high=math.inf)

    def replacing(self) -> AbstractContextManager[None]:
        """Return a context manager that replaces the bounds with the sizes that its block records.

        The block must make the kernel adopt one of them, and discard all earlier replies. If it fails, the size is
        unknown.
        """
        return self

    def __enter__(self) -> None:
        self._replacing_count += 1
        self._reset(low=math.inf, high=0)

    def __exit__(self, error_type: object, *_error: object) -> None:
        if error_type is not None:
            self.forget()
        self._replacing_count -= 1

    # --- decisions ------------------------------------------------------------------------------------------

    def is_exactly(self, size: int) -> bool:
        """Return whether the kernel is certain to have this size."""
        return self.low == self.high == size and not self._replacing_count

    def is_refreshing(self, now_s: float) -> bool:
        """Return whether a retry may be running. Attributes are then fetched on each use, and never invalidated."""
        return now_s - self._refused_s < RACE_S

    def admit(self, size: int, asked_s: float, *, is_disturbed: bool, is_retry: bool, has_thread_id: bool) -> bool:
        """Return whether a file of `size` bytes may be opened for reading, and otherwise record the refusal.

        A retry is always admitted, because the kernel makes no second one. Any other open is refused if the kernel
        has not been sent the size, or may have discarded that reply.

        `asked_s`: when the request arrived. `is_disturbed`: the change feed has reported the file within `RACE_S`.
        """
        is_refreshing = self.is_refreshing(asked_s)
        # A caller outside the daemon's PID namespace has no thread ID, by which its retry could be recognized. During
        # a refresh, its open counts as one if it arrived after the wanted size was sent, or if the file has shrunk.
        is_retry_guessed = is_refreshing and not has_thread_id
        if is_retry_guessed:
            is_retry = self._resent_s < asked_s or size < self._wanted_size
        is_too_small = self._size is not None and self._size < size
        # Without a recent change or refusal, the permission check of this open has replaced any discarded reply.
        is_in_doubt = not self._is_confirmed and (is_disturbed or is_refreshing)
        if is_retry or not (is_too_small or is_in_doubt):
            if not is_retry_guessed:
                self._is_confirmed = True
            return True
        if not is_refreshing:
            self._wanted_size = size
            self._resent_s = math.inf
        self._refused_s = asked_s
        self._is_confirmed = False
        return False
