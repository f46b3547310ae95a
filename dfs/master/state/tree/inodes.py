"""The inode index: for each inode, the directory entries that refer to it.

The index covers the live tree, the trash and deleted files that may still be open, but not snapshots. It holds only
numbers and names, so copy-on-write never touches it, and a rename changes one row whatever the size of the subtree.

Rows are packed into blocks of bytes, each for a range of inode numbers. A row costs its name plus about 15 bytes; a
dict would need 170. Rows within a block are unordered and are found by a substring search.

A map from inode to node would give no ancestors for quotas, and go stale at each copy-on-write. Indexing only open
files would need a Raft entry for each open, and FUSE reports no open for working directories or O_PATH descriptors.
"""

from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from dfs.master.state.table import UNCHANGED, ExportField, Table, require

ROOT_INODE: Final = 1
DETACHED: Final = -1  # the parent of a trash entry or an unlinked tree
RETIRED: Final = -2  # the parent of a number that two files shared at feature level 2; it resolves to nothing
BLOCK_SIZE_MAX: Final = 2048  # bytes; a larger block is split. A search or an update of a full block takes about 1 us


class Row(NamedTuple):
    """One name of an inode."""

    inode: int
    parent: int
    name: str


def pack(rows: Iterable[tuple[int, int, str]]) -> bytes:
    """Encode inode index rows as one block. A NUL precedes and follows each row; names contain neither NUL nor `/`."""
    return b"".join([b"\0%x/%x/%s" % (inode, parent, name.encode()) for inode, parent, name in rows]) + b"\0"


def unpack(block: bytes) -> Iterator[Row]:
    for packed in block.split(b"\0")[1:-1]:
        inode, parent, name = packed.split(b"/")
        yield Row(int(inode, 16), int(parent, 16), name.decode())


class InodeIndex:
    """A multimap from inode to (parent inode, name). The same operations yield the same blocks on every master."""

    def __init__(self) -> None:
        self._firsts = [0]  # the lowest inode number that belongs in each block
        self._blocks = [b"\0"]
        self.watched: Container[int] = ()  # reset when one of these inodes gains or loses a name
        self._indivisible = 0, b""  # the last oversized block that holds only one inode, so that it is scanned once

    def _block_to_change(self, inode: int) -> int:
        if inode in self.watched:
            self.watched = ()
        return bisect_right(self._firsts, inode) - 1

    def add(self, inode: int, parent: int, name: str) -> None:
        number = self._block_to_change(inode)
        old = self._blocks[number]
        block = self._blocks[number] = old + b"%x/%x/%s\0" % (inode, parent, name.encode())
        if len(block) <= BLOCK_SIZE_MAX:
            return
        if (inode, old) == self._indivisible or block.count(b"\0%x/" % inode) == block.count(b"\0") - 1:
            self._indivisible = inode, block  # all rows are hard links of one file
        else:
            self._split(number, inode)

    def _split(self, number: int, added: int) -> None:
        """Split an index block between two inodes. Inodes added in ascending order leave full blocks behind."""
        block = self._blocks[number]
        rows = [(int(row[: row.index(b"/")], 16), row) for row in block.split(b"\0")[1:-1]]
        inodes = sorted({inode for inode, _ in rows})
        first = added if added == inodes[-1] and number == len(self._blocks) - 1 else inodes[len(inodes) // 2]
        self._firsts.insert(number + 1, first)
        self._blocks[number : number + 1] = [
            b"\0".join([b"", *[row for inode, row in rows if inode < first], b""]),
            b"\0".join([b"", *[row for inode, row in rows if inode >= first], b""]),
        ]

    def remove(self, inode: int, parent: int, name: str) -> None:
        """Remove an existing name of an inode. An index block that has become small is merged into its predecessor."""
        number = self._block_to_change(inode)
        head, found, tail = self._blocks[number].partition(b"\0%x/%x/%s\0" % (inode, parent, name.encode()))
        assert found, f"the index has no row for inode {inode} as {name!r} in {parent}"
        block = self._blocks[number] = head + b"\0" + tail
        if number and (len(block) == 1 or len(block) + len(self._blocks[number - 1]) <= BLOCK_SIZE_MAX // 2):
            self._blocks[number - 1] += block[1:]
            del self._firsts[number], self._blocks[number]

    def has(self, inode: int, parent: int, name: str) -> bool:
        return b"\0%x/%x/%s\0" % (inode, parent, name.encode()) in self._blocks[bisect_right(self._firsts, inode) - 1]

    def entries(self, inode: int) -> Iterator[tuple[int, str]]:
        """Yield (parent inode, name) for each name of an inode, oldest first."""
        block, key = self._blocks[bisect_right(self._firsts, inode) - 1], b"\0%x/" % inode
        start = block.find(key)
        while start >= 0:
            stop = block.index(b"\0", start + 1)
            parent, _, name = block[start + len(key) : stop].partition(b"/")
            yield int(parent, 16), name.decode()
            start = block.find(key, stop)

    def first(self, inode: int) -> tuple[int, str] | None:
        """Return (parent inode, name) for the oldest name of an inode, or None if it has none."""
        return next(self.entries(inode), None)

    # --- dump and load

    def blocks(self) -> Iterator[tuple[int, bytes]]:
        """Yield (first inode, encoded rows) for each block of the index, for a checkpoint. `restore` loads them."""
        return zip(self._firsts, self._blocks, strict=True)

    def restore(self, first: int, block: bytes) -> None:
        """Append a block from a checkpoint; raise `ValueError` if it is out of order."""
        if first == 0 and self._blocks == [b"\0"]:
            self._blocks[0] = block
            return
        if first <= self._firsts[-1]:
            raise ValueError("the blocks of the inode index are out of order")
        self._firsts.append(first)
        self._blocks.append(block)

    def rows(self) -> Iterator[Row]:
        """Yield every (inode, parent inode, name) row, and assert that each is in the block for its inode range."""
        for first, limit, block in zip(self._firsts, [*self._firsts[1:], None], self._blocks, strict=True):
            for row in unpack(block):
                assert first <= row.inode and (limit is None or row.inode < limit), f"{row} is in the wrong block"  # noqa: PT018
                yield row


# --- checkpoint rows


class IndexRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block of the inode index."""

    first: int
    block: bytes


class IndexRows(msgspec.Struct, frozen=True, array_like=True, tag=22):
    rows: list[IndexRow]  # in ascending order


def _rows(index: InodeIndex | None) -> Iterator[tuple[int, IndexRow]]:
    for first, block in () if index is None else index.blocks():
        yield 16 + len(block), IndexRow(first, block)


def _restore(index: InodeIndex | None, row: IndexRow) -> None:
    if index is None:
        raise ValueError("an inode index is present below feature level 3")
    require(row.block.startswith(b"\0") and row.block.endswith(b"\0"), "invalid block of the inode index")
    index.restore(row.first, row.block)


def _check_invariants(index: InodeIndex | None) -> None:
    rows = [] if index is None else [row for row in index.rows() if row.parent != RETIRED]
    assert len(set(rows)) == len(rows), "the inode index has a duplicate row"


INODE_INDEX: Final = Table[InodeIndex | None, IndexRow](
    piece=IndexRows,
    export_name="inodes",
    export_fields={"block": ExportField("entries", lambda block: list(unpack(block)), pack)},
    rows=_rows,
    restore=_restore,
    check_invariants=_check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
