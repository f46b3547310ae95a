"""Tracing extents back through the copies that compaction has made."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dfs.client.write.upload import NO_CALL
from dfs.errors import LimitExceeded
from dfs.ids import ChunkHandle, new_chunk_handle
from dfs.master.files import recent_relocations
from dfs.master.files.recent_relocations import RecentRelocations
from dfs.master.state.content.copied_chunks import CopiedChunks
from dfs.master.state.handlers.relocation import ChunkRange, RelocateExtents
from dfs.net import messages as m
from dfs.net.parts import NewChunk


def copy(target: bytes, *sources: m.ChunkSpan) -> RelocateExtents:
    ranges = tuple(ChunkRange(ChunkHandle(handle), offset, length) for handle, offset, length in sources)
    return RelocateExtents(NewChunk(ChunkHandle(target), sum(one.length for one in ranges), 0, ()), True, ranges, ())


@pytest.fixture
def copied():
    return CopiedChunks()


@pytest.fixture
def recent(copied) -> RecentRelocations:
    found = RecentRelocations(SimpleNamespace(clock_ms=15_000, parts=SimpleNamespace(copied_chunks=copied)))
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


def complete_ms(recent, *handles):
    return [recent.trace(m.TraceExtents(((handle, 0, 10),), (b"old",))).complete_ms for handle in handles]


def test_the_reply_has_the_age_of_a_copy_whose_sources_are_unknown(recent, copied):
    for handle, time_ms in [(b"other", 1000), (b"second", 2000), (b"unknown", 2000), (b"unknown", 3000)]:
        copied.record(handle, time_ms)
    recent.record(write(b"indirect", (b"first", 10, 10)))
    assert complete_ms(recent, b"unknown", b"indirect", b"second", b"new") == [2000, 4000, None, None]


def test_a_chunk_that_is_older_than_the_full_table_may_be_a_copy(recent, copied, monkeypatch):
    monkeypatch.setattr("dfs.master.state.content.copied_chunks.COPIED_CHUNKS_MAX", 2)
    handles = [new_chunk_handle(time_ms) for time_ms in (900, 1900, 2900, 2001)]
    for handle, time_ms in zip(handles, (1000, 2000, 3000), strict=False):
        copied.record(handle, time_ms)
    assert complete_ms(recent, *handles, b"") == [3000, 3000, 2000, None, None]
