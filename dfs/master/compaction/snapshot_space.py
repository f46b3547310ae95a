"""Find how much stored data each snapshot holds. Pure; it runs in a forked child of the leader.

Entry tables, their blocks and pages of extents form a directed acyclic graph, whose roots are the live tree, the
deleted trees and the snapshots. The set of roots that reach a vertex, its *holders*, is a bit mask, which is passed
down in topological order. Each vertex is thus examined once, however many snapshots share it.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache, reduce
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from dfs.master.state.content import extents
from dfs.master.state.content.extent_pages import PageTable
from dfs.master.state.content.extent_tree import Page
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import Directory, EntryTable, File, Node
from dfs.net.messages import SnapshotSpace, SnapshotUsage
from dfs.rules.ids import ChunkHandle

type Vertex = EntryTable[Node] | tuple[Node, ...] | Page
type Range = tuple[int, int]  # start, stop

LIVE: Final = 1  # stands alone: what else holds the data of a live file does not matter
DELETED: Final = 2  # the trash, and deleted files that are still open
FIRST_SNAPSHOT: Final = 2  # the number of its bit
JOINS_CACHED: Final = 4096  # neighbouring files have the same holders, and so share one mask of up to 1.3 KB


class _Sizes(NamedTuple):
    """Stored bytes by their exact set of holders."""

    used: Counter[int]
    whole: Counter[int]  # of the replicated chunks that have no other holder, including their dead bytes


def measure_snapshots(parts: StateParts) -> SnapshotSpace:
    """Return the usage of all snapshots, sorted by directory and name."""
    # In order of time, the snapshots that hold a byte are nearly always consecutive bits.
    snapshots = sorted(parts.snapshots.roots(), key=lambda it: (it[0], it[2], it[1]))
    deleted = [entry.node for _, entry in parts.trash.items()] + [entry.node for _, entry in parts.unlinked.items()]
    roots: list[tuple[Vertex, int]] = [(parts.namespace.root.entries, LIVE), (tuple(deleted), DELETED)]
    roots += [(root.entries, 1 << bit) for bit, (*_, root) in enumerate(snapshots, FIRST_SNAPSHOT)]
    used, whole = _sizes(parts, _holders(roots, parts.chunks.pages))
    alone = {holders: size for holders, size in used.items() if not holders & (LIVE | DELETED)}
    shared = {holders: size for holders, size in alone.items() if holders.bit_count() > 1}
    shared_by_bit = _sum_by_bit(shared, FIRST_SNAPSHOT + len(snapshots))
    entries = [
        SnapshotUsage(parts.snapshots.status(directory, name), used[1 << bit], whole[1 << bit], shared_by_bit[bit])
        for bit, (directory, name, *_) in enumerate(snapshots, FIRST_SNAPSHOT)
    ]
    entries.sort(key=lambda it: (it.snapshot.directory, it.snapshot.name))
    in_trash = sum([size for holders, size in used.items() if holders & DELETED and holders != DELETED])
    return SnapshotSpace(tuple(entries), sum(alone.values()), sum(shared.values()), in_trash)


@lru_cache(JOINS_CACHED)
def _join(one: int, other: int) -> int:
    return LIVE if LIVE in (one, other) else one | other


def _children(vertex: Vertex, pages: PageTable) -> Sequence[Vertex]:
    if isinstance(vertex, Page):
        return vertex.children
    if isinstance(vertex, EntryTable):
        return [block for _, block in vertex.blocks()]
    return [
        node.entries if isinstance(node, Directory) else pages.root(node.extents, node.size)
        for node in vertex
        if isinstance(node, Directory) or extents.is_paged(node.extents)
    ]


def _holders(roots: Sequence[tuple[Vertex, int]], pages: PageTable) -> Iterator[tuple[Vertex, int]]:
    """Yield each reachable vertex once, with its holders."""
    waiting: Counter[int] = Counter()  # by id(): the edges that have not delivered their holders yet
    stack = [vertex for vertex, _ in roots]
    while stack:
        vertex = stack.pop()
        waiting[id(vertex)] += 1
        if waiting[id(vertex)] == 1:
            stack += _children(vertex, pages)
    known: dict[int, int] = {}
    edges = list(roots)
    while edges:
        vertex, holders = edges.pop()
        if id(vertex) in known:
            holders = _join(holders, known.pop(id(vertex)))
        waiting[id(vertex)] -= 1
        if waiting[id(vertex)]:
            known[id(vertex)] = holders
        else:
            yield vertex, holders
            edges += [(child, holders) for child in _children(vertex, pages)]


def _extents(vertex: Vertex) -> Iterator[tuple[ChunkHandle, Range]]:
    """Yield the ranges of chunks that a vertex refers to itself."""
    if isinstance(vertex, EntryTable):
        return
    if isinstance(vertex, Page):
        lists = [vertex.records]
    else:
        files = (node for node in vertex if isinstance(node, File) and not extents.is_paged(node.extents))
        lists = [extents.expand(file.extents, file.size) for file in files]
    for records in lists:
        start = 0
        for handle, offset, stop in extents.RECORD.iter_unpack(records):
            if handle != extents.HOLE:
                yield handle, (offset, offset + stop - start)
            start = stop


def _sizes(parts: StateParts, vertices: Iterable[tuple[Vertex, int]]) -> _Sizes:
    """Attribute the bytes of the chunks that snapshots refer to. The other chunks take no memory here."""
    uses: dict[ChunkHandle, dict[Range, int]] = defaultdict(dict)
    # Vertices that a snapshot holds come first, and select the chunks.
    for vertex, holders in sorted(vertices, key=lambda it: it[1] in (LIVE, DELETED)):
        for handle, span in _extents(vertex):
            if holders not in (LIVE, DELETED) or handle in uses:
                ranges = uses[handle]
                ranges[span] = _join(ranges[span], holders) if span in ranges else holders
    sizes = _Sizes(Counter(), Counter())
    for handle, ranges in uses.items():
        chunk = parts.chunks.view(handle)
        assert chunk is not None, "an extent refers to an unknown chunk"
        for length, holders in _pieces(ranges):
            sizes.used[holders] += length * len(chunk.servers)
        if len(found := set(ranges.values())) == 1 and chunk.group is None:
            sizes.whole[found.pop()] += chunk.length * len(chunk.servers)
    return sizes


def _pieces(ranges: dict[Range, int]) -> Iterator[tuple[int, int]]:
    """Cut overlapping ranges at each boundary, and yield (length, holders) for the pieces that are in use."""
    changes = sorted([(edge, sign, span) for span in ranges for edge, sign in zip(span, (1, -1), strict=True)])
    active: Counter[int] = Counter()
    for (start, sign, span), (stop, _, _) in pairwise(changes):
        active[ranges[span]] += sign
        if not active[ranges[span]]:
            del active[ranges[span]]
        if active and stop > start:
            yield stop - start, reduce(_join, active)


def _sum_by_bit(sizes: dict[int, int], bit_count: int) -> list[int]:
    """Return for each bit the total size of the masks that have it, in O(runs of bits)."""
    steps = [0] * (bit_count + 1)
    for mask, size in sizes.items():
        edges = mask ^ (mask << 1)
        while edges:
            bit = edges.bit_length() - 1
            steps[bit] += size if mask >> bit & 1 else -size
            edges ^= 1 << bit
    return list(accumulate(steps))
