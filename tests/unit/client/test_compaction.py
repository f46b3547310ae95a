"""Tests of merge planning: small extents are merged, large ones are kept, and no byte is lost."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from dfs.client.legacy.compaction import Merge, plan_merges

CHUNK = 100


def test_a_run_of_small_extents_becomes_whole_chunks() -> None:
    assert plan_merges([40, 40, 40, 40], CHUNK) == [Merge(0, 80, 2), Merge(80, 80, 2)]


def test_large_extents_end_a_run_and_are_never_rewritten() -> None:
    assert plan_merges([10, 10, 100, 10, 60, 5, 5], CHUNK) == [Merge(0, 20, 2), Merge(180 + 10, 10, 2)]


def test_a_single_small_extent_stays_as_it_is() -> None:
    assert plan_merges([100, 10, 100], CHUNK) == []
    assert plan_merges([10], CHUNK) == []
    assert plan_merges([], CHUNK) == []


@given(st.lists(st.integers(1, CHUNK), max_size=60))
def test_any_plan_covers_whole_small_extents_in_order_and_at_most_a_chunk_each(lengths: list[int]) -> None:
    edges = [sum(lengths[:index]) for index in range(len(lengths) + 1)]
    end = 0
    for merge in plan_merges(lengths, CHUNK):
        assert merge.offset >= end
        end = merge.offset + merge.length
        first, last = edges.index(merge.offset), edges.index(end)
        assert last - first == merge.count >= 2
        assert merge.length <= CHUNK
        assert all(length <= CHUNK // 2 for length in lengths[first:last])


@given(st.lists(st.integers(1, CHUNK), max_size=60))
def test_merge_leaves_no_mergeable_neighbors(lengths: list[int]) -> None:
    """No two adjacent extents can still be merged, so a second merge finds nothing to do."""
    after: list[int] = []
    merges = {merge.offset: merge for merge in plan_merges(lengths, CHUNK)}
    offset = skip_until = 0
    for length in lengths:
        if offset in merges:
            after.append(merges[offset].length)
            skip_until = offset + merges[offset].length
        elif offset >= skip_until:
            after.append(length)
        offset += length
    assert sum(after) == sum(lengths)
    small = [left <= CHUNK // 2 and right <= CHUNK // 2 for left, right in itertools.pairwise(after)]
    assert not any(small)
