"""How far a starting chunk server has loaded its disks."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from dfs.net.parts import StartProgress


@dataclass(slots=True)
class _Step:
    share: float
    total: int
    done: int = 0


class LoadProgress:
    """The progress of loading one disk. One thread advances it, and any thread may read it."""

    def __init__(self) -> None:
        self.found_count = 0  # replicas
        self._steps: list[_Step] = []

    def track[T](self, items: Collection[T], share: float) -> Iterator[T]:
        """Yield `items`, and advance with each that has been processed. Together they are `share` of the disk."""
        step = _Step(share, len(items))
        self._steps.append(step)
        for item in items:
            yield item
            step.done += 1

    @property
    def fraction(self) -> float:
        return sum(step.share * (step.done / step.total if step.total else 1.0) for step in list(self._steps))


class StoreProgress:
    """The progress of loading all disks of a server. Thread-safe."""

    def __init__(self) -> None:
        self._disks: list[LoadProgress] = []

    def begin(self, disk_count: int) -> list[LoadProgress]:
        self._disks = [LoadProgress() for _ in range(disk_count)]
        return self._disks

    def report(self) -> StartProgress:
        """Return a value that changes whenever any disk advances, and only then."""
        disks = self._disks
        fraction = sum(disk.fraction for disk in disks) / max(1, len(disks))
        return StartProgress(sum(disk.found_count for disk in disks), min(1.0, fraction))


# The shares of the steps, which add up to 1. They only shape the estimate.
INDEX_SHARE = 0.04
LISTING_SHARE = 0.2
FILES_SHARE = 0.5
VOLUMES_SHARE = 0.2
RECORDS_SHARE = 0.02
RESOLVING_SHARE = 0.02
DUPLICATES_SHARE = 0.01  # once for files, and once for records
