"""Tracing extents back through the copies that compaction has made."""

import pytest

from dfs.errors import LimitExceeded
from dfs.master.files import recent_relocations
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents
from dfs.net import messages as m
from dfs.net.parts import NewChunk
from dfs.rules.ids import ChunkHandle


def copy(target: bytes, *sources: m.ChunkSpan) -> RelocateExtents:
    ranges = tuple(ChunkRange(ChunkHandle(handle), offset, length) for handle, offset, length in sources)
    return RelocateExtents(NewChunk(ChunkHandle(target), sum(one.length for one in ranges), 0, ()), True, ranges, ())


@pytest.fixture
def recent() -> RecentRelocations:
    found = RecentRelocations()
    found.record(copy(b"first", (b"old", 100, 10), (b"other", 0, 10), (b"old", 0, 10)))
    found.record(copy(b"second", (b"new", 0, 5), (b"first", 5, 20)))
    return found


def test_only_the_parts_from_the_given_origins_are_replaced(recent: RecentRelocations) -> None:
    reply = recent.trace(m.TraceExtents(((b"second", 2, 22), (b"", 0, 7), (b"old", 3, 1)), (b"old",)))
    second = (b"second", 2, 3), (b"old", 105, 5), (b"second", 10, 10), (b"old", 0, 4)
    assert reply.extents == (*second, (b"", 0, 7), (b"old", 3, 1))


def test_the_oldest_copies_are_forgotten(recent: RecentRelocations, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_relocations, "RANGES_MAX", 5)
    recent.record(copy(b"third", (b"old", 50, 1)))
    reply = recent.trace(m.TraceExtents(((b"first", 0, 10), (b"third", 0, 1)), (b"old",)))
    assert reply.extents == ((b"first", 0, 10), (b"old", 50, 1))


def test_the_work_of_a_request_is_limited(recent: RecentRelocations, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_relocations, "STEPS_MAX", 4)
    with pytest.raises(LimitExceeded):
        recent.trace(m.TraceExtents(((b"second", 0, 25),), (b"old",)))
