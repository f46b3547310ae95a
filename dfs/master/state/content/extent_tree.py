"""A long extent list as an immutable B-tree of pages. Pure.

A page stores lengths, not file offsets, so any subtree can be shared by other revisions and other files, at any offset.
Every change has two steps: `cut` splits existing lists into extents and whole subtrees, and `build` joins such pieces
into a new tree. Replacing a small range thus creates one page per level, and concatenation takes O(log extents).
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec

from dfs.master.state.content import extents
from dfs.master.state.content.extents import Packable
from dfs.master.state.views import Extent

PAGE_MAX: Final = 64  # extents in a leaf page, or children of an index page
PAGE_MIN: Final = PAGE_MAX // 4  # the same, for every page but the root


class Page(msgspec.Struct, gc=False, eq=False):
    """A leaf page, which has `records`, or an index page, which has `children`. The totals cover the subtree.

    The content never changes. The last three fields belong to the page table (dfs.master.state.content.extent_pages).
    """

    height: int  # 0 for a leaf
    size: int
    count: int
    hole_size: int
    records: bytes = b""  # a flat extent list that starts at offset 0
    children: tuple[Page, ...] = ()
    number: int = 0  # 0 until the page is stored
    replication: int = 0  # the factor with which the page references its chunks or children
    references: dict[int, int] = {}  # replication factor -> files and index pages that use this page

    @property
    def width(self) -> int:
        return len(self.children) or self.count


type Piece = Packable | Page


def leaf(records: bytes) -> Page:
    """Return a leaf page for a flat list of records."""
    size = extents.end(records) if records else 0
    return Page(0, size, len(records) // extents.RECORD.size, extents.hole_size(records), records)


def index(children: Sequence[Page]) -> Page:
    """Return an index page for pages of equal height."""
    size = count = hole_size = 0
    for child in children:
        size, count, hole_size = size + child.size, count + child.count, hole_size + child.hole_size
    return Page(children[0].height + 1, size, count, hole_size, children=tuple(children))


def count_of(pieces: Sequence[Piece]) -> int:
    """Return the number of extents in `pieces`."""
    return sum([piece.count if isinstance(piece, Page) else 1 for piece in pieces])


def position_of(page: Page, offset: int) -> int:
    """Return the index of the extent that contains `offset`, or the number of extents if none does."""
    passed = 0
    while page.children:
        for child in page.children:
            if offset < child.size:
                break
            offset, passed = offset - child.size, passed + child.count
        else:
            return passed
        page = child
    return passed + extents.index_at(page.records, offset)


def path_to(page: Page, offset: int) -> tuple[list[Page], int]:
    """Return the pages from the root to the leaf that contains `offset`, and the offset within that leaf."""
    path = [page]
    while children := path[-1].children:
        for child in children:
            if offset < child.size:
                break
            offset -= child.size
        path.append(child)
    return path, offset


def extents_from(page: Page, first: int, base: int = 0) -> Iterator[tuple[int, Extent]]:
    """Yield (file offset, extent) from the extent with index `first` on. `base` is the file offset of `page`."""
    for child in page.children:
        if first < child.count:
            yield from extents_from(child, max(0, first), base)
        first, base = first - child.count, base + child.size
    for start in range(first, page.count, PAGE_MAX) if page.records else ():
        offset, found = extents.window(page.records, page.size, start, PAGE_MAX)
        for extent in found:
            yield base + offset, extent
            offset += extent.length


def window(page: Page, first: int, limit: int) -> tuple[int, tuple[Extent, ...]]:
    """Return the file offset of the extent with index `first`, and up to `limit` extents from there."""
    if not page.children:
        return extents.window(page.records, page.size, first, limit)
    found = list(islice(extents_from(page, first), limit))
    return found[0][0] if found else page.size, tuple([extent for _, extent in found])


def clip(extent: Extent, offset: int, start: int, stop: int) -> Extent:
    """Return the part within [`start`, `stop`) of an extent at file offset `offset`."""
    skipped, end = max(0, start - offset), min(extent.length, stop - offset)
    if not skipped and end == extent.length:
        return extent
    return Extent(extent.handle, 0 if extent.handle == extents.HOLE else extent.chunk_offset + skipped, end - skipped)


def cut(page: Page, start: int, stop: int) -> list[Piece]:
    """Return the bytes [`start`, `stop`) of a tree as the fewest extents and subtrees that `build` can reuse."""
    start, stop = max(0, start), min(page.size, stop)
    if start >= stop:
        return []
    if stop - start == page.size and page.number and page.width >= PAGE_MIN:
        return [page]
    pieces: list[Piece] = []
    if page.records:
        first, last = extents.index_at(page.records, start), extents.index_at(page.records, stop - 1)
        offset, found = extents.window(page.records, page.size, first, last + 1 - first)
        pieces += found
        pieces[-1] = clip(found[-1], offset + sum([extent.length for extent in found[:-1]]), start, stop)
        pieces[0] = clip(found[0], offset, start, stop)
    for child in page.children:
        if start <= 0 and child.size <= stop:
            pieces.append(child)
        elif start < child.size and stop > 0:
            pieces += cut(child, start, stop)
        start, stop = start - child.size, stop - child.size
    return pieces


def compare(old: Page, new: Page, start: int) -> Iterator[tuple[int, bytes | None]]:
    """Divide `new` from `start` on into runs. Yield the length of each, and its chunk, or None if `old` has the same.

    A subtree that both have at the same offset is one run.
    """
    left, right = cut(old, start, old.size)[::-1], cut(new, start, new.size)[::-1]
    while right:
        before, after = left[-1] if left else None, right[-1]
        if isinstance(after, Page) and before is after:
            del left[-1], right[-1]
            yield after.size, None
        elif isinstance(before, Page) and before.height >= _height(after):
            left += reversed(_opened(left.pop()))
        elif isinstance(after, Page):
            right += reversed(_opened(right.pop()))
        else:
            assert not isinstance(before, Page), "a page is higher than an extent"
            length = after[2] if before is None else min(before[2], after[2])
            for pieces, first in ((left, before), (right, after)):
                if first is not None:
                    pieces[-1:] = [clip(Extent(*first), 0, length, first[2])] if first[2] > length else []
            yield length, None if before is not None and before[:2] == after[:2] else after[0]


def build(pieces: Sequence[Piece]) -> Page:
    """Return the root of a tree with the extents of `pieces`. Only the pages along the seams are new."""
    height = -1  # that of an extent
    while pieces and not (len(pieces) == 1 and isinstance(pieces[0], Page)):
        pieces, height = _raised(pieces, height), height + 1
    return pieces[0] if pieces and isinstance(pieces[0], Page) else leaf(extents.EMPTY)


def _raised(pieces: Sequence[Piece], height: int) -> list[Piece]:
    """Group each run of the lowest pieces, which have `height`, into pages. A short run absorbs a neighbor."""
    done: list[Piece] = []
    todo = list(reversed(pieces))
    run: list[Piece] = []
    while todo or run:
        if todo and _height(todo[-1]) == height:
            run.append(todo.pop())
        elif not run:
            done.append(todo.pop())
        elif len(run) < PAGE_MIN and todo:
            todo += reversed(_opened(todo.pop()))
        elif len(run) < PAGE_MIN and done:
            while _height(done[-1]) > height + 1:
                done += _opened(done.pop())
            run[:0] = _opened(done.pop())
        else:
            done += pages_of(run)
            run = []
    return done


def pages_of(run: Sequence[Piece]) -> list[Page]:
    """Divide pieces of equal height evenly among the fewest pages."""
    count = -(-len(run) // PAGE_MAX)
    return [_page(run[len(run) * n // count : len(run) * (n + 1) // count]) for n in range(count)]


def _height(piece: Piece) -> int:
    return piece.height if isinstance(piece, Page) else -1


def _opened(page: Piece) -> Sequence[Piece]:
    assert isinstance(page, Page), "an extent has no parts"
    return page.children or extents.window(page.records, page.size, 0, page.count)[1]


def _page(run: Sequence[Piece]) -> Page:
    if isinstance(run[0], Page):
        return index([piece for piece in run if isinstance(piece, Page)])
    return leaf(extents.pack([piece for piece in run if not isinstance(piece, Page)]))
