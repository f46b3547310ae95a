"""Chooses the disk for each new replica. Pure."""

from collections import defaultdict
from collections.abc import Hashable, Mapping
from typing import Final

from dfs.chunk.storage.layout import CHUNK_SIZE_MAX

EARLY_WRITES_MAX: Final = 4  # writes that a disk may take before it has earned them


class DiskChoice[DiskT: Hashable]:
    """A weighted round robin over the disks of a server, which prefers the least busy one. Not thread-safe.

    A disk earns writes in proportion to its free space per writer. The disks therefore approach full together, each
    gets a share of the writes, and one that is slow gets a smaller share. The disk with the fewest writers, and then
    the most free space, may take its writes early, so that a burst keeps all disks equally busy.
    """

    def __init__(self) -> None:
        self._credits: dict[DiskT, float] = defaultdict(float)  # the writes that each disk is owed

    def choose(self, free: Mapping[DiskT, int], writers: Mapping[DiskT, int]) -> DiskT | None:
        """Return a disk, given the free bytes and the active writers of each, or None if all are full."""
        free_per_writer = {disk: size / (writers[disk] + 1) for disk, size in free.items()}
        weights = {disk: free for disk, free in free_per_writer.items() if free >= CHUNK_SIZE_MAX}
        if not weights:  # the replica's size is unknown, so it goes where it most likely fits
            best = max(free_per_writer, key=free_per_writer.__getitem__, default=None)
            return best if best is not None and free_per_writer[best] > 0 else None
        total = sum(weights.values())
        for disk, weight in weights.items():
            self._credits[disk] += weight / total
        due = [disk for disk in weights if self._credits[disk] > -EARLY_WRITES_MAX] or list(weights)
        chosen = min(due, key=lambda disk: (writers[disk], -free[disk], -self._credits[disk]))
        self._credits[chosen] -= 1
        return chosen
