"""Remembers the sources of the bytes that compaction and mounts have copied, to answer `TraceExtents`.

This is not replicated state. Every master fills it from the commands that it applies, so it survives a leader change.
A reply says if it needed a copy that is too old, or precedes the checkpoint from which the master has started.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Container, Iterator, Sequence
from itertools import accumulate
from typing import Final

from dfs.errors import LimitExceeded
from dfs.ids import ID_SIZE
from dfs.master.component import Component
from dfs.master.raft_state import MasterState
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.rights import READ, on_root
from dfs.net import messages as m
from dfs.net.messages.relocations import ZEROS

RANGES_MAX: Final = 200_000  # source ranges in one `_Copies`, about 30 MB
STEPS_MAX: Final = 50_000  # source ranges that one request may visit
DEPTH_MAX: Final = 5_000  # consecutive copies of the same bytes that are traced
CLOCK_SKEW_MS: Final = 10_000  # by how much a change of the leader may have advanced the state clock


class _Copies:
    """The sources of the most recent chunks."""

    def __init__(self) -> None:
        self.chunks: OrderedDict[bytes, tuple[Sequence[m.ChunkSpan], list[int]]] = OrderedDict()  # and where each ends
        self._count = 0

    def add(self, handle: bytes, sources: Sequence[m.ChunkSpan]) -> None:
        if not sources or handle in self.chunks:
            return
        self.chunks[handle] = sources, list(accumulate(length for _, _, length in sources))
        self._count += len(sources)
        while self._count > RANGES_MAX:
            _, (oldest, _) = self.chunks.popitem(last=False)
            self._count -= len(oldest)


class RecentRelocations:
    """Not thread-safe."""

    def __init__(self, state: MasterState) -> None:
        self._state = state
        self._compacted, self._written = _Copies(), _Copies()  # separate, so that neither displaces the other
        # Of the current request
        self._steps_left = 0
        self._missed_ms = 0  # the time of the latest copy that it may have missed

    def component(self) -> Component:
        return Component(reads={m.TraceExtents: self.trace}, on_applied=self.record)

    def record(self, command: m.Message | None) -> None:
        """Take in a command that has been applied."""
        if isinstance(command, RelocateExtents):
            self._compacted.add(command.chunk.handle, [(one.handle, one.offset, one.length) for one in command.sources])
        elif isinstance(command, m.WriteRange):
            for chunk, sources in zip(command.chunks, command.copied_from, strict=False):
                if all(len(handle) <= ID_SIZE and length > 0 for handle, _, length in sources):
                    self._written.add(chunk.handle, sources)

    @read(m.TraceExtents, paths={}, rights=on_root(READ), is_counted=True)
    def trace(self, request: m.TraceExtents) -> m.TracedExtents:
        """Answer a request. The reply names only chunks that the request names, so it reveals no other file."""
        if max(len(request.extents), len(request.origins)) > m.TRACED_EXTENTS_MAX:
            raise LimitExceeded(f"a request can trace at most {m.TRACED_EXTENTS_MAX} extents and origins")
        origins, self._steps_left, self._missed_ms = {*request.origins, ZEROS}, STEPS_MAX, 0
        found: list[m.ChunkSpan] = []
        for handle, offset, length in request.extents:
            position, end = offset, offset + length
            for start, origin in self._copied((handle, offset, length), origins):
                if position < offset + start:
                    found.append((handle, position, offset + start - position))
                found.append(origin)
                position = offset + start + origin[2]
            if position < end:
                found.append((handle, position, end - position))
        complete_ms = max(0, self._state.clock_ms - self._missed_ms - CLOCK_SKEW_MS) if self._missed_ms else None
        return m.TracedExtents(tuple(found), complete_ms)

    def _copied(self, span: m.ChunkSpan, origins: Container[bytes]) -> Iterator[tuple[int, m.ChunkSpan]]:
        """Yield the parts of `span` that come from `origins`, in order, each with its distance from the start."""
        stack = [(span, 0, DEPTH_MAX)]
        while stack:
            (handle, offset, length), distance, depth = stack.pop()
            if length < 1 or offset < 0:
                continue
            if handle in origins:
                yield distance, (handle, offset, length)
            elif depth and (copy := self._compacted.chunks.get(handle) or self._written.chunks.get(handle)):
                sources, ends = copy
                indexes = range(bisect_right(ends, offset), min(bisect_left(ends, offset + length) + 1, len(ends)))
                self._steps_left -= len(indexes)
                if self._steps_left < 0:
                    raise LimitExceeded(f"the extents have more than {STEPS_MAX} sources; trace fewer at a time")
                for index in reversed(indexes):
                    source, source_offset, source_length = sources[index]
                    first = ends[index] - source_length
                    start, stop = max(first, offset), min(ends[index], offset + length)
                    inner = source, source_offset + start - first, stop - start
                    stack.append((inner, distance + start - offset, depth - 1))
            elif handle:
                self._missed_ms = max(self._missed_ms, self._state.parts.copied_chunks.latest_ms(handle))
