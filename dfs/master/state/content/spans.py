"""A set of file offsets."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

Span = tuple[int, int]  # a start and a stop offset


class Spans:
    """Iteration yields spans in order. They are not empty, and neither overlap nor touch."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._bounds: list[int] = []  # starts and stops alternate
        for start, stop in spans:
            self.add(start, stop)

    def __iter__(self) -> Iterator[Span]:
        bounds = iter(self._bounds)
        return zip(bounds, bounds, strict=True)

    def add(self, start: int, stop: int) -> None:
        if start < stop:
            first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, stop)
            self._bounds[first:last] = ([] if first % 2 else [start]) + ([] if last % 2 else [stop])

    def remove(self, start: int, stop: int) -> list[Span]:
        """Remove a span, and return those of its parts that were in the set."""
        if start >= stop:
            return []
        first, last = bisect_left(self._bounds, start), bisect_right(self._bounds, stop)
        before, after = [start] if first % 2 else [], [stop] if last % 2 else []
        removed = iter(before + self._bounds[first:last] + after)
        self._bounds[first:last] = before + after
        return [span for span in zip(removed, removed, strict=True) if span[0] < span[1]]
