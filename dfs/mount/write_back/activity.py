"""Decides when a directory changes often enough for a delegation. No I/O.

Under the *delegation* of a directory, the mount sends its changes there in batches, instead of one Raft entry each.
Acquiring and returning it costs two entries, so it pays only for a series of changes.
"""

from typing import Final

ACQUIRE_AFTER_CHANGES: Final = 3  # in one directory, each within `WINDOW_S` of the last; the next one asks
WINDOW_S: Final = 1.0
REFUSED_PAUSE_S: Final = 1.0  # between requests for a directory that the masters have refused
DIRECTORIES_MAX: Final = 1000  # beyond this, the counts start again


class Activity:
    """Counts the changes that were not deferred, by the inode of their directory. Not thread-safe."""

    def __init__(self) -> None:
        # By directory: the length of its current series of changes, and the time of the last one. `pause` stores a time
        # in the future instead, until which no change is counted.
        self._counts: dict[int, tuple[int, float]] = {}

    def count(self, directory: int, now_s: float) -> bool:
        """Count a change that is about to be made, and return whether to ask for the delegation before it.

        That is the case if `ACQUIRE_AFTER_CHANGES` changes have preceded it. This one is not among them, because it can
        already be deferred.
        """
        earlier_count, last_s = self._counts.get(directory, (0, now_s))
        if now_s < last_s:  # paused
            return False
        if now_s - last_s > WINDOW_S:  # a new series begins
            earlier_count = 0
        self._set(directory, earlier_count + 1, now_s)
        return earlier_count >= ACQUIRE_AFTER_CHANGES

    def expect(self, directory: int, now_s: float) -> None:
        """Ask at the next change, because more will probably follow. A pause stays in effect."""
        _count, last_s = self._counts.get(directory, (0, 0.0))
        self._set(directory, ACQUIRE_AFTER_CHANGES, max(now_s, last_s))

    def pause(self, directory: int, now_s: float) -> None:
        """Ask again only after `REFUSED_PAUSE_S`, because the masters have refused the delegation."""
        self._set(directory, ACQUIRE_AFTER_CHANGES, now_s + REFUSED_PAUSE_S)

    def _set(self, directory: int, count: int, time_s: float) -> None:
        if len(self._counts) >= DIRECTORIES_MAX:
            self._counts.clear()
        self._counts[directory] = count, time_s
