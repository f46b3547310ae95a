"""The chunk servers that are loading their disks, and have not registered yet. Pure."""

import math
from dataclasses import dataclass

from dfs.net.parts import StartProgress


@dataclass(slots=True)
class _Start:
    progress: StartProgress
    furthest: StartProgress  # of all attempts, so that a server that crashes while it loads cannot postpone repair
    reported_s: float
    advanced_s: float


class Starts:
    """The progress of each start, by the server's address. A server knows its ID only once it has opened a disk."""

    def __init__(self) -> None:
        self._starts: dict[str, _Start] = {}

    def clear(self) -> None:
        self._starts.clear()

    def end(self, address: str) -> None:
        self._starts.pop(address, None)

    def record(self, address: str, progress: StartProgress, now_s: float) -> None:
        start = self._starts.setdefault(address, _Start(progress, progress, now_s, now_s))
        furthest = StartProgress(
            max(progress.loaded_count, start.furthest.loaded_count), max(progress.fraction, start.furthest.fraction)
        )
        if furthest != start.furthest:
            start.furthest, start.advanced_s = furthest, now_s
        start.progress, start.reported_s = progress, now_s

    def progress(self, address: str, since_s: float) -> StartProgress | None:
        """Return the progress of a server that has reported it since `since_s`."""
        start = self._starts.get(address)
        return start.progress if start is not None and start.reported_s >= since_s else None

    def stalled_s(self, address: str, now_s: float) -> float:
        """Return the seconds since a server's start last advanced; infinite if it is not starting."""
        start = self._starts.get(address)
        return math.inf if start is None else now_s - start.advanced_s
