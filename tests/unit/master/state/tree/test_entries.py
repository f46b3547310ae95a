"""The sorted entry table of a directory, compared with a dict, and the packed extent list of a file."""

import gc
from random import Random

import pytest

from dfs.master.state.content import extents
from dfs.master.state.tree.nodes import BLOCK_MAX, EntryTable, File
from dfs.master.state.views import Extent
from dfs.net.attributes import FILE_MODE, plain
from dfs.rules.ids import ChunkHandle


@pytest.mark.parametrize("seed", range(4))
def test_table_matches_dict_under_random_changes(seed: int) -> None:
    rng = Random(seed)
    table: EntryTable[int] = EntryTable()
    known: dict[str, int] = {}
    for number in range(3 * BLOCK_MAX):
        name = f"{rng.randrange(4 * BLOCK_MAX):x}"
        if name not in known:
            table.add(name, number)
            known[name] = number
        elif rng.random() < 0.5:
            table.remove(name)
            del known[name]
    table.check_invariants()
    assert list(table.items()) == sorted(known.items())
    assert all(table.get(name) == number for name, number in known.items())
    assert table.get("no such name") is None
    for name in rng.sample(sorted(known), len(known)):
        table.remove(name)
    table.check_invariants()
    assert len(table) == 0
    assert list(table.items()) == []


def test_unicode_names_sort_in_code_point_order() -> None:
    rng = Random(3)
    alphabet = ["a", "b", "\x01", "\n", "é", "ß", "中", "\uffff", "\U00010000", "\U0010ffff", "z"]
    table: EntryTable[int] = EntryTable()
    known: dict[str, int] = {}
    for number in range(10 * BLOCK_MAX):
        name = "".join(rng.choices(alphabet, k=rng.randint(1, 4)))
        if name not in known:
            table.add(name, number)
            known[name] = number
    table.check_invariants()
    assert len(known) > 5 * BLOCK_MAX
    assert list(table.items()) == sorted(known.items())
    for name, number in known.items():
        assert table.get(name) == number
        assert table.get(name + "a") == known.get(name + "a")
        assert table.get(name[:-1]) == known.get(name[:-1])
        (found, _) = table.page(name[:-1], 1)
        assert found == [min(item for item in known.items() if item[0] > name[:-1])]


def test_files_are_not_tracked_by_gc() -> None:
    table: EntryTable[File] = EntryTable()
    for number in range(10 * BLOCK_MAX):
        table.add(f"{number:06d}", File(number, number, 0, 0, plain(FILE_MODE, 0, 0, 1), 0, b""))
    gc.collect()
    assert not any(gc.is_tracked(nodes) for nodes in table._nodes)
    assert not gc.is_tracked(next(table.nodes()))


@pytest.mark.parametrize("seed", range(4))
def test_extend_gives_the_same_blocks_as_single_additions(seed: int) -> None:
    rng, added, extended = Random(seed), EntryTable[int](), EntryTable[int]()
    for _ in range(20):
        numbers = range(len(added), len(added) + rng.choice([0, 1, 5, BLOCK_MAX - 1, BLOCK_MAX, 3 * BLOCK_MAX]))
        names = [f"é{number:06d}" for number in numbers]
        extended.extend(names, numbers)
        for name, number in zip(names, numbers, strict=True):
            added.add(name, number)
        assert list(extended.blocks()) == list(added.blocks())
    extended.check_invariants()


def test_sorted_insertions_fill_their_blocks() -> None:
    table: EntryTable[int] = EntryTable()
    for number in range(4 * BLOCK_MAX):
        table.add(f"{number:06d}", number)
    table.check_invariants()
    assert [len(nodes) for nodes in table._nodes] == [BLOCK_MAX] * 4


@pytest.mark.parametrize("count", [0, 1, BLOCK_MAX - 1, BLOCK_MAX, BLOCK_MAX + 1, 2 * BLOCK_MAX, 2 * BLOCK_MAX + 1])
@pytest.mark.parametrize("limit", [1, 7, 1000, 5000])
def test_pages_cover_all_entries_once(count: int, limit: int) -> None:
    table: EntryTable[int] = EntryTable()
    for number in reversed(range(count)):
        table.add(f"{number:06d}", number)
    seen: list[tuple[str, int]] = []
    after, has_more, pages = "", True, 0
    while has_more:
        page, has_more = table.page(after, limit)
        seen += page
        after = page[-1][0] if page else after
        pages += 1
    assert seen == list(table.items())
    assert pages == max(1, -(-count // limit)), "a page was empty or short"


def test_page_can_start_after_missing_name() -> None:
    table: EntryTable[int] = EntryTable()
    for number, name in enumerate(["a", "c", "e"]):
        table.add(name, number)
    assert table.page("b", 1) == ([("c", 1)], True)
    assert table.page("e", 1) == ([], False)
    assert table.page("\U0010ffff", 9) == ([], False)


def _handle(number: int) -> ChunkHandle:
    return ChunkHandle((number + 1).to_bytes(16, "big"))  # all zeros is a hole


def test_window_matches_slice_of_unpacked_list() -> None:
    rng = Random(5)
    plain = [Extent(_handle(number), rng.randrange(1 << 28), rng.randint(1, 1 << 28)) for number in range(40)]
    packed = extents.pack(plain)
    size = sum(extent.length for extent in plain)
    assert (extents.count(packed), extents.end(packed)) == (40, size)
    assert list(extents.handles(packed)) == [extent.handle for extent in plain]
    for first in range(42):
        offset, found = extents.window(packed, size, first, 7)
        assert offset == sum(extent.length for extent in plain[:first])
        assert list(found) == plain[first : first + 7]


def test_packed_lists_can_be_concatenated() -> None:
    whole, more = _handle(1), [Extent(_handle(2), 5, 6), Extent(_handle(1), 0, 3)]
    joined = extents.expand(whole, 100) + extents.pack(more, 100)
    assert extents.window(joined, 109, 0, 9) == (0, (Extent(_handle(1), 0, 100), *more))
    assert extents.window(whole, 100, 0, 9) == (0, (Extent(_handle(1), 0, 100),))
    assert extents.window(whole, 100, 1, 9) == (100, ())
    assert extents.window(extents.EMPTY, 0, 0, 9) == (0, ())


def test_split_last_loses_no_extent() -> None:
    plain = [Extent(_handle(number), 0, 3) for number in range(10)]
    rest, cut = extents.split_last(extents.pack(plain), 4)
    assert [*extents.handles(rest), *extents.handles(cut)] == [extent.handle for extent in plain]
    assert (extents.count(cut), extents.end(rest)) == (4, 18)
    assert extents.split_last(_handle(1), 4) == (b"", _handle(1))
