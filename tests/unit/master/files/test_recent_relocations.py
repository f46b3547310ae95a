"""Tracing extents back through the copies that compaction has made."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dfs.client.write.upload import NO_CALL
from dfs.errors import LimitExceeded
from dfs.ids import ChunkHandle, new_chunk_handle
from dfs.master.files import recent_relocations
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents
from dfs.net import messages as m
from dfs.net.parts import NewChunk
from dfs.testing.clock import FakeClock


def copy(target: bytes, *sources: m.ChunkSpan) -> RelocateExtents:
    ranges = tuple(ChunkRange(ChunkHandle(handle), offset, length) for handle, offset, length in sources)
    return RelocateExtents(NewChunk(ChunkHandle(target), sum(one.length for one in ranges), 0, ()), True, ranges, ())


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def recent(clock) -> RecentRelocations:
    found = RecentRelocations(SimpleNamespace(clock_ms=1000), clock)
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


def write(target, *sources):
    return m.WriteRange(NO_CALL, "/f", 0, (NewChunk(ChunkHandle(target), 10, 0, ()),), (), copied_from=(sources,))


def test_a_gap_is_traced_through_many_writes_and_a_compaction(recent):
    recent.record(write(b"0", (b"", 0, 2), (b"first", 2, 8)))
    for number in range(2000):
        recent.record(write(b"%d" % (number + 1), (b"%d" % number, 0, 9), (b"", 0, 1)))
    reply = recent.trace(m.TraceExtents(((b"2000", 0, 10),), (b"old",)))
    assert reply.extents == ((b"2000", 0, 2), (b"old", 102, 7), (b"2000", 9, 1))


@pytest.mark.parametrize("source", [(b"own", 0, 10), (b"old", -1, 10), (b"old", 0, -10)])
def test_invalid_sources_count_as_new_data(recent, source):
    recent.record(write(b"own", source))
    assert recent.trace(m.TraceExtents(((b"own", 0, 10),), (b"old",))).extents == ((b"own", 0, 10),)


def complete_ms(recent, handle):
    return recent.trace(m.TraceExtents(((handle, 0, 10),), (b"old",))).complete_ms


def test_only_a_chunk_from_before_the_checkpoint_may_be_a_forgotten_copy(recent, clock):
    clock.advance(60)
    recent.record(None)
    recent.record(write(copied := new_chunk_handle(2000), (before := new_chunk_handle(1000), 0, 10)))
    clock.advance(2)
    handles = before, copied, new_chunk_handle(1001), b"old", b""
    assert [complete_ms(recent, handle) for handle in handles] == [2000, 2000, None, None, None]


def test_a_forgotten_copy_counts_from_its_last_command(recent, clock, monkeypatch):
    monkeypatch.setattr(recent_relocations, "RANGES_MAX", 1)
    recent.record(None)
    first, second = new_chunk_handle(2000), new_chunk_handle(3000)
    for handle in (first, first, second):
        recent.record(copy(handle, (b"old", 0, 10)))
        clock.advance(1)
    assert [complete_ms(recent, handle) for handle in (first, second, new_chunk_handle(2001))] == [2000, None, None]
