"""Remembers the sources of the bytes that compaction and mounts have copied, to answer `TraceExtents`.

This is not replicated state. Every master fills it from the commands that it applies, so it survives a leader change.
Older copies, and those before a loaded checkpoint, are forgotten. A reply says when that may have affected it.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Container, Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from dfs.clock import Clock
from dfs.errors import LimitExceeded
from dfs.ids import ID_SIZE, ChunkHandle, allocated_ms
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


class _Copy(NamedTuple):
    sources: Sequence[m.ChunkSpan]
    ends: list[int]  # of each source, in the chunk
    applied_s: float


class _Copies:
    """The sources of the most recent chunks.

    Each forgotten copy was allocated by `forgotten_ms` in cluster time, and applied by the monotonic `forgotten_s`.
    """

    def __init__(self, forgotten_ms: int, forgotten_s: float) -> None:
        self.chunks: OrderedDict[bytes, _Copy] = OrderedDict()
        self.forgotten_ms, self.forgotten_s = forgotten_ms, forgotten_s
        self._count = 0

    def add(self, handle: bytes, sources: Sequence[m.ChunkSpan], now_s: float) -> None:
        if not sources:
            return
        if known := self.chunks.pop(handle, None):  # compaction may take several commands for one chunk
            self.chunks[handle] = known._replace(applied_s=now_s)
            return
        self.chunks[handle] = _Copy(sources, list(accumulate(length for _, _, length in sources)), now_s)
        self._count += len(sources)
        while self._count > RANGES_MAX:
            handle, oldest = self.chunks.popitem(last=False)
            self._count -= len(oldest.sources)
            self.forgotten_ms = max(self.forgotten_ms, allocated_ms(ChunkHandle(handle)))
            self.forgotten_s = oldest.applied_s


class RecentRelocations:
    """Not thread-safe."""

    def __init__(self, state: MasterState, clock: Clock) -> None:
        self._state, self._clock = state, clock
        self._reset()
        # Of the current request
        self._steps_left = 0
        self._missed_s = -math.inf  # the latest time at which a copy that it has missed can have been applied

    def _reset(self) -> None:
        now = self._state.clock_ms, self._clock.monotonic()
        self._compacted, self._written = _Copies(*now), _Copies(*now)  # separate, so that neither displaces the other

    def component(self) -> Component:
        return Component(reads={m.TraceExtents: self.trace}, on_applied=self.record)

    def record(self, command: m.Message | None) -> None:
        """Take in a command that has been applied, or None for a checkpoint."""
        if command is None:
            self._reset()
        elif isinstance(command, RelocateExtents):
            moved = [(one.handle, one.offset, one.length) for one in command.sources]
            self._compacted.add(command.chunk.handle, moved, self._clock.monotonic())
        elif isinstance(command, m.WriteRange):
            for chunk, sources in zip(command.chunks, command.copied_from, strict=False):
                if all(len(handle) <= ID_SIZE and length > 0 for handle, _, length in sources):
                    self._written.add(chunk.handle, sources, self._clock.monotonic())

    @read(m.TraceExtents, paths={}, rights=on_root(READ), is_counted=True)
    def trace(self, request: m.TraceExtents) -> m.TracedExtents:
        """Answer a request. The reply names only chunks that the request names, so it reveals no other file."""
        if max(len(request.extents), len(request.origins)) > m.TRACED_EXTENTS_MAX:
            raise LimitExceeded(f"a request can trace at most {m.TRACED_EXTENTS_MAX} extents and origins")
        origins, self._steps_left, self._missed_s = {*request.origins, ZEROS}, STEPS_MAX, -math.inf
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
        complete_s = self._clock.monotonic() - self._missed_s
        return m.TracedExtents(tuple(found), int(1000 * complete_s) if complete_s < math.inf else None)

    def _copied(self, span: m.ChunkSpan, origins: Container[bytes]) -> Iterator[tuple[int, m.ChunkSpan]]:
        """Yield the parts of `span` that come from `origins`, in order, each with its distance from the start."""
        stack = [(span, 0, DEPTH_MAX)]
        while stack:
            (handle, offset, length), distance, depth = stack.pop()
            if length < 1 or offset < 0 or not handle:
                continue
            if handle in origins:
                yield distance, (handle, offset, length)
            elif (copy := self._compacted.chunks.get(handle) or self._written.chunks.get(handle)) is None:
                for copies in (self._compacted, self._written):
                    if allocated_ms(ChunkHandle(handle)) <= copies.forgotten_ms:
                        self._missed_s = max(self._missed_s, copies.forgotten_s)
            elif not depth:
                self._missed_s = max(self._missed_s, copy.applied_s)
            else:
                sources, ends, _ = copy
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
