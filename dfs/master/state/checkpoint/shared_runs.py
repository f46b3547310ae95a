"""Checkpoint encoding of the entries that directories share with their snapshots (dfs.master.state.tree.sharing).

A shared node is written once. Every later table that contains it has a `SharedRun` instead, which names consecutive
entries of an earlier table. A run refers to the previous version of the same directory if possible, and otherwise to
the table that wrote the node. The number of rows is therefore proportional to the changes between the versions.

Block boundaries differ between masters, and the encoding does not depend on them. Blocks only make it fast: an
unchanged block is handled in one step, both here and by the loader, which shares it again.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from itertools import accumulate, count

from dfs.master.state.checkpoint.rows import SharedRun
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node, account, account_files, decode_names
from dfs.master.state.tree.share_counts import ShareCounts


class RunEncoder:
    """Splits the entry tables of one checkpoint, in checkpoint order, into new entries and shared runs."""

    def __init__(self, counts: ShareCounts) -> None:
        self._counts = counts
        self._written: dict[int, tuple[int, int]] = {}  # id() of a shared block or node -> directory number, position
        self._previous: dict[int, tuple[int, EntryTable[Node]]] = {}  # inode -> last table with shared entries

    def entries(self, directory: Directory, number: int) -> Iterator[tuple[str, Node] | SharedRun]:
        """Yield the contents of the directory row `number`. The caller writes each subtree before it continues."""
        return self._merged(directory, number) if directory.entries.may_share else directory.entries.items()

    def _merged(self, directory: Directory, number: int) -> Iterator[tuple[str, Node] | SharedRun]:
        source = start = size = 0
        for item in self._split(directory, number):
            if len(item) == 3 and item[0] == source and item[1] == start + size:
                size += item[2]
                continue
            if size:
                yield SharedRun(source, start, size)
            if len(item) == 3:
                source, start, size = item
            else:
                source = start = size = 0
                yield item
        if size:
            yield SharedRun(source, start, size)

    def _split(self, directory: Directory, number: int) -> Iterator[tuple[str, Node] | tuple[int, int, int]]:
        """Yield (name, node) for each new entry, and (source, start, count) for shared entries."""
        table, counts, written = directory.entries, self._counts, self._written
        base_number, base = self._previous.get(directory.inode) or (0, EntryTable())
        in_base = _positions(base, table)
        position, has_shared = 0, False
        for names, nodes in table.blocks():
            if nodes and (start := in_base.get(id(nodes))) is not None:
                has_shared = True
                yield base_number, start, len(nodes)
            else:
                seen = written.get(id(nodes))
                if nodes in counts:
                    has_shared = True
                    written.setdefault(id(nodes), (number, position))
                for index, (name, node) in enumerate(zip(decode_names(names), nodes, strict=True)):
                    key = id(node)
                    if key in in_base:
                        has_shared = True
                        yield base_number, in_base[key], 1
                    elif key in written:
                        has_shared = True
                        yield *written[key], 1
                    elif seen is not None:
                        yield seen[0], seen[1] + index, 1
                    else:
                        if node in counts:
                            has_shared, written[key] = True, (number, position + index)
                        yield name, node
            position += len(nodes)
        if has_shared:
            self._previous[directory.inode] = number, table


def _positions(base: EntryTable[Node], table: EntryTable[Node]) -> dict[int, int]:
    """Return positions in `base` by id(): of each block that `table` has too, and of each node in the other blocks."""
    common = {id(nodes) for _, nodes in table.blocks()}
    found: dict[int, int] = {}
    position = 0
    for _, nodes in base.blocks():
        if id(nodes) in common:
            found[id(nodes)] = position
        else:
            found.update(zip(map(id, nodes), count(position)))
        position += len(nodes)
    return found


class RunDecoder:
    """Appends shared runs to the directories that a checkpoint loader is building."""

    def __init__(self, counts: ShareCounts) -> None:
        self._counts = counts
        self._starts: dict[int, array[int]] = {}  # id() of a table -> position of each block, then the table's length
        self._totals: dict[int, Directory] = {}  # id() of a shared block -> the usage and path bounds of its entries

    def append(self, directory: Directory, source: Directory, run: SharedRun) -> None:
        """Append a run of the entries of `source` and add their usage; raise ValueError if the run is invalid."""
        table, origin, stop = directory.entries, source.entries, run.start + run.count
        if not 0 <= run.start < stop <= len(origin):
            raise ValueError("a run of shared entries is not within its source directory")
        starts = self._starts.get(id(origin))
        if starts is None or starts[-1] != len(origin):  # the source may be an ancestor that is still being loaded
            sizes = (len(nodes) for _, nodes in origin.blocks())
            starts = self._starts[id(origin)] = array("I", accumulate(sizes, initial=0))
        for block in range(bisect_right(starts, run.start) - 1, bisect_right(starts, stop - 1)):
            first = starts[block]
            names, nodes = table.append_shared(origin, block, max(0, run.start - first), stop - first, self._counts)
            totals = self._totals.get(id(nodes))
            if totals is None:
                totals = _totals_of(names, nodes)
                if nodes in self._counts:
                    self._totals[id(nodes)] = totals
            directory.file_count += totals.file_count
            directory.directory_count += totals.directory_count
            directory.size += totals.size
            directory.stored_size += totals.stored_size
            directory.reach_depth = max(directory.reach_depth, totals.reach_depth)
            directory.reach_size = max(directory.reach_size, totals.reach_size)

    def free_in_steps(self, step: int) -> Iterator[None]:
        """Free the caches, `step` items at a time."""
        for cache in (self._starts, self._totals):
            while cache:
                for _ in range(min(step, len(cache))):
                    cache.popitem()
                yield


_NO_ENTRIES: EntryTable[Node] = EntryTable()


def _totals_of(names: bytes, nodes: tuple[Node, ...]) -> Directory:
    totals = Directory(0, 0, 0, entries=_NO_ENTRIES)
    files = [node for node in nodes if isinstance(node, File)]
    if len(files) == len(nodes):  # fast path
        account_files(totals, files, max(map(len, names.split(b"\0"))))
        return totals
    for name, node in zip(decode_names(names), nodes, strict=True):
        account((totals,), node, 1)
        totals.extend_bounds(name, node)
    return totals
