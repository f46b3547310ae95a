"""Remembers the sources of the chunks that compaction has written, to answer `TraceExtents`.

This is not replicated state. Every master fills it from the commands that it applies, so it survives a leader change.
"""

from bisect import bisect_right
from collections.abc import Container, Iterator
from itertools import accumulate
from typing import Final

from dfs.errors import LimitExceeded
from dfs.master.component import Component
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.rights import READ, on_root
from dfs.net import messages as m

RANGES_MAX: Final = 200_000  # remembered source ranges, about 30 MB; the oldest chunks are forgotten first
STEPS_MAX: Final = 50_000  # source ranges that one request may visit
DEPTH_MAX: Final = 16  # consecutive copies of the same bytes that are traced


class RecentRelocations:
    """Not thread-safe."""

    def __init__(self) -> None:
        self._chunks: dict[bytes, tuple[tuple[ChunkRange, ...], list[int]]] = {}  # sources, and where each ends
        self._count = 0
        self._steps_left = 0

    def component(self) -> Component:
        return Component(reads={m.TraceExtents: self.trace}, on_applied=self.record)

    def record(self, command: m.Message | None) -> None:
        """Take in a command that has been applied."""
        if not isinstance(command, RelocateExtents) or command.chunk.handle in self._chunks:
            return
        sources = command.sources
        self._chunks[command.chunk.handle] = sources, list(accumulate(source.length for source in sources))
        self._count += len(sources)
        while self._count > RANGES_MAX:
            self._count -= len(self._chunks.pop(next(iter(self._chunks)))[0])

    @read(m.TraceExtents, paths={}, rights=on_root(READ), is_counted=True)
    def trace(self, request: m.TraceExtents) -> m.TracedExtents:
        """Answer a request. The reply names only chunks that the request names, so it reveals no other file."""
        if max(len(request.extents), len(request.origins)) > m.TRACED_EXTENTS_MAX:
            raise LimitExceeded(f"a request can trace at most {m.TRACED_EXTENTS_MAX} extents and origins")
        origins, self._steps_left = frozenset(request.origins), STEPS_MAX
        found: list[m.ChunkSpan] = []
        for handle, offset, length in request.extents:
            position, end = offset, offset + length
            for start, origin in self._copied((handle, offset, length), origins, DEPTH_MAX):
                if position < offset + start:
                    found.append((handle, position, offset + start - position))
                found.append(origin)
                position = offset + start + origin[2]
            if position < end:
                found.append((handle, position, end - position))
        return m.TracedExtents(tuple(found))

    def _copied(self, span: m.ChunkSpan, origins: Container[bytes], depth: int) -> Iterator[tuple[int, m.ChunkSpan]]:
        """Yield the parts of `span` that come from `origins`, each with its distance from the start of `span`."""
        handle, offset, length = span
        if length < 1 or offset < 0:
            return
        if handle in origins:
            yield 0, span
        elif depth and handle in self._chunks:
            sources, ends = self._chunks[handle]
            for index in range(bisect_right(ends, offset), len(sources)):
                source, first = sources[index], ends[index] - sources[index].length
                start, stop = max(first, offset), min(ends[index], offset + length)
                if start >= stop:
                    return
                self._steps_left -= 1
                if self._steps_left < 0:
                    raise LimitExceeded(f"the extents have more than {STEPS_MAX} sources; trace fewer at a time")
                inner = source.handle, source.offset + start - first, stop - start
                for distance, origin in self._copied(inner, origins, depth - 1):
                    yield start - offset + distance, origin
