"""The layout of small files in shared chunks."""

from hypothesis import given
from hypothesis import strategies as st

from dfs.client.write.pack_builder import build_packs


@given(st.lists(st.binary(max_size=10)), st.integers(0, 4))
def test_each_file_is_one_extent_of_a_chunk_that_is_not_too_large(contents: list[bytes], inline_size_max: int) -> None:
    chunks, placed = build_packs(contents, 10, inline_size_max)
    for content, extents in zip(contents, placed, strict=True):
        stored = [chunks[it.chunk][it.offset : it.offset + it.length] for it in extents]
        assert stored == ([content] if content else [])
        if 0 < len(content) <= inline_size_max:
            assert chunks[extents[0].chunk] == content
    assert all(0 < len(chunk) <= 10 for chunk in chunks)


def test_a_pack_is_filled_before_the_next_begins() -> None:
    chunks, _ = build_packs((b"aaa", b"i", b"bbb", b"cc"), 6, inline_size_max=1)
    assert chunks == [b"aaabbb", b"i", b"cc"]
