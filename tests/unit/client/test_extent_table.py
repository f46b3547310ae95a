"""Tests that a reader finds the extent at any offset, whether the masters answer by byte range or by extent index."""

import random
from bisect import bisect_right
from itertools import accumulate

import pytest

from dfs.client.plan import located_in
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

    def __init__(self, lengths: list[int], page_size: int) -> None:
        self.lengths, self.page_size = lengths, page_size
        self.asked: list[int] = []
        self.error: Exception | None = None
        self.shift = 0

    def call(self, message, _reply, _deadline) -> LocateReply:
        if self.error is not None:
            raise self.error
        index = bisect_right(list(accumulate(self.lengths)), message.offset)
        index += self.shift
        self.asked.append(index)
        lengths = self.lengths[index : index + self.page_size]
        extents = tuple(LocatedExtent(HANDLE, 0, length, length, 0, b"token", (0, 7)) for length in lengths)
        status = FileStatus("/f", Kind.FILE, sum(self.lengths), 0, 0, 1, 1, 3, 0)
        has_more = index + self.page_size < len(self.lengths)
        return LocateReply(status, sum(self.lengths[:index]), extents, (SERVER,), has_more, (), index)

    def table(self) -> ExtentTable:
        version = FileRevision(self, None, "/f", 10).open()
        return ExtentTable(located_in(version.first), version.page)


@pytest.mark.parametrize("page_size", [1, 3, 7])
def test_any_offset_finds_its_extent(page_size: int, monkeypatch) -> None:
    monkeypatch.setattr(extent_table, "CACHE_SIZE_MAX", 20 * extent_table._ENTRY_SIZE)
    chance = random.Random(page_size)
    lengths = [chance.randint(1, 50) for _ in range(60)]
    table = Masters(lengths, page_size).table()
    for _ in range(500):
        offset = chance.randrange(sum(lengths))
        found = table.find(offset)
        assert found.offset <= offset < found.end
        assert (found.offset, found.extent.length) == (sum(lengths[: found.index]), lengths[found.index])
        assert found.replicas == (SERVER,), "an index that names no server is left out"
        assert len(table) <= 20


def test_only_the_missing_range_is_fetched_and_only_once() -> None:
    masters = Masters([10] * 100, 2)
    table = masters.table()
    for offset in (955, 0, 25, 969, 10, 30):
        table.find(offset)
    assert masters.asked == [0, 95, 2]


def test_successor_keeps_the_extents_that_were_not_written() -> None:
    old = Masters([10] * 6, 6).table()
    new = old.successor([range(15, 30)], lambda *_: pytest.fail("no request is needed"))
    assert [new.cached(offset) is not None for offset in range(0, 60, 10)] == [True, False, False, True, True, True]
    assert len(old) == 6


def test_failed_lookup_is_retried() -> None:
    masters = Masters([10] * 4, 2)
    table, masters.error = masters.table(), Conflict("changed")
    with pytest.raises(Conflict):
        table.find(25)
    masters.error = None
    assert table.find(25).index == 2


def test_reply_for_another_range_is_refused() -> None:
    masters = Masters([10] * 4, 2)
    table, masters.shift = masters.table(), 1
    with pytest.raises(ProtocolError, match="wrong part of the file's extent list"):
        table.find(25)
