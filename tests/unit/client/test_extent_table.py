"""Tests that a reader finds the extent at any offset, whether the masters answer by byte range or by extent index."""

import random
from bisect import bisect_right
from itertools import accumulate

import pytest

from dfs.client.legacy.merging import MERGE_SIZE_MAX, densest_run
from dfs.client.plan import Located, located_in
from dfs.client.read import extent_table
from dfs.client.read.extent_table import ExtentTable
from dfs.client.read.revisions import FileRevision
from dfs.errors import Conflict, ProtocolError
from dfs.net.messages import LocateReply
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.rules.ids import new_chunk_handle, new_server_id

SERVER = ServerInfo(new_server_id(), "c1", "127.0.0.1:7421", "r1", is_alive=True)
HANDLE = new_chunk_handle()


class Masters:
    """Answers `Locate` for a file whose extents have the given lengths."""

    def __init__(self, lengths: list[int], page_size: int, *, by_offset: bool) -> None:
        self.lengths, self.page_size, self.by_offset = lengths, page_size, by_offset
        self.asked: list[int] = []
        self.error: Exception | None = None
        self.shift = 0

    def call(self, message, _reply, _deadline) -> LocateReply:
        if self.error is not None:
            raise self.error
        index = bisect_right(list(accumulate(self.lengths)), message.offset) if self.by_offset else message.first_extent
        index += self.shift
        self.asked.append(index)
        lengths = self.lengths[index : index + self.page_size]
        extents = tuple(LocatedExtent(HANDLE, 0, length, length, 0, b"token", (0, 7)) for length in lengths)
        status = FileStatus("/f", Kind.FILE, sum(self.lengths), 0, 0, 1, 1, 3, 0)
        has_more, first = index + self.page_size < len(self.lengths), index if self.by_offset else -1
        return LocateReply(status, sum(self.lengths[:index]), extents, (SERVER,), has_more, (), first)

    def table(self) -> ExtentTable:
        version = FileRevision(self, None, "/f", 10).open()
        return ExtentTable(located_in(version.first), version.page)


@pytest.mark.parametrize("by_offset", [False, True])
@pytest.mark.parametrize("page_size", [1, 3, 7])
def test_any_offset_finds_its_extent(page_size: int, by_offset: bool, monkeypatch) -> None:
    monkeypatch.setattr(extent_table, "CACHE_SIZE_MAX", 20 * extent_table._ENTRY_SIZE)
    chance = random.Random(page_size)
    lengths = [chance.randint(1, 50) for _ in range(60)]
    table = Masters(lengths, page_size, by_offset=by_offset).table()
    for _ in range(500):
        offset = chance.randrange(sum(lengths))
        found = table.find(offset)
        assert found.offset <= offset < found.end
        assert (found.offset, found.extent.length) == (sum(lengths[: found.index]), lengths[found.index])
        assert found.replicas == (SERVER,), "an index that names no server is left out"
        assert len(table) <= 20


def test_only_the_missing_range_is_fetched_and_only_once() -> None:
    masters = Masters([10] * 100, 2, by_offset=True)
    table = masters.table()
    for offset in (955, 0, 25, 969, 10, 30):
        table.find(offset)
    assert masters.asked == [0, 95, 2]


def test_successor_keeps_the_extents_that_were_not_written() -> None:
    old = Masters([10] * 6, 6, by_offset=True).table()
    new = old.successor([range(15, 30)], lambda *_: pytest.fail("no request is needed"))
    assert [new.cached(offset) is not None for offset in range(0, 60, 10)] == [True, False, False, True, True, True]
    assert len(old) == 6


def test_failed_lookup_is_retried() -> None:
    masters = Masters([10] * 4, 2, by_offset=False)
    table, masters.error = masters.table(), Conflict("changed")
    with pytest.raises(Conflict):
        table.find(25)
    masters.error = None
    assert table.find(25).index == 2


@pytest.mark.parametrize("by_offset", [False, True])
def test_reply_for_another_range_is_refused(by_offset: bool) -> None:
    masters = Masters([10] * 4, 2, by_offset=by_offset)
    table, masters.shift = masters.table(), 1
    with pytest.raises(ProtocolError, match="wrong part of the file's extent list"):
        table.find(25)


def test_inline_merge_takes_a_bounded_run_without_holes() -> None:
    def run(*lengths: int) -> list[int]:
        offsets = accumulate(map(abs, lengths), initial=0)
        extents = (LocatedExtent(HANDLE if n > 0 else bytes(16), 0, abs(n), abs(n), 0, b"", ()) for n in lengths)
        found = [Located(index, *place, ()) for index, place in enumerate(zip(offsets, extents, strict=False))]
        return [located.index for located in densest_run(found)]

    assert run(1, 1, -1, 1, 1, 1, -1, 1) == [3, 4, 5]
    assert run(1, MERGE_SIZE_MAX - 1, 1, 1, 1, MERGE_SIZE_MAX + 1, 1) == [2, 3, 4]
    assert run(-1) == run() == []
