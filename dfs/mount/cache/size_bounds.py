"""The range in which the kernel's cached size of a file (`i_size`) lies.

Buffered reads stop at that size, so it must be exact when a lock is granted. The daemon cannot read it, and infers it
from what it sends to the kernel:

- The kernel discards a reply with attributes that a write, an invalidation or another reply has overtaken, and the
  daemon cannot tell. After replies with the sizes 10 and 20, it may have either. So a reply only widens the range.
- The kernel always applies a write, an open with O_TRUNC, the reply to SETATTR, and the updates of
  `dfs.mount.data.page_cache.refresh_size`. These narrow the range.

A write or SETATTR takes effect not when the daemon replies, but when the program's thread wakes up and processes the
reply. Until the daemon has proof of that (`end_change`), the change is *pending*. The kernel's inode lock serializes
these changes, so only the last one can be pending.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager


class SizeBounds:
    """The kernel's size of one regular file lies between `low` and `high`.

    Threads share it without a lock. Where an update must not be lost, it compares and assigns without calling `min` or
    `max`, because the interpreter can switch threads at a call.
    """

    __slots__ = ("_is_setattr_pending", "_last_thread", "_pending_low", "_replacing_count", "expected", "high", "low")

    def __init__(self) -> None:
        # The range is empty until the first reply, which creates the kernel's inode.
        self.low: float = math.inf
        self.high: float = 0
        # The kernel's size if it has discarded no reply; None until this daemon's first one. `KernelSize` uses it.
        self.expected: int | None = None
        self._replacing_count = 0  # running blocks of `replacing`

        self._last_thread = 0  # the program's thread that made the last write or SETATTR
        self._pending_low = self.low  # what `low` becomes once the last write is no longer pending
        self._is_setattr_pending = False

    def is_exactly(self, size: int) -> bool:
        """Return whether the kernel is certain to have this size."""
        return self.low == self.high == size and not self._replacing_count

    # --- widening the range ---------------------------------------------------------------------------------

    def include(self, size: int) -> None:
        """Record a size that the kernel may adopt."""
        self.may_shrink_to(size)
        self.high = max(self.high, size)

    def may_shrink_to(self, size: int) -> None:
        """Record a size that the kernel may adopt if it is smaller than its own, as after a short read."""
        if size < self.low:  # noqa: PLR1730 - see the class docstring
            self.low = size
        if size < self._pending_low:  # noqa: PLR1730
            self._pending_low = size

    def forget(self) -> None:
        """Record that the kernel may have any size."""
        self._reset(low=0, high=math.inf)

    # --- writes and SETATTR ---------------------------------------------------------------------------------

    def written(self, start: int, end: int, thread: int) -> None:
        """Record a request after which the kernel extends the size to `end` by itself, such as a write.

        A write that starts at or below `low` raises it at once: while it is pending, readers can miss only its own
        bytes, and its system call has not returned. After a write that starts beyond `low`, they could also miss the
        older bytes before `start`, so `low` rises only with `end_change`.
        """
        if start <= self.low < end:
            self.low = end
        if end > self._pending_low:  # noqa: PLR1730 - see the class docstring
            self._pending_low = end
        if end > self.high:  # noqa: PLR1730
            self.high = end
        self._last_thread = thread
        self._is_setattr_pending = False
        if self.expected is not None and end > self.expected:
            self.expected = end

    def begin_setattr(self, thread: int) -> None:
        """Record a SETATTR. Its reply overwrites any update that reaches the kernel while it is pending."""
        self._last_thread = thread
        self._is_setattr_pending = True

    def take_pending_setattr(self) -> bool:
        """Return whether a SETATTR is pending, and reset that state. The caller must wait for the SETATTR."""
        was_pending = self._is_setattr_pending
        self._is_setattr_pending = False
        return was_pending

    def end_change(self, thread: int) -> None:
        """Record that a thread makes another request, which proves that its write or SETATTR has returned."""
        if thread and thread == self._last_thread:  # 0 stands for any thread outside the daemon's PID namespace
            self.low = self._pending_low
            self._is_setattr_pending = False

    # --- replacing the range --------------------------------------------------------------------------------

    def emptied(self) -> None:
        """Record an open with O_TRUNC."""
        self._reset(low=0, high=0)
        self.expected = 0

    @contextmanager
    def replacing(self) -> Iterator[None]:
        """Replace the range with that of the sizes that are recorded during the block.

        The block must make the kernel adopt one of them, and discard all earlier replies. If it fails, the size is
        unknown.
        """
        self._replacing_count += 1
        self._reset(low=math.inf, high=0)  # the empty range: `include` sets both bounds to the first size
        try:
            yield
        except BaseException:
            self.forget()
            raise
        finally:
            self._replacing_count -= 1

    def _reset(self, *, low: float, high: float) -> None:
        self.low = low
        self.high = high
        self._pending_low = low
