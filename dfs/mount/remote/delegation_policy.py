"""Decides which files are worth a lock delegation, and how long the mount keeps one.

Under a *delegation*, the mount grants the locks of a file itself (dfs.mount.remote.delegations). Acquiring and
returning one costs a Raft entry each, and another client that wants a lock must wait for the return. A delegation
therefore pays only for a file that this mount locks repeatedly, and that no other client has wanted recently.
"""

import math
import threading
import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from dfs.net.lock_ranges import LockKey

UNLOCKS_MIN: Final = 3  # a file is delegated after this many unlocks, each within `KEEP_S` of the previous one
KEEP_S: Final = 2.0  # a delegation is returned this long after its last confirmation, even if a lock is still held
BACKOFF_S: Final = 10.0  # a file is not delegated for this long after another client has wanted its locks
FILES_TRACKED_MAX: Final = 1024  # files whose recent unlocks are counted


def is_due_for_return(confirmed_s: float) -> bool:
    """Return whether a delegation has been kept long enough.

    The leader confirms a delegation whenever its file goes from unlocked to locked. `confirmed_s` is the monotonic time
    of the last confirmation.
    """
    return time.monotonic() - confirmed_s >= KEEP_S


@dataclass(slots=True)
class _Usage:
    """The recent unlocks of a file that is not delegated."""

    unlock_count: int = 0
    unlocked_s: float = -math.inf  # the last unlock
    contended_s: float = -math.inf  # when another client last wanted its locks


class LockUsage:
    """How the most recently locked files were used. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._files: OrderedDict[LockKey, _Usage] = OrderedDict()  # the least recently used comes first

    def is_worth_delegating(self, key: LockKey) -> bool:
        usage = self._files.get(key)
        if usage is None or usage.unlock_count < UNLOCKS_MIN:
            return False
        now_s = time.monotonic()
        return now_s - usage.unlocked_s < KEEP_S and now_s - usage.contended_s >= BACKOFF_S

    def count_unlock(self, key: LockKey) -> None:
        with self._lock:
            usage = self._usage_of(key)
            now_s = time.monotonic()
            if now_s - usage.unlocked_s < KEEP_S:
                usage.unlock_count += 1
            else:
                usage.unlock_count = 1
            usage.unlocked_s = now_s

    def reset_unlocks(self, key: LockKey) -> None:
        with self._lock:
            self._usage_of(key).unlock_count = 0

    def note_contention(self, key: LockKey) -> None:
        with self._lock:
            self._usage_of(key).contended_s = time.monotonic()

    def _usage_of(self, key: LockKey) -> _Usage:
        """Return the entry of a file, and make it the most recently used one."""
        assert self._lock.locked()
        usage = self._files.setdefault(key, _Usage())
        self._files.move_to_end(key)
        if len(self._files) > FILES_TRACKED_MAX:
            self._files.popitem(last=False)
        return usage
