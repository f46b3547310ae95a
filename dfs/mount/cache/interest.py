"""The inodes whose changes the mount asks the leader for: those of its nodes and of the entries that it has listed.

The leader keeps this set as a *watch*, and the change feed omits the changes of all other inodes. The changes in the
feed are numbered; such a number is a *position*.

An inode is registered after a reply about it has arrived, and the feed may have omitted a change in between. The
registration therefore names a position in the feed that precedes the request, and the leader replays from there.
For example, the mount receives position 40 at time 1.0 and looks up a file at 1.2. Another client changes the file at
position 41, and the reply arrives. The mount registers the inode with position 40, and so gets change 41.

The feed now *covers* the replies about that inode that were requested from 1.0 on: it reports every change that they
lack. That time is the inode's `since_s`. `dfs.mount.cache.freshness` compares it with the time of a request, and keeps
a reply that is not covered out of the caches.

This module does no I/O. `dfs.mount.feed` calls `take`, and sends the registrations.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

# The remembered positions span at least 5 s of polls. The reply to an older request is not covered.
POSITIONS_MAX: Final = 1000
ALWAYS: Final = -math.inf  # as a `since_s`: the feed has omitted no change of the inode


class Interest:
    """The watched inodes. Thread-safe. Times are those of `time.monotonic`.

    After a *gap*, a period whose changes the feed may have lost, the mount drops this object and creates another.
    """

    def __init__(self, feed: int, last: int, on_pending: Callable[[], None]) -> None:
        """Begin with no inodes, after the mount has received all changes up to the position `last`.

        `on_pending` is called when there is work for `take`.
        """
        self.feed = feed  # the ID of the leader's feed
        self.watch = 0  # the leader's ID for this set; 0 if it has none
        self.since_s: dict[int, float] = {}  # by watched inode
        self._on_pending = on_pending
        self._lock = threading.Lock()
        # Oldest first: when the mount received a position, and that position. Later requests see the changes up to it.
        self._positions = deque([(ALWAYS, last)], maxlen=POSITIONS_MAX)
        self._excluded_before_s = ALWAYS  # set by `exclude_running_requests`
        self._pending: list[int] = []  # the inodes that are not yet registered
        self._pending_after = last  # the position from which the leader must replay their changes

    def advance(self, last: int) -> None:
        """Record that the requests from now on see the changes up to `last`."""
        with self._lock:
            self._positions.append((time.monotonic(), last))

    def exclude_running_requests(self) -> None:
        """Treat the replies to the requests so far as not covered, for the inodes that are not watched yet.

        The feed calls this when a program must see all changes that are complete now. A running request may return an
        older status of a new inode, and the replay would invalidate that only after the program has continued.
        """
        with self._lock:
            self._excluded_before_s = time.monotonic()

    def add(self, inode: int, asked_s: float, *, is_new: bool = False) -> float:
        """Watch an inode from a request at `asked_s` on, and return its `since_s`. `is_new`: the request created it."""
        with self._lock:
            since_s = self.since_s.get(inode)
            if since_s is None:
                since_s = self._schedule_replay(asked_s)
                if is_new and since_s <= asked_s:  # the replay covers the whole life of the inode
                    since_s = ALWAYS
                self.since_s[inode] = since_s
                self._pending.append(inode)
            return since_s

    def add_all(self, inodes: Iterable[int], asked_s: float) -> None:
        """Watch inodes from a request at `asked_s` on."""
        with self._lock:
            added = [inode for inode in inodes if inode not in self.since_s]
            if added:
                since_s = self._schedule_replay(asked_s)
                self.since_s.update(dict.fromkeys(added, since_s))
                self._pending += added

    def _schedule_replay(self, asked_s: float) -> float:
        """Make the next replay start before a request, and return the `since_s` of the inodes in its reply.

        The result is later than `asked_s` if the request is older than all `_positions` or than `_excluded_before_s`.
        """
        assert self._lock.locked()
        received_s, position = self._positions[-1]
        if received_s > asked_s:
            received_s, position = self._position_before(asked_s)
        if not self._pending:
            self._pending_after = position
            self._on_pending()
        elif position < self._pending_after:
            self._pending_after = position
        return max(received_s, self._excluded_before_s)

    def _position_before(self, asked_s: float) -> tuple[float, int]:
        """Return the latest item of `_positions` that precedes a request, or else the oldest one."""
        for received_s, position in reversed(self._positions):
            if received_s <= asked_s:
                return received_s, position
        return self._positions[0]

    def take(self) -> tuple[list[int], int]:
        """Return the inodes to register, and the position to replay from. A failure to register them is a gap."""
        with self._lock:
            pending = self._pending
            self._pending = []
            return pending, self._pending_after

    def retain(self, inodes: Iterable[int]) -> None:
        """Forget all inodes except these. The caller replaces the leader's watch accordingly."""
        with self._lock:
            known = self.since_s
            self.since_s = {inode: known[inode] for inode in inodes if inode in known}
