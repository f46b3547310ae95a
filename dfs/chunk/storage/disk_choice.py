"""Chooses the disk for each new replica. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping
from typing import Generic, TypeVar

from dfs.chunk.storage.layout import CHUNK_SIZE_MAX

DiskT = TypeVar("DiskT", bound=Hashable)


class DiskChoice(Generic[DiskT]):
    """A smooth weighted round robin over the disks of a server. Not thread-safe.

    A disk's weight is its free space per writer. The disks therefore approach full together, each gets a share of the
    writes, and a disk that is busy or slow gets a smaller one.
    """

    def __init__(self) -> None:
        self._credits: dict[DiskT, float] = defaultdict(float)  # the writes that each disk is owed

    def choose(self, free_per_writer: Mapping[DiskT, float]) -> DiskT | None:
        """Return a disk, or None if all are full. The mapping counts the new writer too."""
        weights = {disk: free for disk, free in free_per_writer.items() if free >= CHUNK_SIZE_MAX}
        if not weights:  # the replica's size is unknown, so it goes where it most likely fits
            best = max(free_per_writer, key=free_per_writer.__getitem__, default=None)
            return best if best is not None and free_per_writer[best] > 0 else None
        total = sum(weights.values())
        for disk, weight in weights.items():
            self._credits[disk] += weight / total
        chosen = max(weights, key=self._credits.__getitem__)
        self._credits[chosen] -= 1
        return chosen
