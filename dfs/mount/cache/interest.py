"""The inodes whose changes the mount asks the leader for: those of its nodes and of the entries that it has listed.

An inode is registered after a reply about it has arrived, and the feed may have omitted a change in between. The
registration therefore names a position in the feed that precedes the request, and the leader replays from there.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

POSITIONS_MAX: Final = 1000  # at least 5 s of polls; the reply to an older request is cached only briefly
ALWAYS: Final = -math.inf  # the feed has omitted no change of the inode


class Interest:
    """The watched inodes from one gap in the feed to the next. Thread-safe. Times are those of `time.monotonic`."""

    def __init__(self, feed: int, last: int, on_pending: Callable[[], None]) -> None:
        """The mount has received all changes up to `last`. `on_pending` is called when there is work for `take`."""
        self.feed = feed
        self.watch = 0  # the leader's ID for this set; 0 if it has none
        # By inode: the feed reports every change that is missing from a reply that was requested at or after this time.
        self.since_s: dict[int, float] = {}
        self._on_pending = on_pending
        self._lock = threading.Lock()
        self._positions = deque([(ALWAYS, last)], POSITIONS_MAX)  # a time, and a change that was complete by then
        self._floor_s = ALWAYS
        self._pending: list[int] = []  # not yet registered
        self._pending_after = last

    def advance(self, last: int) -> None:
        """Record that the requests from now on see the changes up to `last`."""
        with self._lock:
            self._positions.append((time.monotonic(), last))

    def exclude_running_requests(self) -> None:
        """Treat the replies to the requests so far as stale, for the inodes that are not watched yet."""
        with self._lock:
            self._floor_s = time.monotonic()

    def add(self, inode: int, asked_s: float, *, is_new: bool = False) -> float:
        """Watch an inode from a request at `asked_s` on, and return its `since_s`. `is_new`: the request created it."""
        with self._lock:
            if (since_s := self.since_s.get(inode)) is None:
                since_s = self._replay_from(asked_s)
                since_s = self.since_s[inode] = ALWAYS if is_new and since_s <= asked_s else since_s
                self._pending.append(inode)
            return since_s

    def add_all(self, inodes: Iterable[int], asked_s: float) -> None:
        with self._lock:
            if added := [inode for inode in inodes if inode not in self.since_s]:
                self.since_s.update(dict.fromkeys(added, self._replay_from(asked_s)))
                self._pending += added

    def _replay_from(self, asked_s: float) -> float:
        """Make the next registration start before a request, if possible. Return the time from which it is complete."""
        since_s, after = self._positions[-1]
        if since_s > asked_s:
            since_s, after = next((one for one in reversed(self._positions) if one[0] <= asked_s), self._positions[0])
        if not self._pending:
            self._pending_after = after
            self._on_pending()
        elif after < self._pending_after:
            self._pending_after = after
        return max(since_s, self._floor_s)

    def take(self) -> tuple[list[int], int]:
        """Return the inodes to register, and the position to replay from. A failure to register them is a gap."""
        with self._lock:
            pending, self._pending = self._pending, []
            return pending, self._pending_after

    def retain(self, inodes: Iterable[int]) -> None:
        """Stop watching all other inodes."""
        with self._lock:
            known = self.since_s
            self.since_s = {inode: known[inode] for inode in inodes if inode in known}
