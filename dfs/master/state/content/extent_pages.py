"""The page table: the stored pages of all long extent lists (see `extent_tree`), with reference counts.

A file references only its root page. Each page references its chunks or child pages once, however many files share it,
with the highest replication factor among its own users. When that factor changes, or the last user goes away, the page
is *pending* until a background step has updated or dropped its references, which may make its children pending. Copy,
delete and setrep therefore take O(1) for a file of any length.
"""

from collections.abc import Iterator, Sequence, ValuesView
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.extent_tree import PAGE_MAX, PAGE_MIN, Page
from dfs.rules.ids import ChunkHandle

STEP_MAX: Final = 2_000  # references updated after each command: a few milliseconds


class ChunkReferences(Protocol):
    """The methods of the chunk map that maintain reference counts."""

    def reference(self, handle: ChunkHandle, replication: int) -> int: ...

    def dereference(self, handle: ChunkHandle, replication: int, now_ms: int) -> None: ...

    def change_replication(self, handle: ChunkHandle, old: int, new: int) -> None: ...


class PageRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A page in a checkpoint. Its totals and reference counts are derived."""

    number: int
    replication: int
    records: bytes
    children: tuple[int, ...]
    pending_position: int  # in the stack of pending pages, from 1; 0 if the page is not pending


class PageRows(msgspec.Struct, frozen=True, array_like=True, tag=30):
    rows: list[PageRow]  # in ascending order, so children precede their parents; absent before LEVEL_EXTENT_PAGES


class PageTable:
    """The stored pages. A new page gets the highest number in use plus one, so numbers are eventually reused."""

    def __init__(self) -> None:
        self._pages: dict[int, Page] = {}
        self._pending: dict[int, None] = {}  # a stack of page numbers
        self._loaded_positions: dict[int, int] = {}
        self.extent_count = 0  # in all leaf pages

    def __len__(self) -> int:
        return len(self._pages)

    def values(self) -> ValuesView[Page]:
        return self._pages.values()

    @property
    def has_pending(self) -> bool:
        return bool(self._pending)

    def root(self, packed: bytes, size: int) -> Page:
        """Return the tree of a `size`-byte file's extent list. A flat list becomes a temporary leaf of any length."""
        if extents.is_paged(packed):
            return self._pages[extents.PAGED.unpack(packed)[0]]
        return extent_tree.leaf(extents.expand(packed, size))

    def store(self, root: Page, replication: int, chunks: ChunkReferences | None, layout_revision: int = 0) -> bytes:
        """Store the new pages of a tree, add a file's reference to it, and return that file's extent list.

        Without `chunks`, the new pages take over references that the caller holds.
        """
        self._store(root, replication, chunks)
        self._count(root, replication, 1)
        return extents.PAGED.pack(root.number, root.count, layout_revision)

    def _store(self, page: Page, replication: int, chunks: ChunkReferences | None) -> None:
        if not page.number:
            for child in page.children:
                if not child.number:
                    self._store(child, replication, chunks)
            self._add(page, next(reversed(self._pages), 0) + 1, replication, chunks)

    def _add(self, page: Page, number: int, replication: int, chunks: ChunkReferences | None) -> None:
        page.number, page.replication = number, replication
        self._pages[number] = page
        self.extent_count += 0 if page.children else page.count
        for child in page.children:
            self._count(child, replication, 1)
        if chunks is not None:
            for handle in extents.handles(page.records):
                chunks.reference(handle, replication)

    def is_exclusive(self, path: Sequence[Page], replication: int) -> bool:
        """Whether a single file, which has this replication factor, uses the pages of a path from its root."""
        return all(page.replication == replication and page.references == {replication: 1} for page in path)

    def replace_leaf(self, path: Sequence[Page], records: bytes) -> bytes:
        """Give the leaf of an exclusive path new records of the same total size, and return the file's extent list.

        Each page is replaced by a copy that takes over its number and references, so a reader that holds the old root
        still sees the old revision. The caller updates the references of the chunks that were added or removed.
        """
        old = path[-1]
        added = extents.count(records) - old.count
        holes = extents.hole_size(records) - old.hole_size
        new = self._pages[old.number] = replace(
            old, records=records, count=old.count + added, hole_size=old.hole_size + holes
        )
        for page in reversed(path[:-1]):
            children = list(page.children)
            children[children.index(old)] = new
            old = page
            new = self._pages[page.number] = replace(
                page, children=tuple(children), count=page.count + added, hole_size=page.hole_size + holes
            )
        self.extent_count += added
        return extents.PAGED.pack(new.number, new.count, 0)

    def reference(self, packed: bytes, replication: int, change: int = 1) -> None:
        """Add (`change` 1) or drop (`change` -1) the reference of a file with a paged extent list."""
        self._count(self.root(packed, 0), replication, change)

    def _count(self, page: Page, replication: int, change: int) -> None:
        references = page.references
        if count := references.get(replication, 0) + change:
            references[replication] = count
            if count != change:
                return  # the set of factors is the same
        else:
            del references[replication]
        if max(references, default=0) == page.replication:
            self._pending.pop(page.number, None)
        else:
            self._pending[page.number] = None

    def step(self, chunks: ChunkReferences, now_ms: int, budget: int = STEP_MAX) -> None:
        """Free pending pages or update their replication factor, until about `budget` references have changed."""
        while self._pending and budget > 0:
            page = self._pages[self._pending.popitem()[0]]
            old, new = page.replication, max(page.references, default=0)
            page.replication, budget = new, budget - page.width
            for child in page.children:
                if new:
                    self._count(child, new, 1)
                self._count(child, old, -1)
            for handle in extents.handles(page.records):
                if new:
                    chunks.change_replication(handle, old, new)
                else:
                    chunks.dereference(handle, old, now_ms)
            if not new:
                del self._pages[page.number]
                self.extent_count -= 0 if page.children else page.count

    def free_in_steps(self, step_max: int) -> Iterator[None]:
        """Free the table in steps of `step_max` pages, parents first."""
        while self._pages:
            for _ in range(min(step_max, len(self._pages))):
                self._pages.popitem()
            yield

    # --- checkpoints

    def rows(self) -> Iterator[tuple[int, PageRow]]:
        """Yield the checkpoint row of each page, with its approximate size."""
        positions = {number: position for position, number in enumerate(self._pending, 1)}
        for number, page in self._pages.items():
            children = tuple([child.number for child in page.children])
            row = PageRow(number, page.replication, page.records, children, positions.get(number, 0))
            yield 24 + len(page.records) + 8 * len(children), row

    def restore(self, row: PageRow, chunks: ChunkReferences) -> None:
        """Add the next page of a checkpoint; raise KeyError or ValueError if it is invalid."""
        is_whole = bool(row.records) != bool(row.children) and not len(row.records) % extents.RECORD.size
        if not is_whole or row.number <= next(reversed(self._pages), 0) or row.replication < 1:
            raise ValueError(f"extent page {row.number} is invalid or out of order")
        children = [self._pages[number] for number in row.children]
        page = extent_tree.index(children) if children else extent_tree.leaf(row.records)
        if any(child.height != page.height - 1 for child in children):
            raise ValueError(f"the children of extent page {row.number} differ in height")
        self._add(page, row.number, row.replication, chunks)
        self._pending[row.number] = None  # until a user is loaded
        if row.pending_position:
            self._loaded_positions[row.number] = row.pending_position

    def restore_reference(self, packed: bytes, size: int, replication: int) -> int:
        """Add the reference of a file in a checkpoint and return its hole size; raise KeyError or ValueError."""
        root = self.root(packed, size)
        if (root.size, root.count) != (size, extents.count(packed)):
            raise ValueError(f"a file does not match its extent page {root.number}")
        self._count(root, replication, 1)
        return root.hole_size

    def finish_restore(self) -> None:
        """Restore the order of the pending pages; raise ValueError if the checkpoint names other pages."""
        positions, self._loaded_positions = self._loaded_positions, {}
        if positions.keys() != self._pending.keys():
            raise ValueError("an extent page is unused, or has the wrong replication factor")
        self._pending = dict.fromkeys(sorted(positions, key=positions.__getitem__))

    def check_references(self, roots: list[tuple[bytes, int]]) -> None:
        """Raise AssertionError unless the counts match `roots`, the (extent list, factor) of each paged file."""
        expected: dict[int, dict[int, int]] = {number: {} for number in self._pages}
        users = [(self.root(packed, 0), replication) for packed, replication in roots]
        users += [(child, page.replication) for page in self._pages.values() for child in page.children]
        for page, replication in users:
            assert self._pages.get(page.number) is page, f"page {page.number} is used but not stored"
            expected[page.number][replication] = expected[page.number].get(replication, 0) + 1
        for number, page in self._pages.items():
            assert page.references == expected[number], f"page {number}: {page.references}, used {expected[number]}"

    def check_invariants(self) -> None:
        for number, page in self._pages.items():
            assert page.number == number, f"page {number} has the number {page.number}"
            assert 0 < page.width <= PAGE_MAX, f"page {number} has {page.width} entries"
            assert all(child.width >= PAGE_MIN for child in page.children), f"page {number} has an underfull child"
            assert all(child.height == page.height - 1 for child in page.children), f"page {number} is unbalanced"
        pending = {n for n, page in self._pages.items() if max(page.references, default=0) != page.replication}
        assert pending == self._pending.keys(), f"pages {list(self._pending)} are pending, expected {pending}"
        stored = sum(page.count for page in self._pages.values() if not page.children)
        assert stored == self.extent_count, f"pages hold {stored} extents, the counter is {self.extent_count}"
