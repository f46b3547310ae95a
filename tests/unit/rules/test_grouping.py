"""The boundaries of groups. Each item is its own size."""

import pytest

from dfs.rules.grouping import filled, grouped


@pytest.mark.parametrize(
    ("items", "within", "reaching"),
    [
        ([], [], []),
        ([4, 6], [[4, 6]], [[4, 6]]),
        ([4, 6, 0], [[4, 6, 0]], [[4, 6], [0]]),
        ([4, 7, 1], [[4], [7, 1]], [[4, 7], [1]]),
        ([11], [[11]], [[11]]),
        ([1, 11, 0], [[1], [11], [0]], [[1, 11], [0]]),
        ([0, 0, 0, 0], [[0, 0, 0], [0]], [[0, 0, 0], [0]]),
    ],
)
def test_groups_end_before_or_at_the_limits(
    items: list[int], within: list[list[int]], reaching: list[list[int]]
) -> None:
    assert list(grouped(items, int, 10, 3)) == within
    assert list(filled(items, int, 10, 3)) == reaching


def test_only_grouped_takes_an_item_ahead() -> None:
    items = iter([10, 1, 10, 2])
    assert next(grouped(items, int, 10)) == [10]
    assert next(filled(items, int, 10)) == [10]
    assert list(items) == [2]
