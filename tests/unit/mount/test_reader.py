"""Holes are reported as by a file system with blocks."""

from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from dfs.mount.data import reader

BLOCK = 4


@given(st.lists(st.booleans(), min_size=1, max_size=20), st.data())
def test_a_block_with_any_data_counts_as_data(is_data, data):
    size = len(is_data)
    offset = data.draw(st.integers(0, size - 1))
    in_data_block = [any(is_data[at - at % BLOCK :][:BLOCK]) for at in range(size)]

    def first(flags, wanted, start):
        return next((at for at in range(start, size) if flags[at] == wanted), size)

    skips = (lambda at: first(is_data, True, at)), (lambda at: first(is_data, False, at))
    with mock.patch.object(reader, "HOLE_ALIGNMENT", BLOCK):
        for to_hole in False, True:
            assert reader.aligned_seek(*skips, offset, size, to_hole=to_hole) == first(
                in_data_block, not to_hole, offset
            )
