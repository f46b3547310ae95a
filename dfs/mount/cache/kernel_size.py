"""Decides whether an open must be retried because the kernel's cached size of the file may be too small.

`copy_file_range`, `sendfile` and `splice` stop at the cached size, even after it has been invalidated. Only a reply
with attributes raises it, and the kernel discards a reply that an invalidation overtakes. For example:

1. Another client extends a file from 10 to 20 bytes, and a program here opens it. The kernel still has 10.
2. The daemon *refuses* the open with ESTALE. This starts a *refresh*, which lasts until `RACE_S` after the last
   refusal. Meanwhile the file gets no invalidations, and the kernel fetches its attributes on each use.
3. The kernel looks the file up again, gets 20, and *retries* the open in the same thread.
4. The daemon *admits* the retry, whatever the size is by then, because the kernel makes no second one.

Opens by overlayfs and fanotify are not always retried, so only another client's change may cause a refusal.
"""

import math
from dataclasses import dataclass
from typing import Final, override

from dfs.mount.cache.size_bounds import SizeBounds

RACE_S: Final = 2.0  # how long after a change or a refusal an invalidation or a retry may still be under way


@dataclass(slots=True)
class _Refresh:
    """A series of refusals of one file, each within `RACE_S` of the one before."""

    wanted_size: int  # the file's size at the first refusal
    refused_s: float  # when the last refused open arrived
    sent_s: float = math.inf  # when a reply first had at least `wanted_size`; `inf` until then

    def may_be_retry(self, size: int, asked_s: float) -> bool:
        """Guess whether an open is a retry. A retry follows its lookup, so it arrives after `sent_s`."""
        has_shrunk = size < self.wanted_size  # the lookup then has a smaller size too, and does not set `sent_s`
        return self.sent_s < asked_s or has_shrunk


class KernelSize(SizeBounds):
    """Adds the decision about opens to `SizeBounds`, of which it uses only the `expected` size.

    Each node has one, so it is a subclass instead of a second object. Threads share it without a lock. Times are those
    of `time.monotonic`.
    """

    __slots__ = ("_is_confirmed", "_refresh")

    def __init__(self) -> None:
        super().__init__()
        # False from a refusal, or a reply that raises `expected`, until an open shows that the kernel has that size.
        self._is_confirmed = True
        self._refresh: _Refresh | None = None  # the last one, which may have ended

    def replied(self, size: int, now_s: float) -> None:
        """Record a reply with attributes."""
        if self.expected is not None and size > self.expected:
            self._is_confirmed = False
        refresh = self._refresh
        if refresh is not None and size >= refresh.wanted_size:
            refresh.sent_s = min(refresh.sent_s, now_s)
        self.expected = size
        self.include(size)

    @override
    def emptied(self) -> None:
        super().emptied()
        self._is_confirmed = True

    def is_refreshing(self, now_s: float) -> bool:
        """Return whether a refresh is in progress, so that a retry may be running."""
        return self._refresh is not None and now_s - self._refresh.refused_s < RACE_S

    def admit(self, size: int, asked_s: float, *, is_disturbed: bool, is_retry: bool, has_thread_id: bool) -> bool:
        """Return whether a file of `size` bytes may be opened for reading, and otherwise record the refusal.

        A recognized retry is admitted. Any other open is admitted if the kernel has at least that size.

        - `asked_s`: when the request arrived.
        - `is_disturbed`: the change feed has reported the file within `RACE_S`, so an invalidation may be under way.
        - `is_retry`: the last open with the same thread ID was refused.
        - `has_thread_id`: False for a caller outside the daemon's PID namespace. All of those have the ID 0, so
          `is_retry` may describe another thread.
        """
        refresh = self._refresh  # the one in progress, or None
        if refresh is not None and not self.is_refreshing(asked_s):
            refresh = None

        if refresh is not None and not has_thread_id:
            # The retry can only be guessed. An admission leaves `_is_confirmed` as it is: if the guess is wrong, the
            # kernel may not have processed the lookup's reply yet.
            if refresh.may_be_retry(size, asked_s) or self._is_certain_to_have(size):
                return True
            self._record_refusal(refresh, size, asked_s)
            return False

        if is_retry:
            is_admitted = True
        elif is_disturbed or refresh is not None:  # the kernel may have discarded the last reply, or not yet seen it
            is_admitted = self._is_certain_to_have(size)
        else:
            # If an earlier invalidation made the kernel discard a reply, the attributes stayed invalid. The kernel has
            # then fetched them again to check the permissions for this open, and no invalidation overtook that reply.
            is_admitted = self._was_sent(size)

        if is_admitted:
            self._is_confirmed = True
        else:
            self._record_refusal(refresh, size, asked_s)
        return is_admitted

    def _record_refusal(self, refresh: _Refresh | None, size: int, asked_s: float) -> None:
        """Start a refresh, or extend the one in progress."""
        if refresh is None:
            self._refresh = _Refresh(wanted_size=size, refused_s=asked_s)
            self._is_confirmed = False
        else:
            self._is_confirmed = False
            refresh.refused_s = asked_s

    def _was_sent(self, size: int) -> bool:
        """Return whether the kernel has at least `size`, unless it has discarded a reply.

        What the previous daemon has sent is unknown, and counts as enough.
        """
        return self.expected is None or self.expected >= size

    def _is_certain_to_have(self, size: int) -> bool:
        return self._is_confirmed and self._was_sent(size)
