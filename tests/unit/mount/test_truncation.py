"""A delayed truncation tells the bytes it removed from those stored later."""

import pytest

from dfs.mount.commit.truncation.extent_comparison import Erase, Replace, resolve
from dfs.mount.layout import Extent, Layout
from dfs.net.parts import FileStatus, Kind

A, B, NEW, HOLE = Extent(b"a", 0, 10), Extent(b"b", 5, 10), Extent(b"n", 0, 10), Extent(b"", 0, 10)


def layout(extents: list[Extent], version: int, ctime_us: int) -> Layout:
    size = sum(extent.length for extent in extents)
    return Layout(FileStatus("/f", Kind.FILE, size, 0, 0, 1, version, 1, 0, ctime_us=ctime_us), tuple(extents))


@pytest.mark.parametrize(
    ("old", "now", "plan"),
    [
        ([A, HOLE, B], [A, HOLE, B, NEW], Replace((30, 10))),
        ([A, B], [NEW, NEW, NEW], Erase([], 30)),
        ([A, B], [A, B], Erase([], 20)),  # a copy that shares the chunks
        ([A, B], [B, A], Erase([], 20)),
        ([A, B], [A, B, HOLE, NEW], Erase([(0, 20)], 40)),
        ([A, B, A, HOLE], [A, NEW, A, HOLE], Erase([(0, 10)], 20)),
        ([A, B], [A, Extent(b"n", 0, 3), Extent(b"b", 8, 4), Extent(b"n", 3, 3)], Erase([(0, 10), (13, 4)], 20)),
        ([A, HOLE], [NEW, HOLE], Erase([], 20)),
        ([A, B], [A], Erase([(0, 10)], 10)),
    ],
)
def test_only_old_extents_are_removed(old: list[Extent], now: list[Extent], plan: Replace | Erase) -> None:
    assert resolve(layout(old, 1, 100), layout(now, 2, 200)) == plan


def test_repacking_is_not_a_write() -> None:
    assert resolve(layout([A, B], 1, 100), layout([Extent(b"n", 0, 20)], 2, 100)) == Replace((20, 0))
